//! Simulates five or more brokers whose disks are lost and restored one at a time, while others
//! crash or stall and replicas move. Uses the real replica, consensus, storage and metadata code.
//!
//! ```text
//! SIM_SEEDS=10000 cargo test --release -p timberline-tests --test replicas -- --nocapture disks::seeds
//! SIM_SEED=17 cargo test -p timberline-tests --test replicas -- --nocapture disks::seeds   # traced
//! ```
//!
//! Each round loses one disk and ends when all replicas are in sync. Metadata consensus is modeled
//! (`decided`), since other scenarios test it. `broker` is one broker, and `host` collects its
//! replicas' output.
//!
//! **Checked.** A replica is created once, on one disk, and never participates after being marked
//! lost. With all brokers up, every partition soon has a leader and is in sync. Every acknowledged
//! record is at its reported offset.

mod broker;
mod decided;
mod history;
mod host;

use timberline_cluster::simulated::Bug;

use crate::scenario::{self, Scenario};
use history::{History, Stats};

impl Scenario for History {
    type Stats = Stats;
    const SEEDS: u64 = 40;

    fn create(seed: u64, injected_bug: Option<Bug>, verbose: bool) -> History {
        History::new(seed, injected_bug, verbose)
    }

    fn simulate(&mut self) -> Result<(), String> {
        self.run()
    }

    fn stats(&self) -> Stats {
        self.stats
    }

    fn add(total: &mut Stats, stats: &Stats) {
        total.add(stats);
    }

    fn is_covered(total: &Stats) -> bool {
        total.is_full()
    }
}

#[test]
fn seeds() {
    scenario::seeds::<History>();
}

#[test]
fn injected_bugs_are_detected() {
    scenario::detects::<History>(&[Bug::MakeUnconfirmed, Bug::KeepLost]);
}
