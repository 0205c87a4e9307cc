//! An independent model that keeps every record of a compacted partition, and a reader that tracks
//! the latest record of each key. The simulator and crash tests check logs against both.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use timberline_record::{Batch, BatchBuilder, Limits, Record};
use timberline_storage::{
    AbortedOutcome, Decision, EntryKind, Error, FrameHeader, Goal, RaftLog, ReadOutcome,
    remove_aborted,
};

use crate::rng::Rng;

/// The key of a commit marker.
const COMMIT: [u8; 4] = [0, 0, 0, 1];

/// Appends a random record. Most records use one of `keys` keys, and some have no value or no key.
/// Two of the keys are identical to transaction marker keys.
pub fn append_keyed(
    builder: &mut BatchBuilder,
    rng: &mut Rng,
    keys: u64,
    value: &[u8],
    now_ms: i64,
) {
    let key = (rng.below(keys) as u32).to_be_bytes();
    let (key, value) = (
        rng.chance(97).then_some(&key[..]),
        rng.chance(75).then_some(value),
    );
    builder
        .append(now_ms, key, value, &[])
        .expect("a few small records fit a batch");
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Committed,
    /// The record belongs to the open transaction of the producer with this ID.
    Open(i64),
    Aborted,
    Marker,
}

/// All records ever committed to a partition.
#[derive(Debug, Default)]
pub struct Model {
    /// Records indexed by offset.
    records: Vec<(Record, Status)>,
    /// The offsets of each key's records.
    offsets: BTreeMap<Bytes, Vec<i64>>,
    /// The compaction target that results from all committed compaction decisions.
    pub goal: Goal,
}

fn records_of(batch: &Bytes) -> Result<(Batch, Vec<Record>), String> {
    let read = || {
        let batch = Batch::parse(batch.clone())?;
        batch.verify_crc()?;
        let records = batch
            .records(&Limits::stored())?
            .collect::<Result<_, _>>()?;
        Ok((batch, records))
    };
    read().map_err(|error: timberline_record::Error| error.to_string())
}

impl Model {
    /// Applies the next committed entry.
    pub fn commit(&mut self, header: &FrameHeader, payload: &[u8]) -> Result<(), String> {
        if header.kind == EntryKind::Decision {
            let goal = Decision::decode(payload)
                .ok_or("a decision can't be read")?
                .goal;
            self.goal.compact_below = self.goal.compact_below.max(goal.compact_below);
            self.goal.purge_below = self.goal.purge_below.max(goal.purge_below);
        }
        if header.kind != EntryKind::Data {
            return Ok(());
        }
        let (batch, records) = records_of(&Bytes::copy_from_slice(payload))?;
        let open = Status::Open(batch.header().producer_id);
        for record in records {
            let mut status = if batch.header().is_transactional() {
                open
            } else {
                Status::Committed
            };
            if batch.header().is_control() {
                let end = if record.key.as_deref() == Some(&COMMIT) {
                    Status::Committed
                } else {
                    Status::Aborted
                };
                self.records
                    .iter_mut()
                    .filter(|entry| entry.1 == open)
                    .for_each(|entry| entry.1 = end);
                status = Status::Marker;
            }
            if let Some(key) = &record.key {
                self.offsets
                    .entry(key.clone())
                    .or_default()
                    .push(record.offset);
            }
            self.records.push((record, status));
        }
        Ok(())
    }

    /// Whether the compaction decisions so far allow this record to be removed.
    fn is_removable(&self, offset: i64) -> bool {
        let (record, status) = &self.records[offset as usize];
        let replaces = |other: &i64| {
            (offset + 1..self.goal.compact_below).contains(other)
                && self.records[*other as usize].1 == Status::Committed
        };
        match (status, &record.key) {
            (Status::Aborted, _) => offset < self.goal.compact_below,
            (Status::Marker, _) => offset < self.goal.purge_below,
            (Status::Open(_), _) | (_, None) => false,
            (Status::Committed, Some(key)) => {
                record.value.is_none() && offset < self.goal.purge_below
                    || self.offsets[key].iter().rev().any(replaces)
            }
        }
    }

    /// Validates batches read from offset `from`: each record must be unchanged, and each missing
    /// record must be covered by a compaction decision. Returns the record offsets.
    pub fn check_read(&self, mut from: i64, batches: &[Bytes]) -> Result<Vec<i64>, String> {
        let mut found = Vec::new();
        for batch in batches {
            let (batch, records) = records_of(batch)?;
            let end = batch.header().next_offset();
            if end <= from || end > self.records.len() as i64 {
                return Err(format!(
                    "a reader at {from} is given a batch that ends at {end}"
                ));
            }
            for offset in from..end {
                match records.iter().find(|record| record.offset == offset) {
                    Some(record) if *record == self.records[offset as usize].0 => {
                        found.push(offset)
                    }
                    Some(_) => {
                        return Err(format!(
                            "offset {offset} has another record than was written"
                        ));
                    }
                    None if self.is_removable(offset) => {}
                    None => {
                        return Err(format!(
                            "offset {offset} is missing, and stays by {:?}",
                            self.goal
                        ));
                    }
                }
            }
            from = end;
        }
        Ok(found)
    }

    /// Checks that the batches give each key the value that it had at the end of `offsets`. They
    /// must not belong to transactions.
    pub fn check_table(&self, offsets: Range<i64>, batches: &[Batch]) -> Result<(), String> {
        let (mut found, mut wanted) = (BTreeMap::new(), BTreeMap::new());
        for batch in batches {
            let records = records_of(batch.bytes())?.1;
            let records = records
                .iter()
                .filter(|record| record.offset >= offsets.start);
            records.for_each(|record| put(&mut found, record));
        }
        let records = &self.records[offsets.start as usize..offsets.end as usize];
        records
            .iter()
            .for_each(|(record, _)| put(&mut wanted, record));
        match found == wanted {
            true => Ok(()),
            false => Err(format!("its keys are at {found:?} instead of {wanted:?}")),
        }
    }

    /// Checks that a fully compacted log contains exactly the retained records. Returns the number
    /// removed.
    pub fn check_fully_compacted(&self, log: &Arc<RaftLog>) -> Result<u64, String> {
        let (mut cursor, mut removed) = (log.records().cursor(log.segments().log_start()), 0);
        while cursor.offset() < self.records.len() as i64 {
            let from = cursor.offset();
            let batches = log
                .records()
                .read_blocking(&mut cursor, 64 << 10)
                .map_err(|error| error.to_string())?;
            if batches.is_empty() {
                return Err(format!("nothing takes a reader on from offset {from}"));
            }
            let found = self.check_read(from, &batches)?;
            if let Some(offset) = found.iter().find(|offset| self.is_removable(**offset)) {
                return Err(format!(
                    "offset {offset} is there, and goes by {:?}",
                    self.goal
                ));
            }
            removed += (cursor.offset() - from) as u64 - found.len() as u64;
        }
        Ok(removed)
    }
}

/// Reads committed records from the log start, possibly from a different replica each time, and
/// tracks the latest offset of each key that has a value.
#[derive(Debug)]
pub struct TableReader {
    /// When the reader started.
    pub began_ms: u64,
    start: i64,
    offset: i64,
    table: BTreeMap<Bytes, i64>,
}

fn put(table: &mut BTreeMap<Bytes, i64>, record: &Record) {
    match (&record.key, &record.value) {
        (Some(key), Some(_)) => table.insert(key.clone(), record.offset),
        (Some(key), None) => table.remove(key),
        (None, _) => None,
    };
}

impl TableReader {
    /// Creates a reader that starts at offset `start`.
    pub fn new(start: i64, began_ms: u64) -> TableReader {
        TableReader {
            began_ms,
            start,
            offset: start,
            table: BTreeMap::new(),
        }
    }

    /// Reads more records. Returns true once the reader has reached the end and has the correct
    /// latest offset for each key. The inner error describes a mismatch with the model.
    ///
    /// # Errors
    /// Returns errors from reading the log.
    pub fn read(
        &mut self,
        log: &Arc<RaftLog>,
        model: &Model,
        max_bytes: usize,
    ) -> Result<Result<bool, String>, Error> {
        let (from, stable) = (self.offset, log.records().stable_offset());
        if from >= stable {
            return Ok(self.check(model));
        }
        let mut cursor = log.records().cursor(from);
        let batches = loop {
            match log.records().read_to(&mut cursor, stable, max_bytes)? {
                ReadOutcome::Batches(batches) => break batches,
                ReadOutcome::Cold(cold) => cold.run()?,
            }
        };
        if batches.is_empty() {
            return Ok(Err(format!(
                "nothing takes a reader on from offset {from} to {stable}"
            )));
        }
        let aborted = match log.records().aborted(from, cursor.offset())? {
            AbortedOutcome::Known(aborted) => aborted,
            AbortedOutcome::Cold(lookup) => lookup.run()?,
        };
        let mut committed = batches.clone();
        remove_aborted(aborted, &mut committed);
        self.offset = cursor.offset();
        Ok(model.check_read(from, &batches).and_then(|_| {
            for batch in &committed {
                let (batch, records) = records_of(batch)?;
                let wanted = records
                    .iter()
                    .filter(|record| record.offset >= from && !batch.header().is_control());
                wanted.for_each(|record| put(&mut self.table, record));
            }
            self.check(model)
                .map(|is_checked| is_checked && self.offset >= stable)
        }))
    }

    /// Checks each key's latest offset against the model. Returns false if the reader has not yet
    /// reached the records that supersede the values it missed.
    fn check(&self, model: &Model) -> Result<bool, String> {
        if self.offset < model.goal.compact_below {
            return Ok(false);
        }
        let mut wanted = BTreeMap::new();
        let read = model.records[self.start as usize..self.offset as usize].iter();
        read.filter(|entry| entry.1 == Status::Committed)
            .for_each(|entry| put(&mut wanted, &entry.0));
        let mut keys = wanted.keys().chain(self.table.keys());
        match keys.find(|key| wanted.get(*key) != self.table.get(*key)) {
            None => Ok(true),
            Some(key) => Err(format!(
                "a reader of {}..{} has {key:?} from offset {:?}, its value is at {:?}",
                self.start,
                self.offset,
                self.table.get(key),
                wanted.get(key)
            )),
        }
    }
}
