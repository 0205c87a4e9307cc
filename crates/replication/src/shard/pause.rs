//! Stops all shards of a broker for a moment, so that no log commits anything while the cuts of a
//! restore point are taken on every broker.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_runtime::sync::{Condvar, Mutex};
use timberline_storage::OffsetBounds;
use timberline_tier::backup;
use tokio::sync::oneshot;

use crate::partition::Partition;

/// The committed state of a log that this broker leads.
pub struct LogCut {
    pub partition: Arc<Partition>,
    pub term: u64,
    pub commit_index: u64,
    pub bounds: OffsetBounds,
    /// Whether the log accepts no records, and has committed all that it has.
    pub is_settled: bool,
}

/// Holds the shards until it is opened or its timeout has passed.
pub struct Gate {
    state: Mutex<backup::Pause>,
    changed: Condvar,
    began: Instant,
    timeout: Duration,
}

impl Gate {
    pub fn new(timeout: Duration) -> Arc<Gate> {
        Arc::new(Gate {
            state: Mutex::new(backup::Pause::new(None)),
            changed: Condvar::new(),
            began: Instant::now(),
            timeout,
        })
    }

    /// Releases the shards. Returns whether none had resumed before, and the length of the pause.
    pub fn open(&self) -> (bool, Duration) {
        let is_valid = self.state.lock().release();
        self.changed.notify_all();
        (is_valid, self.began.elapsed().min(self.timeout))
    }

    pub fn pause(&self) -> backup::Pause {
        *self.state.lock()
    }
}

/// A request to one shard.
pub struct Pause {
    pub(super) gate: Arc<Gate>,
    pub(super) cuts: oneshot::Sender<Vec<LogCut>>,
}

impl Pause {
    /// Reports the cuts, and blocks the shard.
    pub(super) fn wait(self, cuts: Vec<LogCut>) {
        let gate = self.gate;
        let _ = self.cuts.send(cuts);
        let mut state = gate.state.lock();
        let holds = |state: &mut backup::Pause| state.holds();
        (gate.changed).wait_while_until(&mut state, holds, gate.began + gate.timeout);
        state.time_out();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_valid_only_if_no_shard_has_resumed() {
        for (timeout, is_valid) in [(Duration::ZERO, false), (Duration::from_hours(1), true)] {
            let (gate, (cuts, reported)) = (Gate::new(timeout), oneshot::channel());
            let pause = Pause {
                gate: Arc::clone(&gate),
                cuts,
            };
            let mut shard = Some(std::thread::spawn(move || pause.wait(Vec::new())));
            reported.blocking_recv().unwrap();
            if let Some(shard) = shard.take_if(|_| !is_valid) {
                shard.join().unwrap();
            }
            assert_eq!(gate.open().0, is_valid);
            shard.into_iter().for_each(|shard| shard.join().unwrap());
        }
    }
}
