//! Crosses between blocking and asynchronous code. Outside a tokio runtime everything runs on the
//! calling thread, which keeps the simulator deterministic.

use std::task::{Context, Poll, Waker};
use std::time::Instant;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::error::{Error, Result};

/// Limits the threads that wait for the store, so that most of the runtime's 512 remain for local
/// work.
static WAITING_THREADS: Semaphore = Semaphore::const_new(128);

/// Runs blocking work from asynchronous code.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    match Handle::try_current() {
        Ok(runtime) => (timberline_runtime::spawn_blocking_on(&runtime, work).await)
            .map_err(|_| Error::stopping()),
        Err(_) => Ok(work()),
    }
}

/// Waits for a future from blocking code. After the deadline the future still runs to its end, so
/// that a retry finds its downloads in the cache.
pub(crate) fn wait<T: Send + 'static>(
    deadline: Instant,
    future: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let Ok(runtime) = Handle::try_current() else {
        let mut future = std::pin::pin!(future);
        loop {
            if let Poll::Ready(result) = future
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()))
            {
                return result;
            }
        }
    };
    let busy = |_| Error::Unavailable("too many lookups are waiting for the store".into());
    let _slot = WAITING_THREADS.try_acquire().map_err(busy)?;
    let (sender, receiver) = timberline_runtime::sync::mpsc::channel();
    runtime.spawn(async move { sender.send(future.await).is_ok() });
    let result = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    result.unwrap_or_else(|_| Err(Error::Unavailable("the store has not responded yet".into())))
}
