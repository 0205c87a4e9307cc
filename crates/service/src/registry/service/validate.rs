//! Checks that records name a schema of their subject, and optionally that they match it.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use timberline_base::api_errors;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::{detail, v1};
use timberline_record::{Batch, Limits};
use timberline_registry::State;
use timberline_replication::partition::{Partition, TopicHandle};
use timberline_schema::{Envelope, Part, Schema, SchemaId, excerpt};
use timberline_state::topic::schemas::{SchemaSettings, Strategy, Validation};
use timberline_storage::{ReplicaId, SequenceCheck};

use super::Registry;
use super::decode::part_of;

/// How long a producer has to resend a batch that could not be validated.
const RESEND_TIMEOUT: Duration = Duration::from_secs(30);
const UNDECIDED_MAX: usize = 100_000;

/// The sequence of each producer's batch that must be resent, by replica, producer ID and epoch.
/// The shard has not seen that batch, so it could let later ones overtake it (ADR 0031).
pub(super) type Undecided = HashMap<(ReplicaId, i64, i16), (i32, Instant)>;

enum Records {
    Batch(Batch),
    Separate(Vec<v1::ProduceRecord>),
}

struct Job {
    topic: String,
    settings: SchemaSettings,
    records: Records,
}

/// Checks the keys or the values of a job.
struct Checker<'a> {
    job: &'a Job,
    state: &'a State,
    part: Part,
    level: Validation,
    /// The previous record's schema, if it had to be parsed, and its record name.
    last: Option<(SchemaId, Option<Arc<Schema>>, String)>,
}

impl Registry {
    /// # Errors
    /// `INVALID_ARGUMENT` with the record's index, or `NO_LEADER` if the registry is unavailable.
    pub(crate) async fn validate_batch(
        &self,
        topic: &TopicHandle,
        partition: &Partition,
        batch: &Batch,
    ) -> Result<(), ApiError> {
        let header = batch.header();
        let key = (partition.replica, header.producer_id, header.producer_epoch);
        let is_recent = |(_, at): &(i32, Instant)| at.elapsed() < RESEND_TIMEOUT;
        let awaited = self
            .undecided
            .lock()
            .get(&key)
            .copied()
            .filter(is_recent)
            .map(|(sequence, _)| sequence);
        if awaited.is_some_and(|sequence| sequence < header.base_sequence) {
            return Err(ApiError::new(
                Reason::NoLeader,
                "an earlier batch could not be validated, and must be sent again first",
            ));
        }
        let mut result = self.validate(topic, Records::Batch(batch.clone())).await;
        if result.is_err() && header.producer().is_some() {
            // A batch that was valid when it was stored is acknowledged again.
            let (log, header) = (Arc::clone(&partition.log), *header);
            if let Ok(SequenceCheck::Duplicate { .. }) =
                timberline_runtime::spawn_blocking(move || log.check_producer(&header)).await
            {
                result = Ok(());
            }
        }
        let mut undecided = self.undecided.lock();
        if header.producer().is_some()
            && result
                .as_ref()
                .is_err_and(|error| error.reason == Some(Reason::NoLeader))
        {
            undecided.retain(|_, entry| is_recent(entry));
            if undecided.len() < UNDECIDED_MAX {
                undecided.insert(key, (header.base_sequence, Instant::now()));
            }
        } else if awaited == Some(header.base_sequence) {
            undecided.remove(&key);
        }
        result
    }

    /// # Errors
    /// As [`Registry::validate_batch`].
    pub(crate) async fn validate_records(
        &self,
        topic: &TopicHandle,
        records: &[v1::ProduceRecord],
    ) -> Result<(), ApiError> {
        self.validate(topic, Records::Separate(records.to_vec()))
            .await
    }

    async fn validate(&self, topic: &TopicHandle, records: Records) -> Result<(), ApiError> {
        let job = Arc::new(Job {
            topic: topic.name.clone(),
            settings: topic.config.load().schemas,
            records,
        });
        if let Ok(Ok(())) = self.run_job(&job).await {
            return Ok(());
        }
        // Waiting again would also delay the connection's batches for other topics.
        if self.is_unavailable.load(Ordering::Relaxed) {
            return Err(ApiError::new(
                Reason::NoLeader,
                "the schema registry is unavailable",
            ));
        }
        // The schema may be newer than this broker's view.
        Box::pin(self.catch_up()).await?;
        self.setup()
            .usable
            .map_err(|error| ApiError::new(Reason::NoLeader, error.message))?;
        let result = self.run_job(&job).await?;
        self.rejected_batches
            .fetch_add(result.is_err().into(), Ordering::Relaxed);
        // Not every client shows the reason.
        if let Err(error) = &result
            && let Some(suppressed) = self.rejection_log.due(topic.id)
        {
            tracing::warn!(
                topic = topic.name,
                why = error.message,
                suppressed,
                "rejected a batch"
            );
        }
        result
    }

    /// The outer error means that the job could not run.
    async fn run_job(&self, job: &Arc<Job>) -> Result<Result<(), ApiError>, ApiError> {
        if job.needs_schema(job.settings.key.max(job.settings.value)) {
            let job = Arc::clone(job);
            return self
                .compute(&self.validation_workers, move |view| job.run(&view.state))
                .await;
        }
        let view = self.view.read().await;
        view.check_complete(self.topic_id())
            .map(|()| job.run(&view.state))
    }
}

impl Job {
    fn needs_schema(&self, level: Validation) -> bool {
        level == Validation::Content || self.settings.strategy != Strategy::Topic
    }

    fn run(&self, state: &State) -> Result<(), ApiError> {
        let levels = [
            (Part::Key, self.settings.key),
            (Part::Value, self.settings.value),
        ]
        .into_iter();
        let levels = levels.filter(|(_, level)| *level > Validation::None);
        let mut checkers = Vec::from_iter(levels.map(|(part, level)| Checker {
            job: self,
            state,
            part,
            level,
            last: None,
        }));
        let invalid = |error| api_errors::from_record(&error);
        match &self.records {
            Records::Batch(batch) => (0..)
                .zip(batch.records(&Limits::stored()).map_err(invalid)?)
                .try_for_each(|(index, record)| {
                    let record = record.map_err(invalid)?;
                    checkers.iter_mut().try_for_each(|checker| {
                        checker.check(index, part_of(&record, checker.part))
                    })
                }),
            Records::Separate(records) => (0..).zip(records).try_for_each(|(index, record)| {
                checkers.iter_mut().try_for_each(|checker| {
                    let data = if checker.part == Part::Key {
                        &record.key
                    } else {
                        &record.value
                    };
                    let header = record
                        .headers
                        .iter()
                        .rfind(|header| header.key == checker.part.header());
                    checker.check(
                        index,
                        data.as_deref()
                            .zip(Some(header.and_then(|header| header.value.as_deref()))),
                    )
                })
            }),
        }
    }
}

impl Checker<'_> {
    /// A null passes.
    fn check(&mut self, index: i32, data: Option<(&[u8], Option<&[u8]>)>) -> Result<(), ApiError> {
        data.map_or(Ok(()), |(data, header)| self.check_data(data, header)).map_err(|reason| {
            let part = self.part.name();
            let message = format!("the {part} of record {index} of the batch violates schema.validation.{part}: {reason}");
            ApiError::invalid(part, message).with_detail(detail::MALFORMED, true).with_detail(detail::RECORD_INDEX, index)
        })
    }

    fn check_data(&mut self, data: &[u8], header: Option<&[u8]>) -> Result<(), String> {
        let envelope = Envelope::open(data, header).map_err(|error| error.to_string())?;
        let (id, strategy) = (envelope.id, self.job.settings.strategy);
        let (schema, checked_name) = match self.last.take() {
            Some((last, schema, name)) if last == id => (schema, Some(name)),
            _ => (self.schema(id)?, None),
        };
        let name = match schema.as_ref().filter(|_| strategy != Strategy::Topic) {
            Some(schema) => schema
                .record_name(&envelope)
                .map_err(|error| format!("schema {id}: {error}"))?,
            None => String::new(),
        };
        if checked_name.as_ref() != Some(&name) {
            let subject = match strategy {
                Strategy::Topic => format!("{}-{}", self.job.topic, self.part.name()),
                Strategy::Record => name.clone(),
                Strategy::TopicRecord => format!("{}-{name}", self.job.topic),
            };
            if !self
                .state
                .ids(id)
                .iter()
                .any(|id| self.state.is_registered(*id, &subject))
            {
                return Err(format!(
                    "schema {id} is not registered under the subject `{}`",
                    excerpt(&subject)
                ));
            }
        }
        if let Some(schema) = schema
            .as_ref()
            .filter(|_| self.level == Validation::Content)
        {
            schema
                .validate(&envelope)
                .map_err(|error| format!("it does not match schema {id}: {error}"))?;
        }
        self.last = Some((id, schema, name));
        Ok(())
    }

    fn schema(&self, id: SchemaId) -> Result<Option<Arc<Schema>>, String> {
        let number = *self
            .state
            .ids(id)
            .first()
            .ok_or_else(|| format!("schema {id} does not exist"))?;
        let parsed = self
            .job
            .needs_schema(self.level)
            .then(|| self.state.schema(number));
        parsed
            .transpose()
            .map_err(|error| format!("schema {id} cannot be used: {}", error.message))
    }
}
