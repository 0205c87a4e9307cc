//! Packs a stopped broker's directory into a small file by omitting data that can be rebuilt
//! exactly.
//!
//! ```text
//! files: name, length of the head, head, entries, length of the tail, tail
//! entry: kind, payload length, term, ms since the previous entry; payloads follow the last entry
//! ```
//!
//! Checksums, the hash chain and entry indexes are recomputed. The journal is not needed after a
//! clean stop.

use std::io::{Cursor, Read};
use std::path::Path;

use timberline_storage::{EntryKind, FIRST_FRAME, FRAME_HEADER_LEN, FrameHeader};

const KINDS: [EntryKind; 4] = [
    EntryKind::Noop,
    EntryKind::Config,
    EntryKind::LogStart,
    EntryKind::Command,
];
/// Position in a segment header of the preceding entry's index, chain hash and time.
const PRECEDING_ENTRY_POSITION: usize = 52;
const WINDOW_LOG: u32 = 27;

fn number<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().unwrap()
}

/// The index, hash chain value and timestamp before a segment's first entry.
fn before(head: &[u8]) -> (u64, u64, i64) {
    let index = u64::from_le_bytes(number(head, PRECEDING_ENTRY_POSITION + 16));
    let chain = u64::from_le_bytes(number(head, PRECEDING_ENTRY_POSITION + 32));
    (
        index,
        chain,
        i64::from_le_bytes(number(head, PRECEDING_ENTRY_POSITION + 48)),
    )
}

fn files(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(at) = dirs.pop() {
        for entry in std::fs::read_dir(at).unwrap() {
            let path = entry.unwrap().path();
            match path.is_dir() {
                true => dirs.push(path),
                false => {
                    let name = path.strip_prefix(dir).unwrap();
                    found.push(name.to_str().unwrap().to_owned());
                }
            }
        }
    }
    found.retain(|name| !["journal", "scan", "spare", "time"].contains(&name.as_str()));
    found.sort();
    found
}

fn put(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

pub(super) fn pack(dir: &Path) -> Vec<u8> {
    let mut out = Vec::new();
    for name in files(dir) {
        let bytes = std::fs::read(dir.join(&name)).unwrap();
        let head_len = match name.ends_with(".seg") {
            true => FIRST_FRAME as usize,
            false => bytes.len(),
        };
        let (mut entries, mut payloads, mut at) = (Vec::new(), Vec::new(), head_len);
        let mut last_ms = 0;
        if at < bytes.len() {
            last_ms = before(&bytes).2;
        }
        while let Ok(header) = FrameHeader::decode(&bytes[at.min(bytes.len())..]) {
            let kind = KINDS.iter().position(|kind| *kind == header.kind);
            let payload = at + FRAME_HEADER_LEN;
            let payload = &bytes[payload..payload + header.payload_len as usize];
            entries.push(kind.expect("there are no records") as u8);
            entries.extend_from_slice(&header.payload_len.to_le_bytes());
            entries.extend_from_slice(&header.term.to_le_bytes());
            let ms = (header.append_time_ms - last_ms) as u64;
            entries.extend_from_slice(&ms.to_le_bytes());
            payloads.extend_from_slice(payload);
            last_ms = header.append_time_ms;
            at += header.frame_len() as usize;
        }
        put(&mut out, name.as_bytes());
        put(&mut out, &bytes[..head_len]);
        put(&mut out, &entries);
        put(&mut out, &payloads);
        put(&mut out, &bytes[at.min(bytes.len())..]);
    }
    let mut encoder = zstd::Encoder::new(Vec::new(), 19).unwrap();
    encoder.long_distance_matching(true).unwrap();
    encoder.window_log(WINDOW_LOG).unwrap();
    std::io::copy(&mut Cursor::new(out), &mut encoder).unwrap();
    encoder.finish().unwrap()
}

pub(super) fn unpack(packed: &[u8], dir: &Path) {
    let mut decoder = zstd::Decoder::new(packed).unwrap();
    decoder.window_log_max(WINDOW_LOG).unwrap();
    let mut all = Vec::new();
    decoder.read_to_end(&mut all).unwrap();
    let mut rest = &all[..];
    let mut take = || {
        let (len, after) = rest.split_first_chunk::<4>()?;
        let (bytes, after) = after.split_at(u32::from_le_bytes(*len) as usize);
        rest = after;
        Some(bytes)
    };
    while let Some(name) = take() {
        let [head, entries, mut payloads, tail] = [(); 4].map(|()| take().unwrap());
        let mut bytes = head.to_vec();
        let (mut index, mut chain, mut time_ms) = match entries.is_empty() {
            true => Default::default(),
            false => before(head),
        };
        for entry in entries.as_chunks::<21>().0 {
            let len = u32::from_le_bytes(number(entry, 1));
            let (payload, after) = payloads.split_at(len as usize);
            payloads = after;
            index += 1;
            time_ms += u64::from_le_bytes(number(entry, 13)) as i64;
            let mut header = FrameHeader {
                kind: KINDS[entry[0] as usize],
                payload_len: len,
                payload_crc: timberline_record::crc32c(payload),
                term: u64::from_le_bytes(number(entry, 5)),
                index,
                base_offset: 0,
                record_count: 0,
                append_time_ms: time_ms,
                chain: 0,
            };
            header.chain = header.chain_after(chain);
            chain = header.chain;
            bytes.extend_from_slice(&header.encode());
            bytes.extend_from_slice(payload);
            bytes.resize(bytes.len().next_multiple_of(8), 0);
        }
        bytes.extend_from_slice(tail);
        let path = dir.join(std::str::from_utf8(name).unwrap());
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
}
