//! `grpc.health.v1`: reports the `/readyz` status for each service and, under the empty name, for
//! the broker.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use timberline_service::Node;
use timberline_service::Task;

/// Every service that has a status of its own.
const SERVICES: &[&str] = &[
    "",
    "timberline.v1.ProducerService",
    "timberline.v1.ConsumerService",
    "timberline.v1.MetadataService",
    "timberline.v1.AdminService",
    "timberline.v1.GroupService",
];
/// Interval between readiness checks. A drain is reported immediately.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Publishes the health status.
#[derive(Clone)]
pub(crate) struct Health {
    node: Arc<Node>,
    reporter: HealthReporter,
    /// The published status. Locked across checking and publishing, so that the latest check wins.
    reported: Arc<Mutex<Option<bool>>>,
}

impl Health {
    pub(super) fn new(node: &Arc<Node>, reporter: HealthReporter) -> Health {
        Health {
            node: Arc::clone(node),
            reporter,
            reported: Arc::default(),
        }
    }

    /// Checks readiness and publishes any change.
    pub(crate) async fn update(&self) {
        let mut reported = self.reported.lock().await;
        let ready = self.node.not_ready().is_none();
        if reported.replace(ready) == Some(ready) {
            return;
        }
        let status = match ready {
            true => ServingStatus::Serving,
            false => ServingStatus::NotServing,
        };
        for service in SERVICES {
            self.reporter.set_service_status(service, status).await;
        }
    }

    /// Updates the status periodically until dropped.
    pub(crate) async fn update_periodically(self, task: Task) {
        task.reports_every(CHECK_INTERVAL);
        loop {
            self.update().await;
            task.works();
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
