//! The groups topic and its replay.

use std::sync::Arc;

use timberline_peer::calls;
use timberline_proto::internal as pb;
use timberline_state::groups::core::Replay;
use timberline_state::groups::limits::Settings;
use timberline_state::groups::record::Record;
use timberline_state::groups::topic::{PARTITIONS, TOPIC, config};

use crate::coordinator::{self, StateMachineTopic};

/// The internal topic that stores groups.
pub const GROUPS_TOPIC: StateMachineTopic = StateMachineTopic {
    name: TOPIC,
    partitions: PARTITIONS,
    config,
    create: calls::CREATE_GROUPS,
};

/// The groups of one partition while its log is being read.
pub(super) struct GroupReplay {
    pub(super) state: Replay,
    /// Total size in bytes of the records after the last snapshot.
    pub(super) bytes: u64,
    /// Size of the last snapshot in bytes.
    pub(super) snapshot_bytes: u64,
    /// Whether the log has restored records, which a snapshot must replace.
    pub(super) is_restored: bool,
    partition: i32,
    partition_count: i32,
}

impl GroupReplay {
    pub(super) fn new(settings: Arc<Settings>, partition: i32, partition_count: i32) -> Self {
        GroupReplay {
            state: Replay::new(settings),
            bytes: 0,
            snapshot_bytes: 0,
            is_restored: false,
            partition,
            partition_count,
        }
    }
}

impl coordinator::Replay for GroupReplay {
    fn apply(&mut self, bytes: &[u8]) {
        let (record, in_snapshot) = match Record::read(bytes) {
            Ok((Record::Unreadable { group, .. }, _))
                if StateMachineTopic::partition_of(&group, self.partition_count)
                    != self.partition =>
            {
                return self.skip("a record belongs to a group of another partition");
            }
            Ok(read) => read,
            Err(_) => return self.skip("a record cannot be decoded"),
        };
        if matches!(record, Record::SnapshotBegin) {
            (self.bytes, self.snapshot_bytes) = (0, 0);
        }
        match in_snapshot {
            true => self.snapshot_bytes += bytes.len() as u64,
            false => self.bytes += bytes.len() as u64,
        }
        self.state.apply(record, in_snapshot);
    }

    fn skip(&mut self, cause: &'static str) {
        self.state.skip(cause);
    }

    fn restored(&mut self, restore: &pb::TopicRestore, now_ms: i64) {
        self.is_restored = true;
        self.state
            .restored(&restore.committing, restore.is_switchover, now_ms);
        self.state.renew_topics(&coordinator::renewed_ids(restore));
    }
}
