//! Consumers that tail a topic during a drill or read it back afterwards.

use std::time::Duration;

use timberline_client::{Client, Consumer, ConsumerOptions, Position};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::drill::tracker::{DecodedValue, Tracker, recognize};
use crate::error::{Error, Result};

/// Timeout for the next expected record.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A record that was read.
#[derive(Clone, Copy, Debug)]
pub struct ObservedRecord {
    pub partition: i32,
    pub offset: i64,
    pub seen: DecodedValue,
}

/// A consumer that tails a topic from the beginning and tracks the records it receives.
pub(super) struct Tail {
    ends: watch::Sender<Option<Vec<i64>>>,
    task: JoinHandle<Result<Vec<ObservedRecord>>>,
}

impl Tail {
    /// Starts the consumer.
    pub(super) async fn start(
        client: &Client,
        topic: &str,
        partitions: usize,
        run: u64,
    ) -> Result<Tail> {
        let mut consumer = consumer(client, topic, partitions).await?;
        let (ends, update) = watch::channel(None);
        let task = tokio::spawn(async move {
            let mut observed = Vec::new();
            let note = |partition, offset, value: &[u8]| {
                observed.push(ObservedRecord {
                    partition,
                    offset,
                    seen: recognize(run, value),
                });
            };
            read(&mut consumer, partitions, update, note).await?;
            Ok(observed)
        });
        Ok(Tail { ends, task })
    }

    /// Reads up to the given end offsets and returns the records in the order received.
    ///
    /// # Errors
    /// Fails if the consumer fails or times out waiting for records.
    pub(super) async fn finish(self, ends: Vec<i64>) -> Result<Vec<ObservedRecord>> {
        self.ends.send_replace(Some(ends));
        self.task.await?
    }
}

/// Returns the current end offsets of a topic's partitions.
pub async fn ends_of(client: &Client, topic: &str, partitions: usize) -> Result<Vec<i64>> {
    let latest: Vec<_> = (0..partitions as i32)
        .map(|partition| (partition, Position::Latest))
        .collect();
    let ends = client.admin().list_offsets(topic, &latest).await?;
    Ok(ends.iter().map(|end| end.offset).collect())
}

/// Reads a topic up to its current end and adds the records to the partition ledgers.
pub async fn read_back(client: &Client, topic: &str, trackers: &mut [Tracker]) -> Result<()> {
    let partitions = trackers.len();
    let note = |partition: i32, offset, value: &[u8]| {
        if let Some(trackers) = trackers.get_mut(partition as usize) {
            trackers.read(value, offset);
        }
    };
    read_all(client, topic, partitions, note).await
}

/// Reads a topic from the beginning to its current end.
pub async fn read_all(
    client: &Client,
    topic: &str,
    partitions: usize,
    note: impl FnMut(i32, i64, &[u8]),
) -> Result<()> {
    let ends = ends_of(client, topic, partitions).await?;
    let mut consumer = consumer(client, topic, partitions).await?;
    let (_keep, ends) = watch::channel(Some(ends));
    read(&mut consumer, partitions, ends, note).await
}

async fn consumer(client: &Client, topic: &str, partitions: usize) -> Result<Consumer> {
    let mut consumer = client.consumer(ConsumerOptions::default()).await?;
    for partition in 0..partitions as i32 {
        consumer
            .assign(topic, partition, Position::Earliest)
            .await?;
    }
    Ok(consumer)
}

/// Reads up to the end offsets, which may be supplied later. No timeout applies until they are
/// supplied.
async fn read(
    consumer: &mut Consumer,
    partitions: usize,
    mut ends: watch::Receiver<Option<Vec<i64>>>,
    mut note: impl FnMut(i32, i64, &[u8]),
) -> Result<()> {
    let mut positions = vec![0; partitions];
    let mut read = 0;
    loop {
        let wanted = ends.borrow_and_update().clone();
        let batch = match &wanted {
            None => tokio::select! {
                batch = consumer.recv_batch() => batch?,
                update = ends.changed() => match update {
                    Ok(()) => continue,
                    // The caller no longer needs the result.
                    Err(_) => return Ok(()),
                },
            },
            Some(ends) if positions.iter().zip(ends).all(|(at, end)| at >= end) => return Ok(()),
            Some(ends) => tokio::time::timeout(READ_TIMEOUT, consumer.recv_batch())
                .await
                .map_err(|_| Error::Starved {
                    read,
                    wanted: ends.iter().sum::<i64>() as u64,
                    after: READ_TIMEOUT,
                })??,
        };
        let Some(position) = positions.get_mut(batch.partition() as usize) else {
            continue;
        };
        *position = batch.next_offset();
        for record in batch.records() {
            let record = record?;
            note(
                batch.partition(),
                record.offset,
                &record.value.unwrap_or_default(),
            );
            read += 1;
        }
    }
}
