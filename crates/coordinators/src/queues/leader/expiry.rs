//! Keeps a job from waiting for its next attempt until retention has deleted it.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use timberline_proto::error::ApiError;
use timberline_state::queues::delivery::Delivery;
use tokio::time::Instant;

use super::partition::SharePartition;

const INTERVAL: Duration = Duration::from_secs(1);
/// Workers get a tenth of the retention time for a job's last attempts, within these bounds.
const MARGIN_MS_MIN: u64 = 2_000;
const MARGIN_MS_MAX: u64 = 600_000;
/// How long retention waits for the jobs whose back-off it has ended: while no worker processes them, and in total.
const HOLD_IDLE_MAX: Duration = Duration::from_secs(30);
const HOLD_MAX: Duration = Duration::from_mins(10);

/// The jobs that retention waits for.
struct Retried {
    offsets: Range<i64>,
    unfinished: i64,
    since: Instant,
    active_at: Instant,
}

impl Retried {
    fn new(offsets: Range<i64>) -> Retried {
        Retried {
            offsets,
            unfinished: i64::MAX,
            since: Instant::now(),
            active_at: Instant::now(),
        }
    }

    /// Records the workers' progress, and returns whether the wait is over.
    fn update(&mut self, delivery: &Delivery) -> bool {
        let unfinished = delivery.count_unfinished(self.offsets.clone());
        if unfinished < self.unfinished || delivery.has_locked(self.offsets.clone()) {
            self.active_at = Instant::now();
        }
        self.unfinished = unfinished;
        unfinished == 0
            || self.active_at.elapsed() >= HOLD_IDLE_MAX
            || self.since.elapsed() >= HOLD_MAX
    }
}

impl SharePartition {
    /// The offset below which a job cannot wait for `delay_ms`. The result is exact from `oldest`.
    async fn expiring_below(&self, oldest: i64, delay_ms: u64) -> i64 {
        let (replicas, log) = (&self.host.replicas, &self.partition.log);
        let (ages, retention_ms) = (replicas.clock.ages(), self.topic.config.load().retention_ms);
        let period_ms =
            delay_ms + retention_ms.map_or(0, |ms| (ms / 10).clamp(MARGIN_MS_MIN, MARGIN_MS_MAX));
        let (local, local_start) = (
            log.expiring_below(&ages, period_ms),
            log.segments().local_start(),
        );
        let Some(retention_ms) = retention_ms.filter(|_| (local..local_start).contains(&oldest))
        else {
            return local;
        };
        let time_ms = ages
            .now_ms
            .saturating_add_unsigned(period_ms)
            .saturating_sub_unsigned(retention_ms);
        let history = replicas.tier.lookups().history(&self.partition);
        match timberline_runtime::spawn_blocking(move || history.offset_for_time(time_ms.max(0)))
            .await
        {
            Ok(Ok(found)) => found.map_or(local_start, |(offset, _)| offset.min(local_start)),
            // The next check still ends the wait in time if the store is available by then.
            _ => local,
        }
    }

    /// # Errors
    /// `INVALID_ARGUMENT` if the job cannot wait this long.
    pub async fn check_delay(&self, offset: i64, delay_ms: u32) -> Result<(), ApiError> {
        if delay_ms == 0 || offset >= self.expiring_below(offset, delay_ms.into()).await {
            return Ok(());
        }
        let message = format!(
            "the retention of topic {} may delete the job before its delay of {delay_ms} ms ends, so it was not released; use a shorter delay, raise the retention, or write the job again as a delayed record",
            self.topic.name
        );
        Err(ApiError::invalid("delay_ms", message))
    }
}

/// Ends the back-off of jobs that are about to be deleted. A size limit can be reached at any moment, so
/// retention stops at the first job in back-off until that has happened.
pub(super) async fn watch_retention(share: &SharePartition) -> Infallible {
    let hold = share.partition.log.retention_hold();
    // The jobs below `given_up` have had their time.
    let (mut retried, mut given_up) = (None::<Retried>, 0);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let oldest = {
            let delivery = &share.inner.lock().delivery;
            if let Some(jobs) = retried.take_if(|jobs| jobs.update(delivery)) {
                given_up = jobs.offsets.end;
            }
            delivery.first_in_backoff()
        };
        let held = retried
            .as_ref()
            .map(|jobs| jobs.offsets.start)
            .or(oldest)
            .map_or(i64::MAX, |offset| offset.max(given_up));
        hold.store(held, Ordering::Release);
        let Some(oldest) = oldest else { continue };
        let below = share.expiring_below(oldest, 0).await;
        if oldest < below {
            if let Some(jobs) = &mut retried {
                jobs.offsets.end = jobs.offsets.end.max(below);
            } else if held < below {
                retried = Some(Retried::new(held..below));
                tracing::warn!(
                    group = &*share.group,
                    topic = share.topic.name,
                    "jobs are retried early because retention is about to delete them; raise retention.ms or retention.bytes"
                );
            }
            share.edit(|inner, _| inner.delivery.end_backoff_below(below));
        }
    }
}
