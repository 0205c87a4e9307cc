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

use probe::{Outcome, Probe};
use timberline_service::config::AccessMode;
use timberline_service::{CanaryTopic, Node, Phase, Task};
use timberline_tls::BrokerTls;

pub(crate) const KAFKA_CLIENT_ID: &str = "canary";
/// Interval between checks that every broker has a home partition.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Longer than any election.
const OUTAGE_TOLERANCE: Duration = Duration::from_secs(10);

const ANONYMOUS: &str = "the canary fails, and cannot log in because its listener does not use TLS; enable TLS there, or change canary.kafka";

/// Runs the canary until the broker starts draining.
pub(crate) async fn run(node: Arc<Node>, tls: Option<Arc<BrokerTls>>, task: Task) {
    let config = node.config();
    let uses = match config.canary.kafka {
        true => config.tls.kafka,
        false => config.tls.grpc,
    };
    let tls = tls.filter(|_| uses.dials());
    let is_anonymous = tls.is_none() && config.access.mode == AccessMode::Enforce;
    task.reports_every(CHECK_INTERVAL);
    task.tolerates(OUTAGE_TOLERANCE);
    node.lifecycle().reached(Phase::Serving).await;
    let draining = node.lifecycle().reached(Phase::Draining);
    tokio::pin!(draining);
    let mut probes = Probes::default();
    loop {
        let created = probes.reconcile(&node, &tls).await;
        if probes.0.values().any(|(probe, _)| probe.is_finished()) {
            return task.fails("a probe has panicked");
        }
        let outcomes: Vec<_> = probes
            .0
            .values()
            .map(|(_, outcome)| outcome.lock().clone())
            .collect();
        match outcomes
            .iter()
            .flatten()
            .filter_map(|outcome| outcome.clone().err())
            .min()
            .or(created.err())
        {
            Some(_) if is_anonymous && outcomes.iter().flatten().all(Result::is_err) => {
                task.fails(ANONYMOUS);
            }
            Some(why) => task.fails(why),
            None if outcomes.iter().all(Option::is_some) => task.works(),
            None => task.waits(),
        }
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            () = &mut draining => return,
        }
    }
}

/// One probe task per broker, aborted on drop.
#[derive(Default)]
struct Probes(HashMap<i32, (AbortHandle, Outcome)>);

impl Probes {
    /// Ensures that every registered broker has a probe.
    async fn reconcile(
        &mut self,
        node: &Arc<Node>,
        tls: &Option<Arc<BrokerTls>>,
    ) -> Result<(), String> {
        let topic = CanaryTopic::of(node);
        let created = topic.ensure().await;
        let brokers = topic.brokers();
        self.0.retain(|broker, (task, _)| {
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
                let outcome = Arc::clone(&probe.outcome);
                (tokio::spawn(probe.run()).abort_handle(), outcome)
            });
        }
        created
            .map(drop)
            .map_err(|error| format!("the canary's topic is not ready: {error}"))
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.0.values().for_each(|(task, _)| task.abort());
    }
}
