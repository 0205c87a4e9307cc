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
    fn definitely_applied(&self, at: Moment) -> bool {
        self.done.is_some_and(|done| done <= at)
    }

    /// Whether the change may have taken effect by `at`.
    fn possibly_applied(&self, at: Moment) -> bool {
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
    incarnation: usize,
    kind: ChangeKind,
}

#[derive(Clone, Copy, Debug)]
enum ChangeKind {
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
        let incarnations = self.topics.entry(topic.to_owned()).or_default();
        incarnations.push(Incarnation {
            id: None,
            created,
            deleted: None,
            totals: vec![(partitions, created)],
            retentions: vec![(retention_ms, created)],
        });
        Ticket {
            topic: topic.to_owned(),
            incarnation: incarnations.len() - 1,
            kind: ChangeKind::Created,
        }
    }

    /// Records the start of a request to grow a topic to `total` partitions.
    pub(super) fn grow(&mut self, topic: &str, total: i64) -> Option<Ticket> {
        self.change(topic, |incarnation, change| {
            incarnation.totals.push((total, change));
            ChangeKind::Grown(incarnation.totals.len() - 1)
        })
    }

    /// Records the start of a request to change a topic's `retention.ms`.
    pub(super) fn configure(&mut self, topic: &str, retention_ms: i64) -> Option<Ticket> {
        self.change(topic, |incarnation, change| {
            incarnation.retentions.push((retention_ms, change));
            ChangeKind::Configured(incarnation.retentions.len() - 1)
        })
    }

    /// Records the start of a request to delete a topic.
    pub(super) fn delete(&mut self, topic: &str) -> Option<Ticket> {
        self.change(topic, |incarnation, change| {
            incarnation.deleted = Some(change);
            ChangeKind::Deleted
        })
    }

    /// Records that a change was acknowledged. For a creation, `id` is the new topic ID.
    pub(super) fn acknowledged(&mut self, ticket: &Ticket, id: Option<TopicId>) {
        let now = self.now();
        let incarnations = self.topics.get_mut(&ticket.topic);
        let Some(incarnation) =
            incarnations.and_then(|incarnations| incarnations.get_mut(ticket.incarnation))
        else {
            return;
        };
        let change = match ticket.kind {
            ChangeKind::Created => {
                incarnation.id = id;
                // The initial settings take effect with the creation.
                incarnation.totals[0].1.done = Some(now);
                incarnation.retentions[0].1.done = Some(now);
                Some(&mut incarnation.created)
            }
            ChangeKind::Grown(at) => incarnation.totals.get_mut(at).map(|(_, change)| change),
            ChangeKind::Configured(at) => {
                incarnation.retentions.get_mut(at).map(|(_, change)| change)
            }
            ChangeKind::Deleted => incarnation.deleted.as_mut(),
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
    pub(super) fn existing(&self) -> Vec<String> {
        let living = self.topics.iter().filter(|(_, incarnations)| {
            let last = incarnations.last();
            last.is_some_and(|incarnation| incarnation.deleted.is_none())
        });
        living.map(|(name, _)| name.clone()).collect()
    }

    /// Validates a response stating that the topic does not exist, given the request's start time.
    ///
    /// # Errors
    /// Describes how the response contradicts the model.
    pub(super) fn check_missing(
        &mut self,
        topic: &str,
        requested_at: Moment,
    ) -> Result<(), String> {
        let responded_at = self.now();
        let exists = |incarnation: &&Incarnation| {
            let deleted = incarnation.deleted;
            incarnation.created.definitely_applied(requested_at)
                && !deleted.is_some_and(|change| change.possibly_applied(responded_at))
        };
        match self.incarnations(topic).iter().find(exists) {
            Some(_) => Err(format!("{topic} exists but was reported as missing")),
            None => Ok(()),
        }
    }

    /// Validates a response stating that the topic exists, including the reported details.
    ///
    /// # Errors
    /// Describes how the response contradicts the model.
    pub(super) fn check_exists(
        &mut self,
        topic: &str,
        reported: ReportedTopic,
        requested_at: Moment,
    ) -> Result<(), String> {
        let responded_at = self.now();
        let incarnations = self.incarnations(topic).iter().filter(|incarnation| {
            let deleted = incarnation.deleted;
            let known =
                incarnation.id.is_none() || reported.id.is_none() || incarnation.id == reported.id;
            known
                && incarnation.created.possibly_applied(responded_at)
                && !deleted.is_some_and(|change| change.definitely_applied(requested_at))
        });
        let mut wrong = match self.topics.contains_key(topic) {
            true => format!("{topic} was deleted but was reported to exist"),
            false => format!("{topic} was never created but was reported to exist"),
        };
        for incarnation in incarnations {
            let values = [
                ("partitions", &incarnation.totals, reported.partitions),
                (
                    "retention.ms",
                    &incarnation.retentions,
                    reported.retention_ms,
                ),
            ];
            let incorrect = values.into_iter().find_map(|(kind, values, reported)| {
                let reported = reported.filter(|reported| {
                    !is_possible(values, *reported, requested_at, responded_at)
                })?;
                let confirmed = last_confirmed(values, requested_at);
                Some(format!(
                    "{topic} has {kind} {confirmed} or a later value, but {reported} was reported"
                ))
            });
            match incorrect {
                Some(incorrect) => wrong = incorrect,
                None => return Ok(()),
            }
        }
        Err(wrong)
    }

    /// Validates a response that may be stale: it must have been true at some time.
    ///
    /// # Errors
    /// Describes how the response contradicts the model.
    pub(super) fn check_has_existed(
        &mut self,
        topic: &str,
        reported: ReportedTopic,
    ) -> Result<(), String> {
        self.check_exists(topic, reported, 0)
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
        make: impl FnOnce(&mut Incarnation, Change) -> ChangeKind,
    ) -> Option<Ticket> {
        let change = self.begin();
        let incarnations = self.topics.get_mut(topic)?;
        let at = incarnations.len().checked_sub(1)?;
        Some(Ticket {
            topic: topic.to_owned(),
            incarnation: at,
            kind: make(&mut incarnations[at], change),
        })
    }

    fn incarnations(&self, topic: &str) -> &[Incarnation] {
        self.topics.get(topic).map_or(&[], Vec::as_slice)
    }
}

/// The latest value that had definitely taken effect when the request started.
fn last_confirmed(values: &[(i64, Change)], requested_at: Moment) -> i64 {
    let mut sure = values
        .iter()
        .rev()
        .filter(|(_, change)| change.definitely_applied(requested_at));
    sure.next()
        .or(values.first())
        .map_or(0, |(value, _)| *value)
}

/// Whether the reported value could have been current at some point between the request and the
/// response.
fn is_possible(
    values: &[(i64, Change)],
    reported: i64,
    requested_at: Moment,
    responded_at: Moment,
) -> bool {
    values.iter().enumerate().any(|(at, (value, change))| {
        let mut later = values[at + 1..].iter();
        // A change with an unknown outcome may take effect after later changes.
        let replaced =
            change.done.is_some() && later.any(|(_, later)| later.definitely_applied(requested_at));
        *value == reported && change.possibly_applied(responded_at) && !replaced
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
    fn created_topic_must_not_be_reported_missing() {
        let mut model = Model::default();
        let before = model.now();
        let ticket = model.create("a", 2, 10);
        let during = model.now();
        assert_eq!(model.check_missing("a", during), Ok(()));
        assert_eq!(model.check_exists("a", partitions(2), before), Ok(()));
        model.acknowledged(&ticket, Some(ID));
        // The request started before the topic's creation was acknowledged.
        assert_eq!(model.check_missing("a", during), Ok(()));
        let after = model.now();
        assert!(model.check_missing("a", after).is_err());
        assert!(
            model
                .check_exists("b", ReportedTopic::default(), after)
                .is_err()
        );
    }

    #[test]
    fn a_deleted_topic_does_not_come_back() {
        let mut model = with_topic();
        let before = model.now();
        let ticket = model.delete("a").unwrap();
        let during = model.now();
        assert_eq!(model.check_missing("a", before), Ok(()));
        assert_eq!(model.check_exists("a", partitions(2), during), Ok(()));
        model.acknowledged(&ticket, None);
        assert_eq!(model.check_exists("a", partitions(2), during), Ok(()));
        let after = model.now();
        assert!(model.check_exists("a", partitions(2), after).is_err());
        assert_eq!(model.check_missing("a", after), Ok(()));
    }

    #[test]
    fn recreated_topic_is_a_new_incarnation() {
        let mut model = with_topic();
        let ticket = model.delete("a").unwrap();
        model.acknowledged(&ticket, None);
        let ticket = model.create("a", 1, 10);
        model.acknowledged(&ticket, Some(OTHER));
        let now = model.now();
        assert!(model.check_missing("a", now).is_err());
        assert_eq!(model.check_exists("a", partitions(1), now), Ok(()));
        let old = ReportedTopic {
            id: Some(ID),
            ..ReportedTopic::default()
        };
        assert!(model.check_exists("a", old, now).is_err());
    }

    #[test]
    fn stale_response_must_have_been_true() {
        let mut model = with_topic();
        let ticket = model.delete("a").unwrap();
        model.acknowledged(&ticket, None);
        model.create("a", 1, 10);
        let now = model.now();
        assert!(model.check_exists("a", partitions(2), now).is_err());
        assert_eq!(model.check_has_existed("a", partitions(2)), Ok(()));
        assert!(model.check_has_existed("a", partitions(3)).is_err());
        assert!(model.check_has_existed("b", partitions(2)).is_err());
    }

    #[test]
    fn partition_count_never_decreases() {
        let mut model = with_topic();
        let ticket = model.grow("a", 5).unwrap();
        let during = model.now();
        assert_eq!(model.check_exists("a", partitions(2), during), Ok(()));
        assert_eq!(model.check_exists("a", partitions(5), during), Ok(()));
        assert!(model.check_exists("a", partitions(3), during).is_err());
        model.acknowledged(&ticket, None);
        assert_eq!(model.check_exists("a", partitions(2), during), Ok(()));
        let after = model.now();
        assert!(model.check_exists("a", partitions(2), after).is_err());
    }

    #[test]
    fn stale_configuration_is_invalid_unless_the_outcome_is_unknown() {
        let mut model = with_topic();
        let first = model.configure("a", 20).unwrap();
        model.acknowledged(&first, None);
        let now = model.now();
        assert!(model.check_exists("a", retention(10), now).is_err());
        assert_eq!(model.check_exists("a", retention(20), now), Ok(()));
        let _unknown = model.configure("a", 30).unwrap();
        let third = model.configure("a", 40).unwrap();
        model.acknowledged(&third, None);
        let now = model.now();
        assert!(model.check_exists("a", retention(20), now).is_err());
        assert_eq!(model.check_exists("a", retention(30), now), Ok(()));
        assert_eq!(model.check_exists("a", retention(40), now), Ok(()));
    }

    #[test]
    fn change_with_unknown_outcome_allows_either_state() {
        let mut model = Model::default();
        model.create("a", 2, 10);
        let later = model.now();
        assert_eq!(model.check_missing("a", later), Ok(()));
        assert_eq!(model.check_exists("a", partitions(2), later), Ok(()));
    }
}
