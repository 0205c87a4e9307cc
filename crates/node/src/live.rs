//! Whether the process is alive: its loops turn. For `/livez` and `/readyz`.
//!
//! A shard, the metadata thread and the flusher answer a question that is put where their work is put, once a second. A question
//! that is not answered stays open, and a loop whose question is open for longer than its limit does not turn. The workers of the
//! runtime, which put the questions, are judged by their counters when somebody probes. So a probe waits for nothing, and what is
//! only busy is not taken for dead. A stuck worker can leave probes unanswered instead: tokio lets no other worker take the task that it
//! woke last, which may be the listener's, and wakes none to poll the sockets in its place.
//!
//! Not asked: other brokers, whether there is a leader, whether a sync has failed. `/readyz` and the metrics have those
//! from elsewhere, and they do not fail `/livez`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::core::Core;
use crate::lifecycle::Lifecycle;

/// Between two looks at the loops.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A loop that waits for nothing outside turns within this.
const TURNS_WITHIN: Duration = Duration::from_secs(5);
/// The flusher's waits for the disk.
const FLUSHES_WITHIN: Duration = Duration::from_secs(10);

/// The workers, as the last probe saw them.
#[derive(Default)]
pub struct Liveness {
    workers: Mutex<Vec<Worker>>,
}

impl Liveness {
    /// What does not turn, if anything. While the broker starts there is only the runtime to look at.
    pub fn check(&self, lifecycle: &Lifecycle) -> Option<String> {
        let workers = Worker::look(&mut self.workers.lock(), Instant::now());
        in_one_line(lifecycle.stalled().into_iter().chain(workers))
    }
}

/// Tells the lifecycle which loops do not turn, until it is aborted.
pub(crate) async fn watch(core: Arc<Core>) {
    let mut loops = Loop::all(&core);
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let stuck = loops.iter_mut().filter_map(|one| one.look(&core));
        core.lifecycle.set_stalled(in_one_line(stuck));
    }
}

fn in_one_line(stuck: impl Iterator<Item = String>) -> Option<String> {
    let stuck: Vec<String> = stuck.collect();
    (!stuck.is_empty()).then(|| stuck.join("; "))
}

fn not_turned(name: &str, span: Duration) -> String {
    format!("{name} has been stalled for {:.1} s", span.as_secs_f64())
}

#[derive(Clone, Copy)]
enum Kind {
    Shard(usize),
    Metadata,
    Flusher,
}

/// A loop that answers questions.
struct Loop {
    kind: Kind,
    /// The answer to the last question.
    answer: Option<oneshot::Receiver<()>>,
    /// For how long that has not come. Counted in looks: while the whole process is paused no loop is to blame.
    open_for: Duration,
}

impl Loop {
    fn all(core: &Core) -> Vec<Loop> {
        let shards = (0..core.shards.count()).map(Kind::Shard);
        let kinds = shards.chain([Kind::Metadata, Kind::Flusher]);
        let new = |kind| Loop {
            kind,
            answer: None,
            open_for: Duration::ZERO,
        };
        kinds.map(new).collect()
    }

    /// Asks again if it has answered; says so if it has not for too long.
    fn look(&mut self, core: &Core) -> Option<String> {
        // A question that was let go is an answer: the loop is ending, as it was told to.
        let answer = self.answer.as_mut().map(oneshot::Receiver::try_recv);
        if answer != Some(Err(TryRecvError::Empty)) {
            self.ask(core);
            return None;
        }
        self.open_for += LOOK_EVERY;
        let (name, limit) = match self.kind {
            Kind::Shard(number) => (format!("shard {number}"), TURNS_WITHIN),
            Kind::Metadata => ("the metadata thread".to_owned(), TURNS_WITHIN),
            Kind::Flusher => ("the flusher".to_owned(), FLUSHES_WITHIN),
        };
        (self.open_for >= limit).then(|| not_turned(&name, self.open_for))
    }

    fn ask(&mut self, core: &Core) {
        let (turned, answer) = oneshot::channel();
        match self.kind {
            Kind::Shard(number) => core.shards.ask(number, turned),
            Kind::Metadata => core.metadata.ask(turned),
            Kind::Flusher => core.store.ask_flusher(move || {
                let _ = turned.send(());
            }),
        }
        (self.answer, self.open_for) = (Some(answer), Duration::ZERO);
    }
}

/// A worker of the runtime, as it was seen when it last did something.
struct Worker {
    parks: u64,
    busy: Duration,
    since: Instant,
}

impl Worker {
    /// Those that have been busy with one thing all the time: neither waited for events nor ended a task.
    fn look(seen: &mut Vec<Worker>, now: Instant) -> Vec<String> {
        let metrics = Handle::current().metrics();
        let mut stuck = Vec::new();
        for number in 0..metrics.num_workers() {
            let worker = Worker {
                parks: metrics.worker_park_unpark_count(number),
                busy: metrics.worker_total_busy_duration(number),
                since: now,
            };
            match seen.get_mut(number) {
                None => seen.push(worker),
                // An odd count is that of one which waits.
                Some(last) if last.is(&worker) && worker.parks.is_multiple_of(2) => {
                    let span = now.saturating_duration_since(last.since);
                    if span > TURNS_WITHIN {
                        stuck.push(not_turned(&format!("worker {number}"), span));
                    }
                }
                Some(last) => *last = worker,
            }
        }
        stuck
    }

    fn is(&self, other: &Worker) -> bool {
        (self.parks, self.busy) == (other.parks, other.busy)
    }
}
