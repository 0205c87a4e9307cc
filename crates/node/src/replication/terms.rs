//! Verifies that this broker is still the leader. As long as a majority of voters has not moved to
//! a later term, no other leader can have committed anything.
//!
//! A leader may have been replaced without knowing it, so end offsets and producer sequences are
//! returned to clients only after this check.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use timberline_consensus::{ConfigEntry, Member};
use timberline_proto::internal as pb;
use uuid::Uuid;

use crate::peer::{Peers, calls};
use crate::replication::leadership::{Topology, leadership};
use crate::replication::partition::Partition;

/// Timeout for one broker's response.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum partitions per request.
const PARTITIONS_MAX: usize = 10_000;

/// For each partition, whether a majority confirms that this broker was its leader at the time of
/// the call.
pub(crate) async fn confirm_leadership(
    topology: &Topology,
    partitions: &[Arc<Partition>],
) -> Vec<bool> {
    let mut requested: BTreeMap<i32, Vec<pb::Leadership>> = BTreeMap::new();
    let mut polls = Vec::with_capacity(partitions.len());
    for partition in partitions {
        let poll = LeadershipCheck::new(topology, partition);
        for broker in poll.iter().flat_map(LeadershipCheck::others) {
            let topic_partition = (partition.topic, partition.number);
            let topic_partition = leadership(topic_partition, 0, topology.me(), Vec::new());
            requested.entry(broker).or_default().push(topic_partition);
        }
        polls.push(poll);
    }
    let Some(peers) = topology.peers() else {
        return polls.iter().map(Option::is_some).collect();
    };
    let requests = requested
        .into_iter()
        .flat_map(|(broker, topic_partitions)| {
            let pieces = topic_partitions.chunks(PARTITIONS_MAX).map(<[_]>::to_vec);
            let pieces: Vec<Vec<pb::Leadership>> = pieces.collect();
            pieces
                .into_iter()
                .map(move |topic_partitions| terms_of(peers, broker, topic_partitions))
        });
    let mut terms: BTreeMap<(i32, Uuid, i32), u64> = BTreeMap::new();
    let mut requests: FuturesUnordered<_> = requests.collect();
    loop {
        let confirmed = partitions.iter().zip(&polls).map(|(partition, poll)| {
            let term_at = |broker| terms.get(&(broker, partition.topic, partition.number));
            poll.as_ref()
                .map(|poll| poll.is_confirmed(partition, term_at))
        });
        let confirmed: Vec<Option<bool>> = confirmed.collect();
        // A majority is enough, so do not wait for an unresponsive broker.
        let is_open = confirmed.contains(&Some(false));
        let Some((broker, reported)) = (match is_open {
            true => requests.next().await,
            false => None,
        }) else {
            return confirmed
                .into_iter()
                .map(|result| result == Some(true))
                .collect();
        };
        for reported in reported {
            if let Ok(topic) = Uuid::from_slice(&reported.topic_id) {
                terms.insert((broker, topic, reported.partition), reported.term);
            }
        }
    }
}

/// Returns the terms of the local replicas to their leader.
pub(crate) fn handle_terms(
    topology: &Topology,
    requested: &pb::PartitionTerms,
) -> pb::PartitionTerms {
    let known = requested.partitions.iter().filter_map(|topic_partition| {
        let topic = Uuid::from_slice(&topic_partition.topic_id).ok()?;
        let hosted = topology.hosted(topic, topic_partition.partition)?;
        Some(pb::Leadership {
            term: hosted.leader_state().term,
            ..topic_partition.clone()
        })
    });
    pb::PartitionTerms {
        partitions: known.take(PARTITIONS_MAX).collect(),
    }
}

/// A partition that this broker leads, and the voters that can confirm its leadership.
struct LeadershipCheck {
    term: u64,
    /// The voters' broker IDs. Holds both the old and the new set during a membership change.
    voters: Vec<Vec<i32>>,
    me: i32,
}

impl LeadershipCheck {
    /// Returns `None` if this broker does not lead the partition or has not committed an entry in
    /// its term.
    fn new(topology: &Topology, partition: &Partition) -> Option<LeadershipCheck> {
        let leadership = partition.leader_state();
        let (_, payload) = partition.log.last_membership();
        let membership = ConfigEntry::decode(&payload).ok()?.result;
        let groups = [&membership.voters, &membership.outgoing].into_iter();
        let brokers = |group: &Vec<Member>| group.iter().map(|member| member.broker).collect();
        (leadership.is_local && leadership.committed_in_term).then(|| LeadershipCheck {
            term: leadership.term,
            voters: groups
                .filter(|group| !group.is_empty())
                .map(brokers)
                .collect(),
            me: topology.me(),
        })
    }

    fn others(&self) -> impl Iterator<Item = i32> {
        let mut others: Vec<i32> = self.voters.iter().flatten().copied().collect();
        others.sort_unstable();
        others.dedup();
        let me = self.me;
        others.into_iter().filter(move |broker| *broker != me)
    }

    /// Whether a majority confirms this broker's leadership. `term_at` returns the replica's term
    /// on a broker that responded.
    fn is_confirmed<'a>(
        &self,
        partition: &Partition,
        term_at: impl Fn(i32) -> Option<&'a u64>,
    ) -> bool {
        let leadership = partition.leader_state();
        let agrees = |broker: &&i32| {
            **broker == self.me || term_at(**broker).is_some_and(|at| *at <= self.term)
        };
        leadership.is_local
            && leadership.term == self.term
            && self
                .voters
                .iter()
                .all(|group| group.iter().filter(agrees).count() > group.len() / 2)
    }
}

/// Fetches these partitions' terms from a peer. Empty if it does not respond.
async fn terms_of(
    peers: &Peers,
    broker: i32,
    partitions: Vec<pb::Leadership>,
) -> (i32, Vec<pb::Leadership>) {
    let requested = pb::PartitionTerms { partitions };
    let reported = match peers
        .call(broker, &calls::TERMS, &requested, RESPONSE_TIMEOUT)
        .await
    {
        Ok(reported) => reported.partitions,
        Err(_) => Vec::new(),
    };
    (broker, reported)
}
