//! What clients have learned about one partition. Each value begins with its number in the order of sending.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use timberline_client::{
    Client, ConsumedRecord, Consumer, ConsumerOptions, Isolation, OffsetReset, Position, Producer,
    ProducerRecord,
};
use timberline_test_cluster::simulation::{durable_offset, elapsed};
use uuid::Uuid;

use super::context::{Context, assert_explained, ensure, pick, receive, retry};

#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    pub(super) sent_at: Duration,
    /// When the record was first acknowledged or read, and its offset.
    pub(super) seen: Option<(Duration, i64)>,
    /// The producer reported that the record was not written.
    is_rejected: bool,
}

pub(super) struct History {
    pub(super) topic: &'static str,
    topic_id: Uuid,
    pub(super) partition: i32,
    pub(super) writes: RefCell<Vec<Write>>,
    by_offset: RefCell<BTreeMap<i64, usize>>,
    /// The offset below which retention and trims may have deleted records.
    pub(super) start_max: Cell<i64>,
    /// Whether the application has written its last record.
    pub(super) is_complete: Cell<bool>,
}

pub(super) fn value(number: usize, bytes: usize) -> String {
    format!("{number:07}:").repeat(bytes.div_ceil(8))
}

/// Also checks the rest of the value.
pub(super) fn number(stored: &Option<Bytes>) -> usize {
    let stored = str::from_utf8(stored.as_ref().unwrap()).unwrap();
    let number = stored[..7].parse().unwrap();
    assert!(
        stored == value(number, stored.len()),
        "INV-11: record {number} is damaged"
    );
    number
}

impl History {
    pub(super) fn new(context: &Context, topic: &'static str, partition: i32) -> History {
        History {
            topic,
            topic_id: context.topic_id(topic),
            partition,
            writes: RefCell::default(),
            by_offset: RefCell::default(),
            start_max: Cell::new(0),
            is_complete: Cell::new(false),
        }
    }

    /// Numbers a record that is about to be sent.
    pub(super) fn next_number(&self) -> usize {
        let mut writes = self.writes.borrow_mut();
        writes.push(Write {
            sent_at: elapsed(),
            seen: None,
            is_rejected: false,
        });
        writes.len() - 1
    }

    /// Returns whether the record was acknowledged.
    pub(super) async fn write(&self, producer: &Producer, bytes: usize) -> bool {
        self.write_with(producer, |number, record| {
            record.with_value(value(number, bytes))
        })
        .await
    }

    pub(super) async fn write_with(
        &self,
        producer: &Producer,
        fill: impl FnOnce(usize, ProducerRecord) -> ProducerRecord,
    ) -> bool {
        let number = self.next_number();
        let record = fill(
            number,
            ProducerRecord::new(self.topic).with_partition(self.partition),
        );
        let result = async { producer.send(record).await?.await }.await;
        match &result {
            Ok(written) => self.observe(written.offset, number),
            Err(error) => {
                tracing::info!(self.topic, self.partition, number, %error, "a write failed");
                assert_explained(error);
                let write = &mut self.writes.borrow_mut()[number];
                write.is_rejected = !error.outcome_unknown();
                assert!(
                    !write.is_rejected || write.seen.is_none(),
                    "{self}: record {number} is stored despite: {error}"
                );
            }
        }
        result.is_ok()
    }

    /// Writes the last record, which shows that writes succeed again.
    pub(super) async fn complete(&self, write: impl AsyncFn() -> bool) {
        retry("a record is acknowledged", async || {
            ensure(write().await, self.to_string())
        })
        .await;
        self.is_complete.set(true);
    }

    /// Records that a response has placed a record at an offset.
    pub(super) fn observe(&self, offset: i64, number: usize) {
        assert!(
            offset < durable_offset(self.topic_id, self.partition),
            "INV-1, INV-3: a client has seen offset {offset} of {self} before it was durable"
        );
        let known = *self.by_offset.borrow_mut().entry(offset).or_insert(number);
        assert_eq!(
            known, number,
            "INV-2, INV-3: {self} has two records at offset {offset}"
        );
        let write = &mut self.writes.borrow_mut()[number];
        assert!(
            !write.is_rejected,
            "{self} has the rejected record {number}"
        );
        let (_, known) = *write.seen.get_or_insert((elapsed(), offset));
        assert_eq!(known, offset, "INV-8: {self} has record {number} twice");
    }

    /// The offset after the last record that is known to be committed.
    pub(super) fn end(&self) -> i64 {
        self.by_offset
            .borrow()
            .last_key_value()
            .map_or(0, |(offset, _)| offset + 1)
    }

    pub(super) fn is_read_to(&self, position: i64) -> bool {
        self.is_complete.get() && position >= self.end()
    }

    /// Checks that the records continue from `start` without a gap, and agree with all responses.
    pub(super) fn observe_from(&self, start: i64, records: &[ConsumedRecord]) {
        for (offset, record) in (start..).zip(records) {
            assert_eq!(record.offset, offset, "INV-2, INV-14: {self} has a gap");
            self.observe(offset, number(&record.value));
        }
    }

    /// Reads the whole partition.
    pub(super) async fn check(&self, client: &Client) -> Vec<ConsumedRecord> {
        let end = self.end();
        let records = read(client, self.topic, self.partition).await;
        self.observe_from(0, &records);
        assert!(
            records.len() as i64 >= end,
            "INV-1: {self} has {} of {end} records",
            records.len()
        );
        records
    }
}

impl std::fmt::Display for History {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}/{}", self.topic, self.partition)
    }
}

pub(super) fn read_committed() -> ConsumerOptions {
    // Small buffers make flow control wait, and end responses between related records.
    let prefetch_bytes: usize = pick(&[4 << 10, 64 << 10, 16 << 20]);
    ConsumerOptions::default()
        .prefetch_bytes(prefetch_bytes)
        .max_response_bytes(prefetch_bytes.min(1 << 20))
        .isolation(Isolation::ReadCommitted)
}

/// A consumer of committed records from the beginning of a partition.
pub(super) async fn consumer(client: &Client, topic: &str, partition: i32) -> Consumer {
    retry("a consumer starts", async || {
        let mut consumer = client
            .consumer(read_committed().offset_reset(OffsetReset::Earliest))
            .await?;
        consumer
            .assign(topic, partition, Position::Earliest)
            .await
            .map(|()| consumer)
    })
    .await
}

pub(super) async fn offset(
    client: &Client,
    topic: &str,
    partition: i32,
    position: Position,
) -> i64 {
    let (admin, items) = (
        client.admin().with_isolation(Isolation::ReadUncommitted),
        [(partition, position)],
    );
    retry("an offset is found", async || {
        admin.list_offsets(topic, &items).await
    })
    .await[0]
        .offset
}

/// The committed records up to the current high watermark.
pub(super) async fn read(client: &Client, topic: &str, partition: i32) -> Vec<ConsumedRecord> {
    let end = offset(client, topic, partition, Position::Latest).await;
    let (mut consumer, mut records) = (consumer(client, topic, partition).await, Vec::new());
    retry("a partition is read", async || {
        while consumer.position(topic, partition) < Some(end)
            && let Some(record) = receive(consumer.recv()).await
        {
            records.push(record);
        }
        let position = consumer.position(topic, partition);
        ensure(
            position >= Some(end),
            (
                topic,
                partition,
                position,
                end,
                consumer.outages().borrow().clone(),
            ),
        )
    })
    .await;
    records
}
