//! A compact [`Ledger`](crate::Ledger) for drills that uses two bits per record.
//!
//! Each value contains a per-partition sequence number and a checksum. One bit records its
//! acknowledgement and one its consumption. Offsets are compared through sums of hashes of number
//! and offset, which miss a mismatch with probability 2⁻⁶⁴.

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use crate::ledger::Verdict;

/// A value contains a run ID, partition, sequence number and checksum.
const RUN_BYTES: usize = 8;
const HEAD_BYTES: usize = RUN_BYTES + 4 + 8;
/// Minimum value size in bytes.
pub const SIZE_MIN: usize = HEAD_BYTES + 8;
/// Maximum records per partition, which limits each bitmap to 8 MiB.
pub const RECORDS_MAX: u64 = 1 << 26;

/// Builds a self-identifying value. `filler` determines its length and padding.
pub fn value(run: u64, partition: i32, number: u64, filler: &Bytes) -> Bytes {
    let size = filler.len().max(SIZE_MIN);
    let mut value = BytesMut::with_capacity(size);
    value.put_u64(run);
    value.put_i32(partition);
    value.put_u64(number);
    let from = HEAD_BYTES.min(filler.len());
    value.put_slice(&filler[from..filler.len().saturating_sub(8).max(from)]);
    // Pad with zeros if the filler is too short.
    value.resize(size - 8, 0);
    let checksum = xxh3_64(&value);
    value.put_u64(checksum);
    value.freeze()
}

/// The classification of a consumed value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodedValue {
    Record {
        partition: i32,
        number: u64,
    },
    Altered,
    /// The value belongs to another run.
    Foreign,
}

/// Decodes a value and checks whether it belongs to this run.
pub fn recognize(run: u64, value: &[u8]) -> DecodedValue {
    let field = |at: usize| {
        let bytes = value.get(at..at + 8)?.try_into().ok()?;
        Some(u64::from_be_bytes(bytes))
    };
    if value.len() < SIZE_MIN || field(0) != Some(run) {
        return DecodedValue::Foreign;
    }
    let (body, checksum) = value.split_at(value.len() - 8);
    let partition = body.get(RUN_BYTES..RUN_BYTES + 4);
    let partition = partition.and_then(|bytes| bytes.try_into().ok());
    match (partition, field(RUN_BYTES + 4)) {
        (Some(partition), Some(number)) if xxh3_64(body).to_be_bytes() == checksum => {
            DecodedValue::Record {
                partition: i32::from_be_bytes(partition),
                number,
            }
        }
        _ => DecodedValue::Altered,
    }
}

/// A growable bit set.
#[derive(Clone, Debug, Default)]
struct Bits {
    words: Vec<u64>,
    count: u64,
}

impl Bits {
    /// Sets a bit. Returns false if it was already set.
    fn set(&mut self, at: u64) -> bool {
        let word = (at / 64) as usize;
        if self.words.len() <= word {
            self.words.resize(word + 1, 0);
        }
        let bit = 1 << (at % 64);
        let new = self.words[word] & bit == 0;
        self.words[word] |= bit;
        self.count += u64::from(new);
        new
    }

    fn get(&self, at: u64) -> bool {
        let word = self.words.get((at / 64) as usize);
        word.is_some_and(|word| word >> (at % 64) & 1 == 1)
    }

    /// Counts bits set in `self` but not in `other`.
    fn without(&self, other: &Bits) -> u64 {
        let right = other.words.iter().chain(std::iter::repeat(&0));
        let pairs = self.words.iter().zip(right);
        pairs
            .map(|(left, right)| u64::from((left & !right).count_ones()))
            .sum()
    }
}

/// Tracks the acknowledged and consumed records of one partition.
#[derive(Clone, Debug)]
pub struct Tracker {
    run: u64,
    partition: i32,
    /// Count of sequence numbers assigned so far. Higher numbers were never sent.
    sent: u64,
    acknowledged: Bits,
    read: Bits,
    /// Sums of the hashes of sequence number and offset: one over acknowledged records, and one
    /// over those that were also consumed.
    acknowledged_position_sum: u64,
    read_position_sum: u64,
    duplicated: u64,
    altered: u64,
    unknown: u64,
    out_of_order: u64,
    /// The last consumed offset and sequence number, each plus one.
    position: i64,
    next_number: u64,
}

impl Tracker {
    pub fn new(run: u64, partition: i32) -> Tracker {
        Tracker {
            run,
            partition,
            sent: 0,
            acknowledged: Bits::default(),
            read: Bits::default(),
            acknowledged_position_sum: 0,
            read_position_sum: 0,
            duplicated: 0,
            altered: 0,
            unknown: 0,
            out_of_order: 0,
            position: 0,
            next_number: 0,
        }
    }

    /// Marks the record with this sequence number as sent.
    pub fn sent(&mut self, number: u64) {
        self.sent = self.sent.max(number + 1);
    }

    /// Records an acknowledgement at `offset`.
    pub fn acknowledged(&mut self, number: u64, offset: i64) {
        if self.acknowledged.set(number) {
            self.acknowledged_position_sum = self
                .acknowledged_position_sum
                .wrapping_add(position_hash(number, offset));
        }
    }

    /// Marks a record as read.
    pub fn read(&mut self, value: &[u8], offset: i64) {
        self.read_decoded(recognize(self.run, value), offset);
    }

    /// Marks an already decoded record as read.
    pub fn read_decoded(&mut self, seen: DecodedValue, offset: i64) {
        if offset < self.position {
            self.out_of_order += 1;
        }
        self.position = offset + 1;
        let number = match seen {
            DecodedValue::Record { partition, number }
                if partition == self.partition && number < self.sent =>
            {
                number
            }
            DecodedValue::Altered => {
                self.altered += 1;
                return;
            }
            _ => {
                self.unknown += 1;
                return;
            }
        };
        if !self.read.set(number) {
            self.duplicated += 1;
            return;
        }
        // The producer preserves order within a partition, so sequence numbers must increase.
        if number < self.next_number {
            self.out_of_order += 1;
        }
        self.next_number = number + 1;
        if self.acknowledged.get(number) {
            self.read_position_sum = self
                .read_position_sum
                .wrapping_add(position_hash(number, offset));
        }
    }

    pub fn acknowledged_count(&self) -> u64 {
        self.acknowledged.count
    }

    /// Summarizes the result. Unacknowledged records may be present or absent. `misplaced` is 1 if
    /// any offset differs.
    pub fn verdict(&self) -> Verdict {
        let lost = self.acknowledged.without(&self.read);
        Verdict {
            acknowledged: self.acknowledged.count,
            read: self.read.count,
            lost,
            duplicated: self.duplicated,
            altered: self.altered,
            // Compare the hash sums only if no records were lost, because losses also make the sums
            // differ.
            misplaced: u64::from(
                lost == 0 && self.acknowledged_position_sum != self.read_position_sum,
            ),
            unknown: self.unknown,
            out_of_order: self.out_of_order,
        }
    }
}

fn position_hash(number: u64, offset: i64) -> u64 {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    bytes[8..].copy_from_slice(&offset.to_be_bytes());
    xxh3_64(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: u64 = 77;

    fn filler() -> Bytes {
        Bytes::from(vec![5; 100])
    }

    fn tracker_with(records: u64) -> Tracker {
        let mut tracker = Tracker::new(RUN, 3);
        for number in 0..records {
            tracker.sent(number);
            tracker.acknowledged(number, number as i64);
        }
        tracker
    }

    fn read(tracker: &mut Tracker, number: u64, offset: i64) {
        tracker.read(&value(RUN, 3, number, &filler()), offset);
    }

    #[test]
    fn values_are_recognized_and_corruption_is_detected() {
        for size in [0, 1, SIZE_MIN, SIZE_MIN + 1, 1000] {
            let value = value(RUN, 3, 9, &Bytes::from(vec![5; size]));
            assert_eq!(value.len(), size.max(SIZE_MIN));
            let seen = DecodedValue::Record {
                partition: 3,
                number: 9,
            };
            assert_eq!(recognize(RUN, &value), seen);
            assert_eq!(recognize(RUN + 1, &value), DecodedValue::Foreign);
            for at in RUN_BYTES..value.len() {
                let mut other = value.to_vec();
                other[at] ^= 1;
                assert_eq!(recognize(RUN, &other), DecodedValue::Altered);
            }
        }
        assert_eq!(recognize(RUN, b""), DecodedValue::Foreign);
    }

    #[test]
    fn complete_logs_and_unacknowledged_records_are_clean() {
        let mut tracker = tracker_with(200);
        tracker.sent(200);
        for number in 0..=200 {
            read(&mut tracker, number, number as i64);
        }
        let verdict = tracker.verdict();
        assert!(verdict.is_clean(), "{verdict:?}");
        assert_eq!((verdict.acknowledged, verdict.read), (200, 201));
    }

    #[test]
    fn each_anomaly_is_counted() {
        let mut partial = tracker_with(130);
        for number in (0..130).filter(|number| ![64, 129].contains(number)) {
            read(&mut partial, number, number as i64);
        }
        read(&mut partial, 5, 200);
        read(&mut partial, 5000, 201);
        partial.read(b"something", 202);
        partial.read(&value(RUN, 4, 1, &filler()), 203);
        let mut bad = value(RUN, 3, 64, &filler()).to_vec();
        bad[50] ^= 1;
        partial.read(&bad, 204);
        let verdict = partial.verdict();
        assert_eq!(
            verdict,
            Verdict {
                acknowledged: 130,
                read: 128,
                lost: 2,
                duplicated: 1,
                altered: 1,
                misplaced: 0,
                unknown: 3,
                out_of_order: 0,
            }
        );
        // Two records are swapped.
        let mut swapped = tracker_with(2);
        read(&mut swapped, 1, 0);
        read(&mut swapped, 0, 1);
        let verdict = swapped.verdict();
        assert_eq!((verdict.misplaced, verdict.out_of_order), (1, 1));
        // One record is in the right order but at the wrong offset.
        let mut moved = tracker_with(2);
        read(&mut moved, 0, 0);
        read(&mut moved, 1, 7);
        assert_eq!(moved.verdict().misplaced, 1);
    }
}
