//! Decodes Kafka's message formats 0 and 1, found in topics that predate 0.11 or pin
//! `message.format.version`.
//!
//! Layout: offset, length, checksum, format, attributes, timestamp (format 1 only), and the
//! length-prefixed key and value. A compressed message's value contains other messages.

use std::io::{self, Read};

use bytes::{Buf, Bytes};
use flate2::Crc;
use flate2::read::MultiGzDecoder;
use lz4_flex::frame::FrameDecoder;
use snap::raw::{Decoder, decompress_len};
use timberline_record::{Codec, Limits, Record};
use xxhash_rust::xxh32::xxh32;

use crate::source::records::DecodedBatch;

/// Where the offset and length fields end, and where the checksummed bytes start.
const LENGTH_END: usize = 12;
const CHECKED_FROM: usize = 16;
/// The attribute bit for `LogAppendTime`.
const LOG_APPEND_TIME: u8 = 8;
/// Constants of the LZ4 frame header: the length of the magic number, which precedes the flags; the
/// content-size flag; and the length of the content-size field.
const FRAME_MAGIC_LEN: usize = 4;
const FLAG_CONTENT_LEN: u8 = 8;
const CONTENT_LEN: usize = 8;

/// The header of Java's Snappy stream format.
const SNAPPY_MAGIC: &[u8] = b"\x82SNAPPY\0";

struct Message {
    offset: i64,
    format: u8,
    attributes: u8,
    timestamp: i64,
    key: Option<Bytes>,
    value: Option<Bytes>,
}

/// Decodes a message, expanding it if it is compressed.
pub(super) fn decode_batch(message: Bytes) -> DecodedBatch {
    let offset = message.as_ref().get_i64();
    let records = read(message).and_then(|message| match message.attributes & 7 {
        0 => Ok(vec![record(message)]),
        _ => unpack(message),
    });
    let first = records.as_ref().ok().and_then(|records| records.first());
    DecodedBatch {
        first_offset: first.map_or(offset, |first| first.offset),
        next_offset: offset + 1,
        records,
    }
}

fn record(message: Message) -> Record {
    Record {
        offset: message.offset,
        timestamp: message.timestamp,
        key: message.key,
        value: message.value,
        headers: Vec::new(),
    }
}

/// Parses a message that is prefixed with its offset and length.
fn read(mut message: Bytes) -> Result<Message, String> {
    let short = || "a message is truncated".to_owned();
    let mut checked = Crc::new();
    checked.update(message.get(CHECKED_FROM..).ok_or_else(short)?);
    let offset = message.get_i64();
    message.advance(LENGTH_END - 8);
    if message.get_u32() != checked.sum() {
        return Err("its checksum is wrong".to_owned());
    }
    let format = message.try_get_u8().map_err(|_| short())?;
    let attributes = message.try_get_u8().map_err(|_| short())?;
    let timestamp = match format {
        0 => -1,
        _ => message.try_get_i64().map_err(|_| short())?,
    };
    let mut field = || {
        let length = message.try_get_i32().map_err(|_| short())?;
        match usize::try_from(length) {
            Err(_) => Ok(None),
            Ok(length) if length <= message.len() => Ok(Some(message.split_to(length))),
            Ok(_) => Err(short()),
        }
    };
    Ok(Message {
        offset,
        format,
        attributes,
        timestamp,
        key: field()?,
        value: field()?,
    })
}

/// Extracts the messages from a compressed wrapper message.
fn unpack(outer: Message) -> Result<Vec<Record>, String> {
    let codec = Codec::from_attributes(i16::from(outer.attributes));
    let codec = codec.map_err(|error| error.to_string())?;
    let mut packed = outer.value.unwrap_or_default();
    if codec == Codec::Lz4 && outer.format == 0 {
        packed = fix_lz4_header_checksum(&packed);
    }
    let unpacked = decompress(codec, &packed).map_err(|error| format!("{codec}: {error}"))?;
    let mut unpacked = Bytes::from(unpacked);
    let mut records = Vec::new();
    while unpacked.len() >= LENGTH_END {
        let length = (&unpacked[LENGTH_END - 4..]).get_u32() as usize;
        if unpacked.len() - LENGTH_END < length {
            return Err("a message is truncated".to_owned());
        }
        let mut record = record(read(unpacked.split_to(LENGTH_END + length))?);
        if outer.attributes & LOG_APPEND_TIME != 0 {
            record.timestamp = outer.timestamp;
        }
        records.push(record);
    }
    if outer.format > 0 {
        // Inner offsets are relative. The outer offset is that of the last message.
        let last = records.last().map_or(0, |last| last.offset);
        let first = outer.offset - last;
        records.iter_mut().for_each(|one| one.offset += first);
    }
    Ok(records)
}

/// Decompresses a value using the framing of the legacy formats.
fn decompress(codec: Codec, packed: &[u8]) -> io::Result<Vec<u8>> {
    let limit = Limits::stored().max_decompressed_bytes as u64;
    let mut plain = Vec::new();
    match codec {
        Codec::Gzip => MultiGzDecoder::new(packed)
            .take(limit)
            .read_to_end(&mut plain)?,
        Codec::Lz4 => FrameDecoder::new(packed)
            .take(limit)
            .read_to_end(&mut plain)?,
        Codec::Snappy => {
            let Some(mut blocks) = packed.strip_prefix(SNAPPY_MAGIC) else {
                return snappy(packed, limit);
            };
            // The stream contains two version numbers, followed by length-prefixed blocks.
            blocks = blocks.get(8..).unwrap_or_default();
            while let Some((length, rest)) = blocks.split_first_chunk() {
                let length = u32::from_be_bytes(*length) as usize;
                let short = || io::Error::from(io::ErrorKind::UnexpectedEof);
                let (block, rest) = rest.split_at_checked(length).ok_or_else(short)?;
                plain.extend(snappy(block, limit - plain.len() as u64)?);
                blocks = rest;
            }
            plain.len()
        }
        _ => return Err(io::ErrorKind::Unsupported.into()),
    };
    Ok(plain)
}

fn snappy(block: &[u8], limit: u64) -> io::Result<Vec<u8>> {
    // The decoder allocates the declared length, so check it first.
    match decompress_len(block)? as u64 > limit {
        true => Err(io::Error::other("the decompressed size exceeds the limit")),
        false => Ok(Decoder::new().decompress_vec(block)?),
    }
}

/// Corrects an LZ4 frame's header checksum, which Kafka clients computed incorrectly in format 0.
fn fix_lz4_header_checksum(frame: &Bytes) -> Bytes {
    let flags = frame.get(FRAME_MAGIC_LEN).copied().unwrap_or_default();
    let length = match flags & FLAG_CONTENT_LEN {
        0 => 2,
        _ => 2 + CONTENT_LEN,
    };
    let at = FRAME_MAGIC_LEN + length;
    if frame.len() <= at {
        return frame.clone();
    }
    let mut frame = frame.to_vec();
    frame[at] = (xxh32(&frame[FRAME_MAGIC_LEN..at], 0) >> 8) as u8;
    frame.into()
}

#[cfg(test)]
mod tests {
    use bytes::{BufMut, BytesMut};

    use super::*;

    fn message(offset: i64, attributes: u8, time: Option<i64>, value: &[u8]) -> Bytes {
        let mut checked = BytesMut::new();
        checked.put_u8(u8::from(time.is_some()));
        checked.put_u8(attributes);
        time.into_iter().for_each(|time| checked.put_i64(time));
        checked.put_i32(-1);
        checked.put_i32(value.len() as i32);
        checked.put_slice(value);
        let mut crc = Crc::new();
        crc.update(&checked);
        let mut all = BytesMut::new();
        all.put_i64(offset);
        all.put_i32(4 + checked.len() as i32);
        all.put_u32(crc.sum());
        all.put_slice(&checked);
        all.freeze()
    }

    fn gzip(plain: &[u8]) -> Vec<u8> {
        use std::io::Write;
        let mut out = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        out.write_all(plain).unwrap();
        out.finish().unwrap()
    }

    fn summarize(part: DecodedBatch) -> (i64, i64, Vec<(i64, i64)>) {
        let records = part.records.unwrap().into_iter();
        let records = records
            .map(|record| (record.offset, record.timestamp))
            .collect();
        (part.first_offset, part.next_offset, records)
    }

    #[test]
    fn both_formats_are_read() {
        let plain = summarize(decode_batch(message(7, 0, None, b"a")));
        assert_eq!(plain, (7, 8, vec![(7, -1)]));
        let timed = summarize(decode_batch(message(7, 0, Some(5), b"a")));
        assert_eq!(timed, (7, 8, vec![(7, 5)]));
        // Inner offsets are relative in format 1.
        let inner = [message(0, 0, Some(5), b"a"), message(1, 0, Some(6), b"b")].concat();
        let packed = summarize(decode_batch(message(9, 1, Some(6), &gzip(&inner))));
        assert_eq!(packed, (8, 10, vec![(8, 5), (9, 6)]));
        let packed = summarize(decode_batch(message(
            9,
            1 | LOG_APPEND_TIME,
            Some(70),
            &gzip(&inner),
        )));
        assert_eq!(packed.2, [(8, 70), (9, 70)]);
        let inner = [message(8, 0, None, b"a"), message(9, 0, None, b"b")].concat();
        let packed = summarize(decode_batch(message(9, 1, None, &gzip(&inner))));
        assert_eq!(packed, (8, 10, vec![(8, -1), (9, -1)]));
    }

    #[test]
    fn corruption_is_detected() {
        let whole = message(7, 0, Some(5), b"abc");
        for at in 12..whole.len() {
            let mut damaged = whole.to_vec();
            damaged[at] ^= 1;
            assert!(decode_batch(damaged.into()).records.is_err(), "{at}");
        }
        for length in 12..whole.len() {
            let cut = decode_batch(whole.slice(..length));
            assert!(cut.records.is_err() && cut.next_offset == 8, "{length}");
        }
        assert!(
            decode_batch(message(7, 1, None, b"no gzip"))
                .records
                .is_err()
        );
    }
}
