//! Plans unclean recovery: selects the surviving replica of a partition that has permanently lost
//! its majority.

use std::collections::BTreeSet;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, metadata_command::Command};

use super::known_broker;
use super::partitions::{in_flight, known_partition};
use crate::metadata::placement::majority;
use crate::metadata::table::{Partition, Recovery, Replica, Table, Topic, id_bytes, recovery_to};

/// The term increase on recovery, which skips terms that only lost replicas saw. It covers four
/// days of elections every 350 ms, and 31-bit leader epochs allow two thousand recoveries per
/// partition.
pub const TERM_STRIDE: u64 = 1 << 20;
/// The highest term that fits in a leader epoch.
const TERM_MAX: u64 = i32::MAX as u64;

/// The first term after recovery, or `None` if leader epochs are exhausted.
pub fn next_term(highest: u64) -> Option<u64> {
    highest
        .checked_add(TERM_STRIDE)
        .filter(|term| *term <= TERM_MAX)
}

/// A surviving replica, as reported by its broker.
#[derive(Clone, Debug, PartialEq)]
pub struct SurvivingReplica {
    pub broker: i32,
    pub report: pb::Survivor,
}

impl SurvivingReplica {
    fn is_usable(&self) -> bool {
        self.report.unproven.is_empty()
    }

    /// The sort key for choosing a survivor: the most up-to-date log by Raft's rules wins, then the
    /// least corrupt.
    fn rank(&self) -> (u64, u64, i64) {
        let report = &self.report;
        let damaged = i64::from(report.damaged_ranges);
        (report.last_term, report.last_index, -damaged)
    }
}

/// A request to recover a partition from one replica.
pub struct RecoverPartition<'a> {
    pub topic: &'a Topic,
    pub partition: i32,
    /// Brokers declared permanently lost.
    pub lost: &'a BTreeSet<i32>,
    /// Use this broker's replica instead of the most up-to-date one.
    pub selected_broker: Option<i32>,
    /// All replicas that responded.
    pub survivors: &'a [SurvivingReplica],
    /// The highest known term in which a replica claimed leadership.
    pub claimed_term: u64,
    pub now_ms: i64,
}

/// The replica selected for recovery.
#[derive(Clone, Debug, PartialEq)]
pub struct SelectedSurvivor {
    pub broker: i32,
    pub survivor: u64,
    pub term: u64,
    pub revision: u64,
    /// Brokers whose replicas are abandoned.
    pub lost: Vec<i32>,
}

impl SelectedSurvivor {
    /// Builds the recovery command against the current cluster metadata, which may have changed
    /// since planning.
    ///
    /// # Errors
    /// `REASSIGNMENT_IN_PROGRESS` if the partition has changed.
    pub fn command(
        &self,
        table: &Table,
        request: &RecoverPartition<'_>,
    ) -> Result<Command, ApiError> {
        let now = table.topic(request.topic.id);
        let now = now.and_then(|topic| topic.partition(request.partition));
        let before = known_partition(request.topic, request.partition)?;
        let ids = |one: &Partition| one.all().map(|replica| replica.id).collect::<Vec<_>>();
        if now.is_none_or(|now| ids(now) != ids(before)) {
            return Err(in_flight(request.topic, request.partition));
        }
        let recovery = Recovery {
            survivor: self.survivor,
            replica: table.next_replica_id(),
            term: self.term,
            revision: 0,
        };
        Ok(Command::RecoverPartition(pb::RecoverPartition {
            topic_id: id_bytes(request.topic.id),
            partition: request.partition,
            revision: self.revision,
            recovery: Some(recovery_to(&recovery)),
            at_ms: request.now_ms,
        }))
    }
}

/// Selects the requested broker's replica, or the most up-to-date by last term and index, which has
/// every committed entry that a usable survivor has.
///
/// # Errors
/// `UNKNOWN_PARTITION`; `UNKNOWN_BROKER` or `BROKER_STATE` if a broker declared lost is unknown or
/// responds; `INVALID_ARGUMENT` if an unresponsive broker is not declared lost; `MAJORITY_ALIVE`;
/// `NO_SURVIVOR`.
pub fn select_survivor(
    table: &Table,
    request: &RecoverPartition<'_>,
) -> Result<SelectedSurvivor, ApiError> {
    let partition = known_partition(request.topic, request.partition)?;
    let responds = |broker: i32| request.survivors.iter().any(|left| left.broker == broker);
    for &id in request.lost {
        known_broker(table, id)?;
        if responds(id) {
            let reason = format!("broker {id} responds, so it is not lost");
            return Err(ApiError::new(Reason::BrokerState, reason).with("broker_id", id));
        }
    }
    let is_lost = |one: &&Replica| one.lost || request.lost.contains(&one.broker);
    let silent = partition
        .all()
        .filter(|one| !is_lost(one) && !responds(one.broker));
    if let Some(silent) = silent.map(|one| one.broker).next() {
        let reason = format!(
            "broker {silent} has a replica and does not respond; start it, or name it with --lost if it is permanently lost"
        );
        return Err(ApiError::invalid("lost", reason).with("broker_id", silent));
    }
    if is_alive(partition, request.survivors) {
        let reason = format!(
            "a majority of the replicas of partition {} of `{}` is alive",
            request.partition, request.topic.name
        );
        return Err(ApiError::new(Reason::MajorityAlive, reason));
    }
    // No other replica can ever verify or repair the only voter, even during a move.
    let is_accepted = |left: &SurvivingReplica| {
        matches!(&partition.replicas[..], [only] if only.id == left.report.replica_id)
            || request.selected_broker == Some(left.broker)
    };
    let usable = (request.survivors.iter())
        .filter(|left| left.is_usable() || left.report.can_continue && is_accepted(left));
    let usable = usable.filter(|left| {
        request
            .selected_broker
            .is_none_or(|broker| broker == left.broker)
    });
    let Some(best) = usable.max_by_key(|left| left.rank()) else {
        let reason = match request.selected_broker {
            Some(broker) => format!("broker {broker} has no replica to recover from"),
            None => "no replica is left to recover from".to_owned(),
        };
        return Err(ApiError::new(Reason::NoSurvivor, reason));
    };
    let terms = request.survivors.iter().map(|left| left.report.term);
    let highest = terms
        .chain([request.claimed_term, best.report.last_term])
        .max();
    let term = next_term(highest.unwrap_or(0)).ok_or_else(|| {
        ApiError::new(
            Reason::NoSurvivor,
            "the partition has no leader epochs left",
        )
    })?;
    let lost = partition.all().filter(is_lost).map(|one| one.broker);
    Ok(SelectedSurvivor {
        broker: best.broker,
        survivor: best.report.replica_id,
        term,
        revision: partition.revision,
        lost: lost.collect::<BTreeSet<_>>().into_iter().collect(),
    })
}

/// Whether the partition has a leader or can elect one.
fn is_alive(partition: &Partition, left: &[SurvivingReplica]) -> bool {
    let alive = |replicas: &[Replica]| {
        let is_voter = |left: &&SurvivingReplica| {
            left.is_usable() && replicas.iter().any(|one| one.id == left.report.replica_id)
        };
        let voters = left.iter().filter(is_voter);
        let certain = voters
            .clone()
            .filter(|left| !left.report.has_uncertain_tail)
            .count();
        let (count, all) = (voters.count(), replicas.len());
        // After a power loss under write caching, an election may need every voter.
        count >= majority(all) && (2 * certain >= all || count == all)
    };
    left.iter().any(|left| left.report.leads)
        || alive(&partition.replicas) && alive(partition.target())
}

/// Checks that the selected replica has every entry that other survivors know is committed.
/// `chains` holds its hash chain value at each survivor's commit index, or 0 if trimmed.
///
/// # Errors
/// `SURVIVORS_DIVERGE`.
pub fn compare(
    taken: &SelectedSurvivor,
    left: &[SurvivingReplica],
    chains: &[u64],
) -> Result<(), ApiError> {
    let survivor = left.iter().find(|left| left.broker == taken.broker);
    let last = survivor.map_or(0, |left| left.report.last_index);
    for (other, &chain) in left.iter().zip(chains) {
        let report = &other.report;
        let known = report.commit_chain != 0 && chain != 0;
        let reason = if report.commit_index > last {
            "lacks entries that are known to be committed"
        } else if known && report.commit_chain != chain {
            "has a divergent log"
        } else {
            continue;
        };
        let reason = format!(
            "compared with the replica on broker {}, the one on broker {} {reason}",
            other.broker, taken.broker
        );
        return Err(ApiError::new(Reason::SurvivorsDiverge, reason).with("broker_id", other.broker));
    }
    Ok(())
}
