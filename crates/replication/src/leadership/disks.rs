//! Tracks the brokers whose disks hang or accept no writes. They stay connected, so that they can
//! report their state, but count as down wherever replicas and leaders are placed.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use timberline_runtime::sync::RwLock;

use super::Topology;

#[derive(Default)]
pub(super) struct Disks {
    failed: RwLock<BTreeSet<i32>>,
    is_withdrawn: AtomicBool,
}

impl Topology {
    /// Records the state of a broker's disk, and reports a change of the local one to the peers.
    pub fn set_disk_failed(&self, broker: i32, has_failed: bool) {
        let changed = match has_failed {
            true => self.disks.failed.write().insert(broker),
            false => self.disks.failed.write().remove(&broker),
        };
        if changed {
            if broker == self.me {
                self.report_connected();
            }
            self.changed();
        }
    }

    pub fn has_disk_failed(&self, broker: i32) -> bool {
        self.disks.failed.read().contains(&broker)
    }

    /// The live brokers whose disks work.
    pub fn usable_brokers(&self) -> BTreeSet<i32> {
        let mut live = self.live_brokers();
        live.retain(|broker| !self.has_disk_failed(*broker));
        live
    }

    /// Like [`Topology::usable_brokers`], for reports. This broker reports its own disk separately.
    pub fn working_brokers(&self) -> BTreeSet<i32> {
        let mut live = self.live_brokers();
        live.retain(|broker| *broker == self.me || !self.has_disk_failed(*broker));
        live
    }

    /// Whether the local disk has failed while a majority works. The local metadata then falls behind.
    pub fn is_out_of_service(&self) -> bool {
        self.has_disk_failed(self.me) && self.usable_brokers().len() * 2 > self.brokers().len()
    }

    /// Records whether the local disk hangs, and returns [`Topology::is_withdrawn`].
    pub(crate) fn withdraw_if(&self, hangs: bool) -> bool {
        let is_withdrawn = hangs && self.is_out_of_service();
        (self.disks.is_withdrawn).store(is_withdrawn, Ordering::Relaxed);
        is_withdrawn
    }

    /// Whether this broker sends its clients away, because its disk hangs while a majority works.
    /// Its replicas may be unable to notice that they no longer lead.
    pub fn is_withdrawn(&self) -> bool {
        self.disks.is_withdrawn.load(Ordering::Relaxed)
    }
}
