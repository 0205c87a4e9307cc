//! Simulates topic creation, growth, moves, configuration and deletion while brokers lag, crash,
//! restart with stale metadata and suffer corruption. Uses the real metadata backend and storage.
//!
//! ```text
//! SIM_SEEDS=10000 cargo test --release -p timberline-tests --test replicas -- --nocapture metadata::seeds
//! SIM_SEED=17 cargo test -p timberline-tests --test replicas -- --nocapture metadata::seeds   # traced
//! ```
//!
//! Consensus is modeled, since other scenarios test it. `agreed` plans changes, `broker` is one
//! broker, `repair` repairs logs, `ship` transfers snapshots, and `history` runs the checks.
//!
//! **Checked.** Each broker's table and log configuration match its applied index. Durable data
//! survives restarts unless tombstoned. Finally, every broker has exactly its data and no replica
//! is stuck.

mod agreed;
mod broker;
mod history;
mod repair;
mod ship;

use timberline_cluster::simulated::Bug;

use crate::scenario::{self, Scenario};
use history::{History, Stats};

impl Scenario for History {
    type Stats = Stats;
    const SEEDS: u64 = 100;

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
    scenario::detects::<History>(&[Bug::GiveUp, Bug::DeleteUnknown, Bug::ForgetConfig]);
}
