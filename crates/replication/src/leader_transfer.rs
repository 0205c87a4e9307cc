//! Transfers a partition's leadership from its current leader to an in-sync replica.

use std::sync::Arc;
use std::time::Duration;

use timberline_base::api_errors;
use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::leadership::leadership;
use crate::partition::Partition;
use crate::replicas::LocalReplicas;
use crate::shard::Work;

/// Timeout for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest preparation, so that a forwarded request does not time out.
const PREPARATION_MAX: Duration = Duration::from_secs(20);

impl LocalReplicas {
    /// Transfers leadership to broker `to` and waits until that broker leads. Callable on any
    /// broker.
    ///
    /// # Errors
    /// `NOT_LEADER` or `NO_LEADER` if no leader is available; `NOT_IN_SYNC`; `TIMEOUT`.
    pub async fn transfer(&self, topic: Uuid, partition: i32, to: i32) -> Result<(), ApiError> {
        let hosted = self.topology.hosted(topic, partition);
        if let Some(hosted) = hosted.filter(|hosted| hosted.leader_state().is_local) {
            if to == self.topology.me() {
                return Ok(());
            }
            return self.transfer_local_leadership(hosted, to).await;
        }
        let leader = self.topology.leader_of(topic, partition);
        let (Some((_, leader)), Some(peers)) = (leader, self.topology.peers()) else {
            return Err(self.topology.not_leader(topic, partition, None));
        };
        if leader == to {
            return Ok(());
        }
        let wanted = leadership((topic, partition), 0, to, Vec::new());
        let request = calls::TRANSFER.request(&wanted);
        peers.request(leader, request).await.map(drop)
    }

    /// Handles another broker's request to transfer leadership.
    ///
    /// # Errors
    /// See [`LocalReplicas::transfer`].
    pub async fn handle_transfer(&self, wanted: &pb::Leadership) -> Result<(), ApiError> {
        let topic = Uuid::from_slice(&wanted.topic_id)
            .map_err(|_| ApiError::invalid("topic_id", "a topic ID must be 16 bytes long"))?;
        let hosted = self.topology.hosted(topic, wanted.partition);
        let hosted = hosted.filter(|hosted| hosted.leader_state().is_local);
        let hosted =
            hosted.ok_or_else(|| self.topology.not_leader(topic, wanted.partition, None))?;
        self.transfer_local_leadership(hosted, wanted.broker_id)
            .await
    }

    /// Transfers leadership from this broker to broker `to`.
    ///
    /// # Errors
    /// See [`LocalReplicas::transfer`].
    pub async fn transfer_local_leadership(
        &self,
        partition: Arc<Partition>,
        to: i32,
    ) -> Result<(), ApiError> {
        // A caller that stops waiting must not waste the preparation.
        let replicas = self.clone();
        let transfer = tokio::spawn(async move {
            let scope = Some((partition.topic, partition.number));
            let _prepared = replicas.handover.prepare(scope, PREPARATION_MAX).await;
            replicas.transfer_now(&partition, to).await
        });
        transfer.await.map_err(|_| api_errors::task_ended())?
    }

    /// Prepares for a change of members that removes the leader. The preparation lasts until the
    /// leadership ends, or until that has evidently failed.
    pub async fn prepare_to_step_down(&self, partition: &Arc<Partition>) {
        let scope = Some((partition.topic, partition.number));
        let prepared = self.handover.prepare(scope, PREPARATION_MAX).await;
        let (partition, mut changes) = (Arc::clone(partition), self.topology.changes());
        tokio::spawn(async move {
            let ended = changes.wait_for(|_| !partition.leader_state().is_local);
            drop(tokio::time::timeout(TRANSFER_TIMEOUT, ended).await);
            drop(prepared);
        });
    }

    async fn transfer_now(&self, partition: &Partition, to: i32) -> Result<(), ApiError> {
        let term = partition.leader_state().term;
        let mut changes = self.topology.changes();
        let (reply, response) = oneshot::channel();
        self.shards.submit(
            partition.replica,
            Work::Transfer {
                replica: partition.replica,
                to: Some(to),
                reply: Some(reply),
            },
        );
        response.await.map_err(|_| api_errors::task_ended())??;
        let led = changes.wait_for(|_| {
            let leadership = partition.leader_state();
            leadership.term > term && leadership.leader == Some(to)
        });
        match tokio::time::timeout(TRANSFER_TIMEOUT, led).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(ApiError::new(
                Reason::Timeout,
                format!("broker {to} did not take over in time; the old leader remains"),
            )),
        }
    }
}
