//! Keeps the metadata group's membership in line with the registered brokers, one change at a time.
//! Runs on the controller.

use std::collections::{BTreeMap, BTreeSet};

use timberline_consensus::{Change, Member, NodeId, View};
use timberline_replication::partition::{METADATA, METADATA_REPLICA, metadata_node_of};
use timberline_replication::replicas::LocalReplicas;
use timberline_state::metadata::table::{Broker, BrokerState};

use super::bootstrap::voter_count;
use super::reassign::{change_members, has, view};

/// A broker as a candidate for membership in the metadata group.
struct Candidate {
    node: NodeId,
    rack: String,
    /// The broker is being decommissioned, so another broker should replace it as a voter.
    is_leaving: bool,
    /// The broker has been down for `cluster.replacement_after`.
    is_lost: bool,
}

/// Reconciles the membership: three or five brokers vote, and the rest are learners. Returns the
/// brokers whose votes count, or `None` if this broker is no longer the controller.
pub(super) async fn reconcile(
    replicas: &LocalReplicas,
    lost: &BTreeSet<i32>,
) -> Option<BTreeSet<i32>> {
    let view = view(&replicas.shards, METADATA_REPLICA).await?;
    let generation = replicas.metadata.table().generation().clone();
    let candidate = |id: i32, broker: &Broker| Candidate {
        node: metadata_node_of(broker.directory, generation.of(broker.directory)),
        rack: broker.rack.clone(),
        is_leaving: broker.state == BrokerState::Decommissioning,
        is_lost: lost.contains(&id),
    };
    let brokers = replicas.topology.brokers();
    let taking_part = brokers
        .iter()
        .filter(|(_, entry)| !generation.is_abandoned(entry.directory));
    let candidates: BTreeMap<i32, Candidate> = taking_part
        .map(|(id, entry)| (*id, candidate(*id, entry)))
        .collect();
    let membership = &view.membership;
    let voters = membership.voters.iter().chain(&membership.outgoing);
    let voters = match view.membership_durable {
        true => voters.map(|member| member.broker).collect(),
        // Voters that were just removed may still be needed for a quorum.
        false => candidates.keys().copied().collect(),
    };
    let changes = next_change(&view, &candidates);
    if changes.is_empty() {
        return Some(voters);
    }
    // The leader should not commit its own demotion.
    let me = replicas.topology.me();
    if candidates
        .get(&me)
        .is_some_and(|candidate| candidate.is_leaving)
        && let Some(next) = successor(&view, &candidates)
    {
        let handed = replicas.transfer(METADATA.0, METADATA.1, next);
        let handed = handed.await;
        tracing::info!(
            next,
            ?handed,
            "the controller is being decommissioned and transfers leadership"
        );
        return None;
    }
    let revision = *replicas.metadata.revisions().borrow();
    let changed = change_members(
        &replicas.shards,
        METADATA_REPLICA,
        revision,
        changes.clone(),
    )
    .await;
    tracing::info!(
        ?changes,
        ?changed,
        "changing the membership of the metadata group"
    );
    Some(voters)
}

/// Whether the member is responsive and has all committed entries.
fn is_ready(view: &View, member: &Member) -> bool {
    let peer = view.peers.iter().find(|peer| peer.node == member.node);
    peer.is_some_and(|peer| peer.active && peer.matched >= view.committed)
}

/// A voter that is not leaving and could become the metadata leader.
fn successor(view: &View, candidates: &BTreeMap<i32, Candidate>) -> Option<i32> {
    let stays = |member: &&Member| {
        let candidate = candidates.get(&member.broker);
        candidate.is_some_and(|candidate| !candidate.is_leaving && candidate.node == member.node)
    };
    let mut staying = view.membership.voters.iter().filter(stays);
    let next = staying.find(|member| is_ready(view, member));
    next.map(|member| member.broker)
}

/// The next change that reconciles the metadata group's membership with the registered brokers.
/// Empty while another change is in progress.
fn next_change(view: &View, brokers: &BTreeMap<i32, Candidate>) -> Vec<Change> {
    let membership = &view.membership;
    if membership.is_joint() || brokers.is_empty() {
        return Vec::new();
    }
    let candidate = |member: &Member| {
        let known = brokers.get(&member.broker);
        known.filter(|candidate| candidate.node == member.node)
    };
    let stale = |members: &[Member]| {
        members
            .iter()
            .find(|entry| candidate(entry).is_none())
            .copied()
    };
    if let Some(learner) = stale(&membership.learners) {
        return vec![Change::Remove(learner.node)];
    }
    let new = brokers
        .iter()
        .find(|(_, candidate)| !has(membership, candidate.node));
    if let Some((broker, candidate)) = new {
        return vec![Change::AddLearner(Member {
            node: candidate.node,
            broker: *broker,
        })];
    }
    let staying = brokers
        .values()
        .filter(|candidate| !candidate.is_leaving)
        .count();
    let want = voter_count(staying);
    let leaves = |member: &Member| candidate(member).is_some_and(|candidate| candidate.is_leaving);
    let (going, step) = match stale(&membership.voters) {
        Some(missing) => (Some(missing), Some(Change::Remove(missing.node))),
        None => {
            let going = membership
                .voters
                .iter()
                .find(|entry| leaves(entry))
                .copied();
            // The broker must still receive metadata.
            (going, going.map(Change::AddLearner))
        }
    };
    let rack = |member: &Member| {
        brokers
            .get(&member.broker)
            .map(|candidate| candidate.rack.as_str())
    };
    if membership.voters.len() >= want && going.is_none() {
        // A learner of another rack would stay a voter after the rack has returned.
        let is_lost = |member: &Member| candidate(member).is_some_and(|at| at.is_lost);
        let mut lost = membership.voters.iter().filter(|voter| is_lost(voter));
        let swap = lost.find_map(|voter| {
            let mut peers = membership
                .learners
                .iter()
                .filter(|at| rack(at) == rack(voter));
            let learner = peers.find(|at| is_ready(view, at) && !leaves(at) && !is_lost(at))?;
            Some(vec![Change::AddVoter(*learner), Change::AddLearner(*voter)])
        });
        return swap.unwrap_or_default();
    }
    let voters_in = |name: Option<&str>| {
        let staying = membership.voters.iter().filter(|v| Some(**v) != going);
        staying.filter(|voter| rack(voter) == name).count()
    };
    let learners = membership.learners.iter();
    let learners = learners.filter(|entry| is_ready(view, entry) && !leaves(entry));
    let best = learners.min_by_key(|learner| (voters_in(rack(learner)), learner.broker));
    let voters = membership.voters.len();
    match (best, step) {
        // There are too many voters.
        (_, Some(step)) if voters > want => vec![step],
        (Some(best), Some(step)) => vec![Change::AddVoter(*best), step],
        (Some(best), None) => vec![Change::AddVoter(*best)],
        // No replacement is available. Removing the missing voter makes a majority easier to reach.
        (None, Some(step @ Change::Remove(_))) if voters > 1 => vec![step],
        (None, _) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use timberline_consensus::{Membership, PeerView, Role};

    use super::*;

    fn member(broker: i32) -> Member {
        Member {
            node: broker as u64 * 10,
            broker,
        }
    }

    fn members(brokers: &[i32]) -> Vec<Member> {
        brokers.iter().copied().map(member).collect()
    }

    /// A leader's view of a group in which all peers are responsive and caught up.
    fn group(voters: &[i32], learners: &[i32]) -> View {
        let peers = voters.iter().chain(learners).map(|broker| PeerView {
            node: member(*broker).node,
            matched: 7,
            committed: 7,
            active: true,
            in_snapshot: false,
            next: 8,
            paused: false,
        });
        View {
            role: Role::Leader,
            term: 1,
            leader: None,
            committed: 7,
            last_index: 7,
            peers: peers.collect(),
            membership: Membership {
                voters: members(voters),
                learners: members(learners),
                ..Membership::default()
            },
            revision: 1,
            membership_durable: true,
            waits_for: None,
            quiescent: false,
            withheld: false,
            stopped: None,
        }
    }

    /// Creates brokers in separate racks and marks some as leaving.
    fn candidates(brokers: &[i32], leaving: &[i32]) -> BTreeMap<i32, Candidate> {
        let candidate = |id: &i32| Candidate {
            node: member(*id).node,
            rack: format!("r{id}"),
            is_leaving: leaving.contains(id),
            is_lost: false,
        };
        brokers.iter().map(|id| (*id, candidate(id))).collect()
    }

    #[test]
    fn a_correct_membership_is_unchanged() {
        let fits = next_change(&group(&[1, 2, 3], &[4]), &candidates(&[1, 2, 3, 4], &[]));
        assert_eq!(fits, []);
        let alone = next_change(&group(&[1], &[]), &candidates(&[1], &[1]));
        assert_eq!(alone, []);
    }

    #[test]
    fn a_lost_voter_is_replaced_only_within_its_rack() {
        let (view, mut four) = (group(&[1, 2, 3], &[4]), candidates(&[1, 2, 3, 4], &[]));
        four.get_mut(&1).unwrap().is_lost = true;
        assert_eq!(next_change(&view, &four), []);
        four.get_mut(&4).unwrap().rack = "r1".to_owned();
        let swap = [Change::AddVoter(member(4)), Change::AddLearner(member(1))];
        assert_eq!(next_change(&view, &four), swap);
    }

    #[test]
    fn a_new_broker_is_a_learner_before_it_votes() {
        let four = candidates(&[1, 2, 3, 4], &[]);
        let step = next_change(&group(&[1, 2, 3], &[]), &four);
        assert_eq!(step, [Change::AddLearner(member(4))]);
        let step = next_change(&group(&[1, 2], &[4]), &candidates(&[1, 2, 4], &[]));
        assert_eq!(step, [Change::AddVoter(member(4))]);
    }

    #[test]
    fn a_leaving_voter_is_replaced_by_a_remaining_broker() {
        let four = candidates(&[1, 2, 3, 4], &[2]);
        let step = next_change(&group(&[1, 2, 3], &[4]), &four);
        assert_eq!(
            step,
            [Change::AddVoter(member(4)), Change::AddLearner(member(2))]
        );
        assert_eq!(next_change(&group(&[1, 3, 4], &[2]), &four), []);
        // A lagging learner is not promoted.
        let mut lags = group(&[1, 2, 3], &[4]);
        lags.peers[3].matched = 6;
        assert_eq!(next_change(&lags, &four), []);
        // No other broker exists, so only two voters remain.
        let step = next_change(&group(&[1, 2, 3], &[]), &candidates(&[1, 2, 3], &[2]));
        assert_eq!(step, [Change::AddLearner(member(2))]);
        assert_eq!(
            successor(&group(&[1, 2, 3], &[]), &candidates(&[1, 2, 3], &[1])),
            Some(2)
        );
        assert_eq!(
            successor(&group(&[1], &[2]), &candidates(&[1, 2], &[1])),
            None
        );
    }

    #[test]
    fn a_missing_voter_is_replaced_or_removed() {
        let step = next_change(&group(&[1, 2, 3], &[4]), &candidates(&[1, 3, 4], &[]));
        assert_eq!(
            step,
            [Change::AddVoter(member(4)), Change::Remove(member(2).node)]
        );
        let step = next_change(&group(&[1, 2, 3], &[]), &candidates(&[1, 3], &[]));
        assert_eq!(step, [Change::Remove(member(2).node)]);
        let mut joint = group(&[1, 2, 3], &[4]);
        joint.membership.outgoing = members(&[1, 2]);
        assert_eq!(next_change(&joint, &candidates(&[1, 3], &[])), []);
    }
}
