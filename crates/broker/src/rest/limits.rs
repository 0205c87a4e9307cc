//! Bounds on the memory, the processor time and the waiting of all requests together.

use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::{BodyDataStream, HttpBody};
use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use futures::StreamExt;
use timberline_proto::error::{ApiError, Reason};
use timberline_service::{Flow, Session};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::response::{Reply, Result};

const BODY_BYTES_MAX: usize = 8 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(20);
const DISCARDED_BYTES_MAX: usize = 64 << 20;
/// Longer than the throttle time that a single write can cause.
const QUOTA_WAIT_MAX: Duration = Duration::from_secs(35);
const MEMORY_BYTES_MAX: usize = 128 << 20;
/// Smaller amounts are always granted, so that large requests cannot block acknowledgements.
const SMALL_BYTES: usize = 16 << 10;
const POLLS_MAX: usize = 1_000;
pub(super) const WAIT_MS_MAX: i32 = 20_000;
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_TIME: Duration = Duration::from_secs(5);

pub(super) struct Limits {
    used_bytes: Arc<AtomicUsize>,
    polls: Semaphore,
    workers: Arc<Semaphore>,
}

/// Memory that counts until this is dropped.
pub(super) struct Reservation(Arc<AtomicUsize>, usize);

impl Drop for Reservation {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

struct Counted {
    bytes: Vec<u8>,
    _reservation: Reservation,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Limits {
    pub(super) fn new() -> Limits {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Limits {
            used_bytes: Arc::default(),
            polls: Semaphore::new(POLLS_MAX),
            workers: Arc::new(Semaphore::new(cores)),
        }
    }

    fn charge(&self, bytes: usize) -> Reservation {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        Reservation(Arc::clone(&self.used_bytes), bytes)
    }

    pub(super) fn reserve(&self, bytes: usize) -> Result<Reservation> {
        match bytes <= SMALL_BYTES || self.used_bytes.load(Ordering::Relaxed) < MEMORY_BYTES_MAX {
            true => Ok(self.charge(bytes)),
            false => Err(Reply::error(
                42901,
                "other requests use all memory of this broker's HTTP API",
            )),
        }
    }

    /// Counts bytes for as long as they exist, even beyond the limit.
    pub(super) fn counted(&self, bytes: Vec<u8>) -> Bytes {
        Bytes::from_owner(Counted {
            _reservation: self.charge(bytes.len()),
            bytes,
        })
    }

    /// Reads a body. A slow client occupies only what it has sent.
    pub(super) async fn receive(&self, chunks: &mut BodyDataStream) -> Result<Bytes> {
        let too_large = || Reply::error(413, format!("the body exceeds {BODY_BYTES_MAX} bytes"));
        if HttpBody::size_hint(chunks).lower() > BODY_BYTES_MAX as u64 {
            return Err(too_large());
        }
        let deadline = Instant::now() + BODY_TIMEOUT;
        let (mut bytes, mut reservation) = (Vec::new(), None);
        let too_slow = |_| {
            Reply::error(
                408,
                format!("the body was not received within {BODY_TIMEOUT:?}"),
            )
        };
        while let Some(chunk) = timeout_at(deadline, chunks.next())
            .await
            .map_err(too_slow)?
        {
            let chunk = chunk.map_err(|_| Reply::error(400, "the body is incomplete"))?;
            if bytes.len() + chunk.len() > BODY_BYTES_MAX {
                return Err(too_large());
            }
            reservation.replace(self.reserve(bytes.len() + chunk.len())?);
            bytes.extend_from_slice(&chunk);
        }
        Ok(self.counted(bytes))
    }

    /// Admits a request that waits for records.
    pub(super) fn poll(&self, wait_ms: i32) -> Result<Option<SemaphorePermit<'_>>> {
        let permit = (wait_ms > 0).then(|| self.polls.try_acquire()).transpose();
        permit.map_err(|_| {
            Reply::error(
                42901,
                format!("{POLLS_MAX} long polls are already waiting at this broker"),
            )
        })
    }

    /// Runs work outside the network threads, on a bounded number of others.
    pub(super) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit = Arc::clone(&self.workers).acquire_owned().await;
        let done = timberline_runtime::spawn_blocking(move || (work(), permit)).await;
        done.map_err(|error| match error.is_panic() {
            true => Reply::error(500, "the request has failed; see the broker's log"),
            false => Reply::error(50301, "the broker is stopping"),
        })?
        .0
    }
}

/// Decompresses a body, to which the same limit applies as to any other. Blocking.
pub(super) fn gunzip(body: &[u8]) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match MultiGzDecoder::new(body)
        .take(BODY_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)
    {
        Ok(..=BODY_BYTES_MAX) => Ok(bytes),
        Ok(_) => Err(Reply::error(
            413,
            format!("the decompressed body exceeds {BODY_BYTES_MAX} bytes"),
        )),
        Err(error) => Err(Reply::error(
            400,
            format!("the body is not valid gzip: {error}"),
        )),
    }
}

/// Waits for the caller's quotas, before its request occupies memory that others need.
pub(super) async fn admit(session: &mut Session, flows: &[Flow]) -> Result<()> {
    let admitted = timeout(QUOTA_WAIT_MAX, session.admit(flows)).await;
    Ok(admitted.map_err(|_| Reply::error(42901, "the user has exceeded a quota"))??)
}

/// Reads the rest of a refused body, because many clients read no response until they have sent it.
pub(super) async fn discard(mut chunks: BodyDataStream) {
    let (deadline, mut bytes) = (Instant::now() + BODY_TIMEOUT, 0);
    while bytes < DISCARDED_BYTES_MAX
        && let Ok(Some(Ok(chunk))) = timeout_at(deadline, chunks.next()).await
    {
        bytes += chunk.len();
    }
}

/// Whether this broker may succeed at a later attempt.
pub(super) fn may_pass(error: &ApiError) -> bool {
    error
        .reason
        .is_some_and(|at| at.is_retriable() && at != Reason::Draining)
}

/// Repeats a call that has no effect if it is repeated, for about as long as an election takes.
pub(super) async fn retrying<T, F: Future<Output = Result<T, ApiError>>>(
    call: impl Fn() -> F,
) -> Result<T, ApiError> {
    let deadline = Instant::now() + RETRY_TIME;
    loop {
        match call().await {
            Err(error) if may_pass(&error) && Instant::now() < deadline => {
                sleep(RETRY_INTERVAL).await
            }
            result => return result,
        }
    }
}
