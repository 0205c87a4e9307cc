//! [`Admin`] support for tiered storage.

use std::ops::Range;

use timberline_proto::v1;

use crate::admin::Admin;
use crate::error::Result;
use crate::ids::by_name;

/// The feature level required for tiered storage.
pub const TIER_LEVEL: u32 = timberline_proto::levels::TIER_LEVEL;
/// The feature level at which the store has an identity, and lost records can be skipped.
pub const STORE_LEVEL: u32 = timberline_proto::levels::STORE_LEVEL;

impl Admin {
    /// Gives up the evicted records in a range that [`Admin::verify_tier`] reported, so that
    /// consumers continue after them. Returns their offsets. Records that can be read are kept.
    ///
    /// # Errors
    /// As [`Admin::verify_tier`]; `NOT_SUPPORTED` below [`STORE_LEVEL`].
    pub async fn skip_lost_records(
        &self,
        topic: &str,
        partition: i32,
        offsets: Range<i64>,
    ) -> Result<Vec<Range<i64>>> {
        let request = v1::SkipLostRecordsRequest {
            topic: Some(by_name(topic)),
            partition,
            from: offsets.start,
            to: offsets.end,
        };
        let skipped = self.call_about(Some(topic), request).await?.skipped;
        Ok(skipped.iter().map(|range| range.from..range.to).collect())
    }

    /// Has every broker try the operations that it needs from the store, and checks that all see
    /// the same location.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`. Failed checks are part of the result.
    pub async fn verify_store(&self) -> Result<v1::VerifyStoreResponse> {
        self.call(v1::VerifyStoreRequest {}).await
    }

    /// Makes the brokers' location the cluster's store. Without `accept_loss`, it must have the
    /// cluster's restore points and manifests.
    ///
    /// # Errors
    /// `STORE_REJECTED`, `TIER_UNAVAILABLE`; `NOT_SUPPORTED` below [`STORE_LEVEL`].
    pub async fn adopt_store(
        &self,
        accept_loss: bool,
        validate_only: bool,
    ) -> Result<v1::AdoptStoreResponse> {
        let request = v1::AdoptStoreRequest {
            accept_loss,
            validate_only,
        };
        self.call(request).await
    }

    /// Has a partition's leader check the index of each of its objects, or with `deep` every byte.
    /// The leader then repairs what it can.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, `TIER_UNAVAILABLE`. Damage is part of the result.
    pub async fn verify_tier(
        &self,
        topic: &str,
        partition: i32,
        deep: bool,
    ) -> Result<v1::VerifyTierResponse> {
        let (mut report, mut next) = (v1::VerifyTierResponse::default(), Some(0));
        while let Some(offset) = next {
            let request = v1::VerifyTierRequest {
                topic: Some(by_name(topic)),
                partition,
                offset,
                deep,
            };
            let page = self.call_about(Some(topic), request).await?;
            report.segments += page.segments;
            report.bytes += page.bytes;
            report.damage.extend(page.damage);
            next = page.next_offset.filter(|next| *next > offset);
        }
        Ok(report)
    }
}
