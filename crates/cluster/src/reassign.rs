//! Replica reassignment: the partition's leader changes the membership step by step and notifies
//! the controller when it is done.
//!
//! Each step is derived from the current membership, so a new leader resumes where the previous one
//! stopped. `metadata::plan` chooses the target replicas.

use std::collections::HashMap;
use std::sync::Arc;

use timberline_base::api_errors;
use timberline_base::clock::Clock;
use timberline_consensus::{Change, Member, Membership, NodeId, View};
use timberline_peer::calls;
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_replication::metadata::frontend::Frontend;
use timberline_replication::replicas::LocalReplicas;
use timberline_replication::shard::{Shards, Work};
use timberline_state::metadata::control::Action;
use timberline_state::metadata::moves::is_repair;
use timberline_state::metadata::table::{Broker, Partition, Replica, Table, id_bytes};
use timberline_storage::ReplicaId;
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::controller::Controller;

/// A leader begins no optional move while this many before it are running.
const OPTIONAL_COPIES_MAX: usize = 32;

/// The term and the commit index of each moving partition in the previous pass.
pub(super) type CommitSamples = HashMap<ReplicaId, (u64, u64)>;

/// The error for a plan that is no longer needed.
pub(super) fn no_longer_needed() -> ApiError {
    ApiError::new(
        timberline_proto::error::Reason::InvalidArgument,
        "the change is no longer needed",
    )
}

/// Records a reassignment that a leader has finished.
///
/// # Errors
/// The metadata change failed.
pub async fn finish_reassign(
    clock: &Clock,
    metadata: &Arc<Frontend>,
    finish: pb::FinishReassign,
) -> Result<(), ApiError> {
    let topic = Uuid::from_slice(&finish.topic_id)
        .map_err(|_| ApiError::invalid("topic_id", "a topic ID must be 16 bytes long"))?;
    let action = Action::Finish {
        topic,
        partition: finish.partition,
        voters: finish.replica_ids,
        revision: finish.revision,
    };
    let now_ms = clock.now_ms();
    let plan = |ahead: &Table| {
        // Never propose a report about an earlier or superseded reassignment.
        let change = |table: &Table| {
            let partition = table.topic(topic)?.partition(finish.partition)?;
            Some((partition.revision, partition.reassign.clone()?))
        };
        let known = change(&metadata.table());
        let current = known.filter(|(revision, _)| *revision == finish.revision);
        if current.map(|(_, change)| change) != change(ahead).map(|(_, change)| change) {
            return Err(no_longer_needed());
        }
        action.plan(ahead, now_ms).ok_or_else(no_longer_needed)
    };
    metadata.change("", plan).await.map(drop)
}

pub async fn view(shards: &Shards, replica: ReplicaId) -> Option<View> {
    let (reply, view) = oneshot::channel();
    shards.submit(replica, Work::View { replica, reply });
    view.await.ok()
}

pub(super) async fn change_members(
    shards: &Shards,
    replica: ReplicaId,
    revision: u64,
    changes: Vec<Change>,
) -> Result<u64, ApiError> {
    let (reply, changed) = oneshot::channel();
    shards.submit(
        replica,
        Work::ChangeMembers {
            replica,
            revision,
            changes,
            reply,
        },
    );
    changed.await.map_err(|_| api_errors::task_ended())?
}

/// Advances by one step the reassignment of each partition that this broker leads.
pub(super) async fn reassign_led(
    controller: &Controller,
    replicas: &LocalReplicas,
    samples: &mut CommitSamples,
) {
    let due: Vec<(Uuid, i32, Partition)> = {
        let table = controller.metadata.table();
        let partitions = table.partitions();
        let changing = partitions.filter(|(_, _, partition)| partition.reassign.is_some());
        changing
            .map(|(topic, number, partition)| (topic.id, number, partition.clone()))
            .collect()
    };
    let live = controller.topology.usable_brokers();
    let optional = due
        .iter()
        .filter(|(.., partition)| !is_repair(partition, &live));
    let optional = optional.flat_map(|(.., partition)| partition.adding().map(|new| new.id));
    *replicas.shards.throttle.optional.lock() = optional.collect();
    let (previous, mut copies) = (std::mem::take(samples), 0);
    for (topic, number, partition) in due {
        let Some(hosted) = controller.topology.hosted(topic, number) else {
            continue;
        };
        if !hosted.leader_state().committed_in_term {
            continue;
        }
        if !hosted.log.segments().quarantined().is_empty() {
            // The next pass tries again after an error, and no pass waits for the disk.
            let log = Arc::clone(&hosted.log);
            timberline_runtime::spawn_blocking(move || log.skip_trimmed_damage());
        }
        let Some(mut view) = view(&replicas.shards, hosted.replica).await else {
            continue;
        };
        // Under load, a new replica always lacks the latest entries.
        samples.insert(hosted.replica, (view.term, view.committed));
        if let Some((_, committed)) = previous
            .get(&hosted.replica)
            .filter(|(term, _)| *term == view.term)
        {
            view.committed = *committed;
        }
        let is_optional = !is_repair(&partition, &live);
        copies +=
            usize::from(is_optional && partition.adding().any(|new| live.contains(&new.broker)));
        let may_lead = |broker: i32| {
            let table = controller.metadata.table();
            table.brokers().get(&broker).is_some_and(Broker::is_active)
        };
        match next_step(&view, hosted.replica.0, &partition, may_lead) {
            Step::Wait => {}
            // Operators may request any number of moves, which must leave snapshots for repairs.
            Step::Change(changes)
                if is_optional
                    && copies > OPTIONAL_COPIES_MAX
                    && matches!(changes[..], [Change::AddLearner(_)]) => {}
            Step::TransferLeadership(broker) => {
                let handed = replicas
                    .transfer_local_leadership(Arc::clone(&hosted), broker)
                    .await;
                tracing::info!(%topic, partition = number, broker, ?handed, "transferring leadership before replica removal");
            }
            Step::Change(changes) => {
                if changes.contains(&Change::Remove(hosted.replica.0)) {
                    replicas.prepare_to_step_down(&hosted).await;
                }
                let revision = partition.revision;
                let changed =
                    change_members(&replicas.shards, hosted.replica, revision, changes).await;
                tracing::info!(%topic, partition = number, ?changed, "replicas change");
            }
            Step::Done => {
                report_finished(controller, topic, number, &partition).await;
            }
        }
    }
}

async fn report_finished(controller: &Controller, topic: Uuid, number: i32, partition: &Partition) {
    let target = partition.target().iter();
    let finish = pb::FinishReassign {
        topic_id: id_bytes(topic),
        partition: number,
        replica_ids: target.map(|replica| replica.id).collect(),
        at_ms: controller.clock.now_ms(),
        revision: partition.revision,
    };
    let result = controller
        .call(&calls::FINISH_REASSIGN, finish, |finish| {
            finish_reassign(&controller.clock, &controller.metadata, finish)
        })
        .await;
    if let Err(error) = result {
        tracing::debug!(%topic, partition = number, %error, "a completed replica change has not been recorded yet");
    }
}

#[derive(Debug, PartialEq)]
pub enum Step {
    Wait,
    /// Transfer leadership to this broker.
    TransferLeadership(i32),
    Change(Vec<Change>),
    Done,
}

/// The next step that moves the Raft group led by `leader` toward the replica assignment in the
/// metadata. Leadership is transferred only to a broker that `may_lead`.
pub fn next_step(
    view: &View,
    leader: NodeId,
    partition: &Partition,
    may_lead: impl Fn(i32) -> bool,
) -> Step {
    let membership = &view.membership;
    if membership.is_joint() {
        return Step::Wait;
    }
    let member = |replica: &Replica| Member {
        node: replica.id,
        broker: replica.broker,
    };
    let replicas = partition.target().iter();
    // Skip a replica that was lost meanwhile. The next reassignment replaces it.
    let target: Vec<Member> = replicas
        .filter(|assigned| !assigned.lost)
        .map(member)
        .collect();
    let missing = target.iter().find(|wanted| !has(membership, wanted.node));
    if let Some(wanted) = missing {
        return Step::Change(vec![Change::AddLearner(*wanted)]);
    }
    let caught_up = |member: &Member| {
        let peer = view.peers.iter().find(|peer| peer.node == member.node);
        peer.is_some_and(|peer| peer.active && peer.matched >= view.committed)
    };
    let new: Vec<Member> = target
        .iter()
        .filter(|wanted| !membership.is_voter(wanted.node))
        .copied()
        .collect();
    if !new.iter().all(caught_up) {
        return Step::Wait;
    }
    let mut changes: Vec<Change> = new.into_iter().map(Change::AddVoter).collect();
    let wanted = |node: NodeId| {
        partition
            .target()
            .iter()
            .any(|assigned| assigned.id == node)
    };
    if !wanted(leader) {
        // A leader that removed itself would leave the group leaderless until an election.
        let stays = |member: &&Member| {
            membership.is_voter(member.node) && caught_up(member) && may_lead(member.broker)
        };
        // Writes wait until the successor has every entry.
        let lag = |member: &&Member| {
            let peer = view.peers.iter().find(|peer| peer.node == member.node);
            peer.map(|peer| view.last_index.saturating_sub(peer.matched))
        };
        if let Some(next) = target.iter().filter(stays).min_by_key(lag) {
            return Step::TransferLeadership(next.broker);
        }
    }
    let members = membership.members().into_iter();
    let removed = members.filter(|member| !wanted(member.node));
    changes.extend(removed.map(|member| Change::Remove(member.node)));
    if changes.is_empty() && view.revision < partition.revision {
        // A stale leader may not know of the latest change. Committing an entry proves that this
        // leader is current.
        let voter = target
            .iter()
            .find(|member| membership.is_voter(member.node));
        changes.extend(voter.map(|member| Change::AddVoter(*member)));
    }
    match changes.is_empty() {
        false => Step::Change(changes),
        true if view.membership_durable => Step::Done,
        // Recording completion deletes the removed replicas' files.
        true => Step::Wait,
    }
}

pub(super) fn has(membership: &Membership, node: NodeId) -> bool {
    membership
        .members()
        .iter()
        .any(|member| member.node == node)
}

#[cfg(test)]
mod tests {
    use timberline_consensus::{PeerView, Role};

    use super::*;
    use timberline_state::metadata::table::Reassign;

    fn next_step(view: &View, leader: NodeId, partition: &Partition) -> Step {
        super::next_step(view, leader, partition, |_| true)
    }

    fn replica(id: u64) -> Replica {
        Replica {
            id,
            broker: id as i32,
            lost: false,
        }
    }

    fn member(node: u64) -> Member {
        Member {
            node,
            broker: node as i32,
        }
    }

    /// A reassignment from replicas 1, 2 and 3 to `target`.
    fn reassigning_to(target: &[u64]) -> Partition {
        Partition {
            replicas: [1, 2, 3].map(replica).into(),
            revision: 5,
            reassign: Some(Reassign {
                target: target.iter().copied().map(replica).collect(),
                abandoned: Box::default(),
                operation: None,
            }),
            bootstrap: false,
            recovery: None,
        }
    }

    /// A leader's view of voters 1, 2 and 3 and learner 4. The given nodes are lagging.
    fn group(lagging: &[u64]) -> View {
        let peer = |node: u64| PeerView {
            node,
            matched: if lagging.contains(&node) { 3 } else { 7 },
            committed: 7,
            active: true,
            in_snapshot: false,
            next: 8,
            paused: false,
        };
        View {
            role: Role::Leader,
            term: 1,
            leader: None,
            committed: 7,
            last_index: 7,
            peers: (1..=4).map(peer).collect(),
            membership: Membership {
                voters: [1, 2, 3].map(member).into(),
                learners: vec![member(4)],
                ..Membership::default()
            },
            revision: 4,
            membership_durable: true,
            waits_for: None,
            quiescent: false,
            withheld: false,
            stopped: None,
        }
    }

    /// The new replica's disk was lost after the group had removed the old replica, so the
    /// reassignment is reverted.
    #[test]
    fn a_change_ends_without_a_replica_that_was_lost() {
        let mut partition = reassigning_to(&[1, 2, 3]);
        let mut without = group(&[]);
        let reassign = partition.reassign.as_mut().unwrap();
        reassign.abandoned = [replica(4)].into();
        reassign.target[0].lost = true;
        without.membership.voters = [2, 3, 4].map(member).into();
        without.membership.learners.clear();
        let removal = Step::Change(vec![Change::Remove(4)]);
        assert_eq!(next_step(&without, 2, &partition), removal);
        without.membership.voters.pop();
        without.revision = 5;
        assert_eq!(next_step(&without, 2, &partition), Step::Done);
    }

    #[test]
    fn a_leader_transfers_leadership_before_its_removal() {
        let change = Step::Change(vec![Change::AddVoter(member(4)), Change::Remove(1)]);
        assert_eq!(
            next_step(&group(&[]), 2, &reassigning_to(&[4, 2, 3])),
            change
        );
        let step = |lagging: &[u64]| next_step(&group(lagging), 1, &reassigning_to(&[4, 2, 3]));
        assert_eq!(step(&[]), Step::TransferLeadership(2));
        assert_eq!(step(&[2]), Step::TransferLeadership(3));
        assert_eq!(step(&[4]), Step::Wait);
        // No replica can take over now, but the leader is removed anyway.
        assert_eq!(step(&[2, 3]), change);
    }

    #[test]
    fn a_drained_broker_does_not_take_over_from_a_removed_leader() {
        let partition = reassigning_to(&[4, 2, 3]);
        let step = super::next_step(&group(&[]), 1, &partition, |broker| broker != 2);
        assert_eq!(step, Step::TransferLeadership(3));
    }
}
