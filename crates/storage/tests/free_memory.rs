//! The threads of an idle store release free memory. This is a separate test binary because the
//! hook can be set only once per process.
#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use timberline_storage::disk::RealDisk;
use timberline_storage::{
    JOURNAL_BYTES_MIN, Listener, ReplicaId, Store, StoreOptions, free_memory,
};

/// Time after which the test is considered stalled. It is far longer than a normal run on any
/// machine.
const STALLED_AFTER: Duration = Duration::from_mins(2);

/// The name of the calling thread for each call of the hook.
static CALLS: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct NoopListener;

impl Listener for NoopListener {
    fn durable(&self, _: &[(ReplicaId, u64)]) {}
    fn poisoned(&self, reason: &str) {
        panic!("poisoned: {reason}");
    }
}

fn record_call() {
    let thread = std::thread::current();
    CALLS
        .lock()
        .unwrap()
        .push(thread.name().unwrap().to_owned());
}

fn calls_of(thread: &str) -> usize {
    let calls = CALLS.lock().unwrap();
    calls.iter().filter(|name| *name == thread).count()
}

#[test]
fn idle_threads_release_memory_periodically() {
    free_memory::set_release_hook(record_call);
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions {
        journal_bytes: JOURNAL_BYTES_MIN,
        ..StoreOptions::default()
    };
    let started = Instant::now();
    let opened = Store::open(Arc::new(RealDisk::new()), dir.path(), options).unwrap();
    let running = opened.store.start(Arc::new(NoopListener)).unwrap();
    let threads = ["flusher", "maintenance", "compact-0"];
    while threads.iter().any(|thread| calls_of(thread) < 2) {
        assert!(started.elapsed() < STALLED_AFTER, "{CALLS:?}");
        free_memory::release_if_due();
        std::thread::sleep(Duration::from_millis(10));
    }
    running.stop().unwrap();
    let due = 1 + started
        .elapsed()
        .div_duration_f64(free_memory::RELEASE_INTERVAL) as usize;
    let own = calls_of(std::thread::current().name().unwrap());
    assert!((1..=due).contains(&own), "{own} calls, {due} were due");
}
