//! Keeps the ages of copied records. Kafka counts retention from a record's timestamp, and Timberline
//! from its append, so the target must be told which records are copies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use timberline_client::{ConfigChange, Reason};

use crate::Mirror;
use crate::error::{Error, bare_message};

const TIMESTAMPS_UNTIL: &str = "retention.timestamps.until.ms";
/// Only Timberline has this key.
const NOT_IN_KAFKA: &str = "segment.reuse";

impl Mirror {
    /// Makes everything that the target has so far age from its timestamps, in the topics that have
    /// received old records from Kafka. A Timberline source may retain records with any timestamp.
    pub(crate) async fn keep_ages(&mut self) -> Result<(), Error> {
        let old = self.partitions.values().filter(|at| at.has_old_records);
        let topics = BTreeSet::from_iter(old.map(|partition| Arc::clone(&partition.topic)));
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let until_ms = now.unwrap_or_default().as_millis().to_string();
        let (admin, change) = (
            self.client.admin(),
            [ConfigChange::set(TIMESTAMPS_UNTIL, until_ms)],
        );
        for topic in topics {
            let settings = self.settings.get(&topic);
            if settings.is_some_and(|all| all.iter().all(|at| at.key != NOT_IN_KAFKA)) {
                match admin.alter_config(&topic, &change, false).await {
                    Err(error) if error.is_retriable() => return Err(error.into()),
                    // A broker without the key counts every age from the timestamp.
                    Err(error) if error.reason() != Some(Reason::InvalidConfig) => {
                        let cause = bare_message(&error);
                        let note = format!(
                            "its records are retained from the time of the copy, and so longer than in the source: {cause}"
                        );
                        self.differences.add(&topic, vec![note]);
                    }
                    _ => {}
                }
            }
            let keys = (Arc::clone(&topic), 0)..=(topic, i32::MAX);
            for (_, partition) in self.partitions.range_mut(keys) {
                partition.has_old_records = false;
            }
        }
        Ok(())
    }
}
