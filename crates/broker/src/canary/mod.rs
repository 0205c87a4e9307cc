//! The canary: a client inside the broker, that writes to and reads from a partition of every broker, again and again, and
//! measures what other clients feel.
//!
//! Each broker is the preferred leader of a partition of the internal topic `__canary`, its *home*. The canary sends a record
//! to whoever leads a broker's home, over that one's listener for clients, and reads it back; so it meets what a client meets
//! whose partition is led there, failover included. Every broker that has it on runs one of its own.
//!
//! `probe` tries one broker's home for ever, by gRPC or as `kafka` does; the topic, and which partition is whose, is the node's ([`CanaryTopic`]).
//!
//! What it is not: part of any promise. It is a client, has no way around the front, and is off unless configured.

mod kafka;
mod probe;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;

use probe::Probe;
use timberline_node::{CanaryTopic, Node, Phase};
use timberline_tls::BrokerTls;

/// Between two looks at which brokers there are, and whether each has its partition.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Runs until the broker drains.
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
        probes.look(&node, &tls).await;
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            () = &mut draining => return,
        }
    }
}

/// A task for each broker; dropped, they end.
#[derive(Default)]
struct Probes(HashMap<i32, AbortHandle>);

impl Probes {
    /// Everybody who is registered has one.
    async fn look(&mut self, node: &Arc<Node>, tls: &Option<Arc<BrokerTls>>) {
        let topic = CanaryTopic::of(node);
        if let Err(error) = topic.ensure().await {
            tracing::debug!(%error, "the canary topic is not ready yet");
        }
        let brokers = topic.brokers();
        self.0.retain(|broker, task| {
            let stays = brokers.contains(broker);
            if !stays {
                task.abort();
                topic.forget(*broker);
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
