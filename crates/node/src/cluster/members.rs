//! Keeps the metadata group's membership in line with the registered brokers, one change at a time.
//! Runs on the controller.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use timberline_consensus::{Change, Member, NodeId, View};

use super::bootstrap::{VOTERS, VOTERS_MANY};
use super::reassign::{change_members, has, view};
use crate::core::Core;
use crate::partition::METADATA;
use crate::partition::METADATA_REPLICA;
use crate::partition::metadata_node_of;
use timberline_state::metadata::table::{Broker, BrokerState};

/// A broker as a candidate for membership in the metadata group.
struct Seat {
    node: NodeId,
    rack: String,
    /// The broker is being decommissioned, so another broker should replace it as a voter.
    leaves: bool,
}

/// Reconciles the membership: three or five brokers vote, and the rest are learners. Returns the
/// brokers whose votes count, or `None` if this broker is no longer the controller.
pub(super) async fn reconcile(core: &Arc<Core>) -> Option<BTreeSet<i32>> {
    let view = view(core, METADATA_REPLICA).await?;
    let generation = core.metadata.table().generation().clone();
    let seat = |broker: &Broker| Seat {
        node: metadata_node_of(broker.directory, generation.of(broker.directory)),
        rack: broker.rack.clone(),
        leaves: broker.state == BrokerState::Decommissioning,
    };
    let brokers = core.cluster.brokers();
    let taking_part = brokers
        .iter()
        .filter(|(_, one)| !generation.is_abandoned(one.directory));
    let seats: BTreeMap<i32, Seat> = taking_part.map(|(id, one)| (*id, seat(one))).collect();
    let membership = &view.membership;
    let voters = membership.voters.iter().chain(&membership.outgoing);
    let voters = match view.membership_kept {
        true => voters.map(|member| member.broker).collect(),
        // Voters that were just removed may still be needed for a quorum.
        false => seats.keys().copied().collect(),
    };
    let changes = next_change(&view, &seats);
    if changes.is_empty() {
        return Some(voters);
    }
    // The leader should not commit its own demotion.
    let me = core.cluster.me();
    if seats.get(&me).is_some_and(|seat| seat.leaves)
        && let Some(next) = successor(&view, &seats)
    {
        let handed = core.transfer(METADATA.0, METADATA.1, next);
        let handed = handed.await;
        tracing::info!(
            next,
            ?handed,
            "the controller is being decommissioned and transfers leadership"
        );
        return None;
    }
    let revision = *core.metadata.revisions().borrow();
    let changed = change_members(core, METADATA_REPLICA, revision, changes.clone()).await;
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
fn successor(view: &View, seats: &BTreeMap<i32, Seat>) -> Option<i32> {
    let stays = |member: &&Member| {
        let seat = seats.get(&member.broker);
        seat.is_some_and(|seat| !seat.leaves && seat.node == member.node)
    };
    let mut staying = view.membership.voters.iter().filter(stays);
    let next = staying.find(|member| is_ready(view, member));
    next.map(|member| member.broker)
}

/// The next change that reconciles the metadata group's membership with the registered brokers.
/// Empty while another change is in progress.
fn next_change(view: &View, brokers: &BTreeMap<i32, Seat>) -> Vec<Change> {
    let membership = &view.membership;
    if membership.is_joint() || brokers.is_empty() {
        return Vec::new();
    }
    let seat = |member: &Member| {
        let known = brokers.get(&member.broker);
        known.filter(|seat| seat.node == member.node)
    };
    let stale = |members: &[Member]| members.iter().find(|one| seat(one).is_none()).copied();
    if let Some(learner) = stale(&membership.learners) {
        return vec![Change::Remove(learner.node)];
    }
    let new = brokers.iter().find(|(_, seat)| !has(membership, seat.node));
    if let Some((broker, seat)) = new {
        return vec![Change::AddLearner(Member {
            node: seat.node,
            broker: *broker,
        })];
    }
    let staying = brokers.values().filter(|seat| !seat.leaves).count();
    let want = match staying {
        many if many >= VOTERS_MANY => VOTERS_MANY,
        few => few.clamp(1, VOTERS),
    };
    let leaves = |member: &Member| seat(member).is_some_and(|seat| seat.leaves);
    let (going, step) = match stale(&membership.voters) {
        Some(gone) => (Some(gone), Some(Change::Remove(gone.node))),
        None => {
            let going = membership.voters.iter().find(|one| leaves(one)).copied();
            // The broker must still receive metadata.
            (going, going.map(Change::AddLearner))
        }
    };
    if membership.voters.len() >= want && going.is_none() {
        return Vec::new();
    }
    let rack = |member: &Member| brokers.get(&member.broker).map(|seat| seat.rack.as_str());
    let voters_in = |name: Option<&str>| {
        let staying = membership.voters.iter().filter(|v| Some(**v) != going);
        staying.filter(|voter| rack(voter) == name).count()
    };
    let learners = membership.learners.iter();
    let learners = learners.filter(|one| is_ready(view, one) && !leaves(one));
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
            membership_kept: true,
            waits_for: None,
            quiet: false,
            withheld: false,
            stopped: None,
        }
    }

    /// Creates brokers in separate racks and marks some as leaving.
    fn seats(brokers: &[i32], leaving: &[i32]) -> BTreeMap<i32, Seat> {
        let seat = |id: &i32| Seat {
            node: member(*id).node,
            rack: format!("r{id}"),
            leaves: leaving.contains(id),
        };
        brokers.iter().map(|id| (*id, seat(id))).collect()
    }

    #[test]
    fn a_group_that_is_as_it_should_be_stays_so() {
        let fits = next_change(&group(&[1, 2, 3], &[4]), &seats(&[1, 2, 3, 4], &[]));
        assert_eq!(fits, []);
        let alone = next_change(&group(&[1], &[]), &seats(&[1], &[1]));
        assert_eq!(alone, []);
    }

    #[test]
    fn a_newcomer_learns_before_it_votes() {
        let four = seats(&[1, 2, 3, 4], &[]);
        let step = next_change(&group(&[1, 2, 3], &[]), &four);
        assert_eq!(step, [Change::AddLearner(member(4))]);
        let step = next_change(&group(&[1, 2], &[4]), &seats(&[1, 2, 4], &[]));
        assert_eq!(step, [Change::AddVoter(member(4))]);
    }

    #[test]
    fn a_broker_that_leaves_gives_its_vote_to_one_that_stays() {
        let four = seats(&[1, 2, 3, 4], &[2]);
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
        let step = next_change(&group(&[1, 2, 3], &[]), &seats(&[1, 2, 3], &[2]));
        assert_eq!(step, [Change::AddLearner(member(2))]);
        assert_eq!(
            successor(&group(&[1, 2, 3], &[]), &seats(&[1, 2, 3], &[1])),
            Some(2)
        );
        assert_eq!(successor(&group(&[1], &[2]), &seats(&[1, 2], &[1])), None);
    }

    #[test]
    fn one_that_is_gone_is_replaced_or_left_out() {
        let step = next_change(&group(&[1, 2, 3], &[4]), &seats(&[1, 3, 4], &[]));
        assert_eq!(
            step,
            [Change::AddVoter(member(4)), Change::Remove(member(2).node)]
        );
        let step = next_change(&group(&[1, 2, 3], &[]), &seats(&[1, 3], &[]));
        assert_eq!(step, [Change::Remove(member(2).node)]);
        let mut joint = group(&[1, 2, 3], &[4]);
        joint.membership.outgoing = members(&[1, 2]);
        assert_eq!(next_change(&joint, &seats(&[1, 3], &[])), []);
    }
}
