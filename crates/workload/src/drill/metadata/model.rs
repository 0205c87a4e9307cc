//! A model of possible topic states, used to validate responses.
//!
//! Changes and requests have start and end times on a logical clock. An acknowledged change is in
//! effect after its end. A change with an unknown outcome may take effect at any time after its
//! start. A response is valid if it was true at some time during its request.

use std::collections::BTreeMap;

use timberline_client::TopicId;

/// A logical timestamp.
pub(super) type Moment = u64;

/// A requested change to a topic.
#[derive(Clone, Copy, Debug)]
struct Change {
    begun: Moment,
    /// The acknowledgement time, or `None` if the outcome is unknown.
    done: Option<Moment>,
}

impl Change {
    /// Whether the change had definitely taken effect by `at`.
    fn surely(&self, at: Moment) -> bool {
        self.done.is_some_and(|done| done <= at)
    }

    /// Whether the change may have taken effect by `at`.
    fn maybe(&self, at: Moment) -> bool {
        self.begun <= at
    }
}

/// One incarnation of a topic, from creation to deletion.
#[derive(Clone, Debug)]
struct Incarnation {
    id: Option<TopicId>,
    created: Change,
    deleted: Option<Change>,
    /// Successive partition counts, in increasing order.
    totals: Vec<(i64, Change)>,
    /// Successive values of `retention.ms`.
    retentions: Vec<(i64, Change)>,
}

/// Identifies a pending change.
#[derive(Clone, Debug)]
pub(super) struct Ticket {
    topic: String,
    life: usize,
    what: What,
}

#[derive(Clone, Copy, Debug)]
enum What {
    Created,
    Grown(usize),
    Configured(usize),
    Deleted,
}

/// The topic state that a response reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReportedTopic {
    pub(super) id: Option<TopicId>,
    pub(super) partitions: Option<i64>,
    pub(super) retention_ms: Option<i64>,
}

/// The history of all topics, including deleted topics.
#[derive(Debug, Default)]
pub(super) struct Model {
    clock: Moment,
    topics: BTreeMap<String, Vec<Incarnation>>,
}

impl Model {
    /// Advances the logical clock and returns its value.
    pub(super) fn now(&mut self) -> Moment {
        self.clock += 1;
        self.clock
    }

    /// Records the start of a request to create a topic.
    pub(super) fn create(&mut self, topic: &str, partitions: i64, retention_ms: i64) -> Ticket {
        let created = self.begin();
        let lives = self.topics.entry(topic.to_owned()).or_default();
        lives.push(Incarnation {
            id: None,
            created,
            deleted: None,
            totals: vec![(partitions, created)],
            retentions: vec![(retention_ms, created)],
        });
        Ticket {
            topic: topic.to_owned(),
            life: lives.len() - 1,
            what: What::Created,
        }
    }

    /// Records the start of a request to grow a topic to `total` partitions.
    pub(super) fn grow(&mut self, topic: &str, total: i64) -> Option<Ticket> {
        self.change(topic, |life, change| {
            life.totals.push((total, change));
            What::Grown(life.totals.len() - 1)
        })
    }

    /// Records the start of a request to change a topic's `retention.ms`.
    pub(super) fn configure(&mut self, topic: &str, retention_ms: i64) -> Option<Ticket> {
        self.change(topic, |life, change| {
            life.retentions.push((retention_ms, change));
            What::Configured(life.retentions.len() - 1)
        })
    }

    /// Records the start of a request to delete a topic.
    pub(super) fn delete(&mut self, topic: &str) -> Option<Ticket> {
        self.change(topic, |life, change| {
            life.deleted = Some(change);
            What::Deleted
        })
    }

    /// Records that a change was acknowledged. For a creation, `id` is the new topic ID.
    pub(super) fn acknowledged(&mut self, ticket: &Ticket, id: Option<TopicId>) {
        let now = self.now();
        let lives = self.topics.get_mut(&ticket.topic);
        let Some(life) = lives.and_then(|lives| lives.get_mut(ticket.life)) else {
            return;
        };
        let change = match ticket.what {
            What::Created => {
                life.id = id;
                // The initial settings take effect with the creation.
                life.totals[0].1.done = Some(now);
                life.retentions[0].1.done = Some(now);
                Some(&mut life.created)
            }
            What::Grown(at) => life.totals.get_mut(at).map(|(_, change)| change),
            What::Configured(at) => life.retentions.get_mut(at).map(|(_, change)| change),
            What::Deleted => life.deleted.as_mut(),
        };
        if let Some(change) = change {
            change.done = Some(now);
        }
    }

    /// Returns the names of all topics, including deleted ones.
    pub(super) fn names(&self) -> Vec<String> {
        self.topics.keys().cloned().collect()
    }

    /// Names of existing topics that are not being deleted.
    pub(super) fn living(&self) -> Vec<String> {
        let living = self.topics.iter().filter(|(_, lives)| {
            let last = lives.last();
            last.is_some_and(|life| life.deleted.is_none())
        });
        living.map(|(name, _)| name.clone()).collect()
    }

    /// Validates a response stating that the topic does not exist, given the request's start time.
    ///
    /// # Errors
    /// Describes how the response contradicts the model.
    pub(super) fn denied(&mut self, topic: &str, asked: Moment) -> Result<(), String> {
        let answered = self.now();
        let there = |life: &&Incarnation| {
            let deleted = life.deleted;
            life.created.surely(asked) && !deleted.is_some_and(|change| change.maybe(answered))
        };
        match self.lives(topic).iter().find(there) {
            Some(_) => Err(format!("{topic} exists but was reported as missing")),
            None => Ok(()),
        }
    }

    /// Validates a response stating that the topic exists, including the reported details.
    ///
    /// # Errors
    /// Describes how the response contradicts the model.
    pub(super) fn there(
        &mut self,
        topic: &str,
        reported: ReportedTopic,
        asked: Moment,
    ) -> Result<(), String> {
        let answered = self.now();
        let lives = self.lives(topic).iter().filter(|life| {
            let deleted = life.deleted;
            let known = life.id.is_none() || reported.id.is_none() || life.id == reported.id;
            known && life.created.maybe(answered) && !deleted.is_some_and(|one| one.surely(asked))
        });
        let mut wrong = match self.topics.contains_key(topic) {
            true => format!("{topic} was deleted but was reported to exist"),
            false => format!("{topic} was never created but was reported to exist"),
        };
        for life in lives {
            let values = [
                ("partitions", &life.totals, reported.partitions),
                ("retention.ms", &life.retentions, reported.retention_ms),
            ];
            let untrue = values.into_iter().find_map(|(what, values, reported)| {
                let reported =
                    reported.filter(|reported| !may_be(values, *reported, asked, answered))?;
                let least = least(values, asked);
                Some(format!(
                    "{topic} has {what} {least} or a later value, but {reported} was reported"
                ))
            });
            match untrue {
                Some(untrue) => wrong = untrue,
                None => return Ok(()),
            }
        }
        Err(wrong)
    }

    fn begin(&mut self) -> Change {
        Change {
            begun: self.now(),
            done: None,
        }
    }

    fn change(
        &mut self,
        topic: &str,
        make: impl FnOnce(&mut Incarnation, Change) -> What,
    ) -> Option<Ticket> {
        let change = self.begin();
        let lives = self.topics.get_mut(topic)?;
        let at = lives.len().checked_sub(1)?;
        Some(Ticket {
            topic: topic.to_owned(),
            life: at,
            what: make(&mut lives[at], change),
        })
    }

    fn lives(&self, topic: &str) -> &[Incarnation] {
        self.topics.get(topic).map_or(&[], Vec::as_slice)
    }
}

/// The latest value that had definitely taken effect when the request started.
fn least(values: &[(i64, Change)], asked: Moment) -> i64 {
    let mut sure = values.iter().rev().filter(|(_, one)| one.surely(asked));
    sure.next()
        .or(values.first())
        .map_or(0, |(value, _)| *value)
}

/// Whether the reported value could have been current at some point between the request and the
/// response.
fn may_be(values: &[(i64, Change)], reported: i64, asked: Moment, answered: Moment) -> bool {
    values.iter().enumerate().any(|(at, (value, change))| {
        let mut later = values[at + 1..].iter();
        // A change with an unknown outcome may take effect after later changes.
        let replaced = change.done.is_some() && later.any(|(_, later)| later.surely(asked));
        *value == reported && change.maybe(answered) && !replaced
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: TopicId = TopicId([1; 16]);
    const OTHER: TopicId = TopicId([2; 16]);

    fn partitions(total: i64) -> ReportedTopic {
        ReportedTopic {
            partitions: Some(total),
            ..ReportedTopic::default()
        }
    }

    fn retention(ms: i64) -> ReportedTopic {
        ReportedTopic {
            retention_ms: Some(ms),
            ..ReportedTopic::default()
        }
    }

    fn with_topic() -> Model {
        let mut model = Model::default();
        let ticket = model.create("a", 2, 10);
        model.acknowledged(&ticket, Some(ID));
        model
    }

    #[test]
    fn a_topic_whose_creation_was_acknowledged_is_never_denied() {
        let mut model = Model::default();
        let before = model.now();
        let ticket = model.create("a", 2, 10);
        let during = model.now();
        assert_eq!(model.denied("a", during), Ok(()));
        assert_eq!(model.there("a", partitions(2), before), Ok(()));
        model.acknowledged(&ticket, Some(ID));
        // The request started before the topic's creation was acknowledged.
        assert_eq!(model.denied("a", during), Ok(()));
        let after = model.now();
        assert!(model.denied("a", after).is_err());
        assert!(model.there("b", ReportedTopic::default(), after).is_err());
    }

    #[test]
    fn a_deleted_topic_does_not_come_back() {
        let mut model = with_topic();
        let before = model.now();
        let ticket = model.delete("a").unwrap();
        let during = model.now();
        assert_eq!(model.denied("a", before), Ok(()));
        assert_eq!(model.there("a", partitions(2), during), Ok(()));
        model.acknowledged(&ticket, None);
        assert_eq!(model.there("a", partitions(2), during), Ok(()));
        let after = model.now();
        assert!(model.there("a", partitions(2), after).is_err());
        assert_eq!(model.denied("a", after), Ok(()));
    }

    #[test]
    fn one_that_is_made_again_is_another() {
        let mut model = with_topic();
        let ticket = model.delete("a").unwrap();
        model.acknowledged(&ticket, None);
        let ticket = model.create("a", 1, 10);
        model.acknowledged(&ticket, Some(OTHER));
        let now = model.now();
        assert!(model.denied("a", now).is_err());
        assert_eq!(model.there("a", partitions(1), now), Ok(()));
        let old = ReportedTopic {
            id: Some(ID),
            ..ReportedTopic::default()
        };
        assert!(model.there("a", old, now).is_err());
    }

    #[test]
    fn partitions_never_become_fewer() {
        let mut model = with_topic();
        let ticket = model.grow("a", 5).unwrap();
        let during = model.now();
        assert_eq!(model.there("a", partitions(2), during), Ok(()));
        assert_eq!(model.there("a", partitions(5), during), Ok(()));
        assert!(model.there("a", partitions(3), during).is_err());
        model.acknowledged(&ticket, None);
        assert_eq!(model.there("a", partitions(2), during), Ok(()));
        let after = model.now();
        assert!(model.there("a", partitions(2), after).is_err());
    }

    #[test]
    fn a_configuration_is_never_an_older_one_unless_its_outcome_is_unknown() {
        let mut model = with_topic();
        let first = model.configure("a", 20).unwrap();
        model.acknowledged(&first, None);
        let now = model.now();
        assert!(model.there("a", retention(10), now).is_err());
        assert_eq!(model.there("a", retention(20), now), Ok(()));
        let _unknown = model.configure("a", 30).unwrap();
        let third = model.configure("a", 40).unwrap();
        model.acknowledged(&third, None);
        let now = model.now();
        assert!(model.there("a", retention(20), now).is_err());
        assert_eq!(model.there("a", retention(30), now), Ok(()));
        assert_eq!(model.there("a", retention(40), now), Ok(()));
    }

    #[test]
    fn change_with_unknown_outcome_allows_either_state() {
        let mut model = Model::default();
        model.create("a", 2, 10);
        let later = model.now();
        assert_eq!(model.denied("a", later), Ok(()));
        assert_eq!(model.there("a", partitions(2), later), Ok(()));
    }
}
