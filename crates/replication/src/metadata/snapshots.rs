//! Snapshots in the metadata log. Each replaces all entries committed before it.
//!
//! ```text
//!  commands ─► snapshot ─► commands ─► snapshot ─► commands
//!  └ trimmable ┘└──────────────── retained ───────────────┘
//! ```
//!
//! Startup reads from the last snapshot, or from the previous one if that is damaged. The
//! controller takes snapshots (`frontend`), and each broker trims its own log (`backend`).

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use timberline_proto::internal as pb;
use timberline_storage::{EntryKind, EntryRef, Error as StorageError, RaftLog};

/// A snapshot is due once this many bytes of commands follow the previous snapshot.
const INTERVAL_BYTES: u64 = 2 << 20;
/// For large snapshots, the `INTERVAL_BYTES` threshold rises to the snapshot size divided by this
/// value.
const INTERVAL_DIVISOR: u64 = 4;
/// Number of commands after which an idle controller takes a snapshot, to shorten the next startup.
const IDLE_COMMANDS: usize = 1_000;
/// An idle controller skips a snapshot that is this many times larger than the commands it would
/// replace.
const IDLE_SIZE_RATIO: u64 = 4;
/// The metadata log is trimmed when it exceeds this size.
const TRIM_THRESHOLD_BYTES: u64 = 8 << 20;
/// The metadata log is also trimmed when it has more than this many segments. Each crash recovery
/// adds a segment.
const TRIM_THRESHOLD_SEGMENTS: usize = 32;

/// The applied snapshots and the commands since the last one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Snapshots {
    /// Index of the latest snapshot, or 0 if there is none.
    last: u64,
    before_last: u64,
    /// Size of the latest snapshot in bytes.
    bytes: u64,
    /// Number of commands since the latest snapshot.
    commands: usize,
    command_bytes: u64,
}

impl Snapshots {
    /// Records that an entry was applied or read.
    pub(crate) fn record_entry(&mut self, index: u64, bytes: usize, is_snapshot: bool) {
        if is_snapshot {
            *self = Snapshots {
                last: index,
                before_last: self.last,
                bytes: bytes as u64,
                ..Snapshots::default()
            };
        } else {
            self.commands += 1;
            self.command_bytes += bytes as u64;
        }
    }

    /// Records that a snapshot was proposed.
    pub(crate) fn proposed(&mut self) {
        (self.commands, self.command_bytes) = (0, 0);
    }

    /// Whether changes must wait for a new snapshot.
    pub(crate) fn is_due(&self, commands_max: usize) -> bool {
        let bytes = INTERVAL_BYTES.max(self.bytes / INTERVAL_DIVISOR);
        self.commands >= commands_max || self.command_bytes >= bytes
    }

    /// Whether a snapshot is worthwhile while idle.
    pub(crate) fn is_worthwhile(&self, log: &RaftLog) -> bool {
        let many =
            self.commands >= IDLE_COMMANDS && self.command_bytes >= self.bytes / IDLE_SIZE_RATIO;
        many || self.commands > 0 && log.segments().count() > TRIM_THRESHOLD_SEGMENTS
    }

    /// The index before which the log may be trimmed. Two snapshots are kept in case the last is
    /// damaged.
    pub(crate) fn trim_index(&self) -> Option<u64> {
        (self.before_last > 0).then_some(self.before_last)
    }
}

/// Whether the log is large enough to be trimmed.
pub fn is_long(log: &RaftLog) -> bool {
    log.segments().size_bytes() > TRIM_THRESHOLD_BYTES
        || log.segments().count() > TRIM_THRESHOLD_SEGMENTS
}

/// Returns the index from which to replay: that of the last committed snapshot, or 1 if there is
/// none. Entry 1 may have been trimmed. Blocks while searching backward from the newest segment.
///
/// # Errors
/// Read errors. Damaged entries are skipped.
pub fn replay_start(log: &Arc<RaftLog>) -> Result<u64, StorageError> {
    let mut end = log.commit_index();
    for first in log.segments().segment_first_indexes().into_iter().rev() {
        let mut snapshot = 0;
        if first <= end {
            log.replay_part(first..=end, |entry: EntryRef| {
                if entry.kind == EntryKind::Command && is_snapshot(entry.payload) {
                    snapshot = entry.index;
                }
                Ok(())
            })?;
            end = first - 1;
        }
        if snapshot > 0 {
            return Ok(snapshot);
        }
    }
    Ok(1)
}

/// Reads the bootstrap (first) entry, if the log still contains it. Blocking.
///
/// # Errors
/// Any read error other than damage.
pub fn bootstrap_entry(log: &Arc<RaftLog>) -> Result<Option<Bytes>, StorageError> {
    let mut bootstrap = None;
    if log.first_stored_index() == 1 && log.commit_index() > 0 {
        log.replay_part(1..=1, |entry| {
            bootstrap = (entry.kind == EntryKind::Config).then_some(entry.payload);
            Ok(())
        })?;
    }
    Ok(bootstrap)
}

/// Whether a command is a snapshot, without decoding its contents.
fn is_snapshot(payload: Bytes) -> bool {
    pb::MaybeImage::decode(payload).is_ok_and(|command| command.image.is_some())
}

#[cfg(test)]
mod tests {
    use timberline_proto::internal::metadata_command::Command;

    use super::*;

    #[test]
    fn a_snapshot_is_distinguished_from_other_commands() {
        let snapshot = Command::Image(pb::MetadataImage::default());
        let found = Command::FoundCluster(pb::FoundCluster {
            cluster_id: "x".repeat(300),
            ..Default::default()
        });
        for (command, expected) in [(snapshot, true), (found, false)] {
            let command = pb::MetadataCommand {
                command: Some(command),
                request_id: "r".to_owned(),
            };
            assert_eq!(is_snapshot(command.encode_to_vec().into()), expected);
        }
        assert!(!is_snapshot(Bytes::from_static(b"\xff\xff")));
    }

    #[test]
    fn a_snapshot_is_triggered_by_command_count_or_bytes_and_two_are_retained() {
        let mut snapshots = Snapshots::default();
        assert_eq!((snapshots.is_due(3), snapshots.trim_index()), (false, None));
        (2..5).for_each(|index| snapshots.record_entry(index, 100, false));
        assert!(snapshots.is_due(3) && !snapshots.is_due(4));
        snapshots.proposed();
        assert!(!snapshots.is_due(3));
        snapshots.record_entry(5, 40 << 20, true);
        assert_eq!(snapshots.trim_index(), None);
        // Large snapshots are taken less often.
        snapshots.record_entry(6, 9 << 20, false);
        assert!(!snapshots.is_due(3));
        snapshots.record_entry(7, 1 << 20, false);
        assert!(snapshots.is_due(3));
        snapshots.record_entry(8, 100, true);
        assert_eq!((snapshots.last, snapshots.trim_index()), (8, Some(5)));
        snapshots.record_entry(9, 4 << 20, false);
        assert!(snapshots.is_due(3));
    }
}
