//! Creates queues, and receives and acknowledges their jobs.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde_json::{Value, json};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::procedures::unless;
use timberline_proto::v1::{self, AcknowledgeType};
use timberline_service::{Operation, Resource};
use tokio::time::Instant;

use super::Call;
use super::input::List;
use super::limits::{WAIT_MS_MAX, retrying};
use super::output::{Output, memory_of, with_records};
use super::queue_options::{self, QueueOptions};
use super::response::{Reply, Result, code_of, deciding, invalid, ok};
use super::time::duration_ms;

/// A forwarded wait outlives its client, and would then lock records for nobody.
const WAIT_STEP: Duration = Duration::from_secs(1);
const RESPONSE_BYTES: usize = 1 << 20;

/// The partitions that a queue reads.
async fn partitions_of(call: &Call<'_>, queue: &str) -> Result<Vec<v1::QueuePartition>, ApiError> {
    let described = retrying(|| {
        call.session.call(v1::DescribeQueueRequest {
            group_id: queue.to_owned(),
            no_lag: true,
        })
    })
    .await?;
    Ok(described.partitions)
}

async fn topics_of(call: &Call<'_>, queue: &str) -> Result<Vec<String>, ApiError> {
    let partitions = partitions_of(call, queue).await?;
    let mut topics = Vec::from_iter(partitions.into_iter().map(|at| at.topic));
    topics.dedup();
    Ok(topics)
}

fn only_topic(topics: Vec<String>) -> Result<String> {
    if topics.is_empty() {
        return Err(Reply::error(
            40401,
            "the queue's topic was deleted, or the caller may not describe it",
        ));
    }
    topics.try_into().map(|[topic]: [String; 1]| topic).map_err(|topics| invalid(format!("the queue's topics are {topics:?}, so the body needs `topic`; `timberline queue delete --topic` removes one")))
}

pub(super) async fn create(call: &Call<'_>, queue: &str) -> Result<Reply> {
    if call.body.len() > queue_options::BYTES_MAX {
        return Err(Reply::error(
            413,
            format!("the body exceeds {} bytes", queue_options::BYTES_MAX),
        ));
    }
    let (options, session) = (call.options::<QueueOptions>()?, &call.session);
    let mut request = options
        .into_request(queue, session.now_ms())
        .map_err(invalid)?;
    session.allow(Operation::Read, Resource::Group(queue))?;
    let known = unless(Reason::UnknownGroup, topics_of(call, queue).await)?;
    if request.topics.is_empty() {
        request.topics.push(match known {
            Some(known) if !known.is_empty() => only_topic(known)?,
            _ => queue.to_owned(),
        });
    }
    for topic in &request.topics {
        session.allow(Operation::Read, Resource::Topic(topic))?;
    }
    let setup = session.call(request).await?;
    let warnings = Value::from_iter(setup.warnings.into_iter().map(|warning| warning.message));
    ok(&json!({"queue": queue, "topic": setup.topics.first(), "warnings": warnings}))
}

pub(super) async fn receive(call: &Call<'_>, queue: &str) -> Result<Reply> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Options {
        topic: Option<String>,
        max_records: Option<i32>,
        #[serde(default)]
        wait_ms: i32,
    }

    let Options {
        topic,
        max_records,
        wait_ms,
    } = call.options()?;
    let (max_records @ 1..=1_000, 0..=WAIT_MS_MAX) = (max_records.unwrap_or(1), wait_ms) else {
        return Err(invalid(format!(
            "`max_records` must be 1 to 1000, and `wait_ms` 0 to {WAIT_MS_MAX}"
        )));
    };
    let (_permit, deadline) = (
        call.limits.poll(wait_ms)?,
        Instant::now() + Duration::from_millis(wait_ms as u64),
    );
    let topic = match topic {
        Some(topic) => topic,
        None => only_topic(topics_of(call, queue).await?)?,
    };
    let jobs = loop {
        let had_leaders = check_leaders(call, &topic);
        drop(call.limits.reserve(RESPONSE_BYTES)?);
        let max_wait_ms = deadline
            .saturating_duration_since(Instant::now())
            .min(WAIT_STEP)
            .as_millis() as i64;
        let request = v1::ReceiveRequest {
            group_id: queue.to_owned(),
            topic: topic.clone(),
            max_records,
            max_wait_ms,
        };
        let jobs = retrying(|| call.session.call(request.clone()))
            .await?
            .records;
        if !jobs.is_empty() {
            break jobs;
        }
        if Instant::now() >= deadline {
            had_leaders.and(check_leaders(call, &topic))?;
            check_readable(call, queue, &topic).await?;
            break jobs;
        }
    };
    let _memory = match call
        .limits
        .reserve(jobs.iter().flat_map(|job| &job.record).map(memory_of).sum())
    {
        Ok(memory) => memory,
        Err(refusal) => return put_back(call, queue, jobs).await.and(Err(refusal)),
    };
    let records = jobs.into_iter().map(|job| {
        let fields = json!({
            "receipt": URL_SAFE_NO_PAD.encode(job.receipt),
            "attempt": job.delivery_count,
            "final_attempt": job.is_final_attempt,
            "lock_ms": job.lock_ms,
            "topic": job.topic,
            "partition": job.partition,
        });
        Output(fields, job.record.unwrap_or_default())
    });
    with_records(call.limits, records, json!({})).await
}

/// Unlocks jobs without using an attempt.
async fn put_back(call: &Call<'_>, queue: &str, jobs: Vec<v1::QueueRecord>) -> Result<()> {
    let returned = jobs.into_iter().map(|job| v1::Acknowledgement {
        receipt: job.receipt,
        r#type: AcknowledgeType::Return.into(),
        ..Default::default()
    });
    call.session
        .call(v1::AcknowledgeRequest {
            group_id: queue.to_owned(),
            acknowledgements: returned.collect(),
        })
        .await?;
    Ok(())
}

/// A queue is not known to be empty while one of its partitions has no leader.
fn check_leaders(call: &Call<'_>, topic: &str) -> Result<()> {
    let cluster = call.session.overview()?;
    let (live, topic) = (
        cluster.live_brokers(),
        cluster.table().topic_named(topic).cloned(),
    );
    for (topic, number) in topic
        .iter()
        .flat_map(|topic| topic.numbered().map(move |(number, _)| (topic, number)))
    {
        if !cluster
            .leader_of(topic.id, number)
            .is_ok_and(|leader| live.contains(&leader))
        {
            return Err(Reply::error(
                50301,
                format!("{}/{number} has no leader, and may have jobs", topic.name),
            ));
        }
    }
    Ok(())
}

/// Nor is it known to be empty while a leader cannot read its records.
async fn check_readable(call: &Call<'_>, queue: &str, topic: &str) -> Result<()> {
    let partitions = partitions_of(call, queue).await?;
    let unreadable = partitions
        .iter()
        .find(|at| at.topic == topic && !at.problem.is_empty() && !at.copy_failed);
    match unreadable {
        Some(at) => Err(Reply::error(
            50301,
            format!("{topic}/{} may have jobs: {}", at.partition, at.problem),
        )),
        None => Ok(()),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Acknowledgement {
    receipt: String,
    action: Option<String>,
    delay: Option<String>,
    reason: Option<String>,
}

impl Acknowledgement {
    fn into_proto(self) -> Result<v1::Acknowledgement, String> {
        let kind = match (self.action.as_deref(), &self.delay, &self.reason) {
            (None | Some("accept"), None, None) => AcknowledgeType::Accept,
            (Some("renew"), None, None) => AcknowledgeType::Renew,
            (Some("reject"), None, _) => AcknowledgeType::Reject,
            (Some("release"), ..) => AcknowledgeType::Release,
            _ => return Err("`action` must be accept, renew, reject (with an optional reason) or release (with an optional delay and reason)".to_owned()),
        };
        Ok(v1::Acknowledgement {
            receipt: URL_SAFE_NO_PAD
                .decode(self.receipt)
                .map_err(|_| "the receipt is malformed")?
                .into(),
            r#type: kind.into(),
            delay_ms: self.delay.as_deref().map(duration_ms).transpose()?,
            reason: self.reason.unwrap_or_default().chars().take(256).collect(),
            is_interrupted: false,
        })
    }
}

pub(super) async fn acknowledge(call: &Call<'_>, queue: &str) -> Result<Reply> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Options {
        records: List<Acknowledgement, 1_000>,
    }

    let items = call.options::<Options>()?.records.0.into_iter().enumerate();
    let acknowledgements = items
        .map(|(index, item)| {
            item.into_proto()
                .map_err(|flaw| invalid(format!("record {index}: {flaw}")))
        })
        .collect::<Result<_>>()?;
    let results = call
        .session
        .call(v1::AcknowledgeRequest {
            group_id: queue.to_owned(),
            acknowledgements,
        })
        .await?
        .results;
    let errors = Vec::from_iter(
        results
            .iter()
            .map(|result| result.error.as_ref().map(ApiError::from_item)),
    );
    let results = results.iter().zip(&errors).map(|(result, error)| {
        json!({"error_code": error.as_ref().map(code_of), "error": error.as_ref().map(|error| &error.message), "dropped": result.is_dropped})
    });
    let body = json!({"results": Value::from_iter(results)});
    match deciding(errors.iter().flatten()) {
        Some(error) => Err(Reply::failure(error, body)),
        None => ok(&body),
    }
}
