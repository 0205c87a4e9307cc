//! Group membership and its changes (Raft section 4.3, joint consensus).
//!
//! A configuration entry carries both the changes and the resulting membership, so readers need
//! only the newest one. It also carries the metadata revision that requested it.

use bytes::Bytes;

use crate::error::Malformed;
use crate::message::NodeId;

/// Version of the encoding.
const VERSION: u8 = 1;
/// Maximum number of members in a group, across all roles.
pub const MEMBERS_MAX: usize = 64;

/// A replica and the broker that hosts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Member {
    /// The replica.
    pub node: NodeId,
    /// The broker that hosts the replica.
    pub broker: i32,
}

/// The members of a group. Each list is in succession order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The voters; in a joint configuration, the incoming set.
    pub voters: Vec<Member>,
    /// The outgoing voters of a joint configuration, whose majority is also required.
    pub outgoing: Vec<Member>,
    /// Replicas that follow without a vote.
    pub learners: Vec<Member>,
    /// Outgoing voters that become learners when the change ends.
    pub learners_next: Vec<Member>,
}

impl Membership {
    /// A membership of only these voters.
    pub fn of_voters(voters: Vec<Member>) -> Membership {
        Membership {
            voters,
            ..Membership::default()
        }
    }

    /// Whether a change of voters is in progress.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// All members, without duplicates.
    pub fn members(&self) -> Vec<Member> {
        let mut all: Vec<Member> = Vec::new();
        let lists = [&self.voters, &self.outgoing, &self.learners];
        for member in lists.into_iter().flatten() {
            if !all.contains(member) {
                all.push(*member);
            }
        }
        all
    }

    /// The broker of a member.
    pub fn broker_of(&self, node: NodeId) -> Option<i32> {
        let lists = [&self.voters, &self.outgoing, &self.learners];
        let mut members = lists.into_iter().flatten();
        let member = members.find(|member| member.node == node);
        member.map(|member| member.broker)
    }

    /// Whether the replica has a vote now.
    pub fn is_voter(&self, node: NodeId) -> bool {
        let mut voters = self.voters.iter().chain(&self.outgoing);
        voters.any(|member| member.node == node)
    }
}

/// A membership change that affects one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a voter or promotes a learner.
    AddVoter(Member),
    /// Adds a learner or demotes a voter.
    AddLearner(Member),
    /// Removes a member.
    Remove(NodeId),
}

/// A configuration entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigEntry {
    /// The metadata revision that requested the change. Stale revisions are rejected.
    pub revision: u64,
    /// The changes. An empty list ends the joint configuration.
    pub changes: Vec<Change>,
    /// The members once the entry is applied.
    pub result: Membership,
}

impl ConfigEntry {
    /// The first entry of a group, listing its initial members.
    pub fn bootstrap(voters: Vec<Member>) -> ConfigEntry {
        ConfigEntry {
            revision: 0,
            changes: voters.iter().copied().map(Change::AddVoter).collect(),
            result: Membership::of_voters(voters),
        }
    }

    /// The entry for an unclean recovery, which makes the new replica `sole` the only member.
    /// `before` is the last membership in the surviving log. Like a bootstrap entry, it is
    /// committed without a vote.
    pub fn recovering(before: &Membership, sole: Member, revision: u64) -> ConfigEntry {
        let removed = before.members().into_iter();
        let removed = removed.filter(|member| member.node != sole.node);
        let removed = removed.map(|member| Change::Remove(member.node));
        ConfigEntry {
            revision,
            changes: std::iter::once(Change::AddVoter(sole))
                .chain(removed)
                .collect(),
            result: Membership::of_voters(vec![sole]),
        }
    }

    /// Whether bootstrap or unclean recovery set the members without consensus.
    pub fn is_forced(&self) -> bool {
        self.changes.len() > 1 && !self.result.is_joint()
    }

    /// Whether the members were set to this replica alone.
    pub fn is_forced_to(&self, node: NodeId) -> bool {
        matches!(self.result.voters[..], [only] if only.node == node) && !self.result.is_joint()
    }

    /// The entry's payload.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        out.extend_from_slice(&self.revision.to_le_bytes());
        out.push(self.changes.len() as u8);
        for change in &self.changes {
            let (kind, member) = match *change {
                Change::AddVoter(member) => (1, member),
                Change::AddLearner(member) => (2, member),
                Change::Remove(node) => (3, Member { node, broker: 0 }),
            };
            out.push(kind);
            put_member(&mut out, member);
        }
        let result = &self.result;
        for list in [
            &result.voters,
            &result.outgoing,
            &result.learners,
            &result.learners_next,
        ] {
            out.push(list.len() as u8);
            for member in list {
                put_member(&mut out, *member);
            }
        }
        out.into()
    }

    /// Reads a payload.
    ///
    /// # Errors
    /// [`Malformed`].
    pub fn decode(bytes: &[u8]) -> Result<ConfigEntry, Malformed> {
        let mut reader = Reader(bytes);
        if reader.u8()? != VERSION {
            return Err(Malformed("version of a configuration entry"));
        }
        let revision = u64::from_le_bytes(reader.take()?);
        let mut changes = Vec::new();
        for _ in 0..reader.u8()? {
            let (kind, member) = (reader.u8()?, reader.member()?);
            changes.push(match kind {
                1 => Change::AddVoter(member),
                2 => Change::AddLearner(member),
                3 => Change::Remove(member.node),
                _ => return Err(Malformed("kind of a membership change")),
            });
        }
        let result = Membership {
            voters: reader.members()?,
            outgoing: reader.members()?,
            learners: reader.members()?,
            learners_next: reader.members()?,
        };
        if !reader.0.is_empty() {
            return Err(Malformed("trailing bytes after a configuration entry"));
        }
        Ok(ConfigEntry {
            revision,
            changes,
            result,
        })
    }
}

fn put_member(out: &mut Vec<u8>, member: Member) {
    out.extend_from_slice(&member.node.to_le_bytes());
    out.extend_from_slice(&member.broker.to_le_bytes());
}

struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (head, rest) = self
            .0
            .split_first_chunk::<N>()
            .ok_or(Malformed("short configuration entry"))?;
        self.0 = rest;
        Ok(*head)
    }

    fn u8(&mut self) -> Result<u8, Malformed> {
        Ok(self.take::<1>()?[0])
    }

    fn member(&mut self) -> Result<Member, Malformed> {
        let node = u64::from_le_bytes(self.take()?);
        if node == 0 {
            return Err(Malformed("member 0"));
        }
        Ok(Member {
            node,
            broker: i32::from_le_bytes(self.take()?),
        })
    }

    fn members(&mut self) -> Result<Vec<Member>, Malformed> {
        (0..self.u8()?).map(|_| self.member()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: u64) -> Member {
        Member {
            node,
            broker: node as i32 * 10,
        }
    }

    #[test]
    fn the_recovery_of_the_largest_group_can_be_read() {
        let before = Membership::of_voters((1..=MEMBERS_MAX as u64).map(member).collect());
        let entry = ConfigEntry::recovering(&before, member(1000), 2);
        assert_eq!(ConfigEntry::decode(&entry.encode()).unwrap(), entry);
    }

    fn sample() -> ConfigEntry {
        ConfigEntry {
            revision: 77,
            changes: vec![
                Change::AddVoter(member(4)),
                Change::AddLearner(member(5)),
                Change::Remove(1),
            ],
            result: Membership {
                voters: vec![member(2), member(3), member(4)],
                outgoing: vec![member(1), member(2), member(3)],
                learners: vec![member(5)],
                learners_next: vec![],
            },
        }
    }

    #[test]
    fn config_entry_round_trips() {
        for entry in [sample(), ConfigEntry::bootstrap(vec![member(1), member(2)])] {
            assert_eq!(ConfigEntry::decode(&entry.encode()), Ok(entry));
        }
    }

    #[test]
    fn corrupt_bytes_are_rejected_or_decode_to_another_entry() {
        let bytes = sample().encode();
        for len in 0..bytes.len() {
            assert!(ConfigEntry::decode(&bytes[..len]).is_err());
        }
        let mut longer = bytes.to_vec();
        longer.push(0);
        assert!(ConfigEntry::decode(&longer).is_err());
        for at in 0..bytes.len() {
            let mut bad = bytes.to_vec();
            bad[at] ^= 0xff;
            // Decoding must neither panic nor allocate without limit.
            let _ = ConfigEntry::decode(&bad);
        }
    }

    #[test]
    fn recovery_entry_has_a_single_member() {
        let before = sample().result;
        let entry = ConfigEntry::recovering(&before, member(9), 80);
        assert_eq!(entry.result, Membership::of_voters(vec![member(9)]));
        let removed = [2, 3, 4, 1, 5].map(Change::Remove);
        let all: Vec<Change> = std::iter::once(Change::AddVoter(member(9)))
            .chain(removed)
            .collect();
        assert_eq!(entry.changes, all);
        assert!(entry.is_forced() && !sample().is_forced());
        assert_eq!(ConfigEntry::decode(&entry.encode()), Ok(entry));
    }

    #[test]
    fn members_are_listed_once() {
        let members = sample().result.members();
        assert_eq!(
            members,
            [member(2), member(3), member(4), member(1), member(5)]
        );
        assert_eq!(sample().result.broker_of(1), Some(10));
        assert!(sample().result.is_voter(1));
        assert!(!sample().result.is_voter(5));
    }
}
