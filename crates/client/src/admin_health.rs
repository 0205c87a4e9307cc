//! The state of the cluster, and of each of its brokers.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use timberline_proto::v1;
use tonic::{Response, Status};

use crate::admin::Admin;
use crate::connection::Connection;
use crate::error::{Error, Result};
use crate::types::{BrokerStatus, ClusterStatus};

/// The state of the cluster, with what its brokers say is amiss. Maps are by the broker's id.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ClusterHealth {
    /// As [`Admin::cluster_info`] gives it.
    pub status: ClusterStatus,
    /// The broker whose view of the cluster this is.
    pub answered_by: Option<i32>,
    /// Why a broker that serves is not ready, such as a stuck thread.
    pub not_ready: BTreeMap<i32, String>,
    /// What is amiss with a broker's host, addresses or certificate, for people to read.
    pub warnings: BTreeMap<i32, Vec<String>>,
    /// Brokers that are connected to the cluster and did not answer this client at their advertised addresses.
    pub silent: BTreeMap<i32, Error>,
}

impl ClusterHealth {
    fn live_brokers(&self) -> BTreeSet<i32> {
        let live = self.status.cluster.brokers.iter().filter(|one| one.live);
        live.map(|one| one.broker_id).collect()
    }

    fn has_state_of(&self, id: i32) -> bool {
        let mut states = self.status.brokers.iter();
        states.any(|state| state.broker.broker_id == id)
    }

    fn add(&mut self, mut state: v1::BrokerStatus) {
        let id = id_of(&state);
        let not_ready = std::mem::take(&mut state.not_ready);
        if !not_ready.is_empty() {
            self.not_ready.insert(id, not_ready);
        }
        let warnings = std::mem::take(&mut state.warnings);
        if !warnings.is_empty() {
            self.warnings.insert(id, warnings);
        }
        self.status.brokers.push(BrokerStatus::from(state));
    }
}

fn id_of(state: &v1::BrokerStatus) -> i32 {
    state.broker.as_ref().map_or(0, |broker| broker.broker_id)
}

impl Admin {
    /// The cluster and the state of its brokers. Every broker that is connected is asked for its own state; those that do not answer soon are
    /// not among them.
    ///
    /// # Errors
    /// Those of every call.
    pub fn cluster_info(&self) -> BoxFuture<'_, Result<ClusterStatus>> {
        Box::pin(async move {
            let mut health = self.ask_any().await?;
            let mut others = health.live_brokers();
            others.retain(|id| !health.has_state_of(*id));
            self.ask_for_states(others, &mut health).await?;
            Ok(health.status)
        })
    }

    /// As [`cluster_info`](Self::cluster_info), with the brokers' warnings. Every broker that is connected is asked at the address that it
    /// advertises, also the one that was reached by a bootstrap address.
    ///
    /// # Errors
    /// Those of every call.
    pub fn cluster_health(&self) -> BoxFuture<'_, Result<ClusterHealth>> {
        Box::pin(async move {
            let mut health = self.ask_any().await?;
            self.ask_for_states(health.live_brokers(), &mut health)
                .await?;
            Ok(health)
        })
    }

    /// One broker's view of the cluster, and its own state.
    async fn ask_any(&self) -> Result<ClusterHealth> {
        let mut answer = self.client.call("ClusterInfo", ask).await?;
        let states = std::mem::take(&mut answer.brokers);
        let mut health = ClusterHealth {
            status: ClusterStatus::from(answer),
            answered_by: states.first().map(id_of),
            ..ClusterHealth::default()
        };
        states.into_iter().for_each(|state| health.add(state));
        Ok(health)
    }

    async fn ask_for_states(
        &self,
        brokers: BTreeSet<i32>,
        health: &mut ClusterHealth,
    ) -> Result<()> {
        for (id, answer) in self.ask_each(brokers, ask).await? {
            match answer {
                Ok(_) if health.has_state_of(id) => {}
                Ok(answer) => {
                    let own = answer.brokers.into_iter().filter(|one| id_of(one) == id);
                    own.for_each(|state| health.add(state));
                }
                Err(error) => drop(health.silent.insert(id, error)),
            }
        }
        let states = &mut health.status.brokers;
        states.sort_by_key(|state| state.broker.broker_id);
        Ok(())
    }
}

async fn ask(connection: Connection) -> Result<Response<v1::ClusterInfoResponse>, Status> {
    let request = v1::ClusterInfoRequest {};
    connection.admin().cluster_info(request).await
}
