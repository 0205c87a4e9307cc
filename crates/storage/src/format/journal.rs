//! The journal is a prewritten ring file, one per data directory. Each group commit costs one sync,
//! regardless of the number of partitions.
//!
//! Invariants:
//! - A group commit counts only if all earlier ones are intact. It proves the sync of those that had
//!   finished when it began.
//! - Boot and sequence numbers distinguish a group commit from those of earlier laps.
//! - Space is freed when both checkpoint tables cover it.
//!
//! `group_commit` selects the records, and `recovery` replays them.

pub(crate) mod encoding;
pub(crate) mod external;
pub(crate) mod ring;
pub(crate) mod writer;
