//! Queues: Kafka's share groups, with back-off, dead letters and order by key. See
//! `docs/using/queues.md` and ADR 0049.
//!
//! A *share partition* is one group's view of one partition.
//!
//! - [`delivery`]: the state machine of a share partition, which runs at the partition's leader.
//! - [`coordinator`]: the state machine that stores members and the leaders' delivery state.
//! - [`settings`]: the group settings. [`bugs`]: injected bugs.

pub mod bugs;
pub mod coordinator;
pub mod delivery;
pub mod settings;

/// The internal topic of the queue coordinators.
pub const TOPIC: &str = timberline_proto::internal_topics::QUEUES;
/// The partition count. It never changes, because groups are hashed to partitions.
pub const PARTITIONS: i32 = 16;
