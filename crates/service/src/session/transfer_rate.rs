//! The throttle that Kafka's reassignment tool sets on each broker. It is kept in memory.

use timberline_proto::error::ApiError;

use super::audit::Change;
use super::{Operation, Resource, Session};

/// At a lower rate, in bytes per second, the requests of a transfer would time out.
const RATE_MIN: u64 = 64 << 10;

impl Session {
    /// The rate that replaces this broker's `cluster.transfer_rate`, in bytes per second.
    pub fn throttled_transfer_rate(&self) -> Option<u64> {
        *self.node.replicas.shards.throttle.throttled_rate.lock()
    }

    /// Sets or removes the [`Session::throttled_transfer_rate`].
    ///
    /// # Errors
    /// `PERMISSION_DENIED`.
    pub fn throttle_transfers(&self, rate: Option<u64>) -> Result<(), ApiError> {
        self.allow(Operation::AlterConfigs, Resource::Cluster)?;
        let rate = rate.map(|rate| rate.max(RATE_MIN));
        let previous = std::mem::replace(
            &mut *self.node.replicas.shards.throttle.throttled_rate.lock(),
            rate,
        );
        let change = self.begin_change("ThrottleTransfers", || {
            (previous != rate).then(|| Change {
                objects: self.local_broker().0.to_string(),
                details: rate.map_or_else(|| "none".to_owned(), |rate| format!("{rate} B/s")),
            })
        });
        if let Some(change) = change {
            change.finish(Ok(Vec::new()));
        }
        Ok(())
    }
}
