//! Advances the offset up to which a replica with `delivery.delay.ms` is readable.

use std::sync::Arc;
use std::time::Duration;

use timberline_replication::partition::Signal;
use timberline_state::delays::release::Release;
use timberline_tier::History;
use tokio::time::{Instant, sleep, timeout};

use super::{Delayed, Delays, NO_AGREED_TIME, TICK};

const INTERVAL_MIN: Duration = Duration::from_millis(10);
/// An append time that is further in the future comes from a wrong clock.
const AHEAD_MS_MAX: i64 = 60_000;
/// Readers get this long for a released record, even if the topic's settings give them no time.
const GRACE_MIN: Duration = Duration::from_secs(5);

/// Runs until the delay changes or the replica is removed.
pub(super) async fn run(delays: &Arc<Delays>, replica: &Arc<Delayed>, delay_ms: i64) {
    let (mut release, signal, partition) =
        (Release::new(delay_ms), Signal::new(), &replica.partition);
    let (mut sampled_at, mut sampled_end) = (Instant::now(), 0);
    let initial_end = partition.log.segments().end_offset();
    while replica.is_hosted() && replica.topic.config.load().delivery.delay_ms == delay_ms {
        let (delays, shared) = (Arc::clone(delays), Arc::clone(replica));
        let advanced = replica
            .with_log(move |log| {
                Ok((
                    advance(&delays, &shared, log, &mut release, delay_ms, initial_end),
                    release,
                ))
            })
            .await;
        let Ok((wait_ms, advanced)) = advanced else {
            break;
        };
        release = advanced;
        let grace = Duration::from_millis(replica.topic.config.load().release_grace_ms());
        if sampled_at.elapsed() >= grace.max(GRACE_MIN) {
            partition.log.set_removable_below(sampled_end);
            (sampled_at, sampled_end) = (Instant::now(), release.end());
        }
        match wait_ms {
            Some(ms) => {
                sleep(Duration::from_millis(ms.unsigned_abs()).clamp(INTERVAL_MIN, TICK)).await
            }
            None => {
                partition.waiters().register(&signal, 0);
                if partition.ends().high_watermark <= release.end() {
                    let _ = timeout(TICK, signal.wait()).await;
                }
                partition.waiters().unregister(&signal, 0);
            }
        }
    }
    partition.log.set_removable_below(0);
    partition.advanced();
}

/// Returns the time in ms until more records may be due. Blocking.
fn advance(
    delays: &Delays,
    replica: &Delayed,
    log: &History,
    release: &mut Release,
    delay_ms: i64,
    initial_end: i64,
) -> Option<i64> {
    let partition = &replica.partition;
    let (ends, local_start) = (partition.ends(), partition.log.segments().local_start());
    let now = delays.time_for(delay_ms);
    let time_problem = now.1.is_none().then(|| NO_AGREED_TIME.to_owned());
    let mut problem = time_problem.clone();
    let mut time_of = |offset| {
        log.append_time_of(offset)
            .inspect_err(|error| problem = Some(error.to_string()))
            .ok()
            .flatten()
    };
    // The store is needed only if no local record is due (INV-18).
    let mut wait_ms = release.advance(
        now,
        local_start.max(ends.log_start)..ends.high_watermark,
        &mut time_of,
    );
    if release.end().max(ends.log_start) < local_start {
        wait_ms = release.advance(now, ends.log_start..ends.high_watermark, &mut time_of);
    }
    problem.take_if(|_| wait_ms.is_none());
    if problem.is_none() || release.end() > 0 {
        partition.release(delay_ms, release.end());
    }
    let ahead_ms = partition.log.last_append_time_ms() - replica.host.replicas.clock.now_ms();
    if wait_ms.is_some()
        && release.end().max(ends.log_start) < initial_end
        && ahead_ms > AHEAD_MS_MAX
        && time_problem.is_none()
    {
        problem.get_or_insert_with(|| "a wrong clock has dated records in the future, so their delay has started again, and lag omits them".to_owned());
    }
    // Without a time, the replica also rejects writes.
    *replica.problem.lock() = problem.or(time_problem);
    wait_ms
}
