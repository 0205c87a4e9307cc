//! Tracks logs whose last write could not obtain a segment, for reasons other than disk space or
//! file descriptors.
//!
//! Such a failure writes nothing and does not poison the directory, so otherwise only producers
//! would notice it. A log is listed until a write obtains a segment or the log is removed. Partial
//! writes poison the directory and are not tracked here.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use timberline_runtime::sync::Mutex;

use crate::error::Error;
use crate::ids::ReplicaId;

#[derive(Debug, Default)]
pub(crate) struct FailedWrites {
    /// Each log's first error since its last success.
    pub(crate) errors: Mutex<BTreeMap<ReplicaId, String>>,
    /// Whether any error is recorded, so that successful writes can skip the lock.
    has_any: AtomicBool,
}

impl FailedWrites {
    /// Records the result of a log's attempt to obtain a writable segment.
    pub(crate) fn record(&self, replica: ReplicaId, error: Option<&Error>) {
        let error = error.filter(|error| matches!(error, Error::Io { .. }) && !error.is_shortage());
        if error.is_none() && !self.has_any.load(Ordering::Relaxed) {
            return;
        }
        let mut errors = self.errors.lock();
        match error {
            Some(error) => _ = errors.entry(replica).or_insert_with(|| error.to_string()),
            None => _ = errors.remove(&replica),
        }
        self.has_any.store(!errors.is_empty(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use crate::store::Store;
    use std::sync::Arc;

    use uuid::Uuid;

    use crate::disk::RealDisk;
    use crate::{JOURNAL_BYTES_MIN, LogConfig, ReplicaSpec, StoreOptions};

    use super::*;

    #[test]
    fn a_log_is_listed_until_a_write_succeeds_or_it_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions {
            journal_bytes: JOURNAL_BYTES_MIN,
            ..StoreOptions::default()
        };
        let store = Store::open(Arc::new(RealDisk::new()), dir.path(), options)
            .unwrap()
            .store;
        let topic = Uuid::from_u128(7);
        let logs = [1, 2].map(|partition| {
            let spec = ReplicaSpec {
                replica: ReplicaId(partition.into()),
                topic,
                partition,
            };
            store.create_replica(spec, LogConfig::default()).unwrap()
        });
        // Block the topic directory's path with a file.
        let blocking_file = store.shared().logs_dir().join(topic.simple().to_string());
        std::fs::write(&blocking_file, "").unwrap();
        for log in &logs {
            assert!(log.reserve(100).is_err());
        }
        let failed = store.failed_writes();
        assert_eq!(failed.len(), 2);
        assert!(
            failed[0].contains(blocking_file.to_str().unwrap()),
            "{failed:?}"
        );

        std::fs::remove_file(&blocking_file).unwrap();
        logs[0].reserve(100).unwrap();
        assert_eq!(store.failed_writes(), failed[1..]);
        store.remove_replica(ReplicaId(2)).unwrap();
        assert!(store.failed_writes().is_empty());
    }
}
