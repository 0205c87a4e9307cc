//! Writes to far more logs than the process has file descriptors.
//!
//! This is a separate test binary because the limit is per process.
#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

use std::sync::Arc;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use timberline_record::{BatchBuilder, Codec, TimestampType};
use timberline_storage::disk::RealDisk;
use timberline_storage::{
    JOURNAL_BYTES_MIN, Listener, LogConfig, RaftLog, ReplicaId, ReplicaSpec, Store, StoreOptions,
};
use uuid::Uuid;

/// Maximum number of files that the process may have open.
const LIMIT: u64 = 96;
const LOGS: u64 = 200;

struct NoopListener;

impl Listener for NoopListener {
    fn durable(&self, _: &[(ReplicaId, u64)]) {}
    fn poisoned(&self, reason: &str) {
        panic!("poisoned: {reason}");
    }
}

fn options(descriptors_max: usize) -> StoreOptions {
    StoreOptions {
        journal_bytes: JOURNAL_BYTES_MIN * 8,
        descriptors_max,
        ..StoreOptions::default()
    }
}

fn write(log: &Arc<RaftLog>) {
    let mut builder = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
    builder.append(1, None, Some(b"kept"), &[]).unwrap();
    log.append_batch(1, &builder.build(None).unwrap(), 1)
        .unwrap();
}

fn records(log: &Arc<RaftLog>) -> i64 {
    log.commit_to(log.last_index());
    let mut cursor = log.records().cursor(0);
    let mut read = 0;
    loop {
        match log.records().read_blocking(&mut cursor, 1 << 20).unwrap() {
            batches if batches.is_empty() => return read,
            batches => read += batches.len() as i64,
        }
    }
}

#[test]
fn logs_outnumber_the_files_that_may_be_open() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = Some(LIMIT);
    setrlimit(Resource::Nofile, Rlimit { current, maximum }).unwrap();
    let bound = LIMIT as usize / 2;
    // Test with a configured limit first, then with only the system limit.
    for descriptors_max in [bound, usize::MAX] {
        let dir = tempfile::tempdir().unwrap();
        let open = |descriptors_max| {
            Store::open(
                Arc::new(RealDisk::new()),
                dir.path(),
                options(descriptors_max),
            )
        };
        let store = open(descriptors_max).unwrap().store;
        let running = store.start(Arc::new(NoopListener)).unwrap();
        let specs = (1..=LOGS).map(|n| ReplicaSpec {
            replica: ReplicaId(n),
            topic: Uuid::from_u128(u128::from(n % 5) + 1),
            partition: n as u32,
        });
        let logs: Vec<_> = specs
            .map(|spec| store.create_replica(spec, LogConfig::default()).unwrap())
            .collect();
        for _ in 0..2 {
            logs.iter().for_each(write);
        }
        while logs.iter().any(|log| log.durable_index() < 2) {
            std::thread::yield_now();
        }
        // Skip the shutdown checkpoint, so that all logs are restored from the journal.
        drop((logs, running, store));
        let opened = open(bound).unwrap();
        assert!(!opened.report.clean);
        assert_eq!(opened.logs.len() as u64, LOGS);
        assert!(opened.logs.iter().all(|log| records(log) == 2));
    }
}
