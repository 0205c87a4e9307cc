//! Replica and file IDs. Both increase and are never reused within a data directory.

use std::fmt;

use uuid::Uuid;

/// Identifies one incarnation of a partition replica. A replica that loses its disk rejoins with a
/// new ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(pub u64);

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

/// Identifies a segment file within a data directory. 0 means no file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u64);

impl FileId {
    /// No file. A replica's first segment has this ID as its predecessor.
    pub const NONE: FileId = FileId(0);
    /// The entry is in no local segment, because an installed snapshot starts after it.
    pub(crate) const ELSEWHERE: FileId = FileId(u64::MAX);
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "f{}", self.0)
    }
}

/// Identifies a replica and its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReplicaSpec {
    /// The ID of this incarnation of the replica.
    pub replica: ReplicaId,
    /// The topic ID. The nil ID denotes the cluster metadata.
    pub topic: Uuid,
    /// The partition of the topic.
    pub partition: u32,
}
