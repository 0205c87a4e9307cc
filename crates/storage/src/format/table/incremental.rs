//! Table version 6: a header page, and a series of changes that each start at a page.
//!
//! The first change has every row. A later one has the rows that differ from the file's previous
//! table, and of their producers only those that differ.
//!
//! Invariants:
//! - The header's checksum covers all changes, so a torn write leaves the file's previous table or
//!   none. A file never depends on the other one.
//! - A process appends only to changes that it has written and synced itself.
//!
//! A file of producer state that both tables share would need its own redundancy and cleanup.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{MAGIC, SLOT_BYTES_MIN, Table, TableReplica, VERSION, WITH_TIERING, encode_checked};
use crate::disk::DiskFile;
use crate::error::{Error, Result};
use crate::format::codec::{Malformed, Put, Reader};
use crate::format::producers::delta;
use crate::ids::ReplicaId;

const PAGE: usize = 4096;
/// A file starts over when it is this many times as large as the table.
const GROWTH_MAX: u64 = 2;

/// The contents of a table file.
#[derive(Debug, Default)]
pub(crate) struct Incremental {
    rows: BTreeMap<ReplicaId, TableReplica>,
    /// The length and the checksum of all changes.
    len: u64,
    crc: u32,
}

/// A change that has yet to be written.
pub(crate) struct Update {
    change: Vec<u8>,
    result: Incremental,
}

impl Update {
    /// The change from a file's contents, if they are known, to `table`.
    pub(crate) fn new(written: Option<Incremental>, table: &Table) -> Update {
        let len_max = (GROWTH_MAX * table.estimated_bytes()).max(SLOT_BYTES_MIN / 2);
        let mut before = written.filter(|at| at.len < len_max).unwrap_or_default();
        let changed = Vec::from_iter(table.replicas.iter().filter_map(|row| {
            let old = before.rows.remove(&row.spec.replica);
            (old.as_ref() != Some(row)).then(|| TableReplica {
                producers: Arc::new(delta::encode(producers_of(old.as_ref()), &row.producers)),
                ..row.clone()
            })
        }));
        let mut change = vec![0; 8];
        change.u32(before.rows.len() as u32);
        before.rows.keys().for_each(|removed| change.u64(removed.0));
        table.encode_body(WITH_TIERING, &changed, &mut change);
        let len = change.len() as u64 - 8;
        change[..8].copy_from_slice(&len.to_le_bytes());
        change.resize(change.len().next_multiple_of(PAGE), 0);
        let mut crc = crc32fast::Hasher::new_with_initial(before.crc);
        crc.update(&change);
        let result = Incremental {
            rows: table
                .replicas
                .iter()
                .map(|row| (row.spec.replica, row.clone()))
                .collect(),
            len: before.len + change.len() as u64,
            crc: crc.finalize(),
        };
        Update { change, result }
    }

    /// The size that the file must have.
    pub(crate) fn end(&self) -> u64 {
        PAGE as u64 + self.result.len
    }

    /// Like [`Table::put`].
    pub(crate) fn write(self, slot: &dyn DiskFile) -> Result<Incremental> {
        slot.write_at(self.end() - self.change.len() as u64, &[&self.change])
            .map_err(Error::io("writing the checkpoint table"))?;
        let header = encode_checked(MAGIC, VERSION, |out| {
            out.u64(self.result.len);
            out.u32(self.result.crc);
        });
        Table::put(slot, &header).map(|()| self.result)
    }
}

fn producers_of(row: Option<&TableReplica>) -> &[u8] {
    row.map_or(&[], |row| &row.producers)
}

/// Like [`Table::read`], given the body of the header.
pub(super) fn read(slot: &dyn DiskFile, header: &[u8], from_cache: bool) -> Result<Option<Table>> {
    let io = || Error::io("reading the checkpoint table");
    let corrupt = |why: Malformed| Error::corrupt("the checkpoint table", why.0);
    let mut header = Reader::new(header);
    let (len, crc) = (
        header.u64().map_err(corrupt)?,
        header.u32().map_err(corrupt)?,
    );
    if len > slot.len().map_err(io())? {
        return Ok(None);
    }
    let mut changes = vec![0; len as usize];
    let read =
        crate::budget::read(slot, PAGE as u64..u64::MAX, &mut changes, !from_cache).map_err(io())?;
    if read < changes.len() || crc32fast::hash(&changes) != crc {
        return Ok(None);
    }
    replay(Reader::new(&changes)).map(Some).map_err(corrupt)
}

fn replay(mut changes: Reader<'_>) -> Result<Table, Malformed> {
    let mut rows = BTreeMap::new();
    loop {
        let len = changes.u64()? as usize;
        let mut change = Reader::new(changes.raw(len)?);
        changes.raw((len + 8).next_multiple_of(PAGE) - (len + 8))?;
        for _ in 0..change.count(8)? {
            rows.remove(&ReplicaId(change.u64()?));
        }
        let mut table = Table::decode(WITH_TIERING, change.rest())?;
        for mut row in table.replicas.drain(..) {
            let old = producers_of(rows.get(&row.spec.replica));
            row.producers = Arc::new(delta::apply(old, &row.producers)?);
            rows.insert(row.spec.replica, row);
        }
        if changes.is_empty() {
            table.replicas.extend(rows.into_values());
            return Ok(table);
        }
    }
}
