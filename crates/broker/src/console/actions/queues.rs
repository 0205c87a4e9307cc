//! Retries, discards and redrives a queue's records, and redrives those of a consumer group.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::{Value, json};
use timberline_proto::error::ApiError;
use timberline_proto::v1;
use timberline_service::{Operation, Overview, Resource};
use timberline_state::queues::settings::DEAD_LETTER_TOPIC;
use xxhash_rust::xxh3::xxh3_64;

use super::command::Command;
use super::{Report, check_unchanged, count};
use crate::console::jobs::with_retry;
use crate::console::queues::describe;
use crate::console::topics::find_topic;

/// The preview of a redrive ends after this time, and the redrive covers only what it has seen.
const PREVIEW_TIME_MAX: Duration = Duration::from_secs(5);
const REDRIVE_TIME_MAX: Duration = Duration::from_secs(20);
/// Maximum number of dead letters that a preview lists.
const LISTED_MAX: usize = 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Alter {
    queue: String,
    topic: String,
    partition: i32,
    offset: i64,
    change: Change,
    #[serde(default)]
    force: bool,
    /// The queue's fingerprint, and the record's attempts.
    confirmed: Option<(Value, i32)>,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum Change {
    Retry,
    Discard,
    DeadLetter,
}

/// Changes with a queue's settings, and if one of its topics is created again.
async fn fingerprint(cluster: &Overview, id: &str) -> Result<Value, ApiError> {
    let queue = describe(cluster, id.to_owned()).await?;
    let table = cluster.table();
    let config = table.group_config(id);
    let names = queue
        .partitions
        .iter()
        .map(|at| &at.topic)
        .chain(&config.settings.dead_letter_topic);
    let topics =
        BTreeSet::from_iter(names.map(|name| table.topic_named(name).map(|topic| topic.id)));
    let text = format!("{topics:?}{:?}", BTreeSet::from_iter(&config.values));
    Ok(xxh3_64(text.as_bytes()).to_string().into())
}

fn no_dead_letter_topic() -> ApiError {
    ApiError::invalid("queue", "the queue's dead-letter topic does not exist")
}

pub(super) async fn alter(cluster: &Overview, form: Alter) -> Result<Report, ApiError> {
    let (action, subcommand, effect) = match form.change {
        Change::Retry => (
            v1::QueueRecordAction::Retry,
            "queue retry",
            "released for its next attempt",
        ),
        Change::Discard => (
            v1::QueueRecordAction::Discard,
            "queue discard",
            "finished without being processed",
        ),
        Change::DeadLetter => (
            v1::QueueRecordAction::DeadLetter,
            "queue discard",
            "marked for the dead-letter topic",
        ),
    };
    let (group_id, topic, partition) = (form.queue.clone(), form.topic.clone(), form.partition);
    let now = fingerprint(cluster, &group_id).await?;
    let request = v1::ListQueueRecordsRequest {
        group_id: group_id.clone(),
        topic: topic.clone(),
        partition,
        from_offset: form.offset,
        max_records: 1,
        ..Default::default()
    };
    let records = with_retry(|| cluster.call(request.clone())).await?.records;
    let record = records.iter().find(|record| record.offset == form.offset);
    if let Some((confirmed, attempts)) = &form.confirmed {
        // Attempts decrease only if the record has started over, as after a reset of the queue.
        let has_started_over = record.is_some_and(|record| record.attempts < *attempts);
        check_unchanged(
            confirmed,
            if has_started_over { &Value::Null } else { &now },
        )?;
        let request = v1::AlterQueueRecordsRequest {
            group_id,
            topic,
            partition,
            offsets: vec![form.offset],
            action: action.into(),
            force: form.force,
        };
        let results = cluster.call(request).await?.results;
        return match results.iter().find_map(|result| result.error.as_ref()) {
            Some(error) => Err(ApiError::from_item(error)),
            None => Ok(Report::of(format!("The record was {effect}."))),
        };
    }
    cluster.allow(Operation::Read, Resource::Group(&group_id))?;

    let config = cluster.table().group_config(&group_id);
    if form.change == Change::DeadLetter
        && config
            .settings
            .dead_letter_topic
            .as_ref()
            .is_some_and(|name| cluster.table().topic_named(name).is_none())
    {
        return Err(no_dead_letter_topic());
    }
    let Some(record) = record else {
        return Ok(Report::of(
            "The queue has no unfinished record at this offset.",
        ));
    };
    let (key, state) = (
        record.key.as_deref().map(timberline_json::key_text),
        record.state().as_str(),
    );
    if state == "locked" && !form.force || state == "dead" && form.change == Change::Retry {
        return Ok(Report::of(format!(
            "The record is {state} now. List the jobs again."
        )));
    }
    let warning = "The record's worker loses its lock, but may still be processing it.";
    Ok(Report {
        columns: &["offset", "key", "state", "attempts"],
        rows: vec![json!([record.offset, key, state, record.attempts])],
        warnings: Vec::from_iter(form.force.then(|| warning.to_owned())),
        command: Command::new(subcommand, &form.queue)
            .option("topic", [&form.topic])
            .option("partition", [partition])
            .option("offset", [form.offset])
            .flag("dead-letter", form.change == Change::DeadLetter)
            .flag("force", form.force)
            .line(),
        confirmed: json!([now, record.attempts]),
        ..Report::of(format!(
            "This record of {}/{partition} will be {effect}.",
            form.topic
        ))
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Redrive {
    queue: String,
    /// Whether `queue` names a consumer group.
    #[serde(default)]
    is_group: bool,
    key: Option<String>,
    reason: Option<String>,
    missing: Option<Missing>,
    /// The queue's fingerprint, the offset at which the preview ended in each partition, and the
    /// number of missing originals.
    confirmed: Option<(Value, Vec<i64>, i64)>,
}

/// What to do with a dead letter whose original is gone, other than to stop.
#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
enum Missing {
    Republish,
    Skip,
}

impl Redrive {
    fn noun(&self) -> &'static str {
        if self.is_group { "group" } else { "queue" }
    }

    /// Changes if the preview's offsets no longer apply.
    async fn fingerprint(
        &self,
        cluster: &Overview,
        dead_letter_topic: &str,
    ) -> Result<Value, ApiError> {
        match self.is_group {
            true => Ok(find_topic(cluster, dead_letter_topic)?
                .id
                .to_string()
                .into()),
            false => fingerprint(cluster, &self.queue).await,
        }
    }

    /// `None` if a queue's default topic does not exist yet.
    async fn dead_letter_topic(&self, cluster: &Overview) -> Result<Option<String>, ApiError> {
        let group_id = self.queue.clone();
        if self.is_group {
            let group = cluster
                .call(v1::DescribeGroupRequest {
                    group_id,
                    no_lag: true,
                })
                .await?;
            let topic = Some(group.dead_letter_topic).filter(|name| !name.is_empty());
            return topic
                .ok_or_else(timberline_proto::procedures::no_dead_letter_topic_of_group)
                .map(Some);
        }
        let settings = cluster
            .call(v1::DescribeQueueConfigRequest { group_id })
            .await?
            .entries;
        let setting = (settings.into_iter())
            .find(|entry| entry.key == DEAD_LETTER_TOPIC && !entry.value.is_empty());
        let setting = setting.ok_or_else(no_dead_letter_topic)?;
        let exists = setting.source() != v1::ConfigSource::Default
            || cluster.table().topic_named(&setting.value).is_some();
        Ok(exists.then_some(setting.value))
    }

    fn page(
        &self,
        partition: i32,
        from_offset: i64,
        end_offset: Option<i64>,
    ) -> v1::RedriveSelectionRequest {
        let missing = match self.missing {
            None => v1::MissingOriginal::Stop,
            Some(Missing::Republish) => v1::MissingOriginal::Republish,
            Some(Missing::Skip) => v1::MissingOriginal::Skip,
        };
        v1::RedriveSelectionRequest {
            redrive: Some(v1::RedriveQueueRequest {
                group_id: self.queue.clone(),
                partition,
                end_offset,
                missing: missing.into(),
            }),
            from_offset,

            key: self.key.clone().map(Into::into),
            reason: self.reason.clone().unwrap_or_default(),
            ..Default::default()
        }
    }

    async fn preview(
        &self,
        cluster: &Overview,
        dead_letter_topic: &str,
    ) -> Result<Report, ApiError> {
        let (topic, began) = (find_topic(cluster, dead_letter_topic)?, Instant::now());
        let (mut report, mut ends) = (Report::default(), vec![0; topic.partitions.len()]);
        let queue = self.fingerprint(cluster, dead_letter_topic).await?;
        let (mut matched, mut unknown_keys, mut missing) = (0, 0, 0);
        'partitions: for (partition, next) in (0..).zip(&mut ends) {
            let previewed = self.confirmed.as_ref();
            let mut end =
                previewed.map(|(_, ends, _)| ends.get(partition as usize).copied().unwrap_or(0));
            while end.is_none_or(|end| *next < end) {
                if began.elapsed() > previewed.map_or(PREVIEW_TIME_MAX, |_| REDRIVE_TIME_MAX) {
                    report.warnings.push(
                        "Not all dead letters were examined. The command covers them all."
                            .to_owned(),
                    );
                    break 'partitions;
                }
                let selection = self.page(partition, *next, end);
                let page = with_retry(|| cluster.predict_redrive(selection.clone())).await?;
                (*next, end) = (page.next_offset, Some(page.end_offset));
                matched += page.reopened + page.republished;
                missing += page.skipped + page.republished;
                unknown_keys += page.unknown_keys;
                for at in page.selected.iter().take(LISTED_MAX - report.rows.len()) {
                    let position = format!("{}/{} at {}", at.topic, at.partition, at.offset);
                    report.rows.push(json!([
                        position,
                        at.key.as_deref().map(timberline_json::key_text),
                        at.reason
                    ]));
                }
                if !page.stopped.is_empty() {
                    report
                        .errors
                        .push(format!("The redrive stops early: {}", page.stopped));
                    break;
                }
            }
        }
        if unknown_keys > 0 {
            report.warnings.push(format!(
                "Left out for lack of a key: {}.",
                count(unknown_keys, "dead letter")
            ));
        }
        if missing > 0 {
            let effect = match self.missing {
                Some(Missing::Republish) => "republished, for every group",
                _ => "skipped, and can never be redriven",
            };
            report.warnings.push(format!(
                "{} without an original will be {effect}.",
                count(missing, "dead letter")
            ));
        }
        report.summary = format!("{} will be redriven.", count(matched, "dead letter"));
        report.columns = &["record", "key", "reason"];
        report.command = Command::new(
            if self.is_group {
                "group redrive"
            } else {
                "queue redrive"
            },
            &self.queue,
        )
        .option("key", &self.key)
        .option("reason", &self.reason)
        .flag("republish", self.missing == Some(Missing::Republish))
        .flag("skip-missing", self.missing == Some(Missing::Skip))
        .line();
        report.confirmed = json!((matched + missing > 0).then_some((queue, ends, missing)));
        Ok(report)
    }

    async fn perform(&self, cluster: &Overview, ends: &[i64]) -> Report {
        let (began, mut report) = (Instant::now(), Report::default());
        let (mut returned, mut skipped) = (0, 0);
        'partitions: for (partition, mut end) in (0..).zip(ends.iter().copied()) {
            let mut next = 0;
            while next < end {
                let page = match began.elapsed() < REDRIVE_TIME_MAX {
                    true => cluster
                        .call(self.page(partition, next, Some(end)))
                        .await
                        .map_err(|error| error.message),
                    false => Err("it took too long; repeat it to continue".to_owned()),
                };
                let page = match page {
                    Ok(page) => page,
                    Err(cause) => {
                        report
                            .errors
                            .push(format!("The redrive is incomplete: {cause}"));
                        break 'partitions;
                    }
                };
                (next, end) = (page.next_offset, page.end_offset);
                returned += page.reopened + page.republished;
                skipped += page.skipped;
                if !page.stopped.is_empty() {
                    report
                        .errors
                        .push(format!("The redrive stopped: {}", page.stopped));
                    break;
                }
            }
        }
        report.summary = format!(
            "Returned {} to the {}.",
            count(returned, "record"),
            self.noun()
        );
        report
            .warnings
            .extend((skipped > 0).then(|| format!("Skipped {}.", count(skipped, "dead letter"))));
        report
    }
}

pub(super) async fn redrive(cluster: &Overview, form: Redrive) -> Result<Report, ApiError> {
    let Some(topic) = form.dead_letter_topic(cluster).await? else {
        return Ok(Report::of("The queue has no dead letters."));
    };
    match &form.confirmed {
        None => form.preview(cluster, &topic).await,
        Some((queue, ends, _)) => {
            if form.missing.is_some() {
                let now = form.preview(cluster, &topic).await?;
                check_unchanged(&json!(form.confirmed), &now.confirmed)?;
            }
            check_unchanged(queue, &form.fingerprint(cluster, &topic).await?)?;
            Ok(form.perform(cluster, ends).await)
        }
    }
}
