//! Tracks when the local metadata was last confirmed as current by `cluster::confirm`.

use std::time::{Duration, Instant};

use timberline_proto::error::ApiError;
use timberline_runtime::sync::Mutex;

/// How long the local metadata counts as current after a check with the controller. Longer than a
/// controller failover.
const CURRENT_FOR: Duration = Duration::from_secs(5);
/// A destructive action requires that the local metadata was verified to be current within this
/// time.
const FRESH_FOR: Duration = Duration::from_secs(1);

/// Evidence that the local metadata included everything committed at `requested_at`. Created only
/// by [`MetadataFreshness::confirm_once`].
#[derive(Clone, Copy, Debug)]
pub struct Confirmed {
    requested_at: Instant,
    /// The metadata revision that was verified to be current.
    pub revision: u64,
}

impl Confirmed {
    /// Whether the metadata was verified recently enough to justify a destructive action. The
    /// process may have stalled since the check.
    pub(crate) fn is_fresh(&self) -> bool {
        self.requested_at.elapsed() < FRESH_FOR
    }
}

/// Tracks when the local metadata was last confirmed to be current.
#[derive(Default)]
pub struct MetadataFreshness {
    confirmed: Mutex<Option<Confirmed>>,
    /// Allows one request at a time. Callers that arrive during a request share the result of the
    /// next request.
    last_request: tokio::sync::Mutex<Option<(Instant, Result<Confirmed, ApiError>)>>,
}

impl MetadataFreshness {
    /// Whether the local metadata is known to be current, so that local replicas may take over
    /// leadership.
    pub fn is_current(&self) -> bool {
        let confirmed = *self.confirmed.lock();
        confirmed.is_some_and(|confirmed| confirmed.requested_at.elapsed() < CURRENT_FOR)
    }

    /// Runs `request`, or reuses the result of a request started after this call. `request` returns
    /// a locally applied revision that a majority has confirmed.
    ///
    /// # Errors
    /// `request` failed.
    pub async fn confirm_once(
        &self,
        request: impl Future<Output = Result<u64, ApiError>>,
    ) -> Result<Confirmed, ApiError> {
        let called_at = Instant::now();
        let mut last = self.last_request.lock().await;
        if let Some((sent_at, response)) = &*last
            && *sent_at >= called_at
        {
            return response.clone();
        }
        let sent_at = Instant::now();
        let response = request.await.map(|revision| Confirmed {
            requested_at: sent_at,
            revision,
        });
        if let Ok(confirmed) = response {
            *self.confirmed.lock() = Some(confirmed);
        }
        *last = Some((sent_at, response.clone()));
        response
    }
}
