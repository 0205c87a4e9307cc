//! Sends metadata requests from fresh clients and the CLI during faults, and validates the
//! responses.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use timberline_client::{Client, ConfigEntry, Error as ClientError, Position, Reason, TopicInfo};
use tokio::sync::watch;

use super::model::{Model, Moment, ReportedTopic};
use super::notes::{DrillState, FindingKind};
use super::plan;
use super::{REQUEST_TIMEOUT, wait_for_flag as is_told};

/// Maximum delay between a task's requests.
const PAUSE_MS_MAX: u64 = 150;
/// Base ID of this module's random streams, above those used for topic slots.
const STREAM: u64 = 1 << 32;

/// Sends requests until stopped.
pub(super) async fn run_queries(
    notes: Arc<DrillState>,
    program: Arc<Path>,
    slot: u64,
    brokers: usize,
    stopped: watch::Receiver<bool>,
) {
    let mut rng = plan::stream(notes.seed, STREAM, slot);
    while !*stopped.borrow() {
        let first = rng.random_range(0..brokers.max(1));
        let Some(client) = notes.client(first, REQUEST_TIMEOUT).await else {
            continue;
        };
        let question = Query {
            requested_at: notes.model(Model::now),
            notes: &notes,
            client,
            program: &program,
            first,
            brokers,
        };
        let started_at = Instant::now();
        question.send_random(&mut rng).await;
        notes.record_response(started_at.elapsed());
        let pause = Duration::from_millis(rng.random_range(0..PAUSE_MS_MAX));
        let _ = tokio::time::timeout(pause, is_told(&stopped)).await;
    }
}

struct Query<'a> {
    notes: &'a DrillState,
    client: Client,
    program: &'a Path,
    /// Index of the broker to contact first.
    first: usize,
    requested_at: Moment,
    brokers: usize,
}

impl Query<'_> {
    async fn send_random(&self, rng: &mut SmallRng) {
        let kind = rng.random_range(0..10);
        // Prefer existing topics.
        let names = self.notes.model(|model| match rng.random_bool(0.75) {
            true => model.existing(),
            false => model.names(),
        });
        let topic = names.choose(rng);
        match (kind, topic) {
            (0, _) => self.cluster().await,
            (1, _) => self.groups().await,
            (2, _) => self.group_offsets(rng).await,
            (3, Some(topic)) => self.describe(topic).await,
            (4, Some(topic)) => self.config(topic).await,
            (5, Some(topic)) => self.metadata(topic).await,
            (6, Some(topic)) => self.ends(topic).await,
            (7, _) => self.command().await,
            _ => self.list().await,
        }
    }

    async fn list(&self) {
        let listed = match self.client.admin().list_topics(false).await {
            Ok(listed) => listed,
            Err(error) => return self.notes.failed("listing topics", &error),
        };
        let listed = listed
            .iter()
            .map(|info| (info.name.clone(), reported_details(info)));
        self.validate_list("the list of topics", &listed.collect());
    }

    /// Checks the topic list printed by `timberline topic list`.
    async fn command(&self) {
        let doing = "`timberline topic list`";
        let output = tokio::process::Command::new(self.program)
            .args(["topic", "list", "--bootstrap"])
            .arg(self.notes.addresses(self.first).join(","))
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output();
        let output = match output.await {
            Ok(output) if output.status.success() => output,
            Ok(output) => {
                let said = String::from_utf8_lossy(&output.stderr);
                let said = said.lines().find(|line| line.starts_with("error"));
                let message = format!("{doing}: {}", said.unwrap_or_default());
                return self.notes.add_finding(FindingKind::Error, message);
            }
            Err(error) => {
                return self
                    .notes
                    .add_finding(FindingKind::Error, format!("{doing}: {error}"));
            }
        };
        let text = String::from_utf8_lossy(&output.stdout);
        // Each row contains the topic name, partition count and replication factor.
        let row = |line: &str| {
            let mut fields = line.split_whitespace();
            let name = fields.next()?.to_owned();
            let partitions = Some(fields.next()?.parse().ok()?);
            let reported = ReportedTopic {
                partitions,
                ..ReportedTopic::default()
            };
            Some((name, reported))
        };
        self.validate_list(doing, &text.lines().filter_map(row).collect());
    }

    fn validate_list(&self, doing: &str, listed: &BTreeMap<String, ReportedTopic>) {
        for (name, reported) in listed {
            self.validate(doing, |model| {
                model.check_exists(name, *reported, self.requested_at)
            });
        }
        for name in self.notes.model(|model| model.names()) {
            if !listed.contains_key(&name) {
                self.validate(doing, |model| model.check_missing(&name, self.requested_at));
            }
        }
    }

    async fn describe(&self, topic: &str) {
        let doing = format!("describing {topic}");
        match self.client.admin().describe_topic(topic).await {
            Ok(described) => {
                let reported = ReportedTopic {
                    retention_ms: retention_of(&described.config),
                    ..reported_details(described.topic())
                };
                self.validate(&doing, |model| {
                    model.check_exists(topic, reported, self.requested_at)
                });
            }
            Err(error) => self
                .notes
                .record_rejection(&doing, topic, self.requested_at, &error),
        }
    }

    async fn config(&self, topic: &str) {
        let doing = format!("describing the configuration of {topic}");
        match self.client.admin().describe_config(topic).await {
            Ok(entries) => {
                let reported = ReportedTopic {
                    retention_ms: retention_of(&entries),
                    ..ReportedTopic::default()
                };
                self.validate(&doing, |model| {
                    model.check_exists(topic, reported, self.requested_at)
                });
            }
            Err(error) => self
                .notes
                .record_rejection(&doing, topic, self.requested_at, &error),
        }
    }

    /// A broker describes a topic that it knows without confirming its metadata, so that clients
    /// find leaders while there is no controller. Only "unknown topic" must be current.
    async fn metadata(&self, topic: &str) {
        let doing = format!("fetching the metadata of {topic}");
        match self.client.metadata(topic).await {
            Ok(info) => self.validate(&doing, |model| {
                model.check_has_existed(topic, reported_details(&info))
            }),
            Err(error) => self
                .notes
                .record_rejection(&doing, topic, self.requested_at, &error),
        }
    }

    /// Checks that each log starts at 0 (retention was raised before writing) and includes all
    /// acknowledged records.
    async fn ends(&self, topic: &str) {
        let doing = format!("listing the start and end offsets of {topic}");
        let lanes = self.notes.ends(topic);
        let partitions = lanes.iter().map(|((.., partition), _)| *partition);
        let items: Vec<_> = partitions
            .flat_map(|partition| {
                [
                    (partition, Position::Earliest),
                    (partition, Position::Latest),
                ]
            })
            .collect();
        if items.is_empty() {
            return;
        }
        let offsets = match self.client.admin().list_offsets(topic, &items).await {
            Ok(offsets) => offsets,
            Err(error) => {
                return self
                    .notes
                    .record_rejection(&doing, topic, self.requested_at, &error);
            }
        };
        for ((lane, acknowledged), reported) in lanes.iter().zip(offsets.chunks(2)) {
            let [first, end] = reported else { continue };
            // The topic may have been deleted and recreated in the meantime.
            if !self.notes.is_tracked(lane) {
                return;
            }
            if first.offset != 0 || end.offset < *acknowledged {
                let message = format!(
                    "{doing}: partition {} begins at {} and ends at {}, but {acknowledged} records were acknowledged starting at offset 0",
                    lane.2, first.offset, end.offset
                );
                self.notes
                    .add_finding(FindingKind::IncorrectResponse, message);
            }
        }
    }

    async fn cluster(&self) {
        match self.client.cluster().await {
            Ok(cluster) if cluster.brokers.len() < self.brokers => {
                let known = cluster.brokers.len();
                let message = format!("the cluster reports {known} of {} brokers", self.brokers);
                self.notes
                    .add_finding(FindingKind::IncorrectResponse, message);
            }
            Ok(_) => {}
            Err(error) => self.notes.failed("listing the cluster's brokers", &error),
        }
    }

    async fn groups(&self) {
        let committed = self.notes.groups();
        let listed = match self.client.admin().list_groups("").await {
            // The response reports that it is incomplete.
            Ok(listed) if !listed.errors.is_empty() => return,
            Ok(listed) => listed,
            Err(error) => return self.notes.failed("listing groups", &error),
        };
        for group in committed.keys() {
            if listed.groups.iter().all(|entry| entry.group_id != *group) && self.is_tracked(group)
            {
                let message =
                    format!("listing groups: {group} has committed offsets but is missing");
                self.notes
                    .add_finding(FindingKind::IncorrectResponse, message);
            }
        }
    }

    async fn group_offsets(&self, rng: &mut SmallRng) {
        let committed: Vec<_> = self.notes.groups().into_iter().collect();
        let Some((group, committed)) = committed.choose(rng) else {
            return;
        };
        let doing = format!("fetching the committed offsets of {group}");
        let reported = match self.client.admin().group_offsets(group, &[]).await {
            Ok(reported) => reported,
            Err(error) if is_not_found(&error) => Vec::new(),
            Err(error) => return self.notes.failed(&doing, &error),
        };
        let reported: BTreeMap<i32, i64> = reported
            .iter()
            .filter_map(|entry| Some((entry.partition, entry.offset?)))
            .collect();
        for (partition, offset) in committed {
            let reported = reported.get(partition);
            if reported.is_none_or(|reported| reported < offset) && self.is_tracked(group) {
                let message = format!(
                    "{doing}: {offset} was acknowledged in partition {partition}, but {reported:?} was returned"
                );
                self.notes
                    .add_finding(FindingKind::IncorrectResponse, message);
            }
        }
    }

    /// Whether the group is still tracked, meaning that its topic has not been deleted.
    fn is_tracked(&self, group: &str) -> bool {
        self.notes.groups().contains_key(group)
    }

    fn validate(&self, doing: &str, judge: impl FnOnce(&mut Model) -> Result<(), String>) {
        if let Err(incorrect) = self.notes.model(judge) {
            self.notes.add_finding(
                FindingKind::IncorrectResponse,
                format!("{doing}: {incorrect}"),
            );
        }
    }
}

fn is_not_found(error: &ClientError) -> bool {
    matches!(
        error.reason(),
        Some(Reason::UnknownGroup | Reason::UnknownTopic)
    )
}

fn reported_details(info: &TopicInfo) -> ReportedTopic {
    ReportedTopic {
        id: Some(info.id()),
        partitions: Some(info.partitions.len() as i64),
        retention_ms: None,
    }
}

fn retention_of(entries: &[ConfigEntry]) -> Option<i64> {
    let entry = entries.iter().find(|entry| entry.key == "retention.ms");
    // Treat a missing or non-numeric value as incorrect, like a stale value.
    Some(
        entry
            .and_then(|entry| entry.value.parse().ok())
            .unwrap_or(-1),
    )
}
