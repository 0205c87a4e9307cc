//! Decides whether a follower may serve a reader: it must be in sync, or have been recently.
//!
//! A follower serves only committed records, however much it lags. These checks only keep readers
//! from staying on a replica that no longer receives data.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_proto::error::ApiError;
use timberline_replication::leadership::Topology;
use timberline_replication::partition::{LocalReader, Partition, TopicHandle};

/// How long a reader may use a replica not known to be in sync. Covers an election and the new
/// leader's first contact with its followers.
const OUT_OF_SYNC_MAX: Duration = Duration::from_secs(3);
/// How long a reader may be past the replica's end, after switching from a more current replica.
const AHEAD_MAX: Duration = Duration::from_secs(1);

/// The state of a reader that may use a follower.
pub(super) struct Following {
    topic: Arc<TopicHandle>,
    in_sync_at: Instant,
    ahead_since: Option<Instant>,
    _reader_guard: LocalReader,
}

impl Following {
    /// # Errors
    /// `NOT_LEADER` or `NO_LEADER` unless the local replica is the leader or in sync;
    /// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`.
    pub(super) fn begin(
        topology: &Topology,
        topic: &Arc<TopicHandle>,
        number: i32,
    ) -> Result<(Following, Arc<Partition>), ApiError> {
        topic.check_number(number)?;
        let elsewhere = || topology.not_leader(topic.id, number, None);
        let partition = topic.local_partition(number).ok_or_else(elsewhere)?;
        partition.check_open()?;
        if !receives_records(topology, &partition) {
            return Err(redirect(topology, &partition));
        }
        partition.check_loaded()?;
        let following = Following {
            topic: Arc::clone(topic),
            in_sync_at: Instant::now(),
            ahead_since: None,
            _reader_guard: partition.register_local_reader(),
        };
        Ok((following, partition))
    }

    /// Checks periodically that the replica may still serve the reader's next `offset`.
    ///
    /// # Errors
    /// See [`Following::begin`].
    pub(super) fn check(
        &mut self,
        topology: &Topology,
        partition: &Arc<Partition>,
        offset: i64,
    ) -> Result<(), ApiError> {
        partition.check_open()?;
        let hosted = self.topic.local_partition(partition.number);
        if hosted.is_none_or(|hosted| !Arc::ptr_eq(&hosted, partition)) {
            let (topic, number) = (partition.topic, partition.number);
            return Err(topology.not_leader(topic, number, None));
        }
        let now = Instant::now();
        if receives_records(topology, partition) {
            self.in_sync_at = now;
        }
        self.ahead_since = match offset > partition.log.segments().end_offset() {
            true => self.ahead_since.or(Some(now)),
            false => None,
        };
        let ahead = self.ahead_since.map(|since| now - since);
        let leaves = now - self.in_sync_at > OUT_OF_SYNC_MAX
            || !partition.leader_state().is_local && ahead.is_some_and(|span| span > AHEAD_MAX);
        match leaves {
            true => Err(redirect(topology, partition)),
            false => Ok(()),
        }
    }
}

/// A follower that the leader cannot reach never gets the report that it is out of sync, but it stops
/// following that leader.
fn receives_records(topology: &Topology, partition: &Partition) -> bool {
    let state = partition.leader_state();
    state.is_local || state.leader.is_some() && topology.is_local_replica_in_sync(partition)
}

/// The error that redirects a reader to the leader.
pub(super) fn redirect(topology: &Topology, partition: &Partition) -> ApiError {
    let (topic, number) = (partition.topic, partition.number);
    topology.not_leader(topic, number, Some(partition.leader_state()))
}
