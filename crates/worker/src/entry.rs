//! The binary encoding of entries in snapshots and in the local store.
//!
//! An entry consists of the key length, the value length plus one (0 for a deletion), the key and
//! the value. Both lengths are LEB128.

use std::ops::Range;

/// An entry's position in a buffer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Entry {
    key: Range<usize>,
    is_deleted: bool,
    /// The start of the next entry.
    pub(crate) end: usize,
}

impl Entry {
    pub(crate) fn append(bytes: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) {
        put_length(bytes, key.len());
        put_length(bytes, value.map_or(0, |value| value.len() + 1));
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(value.unwrap_or_default());
    }

    /// Returns `None` unless a complete entry starts at `at`.
    #[inline]
    pub(crate) fn parse(bytes: &[u8], mut at: usize) -> Option<Entry> {
        let key_bytes = get_length(bytes, &mut at)?;
        let value_bytes = get_length(bytes, &mut at)?;
        let key = at..at.checked_add(key_bytes)?;
        let end = key.end.checked_add(value_bytes.saturating_sub(1))?;
        let is_deleted = value_bytes == 0;
        (end <= bytes.len()).then_some(Entry {
            key,
            is_deleted,
            end,
        })
    }

    /// Iterates over the entries of a validated buffer.
    pub(crate) fn all(bytes: &[u8]) -> impl Iterator<Item = Entry> {
        std::iter::successors(Entry::parse(bytes, 0), |entry| {
            Entry::parse(bytes, entry.end)
        })
    }

    #[inline]
    pub(crate) fn key<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        &bytes[self.key.clone()]
    }

    pub(crate) fn value<'a>(&self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        (!self.is_deleted).then(|| &bytes[self.key.end..self.end])
    }
}

fn put_length(bytes: &mut Vec<u8>, mut length: usize) {
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    bytes.push(length as u8);
}

#[inline]
fn get_length(bytes: &[u8], at: &mut usize) -> Option<usize> {
    let mut length = 0;
    for shift in [0, 7, 14, 21] {
        let byte = *bytes.get(*at)?;
        *at += 1;
        length |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(length);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip_and_truncation_is_detected() {
        let long = vec![7; 20_000];
        for (key, value) in [
            (&b""[..], None),
            (b"k", Some(&b""[..])),
            (&long[..128], Some(&long[..])),
        ] {
            let mut bytes = Vec::new();
            Entry::append(&mut bytes, key, value);
            let entry = Entry::parse(&bytes, 0).unwrap();
            assert_eq!(
                (entry.key(&bytes), entry.value(&bytes), entry.end),
                (key, value, bytes.len())
            );
            assert!((0..bytes.len()).all(|cut| Entry::parse(&bytes[..cut], 0).is_none()));
        }
        assert!(Entry::parse(&[0xff; 16], 0).is_none());
    }
}
