//! Election timeouts. Voters campaign in a ranked order so that they do not split the vote.

use std::collections::BTreeSet;

use rand::RngExt;
use rand::rngs::SmallRng;

use crate::membership::Membership;
use crate::message::NodeId;

/// Timeouts in ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Election timeout. A leader that reaches no majority for this long steps down.
    pub election_ticks: usize,
    /// Extra time before stepping down, for a leader that has not yet committed in its term.
    pub first_commit_ticks: usize,
    /// Heartbeat interval.
    pub heartbeat_ticks: usize,
    /// Delay after the election timeout before the first successor campaigns.
    pub first_ticks: usize,
    /// Delay between the campaigns of consecutive voters in the succession order.
    pub rank_ticks: usize,
    /// Leadership transfer timeout. Proposals are blocked during a transfer. The target may still
    /// be elected afterward.
    pub transfer_ticks: usize,
    /// Time without a heartbeat after which a shard is presumed down.
    pub silent_ticks: usize,
    /// Quiescence renewal interval, a multiple of the heartbeat interval.
    pub renew_ticks: usize,
    /// Time without a quiescence renewal after which a follower presumes its leader dead, even if
    /// the leader's shard is alive.
    pub quiescence_expiry_ticks: usize,
}

impl Default for Timing {
    /// With 25 ms ticks, the defaults in field order are 300 ms, 3 s, 100 ms, 50 ms, 100 ms, 100
    /// ms, 200 ms, 2 s and 6 s.
    fn default() -> Timing {
        Timing {
            election_ticks: 12,
            first_commit_ticks: 120,
            heartbeat_ticks: 4,
            first_ticks: 2,
            rank_ticks: 4,
            transfer_ticks: 4,
            silent_ticks: 8,
            renew_ticks: 80,
            quiescence_expiry_ticks: 240,
        }
    }
}

/// Maximum number of times that a voter's time slot for campaigning doubles while elections keep
/// failing.
const DOUBLINGS_MAX: u64 = 3;

impl Timing {
    /// Derives all timeouts from the election timeout (at least 2) and heartbeat interval (at least
    /// 1).
    pub fn of(election_ticks: usize, heartbeat_ticks: usize) -> Timing {
        let election_ticks = election_ticks.max(2);
        let heartbeat_ticks = heartbeat_ticks.clamp(1, election_ticks - 1);
        Timing {
            election_ticks,
            first_commit_ticks: 10 * election_ticks,
            heartbeat_ticks,
            // A transfer takes a round trip, which a longer election timeout allows to be longer.
            transfer_ticks: Timing::default().transfer_ticks.max(election_ticks / 3),
            // Tolerate one missed heartbeat if the election timeout allows.
            silent_ticks: (2 * heartbeat_ticks).min(election_ticks - 1),
            renew_ticks: 20 * heartbeat_ticks,
            quiescence_expiry_ticks: 60 * heartbeat_ticks,
            ..Timing::default()
        }
    }

    /// Returns the election timeout of `node`. `leader` is the current leader (0 if unknown), and
    /// `in_vain` is the number of terms since the first leaderless term.
    ///
    /// To avoid repeated split votes, each voter campaigns in its own time slot, and the slots
    /// rotate every term. Slots grow to accommodate slow hosts.
    pub(crate) fn timeout(
        &self,
        membership: &Membership,
        (term, leader): (u64, NodeId),
        node: NodeId,
        in_vain: u64,
        rng: &mut SmallRng,
    ) -> usize {
        if let Some(rank) = rank(membership, leader, node) {
            return self.election_ticks + self.first_ticks + rank * self.rank_ticks;
        }
        let voters: BTreeSet<NodeId> = membership
            .voters
            .iter()
            .chain(&membership.outgoing)
            .map(|m| m.node)
            .collect();
        let count = voters.len().max(1);
        let position = voters.iter().position(|&voter| voter == node).unwrap_or(0);
        let slot = (position + (term % count as u64) as usize) % count;
        let width = self.rank_ticks.max(2) << in_vain.min(DOUBLINGS_MAX);
        self.election_ticks + slot * width + rng.random_range(0..width / 2)
    }
}

/// The zero-based position of `node` among the voters after `leader`.
fn rank(membership: &Membership, leader: NodeId, node: NodeId) -> Option<usize> {
    let at = |wanted: NodeId| membership.voters.iter().position(|m| m.node == wanted);
    let (leader, node, voters) = (at(leader)?, at(node)?, membership.voters.len());
    ((node + voters - leader) % voters).checked_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Member;

    #[test]
    fn election_slots_do_not_overlap() {
        use rand::SeedableRng;
        let timing = Timing::default();
        let member = |node| Member { node, broker: 0 };
        let mut membership = Membership::of_voters(vec![member(7), member(3), member(5)]);
        membership.outgoing = vec![member(3), member(9)];
        let mut rng = SmallRng::seed_from_u64(1);
        for (in_vain, width) in [(0, 4), (1, 8), (3, 32), (9, 32)] {
            let mut firsts = BTreeSet::new();
            for term in 20..24 {
                let mut drawn = [3, 5, 7, 9].map(|node| {
                    (
                        timing.timeout(&membership, (term, 0), node, in_vain, &mut rng),
                        node,
                    )
                });
                drawn.sort_unstable();
                assert!((12..12 + width / 2).contains(&drawn[0].0), "{drawn:?}");
                assert!(
                    drawn.windows(2).all(|two| two[1].0 - two[0].0 > width / 2),
                    "{drawn:?}"
                );
                firsts.insert(drawn[0].1);
            }
            assert_eq!(firsts.len(), 4, "each is the first one once");
        }
    }

    #[test]
    fn successors_are_ranked_after_the_leader() {
        let member = |node| Member { node, broker: 0 };
        let membership = Membership::of_voters(vec![member(7), member(3), member(5)]);
        let ranks = |leader| [7, 3, 5].map(|node| rank(&membership, leader, node));
        assert_eq!(ranks(7), [None, Some(0), Some(1)]);
        assert_eq!(ranks(3), [Some(1), None, Some(0)]);
        assert_eq!(ranks(5), [Some(0), Some(1), None]);
        assert_eq!(ranks(9), [None, None, None]);
    }
}
