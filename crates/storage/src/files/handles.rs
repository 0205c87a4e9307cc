//! The bound on open segment files and maps: the host allows about 65,000 maps and a limited number
//! of descriptors.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use timberline_runtime::sync::Mutex;

use crate::files::segment::Segment;

/// Deleted segments are pruned from the list of open segments only once the list reaches this
/// length.
const PRUNE_THRESHOLD_MIN: usize = 128;
/// Opening a segment examines at most this many others. If most are unsynced, searching them all
/// would make each opening as slow as the list is long.
const CANDIDATES_MAX: usize = 64;

/// Segments with an open handle, in the order in which they are considered for closing.
#[derive(Debug)]
pub(crate) struct Handles {
    open_files_max: usize,
    open: Mutex<VecDeque<Weak<Segment>>>,
    /// The list length that triggers pruning of deleted segments, which hold memory and count as
    /// open. Written only while `open` is locked.
    prune_at: AtomicUsize,
}

impl Handles {
    pub(crate) fn new(open_files_max: usize) -> Self {
        Handles {
            open_files_max,
            open: Mutex::default(),
            prune_at: AtomicUsize::new(PRUNE_THRESHOLD_MIN),
        }
    }

    /// Registers an opened segment and evicts surplus ones with a second-chance policy. Unsynced
    /// segments stay open. Returns the number of open segments.
    pub(crate) fn register(&self, segment: &Arc<Segment>) -> usize {
        let mut open = self.open.lock();
        if open.len() >= self.prune_at.load(Ordering::Relaxed) {
            open.retain(|entry| entry.strong_count() > 0);
            let next = PRUNE_THRESHOLD_MIN.max(2 * open.len());
            self.prune_at.store(next, Ordering::Relaxed);
        }
        open.push_back(Arc::downgrade(segment));
        let surplus = open.len().saturating_sub(self.open_files_max);
        close(&mut open, surplus, CANDIDATES_MAX, Some(segment));
        open.len()
    }

    /// Closes up to `count` fully synced segments. Returns whether any was closed.
    pub(crate) fn close_unused(&self, count: usize) -> bool {
        close(&mut self.open.lock(), count, usize::MAX, None) > 0
    }

    /// Closes sealed segments that were unused since the last call, freeing their maps, indexes and
    /// descriptors.
    pub(crate) fn close_idle(&self) {
        let mut idle = Vec::new();
        self.open.lock().retain(|entry| match entry.upgrade() {
            Some(segment) if segment.is_sealed() && !segment.take_used() => {
                idle.push(segment);
                false
            }
            other => other.is_some(),
        });
        // Close outside the lock, because unmapping a large segment takes milliseconds.
        for segment in idle {
            if !segment.close() {
                self.put_back(&segment);
            }
        }
    }

    /// Removes up to `count` eviction candidates for the caller to sync and close.
    pub(crate) fn take(&self, count: usize, except: Option<&Arc<Segment>>) -> Vec<Arc<Segment>> {
        let mut open = self.open.lock();
        let mut taken = Vec::new();
        for _ in 0..open.len() {
            if taken.len() == count {
                break;
            }
            let Some(next) = open.pop_front() else { break };
            match next.upgrade() {
                Some(segment) if except.is_some_and(|except| Arc::ptr_eq(except, &segment)) => {
                    open.push_back(next);
                }
                Some(segment) => taken.push(segment),
                None => {}
            }
        }
        taken
    }

    /// Registers an eviction candidate again because it is still open.
    pub(crate) fn put_back(&self, segment: &Arc<Segment>) {
        self.open.lock().push_back(Arc::downgrade(segment));
    }

    /// The number of segments that are currently memory-mapped.
    pub(crate) fn mapped(&self) -> usize {
        let open = self.open.lock();
        open.iter()
            .filter(|s| s.upgrade().is_some_and(|s| s.is_mapped()))
            .count()
    }
}

/// Closes up to `count` fully synced segments other than `except`, among at most `candidates`.
/// Returns the number closed.
fn close(
    open: &mut VecDeque<Weak<Segment>>,
    count: usize,
    candidates: usize,
    except: Option<&Arc<Segment>>,
) -> usize {
    let mut chances = candidates.min(2 * open.len());
    let mut closed = 0;
    while closed < count && chances > 0 {
        chances -= 1;
        let Some(oldest) = open.pop_front() else {
            break;
        };
        let stays_open = oldest.upgrade().is_some_and(|candidate| {
            except.is_some_and(|except| Arc::ptr_eq(except, &candidate))
                || candidate.take_used()
                || !candidate.close()
        });
        match stays_open {
            true => open.push_back(oldest),
            false => closed += 1,
        }
    }
    closed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::position::LogPosition;
    use crate::ids::FileId;

    fn segment() -> Arc<Segment> {
        let first = LogPosition::default();
        Arc::new(Segment::existing(FileId(1), first, "x".into(), 0, true, 0))
    }

    #[test]
    fn idle_sealed_segments_are_closed() {
        let handles = Handles::new(8_000);
        let first = LogPosition::default();
        let active = Arc::new(Segment::existing(FileId(2), first, "y".into(), 0, false, 0));
        let sealed = segment();
        handles.register(&active);
        handles.register(&sealed);
        handles.close_idle();
        assert_eq!(handles.open.lock().len(), 2, "it was used just before");
        handles.close_idle();
        let open = handles.take(usize::MAX, None);
        assert!(matches!(open.as_slice(), [entry] if Arc::ptr_eq(entry, &active)));
    }

    #[test]
    fn opening_a_segment_examines_few_others_and_still_keeps_near_the_limit() {
        let handles = Handles::new(1_000);
        let segments: Vec<_> = (0..3_000).map(|_| segment()).collect();
        let (first, later) = segments.split_at(1_001);
        for entry in first {
            handles.register(entry);
        }
        let examined = first.iter().filter(|entry| !entry.take_used()).count();
        assert_eq!(examined, CANDIDATES_MAX);
        for entry in later {
            assert!(handles.register(entry) <= 1_000 + 2_000 / CANDIDATES_MAX);
        }
    }

    #[test]
    fn deleted_segments_are_pruned_before_the_limit() {
        let handles = Handles::new(8_000);
        let living: Vec<_> = (0..200).map(|_| segment()).collect();
        for entry in &living {
            handles.register(entry);
        }
        for _ in 0..10_000 {
            assert!(handles.register(&segment()) <= 2 * living.len() + 1);
        }
        assert_eq!(handles.take(usize::MAX, None).len(), living.len());
    }
}
