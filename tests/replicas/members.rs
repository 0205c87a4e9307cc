//! Membership changes: learners join, are promoted, are demoted and leave. Simultaneous changes use
//! a joint configuration.

use timberline_consensus::{Change, Member, Membership, NodeId};
use timberline_storage::ReplicaId;

use crate::checker::{Check, ensure};
use crate::world::World;

/// A learner's maximum lag at promotion, in entries.
const PROMOTION_LAG_MAX: u64 = 30;
/// Maximum number of voters.
const VOTERS_MAX: usize = 5;

impl World {
    /// Performs one step of a Raft group's membership change, as cluster management would request
    /// it.
    pub(crate) fn change_members(&mut self, group: usize) -> Check {
        let Some((broker, node)) = self.leader(group) else {
            return Ok(());
        };
        let Some(running) = self.brokers[broker].running.as_ref() else {
            return Ok(());
        };
        let Some(leader) = running.group(node) else {
            return Ok(());
        };
        let members = leader.membership().clone();
        if members.is_joint() || members.voters.is_empty() {
            return Ok(());
        }
        let last = leader.view().last_index;
        let peers = leader.peers();
        let near = |n: NodeId| {
            peers
                .iter()
                .any(|p| p.node == n && p.matched + PROMOTION_LAG_MAX > last)
        };
        let ready: Vec<Member> = members
            .learners
            .iter()
            .copied()
            .filter(|m| near(m.node))
            .collect();
        let Some(changes) = self.next_changes(group, &members, &ready)? else {
            return Ok(());
        };
        let revision = self.groups[group].revision + 1;
        let proposed = changes.clone();
        let outcome = self.drive(broker, node, |shard, outside| {
            shard.change_members(ReplicaId(node), revision, proposed, outside)
        })?;
        let Some(Some(outcome)) = outcome else {
            return Ok(());
        };
        let now = self.now;
        self.trace
            .note(now, ("members", node, outcome.is_ok()), || {
                format!("  n{node} proposes {changes:?} of {members:?}: {outcome:?}")
            });
        match outcome {
            Ok(_) => self.groups[group].revision = revision,
            Err(error) => self.check_rejection(broker, node, error)?,
        }
        self.check_storage(broker)
    }

    fn next_changes(
        &mut self,
        group: usize,
        members: &Membership,
        ready: &[Member],
    ) -> Check<Option<Vec<Change>>> {
        let initial_voters = self.profile.groups[group].brokers.len();
        let min = initial_voters.clamp(1, 2);
        let (voters, learners) = (&members.voters, &members.learners);
        let learner = (!ready.is_empty()).then(|| self.rng.pick(ready));
        let voter = self.rng.pick(voters);
        Ok(match self.rng.weighted(&[30, 30, 20, 10, 10, 10]) {
            // Promote a learner.
            0 if voters.len() < VOTERS_MAX => learner.map(|l| vec![Change::AddVoter(l)]),
            // Replace a voter with a learner.
            1 => learner.map(|l| {
                let out = match self.rng.chance(50) {
                    true => Change::Remove(voter.node),
                    false => Change::AddLearner(voter),
                };
                vec![Change::AddVoter(l), out]
            }),
            2 if learners.len() < 2 => self
                .newcomer(group, members)?
                .map(|m| vec![Change::AddLearner(m)]),
            3 if voters.len() > min => Some(vec![Change::AddLearner(voter)]),
            4 if voters.len() > initial_voters.max(min) => Some(vec![Change::Remove(voter.node)]),
            5 if learners.len() > 1 => {
                let removed = self.rng.pick(learners);
                Some(vec![Change::Remove(removed.node)])
            }
            _ => None,
        })
    }

    /// Creates an empty replica on a broker that has no replica of the group. It receives a
    /// snapshot if the start of the log was deleted.
    fn newcomer(&mut self, group: usize, members: &Membership) -> Check<Option<Member>> {
        let member = |node: NodeId, broker: usize| Member {
            node,
            broker: broker as i32,
        };
        // Reuse a replica that was created but never joined.
        let waiting = self.replicas.iter().find(|(node, location)| {
            location.group == group
                && !location.joined
                && !members.members().iter().any(|m| m.node == **node)
        });
        if let Some((&node, location)) = waiting {
            return Ok(Some(member(node, location.broker)));
        }
        let taken: Vec<usize> = self
            .replicas
            .values()
            .filter(|p| p.group == group)
            .map(|p| p.broker)
            .collect();
        let free: Vec<usize> = (0..self.brokers.len())
            .filter(|b| !taken.contains(b) && self.brokers[*b].works())
            .collect();
        if free.is_empty() {
            return Ok(None);
        }
        let broker = self.rng.pick(&free);
        let node = self.assign_replica(group, broker);
        if let Err(error) = self.make(broker, node) {
            let at = &self.brokers[broker];
            ensure!(at.disk.crashed() || at.write_failed(), "{error}");
            return Ok(None);
        }
        self.open_replica(broker, node)?;
        self.stats.replicas_added += 1;
        Ok(Some(member(node, broker)))
    }
}
