//! Injected faults: crashes, power loss, network partitions, pauses, and slow, full or failing
//! disks.

use std::path::Path;

use timberline_storage::disk::{Disk, fault::Fault};

use crate::broker::DIR;
use crate::checker::Check;
use crate::lifecycle::End;
use crate::world::{Event, OPERATIONS, World};

impl World {
    pub(crate) fn fault(&mut self) -> Check {
        if self.calm {
            return Ok(());
        }
        // A run that is extended because few operations succeeded gets longer intervals between
        // faults.
        let rounds = 1 + self.stats.operations / OPERATIONS;
        let pause = rounds * self.rng.within(1, self.profile.fault_ms * 2);
        self.after(pause, Event::Fault);
        let mut broker = self.rng.below(self.brokers.len() as u64) as usize;
        let group = self.rng.below(self.groups.len() as u64) as usize;
        if self.rng.chance(50)
            && let Some((leaders, _)) = self.leader(group)
        {
            // Prefer injecting faults into partition leaders.
            broker = leaders;
        }
        let faults = self.profile.faults;
        match self.rng.weighted(&faults) {
            0 => self.crash(broker, Some(End::Kill)),
            1 => self.crash(broker, Some(End::PowerLoss)),
            2 => self.all_lose_power(),
            3 => self.isolate(broker),
            4 => self.cut_links(),
            5 => self.schedule_disk_crash(broker),
            6 => self.slow_disk(broker),
            7 => self.failing_disk(broker),
            8 => self.full_disk(broker),
            9 => self.pause(broker),
            _ => self.stop(broker),
        }
    }

    fn all_lose_power(&mut self) -> Check {
        self.stats.power_losses_of_all += 1;
        for broker in 0..self.brokers.len() {
            self.crash(broker, Some(End::PowerLoss))?;
        }
        Ok(())
    }

    fn heal_later(&mut self) {
        let whole = self.rng.pick(&[100, 800, 3_000]);
        let delay = self.rng.within(1, whole);
        self.after(delay, Event::Heal);
    }

    /// Blocks a broker's inbound traffic, outbound traffic, or both.
    fn isolate(&mut self, broker: usize) -> Check {
        let direction = self.rng.below(3);
        for other in 0..self.brokers.len() {
            if direction != 1 {
                self.network.block(broker, other);
            }
            if direction != 0 {
                self.network.block(other, broker);
            }
        }
        match direction {
            2 => self.stats.partitions += 1,
            _ => self.stats.one_way_partitions += 1,
        }
        let now = self.now;
        self.trace.note(now, ("cut off", broker, direction), || {
            format!("b{broker} is cut off, way {direction}")
        });
        self.heal_later();
        Ok(())
    }

    /// Blocks random network links, each in one direction.
    fn cut_links(&mut self) -> Check {
        let percent = self.rng.pick(&[15, 40]);
        for from in 0..self.brokers.len() {
            for to in 0..self.brokers.len() {
                if from != to && self.rng.chance(percent) {
                    self.network.block(from, to);
                }
            }
        }
        self.stats.one_way_partitions += 1;
        let now = self.now;
        self.trace.note(now, "cut links", || {
            format!("links are cut: {:?}", self.network)
        });
        self.heal_later();
        Ok(())
    }

    /// Schedules a disk crash after a random number of operations.
    fn schedule_disk_crash(&mut self, broker: usize) -> Check {
        if self.brokers[broker].running.is_some() && self.profile.disk_failure_chance > 0 {
            let ops = self.rng.below(60);
            self.stats.fuses += 1;
            self.brokers[broker].disk.crash_after(ops);
        }
        Ok(())
    }

    fn slow_disk(&mut self, broker: usize) -> Check {
        self.stats.slow_disks += 1;
        self.brokers[broker].slow_until = self.now + self.rng.within(200, 3_000);
        Ok(())
    }

    fn failing_disk(&mut self, broker: usize) -> Check {
        let part = self
            .rng
            .pick(&["journal", "journal", ".seg", "table", "logs"]);
        let fault = self.rng.pick(&[
            Fault::SyncError,
            Fault::SyncError,
            Fault::SyncFull,
            Fault::WriteError,
        ]);
        let skip = self.rng.below(4);
        self.brokers[broker].disk.inject(fault, part, skip);
        let now = self.now;
        self.trace.note(now, ("failing", broker, part, skip), || {
            format!("b{broker}: {fault:?} at {part} after {skip}")
        });
        Ok(())
    }

    fn full_disk(&mut self, broker: usize) -> Check {
        let dir = Path::new(DIR);
        let at = &mut self.brokers[broker];
        let (Ok(total), Ok(free)) = (at.disk.total_bytes(dir), at.disk.free_bytes(dir)) else {
            return Ok(());
        };
        if at.full {
            return Ok(());
        }
        let spare = self.rng.pick(&[0, 4_096, 30_000]);
        at.disk.set_capacity(Some(total - free + spare));
        at.full = true;
        self.stats.full_disks += 1;
        let now = self.now;
        self.trace.note(now, ("full", broker), || {
            format!("b{broker}: full but for {spare}")
        });
        let delay = self.rng.within(100, 2_000);
        self.after(delay, Event::Free(broker));
        Ok(())
    }

    /// Pauses the process temporarily.
    fn pause(&mut self, broker: usize) -> Check {
        if self.brokers[broker].running.is_some() {
            self.stats.pauses += 1;
            self.brokers[broker].paused_until = self.now + self.rng.within(100, 2_500);
            let now = self.now;
            let until = self.brokers[broker].paused_until;
            self.trace.note(now, ("pause", broker), || {
                format!("b{broker} stands still until {until}")
            });
        }
        Ok(())
    }
}
