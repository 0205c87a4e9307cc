//! Creates a state machine's internal topic and maps keys to its partitions.

use std::collections::HashMap;

use timberline_cluster::controller::Controller;
use timberline_peer::calls::PeerCall;
use timberline_proto::error::{ApiError, Reason};
use timberline_replication::metadata::frontend::Frontend;
use timberline_state::metadata::plan::{self, NewTopic};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

/// An internal topic whose partitions are state machine logs.
pub struct StateMachineTopic {
    pub name: &'static str,
    /// The partition count. Must never change, because keys are placed by hash modulo this count.
    pub partitions: i32,
    pub config: fn() -> HashMap<String, String>,
    /// The controller call that creates the topic.
    pub create: PeerCall<(), ()>,
}

impl StateMachineTopic {
    /// The topic's ID and partition count, if it exists.
    pub fn find(&self, metadata: &Frontend) -> Option<(Uuid, i32)> {
        let table = metadata.table();
        let topic = table.topic_named(self.name)?;
        Some((topic.id, topic.partitions.len() as i32))
    }

    /// The partition of a key, given the partition count.
    pub fn partition_of(key: &str, count: i32) -> i32 {
        (xxh3_64(key.as_bytes()) % count.max(1) as u64) as i32
    }

    /// Creates the topic if it does not exist.
    ///
    /// # Errors
    /// Any error from the metadata change.
    pub(crate) async fn ensure(
        &self,
        controller: &Controller,
    ) -> Result<Option<(Uuid, i32)>, ApiError> {
        if self.find(&controller.metadata).is_none() {
            let result = controller
                .call(&self.create, (), |()| self.create_on_controller(controller))
                .await;
            if let Err(error) = result
                && error.reason != Some(Reason::TopicExists)
            {
                return Err(error);
            }
        }
        Ok(self.find(&controller.metadata))
    }

    /// Creates the topic. Runs on the controller.
    ///
    /// # Errors
    /// `TOPIC_EXISTS`, or see [`StateMachineTopic::ensure`].
    pub async fn create_on_controller(&self, controller: &Controller) -> Result<(), ApiError> {
        let live = controller.topology.usable_brokers();
        let config = (self.config)();
        let new = NewTopic {
            assignments: &[],
            name: self.name,
            partitions: self.partitions,
            replication_factor: 0,
            config: &config,
            live: &live,
            id: Uuid::new_v4(),
            now_ms: controller.clock.now_ms(),
        };
        let bounds = &controller.metadata.bounds;
        let change = controller
            .metadata
            .change("", |table| plan::create_topic(table, &new, bounds));
        let id = change.await?;
        controller.wait_for_leaders(id).await;
        Ok(())
    }
}
