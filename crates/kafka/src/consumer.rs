//! The subscriptions and assignments that classic consumers exchange through their group. Other
//! protocol types, such as Kafka Connect's, are opaque.
#![allow(missing_docs, reason = "the fields are Kafka's")]

use bytes::Bytes;

use crate::wire::schema::{default, is_there, read_tag, structures, write_tag};
use crate::wire::{Error, Input, Output, Wire};

/// The protocol type of consumers.
pub const TYPE: &str = "consumer";
/// The newest supported version. Later versions only append fields.
const VERSION_MAX: i16 = 3;

structures! {
    Subscription {
        topics: Vec<String> [];
        user_data: Option<Bytes> [];
        owned_partitions: Vec<TopicPartitions> [1];
        generation_id: i32 [2] = -1;
        rack_id: Option<String> [3];
    }
    Assignment {
        assigned_partitions: Vec<TopicPartitions> [];
        user_data: Option<Bytes> [];
    }
    TopicPartitions {
        topic: String [];
        partitions: Vec<i32> [];
    }
}

/// Decodes a version-prefixed subscription or assignment.
///
/// # Errors
/// [`Error`].
pub fn read<T: Wire>(bytes: Bytes) -> Result<T, Error> {
    let mut input = Input::new(bytes, 0, false);
    let version: i16 = Wire::read(&mut input)?;
    let left = input.left();
    T::read(&mut Input::new(
        input.take(left)?,
        version.min(VERSION_MAX),
        false,
    ))
}

/// Encodes a subscription or assignment.
pub fn write(value: &impl Wire) -> Bytes {
    let mut output = Output::new(VERSION_MAX, false);
    VERSION_MAX.write(&mut output);
    value.write(&mut output);
    output.finish().concat().into()
}
