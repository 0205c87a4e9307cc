//! Orders the entries of encoded maps. The library writes them in a random order, which would send
//! equal keys to different partitions.

use std::ops::Range;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{Kind, MessageDescriptor};

use crate::error::{Error, Result};

/// The position of an encoded field.
struct Field {
    number: u32,
    whole: Range<usize>,
    /// Without the tag and the length.
    content: Range<usize>,
}

fn fields_of(payload: &[u8]) -> Result<Vec<Field>> {
    let (mut rest, mut fields) = (payload, Vec::new());
    let position = |rest: &[u8]| payload.len() - rest.len();
    while !rest.is_empty() {
        let start = position(rest);
        let (number, wire) = decode_key(&mut rest).map_err(Error::of)?;
        let mut content = rest;
        if wire == WireType::LengthDelimited {
            decode_varint(&mut content).map_err(Error::of)?;
        }
        skip_field(wire, number, &mut rest, DecodeContext::default()).map_err(Error::of)?;
        let end = position(rest);
        let end_tag_len = match wire {
            WireType::StartGroup => position(content) - start,
            _ => 0,
        };
        fields.push(Field {
            number,
            whole: start..end,
            content: position(content)..end - end_tag_len,
        });
    }
    Ok(fields)
}

/// Sorts by the entries' bytes, at every depth. The payload must be the library's own output.
pub(super) fn sort_maps(message: &MessageDescriptor, payload: &mut [u8]) -> Result<()> {
    let (fields, pool) = (fields_of(payload)?, message.parent_pool());
    if let ("google.protobuf.Any", [url, value]) = (message.full_name(), &fields[..]) {
        let url = String::from_utf8_lossy(&payload[url.content.clone()]);
        let packed = url
            .rsplit_once('/')
            .and_then(|(_, name)| pool.get_message_by_name(name));
        return packed.map_or(Ok(()), |packed| {
            sort_maps(&packed, &mut payload[value.content.clone()])
        });
    }
    for repeated in fields.chunk_by(|left, right| left.number == right.number) {
        let first = &repeated[0];
        let kind = message.get_field(first.number).map(|field| field.kind());
        let extension = || Some(message.get_extension(first.number)?.kind());
        let Some(Kind::Message(inner)) = kind.or_else(extension) else {
            continue;
        };
        for field in repeated {
            sort_maps(&inner, &mut payload[field.content.clone()])?;
        }
        if inner.is_map_entry() {
            let mut entries =
                Vec::from_iter(repeated.iter().map(|field| &payload[field.whole.clone()]));
            entries.sort_unstable();
            let sorted = entries.concat();
            payload[first.whole.start..][..sorted.len()].copy_from_slice(&sorted);
        }
    }
    Ok(())
}
