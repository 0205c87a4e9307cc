//! [`Admin`] support for tiered storage.

use futures::future::BoxFuture;
use timberline_proto::v1;

use crate::admin::Admin;
use crate::client::Call;
use crate::error::Result;
use crate::ids::by_name;

/// The feature level required for tiered storage.
pub const TIER_LEVEL: u32 = 6;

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
}

impl Admin {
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
                    }));
                next = response.next_offset.filter(|next| *next > offset);
            }
            Ok(report)
        })
    }
}
