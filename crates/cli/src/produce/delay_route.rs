//! Stops a long-running producer whose delay topic no longer leads to its topic.

use std::time::{Duration, Instant};

use timberline_client::Admin;
use tokio::runtime::Handle;

use crate::failure::Failure;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The smallest batch size that a producer accepts.
const BATCH_BYTES_MIN: usize = 1 << 10;

pub(super) struct DelayRoute {
    admin: Admin,
    pub(super) topic: String,
    pub(super) delay_topic: String,
    checked_at: Instant,
}

impl DelayRoute {
    pub(super) async fn find(admin: Admin, topic: &str) -> Result<DelayRoute, Failure> {
        let delay_topic = admin.find_delay_topic(topic).await?.name;
        Ok(DelayRoute {
            admin,
            topic: topic.to_owned(),
            delay_topic,
            checked_at: Instant::now(),
        })
    }

    /// A batch size with which a record that exceeds the target's limit is rejected alone.
    pub(super) async fn batch_bytes_max(&self) -> Option<usize> {
        let entries = self.admin.describe_config(&self.topic).await.ok()?;
        let limit = entries.iter().find(|at| at.key == "max.message.bytes")?;
        Some(BATCH_BYTES_MIN.max(limit.value.parse().ok()?))
    }

    /// Blocking.
    pub(super) fn check(&mut self) -> Result<(), Failure> {
        if self.checked_at.elapsed() < CHECK_INTERVAL {
            return Ok(());
        }
        let search = async {
            tokio::time::timeout(CHECK_TIMEOUT, self.admin.find_delay_topic(&self.topic)).await
        };
        let found = Handle::current().block_on(search);
        self.checked_at = Instant::now();
        match found {
            Ok(Ok(found)) if found.name != self.delay_topic => Err(Failure::failed(format!(
                "the delay topic of {} is now {}",
                self.topic, found.name
            ))),
            // The producer's own timeout decides how long an outage may last.
            Ok(Err(error)) if error.reason().is_some() && !error.is_retriable() => {
                Err(error.into())
            }
            _ => Ok(()),
        }
    }
}
