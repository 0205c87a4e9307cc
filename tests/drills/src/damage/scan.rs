//! Verifies a log with known contents, skipping reported damage.

use std::time::Duration;

use timberline_client::{Client, ConsumerOptions, Error as ClientError, Position, RecordBatch};
use timberline_workload::drill::tail::ends_of;
use timberline_workload::drill::tracker::{DecodedValue, recognize};
use timberline_workload::{Error, Result};

/// Timeout for an expected record.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum errors per scan. After each error the scan resumes at another offset.
const ERRORS_MAX: usize = 10_000;

/// The topic's expected contents: the records that initially filled it, followed by those of the
/// background load.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    pub(super) fill_run: u64,
    pub(super) load_run: u64,
    /// Each partition's end offset after the initial fill.
    pub(super) fill_ends: Vec<i64>,
}

impl Layout {
    /// Whether this record is valid at this offset. `last` is the sequence number of the previous
    /// background-load record. Records that the producer abandoned may be missing, but none may be
    /// duplicated or reordered.
    fn is_valid(&self, partition: i32, offset: i64, value: &[u8], last: &mut Option<u64>) -> bool {
        let end = self.fill_ends.get(partition as usize).copied();
        if offset < end.unwrap_or_default() {
            let written = DecodedValue::Record {
                partition,
                number: offset as u64,
            };
            return recognize(self.fill_run, value) == written;
        }
        match recognize(self.load_run, value) {
            DecodedValue::Record {
                partition: record_partition,
                number,
            } => record_partition == partition && last.replace(number) < Some(number),
            _ => false,
        }
    }
}

/// The results of a scan.
#[derive(Clone, Debug, Default)]
pub(super) struct Scan {
    pub(super) read: u64,
    /// Records that differ from those written at their offsets.
    pub(super) wrong: u64,
    /// Number of missing records per partition.
    pub(super) missing: Vec<i64>,
    /// The end offset of each partition.
    ends: Vec<i64>,
    /// The last background-load sequence number read from each partition.
    last: Vec<Option<u64>>,
    /// Errors returned in place of the missing records.
    pub(super) errors: Vec<ClientError>,
}

impl Scan {
    pub(super) fn missing(&self) -> i64 {
        self.missing.iter().sum()
    }

    /// Counts records as missing if a partition ends before its expected end offset.
    pub(super) fn count_ends(&mut self, ends: &[i64]) {
        let reached = self.ends.iter().zip(ends);
        for ((reached, end), missing) in reached.zip(&mut self.missing) {
            *missing += (end - reached).max(0);
        }
    }
}

/// Reads from the beginning to the current end, skipping damaged ranges.
pub(super) async fn scan(client: &Client, topic: &str, layout: &Layout) -> Result<Scan> {
    let partitions = layout.fill_ends.len();
    let mut scan = Scan {
        missing: vec![0; partitions],
        last: vec![None; partitions],
        ..Scan::default()
    };
    let ends = ends_of(client, topic, partitions).await?;
    let mut consumer = client.consumer(ConsumerOptions::default()).await?;
    for partition in 0..partitions as i32 {
        consumer
            .assign(topic, partition, Position::Earliest)
            .await?;
    }
    let mut next = vec![0; partitions];
    while next.iter().zip(&ends).any(|(next, end)| next < end) {
        let received = tokio::time::timeout(READ_TIMEOUT, consumer.recv_batch()).await;
        let received = received.map_err(|_| Error::Starved {
            read: scan.read,
            wanted: ends.iter().sum::<i64>() as u64,
            after: READ_TIMEOUT,
        })?;
        match received {
            Ok(batch) => {
                if let Some(next) = next.get_mut(batch.partition() as usize) {
                    scan.batch(layout, &batch, next)?;
                }
            }
            Err(error) => {
                let (partition, to) = resume_position(&error).ok_or_else(|| error.clone())?;
                scan.errors.push(error);
                if scan.errors.len() > ERRORS_MAX {
                    return Err(Error::Invalid(format!(
                        "{topic} has more than {ERRORS_MAX} damaged ranges"
                    )));
                }
                let Some(next) = next.get_mut(partition as usize) else {
                    continue;
                };
                scan.missing[partition as usize] += (to - *next).max(0);
                *next = to.max(*next);
                consumer
                    .seek(topic, partition, Position::Offset(to))
                    .await?;
            }
        }
    }
    scan.ends = ends;
    Ok(scan)
}

/// The partition and offset at which to resume after damage.
fn resume_position(error: &ClientError) -> Option<(i32, i64)> {
    match error {
        ClientError::DataDamaged { partition, to, .. }
        | ClientError::CorruptBatch { partition, to, .. } => Some((*partition, *to)),
        _ => None,
    }
}

impl Scan {
    fn batch(&mut self, layout: &Layout, batch: &RecordBatch, next: &mut i64) -> Result<()> {
        let partition = batch.partition();
        for record in batch.records() {
            let record = record?;
            self.missing[partition as usize] += (record.offset - *next).max(0);
            let value = record.value.unwrap_or_default();
            let again = record.offset < *next;
            let last = &mut self.last[partition as usize];
            let right = layout.is_valid(partition, record.offset, &value, last);
            self.wrong += u64::from(again || !right);
            self.read += 1;
            *next = record.offset + 1;
        }
        *next = batch.next_offset().max(*next);
        Ok(())
    }
}
