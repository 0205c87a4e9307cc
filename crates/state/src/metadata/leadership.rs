//! Soft state: leaders, in-sync replicas and live brokers. Never stored in the metadata log.

use std::collections::{BTreeSet, HashMap};

use uuid::Uuid;

use super::table::Table;

/// What this broker knows of leaders and brokers.
pub trait Leadership: Send + Sync {
    /// Returns the term and broker of the partition's latest known leader, or `None` if no leader
    /// is currently known.
    fn leader_of(&self, topic: Uuid, partition: i32) -> Option<(u64, i32)>;

    /// Returns the in-sync brokers, including the leader. The list contains only the leader until
    /// the leader reports its in-sync replicas, and is empty if there is no leader.
    fn in_sync(&self, topic: Uuid, partition: i32) -> Vec<i32>;

    /// Brokers that are connected, this one included.
    fn live_brokers(&self) -> BTreeSet<i32>;

    /// The broker that leads the metadata group, if it is known.
    fn controller(&self) -> Option<i32>;
}

/// The leaders of all partitions that have one.
pub fn leaders(table: &Table, leadership: &dyn Leadership) -> HashMap<(Uuid, i32), i32> {
    let partitions = table.partitions();
    let known = partitions.filter_map(|(topic, number, _)| {
        let (_, broker) = leadership.leader_of(topic.id, number)?;
        Some(((topic.id, number), broker))
    });
    known.collect()
}
