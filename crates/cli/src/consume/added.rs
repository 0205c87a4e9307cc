//! Finds the partitions that are added to topics while they are read.

use std::collections::BTreeMap;
use std::time::Duration;

use timberline_client::{Client, TopicPartition};
use tokio::sync::mpsc;

use super::plan::{Range, Ranges};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A background task polls the topics until this value is dropped.
pub(super) struct AddedPartitions(mpsc::Receiver<Ranges>);

impl AddedPartitions {
    /// Watches the topics of `known`, which lists all of their partitions.
    pub(super) fn watch<'a>(
        client: &Client,
        known: impl Iterator<Item = &'a TopicPartition>,
    ) -> AddedPartitions {
        let mut counts = BTreeMap::new();
        for at in known {
            *counts.entry(at.topic.clone()).or_insert(0) += 1;
        }
        let (client, (sender, receiver)) = (client.clone(), mpsc::channel(1));
        tokio::spawn(async move {
            while !counts.is_empty() && !sender.is_closed() {
                tokio::time::sleep(POLL_INTERVAL).await;
                for (topic, count) in &mut counts {
                    // The consumer reports outages and deleted topics.
                    let Ok(now) = client.refresh_metadata(topic).await else {
                        continue;
                    };
                    let total = (now.partitions.len() as i32).max(*count);
                    let added: Ranges = (std::mem::replace(count, total)..total)
                        .map(|number| (TopicPartition::new(topic.clone(), number), Range::ALL))
                        .collect();
                    if !added.is_empty() && sender.send(added).await.is_err() {
                        return;
                    }
                }
            }
        });
        AddedPartitions(receiver)
    }

    /// Waits for added partitions. Never completes if no topic is watched.
    pub(super) async fn next(&mut self) -> Ranges {
        match self.0.recv().await {
            Some(added) => added,
            None => std::future::pending().await,
        }
    }
}
