//! Lets a snapshot begin after damage that has been trimmed, although its segment still holds retained
//! records. If no replica can repair the damage, the log could otherwise never be copied.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use timberline_runtime::sync::Mutex;

use super::RaftLog;
use crate::error::Result;
use crate::files::segment::Segment;
use crate::format::position::LogPosition;

#[derive(Debug, Default)]
pub(super) struct TrimmedDamage {
    /// The position from which the log is intact.
    end: Mutex<LogPosition>,
    /// Its index, which is read for every message to a follower.
    index: AtomicU64,
}

impl RaftLog {
    /// Makes followers skip the damage that precedes the log start in its segment. Blocking.
    ///
    /// # Errors
    /// I/O errors.
    pub fn skip_trimmed_damage(self: &Arc<Self>) -> Result<()> {
        let start = self.segments.log_start();
        let file = self
            .segments
            .read()
            .iter()
            .rfind(|file| file.first.next_offset <= start)
            .cloned();
        let Some(file) = file.filter(|file| file.kind.has_entries()) else {
            return Ok(());
        };
        if self.intact_from(&file).is_none() {
            let Some(end) = self.end_of_damage(&file, start)? else {
                return Ok(());
            };
            *self.trimmed_damage.end.lock() = end;
            self.trimmed_damage
                .index
                .store(end.index, Ordering::Relaxed);
        }
        // A damaged segment may never be sealed.
        self.set_boundary_at_commit();
        Ok(())
    }

    /// The end of the first frame with a readable header that reaches past the damage, if it is trimmed.
    /// A snapshot needs the hash chain from that header.
    fn end_of_damage(&self, file: &Arc<Segment>, start: i64) -> Result<Option<LogPosition>> {
        let damage = file.damage().into_iter().max_by_key(|damage| damage.pos.1);
        let Some((mut pos, end)) = damage.filter(|at| at.offsets.1 <= start).map(|at| at.pos)
        else {
            return Ok(None);
        };
        let handle = file.read_handle(&self.shared)?;
        let mut scan = file.scan(&*handle.file, file.end(), false);
        while pos < file.end() {
            match scan.header(pos)? {
                Ok(header) if pos + header.frame_len() < end => pos += header.frame_len(),
                Ok(header) => {
                    return Ok((header.next_offset() <= start).then(|| LogPosition {
                        file: file.id,
                        pos: pos + header.frame_len(),
                        index: header.index,
                        term: header.term,
                        chain: header.chain,
                        next_offset: header.next_offset(),
                        time_ms: header.append_time_ms,
                    }));
                }
                Err(_) if pos < end => pos = end,
                Err(_) => break,
            }
        }
        Ok(None)
    }

    /// Where a snapshot begins in this segment, if all of its damage is skipped.
    pub(crate) fn intact_from(&self, file: &Segment) -> Option<LogPosition> {
        let end = *self.trimmed_damage.end.lock();
        (end.file == file.id && file.damage().iter().all(|damage| damage.pos.1 <= end.pos))
            .then_some(end)
    }

    /// Followers that lack an entry up to this index need a snapshot.
    pub fn skipped_index(&self) -> u64 {
        self.trimmed_damage.index.load(Ordering::Relaxed)
    }
}
