//! Assignors: deterministic functions from subscriptions and current ownership to a target
//! assignment.
//!
//! Members, topics and partitions are indexes. Partitions are numbered consecutively across topics
//! so that they fit one array.

mod rack;
mod range;
mod sticky;
#[cfg(test)]
mod tests;

use super::topics::Rack;

/// The member index that marks a partition as having no owner.
pub const NONE: u32 = u32::MAX;

/// A partition assignment strategy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Assignor {
    /// Balances partitions across members with as few moves as possible.
    #[default]
    Sticky,
    /// A contiguous range of each topic for each member, in the order of the members.
    Range,
    /// Like sticky, but prefers members in a replica's rack if balance is unaffected.
    RackAware,
}

impl Assignor {
    pub const ALL: [Assignor; 3] = [Assignor::Sticky, Assignor::Range, Assignor::RackAware];

    pub fn name(self) -> &'static str {
        match self {
            Assignor::Sticky => "sticky",
            Assignor::Range => "range",
            Assignor::RackAware => "rack-aware",
        }
    }

    pub fn parse(name: &str) -> Option<Assignor> {
        Assignor::ALL
            .into_iter()
            .find(|assignor| assignor.name() == name)
    }
}

/// The input of an assignor.
pub struct AssignorInput<'a> {
    /// The group's members, sorted by ID so that the order is stable.
    pub members: Vec<MemberSpec>,
    pub topics: Vec<TopicSpec<'a>>,
    /// The current owner of each partition, or [`NONE`].
    pub held: Vec<u32>,
}

/// One member's subscription and rack.
pub struct MemberSpec {
    /// Topic indexes, sorted and without duplicates.
    pub topics: std::rc::Rc<[u32]>,
    pub rack: Option<Rack>,
}

/// One topic in an assignor's input.
pub struct TopicSpec<'a> {
    /// Racks of each partition's replicas, the preferred leader's first.
    pub racks: &'a [Box<[Rack]>],
    /// The index of the topic's first partition in the numbering across all topics.
    pub base: u32,
}

impl TopicSpec<'_> {
    fn partitions(&self) -> std::ops::Range<u32> {
        self.base..self.base + self.racks.len() as u32
    }
}

impl AssignorInput<'_> {
    /// The topic of each partition.
    fn topic_of(&self) -> Vec<u32> {
        let mut topic_of = vec![0; self.held.len()];
        for (number, topic) in self.topics.iter().enumerate() {
            for partition in topic.partitions() {
                topic_of[partition as usize] = number as u32;
            }
        }
        topic_of
    }

    /// Returns each topic's subscribers, in order.
    fn subscribers(&self) -> Vec<Vec<u32>> {
        let mut subscribers = vec![Vec::new(); self.topics.len()];
        for (member, spec) in self.members.iter().enumerate() {
            for topic in spec.topics.iter() {
                subscribers[*topic as usize].push(member as u32);
            }
        }
        subscribers
    }

    /// Scores a member's locality to a partition: 2 if the member is in the preferred leader's
    /// rack, 1 if it is in another replica's rack.
    fn locality(&self, topic: u32, partition: u32, member: u32) -> u8 {
        let Some(rack) = self.members[member as usize].rack else {
            return 0;
        };
        let topic = &self.topics[topic as usize];
        let racks = &topic.racks[(partition - topic.base) as usize];
        match racks.iter().position(|other| *other == rack) {
            Some(0) => 2,
            Some(_) => 1,
            None => 0,
        }
    }
}

/// Returns each partition's target owner, or [`NONE`] if it has no subscriber.
pub fn assign(assignor: Assignor, input: &AssignorInput<'_>) -> Vec<u32> {
    match assignor {
        Assignor::Sticky => sticky::assign(input),
        Assignor::Range => range::assign(input),
        Assignor::RackAware => rack::assign(input),
    }
}
