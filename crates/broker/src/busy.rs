//! Measures the time spent polling a future, for request quotas.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use timberline_service::{Flow, Session};

/// Polling time that has not yet been charged to a quota.
#[derive(Debug, Default)]
pub(crate) struct BusyTime(AtomicU64);

impl BusyTime {
    /// Runs `work` and adds up the time spent polling it. Time spent waiting is not counted.
    pub(crate) async fn measure<F: Future>(&self, work: F) -> F::Output {
        let mut work = pin!(work);
        std::future::poll_fn(|context| {
            let begun = Instant::now();
            let polled = work.as_mut().poll(context);
            let nanos = begun.elapsed().as_nanos() as u64;
            self.0.fetch_add(nanos, Ordering::Relaxed);
            polled
        })
        .await
    }

    /// Charges the time measured since the last call to the caller's quota. Returns the throttle
    /// time.
    pub(crate) fn charge(&self, session: &Session, client_id: &str) -> Duration {
        let micros = self.0.swap(0, Ordering::Relaxed) / 1000;
        session.charge_quota(Flow::Requests, client_id, micros as usize)
    }
}
