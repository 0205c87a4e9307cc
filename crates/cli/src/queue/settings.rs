//! `timberline queue create` and `timberline queue configure`.

use std::time::{Duration, Instant};

use clap::Args;
use clap_complete::ArgValueCandidates;
use serde_json::{Value, json};
use timberline_client::{
    Admin, ApiError, ConfigChange, ConfigEntry, ConfigSource, DEAD_LETTER_TOPIC, Error, NewTopic,
    QueueSummary, Reason, RedriveOptions, ResetTarget, ResetTo,
};

use super::{failure, warn};
use crate::complete::{queues, topics};
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, key_values, print};
use crate::values::{From, parse_duration, parse_from, parse_pair};

const ATTEMPTS: &str = "share.delivery.count.limit";
const BACKOFF: &str = "share.retry.backoff.ms";
const LOCK: &str = "share.record.lock.duration.ms";
const ORDERING: &str = "share.ordering";
/// How long `create` waits for the leaders of a new topic, and the delay between its attempts.
const LEADER_WAIT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a command about a topic waits for the list of queues.
const LISTING_WAIT: Duration = Duration::from_secs(3);

/// Flags for the common settings.
#[derive(Debug, Args)]
struct SettingArgs {
    /// The number of attempts after which a record becomes a dead letter; 5 unless set.
    #[arg(long, value_name = "N")]
    attempts: Option<u32>,
    /// The delays before the second, third and later attempts, such as 1s,10s,5m. The last repeats.
    #[arg(long, value_name = "TIME,…", value_delimiter = ',', value_parser = parse_duration)]
    backoff: Vec<Duration>,
    /// The topic for records that are rejected or out of attempts, created if necessary. Without
    /// one, they are dropped.
    #[arg(long, value_name = "TOPIC", add = ArgValueCandidates::new(topics))]
    dead_letters: Option<String>,
    /// How long a worker may hold a record without renewing its lock; 30s unless set.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    lock: Option<Duration>,
    /// With `key`, records with the same key are processed one at a time, in order.
    #[arg(long, value_parser = ["key", "none"])]
    order: Option<String>,
    /// Any setting by its name; repeatable.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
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

    /// Applies the settings, and returns the dead-letter topic if it was created. That topic comes
    /// last, so that an invalid setting creates nothing.
    async fn apply(
        &self,
        admin: &Admin,
        queue: &str,
        unset: &[String],
    ) -> Result<Option<String>, Failure> {
        let mut changes = self.changes();
        changes.extend(unset.iter().map(ConfigChange::reset));
        if !changes.is_empty() {
            admin
                .alter_queue_config(queue, &changes)
                .await
                .map_err(failure)?;
        }
        let Some(topic) = &self.dead_letters else {
            return Ok(None);
        };
        let created = ensure_topic(admin, topic).await?;
        let change = [ConfigChange::set(DEAD_LETTER_TOPIC, topic)];
        let altered = admin.alter_queue_config(queue, &change).await;
        if altered.is_err() && created.is_some() {
            warn(&format!(
                "topic {topic} was created and remains; a queue that read an earlier topic of that name reads it"
            ));
        }
        altered.map_err(failure)?;
        Ok(created)
    }
}

/// Create a queue, and its topics if they do not exist.
///
/// Repeating the command changes the given settings, and keeps the queue's progress.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline queue create emails --attempts 3 --backoff 1s,10s --dead-letters emails-dead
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

/// Warns if a change of the dead-letter topic has left dead letters that await a redrive.
fn warn_of_former_dead_letters(
    awaiting: Option<i64>,
    before: &[ConfigEntry],
    after: &[ConfigEntry],
) {
    if let Some(former) = dead_letter_topic(before)
        && awaiting > Some(0)
        && dead_letter_topic(after) != Some(former)
    {
        warn(&format!(
            "dead letters in {former} have not been redriven, and a redrive no longer finds them; to return them, set --dead-letters {former} again"
        ));
    }
}

/// Warns if topics that are about to be deleted receive dead letters.
pub(crate) async fn warn_of_dead_letter_topics(admin: &Admin, topics: &[String]) {
    let search = async {
        for queue in admin
            .list_queues()
            .await
            .map(|list| list.groups)
            .unwrap_or_default()
        {
            let config = admin
                .describe_queue_config(&queue)
                .await
                .unwrap_or_default();
            if let Some(topic) =
                dead_letter_topic(&config).filter(|name| topics.iter().any(|topic| topic == name))
            {
                warn(&format!(
                    "{topic} holds the dead letters of queue {queue}, which cannot be redriven without it"
                ));
            }
        }
    };
    let _ = tokio::time::timeout(LISTING_WAIT, search).await;
}

/// Warns if an earlier queue with the name of a new one has left dead letters.
async fn warn_of_inherited_dead_letters(admin: &Admin, queue: &str, topic: &str) {
    /// Limits the search of a large shared topic.
    const TIMEOUT: Duration = Duration::from_secs(5);
    let described = admin.describe_queue(queue).await;
    if !described.is_ok_and(|queue| queue.awaiting_redrive > Some(0)) {
        return;
    }
    let mut options = RedriveOptions::default();
    (options.dry_run, options.limit) = (true, Some(1));
    let found = tokio::time::timeout(TIMEOUT, admin.redrive_selection(queue, &options)).await;
    if matches!(found, Ok(Ok(found)) if found.matched > 0) {
        warn(&format!(
            "{topic} has dead letters of an earlier queue {queue}; a redrive runs their jobs again, even those that it has returned before, unless --since excludes them"
        ));
    }
}

/// Warns if the queue's failed records are dropped, or circulate forever.
async fn warn_of_failures(admin: &Admin, queue: &str, entries: &[ConfigEntry]) {
    if dead_letter_topic(entries).is_none() {
        return warn(&format!(
            "queue {queue} drops records that are rejected or run out of attempts; keep them with --dead-letters TOPIC"
        ));
    }
    check_for_loop(admin, queue).await;
}

/// Warns if the queue's dead letters return to it.
pub(super) async fn check_for_loop(admin: &Admin, queue: &str) {
    summary_of(admin, queue).await.inspect(warn_of_loop);
}

async fn summary_of(admin: &Admin, queue: &str) -> Option<QueueSummary> {
    let mut queues = admin.list_queues().await.ok()?.queues.into_iter();
    queues.find(|summary| summary.group == queue)
}

fn warn_of_loop(queue: &QueueSummary) {
    if !queue.dead_letter_loop.is_empty() {
        let (names, queue) = (queue.dead_letter_loop.join(" -> "), &queue.group);
        warn(&format!(
            "dead letters return to their queue ({names} -> {queue}), so a record that always fails circulates forever"
        ));
    }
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

/// Warns that more partitions change the partitions of keys.
pub(crate) async fn warn_of_ordered_queues(admin: &Admin, topic: &str) {
    let listed = tokio::time::timeout(LISTING_WAIT, admin.list_queues()).await;
    for queue in listed
        .into_iter()
        .flatten()
        .flat_map(|listed| listed.queues)
    {
        if queue.is_ordered && queue.topics.iter().any(|name| name == topic) {
            warn(&format!(
                "queue {} orders {topic} by key within each partition. Keys move to other partitions, so new records can overtake unfinished ones; pause the producers until the queue has no lag",
                queue.group
            ));
        }
    }
}

/// Returns the topic if it had to be created.
async fn ensure_topic(admin: &Admin, topic: &str) -> Result<Option<String>, Failure> {
    match admin.describe_topic(topic).await {
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => {}
        described => return Ok(described.map(|_| None)?),
    }
    // The delayed records of a deleted topic wait for the same partitions.
    let partitions = match admin.describe_delays(topic, 0).await {
        Err(Error::Api(error)) => error
            .metadata
            .get("delay_partitions")
            .and_then(|count| count.parse().ok()),
        _ => None,
    };
    admin
        .create_topic(NewTopic::new(topic, partitions.unwrap_or(1)))
        .await?;
    Ok(Some(topic.to_owned()))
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
        let steps =
            steps.map(|ms| humantime::format_duration(Duration::from_millis(ms)).to_string());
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

/// Sets the start offsets, once every partition has a leader.
async fn start(admin: &Admin, queue: &str, targets: &[ResetTarget]) -> Result<(), Failure> {
    let deadline = Instant::now() + LEADER_WAIT;
    loop {
        let outcomes = admin.start_queue(queue, targets).await;
        let mut outcomes = outcomes.map_err(failure)?.into_iter();
        match outcomes.find_map(|outcome| outcome.result.err().map(Error::from)) {
            None => return Ok(()),
            Some(error) if error.is_retriable() && Instant::now() < deadline => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Some(error) => return Err(error.into()),
        }
    }
}

/// The partitions that a worker or a reset has left without a start. They start at their beginning,
/// as the queue's lag has assumed.
async fn unstarted(
    admin: &Admin,
    queue: &str,
    topic: &str,
) -> Result<Option<ResetTarget>, Failure> {
    let mut target = ResetTarget {
        topic: topic.to_owned(),
        partitions: Vec::new(),
        to: ResetTo::Earliest,
    };
    let outcomes = match admin
        .reset_queue(queue, std::slice::from_ref(&target), true)
        .await
    {
        // Changing only the settings needs no permission to read.
        Err(error) if error.reason() == Some(Reason::PermissionDenied) => return Ok(None),
        outcomes => outcomes.map_err(failure)?,
    };
    target.partitions.extend(
        outcomes
            .iter()
            .filter(|at| at.before.is_none())
            .map(|at| at.partition),
    );
    Ok((!target.partitions.is_empty()).then_some(target))
}

/// The topic with the queue's name, unless that does not exist and the queue already reads others.
async fn default_topics(admin: &Admin, queue: &str) -> Result<Vec<String>, Failure> {
    let mut topics = match admin.describe_queue(queue).await {
        Ok(known) => Vec::from_iter(known.partitions.into_iter().map(|at| at.topic)),
        Err(error) if error.is_retriable() => return Err(error.into()),
        Err(_) => Vec::new(),
    };
    topics.dedup();
    if topics.is_empty() || admin.describe_topic(queue).await.is_ok() {
        topics = vec![queue.to_owned()];
    }
    Ok(topics)
}

pub(super) async fn create(mut args: CreateArgs) -> Result<(), Failure> {
    let (admin, queue) = (args.common.admin().await?, &args.queue);
    if args.topics.is_empty() {
        args.topics = default_topics(&admin, queue).await?;
    }
    let before = admin.describe_queue_config(queue).await.unwrap_or_default();
    let configured = before.iter().find(|entry| entry.key == DEAD_LETTER_TOPIC);
    let set = (args.settings.set.iter()).rfind(|(key, _)| key == DEAD_LETTER_TOPIC);
    let dead_letters = (args.settings.dead_letters.as_ref())
        .or(set.map(|(_, topic)| topic))
        .or(configured.map(|entry| &entry.value));
    if dead_letters.is_some_and(|topic| args.topics.contains(topic)) {
        return Err(Failure::usage(
            "a queue cannot read its own dead-letter topic",
        ));
    }
    let delayed = dead_letters.and_then(|name| name.strip_suffix("-delayed"));
    if args.delays && args.topics.iter().any(|topic| Some(&**topic) == delayed) {
        return Err(Failure::usage(
            "the delay topic cannot receive the dead letters",
        ));
    }
    for topic in args.topics.iter().filter(|_| args.delays) {
        if args.topics.contains(&format!("{topic}-delayed")) {
            return Err(Failure::usage(
                "the queue cannot read its topic's delay topic",
            ));
        }
        let source = admin
            .describe_delays(topic, 0)
            .await
            .ok()
            .and_then(|at| at.delay_topic);
        if let Some(source) = source.filter(|source| source.name == *topic) {
            return Err(Failure::usage(format!(
                "`{topic}` is a delay topic; the queue must read its target `{}`",
                source.target
            )));
        }
    }
    // Create no topic in a cluster that cannot have queues.
    admin.validate_queue_config(queue, &[]).await?;
    let known = match admin.describe_queue(queue).await {
        Err(error) if error.reason() == Some(Reason::UnknownGroup) => None,
        described => Some(described?),
    };
    if known.is_none() && admin.describe_group(queue, false).await.is_ok() {
        let message = format!("`{queue}` is a consumer group, not a queue");
        return Err(failure(Error::from(ApiError::new(
            Reason::WrongGroupType,
            message,
        ))));
    }
    let mut created = Vec::from_iter(args.settings.apply(&admin, queue, &[]).await?);
    let mut targets = Vec::new();
    for topic in args.topics.iter().filter(|topic| {
        known
            .iter()
            .flat_map(|queue| &queue.partitions)
            .all(|at| at.topic != **topic)
    }) {
        created.extend(ensure_topic(&admin, topic).await?);
        targets.push(ResetTarget {
            topic: topic.clone(),
            partitions: Vec::new(),
            to: args.from.reset_to(),
        });
    }
    for topic in &args.topics {
        if targets.iter().all(|target| target.topic != *topic) {
            targets.extend(unstarted(&admin, queue, topic).await?);
        }
    }
    if !targets.is_empty() {
        start(&admin, queue, &targets).await?;
    }
    for topic in args.topics.iter().filter(|_| args.delays) {
        admin.enable_delays(topic, None).await?;
    }
    let entries = admin.describe_queue_config(queue).await?;
    warn_of_failures(&admin, queue, &entries).await;
    if let (None, Some(topic)) = (&known, dead_letter_topic(&entries)) {
        warn_of_inherited_dead_letters(&admin, queue, topic).await;
    }
    let awaiting = known.as_ref().and_then(|queue| queue.awaiting_redrive);
    warn_of_former_dead_letters(awaiting, &before, &entries);
    let value = json!({
        "queue": queue,
        "created": known.is_none(),
        "topics": args.topics,
        "created_topics": created,
        "settings": settings_value(&entries),
    });
    print(args.common.output, &value, || {
        let mut text: String = created
            .iter()
            .map(|topic| format!("created topic {topic}\n"))
            .collect();
        let verb = if known.is_none() {
            "created"
        } else {
            "updated"
        };
        text += &format!("{verb} queue {queue} on {}\n", args.topics.join(", "));
        text + &key_values(&summary(&entries))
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
    let described = admin.describe_queue(queue).await;
    let created = args.settings.apply(&admin, queue, &args.unset).await?;
    let entries = admin.describe_queue_config(queue).await?;
    if args.settings.dead_letters.is_some()
        || dead_letter_topic(&before) != dead_letter_topic(&entries)
    {
        warn_of_failures(&admin, queue, &entries).await;
        let awaiting = described
            .as_ref()
            .ok()
            .and_then(|queue| queue.awaiting_redrive);
        warn_of_former_dead_letters(awaiting, &before, &entries);
    }
    let is_missing = described.is_err_and(|error| error.reason() == Some(Reason::UnknownGroup));
    let is_wide = args.common.output.is_wide();
    print(args.common.output, &settings_value(&entries), || {
        let row = |entry: &ConfigEntry| {
            let source = if entry.source == ConfigSource::Topic {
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
        let mut text = created
            .map(|topic| format!("created topic {topic}\n"))
            .unwrap_or_default();
        text += &columns(headers, &[], entries.iter().map(row).collect());
        if is_missing {
            text += &format!(
                "\nQueue {queue} does not exist yet. These settings apply once it does.\n"
            );
        }
        text
    })
}
