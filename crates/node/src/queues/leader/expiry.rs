//! Keeps a job from waiting for its next attempt until retention has deleted it.

use std::convert::Infallible;
use std::time::Duration;

use timberline_proto::error::ApiError;

use super::partition::SharePartition;

const INTERVAL: Duration = Duration::from_secs(1);
/// Workers get a tenth of the retention time for a job's last attempts, within these bounds.
const MARGIN_MS_MIN: u64 = 2_000;
const MARGIN_MS_MAX: u64 = 600_000;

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
    pub(crate) async fn check_delay(&self, offset: i64, delay_ms: u32) -> Result<(), ApiError> {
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

/// Ends the back-off of jobs that are about to be deleted.
pub(super) async fn watch_retention(share: &SharePartition) -> Infallible {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(oldest) = share.inner.lock().delivery.first_in_backoff() else {
            continue;
        };
        let below = share.expiring_below(oldest, 0).await;
        if oldest < below {
            share.edit(|inner, _| inner.delivery.end_backoff_below(below));
        }
    }
}
