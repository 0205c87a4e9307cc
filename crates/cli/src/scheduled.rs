//! A topic's scheduled records, for the commands that describe, empty or delete it or its queues.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use serde_json::{Value, json};
use timberline_client::Admin;

use crate::output::warn;
use crate::values::count;

/// Longer than a broker waits for the leaders. An outage must not hold up the command itself.
const TIMEOUT: Duration = Duration::from_secs(4);
const CONCURRENCY: usize = 32;

/// The records that wait in a delay topic.
pub(crate) struct Scheduled {
    pub(crate) delay_topic: String,
    target: String,
    /// `None` if it is unknown.
    waiting: Option<i64>,
}

/// Finds the delay topics among these topics, and those of these topics.
pub(crate) async fn look_up<'a>(
    admin: &Admin,
    topics: impl IntoIterator<Item = &'a String>,
) -> Vec<Scheduled> {
    let of_one = async |topic: &String| {
        let status = tokio::time::timeout(TIMEOUT, admin.describe_delays(topic, 0))
            .await
            .ok()?
            .ok()?;
        let waiting = status
            .partitions
            .iter()
            .map(|partition| partition.waiting)
            .sum();
        status.delay_topic.map(|source| Scheduled {
            delay_topic: source.name,
            target: source.target,
            waiting,
        })
    };
    let found = futures::stream::iter(BTreeSet::from_iter(topics))
        .map(of_one)
        .buffered(CONCURRENCY);
    found.filter_map(std::future::ready).collect().await
}

/// Warns of the scheduled records that a command on these topics leaves.
pub(crate) async fn warn_of_remaining(admin: &Admin, topics: &[String]) {
    for found in look_up(admin, topics).await {
        if found.waiting != Some(0) && !topics.contains(&found.delay_topic) {
            warn(&format!(
                "scheduled records remain, and will be delivered to {}: {}; cancel them with `timberline topic trim {} --all`",
                found.target,
                found.text(),
                found.delay_topic
            ));
        }
    }
}

impl Scheduled {
    pub(crate) fn text(&self) -> String {
        let number = self
            .waiting
            .map_or("an unknown number of records".to_owned(), |number| {
                count(number, "record")
            });
        format!("{number} in {}", self.delay_topic)
    }

    pub(crate) fn value(&self) -> Value {
        json!({"target": self.target, "delay_topic": self.delay_topic, "waiting": self.waiting})
    }
}
