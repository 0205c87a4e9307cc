//! Compares acknowledged records with consumed records.
//!
//! Each record has a unique *tag*. The sender registers its digest before sending and its position
//! on acknowledgement, and the consumer registers what it reads.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

/// A 128-bit digest of a record value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Digest(u128);

impl Digest {
    /// Computes the digest of `bytes`.
    pub fn of(bytes: &[u8]) -> Digest {
        Digest(xxh3_128(bytes))
    }
}

/// The tracked state of one record.
#[derive(Clone, Copy, Debug)]
struct Entry {
    digest: Digest,
    stored_at: Option<(i32, i64)>,
    read: u32,
}

/// Tracks records in memory, using about 100 bytes each.
#[derive(Debug, Default)]
pub struct Ledger {
    entries: HashMap<u64, Entry>,
    altered: u64,
    misplaced: u64,
    unknown: u64,
    /// The reader's position in each partition; offsets must increase.
    positions: HashMap<i32, i64>,
    out_of_order: u64,
}

/// The result of comparing acknowledged and consumed records. All fields except the first two must
/// be 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// Records acknowledged.
    pub acknowledged: u64,
    /// Records read, each counted once.
    pub read: u64,
    /// Records that were acknowledged but not read.
    pub lost: u64,
    /// Number of duplicate reads.
    pub duplicated: u64,
    /// Records whose contents differ from what was sent.
    pub altered: u64,
    /// Number of records read at a partition or offset other than the one in their acknowledgement.
    pub misplaced: u64,
    /// Records that were read but never sent.
    pub unknown: u64,
    /// Offsets that did not increase within a partition.
    pub out_of_order: u64,
}

impl Verdict {
    /// Whether no anomaly of any kind was found.
    pub fn is_clean(&self) -> bool {
        *self
            == Verdict {
                acknowledged: self.acknowledged,
                read: self.read,
                ..Verdict::default()
            }
    }
}

impl Ledger {
    /// Registers a record before it is sent.
    pub fn sent(&mut self, tag: u64, digest: Digest) {
        let entry = Entry {
            digest,
            stored_at: None,
            read: 0,
        };
        self.entries.insert(tag, entry);
    }

    /// Marks a record as acknowledged.
    pub fn acknowledged(&mut self, tag: u64, partition: i32, offset: i64) {
        if let Some(entry) = self.entries.get_mut(&tag) {
            entry.stored_at = Some((partition, offset));
        }
    }

    /// Marks a record as read.
    pub fn read(&mut self, tag: u64, digest: Digest, partition: i32, offset: i64) {
        let position = self.positions.entry(partition).or_insert(i64::MIN);
        if offset < *position {
            self.out_of_order += 1;
        }
        *position = offset + 1;
        let Some(entry) = self.entries.get_mut(&tag) else {
            self.unknown += 1;
            return;
        };
        entry.read += 1;
        if entry.digest != digest {
            self.altered += 1;
        }
        if entry
            .stored_at
            .is_some_and(|place| place != (partition, offset))
        {
            self.misplaced += 1;
        }
    }

    /// Summarizes the result. Unacknowledged records may be present or absent.
    pub fn verdict(&self) -> Verdict {
        let mut verdict = Verdict {
            altered: self.altered,
            misplaced: self.misplaced,
            unknown: self.unknown,
            out_of_order: self.out_of_order,
            ..Verdict::default()
        };
        for entry in self.entries.values() {
            verdict.acknowledged += u64::from(entry.stored_at.is_some());
            verdict.read += u64::from(entry.read > 0);
            verdict.lost += u64::from(entry.stored_at.is_some() && entry.read == 0);
            verdict.duplicated += u64::from(entry.read.saturating_sub(1));
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_ledger() -> Ledger {
        let mut ledger = Ledger::default();
        for tag in 0..4 {
            ledger.sent(tag, Digest::of(&[tag as u8]));
        }
        for tag in 0..3 {
            ledger.acknowledged(tag, 0, tag as i64);
        }
        ledger
    }

    fn read(ledger: &mut Ledger, tag: u64, offset: i64) {
        ledger.read(tag, Digest::of(&[tag as u8]), 0, offset);
    }

    #[test]
    fn complete_logs_and_unacknowledged_records_are_clean() {
        let mut ledger = sample_ledger();
        for tag in 0..3 {
            read(&mut ledger, tag, tag as i64);
        }
        assert!(ledger.verdict().is_clean());
        read(&mut ledger, 3, 3);
        let verdict = ledger.verdict();
        assert!(verdict.is_clean());
        assert_eq!((verdict.acknowledged, verdict.read), (3, 4));
    }

    #[test]
    fn each_anomaly_is_counted() {
        let mut ledger = sample_ledger();
        read(&mut ledger, 0, 0);
        read(&mut ledger, 1, 2);
        ledger.read(1, Digest::of(b"other"), 0, 1);
        read(&mut ledger, 99, 7);
        let verdict = ledger.verdict();
        assert!(!verdict.is_clean());
        assert_eq!(
            verdict,
            Verdict {
                acknowledged: 3,
                read: 2,
                lost: 1,
                duplicated: 1,
                altered: 1,
                misplaced: 1,
                unknown: 1,
                out_of_order: 1,
            }
        );
    }
}
