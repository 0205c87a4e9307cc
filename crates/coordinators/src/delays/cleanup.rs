//! Deletes a delay topic's old segments, after copying the few records that still wait in them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use timberline_proto::error::ApiError;
use timberline_proto::levels::DELAY_COPIES_LEVEL;
use timberline_replication::shard::Work;
use timberline_state::delays::schedule::{BATCH_BYTES, Entry};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Delayed;
use super::log::{self, Destination};
use super::scheduler::Scheduler;

const INTERVAL: Duration = Duration::from_secs(10);
/// Each record may need its own read, and deliveries wait meanwhile.
const BATCH_RECORDS_MAX: usize = 1024;

pub(super) struct Cleanup {
    checked_at: Instant,
    /// The records to copy, with the offsets at which they are read.
    to_copy: VecDeque<(Entry, i64)>,
    /// The end of the last copies. An open transaction can keep them from being indexed.
    copies_end: i64,
}

impl Cleanup {
    pub(super) fn new() -> Cleanup {
        Cleanup {
            checked_at: Instant::now(),
            to_copy: VecDeque::new(),
            copies_end: 0,
        }
    }

    /// Does a bounded amount of work, and returns whether more is waiting.
    pub(super) async fn step(&mut self, scheduler: &Scheduler) -> bool {
        let result = match self.to_copy.is_empty() {
            false => self.copy_batch(scheduler).await,
            true if self.checked_at.elapsed() >= INTERVAL => self.check(scheduler).await,
            true => Ok(()),
        };
        if let Err(error) = &result {
            tracing::warn!(topic = scheduler.replica.topic.name, %error, "could not free old segments of a delay topic; retrying");
            self.checked_at = Instant::now();
        }
        if result.is_err() || self.to_copy.is_empty() {
            self.to_copy = VecDeque::new();
        }
        !self.to_copy.is_empty()
    }

    /// Deletes what is no longer needed, or else selects the records that prevent that.
    async fn check(&mut self, scheduler: &Scheduler) -> Result<(), ApiError> {
        let Delayed {
            host, partition, ..
        } = &*scheduler.replica;
        let shared = Arc::clone(&scheduler.replica);
        let expired = scheduler
            .replica
            .with_log(move |_| Ok(expired_below(&shared)))
            .await?;
        let wanted = expired.min(scheduler.progress_offset.load(Ordering::Relaxed));
        let Some((before, progress)) = scheduler.schedule.lock().plan_deletion(wanted) else {
            return Ok(());
        };
        self.checked_at = Instant::now();
        if before > partition.ends().log_start {
            if let Some(progress) = progress {
                scheduler.store(&progress).await?;
            }
            let (replica, (reply, _)) = (partition.replica, oneshot::channel());
            host.replicas.shards.submit(
                replica,
                Work::Trim {
                    replica,
                    before: Some(before),
                    reply,
                },
            );
        }
        let has_level = host.replicas.metadata.table().feature_level() >= DELAY_COPIES_LEVEL;
        let freed_bytes = partition.log.segments().bytes_freed(before..expired);
        let schedule = scheduler.schedule.lock();
        if has_level && schedule.end() >= self.copies_end {
            let records = schedule.records_to_copy(expired, freed_bytes).into_iter();
            self.to_copy = records
                .map(|entry| (entry, schedule.location(entry)))
                .collect();
        }
        Ok(())
    }

    async fn copy_batch(&mut self, scheduler: &Scheduler) -> Result<(), ApiError> {
        let mut bytes = 0;
        let fitting = self
            .to_copy
            .iter()
            .take(BATCH_RECORDS_MAX)
            .take_while(|(entry, _)| {
                bytes += entry.bytes();
                bytes <= BATCH_BYTES
            });
        let count = fitting.count().max(1);
        let offsets = Vec::from_iter(self.to_copy.drain(..count).map(|(_, offset)| offset));
        let now_ms = scheduler.replica.host.replicas.clock.now_ms();
        let batch = scheduler
            .replica
            .with_log(move |log| log::copy(log, &offsets, Destination::SameLog, now_ms))
            .await?;
        self.copies_end = scheduler.append(batch).await? + count as i64;
        Ok(())
    }
}

/// The end of the segments that are old enough to be deleted. Blocking.
fn expired_below(
    Delayed {
        host,
        topic,
        partition,
        ..
    }: &Delayed,
) -> i64 {
    let age_ms = topic.config.load().delivery.delivered_retention_ms();
    let expired =
        partition
            .log
            .local_retention_target(&host.replicas.clock.ages(), None, Some(age_ms));
    expired.unwrap_or(0)
}
