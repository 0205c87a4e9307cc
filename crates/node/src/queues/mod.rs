//! Queues: the tasks that run the state machines of `timberline_state::queues`.
//!
//! ```text
//!  worker ── fetch, acknowledge ──► partition leader ── load, write ──► queue coordinator
//!     └───── heartbeat, through any broker ──────────────────────────────────┘
//! ```
//!
//! - `coordinators`: locates and calls coordinators. `service`: runs one.
//! - `leader`: the share partitions that this broker leads.
//! - `isolation`: reserves a worker at all brokers for a final attempt.
//! - `monitor`: adds lag to descriptions, and watches the queues that this broker coordinates.

mod coordinators;
pub(crate) mod defaults;
pub(crate) mod isolation;
pub(crate) mod leader;
pub(crate) mod metrics;
pub(crate) mod monitor;
mod service;

use std::sync::Arc;

pub(crate) use self::coordinators::{QUEUES_TOPIC, QueueCoordinators};
use self::isolation::Presences;
use self::leader::SharePartitions;
use self::monitor::Monitor;
use crate::access::AccessControl;
use crate::base::config::BrokerConfig;
use crate::base::tasks::Task;
use crate::coordinator::{Host, supervise};

/// This broker's part in all queues.
pub(crate) struct Queues {
    pub(crate) coordinators: Arc<QueueCoordinators>,
    pub(crate) led: Arc<SharePartitions>,
    pub(crate) workers: Arc<Presences>,
    pub(crate) monitor: Monitor,
}

impl Queues {
    pub(crate) fn new(
        config: &BrokerConfig,
        host: &Arc<Host>,
        access: &Arc<AccessControl>,
    ) -> Arc<Queues> {
        let coordinators = QueueCoordinators::new(config, host);
        let led = SharePartitions::new(&coordinators, access);
        let workers = Arc::new(Presences::new(&led));
        Arc::new(Queues {
            monitor: Monitor::new(config, &led, &workers),
            workers,
            coordinators,
            led,
        })
    }

    /// Runs the coordinators.
    pub(crate) async fn run(self: Arc<Self>, task: Task) {
        supervise::<service::QueueService>(Arc::clone(&self.coordinators), task).await;
    }

    /// Watches the queues that this broker coordinates.
    pub(crate) async fn run_monitor(self: Arc<Self>, task: Task) {
        self.monitor.run(&task).await;
    }
}
