//! Verifies that this broker is still the leader. As long as a majority of voters has not moved to
//! a later term, no other leader can have committed anything.
//!
//! A leader may have been replaced without knowing it, so end offsets, producer sequences and a
//! coordinator's state are returned to clients only after this check.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use timberline_consensus::{ConfigEntry, Member};
use timberline_peer::{Peers, calls};
use timberline_proto::internal as pb;
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::leadership::{Topology, leadership};
use crate::partition::Partition;

/// Timeout for one broker's response.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum partitions per request.
const PARTITIONS_MAX: usize = 10_000;

/// Like [`confirm_leadership`], for one partition. Concurrent callers share one request to each broker.
pub async fn is_leader(topology: &Arc<Topology>, partition: &Arc<Partition>) -> bool {
    if topology.peers().is_none() {
        return knows_end(partition);
    }
    let (caller, result) = oneshot::channel();
    {
        let mut pending = topology.pending_checks.lock();
        if pending.is_empty() {
            tokio::spawn(check_pending(Arc::clone(topology)));
        }
        let new = || (Arc::clone(partition), Vec::new());
        let (_, callers) = pending.entry(partition.replica).or_insert_with(new);
        callers.push(caller);
    }
    result.await.is_ok()
}

/// A caller that arrives after the requests were sent needs new ones, so this takes the checks first.
async fn check_pending(topology: Arc<Topology>) {
    let pending = std::mem::take(&mut *topology.pending_checks.lock());
    let (partitions, mut callers): (Vec<_>, Vec<_>) = pending.into_values().unzip();
    let confirmed = |at: usize| {
        for caller in callers[at].drain(..) {
            let _ = caller.send(());
        }
    };
    check(&topology, &partitions, confirmed).await;
}

/// For each partition, whether a majority confirms that this broker was its leader at the time of
/// the call.
pub async fn confirm_leadership(topology: &Topology, partitions: &[Arc<Partition>]) -> Vec<bool> {
    let mut results = vec![false; partitions.len()];
    check(topology, partitions, |at| results[at] = true).await;
    results
}

/// Whether this broker leads the partition and has committed an entry in its term.
fn knows_end(partition: &Partition) -> bool {
    let leadership = partition.leader_state();
    leadership.is_local && leadership.committed_in_term
}

/// Calls `confirmed` with the position of each partition as soon as a majority has confirmed it.
async fn check(
    topology: &Topology,
    partitions: &[Arc<Partition>],
    mut confirmed: impl FnMut(usize),
) {
    let Some(peers) = topology.peers() else {
        let led = (0..partitions.len()).filter(|at| knows_end(&partitions[*at]));
        return led.for_each(confirmed);
    };
    let mut requested: BTreeMap<i32, Vec<pb::Leadership>> = BTreeMap::new();
    let mut open = Vec::with_capacity(partitions.len());
    for (at, partition) in partitions.iter().enumerate() {
        let Some(check) = LeadershipCheck::new(topology, partition) else {
            continue;
        };
        for broker in check.others() {
            let topic_partition = (partition.topic, partition.number);
            let topic_partition = leadership(topic_partition, 0, topology.me(), Vec::new());
            requested.entry(broker).or_default().push(topic_partition);
        }
        open.push((at, check));
    }
    let mut requests = FuturesUnordered::new();
    for (broker, mut rest) in requested {
        while !rest.is_empty() {
            let part = rest.split_off(rest.len().saturating_sub(PARTITIONS_MAX));
            requests.push(terms_of(peers, broker, part));
        }
    }
    let mut terms: HashMap<(i32, Uuid, i32), u64> = HashMap::new();
    loop {
        open.retain(|(at, check)| {
            let partition = &partitions[*at];
            let term_at = |broker| terms.get(&(broker, partition.topic, partition.number));
            let is_confirmed = check.is_confirmed(partition, term_at);
            if is_confirmed {
                confirmed(*at);
            }
            !is_confirmed
        });
        // A majority is enough, so do not wait for an unresponsive broker.
        if open.is_empty() {
            return;
        }
        let Some((broker, reported)) = requests.next().await else {
            return;
        };
        for reported in reported {
            if let Ok(topic) = Uuid::from_slice(&reported.topic_id) {
                terms.insert((broker, topic, reported.partition), reported.term);
            }
        }
    }
}

/// Returns the terms of the local replicas to their leader.
pub fn handle_terms(topology: &Topology, requested: &pb::PartitionTerms) -> pb::PartitionTerms {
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
        // An earlier term proves nothing, because a replica that is starting has not published its own.
        let agrees = |broker: &&i32| **broker == self.me || term_at(**broker) == Some(&self.term);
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
