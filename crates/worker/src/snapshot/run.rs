//! Runs as files. A run is cut into parts, so that no store needs multipart uploads and memory stays bounded.
//!
//! An entry is: the key's length, the value's length plus one or 0 for a deletion (both LEB128), the key, the value.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use tokio::task::JoinHandle;

use super::manifest::{FileId, Run};
use super::store::{Folder, failed};
use crate::error::Result;
use crate::state::Put;

/// A part ends with the entry that takes it to this size.
const PART_BYTES: usize = if cfg!(test) { 256 } else { 4 << 20 };
/// Parts on their way, of a run that is written and of the oldest run that is read. Other runs have one.
const IN_FLIGHT: usize = 4;

fn join<T>(folder: &Folder, id: FileId, request: JoinHandle<Result<T>>) -> Result<T> {
    let answer = folder.io.wait(request)?;
    answer.map_err(|cause| failed(&folder.path(&id.to_string()), cause))?
}

/// Uploads the entries that `entries` gives, which must be in the order of their keys.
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
        put_length(&mut part, key.len());
        put_length(&mut part, value.map_or(0, |value| value.len() + 1));
        part.extend_from_slice(key);
        part.extend_from_slice(value.unwrap_or_default());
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

/// Gives the newest entry of each key of these runs, in the order of the keys.
pub(super) fn read(folder: &Folder, runs: &[Run], put: Put<'_>) -> Result<()> {
    let cursor = |(age, run): (usize, &Run)| Cursor::new(folder, *run, age);
    let started: Vec<_> = runs.iter().enumerate().map(cursor).collect();
    // Sorted so that the last one has the lowest key, and among equal keys the newest entry.
    let mut cursors: Vec<Box<Cursor<'_>>> = Vec::new();
    let requeue = |cursors: &mut Vec<_>, mut cursor: Box<_>| -> Result<()> {
        if Cursor::advance(&mut cursor)? {
            let at =
                cursors.partition_point(|other: &Box<Cursor<'_>>| other.rank() > cursor.rank());
            cursors.insert(at, cursor);
        }
        Ok(())
    };
    for cursor in started {
        requeue(&mut cursors, Box::new(cursor))?;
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

/// An entry of a run.
struct Cursor<'a> {
    folder: &'a Folder,
    run: Run,
    /// Of the run among those that are read; 0 is the oldest.
    place: usize,
    downloads: VecDeque<JoinHandle<Result<Bytes>>>,
    requested: u32,
    part: Bytes,
    key: Range<usize>,
    /// One after the entry in `part`.
    end: usize,
    is_deleted: bool,
}

impl<'a> Cursor<'a> {
    /// Stands before the first entry.
    fn new(folder: &'a Folder, run: Run, place: usize) -> Cursor<'a> {
        let mut cursor = Cursor {
            folder,
            run,
            place,
            downloads: VecDeque::new(),
            requested: 0,
            part: Bytes::new(),
            key: 0..0,
            end: 0,
            is_deleted: false,
        };
        cursor.request();
        cursor
    }

    fn request(&mut self) {
        let ahead = if self.place == 0 { IN_FLIGHT } else { 1 };
        while self.downloads.len() < ahead && self.requested < self.run.parts {
            let get = self.folder.clone().get(self.run.id.part(self.requested));
            self.downloads.push_back(self.folder.io.runtime.spawn(get));
            self.requested += 1;
        }
    }

    /// False at the end of the run.
    fn advance(&mut self) -> Result<bool> {
        if self.end == self.part.len() {
            let Some(download) = self.downloads.pop_front() else {
                return Ok(false);
            };
            (self.part, self.end) = (join(self.folder, self.run.id, download)?, 0);
            self.request();
        }
        let malformed = |cursor: &Self| {
            cursor
                .folder
                .damaged(&cursor.run.id.to_string(), "has a malformed entry")
        };
        self.parse().map(|()| true).ok_or_else(|| malformed(self))
    }

    fn parse(&mut self) -> Option<()> {
        let key_bytes = get_length(&self.part, &mut self.end)?;
        let value_bytes = get_length(&self.part, &mut self.end)?;
        self.key = self.end..self.end.checked_add(key_bytes)?;
        self.end = self.key.end.checked_add(value_bytes.saturating_sub(1))?;
        self.is_deleted = value_bytes == 0;
        (self.end <= self.part.len()).then_some(())
    }

    fn key(&self) -> &[u8] {
        &self.part[self.key.clone()]
    }

    fn value(&self) -> Option<&[u8]> {
        (!self.is_deleted).then(|| &self.part[self.key.end..self.end])
    }

    fn rank(&self) -> (&[u8], std::cmp::Reverse<usize>) {
        (self.key(), std::cmp::Reverse(self.place))
    }
}

fn put_length(bytes: &mut Vec<u8>, mut length: usize) {
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    bytes.push(length as u8);
}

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
