//! Creates and configures a queue with its topics.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::{
    Calls, DEAD_LETTER_TOPIC, backoff, dead_letter_topic, describe_delays, if_available,
    list_queues, named, queue_settings, unless, warning,
};
use crate::causes::Cause;
use crate::error::{ApiError, Reason};
use crate::levels::QUEUES_LEVEL;
use crate::v1::{self, reset_offsets_item::To};

/// How long a step waits for an election, and the delay between its attempts.
const LEADER_WAIT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// # Errors
/// `INVALID_ARGUMENT` with [`Cause::ConflictingOptions`], `WRONG_GROUP_TYPE`, or the error of a step.
pub async fn create_queue(
    calls: &dyn Calls,
    request: v1::CreateQueueRequest,
) -> Result<v1::QueueSetup, ApiError> {
    let options = request.queue.unwrap_or_default();
    let queue = &options.group_id;
    check_level(calls, queue).await?;
    let (known, before) = (
        describe(calls, queue, false).await?,
        queue_settings(calls, queue).await?,
    );
    let read = BTreeSet::from_iter(
        known
            .iter()
            .flat_map(|queue| &queue.partitions)
            .map(|partition| &partition.topic),
    );
    let topics = match request.topics {
        topics if !topics.is_empty() => topics,
        _ if read.is_empty() || partition_count(calls, queue).await.is_ok() => vec![queue.clone()],
        _ => read.iter().copied().cloned().collect(),
    };
    let changed = options
        .changes
        .iter()
        .rfind(|change| change.key == DEAD_LETTER_TOPIC);
    let configured = changed.map_or(dead_letter_topic(&before), |change| change.value.as_deref());
    check_topics(
        calls,
        &topics,
        options.dead_letter_topic.as_deref().or(configured),
        request.delays,
    )
    .await?;
    let as_group = v1::DescribeGroupRequest {
        group_id: queue.clone(),
        no_lag: true,
    };
    if known.is_none() && calls.describe_group(as_group).await.is_ok() {
        return Err(ApiError::new(
            Reason::WrongGroupType,
            format!("`{queue}` is a consumer group, not a queue"),
        ));
    }
    let all_topics = topics.iter().chain(read.iter().copied());
    let backoff_warning = backoff::check(calls, all_topics, (&before, &options.changes))?;

    // The queue comes last, so that no job can fail before it has its dead-letter topic.
    let mut created_topics = Vec::from_iter(apply(calls, &options).await?);
    for topic in &topics {
        created_topics.extend(ensure_topic(calls, topic).await?);
        if request.delays {
            calls
                .enable_delays(v1::EnableDelaysRequest {
                    topic: topic.clone(),
                    max_delay_ms: None,
                })
                .await?;
        }
    }
    let from = request
        .start
        .and_then(|start| start.to)
        .unwrap_or(To::Earliest(true));
    retrying(|| calls.mark_native(queue)).await?;
    retrying(|| start(calls, queue, (&topics, &read), from)).await?;

    let settings = queue_settings(calls, queue).await?;
    let mut warnings = warnings(calls, queue, known.as_ref(), (&before, &settings)).await;
    warnings.extend(backoff_warning);
    for topic in &created_topics {
        warnings.extend(inherited_jobs(calls, topic).await);
    }
    if let (None, Some(topic)) = (&known, dead_letter_topic(&settings))
        && if_available(has_dead_letters(calls, queue, topic)).await
    {
        let message = format!(
            "{topic} has dead letters of an earlier queue {queue}; a redrive runs their jobs again, even those that it has returned before"
        );
        warnings.push(warning(message, "--since excludes them"));
    }
    Ok(v1::QueueSetup {
        was_missing: known.is_none(),
        topics,
        created_topics,
        settings,
        warnings,
    })
}

/// # Errors
/// Those of `AlterQueueConfig` and `CreateTopic`.
pub async fn configure_queue(
    calls: &dyn Calls,
    request: v1::ConfigureQueueRequest,
) -> Result<v1::QueueSetup, ApiError> {
    let queue = &request.group_id;
    let (known, before) = (
        describe(calls, queue, false).await,
        queue_settings(calls, queue).await?,
    );
    let topics = known.iter().flatten().flat_map(|queue| &queue.partitions);
    let topics = BTreeSet::from_iter(topics.map(|partition| &partition.topic));
    let backoff_warning = backoff::check(calls, topics, (&before, &request.changes))?;
    let mut setup = v1::QueueSetup {
        was_missing: matches!(known, Ok(None)),
        created_topics: Vec::from_iter(apply(calls, &request).await?),
        settings: queue_settings(calls, queue).await?,
        ..Default::default()
    };
    if request.dead_letter_topic.is_some()
        || dead_letter_topic(&before) != dead_letter_topic(&setup.settings)
    {
        setup.warnings = warnings(
            calls,
            queue,
            known.ok().flatten().as_ref(),
            (&before, &setup.settings),
        )
        .await;
    }
    setup.warnings.extend(backoff_warning);
    Ok(setup)
}

async fn retrying<T, F: Future<Output = Result<T, ApiError>>>(
    step: impl Fn() -> F,
) -> Result<T, ApiError> {
    let deadline = Instant::now() + LEADER_WAIT;
    let may_pass = |reason: Reason| reason.is_retriable() && reason != Reason::Draining;
    loop {
        match step().await {
            Err(error) if error.reason.is_some_and(may_pass) && Instant::now() < deadline => {
                tokio::time::sleep(RETRY_INTERVAL).await
            }
            result => return result,
        }
    }
}

/// With `no_lag`, the description has only the partitions that have a start.
async fn describe(
    calls: &dyn Calls,
    queue: &str,
    no_lag: bool,
) -> Result<Option<v1::DescribeQueueResponse>, ApiError> {
    let request = v1::DescribeQueueRequest {
        group_id: queue.to_owned(),
        no_lag,
    };
    unless(
        Reason::UnknownGroup,
        retrying(|| calls.describe_queue(request.clone())).await,
    )
}

async fn partition_count(calls: &dyn Calls, topic: &str) -> Result<i32, ApiError> {
    let described = calls
        .describe_topic(v1::DescribeTopicRequest {
            topic: named(topic),
        })
        .await?;
    Ok(described.topic.unwrap_or_default().partitions.len() as i32)
}

/// Keeps a cluster that cannot have queues from getting their topics.
async fn check_level(calls: &dyn Calls, queue: &str) -> Result<(), ApiError> {
    let metadata = calls
        .get_metadata(v1::GetMetadataRequest {
            no_topics: true,
            ..Default::default()
        })
        .await?;
    if metadata.cluster.unwrap_or_default().feature_level < QUEUES_LEVEL {
        // The controller has the current level, and describes the remedy.
        calls
            .alter_queue_config(v1::AlterQueueConfigRequest {
                group_id: queue.to_owned(),
                validate_only: true,
                ..Default::default()
            })
            .await?;
    }
    Ok(())
}

async fn check_topics(
    calls: &dyn Calls,
    topics: &[String],
    dead_letters: Option<&str>,
    has_delays: bool,
) -> Result<(), ApiError> {
    let conflict = |message: &str| {
        Err(ApiError::new(Reason::InvalidArgument, message).with_cause(Cause::ConflictingOptions))
    };
    if topics.iter().any(|topic| Some(&**topic) == dead_letters) {
        return conflict("a queue cannot read its own dead-letter topic");
    }
    for topic in topics.iter().filter(|_| has_delays) {
        let delayed = format!("{topic}-delayed");
        if dead_letters == Some(&delayed) {
            return conflict("the delay topic cannot receive the dead letters");
        }
        if topics.contains(&delayed) {
            return conflict("the queue cannot read its topic's delay topic");
        }
        let source = describe_delays(calls, topic)
            .await
            .unwrap_or_default()
            .delay_topic;
        if let Some(v1::DelayTopic { target, .. }) = source.filter(|source| source.name == *topic) {
            return conflict(&format!(
                "`{topic}` is a delay topic; the queue must read its target `{target}`"
            ));
        }
    }
    Ok(())
}

/// Applies the settings, and returns the dead-letter topic if it was created. That topic comes last, so
/// that an invalid setting creates nothing.
async fn apply(
    calls: &dyn Calls,
    options: &v1::ConfigureQueueRequest,
) -> Result<Option<String>, ApiError> {
    let alter = |changes| {
        calls.alter_queue_config(v1::AlterQueueConfigRequest {
            group_id: options.group_id.clone(),
            changes,
            ..Default::default()
        })
    };
    if !options.changes.is_empty() {
        alter(options.changes.clone()).await?;
    }
    let Some(topic) = &options.dead_letter_topic else {
        return Ok(None);
    };
    let created = ensure_topic(calls, topic).await?;
    let change = v1::ConfigChange {
        key: DEAD_LETTER_TOPIC.to_owned(),
        value: Some(topic.clone()),
    };
    let mut altered = alter(vec![change]).await;
    if let (Err(error), Some(_)) = (&mut altered, &created) {
        error.message += &format!(
            "; topic {topic} was created and remains, and a queue that read an earlier topic of that name reads it"
        );
    }
    altered.map(|_| created)
}

/// Returns the topic if it had to be created.
async fn ensure_topic(calls: &dyn Calls, topic: &str) -> Result<Option<String>, ApiError> {
    if unless(Reason::UnknownTopic, partition_count(calls, topic).await)?.is_some() {
        return Ok(None);
    }
    // The delayed records of a deleted topic wait for the same partitions.
    let missing = describe_delays(calls, topic).await.err();
    let partitions = missing.and_then(|error| error.metadata.get("delay_partitions")?.parse().ok());
    // Compaction would delete jobs and dead letters.
    let policy = ("cleanup.policy".to_owned(), "delete".to_owned());
    let request = v1::CreateTopicRequest {
        name: topic.to_owned(),
        config: calls
            .has_default_policy()
            .then_some(policy)
            .into_iter()
            .collect(),
        partitions: partitions.unwrap_or(1),
        ..Default::default()
    };
    match calls.create_topic(request).await {
        // Another caller was faster, unless the name only collides with another.
        Err(error) if error.reason == Some(Reason::TopicExists) => partition_count(calls, topic)
            .await
            .map(|_| None)
            .or(Err(error)),
        created => created.map(|_| Some(topic.to_owned())),
    }
}

/// Starts the partitions that have no start. Those of topics that the queue has `read` start at their
/// beginning, as its lag has assumed.
async fn start(
    calls: &dyn Calls,
    queue: &str,
    (topics, read): (&[String], &BTreeSet<&String>),
    from: To,
) -> Result<(), ApiError> {
    let (known, mut items) = (
        describe(calls, queue, true).await?.unwrap_or_default(),
        Vec::new(),
    );
    let started = BTreeSet::from_iter(
        known
            .partitions
            .iter()
            .map(|known| (&known.topic, known.partition)),
    );
    for topic in topics {
        let mut item = v1::ResetOffsetsItem {
            topic: named(topic),
            partitions: Vec::new(),
            to: Some(from),
        };
        if read.contains(topic) {
            let count = partition_count(calls, topic).await?;
            item.partitions
                .extend((0..count).filter(|number| !started.contains(&(topic, *number))));
            item.to = Some(To::Earliest(true));
            if item.partitions.is_empty() {
                continue;
            }
        }
        items.push(item);
    }
    if items.is_empty() {
        return Ok(());
    }
    let request = v1::ResetQueueRequest {
        group_id: queue.to_owned(),
        items,
        only_missing: true,
        ..Default::default()
    };
    let results = match calls.reset_queue(request).await {
        // Changing only the settings needs no permission to read.
        Err(error)
            if error.reason == Some(Reason::PermissionDenied)
                && topics.iter().all(|topic| read.contains(topic)) =>
        {
            return Ok(());
        }
        response => response?.results,
    };
    let error = results.into_iter().find_map(|result| result.error);
    error.map_or(Ok(()), |error| Err(ApiError::from_item(&error)))
}

/// Warns if failed records circulate forever, or are left in a former dead-letter topic.
async fn warnings(
    calls: &dyn Calls,
    queue: &str,
    known: Option<&v1::DescribeQueueResponse>,
    (before, after): (&[v1::ConfigEntry], &[v1::ConfigEntry]),
) -> Vec<v1::Warning> {
    let summary = list_queues(calls)
        .await
        .into_iter()
        .find(|summary| summary.group_id == queue);
    let message = loop_warning(&summary.unwrap_or_default().dead_letter_loop);
    let mut warnings = Vec::from_iter(message.map(|message| warning(message, "")));
    if let Some(former) = dead_letter_topic(before)
        && known.is_some_and(|queue| queue.awaiting_redrive > Some(0))
        && dead_letter_topic(after) != Some(former)
    {
        let message = format!(
            "dead letters in {former} have not been redriven, and a redrive no longer finds them"
        );
        warnings.push(warning(
            message,
            &format!("to return them, set --dead-letters {former} again"),
        ));
    }
    warnings
}

/// Warns if a new topic gets the scheduled records of an earlier one with its name.
async fn inherited_jobs(calls: &dyn Calls, topic: &str) -> Option<v1::Warning> {
    let delays = if_available(describe_delays(calls, topic)).await;
    let waiting: i64 = delays
        .partitions
        .iter()
        .filter_map(|partition| partition.waiting)
        .sum();
    let source = delays.delay_topic.filter(|_| waiting > 0)?.name;
    let message = format!(
        "{source} has {waiting} scheduled record(s) of an earlier topic {topic}, which the new one receives"
    );
    Some(warning(
        message,
        &format!("cancel them with `timberline topic trim {source} --all`"),
    ))
}

/// Describes a queue's `dead_letter_loop`, unless it is empty.
pub fn loop_warning(queues: &[String]) -> Option<String> {
    let (first, names) = (queues.first()?, queues.join(" -> "));
    Some(format!(
        "dead letters return to their queue ({names} -> {first}), so a record that always fails circulates forever"
    ))
}

/// Whether a redrive would find anything in the dead-letter topic, which other queues may share.
async fn has_dead_letters(calls: &dyn Calls, queue: &str, topic: &str) -> Result<bool, ApiError> {
    if describe(calls, queue, false)
        .await?
        .unwrap_or_default()
        .awaiting_redrive
        <= Some(0)
    {
        return Ok(false);
    }
    for partition in 0..partition_count(calls, topic).await? {
        let (mut from_offset, mut end_offset) = (0, None);
        while end_offset.is_none_or(|end| from_offset < end) {
            let redrive = Some(v1::RedriveQueueRequest {
                group_id: queue.to_owned(),
                partition,
                end_offset,
                ..Default::default()
            });
            let request = v1::RedriveSelectionRequest {
                redrive,
                from_offset,
                validate_only: true,
                ..Default::default()
            };
            let page = calls.redrive_selection(request).await?;
            if !page.selected.is_empty() || !page.stopped.is_empty() {
                return Ok(!page.selected.is_empty());
            }
            (from_offset, end_offset) = (page.next_offset, Some(page.end_offset));
        }
    }
    Ok(false)
}
