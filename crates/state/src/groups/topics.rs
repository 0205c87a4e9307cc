//! The cluster's topics as groups need them: a view of one revision of the metadata.

use std::collections::HashMap;
use std::sync::Arc;

use super::parts::TopicId;

/// A numeric rack ID, valid within one view of the cluster's topics.
pub type Rack = u16;

/// One topic.
#[derive(Clone, Debug)]
pub struct TopicView {
    pub id: TopicId,
    pub name: Arc<str>,
    /// Internal topics cannot be subscribed to.
    pub internal: bool,
    /// A delay topic or a default dead-letter topic can be subscribed to only by its name.
    pub is_hidden: bool,
    /// The racks of each partition's replicas, starting with the preferred leader's rack. Brokers
    /// without a rack are omitted.
    pub racks: Vec<Box<[Rack]>>,
}

impl TopicView {
    pub fn partitions(&self) -> usize {
        self.racks.len()
    }
}

/// All topics at one revision.
#[derive(Clone, Debug, Default)]
pub struct Topics {
    /// The metadata revision.
    pub revision: u64,
    by_id: HashMap<TopicId, TopicView>,
    by_name: HashMap<Arc<str>, TopicId>,
    racks: HashMap<Arc<str>, Rack>,
}

impl Topics {
    pub fn new(revision: u64) -> Topics {
        Topics {
            revision,
            ..Topics::default()
        }
    }

    /// Returns a rack's numeric ID. Racks beyond the first 65,535 share one ID.
    pub fn rack(&mut self, name: &str) -> Rack {
        if let Some(rack) = self.racks.get(name) {
            return *rack;
        }
        let rack = Rack::try_from(self.racks.len()).unwrap_or(Rack::MAX);
        self.racks.insert(name.into(), rack);
        rack
    }

    /// Returns a rack's numeric ID, if the rack has a broker.
    pub fn known_rack(&self, name: &str) -> Option<Rack> {
        self.racks.get(name).copied()
    }

    pub fn insert(&mut self, topic: TopicView) {
        self.by_name.insert(Arc::clone(&topic.name), topic.id);
        self.by_id.insert(topic.id, topic);
    }

    /// Whether the two views are equivalent for groups.
    pub fn same(&self, other: &Topics) -> bool {
        self.racks == other.racks
            && self.by_id.len() == other.by_id.len()
            && self.by_id.iter().all(|(id, topic)| {
                let other = other.by_id.get(id);
                other.is_some_and(|other| {
                    topic.racks == other.racks && topic.is_hidden == other.is_hidden
                })
            })
    }

    pub fn get(&self, id: TopicId) -> Option<&TopicView> {
        self.by_id.get(&id)
    }

    pub fn named(&self, name: &str) -> Option<&TopicView> {
        self.by_id.get(self.by_name.get(name)?)
    }

    /// All topics, in arbitrary order.
    pub fn all(&self) -> impl Iterator<Item = &TopicView> {
        self.by_id.values()
    }
}
