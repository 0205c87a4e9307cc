//! What this broker knows of the brokers' free space. `cluster::space` keeps it current.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use timberline_proto::internal as pb;
use timberline_runtime::sync::Mutex;
use timberline_state::metadata::space::Usage;
use uuid::Uuid;

use super::Topology;

/// An older summary counts as unknown.
const SUMMARY_AGE_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Space {
    /// The brokers whose disks are full. Read for every batch.
    full: ArcSwap<BTreeSet<i32>>,
    /// Empty except on the controller.
    pub survey: ArcSwap<Survey>,
    /// Held while the reports are collected.
    pub surveying: tokio::sync::Mutex<()>,
    /// The local replicas that have been verified at the controller's request.
    pub verified: Mutex<BTreeSet<u64>>,
    /// On the controller, the state of each running restore by its operation's ID.
    pub restores: Mutex<BTreeMap<String, String>>,
    summary: ArcSwapOption<(Instant, pb::SpaceSummary)>,
}

/// The brokers' latest reports.
#[derive(Default)]
pub struct Survey {
    pub usage: Arc<Usage>,
    /// The data directories of the brokers that responded.
    pub directories: BTreeMap<i32, Uuid>,
    /// The brokers that keep stalling.
    pub unstable: BTreeSet<i32>,
    /// The bytes that each replica has appended as the leader.
    pub appended: HashMap<u64, u64>,
    /// The bytes that each receiver of a snapshot still lacks.
    pub backlogs: HashMap<u64, u64>,
    /// The times of this controller's first survey and of this one.
    pub times: Option<(Instant, Instant)>,
}

impl Space {
    pub fn set_summary(&self, summary: pb::SpaceSummary) {
        self.summary
            .store(Some(Arc::new((Instant::now(), summary))));
    }

    /// The controller's latest conclusions.
    pub fn summary(&self) -> pb::SpaceSummary {
        let recent = self
            .summary
            .load_full()
            .filter(|at| at.0.elapsed() < SUMMARY_AGE_MAX);
        recent.map(|at| at.1.clone()).unwrap_or_default()
    }
}

impl Topology {
    /// Records whether a disk is full, and reports a change of the local one to the peers.
    pub fn set_disk_full(&self, broker: i32, is_full: bool) {
        if self.is_disk_full(broker) == is_full {
            return;
        }
        self.space.full.rcu(|full| {
            let others = full.iter().copied().filter(|id| *id != broker);
            BTreeSet::from_iter(others.chain(is_full.then_some(broker)))
        });
        if broker == self.me {
            self.report_connected();
        }
    }

    pub fn is_disk_full(&self, broker: i32) -> bool {
        self.space.full.load().contains(&broker)
    }

    /// Omits the full brokers from a partition's in-sync replicas, because they cannot store its next
    /// records. If writes fail already, stopping a broker makes nothing worse, so all are kept.
    pub fn with_room(&self, in_sync: Vec<i32>) -> Vec<i32> {
        let with_room =
            Vec::from_iter(in_sync.iter().copied().filter(|id| !self.is_disk_full(*id)));
        match with_room.len() * 2 > in_sync.len() {
            true => with_room,
            false => in_sync,
        }
    }

    /// The other live brokers whose disks are full.
    pub(crate) fn full_peers(&self) -> Vec<i32> {
        let full = self.space.full.load();
        full.iter()
            .copied()
            .filter(|id| *id != self.me && self.is_live(*id))
            .collect()
    }

    /// The use of the disks, for the controller's plans. A broker that has returned or got a new disk
    /// since the survey is awaited.
    pub fn usage(&self) -> Arc<Usage> {
        let (survey, usable) = (self.space.survey.load(), self.usable_brokers());
        let mut usage = Arc::clone(&survey.usage);
        for (id, broker) in self.brokers().iter() {
            if usable.contains(id) && survey.directories.get(id) != Some(&broker.directory) {
                let usage = Arc::make_mut(&mut usage);
                usage.disks.remove(id);
                usage.awaited.insert(*id);
            }
        }
        usage
    }
}
