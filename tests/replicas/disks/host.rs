//! A replica host that buffers output for the simulation to inspect.

use std::collections::BTreeMap;

use timberline_consensus::NodeId;
use timberline_replica::{
    Acked, CatchUp, Fault, Host, LeaderState, OfferedSnapshot, Progress, Rejection,
};
use timberline_storage::{ColdRead, ReplicaId};

#[derive(Default)]
pub(super) struct SimHost {
    /// Whether the broker has verified since startup that its metadata is up to date.
    pub(super) may_vote: bool,
    /// Whether the broker recently verified that its metadata is up to date.
    pub(super) is_current: bool,
    /// The replica, number and offset of each acknowledged record.
    pub(super) acked: Vec<(ReplicaId, u64, i64)>,
    pub(super) leads: BTreeMap<ReplicaId, LeaderState>,
    pub(super) in_sync: BTreeMap<ReplicaId, Vec<i32>>,
    pub(super) cold: Vec<(ReplicaId, NodeId, ColdRead)>,
    pub(super) permits: Vec<CatchUp>,
    /// A snapshot was offered, which must not happen in this scenario.
    pub(super) offered: bool,
}

impl Host for SimHost {
    type Partition = ReplicaId;
    /// The sequence number of the record that awaits acknowledgement.
    type Waiter = u64;

    fn append_time_ms(&self, now_ms: i64, last_ms: i64) -> i64 {
        now_ms.max(last_ms)
    }

    fn may_vote(&self) -> bool {
        self.may_vote
    }

    fn is_current(&self) -> bool {
        self.may_vote && self.is_current
    }

    fn confirmed(&self) -> Option<u64> {
        None
    }

    fn serves_reads(&self, _: &ReplicaId) -> bool {
        false
    }

    fn respond(&mut self, replica: &ReplicaId, number: u64, outcome: Result<Acked, Rejection>) {
        if let Ok(acked) = outcome {
            self.acked.push((*replica, number, acked.base_offset));
        }
    }

    fn advanced(&mut self, _: &ReplicaId, _: u64) {}

    fn set_leadership(&mut self, replica: &ReplicaId, leadership: LeaderState) {
        self.leads.insert(*replica, leadership);
    }

    fn set_in_sync(&mut self, replica: &ReplicaId, brokers: Vec<i32>) -> bool {
        let before = self.in_sync.insert(*replica, brokers.clone());
        before != Some(brokers)
    }

    fn set_progress(&mut self, _: &ReplicaId, _: Option<Progress>) {}

    fn announce_leadership(&mut self, _: &ReplicaId, _: LeaderState) {}

    fn pull(&mut self, _: OfferedSnapshot) {
        self.offered = true;
    }

    fn read_cold(&mut self, replica: ReplicaId, node: NodeId, cold: ColdRead) {
        self.cold.push((replica, node, cold));
    }

    fn request_permit(&mut self, request: CatchUp) {
        self.permits.push(request);
    }

    fn failed(&mut self, _: &ReplicaId, _: ReplicaId, _: Fault) {}
}
