//! Copies failed records to the dead-letter topic, with the headers that a queue's dead letters have.

use std::sync::Arc;

use timberline_proto::error::Reason;

use super::scheduler::Failure;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::{Codec, ProducerOptions};
use crate::producer::{Producer, ProducerRecord};

const HEADER_PREFIX: &str = "__dlq.errors.";
const MESSAGE_CHARS_MAX: usize = 1_000;

#[derive(Clone)]
pub(super) struct DeadLetters {
    producer: Producer,
    /// For large copies. The others stay readable by clients that lack the codec.
    compressing: Producer,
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
            compressing: Producer::start(
                client.clone(),
                ProducerOptions::default().codec(Codec::Zstd),
            ),
            topic: topic.into(),
            group: group.into(),
        })
    }

    /// Returns when the dead letter is stored. A record that is too large to copy must not stop its partition.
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
        let mut reference = ProducerRecord::new(self.topic);
        for (name, text) in added {
            reference = reference.with_header_value(format!("{HEADER_PREFIX}{name}"), text);
        }
        let copy = ProducerRecord {
            key: original.key,
            value: original.value,
            headers: [original.headers, reference.headers.clone()].concat(),
            ..reference.clone()
        };
        for producer in [&self.producer, &self.compressing] {
            match store(producer, copy.clone()).await {
                Err(error) if exceeds_limit(&error) => {}
                result => return result,
            }
        }
        let (topic, partition, offset) = (&*original.topic, original.partition, original.offset);
        tracing::warn!(
            topic,
            partition,
            offset,
            "the dead letter omits the content of a large record"
        );
        let reason = "the copy exceeds the limits of the dead-letter topic";
        let reference =
            reference.with_header_value(format!("{HEADER_PREFIX}content.omitted"), reason);
        store(&self.producer, reference).await
    }
}

async fn store(producer: &Producer, record: ProducerRecord) -> Result<()> {
    producer.send(record).await?.await.map(drop)
}

fn exceeds_limit(error: &Error) -> bool {
    matches!(error, Error::InvalidRecord { .. })
        || matches!(
            error.reason(),
            Some(Reason::RecordTooLarge | Reason::MessageTooLarge)
        )
}
