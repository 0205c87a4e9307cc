//! What `process` needs of a group consumer beyond its public methods.

use std::sync::Arc;

use super::{GroupConsumer, TopicPartition};
use crate::consumer::not_assigned;
use crate::consumer::shared::Progress;
use crate::error::{Error, Result};

impl GroupConsumer {
    /// Like [`recv`](Self::recv), but returns only errors. Cancel-safe.
    pub(crate) async fn poll_without_records(&mut self) -> Error {
        let mut result = self.begin_poll();
        loop {
            if let Err(error) = result.and_then(|()| self.apply_changes()) {
                return error;
            }
            let nothing = self.wait(async |_| std::future::pending::<Result<()>>().await);
            result = nothing.await.map(drop);
        }
    }

    /// The progress of a partition under its current assignment.
    pub(crate) fn progress(&self, name: &TopicPartition) -> Result<Arc<Progress>> {
        let slot = self.slot(&name.topic, name.partition);
        let slot = slot.ok_or_else(|| not_assigned(&name.topic, name.partition))?;
        Ok(Arc::clone(&slot.progress))
    }

    /// The number of assigned partitions, including those that wait for a start position.
    pub(crate) fn assigned_count(&self) -> usize {
        self.slots().len() + self.starting.len()
    }
}
