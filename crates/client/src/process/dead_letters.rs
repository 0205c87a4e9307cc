//! Copies failed records to the dead-letter topic, with the headers that a queue's dead letters have.

use std::sync::Arc;

use super::scheduler::Failure;
use crate::client::Client;
use crate::error::Result;
use crate::options::ProducerOptions;
use crate::producer::{Producer, ProducerRecord};

const HEADER_PREFIX: &str = "__dlq.errors.";
const MESSAGE_CHARS_MAX: usize = 1_000;

#[derive(Clone)]
pub(super) struct DeadLetters {
    producer: Producer,
    topic: Arc<str>,
    group: Arc<str>,
}

impl DeadLetters {
    /// Fails if the topic does not exist, which would otherwise show only at the first failed record.
    pub(super) async fn open(client: &Client, topic: &str, group: &str) -> Result<DeadLetters> {
        let producer = Producer::start(client.clone(), ProducerOptions::default());
        producer.prepare(topic).await?;
        Ok(DeadLetters {
            producer,
            topic: topic.into(),
            group: group.into(),
        })
    }

    /// Returns when the copy is stored.
    pub(super) async fn write(self, failure: Failure) -> Result<()> {
        let original = failure.record;
        let message = failure.error.to_string();
        let added = [
            ("topic", original.topic.to_string()),
            ("topic.id", original.topic_id.to_string()),
            ("partition", original.partition.to_string()),
            ("offset", original.offset.to_string()),
            ("group", self.group.to_string()),
            ("delivery.count", failure.attempts.to_string()),
            ("message", message.chars().take(MESSAGE_CHARS_MAX).collect()),
        ];
        let mut copy = ProducerRecord::new(self.topic);
        copy.key = original.key;
        copy.value = original.value;
        copy.headers = original.headers;
        for (name, text) in added {
            copy = copy.with_header_value(format!("{HEADER_PREFIX}{name}"), text);
        }
        self.producer.send(copy).await?.await.map(drop)
    }
}
