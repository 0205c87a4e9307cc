//! Keeps the frames that a log with write caching has written, but that no journal record names.

use super::{Replay, ReplicaReplay};
use crate::disk::OpenMode;
use crate::error::{Error, Result, is_unreadable};
use crate::files::Shared;
use crate::format::file_header::FIRST_FRAME;
use crate::format::frame::{FRAME_HEADER_LEN, FrameHeader};
use crate::ids::ReplicaId;
use crate::store::recovery::files::Listing;
use crate::store::recovery::walk::Link;

impl Replay<'_> {
    /// Extends these logs up to their first invalid frame. Call it after the last record. The checkpoint that
    /// ends recovery syncs the frames.
    pub(crate) fn keep_cached_frames(
        &mut self,
        was_caching: impl Fn(ReplicaId) -> bool,
    ) -> Result<()> {
        for (_, replayed) in self
            .replicas
            .iter_mut()
            .filter(|(replica, _)| was_caching(**replica))
        {
            for link in replayed.links() {
                replayed.keep_cached_frames(self.shared, self.listing, &link)?;
            }
        }
        Ok(())
    }
}

impl ReplicaReplay<'_> {
    fn keep_cached_frames(
        &mut self,
        shared: &Shared,
        listing: &Listing,
        link: &Link,
    ) -> Result<()> {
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
            return Ok(());
        };
        let mut header = [0; FRAME_HEADER_LEN];
        let len = shared.disk.open(path, OpenMode::ReadOnly).and_then(|file| {
            file.read_at(from, &mut header)?;
            file.len()
        });
        let len = match len {
            Err(error) if is_unreadable(&error) => {
                return shared.give_up(path.display().to_string());
            }
            len => len.map_err(Error::io(format!("reading {}", path.display())))?,
        };
        // An idle log needs no scan.
        if FrameHeader::decode(&header).is_ok() {
            self.durable
                .entry(link.id)
                .or_default()
                .add(from, len.min(link.end));
            let torn = self.may_be_torn_from.entry(link.id).or_insert(from);
            *torn = from.min(*torn);
            self.touched = true;
        }
        Ok(())
    }
}
