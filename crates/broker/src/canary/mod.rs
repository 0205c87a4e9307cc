//! The canary: a built-in client that measures latency and availability by repeatedly producing to
//! and consuming from every broker.
//!
//! Each broker is the preferred leader of one partition of the internal topic `__canary`, its
//! *home* partition. The canary writes a record through the current leader's client listener and
//! reads it back, so it sees the same failovers as other clients. Every broker with the canary
//! enabled runs its own.
//!
//! `probe` tests one home partition over gRPC or, through `kafka`, the Kafka protocol. The node
//! manages the topic ([`CanaryTopic`]).
//!
//! The canary is disabled by default and uses only the client API. No guarantee depends on it.

mod kafka;
mod probe;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;

use probe::Probe;
use timberline_node::{CanaryTopic, Node, Phase};
use timberline_tls::BrokerTls;

/// Interval between checks that every broker has a home partition.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the canary until the broker starts draining.
pub(crate) async fn run(node: Arc<Node>, tls: Option<Arc<BrokerTls>>) {
    let config = node.config();
    let uses = match config.canary.kafka {
        true => config.tls.kafka,
        false => config.tls.grpc,
    };
    let tls = tls.filter(|_| uses.dials());
    if !node.config().canary.enabled {
        return;
    }
    node.lifecycle().reached(Phase::Serving).await;
    let draining = node.lifecycle().reached(Phase::Draining);
    tokio::pin!(draining);
    let mut probes = Probes::default();
    loop {
        probes.reconcile(&node, &tls).await;
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            () = &mut draining => return,
        }
    }
}

/// One probe task per broker, aborted on drop.
#[derive(Default)]
struct Probes(HashMap<i32, AbortHandle>);

impl Probes {
    /// Ensures that every registered broker has a probe.
    async fn reconcile(&mut self, node: &Arc<Node>, tls: &Option<Arc<BrokerTls>>) {
        let topic = CanaryTopic::of(node);
        if let Err(error) = topic.ensure().await {
            tracing::debug!(%error, "the canary topic is not ready yet");
        }
        let brokers = topic.brokers();
        self.0.retain(|broker, task| {
            let stays = brokers.contains(broker);
            if !stays {
                task.abort();
                topic.remove_metrics(*broker);
            }
            stays
        });
        for &broker in &brokers {
            self.0.entry(broker).or_insert_with(|| {
                let probe = Probe::new(&node.config().canary, topic.clone(), broker, tls.clone());
                tokio::spawn(probe.run()).abort_handle()
            });
        }
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.0.values().for_each(AbortHandle::abort);
    }
}
