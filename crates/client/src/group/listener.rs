//! The task that runs the rebalance listener's callbacks sequentially, each with a timeout.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};

use super::types::{AssignedPartition, TopicPartition};
use crate::group::rebalance::{RebalanceListener, Revocation};

/// Timeout for the `assigned` and `lost` callbacks. `revoked` is bounded by the rebalance timeout.
pub(super) const LISTENER_TIMEOUT: Duration = Duration::from_secs(30);

enum Call {
    Assigned(
        Vec<AssignedPartition>,
        oneshot::Sender<Vec<AssignedPartition>>,
    ),
    Revoked(Revocation, oneshot::Sender<()>),
    Lost(Vec<TopicPartition>),
}

/// A handle to the listener task, which ends when the last handle is dropped. The channel is
/// unbounded, but only one assignment is in progress at a time.
#[derive(Clone)]
pub(crate) struct ListenerHandle {
    calls: mpsc::UnboundedSender<Call>,
}

impl ListenerHandle {
    pub(crate) fn start(listener: Arc<dyn RebalanceListener>) -> ListenerHandle {
        let (sender, calls) = mpsc::unbounded_channel();
        tokio::spawn(run(listener, calls));
        ListenerHandle { calls: sender }
    }

    /// Replies with the partitions as modified by the listener, or drops `reply` on timeout.
    pub(crate) fn assigned(
        &self,
        partitions: Vec<AssignedPartition>,
        reply: oneshot::Sender<Vec<AssignedPartition>>,
    ) {
        let _ = self.calls.send(Call::Assigned(partitions, reply));
    }

    /// The returned receiver resolves when the listener finishes or times out.
    pub(crate) fn revoked(&self, revocation: Revocation) -> oneshot::Receiver<()> {
        let (reply, callback) = oneshot::channel();
        let _ = self.calls.send(Call::Revoked(revocation, reply));
        callback
    }

    pub(crate) fn lost(&self, partitions: Vec<TopicPartition>) {
        let _ = self.calls.send(Call::Lost(partitions));
    }
}

async fn run(listener: Arc<dyn RebalanceListener>, mut calls: mpsc::UnboundedReceiver<Call>) {
    while let Some(call) = calls.recv().await {
        let finished = match call {
            Call::Assigned(mut partitions, reply) => {
                let callback = listener.assigned(&mut partitions);
                let finished = tokio::time::timeout(LISTENER_TIMEOUT, callback)
                    .await
                    .is_ok();
                if finished {
                    let _ = reply.send(partitions);
                }
                finished
            }
            Call::Revoked(revocation, reply) => {
                let left = revocation
                    .deadline
                    .saturating_duration_since(Instant::now());
                let callback = listener.revoked(&revocation);
                let finished = tokio::time::timeout(left, callback).await.is_ok();
                let _ = reply.send(());
                finished
            }
            Call::Lost(partitions) => {
                let callback = listener.lost(&partitions);
                tokio::time::timeout(LISTENER_TIMEOUT, callback)
                    .await
                    .is_ok()
            }
        };
        if !finished {
            tracing::warn!("the rebalance listener did not finish in time");
        }
    }
}
