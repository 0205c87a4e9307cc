//! [`Admin`] support for tiered storage.

use std::ops::Range;

use futures::future::BoxFuture;
use timberline_proto::v1;

use crate::admin::Admin;
use crate::admin::backup::non_empty;
use crate::client::Call;
use crate::connection::Connection;
use crate::error::Result;
use crate::ids::by_name;

/// The feature level required for tiered storage.
pub const TIER_LEVEL: u32 = timberline_proto::levels::TIER_LEVEL;
/// The feature level at which the store has an identity, and lost records can be skipped.
pub const STORE_LEVEL: u32 = timberline_proto::levels::STORE_LEVEL;

/// The result of [`Admin::verify_store`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreReport {
    /// The store's ID, if it has one.
    pub store_id: Option<String>,
    /// All registered brokers.
    pub brokers: Vec<BrokerStoreReport>,
}

/// What one broker can do with its store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerStoreReport {
    /// The broker.
    pub broker_id: i32,
    /// Its `tier.url`. Empty if it has none or did not respond.
    pub url: String,
    /// Checks that depend on a failed one are omitted.
    pub checks: Vec<StoreCheck>,
}

/// One operation that a broker tried.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreCheck {
    /// What was tried.
    pub name: String,
    /// Why it failed.
    pub error: Option<String>,
    /// The permission that is missing, if the store denied the operation.
    pub permission: Option<String>,
}

/// The result of [`Admin::adopt_store`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AdoptedStore {
    /// The store's new ID, unless the request was only validated.
    pub store_id: Option<String>,
    /// The controller's `tier.url`.
    pub url: String,
    /// The restore points that the location lacks.
    pub lost_points: Vec<u64>,
    /// The number of partitions that lack their newest manifest there, have known damage, or cannot
    /// be checked because they have no leader.
    pub incomplete_partitions: i32,
    /// Why some brokers did not find the new marker. They no longer use their location.
    pub excluded: Vec<String>,
}

/// The result of checking a partition's objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TierReport {
    /// The number of segment objects checked.
    pub segments: i64,
    /// Their total size.
    pub bytes: i64,
    /// The objects that are missing or corrupt.
    pub damage: Vec<TierDamage>,
}

/// Offsets whose object is missing or corrupt.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TierDamage {
    /// The first affected offset.
    pub from: i64,
    /// The first offset after the damage.
    pub to: i64,
    /// The check that failed.
    pub what: String,
    /// Whether the object is a manifest, which the leader rebuilds. The records may be intact.
    pub is_manifest: bool,
}

impl Admin {
    /// Gives up the evicted records in a range that [`Admin::verify_tier`] reported, so that
    /// consumers continue after them. Returns their offsets. Records that can be read are kept.
    ///
    /// # Errors
    /// As [`Admin::verify_tier`]; `NOT_SUPPORTED` below [`STORE_LEVEL`].
    pub fn skip_lost_records<'a>(
        &'a self,
        topic: &'a str,
        partition: i32,
        offsets: Range<i64>,
    ) -> BoxFuture<'a, Result<Vec<Range<i64>>>> {
        let (from, to) = (offsets.start, offsets.end);
        Box::pin(async move {
            let call = Call::long("SkipLostRecords").for_topic(topic);
            let response = self.client.make_call(call, |connection| async move {
                let request = v1::SkipLostRecordsRequest {
                    topic: Some(by_name(topic)),
                    partition,
                    from,
                    to,
                };
                connection.tier().skip_lost_records(request).await
            });
            let skipped = response.await?.skipped.into_iter();
            Ok(skipped.map(|range| range.from..range.to).collect())
        })
    }

    /// Has every broker try the operations that it needs from the store, and checks that all see
    /// the same location.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`. Failed checks are part of the result.
    pub fn verify_store(&self) -> BoxFuture<'_, Result<StoreReport>> {
        Box::pin(async move {
            let make = |connection: Connection| async move {
                let request = v1::VerifyStoreRequest {};
                connection.tier().verify_store(request).await
            };
            let response = self.client.make_call(Call::long("VerifyStore"), make);
            let response = response.await?;
            let check = |check: v1::StoreCheck| StoreCheck {
                name: check.name,
                error: non_empty(check.error),
                permission: non_empty(check.permission),
            };
            let brokers = response.brokers.into_iter().map(|at| BrokerStoreReport {
                broker_id: at.broker_id,
                url: at.url,
                checks: at.checks.into_iter().map(check).collect(),
            });
            Ok(StoreReport {
                store_id: non_empty(response.store_id),
                brokers: brokers.collect(),
            })
        })
    }

    /// Makes the brokers' location the cluster's store. Without `accept_loss`, it must have the
    /// cluster's restore points and manifests.
    ///
    /// # Errors
    /// `STORE_REJECTED`, `TIER_UNAVAILABLE`; `NOT_SUPPORTED` below [`STORE_LEVEL`].
    pub fn adopt_store(
        &self,
        accept_loss: bool,
        validate_only: bool,
    ) -> BoxFuture<'_, Result<AdoptedStore>> {
        Box::pin(async move {
            let request = v1::AdoptStoreRequest {
                accept_loss,
                validate_only,
            };
            let make = |connection: Connection| async move {
                connection.tier().adopt_store(request).await
            };
            let response = self.client.make_call(Call::long("AdoptStore"), make);
            let response = response.await?;
            Ok(AdoptedStore {
                store_id: non_empty(response.store_id),
                url: response.url,
                lost_points: response.lost_points,
                incomplete_partitions: response.incomplete_partitions,
                excluded: response.excluded,
            })
        })
    }

    /// Has a partition's leader check the index of each of its objects, or with `deep` every byte.
    /// The leader then repairs what it can.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `TIER_UNAVAILABLE`. Damage is part of the result.
    pub fn verify_tier<'a>(
        &'a self,
        topic: &'a str,
        partition: i32,
        deep: bool,
    ) -> BoxFuture<'a, Result<TierReport>> {
        Box::pin(async move {
            let (mut report, mut next) = (TierReport::default(), Some(0));
            while let Some(offset) = next {
                let call = Call::long("VerifyTier").for_topic(topic);
                let response = self.client.make_call(call, |connection| async move {
                    let topic = Some(by_name(topic));
                    let request = v1::VerifyTierRequest {
                        topic,
                        partition,
                        offset,
                        deep,
                    };
                    connection.tier().verify_tier(request).await
                });
                let response = response.await?;
                report.segments += response.segments;
                report.bytes += response.bytes;
                report
                    .damage
                    .extend(response.damage.into_iter().map(|damage| TierDamage {
                        from: damage.from,
                        to: damage.to,
                        what: damage.what,
                        is_manifest: damage.manifest,
                    }));
                next = response.next_offset.filter(|next| *next > offset);
            }
            Ok(report)
        })
    }
}
