//! The error details on which brokers act, with their types.
//!
//! Errors cross brokers of different versions, so the details travel in [`ApiError::metadata`].

use crate::error::ApiError;
use crate::v1::AclResource;

/// A detail whose value has type `T`.
#[derive(Debug)]
pub struct Detail<T> {
    key: &'static str,
    encode: fn(&T) -> String,
    decode: fn(&str) -> Option<T>,
}

const fn plain<T: ToString + std::str::FromStr>(key: &'static str) -> Detail<T> {
    Detail {
        key,
        encode: T::to_string,
        decode: |text| text.parse().ok(),
    }
}

/// The broker that leads the partition.
pub const LEADER_ID: Detail<i32> = plain("leader_id");
/// The partition's Raft term.
pub const LEADER_EPOCH: Detail<u64> = plain("leader_epoch");
/// How long the response should be withheld from a client that retries only a few times.
pub const HOLD_MS: Detail<u64> = plain("hold_ms");
/// The broker that runs the coordinator.
pub const COORDINATOR_ID: Detail<i32> = plain("coordinator_id");
/// The kind of resource to which access was denied.
pub const RESOURCE: Detail<AclResource> = Detail {
    key: "resource",
    encode: |kind| kind.as_str_name().to_owned(),
    decode: AclResource::from_str_name,
};
/// The topic that is missing, or that already exists.
pub const TOPIC: Detail<String> = plain("topic");
/// The data directory that is registered to a rejected broker's ID.
pub const REGISTERED_DIRECTORY: Detail<String> = plain("registered_directory");
/// The producer built an invalid batch; it was not damaged in transit.
pub const MALFORMED: Detail<bool> = plain("malformed");
/// The position in its batch of a record that does not match its schema.
pub const RECORD_INDEX: Detail<i32> = plain("record_index");
/// The producer's transaction timed out and was aborted.
pub const TIMED_OUT: Detail<bool> = plain("timed_out");
/// The request would change nothing.
pub const UNCHANGED: Detail<bool> = plain("unchanged");
/// The running member keeps the instance ID, and the new member is rejected.
pub const INSTANCE_IN_USE: Detail<bool> = plain("runs");

// For brokers. The client library exports this type without the details.
#[doc(hidden)]
impl ApiError {
    #[must_use]
    pub fn with_detail<T>(self, detail: Detail<T>, value: T) -> ApiError {
        self.with(detail.key, (detail.encode)(&value))
    }

    pub fn detail<T>(&self, detail: Detail<T>) -> Option<T> {
        (detail.decode)(self.metadata.get(detail.key)?)
    }

    pub fn has_detail<T>(&self, detail: Detail<T>) -> bool {
        self.detail(detail).is_some()
    }
}
