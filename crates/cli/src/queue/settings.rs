//! `timberline queue create` and `timberline queue configure`.

use std::time::{Duration, Instant};

use clap::Args;
use clap_complete::ArgValueCandidates;
use serde_json::{Value, json};
use timberline_client::v1::{QueueSetup, QueueSummary};
use timberline_client::{
    Admin, ConfigChange, ConfigEntry, ConfigSource, DEAD_LETTER_TOPIC, Error, ErrorCause, NewQueue,
    QueueSettings,
};

use super::{failure, warn};
use crate::complete::{queues, topics};
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, print};
use crate::values::{From, parse_duration, parse_from, parse_setting, show_duration};

const ATTEMPTS: &str = "share.delivery.count.limit";
const BACKOFF: &str = "share.retry.backoff.ms";
const LOCK: &str = "share.record.lock.duration.ms";
const ORDERING: &str = "share.ordering";
/// How long a worker may take to add its topics to a queue, and the delay between the checks.
const LEADER_WAIT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Flags for the common settings.
#[derive(Debug, Args)]
struct SettingArgs {
    /// The number of attempts after which a record becomes a dead letter; 5 unless set.
    #[arg(long, value_name = "N")]
    attempts: Option<u32>,
    /// The delays before the second, third and later attempts, of which the last repeats;
    /// 1s,10s,1m,5m unless set.
    #[arg(long, value_name = "TIME,…", value_delimiter = ',', value_parser = parse_duration)]
    backoff: Vec<Duration>,
    /// The topic for records that are rejected or out of attempts, created if necessary;
    /// __dead-letters.QUEUE unless set.
    #[arg(long, value_name = "TOPIC", add = ArgValueCandidates::new(topics))]
    dead_letters: Option<String>,
    /// How long a worker may hold a record without renewing its lock; 30s unless set.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    lock: Option<Duration>,
    /// With `key`, records with the same key are processed one at a time, in order.
    #[arg(long, value_parser = ["key", "none"])]
    order: Option<String>,
    /// Any setting by its name; repeatable.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_setting)]
    set: Vec<(String, String)>,
}

impl SettingArgs {
    fn changes(&self) -> Vec<ConfigChange> {
        let steps: Vec<_> = self
            .backoff
            .iter()
            .map(|step| step.as_millis().to_string())
            .collect();
        let flags = [
            (ATTEMPTS, self.attempts.map(|attempts| attempts.to_string())),
            (BACKOFF, (!steps.is_empty()).then(|| steps.join(","))),
            (LOCK, self.lock.map(|lock| lock.as_millis().to_string())),
            (ORDERING, self.order.clone()),
        ];
        let flags = flags
            .into_iter()
            .filter_map(|(key, value)| Some(ConfigChange::set(key, value?)));
        flags
            .chain(
                self.set
                    .iter()
                    .map(|(key, value)| ConfigChange::set(key, value)),
            )
            .collect()
    }

    fn settings(&self) -> QueueSettings {
        let mut settings = QueueSettings::default();
        (settings.changes, settings.dead_letter_topic) =
            (self.changes(), self.dead_letters.clone());
        settings
    }
}

/// Create a queue, and its topics if they do not exist.
///
/// Repeating the command changes the given settings, and keeps the queue's progress.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline queue create emails
  timberline queue create reports --attempts 3 --backoff 1s,10s --dead-letters reports-dead
  timberline queue create invoices --topic orders --from end --order key")]
pub(super) struct CreateArgs {
    /// The queue's name, which Kafka clients use as their group ID.
    queue: String,
    /// The topic to read; repeatable [default: the queue's name, or if there is no such topic, those
    /// that the queue already reads].
    #[arg(long = "topic", value_name = "TOPIC", add = ArgValueCandidates::new(topics))]
    topics: Vec<String>,
    /// Where to start in an existing topic: beginning, end, OFFSET or TIME.
    #[arg(long, default_value = "beginning", value_parser = parse_from, allow_hyphen_values = true)]
    from: From,
    /// Let the topics receive delayed jobs, as `timberline delay enable` does.
    #[arg(long)]
    delays: bool,
    #[command(flatten)]
    settings: SettingArgs,
    #[command(flatten)]
    common: AdminArgs,
}

/// Show or change a queue's settings; -o wide explains them. Changes apply to running workers.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline queue configure emails
  timberline queue configure emails --attempts 10 --lock 5m
  timberline queue configure emails --unset share.retry.backoff.ms")]
pub(super) struct ConfigureArgs {
    #[arg(add = ArgValueCandidates::new(queues))]
    queue: String,
    #[command(flatten)]
    settings: SettingArgs,
    /// Restore a setting's default; repeatable.
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
    #[command(flatten)]
    common: AdminArgs,
}

pub(super) fn dead_letter_topic(entries: &[ConfigEntry]) -> Option<&str> {
    let entry = entries
        .iter()
        .find(|entry| entry.key == DEAD_LETTER_TOPIC)?;
    Some(entry.value.as_str()).filter(|name| !name.is_empty())
}

/// Warns if the queue's dead letters return to it.
pub(super) async fn check_for_loop(admin: &Admin, queue: &str) {
    summary_of(admin, queue).await.inspect(warn_of_loop);
}

async fn summary_of(admin: &Admin, queue: &str) -> Option<QueueSummary> {
    let mut queues = admin.list_queues().await.ok()?.queues.into_iter();
    queues.find(|summary| summary.group_id == queue)
}

fn warn_of_loop(queue: &QueueSummary) {
    queue.loop_warning().inspect(|message| warn(message));
}

/// Warns of a dead-letter loop as soon as a worker has added its topics to the queue.
pub(super) async fn warn_of_loop_with_topics(admin: Admin, queue: String, topics: Vec<String>) {
    let deadline = Instant::now() + LEADER_WAIT;
    while Instant::now() < deadline {
        match summary_of(&admin, &queue).await {
            Some(summary) if topics.iter().all(|topic| summary.topics.contains(topic)) => {
                return warn_of_loop(&summary);
            }
            _ => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

pub(super) fn settings_value(entries: &[ConfigEntry]) -> Value {
    let pairs = entries
        .iter()
        .map(|entry| (entry.key.clone(), Value::from(entry.value.as_str())));
    Value::Object(pairs.collect())
}

/// The common settings, as rows of a description.
pub(super) fn summary(entries: &[ConfigEntry]) -> Vec<(&'static str, String)> {
    let value = |key: &str| {
        entries
            .iter()
            .find(|entry| entry.key == key)
            .map_or("", |entry| &entry.value)
    };
    let times = |key| {
        let steps = value(key)
            .split(',')
            .filter_map(|ms| ms.trim().parse().ok());
        let steps = steps.map(|ms| show_duration(Duration::from_millis(ms)));
        steps.collect::<Vec<_>>().join(", ")
    };
    let or = |text: String, otherwise: &str| {
        if text.is_empty() {
            otherwise.to_owned()
        } else {
            text
        }
    };
    vec![
        ("attempts", value(ATTEMPTS).to_owned()),
        ("backoff", or(times(BACKOFF), "none")),
        (
            "dead letters",
            or(
                value(DEAD_LETTER_TOPIC).to_owned(),
                "none: failed records are dropped",
            ),
        ),
        ("lock", times(LOCK)),
        ("order", value(ORDERING).to_owned()),
    ]
}

/// Prints the warnings, and returns a line for each created topic.
fn report(setup: &QueueSetup) -> String {
    setup
        .warnings
        .iter()
        .for_each(|warning| warn(&warning.to_string()));
    setup
        .created_topics
        .iter()
        .map(|topic| format!("created topic {topic}\n"))
        .collect()
}

pub(super) async fn create(args: CreateArgs) -> Result<(), Failure> {
    let (admin, queue, mut new) = (args.common.admin().await?, &args.queue, NewQueue::default());
    (new.topics, new.start) = (args.topics, Some(args.from.reset_to()));
    (new.delays, new.settings) = (args.delays, args.settings.settings());
    let setup = admin
        .create_queue(queue, new)
        .await
        .map_err(|error| match error {
            Error::Api(error) if error.has_cause(ErrorCause::ConflictingOptions) => {
                Failure::usage(error.message)
            }
            error => failure(error),
        })?;
    let mut text = report(&setup);
    let value = json!({
        "queue": queue,
        "created": setup.was_missing,
        "topics": setup.topics,
        "created_topics": setup.created_topics,
        "settings": settings_value(&setup.settings),
    });
    print(args.common.output, &value, || {
        let verb = if setup.was_missing {
            "created"
        } else {
            "updated"
        };
        text += &format!("{verb} queue {queue} on {}\n", setup.topics.join(", "));
        if !setup.settings.is_empty() {
            text += &key_values(&summary(&setup.settings));
        }
        text
    })
}

pub(super) async fn configure(args: ConfigureArgs) -> Result<(), Failure> {
    let (admin, queue) = (args.common.admin().await?, &args.queue);
    let before = admin.describe_queue_config(queue).await?;
    if let Some(key) = args
        .unset
        .iter()
        .find(|key| before.iter().all(|entry| entry.key != **key))
    {
        return Err(Failure::usage(format!(
            "{key:?} is not a setting of queues"
        )));
    }
    let mut settings = args.settings.settings();
    settings
        .changes
        .extend(args.unset.iter().map(ConfigChange::reset));
    let setup = admin
        .configure_queue(queue, settings)
        .await
        .map_err(failure)?;
    let (mut text, entries) = (report(&setup), setup.settings);
    let is_wide = args.common.output.is_wide();
    print(args.common.output, &settings_value(&entries), || {
        let row = |entry: &ConfigEntry| {
            let source = if entry.source() == ConfigSource::Topic {
                "set"
            } else {
                "default"
            };
            let row = [entry.key.as_str(), &entry.value, source].into_iter();
            row.chain(is_wide.then_some(entry.documentation.as_str()))
                .map(str::to_owned)
                .collect()
        };
        let headers = &["KEY", "VALUE", "SOURCE", "DESCRIPTION"][..3 + usize::from(is_wide)];
        text += &columns(headers, &[], entries.iter().map(row).collect());
        if setup.was_missing {
            text += &format!(
                "\nQueue {queue} does not exist yet. These settings apply once it does.\n"
            );
        }
        text
    })
}
