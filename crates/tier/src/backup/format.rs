//! The names and the content of a restore point's objects. See `docs/storage-format.md`.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use timberline_storage::TierPointer;
use uuid::Uuid;

use crate::bucket::PartitionId;
use crate::format::Origin;

/// The directories of a cluster's points, packs and password verifiers.
pub(super) const POINTS: &str = "backup/points";
pub(super) const PACKS: &str = "backup/packs";
pub(super) const SECRETS: &str = "secrets";
/// The name of a cluster's [`Statuses`].
pub(super) const STATUSES: &str = "backup/status";
/// The name of the object in which a primary or standby publishes its role.
pub(super) const ROLE: &str = "backup/role";

/// Identifies a restore point. Later points have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct PointId {
    /// Counts the cluster's points.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The time of the cut, in Unix milliseconds.
    #[prost(int64, tag = "2")]
    pub time_ms: i64,
    /// A random value that distinguishes attempts with the same number.
    #[prost(fixed64, tag = "3")]
    pub nonce: u64,
}

impl PointId {
    pub(super) fn name(&self, cluster: &str) -> String {
        let (number, time_ms, nonce) = (self.number, self.time_ms, self.nonce);
        format!("{cluster}/{POINTS}/{number:012}-{time_ms}-{nonce:016x}.point")
    }

    pub(super) fn parse(name: &str) -> Option<PointId> {
        let file = name.rsplit('/').next()?.strip_suffix(".point")?;
        let (number, rest) = file.split_once('-')?;
        let (time_ms, nonce) = rest.rsplit_once('-')?;
        Some(PointId {
            number: number.parse().ok()?,
            time_ms: time_ms.parse().ok()?,
            nonce: u64::from_str_radix(nonce, 16).ok()?,
        })
    }

    pub(super) fn secrets_name(&self, cluster: &str) -> String {
        let (number, nonce) = (self.number, self.nonce);
        format!("{cluster}/{SECRETS}/{number:012}-{nonce:016x}.users")
    }
}

/// The number of the point for which an object, or HDFS's temporary file for it, was written.
pub(super) fn point_number(name: &str) -> Option<u64> {
    let file = name.rsplit('/').next()?.trim_start_matches('.');
    let (digits, _) = file.split_once('-')?;
    digits.parse().ok().filter(|_| digits.len() >= 12)
}

/// Identifies a pack.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Message)]
pub(super) struct PackId {
    /// The number of the point.
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(fixed64, tag = "2")]
    pub(super) sequence: u64,
}

impl PackId {
    pub(super) fn name(&self, cluster: &str) -> String {
        let (number, sequence) = (self.number, self.sequence);
        format!("{cluster}/{PACKS}/{number:012}-{sequence:016x}.pack")
    }
}

/// A reference to a pack.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct PackRef {
    #[prost(message, required, tag = "1")]
    pub(super) id: PackId,
    /// The broker that wrote the pack.
    #[prost(int32, tag = "2")]
    pub broker: i32,
    /// The pack's size.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    #[prost(uint32, tag = "4")]
    pub(super) tail_len: u32,
    #[prost(fixed32, tag = "5")]
    pub(super) tail_crc: u32,
}

/// The tail of a pack, which follows its blocks.
#[derive(Clone, PartialEq, Message)]
pub(super) struct PackIndex {
    #[prost(message, repeated, tag = "1")]
    pub(super) logs: Vec<LogEntry>,
}

/// One log as of a cut.
#[derive(Clone, PartialEq, Message)]
pub(super) struct LogEntry {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) topic: Bytes,
    #[prost(uint32, tag = "2")]
    pub(super) partition: u32,
    /// The leader's term.
    #[prost(uint64, tag = "3")]
    pub(super) term: u64,
    #[prost(int64, tag = "4")]
    pub(super) log_start: i64,
    /// The high watermark.
    #[prost(int64, tag = "5")]
    pub(super) end: i64,
    /// A tier pointer that ends at or before the last stable offset.
    #[prost(bytes = "bytes", tag = "6")]
    pub(super) pointer: Bytes,
    /// Compaction had removed tombstones and markers below this offset when the extents were read.
    #[prost(int64, tag = "7")]
    pub(super) purged_below: i64,
    /// In offset order. They have the batches after the pointer's, and may have earlier ones.
    #[prost(message, repeated, tag = "8")]
    pub(super) extents: Vec<Extent>,
}

impl LogEntry {
    pub(super) fn id(&self) -> PartitionId {
        let topic = Uuid::from_slice(&self.topic).unwrap_or_default();
        (topic, self.partition)
    }

    pub(super) fn pointer(&self) -> Option<TierPointer> {
        TierPointer::from_bytes(&self.pointer)
    }
}

/// A block in this pack or an earlier one, with every batch in `first..next`.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Extent {
    #[prost(message, required, tag = "1")]
    pub(super) pack: PackId,
    #[prost(uint64, tag = "2")]
    pub(super) pos: u64,
    #[prost(uint32, tag = "3")]
    pub(super) len: u32,
    #[prost(fixed32, tag = "4")]
    pub(super) crc: u32,
    #[prost(int64, tag = "5")]
    pub(super) first: i64,
    #[prost(int64, tag = "6")]
    pub(super) next: i64,
    /// The time of the pack's point, in Unix milliseconds.
    #[prost(int64, tag = "7")]
    pub(super) written_ms: i64,
}

/// The content of a point's object.
#[derive(Clone, PartialEq, Message)]
pub struct PointInfo {
    /// The point's identity, which its name repeats.
    #[prost(message, required, tag = "1")]
    pub id: PointId,
    /// The time in which the cluster takes its next point if it is healthy, in ms.
    #[prost(uint64, tag = "2")]
    pub interval_ms: u64,
    /// Together, the packs list every partition once.
    #[prost(message, repeated, tag = "3")]
    pub packs: Vec<PackRef>,
    /// The topics, including the logs of the coordinators.
    #[prost(message, repeated, tag = "4")]
    pub topics: Vec<SavedTopic>,
    /// A metadata image with only the ACLs, the quotas and the next producer ID.
    #[prost(bytes = "bytes", tag = "5")]
    pub settings: Bytes,
    /// The checksum of the object with the users, if there are any.
    #[prost(fixed32, optional, tag = "6")]
    pub secrets_crc: Option<u32>,
    /// The values that topics inherited from the brokers' configuration.
    #[prost(btree_map = "string, string", tag = "7")]
    pub defaults: BTreeMap<String, String>,
}

/// What a cluster knows about one of its points.
#[derive(Clone, PartialEq, Message)]
pub struct PointStatus {
    /// The point.
    #[prost(message, required, tag = "1")]
    pub id: PointId,
    /// Whether the point is exempt from expiry.
    #[prost(bool, tag = "2")]
    pub is_pinned: bool,
    /// When all its objects were last found, in Unix milliseconds, or 0.
    #[prost(int64, tag = "3")]
    pub verified_ms: i64,
    /// When a rollback undid what the point shows, or 0.
    #[prost(int64, tag = "4")]
    pub abandoned_ms: i64,
    /// Why the point cannot be restored completely, or empty.
    #[prost(string, tag = "5")]
    pub damage: String,
    /// The URLs of the other clusters whose objects it needs.
    #[prost(string, repeated, tag = "6")]
    pub sources: Vec<String>,
    /// When a later rollback returned to the abandoned point, or 0.
    #[prost(int64, tag = "7")]
    pub reinstated_ms: i64,
    /// The numbers of the cluster's points from which topics in this one were being copied.
    #[prost(uint64, repeated, tag = "8")]
    pub needed_points: Vec<u64>,
    /// The known corruption, which a listing does not show.
    #[prost(message, repeated, tag = "9")]
    pub corrupt: Vec<CorruptRange>,
    /// Why the point is pinned.
    #[prost(string, tag = "10")]
    pub pin_reason: String,
}

/// Offsets whose object is corrupt.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CorruptRange {
    /// The topic's ID.
    #[prost(bytes = "bytes", tag = "1")]
    pub topic_id: Bytes,
    /// The partition's number.
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// The first offset.
    #[prost(int64, tag = "3")]
    pub from: i64,
    /// The offset after the last one.
    #[prost(int64, tag = "4")]
    pub to: i64,
}

impl PointStatus {
    /// Whether the point was abandoned at a time.
    pub fn is_abandoned_at(&self, at_ms: i64) -> bool {
        let has_begun = |ms: i64| ms > 0 && ms <= at_ms;
        has_begun(self.abandoned_ms) && !has_begun(self.reinstated_ms)
    }

    /// Whether the point is abandoned now.
    pub fn is_abandoned(&self) -> bool {
        self.is_abandoned_at(i64::MAX)
    }

    /// A point about which nothing is known.
    pub fn of(id: PointId) -> PointStatus {
        PointStatus {
            id,
            ..PointStatus::default()
        }
    }
}

/// The points whose status differs from [`PointStatus::of`]. Unlike the objects of points, this
/// one is overwritten.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Statuses {
    #[prost(message, repeated, tag = "1")]
    pub(super) points: Vec<PointStatus>,
}

/// A topic in a restore point.
#[derive(Clone, PartialEq, Message)]
pub struct SavedTopic {
    /// The ID under which the store has the topic's logs.
    #[prost(bytes = "bytes", tag = "1")]
    pub id: Bytes,
    /// The topic's name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The number of partitions.
    #[prost(uint32, tag = "3")]
    pub partitions: u32,
    /// The number of replicas.
    #[prost(uint32, tag = "4")]
    pub replication_factor: u32,
    /// The settings that were set explicitly.
    #[prost(btree_map = "string, string", tag = "5")]
    pub config: BTreeMap<String, String>,
    /// Set if the topic was restored and still used objects of its origins.
    #[prost(message, repeated, tag = "6")]
    pub origins: Vec<Origin>,
    /// The ID that clients know, if that is another.
    #[prost(bytes = "bytes", tag = "7")]
    pub known_id: Bytes,
}

impl SavedTopic {
    /// The ID that clients and the coordinators' logs have.
    pub fn topic_id(&self) -> Uuid {
        Uuid::from_slice(&self.known_id).unwrap_or_else(|_| self.uuid())
    }

    /// [`SavedTopic::id`], or nil if it is malformed.
    pub fn uuid(&self) -> Uuid {
        Uuid::from_slice(&self.id).unwrap_or_default()
    }
}

/// The content of the object with the users.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Secrets {
    /// A metadata image with only the users.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) users: Bytes,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_format_of_the_statuses_is_read() {
        let stored = include_bytes!("../../tests/fixtures/status-v1/status");
        let crc = crate::format::tail_crc(stored);
        let read: Statuses = crate::format::decode_tail("status", stored, crc).unwrap();
        let expected = PointStatus {
            pin_reason: String::new(),
            id: PointId {
                number: 3,
                time_ms: 30,
                nonce: 5,
            },
            is_pinned: true,
            verified_ms: 50,
            abandoned_ms: 60,
            damage: "lost".to_owned(),
            sources: vec!["s3://a/b".to_owned()],
            reinstated_ms: 70,
            needed_points: vec![1],
            corrupt: vec![CorruptRange {
                topic_id: vec![7; 16].into(),
                partition: 2,
                from: 10,
                to: 20,
            }],
        };
        assert_eq!(read.points, [expected]);
    }

    #[test]
    fn names_identify_their_point() {
        let id = PointId {
            number: 7,
            time_ms: 1_700_000_000_000,
            nonce: u64::MAX,
        };
        assert_eq!(PointId::parse(&id.name("c")), Some(id));
        assert_eq!(point_number(&id.secrets_name("c")), Some(7));
        assert_eq!(
            point_number("c/backup/packs/.000000000009-1.pack.tmp.1"),
            Some(9)
        );
        for name in ["c/backup/points/notes.txt", "c/backup/points/2026-01.txt"] {
            assert_eq!((PointId::parse(name), point_number(name)), (None, None));
        }
    }
}
