//! References to topics.

pub(crate) use timberline_proto::TopicId;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;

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
