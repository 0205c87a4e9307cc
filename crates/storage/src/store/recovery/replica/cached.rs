//! Keeps the frames that a log with write caching has written, but that no journal record names.

use std::io;

use super::{Replay, ReplicaReplay};
use crate::disk::{DiskFile, OpenMode};
use crate::error::{Error, Result, is_unreadable};
use crate::files::Shared;
use crate::format::file_header::FIRST_FRAME;
use crate::format::frame::{FRAME_HEADER_LEN, FrameHeader};
use crate::store::caching::StoredList;
use crate::store::recovery::files::Listing;
use crate::store::recovery::walk::Link;

const READ_BYTES: u64 = 64 << 10;

impl Replay<'_> {
    /// Extends the listed logs up to their first invalid frame. Call it after the last record. The checkpoint
    /// that ends recovery syncs the frames.
    pub(crate) fn keep_cached_frames(&mut self, list: &mut StoredList) -> Result<()> {
        let mut is_readable = true;
        for (_, replayed) in self
            .replicas
            .iter_mut()
            .filter(|(replica, _)| list.was_caching(**replica))
        {
            for link in replayed.links() {
                is_readable &= replayed.keep_cached_frames(self.shared, self.listing, &link)?;
            }
        }
        // After a failed write, ext4 fails reads of those bytes until it is mounted again.
        if !is_readable {
            list.distrust(self.shared)
                .map_err(Error::io("recording that cached writes are unreadable"))?;
        }
        Ok(())
    }
}

impl ReplicaReplay<'_> {
    /// Returns false if a read error has ended the frames.
    fn keep_cached_frames(
        &mut self,
        shared: &Shared,
        listing: &Listing,
        link: &Link,
    ) -> Result<bool> {
        let mut named = self.durable.get(&link.id).cloned().unwrap_or_default();
        for (_, pos, bytes) in self.frames.iter().filter(|frame| frame.0 == link.id) {
            named.add(*pos, pos + bytes.len() as u64);
        }
        let from = named.end_at(FIRST_FRAME);
        let Some(path) = listing
            .files
            .get(&link.id)
            .filter(|_| from < link.end && !link.sealed)
        else {
            return Ok(true);
        };
        let mut end = from;
        let read = shared.disk.open(path, OpenMode::ReadOnly).and_then(|file| {
            let limit = file.len()?.min(link.end);
            while let Some(next) = read_frame(&*file, link, end, limit)? {
                end = next;
            }
            Ok(())
        });
        if end > from {
            self.durable.entry(link.id).or_default().add(from, end);
            let torn = self.may_be_torn_from.entry(link.id).or_insert(from);
            *torn = from.min(*torn);
            self.touched = true;
        }
        match read {
            Ok(()) => Ok(true),
            Err(error) if is_unreadable(&error) => Ok(false),
            Err(error) => Err(Error::io(format!("reading {}", path.display()))(error)),
        }
    }
}

/// Returns the end of the frame at `pos`, if there is one. Its payload is read, but not checked.
fn read_frame(file: &dyn DiskFile, link: &Link, pos: u64, limit: u64) -> io::Result<Option<u64>> {
    let mut header = [0; FRAME_HEADER_LEN];
    file.read_at(pos, &mut header)?;
    // A reused file still has frames with lower indexes.
    let header = FrameHeader::decode(&header)
        .ok()
        .filter(|header| header.index > link.first.index);
    let Some(end) = header
        .map(|header| pos + header.frame_len())
        .filter(|end| *end <= limit)
    else {
        return Ok(None);
    };
    let mut buffer = vec![0; READ_BYTES.min(end - pos) as usize];
    for at in (pos..end).step_by(buffer.len()) {
        file.read_at(at, &mut buffer[..READ_BYTES.min(end - at) as usize])?;
    }
    Ok(Some(end))
}
