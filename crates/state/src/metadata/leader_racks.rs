//! The racks that should lead a topic or the cluster.
//!
//! The controller keeps a replica of the best rack first in each partition, so that it is the
//! preferred leader. The other racks count only while that replica cannot lead.
//! Without that reordering, Kafka's tools would report every leader as misplaced.

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_proto::levels::LEADER_RACKS_LEVEL;
use uuid::Uuid;

use super::table::{Replica, Table};
use crate::topic::config::{Explicit, LEADER_RACKS};
use crate::topic::name::CANARY;

/// As a topic's only rack, exempts the topic from the cluster's list.
const ANY: &str = "*";

/// Orders the brokers by their claim to lead.
pub struct Ranking<'a> {
    table: &'a Table,
    racks: Vec<&'a str>,
}

impl<'a> Ranking<'a> {
    /// For the controller, and for the topics that list no racks.
    pub fn of_cluster(table: &'a Table) -> Ranking<'a> {
        let racks = table.leader_racks().iter().map(String::as_str).collect();
        Ranking { table, racks }
    }

    /// Each broker leads one of the canary's partitions, so no list applies to that topic.
    pub fn of_topic(table: &'a Table, name: &str, config: &'a Explicit) -> Ranking<'a> {
        let racks = match listed(config) {
            _ if name == CANARY => Vec::new(),
            racks if racks.is_empty() => return Ranking::of_cluster(table),
            racks => racks,
        };
        Ranking { table, racks }
    }

    /// The position of the broker's rack in the list. Racks that are not listed share the last rank.
    pub fn rank(&self, broker: i32) -> usize {
        let is_its = |rack: &&str| {
            let broker = self.table.brokers().get(&broker);
            broker.is_some_and(|broker| broker.rack == *rack)
        };
        (self.racks.iter().position(is_its)).unwrap_or(self.racks.len())
    }

    /// The first of the best candidates, if it ranks before `leader`.
    pub fn better_than(&self, leader: i32, candidates: impl Iterator<Item = i32>) -> Option<i32> {
        let best = candidates.min_by_key(|broker| self.rank(*broker))?;
        (self.rank(best) < self.rank(leader)).then_some(best)
    }
}

fn listed(config: &Explicit) -> Vec<&str> {
    let text = config.get(LEADER_RACKS).filter(|text| !text.is_empty());
    text.map_or_else(Vec::new, |text| text.split(',').map(str::trim).collect())
}

/// The new order of each partition whose first replica is not in the best of its racks.
pub fn reorderings(table: &Table) -> impl Iterator<Item = (Uuid, i32, Vec<Replica>)> {
    let topics = table.topics().map(|topic| {
        let ranking = Ranking::of_topic(table, &topic.name, &topic.config);
        (topic, ranking)
    });
    let topics = topics.filter(|(_, ranking)| !ranking.racks.is_empty());
    topics.flat_map(|(topic, ranking)| {
        topic.numbered().filter_map(move |(number, partition)| {
            let first = (partition.replicas.first()).filter(|_| partition.reassign.is_none())?;
            let intact = partition.replicas.iter().filter(|replica| !replica.lost);
            let best = ranking.better_than(first.broker, intact.map(|replica| replica.broker))?;
            let mut replicas = partition.replicas.to_vec();
            replicas.sort_by_key(|replica| replica.broker != best);
            Some((topic.id, number, replicas))
        })
    })
}

fn check_level(table: &Table) -> Result<(), String> {
    match table.feature_level() >= LEADER_RACKS_LEVEL {
        true => Ok(()),
        false => Err(format!(
            "leader racks require feature level {LEADER_RACKS_LEVEL}; see `timberline cluster level`"
        )),
    }
}

/// A misspelled rack would have no effect, so each must have a broker.
fn check_known(table: &Table, racks: &[&str]) -> Result<(), String> {
    for (at, rack) in racks.iter().enumerate() {
        let mut brokers = table.brokers().values();
        if rack.is_empty() || !brokers.any(|broker| broker.rack == *rack) {
            let name: String = rack.chars().take(80).flat_map(char::escape_debug).collect();
            return Err(format!(
                "no broker is in rack `{name}`; see `timberline cluster racks`"
            ));
        }
        if racks[..at].contains(rack) {
            return Err(format!("rack `{rack}` is listed twice"));
        }
    }
    Ok(())
}

/// Checks a change of a topic's racks. A restored topic keeps the racks of its source.
///
/// # Errors
/// `INVALID_CONFIG`.
pub(super) fn check_topic(
    table: &Table,
    before: &Explicit,
    after: &Explicit,
) -> Result<(), ApiError> {
    let racks = listed(after);
    let checked = match racks[..] {
        [] => Ok(()),
        _ if racks == [ANY] || racks == listed(before) => check_level(table),
        _ => check_level(table).and_then(|()| check_known(table, &racks)),
    };
    checked.map_err(|message| {
        ApiError::new(Reason::InvalidConfig, message)
            .with("key", LEADER_RACKS)
            .with_field("config")
    })
}

/// The command that sets the cluster's racks.
///
/// # Errors
/// `NOT_SUPPORTED` below the feature level, or `INVALID_ARGUMENT`.
pub fn set(table: &Table, racks: &[String]) -> Result<Command, ApiError> {
    check_level(table).map_err(|message| ApiError::new(Reason::NotSupported, message))?;
    let names = Vec::from_iter(racks.iter().map(String::as_str));
    check_known(table, &names).map_err(|message| ApiError::invalid("racks", message))?;
    let racks = racks.to_vec();
    Ok(Command::SetLeaderRacks(pb::LeaderRacks { racks }))
}
