//! Stores runs as files. A run is split into parts to avoid multipart uploads and to bound memory
//! use.

use std::collections::VecDeque;

use bytes::Bytes;
use tokio::task::JoinHandle;

use super::manifest::{FileId, Run};
use super::store::{Folder, failed};
use crate::entry::Entry;
use crate::error::Result;
use crate::state::Put;

/// Target size of each part file of a sorted run. A part ends with the entry that reaches this
/// size.
const PART_BYTES: usize = if cfg!(test) { 256 } else { 4 << 20 };
/// Maximum concurrent file transfers when writing a sorted run or reading the oldest one. Other
/// runs are read one file at a time.
const IN_FLIGHT: usize = 4;

fn join<T>(folder: &Folder, id: FileId, request: JoinHandle<Result<T>>) -> Result<T> {
    let result = folder.io.wait(request)?;
    result.map_err(|cause| failed(&folder.path(&id.to_string()), cause))?
}

/// Uploads the entries produced by `entries`, which must be sorted by key.
pub(super) fn write(
    folder: &Folder,
    id: FileId,
    newest: FileId,
    entries: impl FnOnce(Put<'_>) -> Result<()>,
) -> Result<Run> {
    let mut run = Run {
        id,
        newest,
        parts: 0,
        entries: 0,
        bytes: 0,
    };
    let mut uploads = VecDeque::new();
    let mut upload = |run: &mut Run, part: Vec<u8>| -> Result<()> {
        if uploads.len() == IN_FLIGHT
            && let Some(oldest) = uploads.pop_front()
        {
            join(folder, id, oldest)?;
        }
        run.bytes += part.len() as u64;
        let put = folder.clone().put(id.part(run.parts), part);
        uploads.push_back(folder.io.runtime.spawn(put));
        run.parts += 1;
        Ok(())
    };
    let mut part = Vec::new();
    entries(&mut |key, value| {
        Entry::append(&mut part, key, value);
        run.entries += 1;
        match part.len() >= PART_BYTES {
            true => upload(&mut run, std::mem::take(&mut part)),
            false => Ok(()),
        }
    })?;
    if !part.is_empty() {
        upload(&mut run, part)?;
    }
    uploads
        .into_iter()
        .try_for_each(|upload| join(folder, id, upload))?;
    Ok(run)
}

/// Yields the newest entry of each key in these runs, in key order.
pub(super) fn read(folder: &Folder, runs: &[Run], put: Put<'_>) -> Result<()> {
    let cursor = |(age, run): (usize, &Run)| Cursor::new(folder, *run, age);
    let started: Vec<_> = runs.iter().enumerate().map(cursor).collect();
    // The cursors are sorted so that the last has the lowest key and, among equal keys, the newest
    // entry.
    let mut cursors = Vec::new();
    for cursor in started {
        requeue(&mut cursors, cursor)?;
    }
    while let Some(first) = cursors.pop() {
        put(first.key(), first.value())?;
        while let Some(older) = cursors.pop_if(|other| other.key() == first.key()) {
            requeue(&mut cursors, older)?;
        }
        requeue(&mut cursors, first)?;
    }
    Ok(())
}

/// Advances a cursor and reinserts it in order, unless its run has ended.
fn requeue<'a>(cursors: &mut Vec<Cursor<'a>>, mut cursor: Cursor<'a>) -> Result<()> {
    if cursor.advance()? {
        let at = cursors.partition_point(|other| other.rank() > cursor.rank());
        cursors.insert(at, cursor);
    }
    Ok(())
}

/// A cursor over a run's entries.
struct Cursor<'a> {
    folder: &'a Folder,
    run: Run,
    /// The run's index among those being read; 0 is the oldest.
    run_index: usize,
    downloads: VecDeque<JoinHandle<Result<Bytes>>>,
    requested: u32,
    part: Bytes,
    /// The current entry within `part`.
    entry: Entry,
}

impl<'a> Cursor<'a> {
    /// Creates a cursor positioned before the first entry.
    fn new(folder: &'a Folder, run: Run, run_index: usize) -> Cursor<'a> {
        let mut cursor = Cursor {
            folder,
            run,
            run_index,
            downloads: VecDeque::new(),
            requested: 0,
            part: Bytes::new(),
            entry: Entry::default(),
        };
        cursor.request();
        cursor
    }

    fn request(&mut self) {
        let ahead = if self.run_index == 0 { IN_FLIGHT } else { 1 };
        while self.downloads.len() < ahead && self.requested < self.run.parts {
            let get = self.folder.clone().get(self.run.id.part(self.requested));
            self.downloads.push_back(self.folder.io.runtime.spawn(get));
            self.requested += 1;
        }
    }

    /// Moves to the next entry. Returns false at the end of the sorted run.
    fn advance(&mut self) -> Result<bool> {
        if self.entry.end == self.part.len() {
            let Some(download) = self.downloads.pop_front() else {
                return Ok(false);
            };
            (self.part, self.entry) = (join(self.folder, self.run.id, download)?, Entry::default());
            self.request();
        }
        let malformed = || {
            self.folder
                .damaged(&self.run.id.to_string(), "has a malformed entry")
        };
        self.entry = Entry::parse(&self.part, self.entry.end).ok_or_else(malformed)?;
        Ok(true)
    }

    fn key(&self) -> &[u8] {
        self.entry.key(&self.part)
    }

    fn value(&self) -> Option<&[u8]> {
        self.entry.value(&self.part)
    }

    fn rank(&self) -> (&[u8], std::cmp::Reverse<usize>) {
        (self.key(), std::cmp::Reverse(self.run_index))
    }
}
