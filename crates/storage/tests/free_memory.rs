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
const STALLED_AFTER: Duration = Duration::from_secs(120);

/// The name of the calling thread for each call of the hook.
static CALLS: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct Quiet;

impl Listener for Quiet {
    fn durable(&self, _: &[(ReplicaId, u64)]) {}
    fn poisoned(&self, why: &str) {
        panic!("poisoned: {why}");
    }
}

fn note_call() {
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
fn idle_threads_return_memory_again_and_again_but_not_more_often_than_due() {
    free_memory::return_by(note_call);
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions {
        journal_bytes: JOURNAL_BYTES_MIN,
        ..StoreOptions::default()
    };
    let began = Instant::now();
    let opened = Store::open(Arc::new(RealDisk::new()), dir.path(), options).unwrap();
    let running = opened.store.start(Arc::new(Quiet)).unwrap();
    let threads = ["flusher", "upkeep", "compact-0"];
    while threads.iter().any(|thread| calls_of(thread) < 2) {
        assert!(began.elapsed() < STALLED_AFTER, "{CALLS:?}");
        free_memory::return_if_due();
        std::thread::sleep(Duration::from_millis(10));
    }
    running.stop().unwrap();
    let due = 1 + began.elapsed().div_duration_f64(free_memory::RETURN_EVERY) as usize;
    let own = calls_of(std::thread::current().name().unwrap());
    assert!((1..=due).contains(&own), "{own} calls, {due} were due");
}
