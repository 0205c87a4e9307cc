//! Follows a queue's topics, so that every record in them belongs to the queue even if no worker has
//! fetched: partitions that are added, and topics that are created again, start at offset 0.

use timberline_proto::internal::{self as pb, share_record::Change};

use super::Editor;
use crate::groups::parts::TopicId;

/// Maximum number of names that a queue remembers.
const SUBSCRIBED_MAX: usize = 10_000;

impl Editor<'_> {
    /// Makes the remembered names agree with whether the queue has state for a topic.
    pub(super) fn remember(&mut self, topic: TopicId, name: &str) {
        if !self.remembers_topics || name.is_empty() {
            return;
        }
        let subscribed = &self.group.subscribed;
        match (self.group.reads(topic), subscribed.contains(name)) {
            (true, false) if subscribed.len() < SUBSCRIBED_MAX => {
                self.write(Change::Subscribed(name.to_owned()));
            }
            (false, true) => self.write(Change::Unsubscribed(name.to_owned())),
            _ => {}
        }
    }

    /// Starts the partitions that were created after the queue began to read a topic of this name.
    pub(super) fn start_new_partitions(&mut self, topic: TopicId, name: &str, count: i32) {
        let (first, original) = match self.group.original_partitions(topic) {
            Some(original) => (original, original),
            None if !self.group.reads(topic) && self.group.subscribed.contains(name) => (0, count),
            None => return,
        };
        for partition in first..count {
            if !self.group.partitions.contains_key(&(topic, partition))
                && self.check_room(1).is_ok()
            {
                self.write(Change::Header(pb::DeliveryHeader {
                    topic_id: topic.0.to_be_bytes().to_vec().into(),
                    partition,
                    topic_partitions: original,
                    ..pb::DeliveryHeader::default()
                }));
            }
        }
    }

    /// Applies changes of the cluster's topics.
    pub(super) fn follow_topics(&mut self) {
        let topics = self.topics;
        let seen = (topics.revision, self.remembers_topics);
        if self.group.followed.replace(seen) == Some(seen) {
            return;
        }
        let read = self.group.topics().filter_map(|id| topics.get(id));
        let named = (self.group.subscribed.iter()).filter_map(|name| topics.named(name));
        for topic in read.chain(named).collect::<Vec<_>>() {
            self.start_new_partitions(topic.id, &topic.name, topic.partitions() as i32);
            if self.group.reads(topic.id) {
                self.remember(topic.id, &topic.name);
            }
        }
    }
}
