//! The replicas of one shard. Client batches are validated, proposed and acknowledged on commit, or
//! rejected if another broker leads.
//!
//! ```text
//! time, messages, proposals, syncs ─► Replicas ─► Host: responses, leaders, snapshot pulls
//!                                        ├─► messages to other brokers, taken by the driver
//!                                        └─► entries, taken when the connection has room
//! ```
//!
//! One thread drives [`Replicas`] in bursts, with the same code in a broker and in the simulator.
//! Results go to [`Host`], which never calls back.
//!
//! - `replicas`: all replicas of a shard. `replica`: one replica. `host`: their environment.
//! - `send_queue`: fair scheduling of replication.
//! - `heartbeats`: remote shard heartbeats. `leadership`, `succession`: current and previous
//!   leaders. `rejection`: request outcomes.
//!
//! **Architecture invariant:** no threads, locks, clock or sockets. Only the logs involve I/O, and
//! they never block on the disk.
#![forbid(unsafe_code)]

pub mod bugs;
mod heartbeats;
mod host;
mod leadership;
mod rejection;
mod replica;
mod replicas;
mod send_queue;
mod succession;
mod ticks;

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_consensus::{Group, Timing};
use timberline_storage::{RaftLog, ReplicaId};

pub use host::{CatchUp, Fault, Host, OfferedSnapshot, Permit};
pub use leadership::{Follower, LeaderState, Progress};
pub use rejection::{Acked, Acknowledgement, Rejection, TransactionFault, epoch_of};
pub use replica::{DelayCheck, Replica, Write, WriteOptions, WriteOrigin};
pub use replicas::{Replicas, SendCapacity};
pub use succession::{Election, Reason};

/// The time between two ticks of all groups.
pub const TICK: Duration = Duration::from_millis(25);

/// The metadata log's replica, the same on every broker.
pub const METADATA_REPLICA: ReplicaId = ReplicaId(0);

/// One replica of one partition's Raft group, on its log.
pub type LogGroup = Group<Arc<RaftLog>>;

/// Settings shared by all replicas of a shard.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// This broker's ID.
    pub me: i32,
    /// Timeouts of the groups, in ticks.
    pub timing: Timing,
    /// Time allowed for a follower to fetch a snapshot or its next chunk. After that, the leader
    /// offers the newest snapshot.
    pub snapshot_offer_timeout: Duration,
    /// An injected bug.
    pub bug: Option<bugs::Bug>,
}

impl Settings {
    /// The settings that a broker uses.
    pub fn new(me: i32, timing: Timing) -> Settings {
        Settings {
            me,
            timing,
            snapshot_offer_timeout: Duration::from_secs(15),
            bug: None,
        }
    }

    /// Whether this bug is injected.
    fn has_bug(&self, bug: bugs::Bug) -> bool {
        bug.is_injected(self.bug)
    }
}

/// The timestamps of one iteration of the shard loop.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Arrival time of the first message that this iteration of the shard loop processes.
    pub began: Instant,
    /// The time at which this iteration of the shard loop runs.
    pub at: Instant,
    /// The time `at` in milliseconds, the unit of all timestamps.
    pub ms: i64,
}
