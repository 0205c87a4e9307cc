//! The body of `PUT /queues/{queue}`, whose fields are the flags of `timberline queue create`.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::value::RawValue;
use timberline_proto::procedures::{ATTEMPTS, BACKOFF};
use timberline_proto::v1::{self, reset_offsets_item::To};

use super::time::{duration_ms, time_ms};

/// Enough for the longest list of topics. Parsed lists take many times their size.
pub(super) const BYTES_MAX: usize = 256 << 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct QueueOptions {
    topic: Option<String>,
    topics: Option<Vec<String>>,
    from: Option<Box<RawValue>>,
    dead_letters: Option<String>,
    #[serde(default)]
    delays: bool,
    attempts: Option<u32>,
    backoff: Option<Steps>,
    lock: Option<String>,
    order: Option<String>,
    set: Option<BTreeMap<String, Box<RawValue>>>,
}

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "`backoff` must be an array of durations, such as [\"1s\", \"5m\"]"
)]
enum Steps {
    List(Vec<String>),
    CommaSeparated(String),
}

impl Steps {
    fn setting(&self) -> Result<String, String> {
        let steps = match self {
            Steps::List(steps) => Vec::from_iter(steps.iter().map(String::as_str)),
            Steps::CommaSeparated(steps) => steps.split(',').collect(),
        };
        Ok(steps
            .into_iter()
            .map(milliseconds)
            .collect::<Result<Vec<_>, _>>()?
            .join(","))
    }
}

fn milliseconds(duration: &str) -> Result<String, String> {
    duration_ms(duration).map(|ms| ms.to_string())
}

/// A string's content, or else the JSON itself.
fn text_of(json: &RawValue) -> String {
    serde_json::from_str(json.get()).unwrap_or_else(|_| json.get().to_owned())
}

fn start(text: &str, now_ms: i64) -> Result<v1::ResetOffsetsItem, String> {
    let to = match (text, text.parse()) {
        ("beginning" | "earliest", _) => To::Earliest(true),
        ("end" | "latest", _) => To::Latest(true),
        (_, Ok(offset @ 0..)) => To::Offset(offset),
        _ => To::TimestampMs(match duration_ms(text) {
            Ok(age_ms) => now_ms - age_ms,
            Err(_) => time_ms(
                text,
                now_ms,
                "beginning, end, an offset, an age such as 2h, or ",
            )
            .map_err(|problem| format!("`from`: {problem}"))?,
        }),
    };
    Ok(v1::ResetOffsetsItem {
        to: Some(to),
        ..Default::default()
    })
}

impl QueueOptions {
    pub(super) fn into_request(
        self,
        queue: &str,
        now_ms: i64,
    ) -> Result<v1::CreateQueueRequest, String> {
        let named = [
            (ATTEMPTS, self.attempts.map(|attempts| attempts.to_string())),
            (
                BACKOFF,
                self.backoff.as_ref().map(Steps::setting).transpose()?,
            ),
            (
                "share.record.lock.duration.ms",
                self.lock.as_deref().map(milliseconds).transpose()?,
            ),
            ("share.ordering", self.order),
        ];
        let named = named
            .into_iter()
            .filter_map(|(key, value)| Some((key.to_owned(), value?)));
        let others = self
            .set
            .into_iter()
            .flatten()
            .map(|(key, value)| (key, text_of(&value)));
        let changes = named.chain(others).map(|(key, value)| v1::ConfigChange {
            key,
            value: Some(value),
        });
        Ok(v1::CreateQueueRequest {
            queue: Some(v1::ConfigureQueueRequest {
                group_id: queue.to_owned(),
                changes: changes.collect(),
                dead_letter_topic: self.dead_letters,
            }),
            topics: self
                .topic
                .into_iter()
                .chain(self.topics.unwrap_or_default())
                .collect(),
            start: self
                .from
                .map(|from| start(&text_of(&from), now_ms))
                .transpose()?,
            delays: self.delays,
        })
    }
}
