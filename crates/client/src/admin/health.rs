//! The state of the cluster, and of each of its brokers.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
pub use timberline_proto::health::Problem as HealthProblem;
pub use timberline_proto::health::{CopyProgress, RepairOutlook};
use timberline_proto::health::{problems, repair_outlook};
use timberline_proto::v1;

use crate::admin::Admin;
use crate::error::{Error, Result};

/// The cluster's state and the problems that its brokers report.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ClusterHealth {
    /// The status as returned by [`Admin::cluster_info`].
    pub status: v1::ClusterInfoResponse,
    /// The broker that provided this view of the cluster.
    pub answered_by: Option<i32>,
    /// Live brokers that did not respond to this client at their advertised addresses, by ID.
    pub silent: BTreeMap<i32, Error>,
    /// What makes the cluster unhealthy, most severe first.
    pub problems: Vec<HealthProblem>,
}

impl ClusterHealth {
    /// Whether there is room to repair the loss of any one broker.
    pub fn repair_outlook(&self) -> RepairOutlook {
        repair_outlook(&self.status)
    }

    /// The progress of all moves and repairs, if any is known to be running.
    pub fn copy_progress(&self) -> Option<CopyProgress> {
        self.status.copy_progress.map(Into::into)
    }

    fn live_brokers(&self) -> BTreeSet<i32> {
        let live = self
            .status
            .cluster()
            .brokers
            .iter()
            .filter(|broker| broker.live);
        live.map(|broker| broker.broker_id).collect()
    }

    fn has_state_of(&self, id: i32) -> bool {
        let mut states = self.status.brokers.iter();
        states.any(|state| id_of(state) == id)
    }
}

fn id_of(state: &v1::BrokerStatus) -> i32 {
    state.broker().broker_id
}

impl ClusterHealth {
    /// Fails if the advertised address of broker `id` has led to another broker.
    fn check_identity(
        &self,
        id: i32,
        response: v1::ClusterInfoResponse,
    ) -> Result<v1::ClusterInfoResponse> {
        let cluster = self.status.cluster();
        let other = response.cluster.as_ref().map(|at| &at.cluster_id);
        let is_foreign = |other: &&String| {
            !other.is_empty() && !cluster.cluster_id.is_empty() && **other != cluster.cluster_id
        };
        let message = match (
            other.filter(is_foreign),
            response.brokers.first().map(id_of),
        ) {
            (Some(other), _) => format!("a broker of cluster {other} responds there"),
            (None, Some(other)) if other != id => format!("broker {other} responds there"),
            _ => return Ok(response),
        };
        let broker = cluster.brokers.iter().find(|at| at.broker_id == id);
        let address = broker.map(|at| at.address.clone()).unwrap_or_default();
        Err(Error::unreachable(&address, message))
    }
}

impl Admin {
    /// Returns the cluster's state and the status of each live broker. Brokers that do not respond
    /// in time are omitted.
    ///
    /// # Errors
    /// The request fails or times out.
    pub fn cluster_info(&self) -> BoxFuture<'_, Result<v1::ClusterInfoResponse>> {
        Box::pin(async move {
            let mut health = self.fetch_cluster_view().await?;
            let mut others = health.live_brokers();
            others.retain(|id| !health.has_state_of(*id));
            self.fetch_broker_states(others, &mut health).await?;
            Ok(health.status)
        })
    }

    /// Like [`cluster_info`](Self::cluster_info), but also finds the problems. Contacts every live
    /// broker, including the bootstrap broker, at its advertised address.
    ///
    /// # Errors
    /// The request fails or times out.
    pub fn cluster_health(&self) -> BoxFuture<'_, Result<ClusterHealth>> {
        Box::pin(async move {
            let mut health = self.fetch_cluster_view().await?;
            self.fetch_broker_states(health.live_brokers(), &mut health)
                .await?;
            health.problems = problems(&health.status);
            Ok(health)
        })
    }

    /// Fetches one broker's view of the cluster, together with that broker's own state.
    async fn fetch_cluster_view(&self) -> Result<ClusterHealth> {
        let status = self.call(v1::ClusterInfoRequest {}).await?;
        Ok(ClusterHealth {
            answered_by: status.brokers.first().map(id_of),
            status,
            ..ClusterHealth::default()
        })
    }

    async fn fetch_broker_states(
        &self,
        brokers: BTreeSet<i32>,
        health: &mut ClusterHealth,
    ) -> Result<()> {
        for (id, response) in self.call_each(brokers, v1::ClusterInfoRequest {}).await? {
            match response.and_then(|response| health.check_identity(id, response)) {
                Ok(_) if health.has_state_of(id) => {}
                Ok(response) => {
                    let own = response
                        .brokers
                        .into_iter()
                        .filter(|broker| id_of(broker) == id);
                    health.status.brokers.extend(own);
                }
                Err(error) => drop(health.silent.insert(id, error)),
            }
        }
        let states = &mut health.status.brokers;
        states.sort_by_key(id_of);
        Ok(())
    }
}
