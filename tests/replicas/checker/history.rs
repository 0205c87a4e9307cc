//! A Raft group's committed entries, as first reported by any replica. All other replicas must
//! agree.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use harness::compacted::Model;
use timberline_consensus::NodeId;
use timberline_record::BatchHeader;
use timberline_storage::{EntryKind, FrameHeader};

use super::{Acknowledgment, Check, Observation, Recovered, ensure};

/// Producer ID, epoch and sequence of a batch.
pub(crate) type Stamp = (i64, i16, i32);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    header: FrameHeader,
    digest: u64,
    stamp: Option<Stamp>,
    /// The term of the replica that reported the entry as committed.
    reported_in_term: u64,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    seed: u64,
    /// The committed entries, starting at index 1.
    entries: Vec<Entry>,
    by_offset: BTreeMap<i64, u64>,
    stamps: BTreeMap<Stamp, u64>,
    /// The last sequence of each producer and epoch.
    sequences: BTreeMap<(i64, i16), i32>,
    /// Log start offsets, keyed by the index of the entry that set them.
    starts: BTreeMap<u64, i64>,
    /// The offset below which tier entries have allowed eviction.
    evicted: i64,
    /// The offset of each acknowledged batch, keyed by entry index.
    acked: BTreeMap<u64, i64>,
    /// Highest commit index reported in each term.
    reach: BTreeMap<u64, u64>,
    /// For a compacted partition, the model that determines which records may be missing from
    /// reads.
    pub(crate) compacted: Option<Model>,
}

pub(crate) fn digest(payload: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    payload.hash(&mut hasher);
    hasher.finish()
}

impl History {
    pub(super) fn new(seed: u64) -> History {
        History {
            seed,
            ..History::default()
        }
    }

    /// Highest index known to be committed.
    pub(crate) fn committed(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Whether this entry can never be committed, because the committed log has a later term at or
    /// before its index.
    pub(super) fn overrules(&self, index: u64, term: u64) -> bool {
        self.term_at(index.min(self.committed()))
            .is_some_and(|committed| committed > term)
    }

    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        Some(
            self.entries
                .get(index.checked_sub(1)? as usize)?
                .header
                .term,
        )
    }

    fn next_offset(&self, index: u64) -> i64 {
        match index {
            0 => 0,
            _ => self.entries[index as usize - 1].header.next_offset(),
        }
    }

    fn start_at(&self, index: u64) -> i64 {
        self.starts
            .range(..=index)
            .map(|(_, &s)| s)
            .max()
            .unwrap_or(0)
    }

    /// The offset after the last committed record.
    pub(crate) fn end_offset(&self) -> i64 {
        self.next_offset(self.committed())
    }

    /// Whether this batch is committed.
    pub(crate) fn has(&self, stamp: Stamp) -> bool {
        self.stamps.contains_key(&stamp)
    }

    /// Returns the log start offset after applying all committed entries.
    pub(crate) fn log_start(&self) -> i64 {
        self.start_at(u64::MAX)
    }

    /// Records entries that a replica reports as committed.
    pub(super) fn commits(
        &mut self,
        node: NodeId,
        by: u64,
        newly_committed: &[(FrameHeader, Bytes)],
    ) -> Check {
        for (header, payload) in newly_committed {
            if header.index <= self.committed() {
                self.same(node, header, payload)?;
            } else {
                self.learn(node, by, header, payload)?;
            }
        }
        Ok(())
    }

    /// INV-4: checks that a replica's entry matches the committed entry at the same index.
    fn same(&self, node: NodeId, header: &FrameHeader, payload: &[u8]) -> Check {
        let known = &self.entries[header.index as usize - 1];
        ensure!(
            known.header == *header && known.digest == digest(payload),
            "n{node}: entry {} is committed as {:?} and here as {header:?} (INV-4)",
            header.index,
            known.header
        );
        Ok(())
    }

    fn learn(&mut self, node: NodeId, by: u64, header: &FrameHeader, payload: &[u8]) -> Check {
        let before = self.entries.last().map(|e| e.header);
        let chain = before.map_or(self.seed, |h| h.chain);
        let next = before.map_or(0, |h| h.next_offset());
        ensure!(
            header.index == self.committed() + 1,
            "n{node}: entry {} is committed behind {}",
            header.index,
            self.committed()
        );
        ensure!(
            header.base_offset == next
                && header.check_follows(header.index - 1, next, chain).is_ok(),
            "n{node}: entry {header:?} does not follow offset {next} (INV-2)"
        );
        ensure!(
            before.is_none_or(|b| b.term <= header.term),
            "n{node}: the term goes back at entry {}",
            header.index
        );
        if let Some(model) = &mut self.compacted {
            model.commit(header, payload)?;
        }
        let mut stamp = None;
        if header.kind == EntryKind::Data {
            let batch = BatchHeader::decode(payload).map_err(|e| e.to_string())?;
            ensure!(
                batch.base_offset == next,
                "n{node}: the batch of entry {} says offset {}",
                header.index,
                batch.base_offset
            );
            stamp = stamp_of(&batch);
            self.by_offset.insert(next, header.index);
        }
        if let Some(stamp) = stamp {
            let first = *self.stamps.entry(stamp).or_insert(header.index);
            ensure!(
                first == header.index,
                "n{node}: batch {stamp:?} is at {first} and at {} (INV-8)",
                header.index
            );
            // Each of these batches has one record.
            let (id, epoch, sequence) = stamp;
            let before = self.sequences.insert((id, epoch), sequence).unwrap_or(-1);
            ensure!(
                sequence == before + 1,
                "n{node}: entry {}: batch {stamp:?} comes behind sequence {before}",
                header.index
            );
        }
        if header.kind == EntryKind::LogStart {
            let start = payload.first_chunk().map_or(0, |b| i64::from_le_bytes(*b));
            self.starts
                .insert(header.index, start.min(header.base_offset));
        }
        if header.kind == EntryKind::Tier {
            let offset_at = |at: usize| {
                payload[at..]
                    .first_chunk()
                    .map_or(0, |b| i64::from_le_bytes(*b))
            };
            self.starts.insert(header.index, offset_at(28));
            self.evicted = self.evicted.max(offset_at(36));
        }
        self.entries.push(Entry {
            header: *header,
            digest: digest(payload),
            stamp,
            reported_in_term: by,
        });
        self.reach.insert(by, header.index);
        Ok(())
    }

    /// Checks that a leader's log contains all entries committed in earlier terms.
    pub(super) fn led(&self, seen: &Observation<'_>) -> Check {
        let earlier = self.reach.range(..seen.term);
        let Some(reach) = earlier.map(|(_, &index)| index).max() else {
            return Ok(());
        };
        let term = self.term_at(reach).unwrap_or(0);
        ensure!(
            seen.terms.holds(reach, term),
            "g{} n{}: leads in term {} without entry {reach} of term {term}, which is committed",
            seen.group,
            seen.node,
            seen.term
        );
        ensure!(
            !seen.caught_up || seen.committed >= reach,
            "g{} n{}: leads in term {}, its commit index is {}, an earlier leader's was {reach}",
            seen.group,
            seen.node,
            seen.term,
            seen.committed
        );
        Ok(())
    }

    /// Checks the indexes and offsets that a replica reports.
    pub(super) fn check_positions(&self, seen: &Observation<'_>) -> Check {
        let label = format!("g{} n{}", seen.group, seen.node);
        ensure!(
            seen.committed <= self.committed(),
            "{label}: commit index {} that nobody has shown",
            seen.committed
        );
        let want = self.next_offset(seen.committed);
        ensure!(
            seen.high_watermark == want,
            "{label}: high watermark {}, at commit index {} it is {want} (INV-3)",
            seen.high_watermark,
            seen.committed
        );
        ensure!(
            seen.log_start.max(self.evicted) > 0
                || self.compacted.is_some()
                || seen.terms.first <= 1,
            "{label}: begins at entry {}, and nothing was trimmed",
            seen.terms.first
        );
        let (min, max) = (self.start_at(seen.committed), self.log_start());
        ensure!(
            (min..=max).contains(&seen.log_start),
            "{label}: log start {}, must be in {min}..={max}",
            seen.log_start
        );
        Ok(())
    }

    /// INV-1, INV-8: checks that an acknowledged entry is committed and is the entry that the
    /// client sent.
    pub(super) fn acked(&mut self, index: u64, term: Option<u64>, ack: &Acknowledgment) -> Check {
        let Acknowledgment { stamp, crc, offset } = *ack;
        let entry = index
            .checked_sub(1)
            .and_then(|i| self.entries.get(i as usize));
        let Some(entry) = entry else {
            return Err(format!(
                "entry {index} is acknowledged and not committed (INV-1)"
            ));
        };
        let header = &entry.header;
        ensure!(
            term.is_none_or(|t| t == header.term)
                && offset.is_none_or(|o| o == header.base_offset)
                && stamp.is_none_or(|s| entry.stamp == Some(s))
                && crc.is_none_or(|c| header.payload_crc == c),
            "acknowledged {stamp:?} as entry {index} of term {term:?} at offset {offset:?}, there is {entry:?} (INV-1)"
        );
        if header.kind == EntryKind::Data {
            self.acked.insert(index, header.base_offset);
        }
        Ok(())
    }

    /// INV-3: reads return only complete, committed batches.
    pub(crate) fn read(&self, node: NodeId, from: i64, batches: &[Bytes]) -> Check {
        if let Some(model) = &self.compacted {
            return model.check_read(from, batches).map(drop);
        }
        let mut next = None;
        for bytes in batches {
            let batch = BatchHeader::decode(bytes).map_err(|e| e.to_string())?;
            let offset = batch.base_offset;
            let index = self.by_offset.get(&offset);
            let entry = index.map(|&i| &self.entries[i as usize - 1]);
            let Some(entry) = entry else {
                return Err(format!(
                    "n{node}: a reader saw offset {offset}, which is not committed (INV-3)"
                ));
            };
            ensure!(
                entry.digest == digest(bytes),
                "n{node}: a reader saw other bytes at offset {offset} (INV-3)"
            );
            let end = entry.header.next_offset();
            ensure!(
                next.map_or(offset <= from && from < end, |n| n == offset),
                "n{node}: a reader at {from} was given {offset} behind {next:?} (INV-2)"
            );
            next = Some(end);
        }
        Ok(())
    }

    pub(super) fn recovered(&mut self, found: &Recovered<'_>) -> Check {
        let (group, node) = (found.group, found.node);
        ensure!(
            found.committed <= self.committed(),
            "g{group} n{node}: recovers commit index {}, {} is committed",
            found.committed,
            self.committed()
        );
        let (min, max) = (self.start_at(found.committed), self.log_start());
        ensure!(
            (min..=max).contains(&found.log_start),
            "g{group} n{node}: recovers log start {}, must be in {min}..={max}",
            found.log_start
        );
        for (header, payload) in found.frames {
            if header.index <= found.committed {
                self.same(node, header, payload)?;
            }
        }
        Ok(())
    }

    /// Checks that these frames match the committed log and contain every acknowledged batch that is
    /// neither trimmed nor evicted.
    pub(crate) fn holds_all(&self, node: NodeId, frames: &[(FrameHeader, Bytes)]) -> Check {
        for (header, payload) in frames {
            ensure!(
                header.index <= self.committed(),
                "n{node}: entry {} is not committed at rest",
                header.index
            );
            self.same(node, header, payload)?;
        }
        let (Some(first), Some(last)) = (frames.first(), frames.last()) else {
            return Err(format!("n{node} has nothing"));
        };
        ensure!(
            last.0.index == self.committed(),
            "n{node} ends at {}, {} is committed (INV-4)",
            last.0.index,
            self.committed()
        );
        let start = self.log_start().max(self.evicted);
        for (&index, &offset) in &self.acked {
            let gone = self.entries[index as usize - 1].header.next_offset() <= start;
            ensure!(
                gone || self.compacted.is_some() || index >= first.0.index,
                "n{node}: offset {offset} was acknowledged and is not there (INV-1)"
            );
        }
        Ok(())
    }
}

fn stamp_of(batch: &BatchHeader) -> Option<Stamp> {
    // Markers are written by the broker, not by the producer.
    let producer = batch.producer().filter(|_| !batch.is_control())?;
    Some((producer.id, producer.epoch, producer.base_sequence))
}
