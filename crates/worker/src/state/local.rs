//! The local store: a redb file with a partition's committed snapshot and a label that identifies
//! it.
//!
//! The file is only a copy. If it cannot be opened, read or written, it is deleted and restored
//! from the snapshot store.

use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};

use redb::{
    Database, DatabaseError, ReadOnlyTable, ReadableDatabase, ReadableTable, StorageError,
    TableDefinition, TableError,
};

use super::Put;
use super::rows::{RowWriter, verified};
use crate::entry::Entry;
use crate::error::{BoxError, Error, Result};
use crate::snapshot::FileId;

const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");
const LABEL: TableDefinition<'_, (), (u64, u64, u64)> = TableDefinition::new("label");

/// Cache size for redb's branch pages. The OS page cache holds the rest.
const PAGE_CACHE_BYTES: usize = 16 << 20;

type Rows = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// Identifies the snapshot that a local store contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Label {
    /// Identifies an unbroken sequence of checkpoints.
    pub(crate) history: u64,
    /// The newest checkpoint whose changes the store includes.
    pub(crate) newest: FileId,
}

pub(crate) struct LocalStore {
    path: PathBuf,
    /// The snapshot's label and rows, or `None` while the store is empty.
    content: Option<(Label, Rows)>,
    database: Database,
}

fn failed(path: &Path, cause: impl Into<BoxError>) -> Error {
    Error::LocalStore {
        path: path.to_owned(),
        cause: cause.into(),
    }
}

/// Deletes the file, so that the next attempt does not encounter the same corruption.
fn unusable(path: &Path, cause: StorageError) -> Error {
    delete(path);
    failed(path, cause)
}

fn delete(path: &Path) {
    if let Err(error) = std::fs::remove_file(path) {
        tracing::warn!(path = %path.display(), %error, "the local store was not deleted");
    }
}

impl LocalStore {
    pub(crate) fn open(path: &Path) -> Result<LocalStore> {
        // redb panics on some kinds of corruption.
        let opened = std::panic::catch_unwind(|| LocalStore::try_open(path));
        let cause = match opened.unwrap_or_else(|_| Err("it is damaged".into())) {
            Ok(local) => return Ok(local),
            Err(cause) => cause,
        };
        let is_in_use = matches!(
            cause.downcast_ref(),
            Some(DatabaseError::DatabaseAlreadyOpen)
        );
        if is_in_use || !path.is_file() {
            return Err(failed(path, cause));
        }
        tracing::warn!(path = %path.display(), %cause, "rebuilding the local store");
        LocalStore::replace(path)
    }

    /// Replaces the file with an empty store.
    pub(crate) fn replace(path: &Path) -> Result<LocalStore> {
        std::fs::remove_file(path).map_err(|cause| failed(path, cause))?;
        LocalStore::try_open(path).map_err(|cause| failed(path, cause))
    }

    fn try_open(path: &Path) -> Result<LocalStore, BoxError> {
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory)?;
        }
        let database = Database::builder()
            .set_cache_size(PAGE_CACHE_BYTES)
            .create(path)?;
        let mut local = LocalStore {
            path: path.to_owned(),
            content: None,
            database,
        };
        local.read_content()?;
        Ok(local)
    }

    fn read_content(&mut self) -> Result<(), BoxError> {
        let transaction = self.database.begin_read()?;
        let labels = match transaction.open_table(LABEL) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(()),
            table => table?,
        };
        let (history, epoch, number) = labels.get(())?.ok_or("it has no label")?.value();
        let newest = FileId { epoch, number };
        self.content = Some((Label { history, newest }, transaction.open_table(ROWS)?));
        Ok(())
    }

    pub(crate) fn label(&self) -> Option<Label> {
        self.content.as_ref().map(|(label, _)| *label)
    }

    pub(crate) fn get<T>(&self, key: &[u8], read: impl FnOnce(&[u8]) -> T) -> Result<Option<T>> {
        let Some((_, rows)) = &self.content else {
            return Ok(None);
        };
        let find = || {
            let Some((_, row)) = rows.range(key..)?.next().transpose()? else {
                return Ok(None);
            };
            let bytes = verified(row.value())?;
            let entry = Entry::all(bytes).find(|entry| entry.key(bytes) == key);
            Ok(entry.and_then(|entry| entry.value(bytes)).map(read))
        };
        find().map_err(|cause| unusable(&self.path, cause))
    }

    /// Reads at most `limit` entries in key order.
    pub(crate) fn scan(&self, from: Bound<&[u8]>, mut limit: usize, put: Put<'_>) -> Result<()> {
        let Some((_, rows)) = &self.content else {
            return Ok(());
        };
        let (keys, unusable) = ((from, Bound::Unbounded), |cause| {
            unusable(&self.path, cause)
        });
        for row in rows.range(keys).map_err(unusable)? {
            let (_, row) = row.map_err(unusable)?;
            let bytes = verified(row.value()).map_err(unusable)?;
            for entry in Entry::all(bytes)
                .filter(|entry| RangeBounds::<[u8]>::contains(&keys, entry.key(bytes)))
            {
                if limit == 0 {
                    return Ok(());
                }
                limit -= 1;
                put(entry.key(bytes), entry.value(bytes))?;
            }
        }
        Ok(())
    }

    /// Applies the entries and the label atomically. After an error, the store must be reopened.
    pub(crate) fn write(
        &mut self,
        label: Label,
        entries: impl FnOnce(Put<'_>) -> Result<()>,
    ) -> Result<()> {
        // Close the read transaction, which would prevent redb from freeing the pages that this
        // write replaces.
        self.content = None;
        let path = &self.path;
        let mut transaction = self
            .database
            .begin_write()
            .map_err(|cause| failed(path, cause))?;
        // Without quick repair, startup after a crash reads the whole file.
        transaction.set_quick_repair(true);
        let mut rows = RowWriter::new(
            transaction
                .open_table(ROWS)
                .map_err(|cause| failed(path, cause))?,
        );
        entries(&mut |key, value| rows.put(key, value).map_err(|cause| unusable(path, cause)))?;
        rows.close().map_err(|cause| unusable(path, cause))?;
        drop(rows);
        let commit = || -> Result<(), BoxError> {
            let row = (label.history, label.newest.epoch, label.newest.number);
            transaction.open_table(LABEL)?.insert((), row)?;
            transaction.commit()?;
            Ok(())
        };
        let committed = commit().and_then(|()| self.read_content());
        committed.map_err(|cause| failed(&self.path, cause))
    }

    pub(crate) fn delete(&self) {
        delete(&self.path);
    }
}
