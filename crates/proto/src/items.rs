//! Counts the items of a client's request before it is decoded, because two encoded bytes can take
//! hundreds in memory, and bounds the memory of all decoded requests.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Status;

/// A smaller message has too few items to matter.
const UNCOUNTED_BYTES_MAX: usize = 64 << 10;
/// The items of a request's own lists. Each call has a lower limit for its list.
const OUTER_ITEMS_MAX: usize = 200_000;
/// All items, including those of nested lists such as headers.
const ITEMS_MAX: usize = 2_000_000;
/// No message of the API is nested more deeply.
const DEPTH_MAX: usize = 16;

/// The approximate memory of an outer item, such as a record, and of a nested one, while it is served.
const OUTER_ITEM_BYTES: usize = 250;
const NESTED_ITEM_BYTES: usize = 100;
/// The decoded requests of this process share this memory. A larger request is served alone.
const BUDGET_BYTES: usize = 64 << 20;
/// A request that takes less memory when decoded needs no reservation.
pub const UNRESERVED_BYTES_MAX: usize = 2 << 20;

static BUDGET: Semaphore = Semaphore::const_new(BUDGET_BYTES);

/// Waits until a request that takes this much memory can be decoded. Hold the result while it is served.
pub async fn reserve(bytes: usize) -> Option<SemaphorePermit<'static>> {
    if bytes <= UNRESERVED_BYTES_MAX {
        return None;
    }
    // The semaphore is never closed.
    BUDGET
        .acquire_many(bytes.min(BUDGET_BYTES) as u32)
        .await
        .ok()
}

enum Kind {
    Message(String),
    /// A string or bytes.
    Text,
    /// A list of numbers can be packed into one field.
    Number,
}

struct Field {
    kind: Kind,
    is_list: bool,
}

type Fields = HashMap<u32, Field>;

/// The messages of the API, by their full names.
static MESSAGES: LazyLock<HashMap<String, Fields>> = LazyLock::new(|| {
    let (mut all, set) = (
        HashMap::new(),
        FileDescriptorSet::decode(crate::DESCRIPTORS),
    );
    for file in set.unwrap_or_default().file {
        add(
            &format!(".{}", file.package()),
            &file.message_type,
            &mut all,
        );
    }
    all
});

fn add(scope: &str, messages: &[DescriptorProto], all: &mut HashMap<String, Fields>) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        let fields = message.field.iter().map(|field| {
            let kind = match field.r#type() {
                Type::Message => Kind::Message(field.type_name().to_owned()),
                Type::String | Type::Bytes => Kind::Text,
                _ => Kind::Number,
            };
            let is_list = field.label() == Label::Repeated;
            (field.number().unsigned_abs(), Field { kind, is_list })
        });
        add(&name, &message.nested_type, all);
        all.insert(name, fields.collect());
    }
}

#[derive(Default)]
struct Counts {
    outer: usize,
    all: usize,
}

impl Counts {
    /// Stops at malformed bytes, which the decoder reports, and when a limit is exceeded.
    fn add(&mut self, message: &str, mut bytes: &[u8], depth: usize) -> Option<()> {
        let Some(fields) = MESSAGES.get(message).filter(|_| depth < DEPTH_MAX) else {
            return Some(());
        };
        while !bytes.is_empty() && self.outer <= OUTER_ITEMS_MAX && self.all <= ITEMS_MAX {
            let (number, wire_type) = decode_key(&mut bytes).ok()?;
            let length = match wire_type {
                WireType::Varint => decode_varint(&mut bytes).map(|_| 0).ok()?,
                WireType::LengthDelimited => {
                    usize::try_from(decode_varint(&mut bytes).ok()?).ok()?
                }
                WireType::SixtyFourBit => 8,
                WireType::ThirtyTwoBit => 4,
                // The decoder skips an unknown group. Counting its fields too is safe.
                WireType::StartGroup | WireType::EndGroup => 0,
            };
            let value = bytes.split_off(..length)?;
            let Some(field) = fields.get(&number) else {
                continue;
            };
            let items = match field.kind {
                _ if !field.is_list => 0,
                Kind::Number => value.iter().filter(|byte| **byte < 0x80).count().max(1),
                Kind::Message(_) | Kind::Text => 1,
            };
            self.all += items;
            self.outer += if depth == 0 { items } else { 0 };
            if let Kind::Message(name) = &field.kind {
                // The rest may still be decoded, if this field is inside an unknown group.
                let _ = self.add(name, value, depth + 1);
            }
        }
        Some(())
    }
}

/// Decodes a message. A client's request is counted first.
///
/// # Errors
/// As tonic's decoder: `OUT_OF_RANGE` for too many items, and `INTERNAL` for malformed bytes.
pub(crate) fn decode<M: Message + Default>(bytes: bytes::Bytes) -> Result<M, Status> {
    measure(std::any::type_name::<M>(), &bytes)?;
    decode_measured(bytes)
}

pub(crate) fn decode_measured<M: Message + Default>(bytes: bytes::Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// The memory that the items of a client's request take when they are decoded.
pub(crate) fn measure(type_name: &str, bytes: &[u8]) -> Result<usize, Status> {
    if bytes.len() <= UNCOUNTED_BYTES_MAX || !type_name.ends_with("Request") {
        return Ok(0);
    }
    let Some((_, name)) = type_name.split_once("packages::v1::") else {
        return Ok(0);
    };
    let mut counts = Counts::default();
    let _ = counts.add(&format!(".timberline.v1.{name}"), bytes, 0);
    match counts.outer > OUTER_ITEMS_MAX || counts.all > ITEMS_MAX {
        true => Err(Status::out_of_range(format!(
            "a request can have {OUTER_ITEMS_MAX} items, and {ITEMS_MAX} including nested ones such as headers"
        ))),
        false => {
            Ok(counts.outer * OUTER_ITEM_BYTES + (counts.all - counts.outer) * NESTED_ITEM_BYTES)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    fn decodes(encoded: Vec<u8>) -> Result<usize, tonic::Code> {
        let request = decode::<v1::ProduceOnceRequest>(encoded.into());
        request
            .map(|request| request.records.len())
            .map_err(|status| status.code())
    }

    #[test]
    fn a_request_is_refused_above_either_limit() {
        let records = |count| b"\x1a\x00".repeat(count);
        assert_eq!(decodes(records(OUTER_ITEMS_MAX)), Ok(OUTER_ITEMS_MAX));
        assert_eq!(
            decodes(records(OUTER_ITEMS_MAX + 1)),
            Err(tonic::Code::OutOfRange)
        );
        let one_record = |headers: usize| {
            let mut encoded = vec![0x1a];
            prost::encoding::encode_varint(2 * headers as u64, &mut encoded);
            [encoded, records(headers)].concat()
        };
        assert_eq!(decodes(one_record(ITEMS_MAX - 1)), Ok(1));
        assert_eq!(decodes(one_record(ITEMS_MAX)), Err(tonic::Code::OutOfRange));
    }

    #[test]
    fn large_requests_wait_for_each_other_and_small_ones_do_not() {
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        let mut at_once = |bytes| std::pin::pin!(reserve(bytes)).poll(&mut context);
        let first = at_once(2 * BUDGET_BYTES);
        assert!(first.is_ready() && at_once(UNRESERVED_BYTES_MAX).is_ready());
        assert!(at_once(UNRESERVED_BYTES_MAX + 1).is_pending());
        drop(first);
        assert!(at_once(BUDGET_BYTES).is_ready());
    }

    #[test]
    fn an_unknown_group_hides_no_items() {
        let (group, records) = (
            b"\xa3\x06\x1a\x01\xff\xa4\x06",
            b"\x1a\x00".repeat(OUTER_ITEMS_MAX + 1),
        );
        assert_eq!(
            decodes([&group[..], &records].concat()),
            Err(tonic::Code::OutOfRange)
        );
    }
}
