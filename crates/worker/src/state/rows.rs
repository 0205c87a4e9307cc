//! Packs adjacent entries into one redb row, keyed by the last entry's key.
//!
//! Each redb insert costs microseconds regardless of size, and a checkpoint or restore writes
//! millions of small sorted entries. Each row ends with a CRC-32C, because redb does not verify
//! reads.

use redb::{ReadableTable, StorageError, Table};

use crate::entry::Entry;

/// The target row size, chosen to fill a 4 KiB page. A larger entry gets its own row.
const ROW_BYTES: usize = if cfg!(test) { 100 } else { 3_900 };

type Result<T> = std::result::Result<T, StorageError>;

/// Verifies a row's checksum and returns its entries.
pub(super) fn verified(row: &[u8]) -> Result<&[u8]> {
    match row.split_last_chunk() {
        Some((entries, crc)) if crc_fast::crc32_iscsi(entries).to_le_bytes() == *crc => Ok(entries),
        _ => Err(StorageError::Corrupted(
            "a row fails its checksum".to_owned(),
        )),
    }
}

/// Merges entries in key order into the rows of a redb table.
pub(super) struct RowWriter<'t> {
    table: Table<'t, &'static [u8], &'static [u8]>,
    open: Option<OpenRow>,
    /// Entries that are merged and not yet written.
    merged: Vec<u8>,
}

/// The row that covers the keys being written.
#[derive(Default)]
struct OpenRow {
    /// The row's key, or `None` if the redb table had no rows.
    key: Option<Vec<u8>>,
    /// Whether this is the last row, which also receives all greater keys.
    is_last: bool,
    is_overwritten: bool,
    entries: Vec<u8>,
    /// The entries before this position have been merged.
    at: usize,
}

impl<'t> RowWriter<'t> {
    pub(super) fn new(table: Table<'t, &'static [u8], &'static [u8]>) -> Self {
        RowWriter {
            table,
            open: None,
            merged: Vec::new(),
        }
    }

    /// Sets the key's value, or deletes the key if `value` is `None`.
    pub(super) fn put(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        if !self
            .open
            .as_ref()
            .is_some_and(|row| row.is_last || Some(key) <= row.key.as_deref())
        {
            self.close()?;
            self.open = Some(self.row_of(key)?);
        }
        if let Some(row) = &mut self.open {
            let (from, mut next) = (row.at, Entry::parse(&row.entries, row.at));
            while let Some(lower) = next.take_if(|entry| entry.key(&row.entries) < key) {
                row.at = lower.end;
                next = Entry::parse(&row.entries, row.at);
            }
            self.merged.extend_from_slice(&row.entries[from..row.at]);
            if let Some(replaced) = next.filter(|entry| entry.key(&row.entries) == key) {
                row.at = replaced.end;
            }
        }
        if value.is_some() {
            Entry::append(&mut self.merged, key, value);
        }
        while self.merged.len() > 2 * ROW_BYTES {
            self.write_row(ROW_BYTES)?;
        }
        Ok(())
    }

    fn row_of(&self, key: &[u8]) -> Result<OpenRow> {
        let (row, is_last) = match self.table.range(key..)?.next() {
            Some(row) => (Some(row?), false),
            None => (self.table.last()?, true),
        };
        let mut open = OpenRow {
            is_last,
            ..OpenRow::default()
        };
        if let Some((key, row)) = row {
            open.key = Some(key.value().to_vec());
            open.entries = verified(row.value())?.to_vec();
        }
        Ok(open)
    }

    /// Writes the remaining entries of the open row.
    pub(super) fn close(&mut self) -> Result<()> {
        if let Some(row) = &self.open {
            self.merged.extend_from_slice(&row.entries[row.at..]);
        }
        while !self.merged.is_empty() {
            // Split evenly, because a full row would split again at the next insertion.
            let rows = self.merged.len().div_ceil(ROW_BYTES);
            self.write_row(self.merged.len().div_ceil(rows))?;
        }
        if let Some(OpenRow {
            key: Some(key),
            is_overwritten: false,
            ..
        }) = self.open.take()
        {
            self.table.remove(&key[..])?;
        }
        Ok(())
    }

    /// Writes a row with up to `bytes` bytes of merged entries. The row always contains at least
    /// one entry.
    fn write_row(&mut self, bytes: usize) -> Result<()> {
        let fitting = Entry::all(&self.merged)
            .take_while(|entry| entry.end <= bytes)
            .last();
        let last = fitting.or_else(|| Entry::parse(&self.merged, 0));
        let last = last.ok_or_else(|| StorageError::Corrupted("a row is malformed".to_owned()))?;
        let (key, entries) = (last.key(&self.merged), &self.merged[..last.end]);
        let row = [entries, &crc_fast::crc32_iscsi(entries).to_le_bytes()].concat();
        self.table.insert(key, &row[..])?;
        if let Some(open) = &mut self.open {
            open.is_overwritten |= open.key.as_deref() == Some(key);
        }
        self.merged.drain(..last.end);
        Ok(())
    }
}
