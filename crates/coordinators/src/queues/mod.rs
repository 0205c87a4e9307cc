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
pub mod defaults;
pub mod isolation;
pub mod leader;
pub mod metrics;
pub mod monitor;
mod service;

use std::sync::Arc;

pub use self::coordinators::QUEUES_TOPIC;
pub(crate) use self::coordinators::QueueCoordinators;
use timberline_access::AccessControl;
use timberline_base::tasks::Task;
use timberline_config::BrokerConfig;

use self::isolation::Presences;
use self::leader::SharePartitions;
use self::monitor::Monitor;
use crate::coordinator::{Host, supervise};

/// This broker's part in all queues.
pub struct Queues {
    pub coordinators: Arc<QueueCoordinators>,
    pub led: Arc<SharePartitions>,
    pub workers: Arc<Presences>,
    pub monitor: Monitor,
}

impl Queues {
    pub fn new(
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
    pub async fn run(self: Arc<Self>, task: Task) {
        supervise::<service::QueueService>(Arc::clone(&self.coordinators), task).await;
    }

    /// Watches the queues that this broker coordinates.
    pub async fn run_monitor(self: Arc<Self>, task: Task) {
        self.monitor.run(&task).await;
    }
}
