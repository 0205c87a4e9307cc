//! References to topics.

use std::fmt;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;

/// A topic's unique ID. A recreated topic gets a new ID.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TopicId(pub [u8; 16]);

impl fmt::Display for TopicId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        uuid::Uuid::from_bytes(self.0).fmt(f)
    }
}

impl fmt::Debug for TopicId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl TopicId {
    /// Returns `None` unless `bytes` is 16 bytes long.
    pub(crate) fn from_wire(bytes: &[u8]) -> Option<TopicId> {
        bytes.try_into().ok().map(TopicId)
    }
}

pub(crate) fn unknown_partition(topic: &str, count: usize, partition: i32) -> ApiError {
    let last = count.saturating_sub(1);
    let message = format!("{topic} has partitions 0 to {last}, not {partition}");
    ApiError::new(Reason::UnknownPartition, message)
}

pub(crate) fn by_name(name: &str) -> v1::TopicRef {
    v1::TopicRef {
        r#ref: Some(v1::topic_ref::Ref::Name(name.to_owned())),
    }
}

pub(crate) fn by_id(topic_id: [u8; 16]) -> v1::TopicRef {
    v1::TopicRef {
        r#ref: Some(v1::topic_ref::Ref::Id(topic_id.to_vec().into())),
    }
}
