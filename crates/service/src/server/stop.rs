//! Graceful shutdown with leadership transfer, and simulated crashes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use timberline_base::events::Kind;
use timberline_base::lifecycle::Phase;
use timberline_replication::partition::METADATA;
use timberline_replication::shard::Work;
use tokio::task::JoinHandle;

use super::RunningNode;
use crate::Error;

/// How long a stopping broker waits for its leadership transfers to complete.
const RESIGN_WAIT: Duration = Duration::from_secs(3);
/// How long the broker keeps redirecting clients. A client whose connection just closes cannot know
/// what was written.
const REDIRECT_WAIT: Duration = Duration::from_secs(2);

impl RunningNode {
    /// Transfers all leadership and redirects clients. Does not wait for partitions without another
    /// in-sync replica. Returns how long it has waited for the workers of queues.
    pub async fn resign(&self) -> Duration {
        let (node, started) = (&self.node, Instant::now());
        let broker = node.topology.me();
        node.topology.events().record(Kind::Draining { broker });
        // A broker that cannot write must not keep its partitions for the sake of workers.
        let limit = node
            .replicas
            .store
            .poisoned()
            .map_or(Duration::MAX, |_| Duration::ZERO);
        let _prepared = node.replicas.handover.prepare(None, limit).await;
        let waited = started.elapsed();
        self.transfer_all().await;
        waited
    }

    async fn transfer_all(&self) {
        let node = &self.node;
        if node.topology.peers().is_none() || node.replicas.store.poisoned().is_some() {
            return;
        }
        node.topology.leave();
        node.replicas.shards.submit_all(|| Work::Resign);
        let mut changes = node.topology.changes();
        let leads_nothing = |_: &u64| {
            let live = node.topology.connected_brokers();
            let others = |in_sync: Vec<i32>| {
                let mut brokers = in_sync.iter();
                brokers.any(|id| *id != node.topology.me() && live.contains(id))
            };
            let topics = node.directory.topics();
            let mut hosted = topics.iter().flat_map(|topic| topic.hosted());
            let (topic, number) = METADATA;
            let metadata = node.topology.metadata_leadership().is_local;
            let metadata = metadata && others(node.topology.in_sync(topic, number));
            let partitions = hosted
                .any(|partition| partition.leader_state().is_local && others(partition.in_sync()));
            !(metadata || partitions)
        };
        if tokio::time::timeout(RESIGN_WAIT, changes.wait_for(leads_nothing))
            .await
            .is_err()
        {
            tracing::warn!(
                "not all leadership could be transferred; the remaining partitions will hold elections"
            );
        }
        let redirected =
            tokio::time::timeout(REDIRECT_WAIT, node.lifecycle.all_producers_redirected()).await;
        if redirected.is_err() {
            tracing::debug!("some producers were not redirected before shutdown");
        }
    }

    /// Stops the broker cleanly once requests have ceased: syncs and acknowledges appended entries,
    /// then writes a final checkpoint.
    ///
    /// # Errors
    /// [`Error::Storage`] if the final checkpoint fails. Even then, no acknowledged data is lost.
    pub fn stop(self) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(self.end())
    }

    async fn end(self) -> Result<(), Error> {
        let RunningNode {
            node,
            committed,
            backend,
            storage,
            tasks,
        } = self;
        node.access.audit.flush().await;
        let shards = Arc::clone(&node.replicas.shards);
        let stopped = timberline_runtime::spawn_blocking(move || {
            // Allow no appends after the last checkpoint, but still acknowledge what it makes
            // durable.
            shards.close();
            let stopped = storage.stop();
            shards.stop();
            committed.stop();
            let _ = backend.join();
            stopped
        })
        .await;
        if let Some(peers) = node.topology.peers() {
            peers.close();
        }
        tasks.iter().for_each(JoinHandle::abort);
        // The peer listener's port is released only after the tasks end.
        futures::future::join_all(tasks).await;
        match stopped {
            Ok(result) => result.map_err(Error::from),
            Err(error) => Err(Error::Start(error.to_string())),
        }
    }

    /// Stops as if crashed, without notifying peers or transferring leadership. Joins the threads,
    /// which first drain their inboxes.
    pub fn crash(self) {
        self.tasks.iter().for_each(JoinHandle::abort);
        let node = &self.node;
        if let Some(peers) = node.topology.peers() {
            peers.close();
        }
        node.lifecycle.close_connections.notify_waiters();
        node.lifecycle.enter(Phase::Stopped);
        self.committed.stop();
        let _ = self.backend.join();
        node.replicas.shards.stop();
        drop(self.storage);
    }
}
