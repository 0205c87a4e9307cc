//! The task that runs the rebalance listener's callbacks sequentially, each with a timeout. A
//! callback that panics does not prevent later ones.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::types::{AssignedPartition, TopicPartition};
use crate::error::{Error, Result, panic_message};
use crate::group::rebalance::{RebalanceListener, Revocation};

/// Timeout for the `assigned` and `lost` callbacks. `revoked` is bounded by the rebalance timeout.
const LISTENER_TIMEOUT: Duration = Duration::from_secs(30);

enum Call {
    Assigned(
        Vec<AssignedPartition>,
        oneshot::Sender<Result<Vec<AssignedPartition>>>,
    ),
    Revoked(Revocation, oneshot::Sender<Result<()>>),
    Lost(Vec<TopicPartition>),
    /// Replies when all earlier calls have ended.
    Idle(oneshot::Sender<()>),
}

/// Why a callback has not finished.
enum Unfinished {
    TimedOut,
    Panicked(Error),
}

/// What `close` needs to know of the listener.
#[derive(Default)]
struct Status {
    /// The method that is running.
    running: Option<&'static str>,
    /// The first panic in `revoked` or `lost`. `recv` returns those in `assigned`.
    panic: Option<Error>,
}

/// A handle to the listener task, which ends when the last handle is dropped. The channel is
/// unbounded, but only one assignment is in progress at a time.
#[derive(Clone)]
pub(crate) struct ListenerHandle {
    calls: mpsc::UnboundedSender<Call>,
    status: Arc<Mutex<Status>>,
}

impl ListenerHandle {
    pub(crate) fn start(listener: Arc<dyn RebalanceListener>) -> ListenerHandle {
        let (sender, calls) = mpsc::unbounded_channel();
        let status = Arc::<Mutex<Status>>::default();
        tokio::spawn(run(listener, calls, Arc::clone(&status)));
        ListenerHandle {
            calls: sender,
            status,
        }
    }

    /// Returns the partitions as modified by the listener.
    pub(crate) async fn assigned(
        &self,
        partitions: Vec<AssignedPartition>,
    ) -> Result<Vec<AssignedPartition>> {
        let (reply, result) = oneshot::channel();
        let _ = self.calls.send(Call::Assigned(partitions, reply));
        result.await.unwrap_or(Err(Error::Closed))
    }

    /// Queues the call at once. The future resolves by the revocation's deadline.
    pub(crate) fn revoked(
        &self,
        revocation: Revocation,
    ) -> impl Future<Output = Result<()>> + use<> {
        let (reply, result) = oneshot::channel();
        let (deadline, handle) = (revocation.deadline, self.clone());
        let _ = self.calls.send(Call::Revoked(revocation, reply));
        async move {
            match tokio::time::timeout_at(deadline.into(), result).await {
                Ok(result) => result.unwrap_or(Err(Error::Closed)),
                Err(_) => Err(handle.overdue()),
            }
        }
    }

    pub(crate) fn lost(&self, partitions: Vec<TopicPartition>) {
        let _ = self.calls.send(Call::Lost(partitions));
    }

    /// The error for a listener that is not done at a deadline.
    pub(crate) fn overdue(&self) -> Error {
        timed_out(self.status.lock().running.unwrap_or("revoked"))
    }

    /// Waits until the deadline for the callbacks that were called.
    ///
    /// # Errors
    /// A callback is still running, or has ever panicked.
    pub(crate) async fn finish(&self, deadline: Instant) -> Result<()> {
        let (reply, idle) = oneshot::channel();
        let _ = self.calls.send(Call::Idle(reply));
        let _ = tokio::time::timeout_at(deadline.into(), idle).await;
        let status = self.status.lock();
        let unfinished = status.panic.clone().or(status.running.map(timed_out));
        unfinished.map_or(Ok(()), Err)
    }
}

fn timed_out(method: &'static str) -> Error {
    Error::ListenerUnfinished {
        method,
        message: "its time is over; `leave_timeout` sets how long `close` waits".to_owned(),
    }
}

async fn run(
    listener: Arc<dyn RebalanceListener>,
    mut calls: mpsc::UnboundedReceiver<Call>,
    status: Arc<Mutex<Status>>,
) {
    let to_error = |method, unfinished| match unfinished {
        Unfinished::TimedOut => timed_out(method),
        Unfinished::Panicked(error) => status.lock().panic.get_or_insert(error).clone(),
    };
    while let Some(call) = calls.recv().await {
        match call {
            Call::Assigned(mut partitions, reply) => {
                let callback = async { listener.assigned(&mut partitions).await };
                let result = match supervise(&status, "assigned", LISTENER_TIMEOUT, callback).await
                {
                    Ok(()) => Ok(partitions),
                    Err(Unfinished::Panicked(error)) => Err(error),
                    Err(Unfinished::TimedOut) => Err(Error::Timeout {
                        what: "the listener's `assigned`".to_owned(),
                        after: LISTENER_TIMEOUT,
                    }),
                };
                let _ = reply.send(result);
            }
            Call::Revoked(revocation, reply) => {
                let left = revocation
                    .deadline
                    .saturating_duration_since(Instant::now());
                let callback = async { listener.revoked(&revocation).await };
                let result = supervise(&status, "revoked", left, callback).await;
                let _ = reply.send(result.map_err(|cause| to_error("revoked", cause)));
            }
            Call::Lost(partitions) => {
                let callback = async { listener.lost(&partitions).await };
                if let Err(cause) = supervise(&status, "lost", LISTENER_TIMEOUT, callback).await {
                    to_error("lost", cause);
                }
            }
            Call::Idle(reply) => {
                let _ = reply.send(());
            }
        }
    }
}

async fn supervise(
    status: &Mutex<Status>,
    method: &'static str,
    timeout: Duration,
    callback: impl Future<Output = ()>,
) -> Result<(), Unfinished> {
    status.lock().running = Some(method);
    let result = tokio::time::timeout(timeout, AssertUnwindSafe(callback).catch_unwind()).await;
    status.lock().running = None;
    match result {
        Ok(Ok(())) => Ok(()),
        Ok(Err(panic)) => {
            let message = panic_message(&*panic);
            tracing::error!(method, "the rebalance listener did not finish: {message}");
            Err(Unfinished::Panicked(Error::ListenerUnfinished {
                method,
                message,
            }))
        }
        Err(_) => {
            tracing::warn!(method, "the rebalance listener did not finish in time");
            Err(Unfinished::TimedOut)
        }
    }
}
