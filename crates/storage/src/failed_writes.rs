//! Logs whose last write found no file to go to, for another reason than a shortage. Nothing was written, so the directory is not poisoned, and
//! each write tries again: without this list only its producers would know.
//!
//! A log is listed until its next write finds a file, or it is removed. Not here: writes that fail halfway, which poison the directory.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::error::Error;
use crate::ids::ReplicaId;
use crate::store::Store;

#[derive(Debug, Default)]
pub(crate) struct FailedWrites {
    /// The first error of each since its last success.
    errors: Mutex<BTreeMap<ReplicaId, String>>,
    /// Spares other writes the lock.
    has_any: AtomicBool,
}

impl FailedWrites {
    /// How a log's search for a file has ended.
    pub(crate) fn note(&self, replica: ReplicaId, error: Option<&Error>) {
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

impl Store {
    /// The error of each log whose last write found no file to go to, by replica id. Shortages are left out.
    pub fn failed_writes(&self) -> Vec<String> {
        let failed = &self.shared().failed_writes;
        let mut errors = failed.errors.lock().clone();
        errors.retain(|replica, _| {
            let exists = self.log(*replica).is_some();
            if !exists {
                failed.note(*replica, None);
            }
            exists
        });
        errors.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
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
        // A file stands where the topic's directory belongs.
        let in_the_way = store.shared().logs_dir().join(topic.simple().to_string());
        std::fs::write(&in_the_way, "").unwrap();
        for log in &logs {
            assert!(log.reserve(100).is_err());
        }
        let failed = store.failed_writes();
        assert_eq!(failed.len(), 2);
        assert!(
            failed[0].contains(in_the_way.to_str().unwrap()),
            "{failed:?}"
        );

        std::fs::remove_file(&in_the_way).unwrap();
        logs[0].reserve(100).unwrap();
        assert_eq!(store.failed_writes(), failed[1..]);
        store.remove_replica(ReplicaId(2)).unwrap();
        assert!(store.failed_writes().is_empty());
    }
}
