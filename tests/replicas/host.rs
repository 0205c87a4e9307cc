//! The replica host of a simulated broker. It buffers output, which the simulator inspects after
//! each call.

use timberline_consensus::NodeId;
use timberline_replica::{
    Acked, CatchUp, Fault, Host, LeaderState, OfferedSnapshot, Progress, Rejection,
};
use timberline_storage::{ColdRead, ReplicaId};

use crate::checker::Stamp;

/// How long metadata counts as current after it was verified to be up to date, in ms. `FRESH_MS` is
/// the stricter limit for deleting data.
const CURRENT_MS: u64 = 5_000;
pub(crate) const FRESH_MS: u64 = 1_000;

/// The origin of a pending request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// A producer's batch. `at` is the index in the group's list of producers.
    Producer {
        at: usize,
        epoch: i16,
        sequence: i32,
    },
    /// A pipelining producer's request.
    Pipelined {
        at: usize,
        number: u64,
    },
    /// A transactional client's batch, identified by the client's number and the record value.
    Transactional {
        client: usize,
        value: u64,
    },
    /// A request to write a transaction marker.
    Marker(u64),
    NoClient,
}

/// A pending request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Waiting {
    pub(crate) waiter: Waiter,
    pub(crate) stamp: Option<Stamp>,
    /// The CRC, if the entry is a batch.
    pub(crate) crc: Option<u32>,
}

/// The buffered output of a shard's replicas.
#[derive(Default)]
pub(crate) struct SimHost {
    pub(crate) now: u64,
    /// When the broker last verified that its metadata was up to date.
    pub(crate) confirmed_at: Option<u64>,
    pub(crate) responses: Vec<(NodeId, Waiting, Result<Acked, Rejection>)>,
    pub(crate) offered: Vec<OfferedSnapshot>,
    pub(crate) cold: Vec<(NodeId, NodeId, ColdRead)>,
    pub(crate) permits: Vec<CatchUp>,
    pub(crate) faults: Vec<(NodeId, Fault)>,
    /// The replicas whose log start offset retention is advancing, with the offsets.
    pub(crate) retained: Vec<(NodeId, i64)>,
}

impl SimHost {
    /// Takes the buffered output.
    pub(crate) fn take(&mut self) -> SimHost {
        let retained = SimHost {
            now: self.now,
            confirmed_at: self.confirmed_at,
            ..SimHost::default()
        };
        std::mem::replace(self, retained)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.responses.is_empty()
            && self.offered.is_empty()
            && self.cold.is_empty()
            && self.permits.is_empty()
            && self.faults.is_empty()
            && self.retained.is_empty()
    }

    fn is_confirmed_within(&self, ms: u64) -> bool {
        self.confirmed_at.is_some_and(|at| self.now < at + ms)
    }
}

impl Host for SimHost {
    type Partition = NodeId;
    type Waiter = Waiting;

    fn append_time_ms(&self, now_ms: i64, last_ms: i64) -> i64 {
        now_ms.max(last_ms)
    }

    fn may_vote(&self) -> bool {
        true
    }

    fn is_current(&self) -> bool {
        self.is_confirmed_within(CURRENT_MS)
    }

    fn confirmed(&self) -> Option<u64> {
        self.is_confirmed_within(FRESH_MS).then_some(1)
    }

    fn serves_reads(&self, _: &NodeId) -> bool {
        false
    }

    fn respond(&mut self, node: &NodeId, waiting: Waiting, outcome: Result<Acked, Rejection>) {
        self.responses.push((*node, waiting, outcome));
    }

    fn advanced(&mut self, _: &NodeId, _: u64) {}

    fn retains(&mut self, node: &NodeId, from: i64, _: u64) {
        self.retained.push((*node, from));
    }

    fn set_leadership(&mut self, _: &NodeId, _: LeaderState) {}

    fn set_in_sync(&mut self, _: &NodeId, _: Vec<i32>) -> bool {
        false
    }

    fn set_progress(&mut self, _: &NodeId, _: Option<Progress>) {}

    fn announce_leadership(&mut self, _: &NodeId, _: LeaderState) {}

    fn pull(&mut self, offered: OfferedSnapshot) {
        self.offered.push(offered);
    }

    fn read_cold(&mut self, replica: ReplicaId, node: NodeId, cold: ColdRead) {
        self.cold.push((replica.0, node, cold));
    }

    fn request_permit(&mut self, request: CatchUp) {
        self.permits.push(request);
    }

    fn failed(&mut self, node: &NodeId, _: ReplicaId, fault: Fault) {
        self.faults.push((*node, fault));
    }
}
