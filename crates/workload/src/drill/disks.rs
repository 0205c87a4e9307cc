//! The disk-loss drill. Each repetition restarts one broker with an empty disk while others are
//! randomly killed, paused and restarted, then waits until the cluster is healthy.
//!
//! A partition is expected to be available when a majority of its replicas and of all brokers are
//! running with their data. In this drill, `last_leader_ms` is the time from then until its next
//! acknowledgement.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::{CATCH_UP_TIMEOUT, CHECK_INTERVAL, DrillEvent, Harness, Round};
use crate::error::{Error, Result};

/// Faults are injected within this time of the start of a repetition.
const FAULT_WINDOW_MS: u64 = 2_500;
/// Maximum downtime of a broker.
const DOWNTIME_MS_MAX: u64 = 4_000;
/// Interval between health checks.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A fault injected into a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FaultKind {
    Kill,
    /// The broker is killed and its data directory removed.
    LoseDisk,
    Pause,
}

impl FaultKind {
    fn as_str(self) -> &'static str {
        match self {
            FaultKind::Kill => "killed",
            FaultKind::LoseDisk => "lost its disk",
            FaultKind::Pause => "held",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Fault {
    broker: i32,
    kind: FaultKind,
    /// Start time, relative to the start of the repetition.
    from: Duration,
    until: Duration,
}

/// Plans a repetition: one broker loses its disk, and each other broker suffers at most one fault.
fn faults(seed: u64, round: u64, brokers: &[i32]) -> Vec<Fault> {
    let mut rng = SmallRng::seed_from_u64(seed ^ round.wrapping_mul(0x9E37_79B9_7F4A_7C15));
    let mut struck = brokers.to_vec();
    struck.shuffle(&mut rng);
    struck.truncate(rng.random_range(1..=brokers.len()));
    let mut fault = |(at, broker)| {
        let from = rng.random_range(0..FAULT_WINDOW_MS);
        let until = from + rng.random_range(0..DOWNTIME_MS_MAX);
        Fault {
            broker,
            kind: match (at, rng.random_range(0..3)) {
                (0, _) => FaultKind::LoseDisk,
                (_, 0) => FaultKind::Pause,
                _ => FaultKind::Kill,
            },
            from: Duration::from_millis(from),
            until: Duration::from_millis(until),
        }
    };
    (0..)
        .zip(struck)
        .map(|entry: (usize, i32)| fault(entry))
        .collect()
}

/// Tracks which partitions should be available and their recovery times.
struct Availability {
    /// The replica broker IDs of each partition.
    replicas: Vec<Vec<i32>>,
    brokers: usize,
    /// Brokers that are running with their data intact.
    available: BTreeSet<i32>,
    /// Partitions that should be available but have not yet acknowledged a record, with the time at
    /// which each wait began.
    waits: BTreeMap<usize, Instant>,
    longest: Duration,
}

impl Availability {
    fn is_available(&self, partition: usize) -> bool {
        let replicas = &self.replicas[partition];
        let count = replicas.iter().filter(|id| self.available.contains(id));
        count.count() > replicas.len() / 2 && self.available.len() > self.brokers / 2
    }

    /// Marks a broker as available or unavailable.
    fn set(&mut self, broker: i32, is_available: bool) {
        let before: Vec<bool> = (0..self.replicas.len())
            .map(|at| self.is_available(at))
            .collect();
        match is_available {
            true => self.available.insert(broker),
            false => self.available.remove(&broker),
        };
        for (at, was_available) in before.into_iter().enumerate() {
            match (was_available, self.is_available(at)) {
                (false, true) => drop(self.waits.insert(at, Instant::now())),
                (_, false) => drop(self.waits.remove(&at)),
                // The stopped broker may have been the leader.
                (true, true) if !is_available => {
                    self.waits.entry(at).or_insert_with(Instant::now);
                }
                (true, true) => {}
            }
        }
    }
}

impl Harness<'_> {
    /// Runs one repetition of the disk-loss drill.
    pub(super) async fn lose_disk(
        &mut self,
        round: u64,
        notify: &mut (impl FnMut(DrillEvent) + Send),
    ) -> Result<Round> {
        let ids: Vec<i32> = self.cluster.specs().map(|spec| spec.id).collect();
        let planned = faults(self.seed, round, &ids);
        let topic = self.observer.fetch().await?;
        let mut watch = Availability {
            replicas: topic
                .partitions
                .iter()
                .map(|entry| entry.replicas.clone())
                .collect(),
            brokers: ids.len(),
            available: ids.into_iter().collect(),
            waits: BTreeMap::new(),
            longest: Duration::ZERO,
        };
        notify(DrillEvent::DiskLost {
            round,
            faults: planned
                .iter()
                .map(|fault| (fault.broker, fault.kind.as_str()))
                .collect(),
        });
        self.load.gaps.begin();
        let begun = Instant::now();
        let moments = planned
            .iter()
            .flat_map(|fault| [(fault.from, true, fault), (fault.until, false, fault)]);
        let mut moments: Vec<(Duration, bool, &Fault)> = moments.collect();
        // When times are equal, sort the start of a fault before its end.
        moments.sort_by_key(|(at, begins, _)| (*at, !begins));
        for (at, begins, fault) in moments {
            self.watch_until(begun + at, &mut watch).await;
            match begins {
                true => self.begin_fault(fault)?,
                false => self.end_fault(fault)?,
            }
            let has_data = fault.kind != FaultKind::LoseDisk;
            if begins || has_data {
                watch.set(fault.broker, !begins);
            }
        }
        let all_started = Instant::now();
        while !watch.waits.is_empty() {
            self.cluster.check_alive()?;
            if all_started.elapsed() > CATCH_UP_TIMEOUT {
                return Err(Error::Stalled {
                    partitions: watch.waits.len(),
                    after: CATCH_UP_TIMEOUT,
                });
            }
            self.watch_until(Instant::now() + CHECK_INTERVAL, &mut watch)
                .await;
        }
        self.wait_healthy().await?;
        let caught_up = all_started.elapsed();
        self.wait_acknowledged(Instant::now()).await?;
        Ok(Round {
            gaps: self.load.gaps.until(Instant::now()),
            last_leader: Some(watch.longest),
            caught_up,
        })
    }

    /// Tracks which partitions resume acknowledging records before `until`.
    async fn watch_until(&self, until: Instant, watch: &mut Availability) {
        loop {
            let now = Instant::now();
            let longest = &mut watch.longest;
            watch.waits.retain(|partition, since| {
                let waits = !self.load.gaps.has_acknowledged(*partition, *since);
                if !waits {
                    *longest = (*longest).max(now - *since);
                }
                waits
            });
            if now >= until {
                return;
            }
            tokio::time::sleep(CHECK_INTERVAL.min(until - now)).await;
        }
    }

    fn begin_fault(&mut self, fault: &Fault) -> Result<()> {
        match fault.kind {
            FaultKind::Pause => return self.cluster.process(fault.broker)?.pause(),
            FaultKind::Kill | FaultKind::LoseDisk => self.cluster.kill(fault.broker)?,
        }
        let mut specs = self.cluster.specs();
        let dir = specs
            .find(|spec| spec.id == fault.broker)
            .map(|spec| &spec.data_dir);
        match dir.filter(|_| fault.kind == FaultKind::LoseDisk) {
            Some(dir) => std::fs::remove_dir_all(dir)
                .map_err(Error::io(format!("removing {}", dir.display()))),
            None => Ok(()),
        }
    }

    fn end_fault(&mut self, fault: &Fault) -> Result<()> {
        match fault.kind {
            FaultKind::Pause => self.cluster.process(fault.broker)?.resume(),
            FaultKind::Kill | FaultKind::LoseDisk => self.cluster.restart(fault.broker),
        }
    }

    async fn wait_healthy(&mut self) -> Result<()> {
        let begun = Instant::now();
        loop {
            let Some(problem) = self.cluster.health_problem().await? else {
                return Ok(());
            };
            self.cluster.check_alive()?;
            if begun.elapsed() > CATCH_UP_TIMEOUT {
                return Err(Error::Unhealthy {
                    after: CATCH_UP_TIMEOUT,
                    trouble: problem,
                });
            }
            tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_repetition_loses_exactly_one_disk() {
        let ids = [1, 2, 3, 4, 5];
        let rounds: Vec<_> = (1..200).map(|round| faults(7, round, &ids)).collect();
        let count =
            |planned: &[Fault], kind| planned.iter().filter(|entry| entry.kind == kind).count();
        assert!(
            rounds
                .iter()
                .all(|entry| count(entry, FaultKind::LoseDisk) == 1)
        );
        for others in [FaultKind::Kill, FaultKind::Pause] {
            assert!(rounds.iter().any(|entry| count(entry, others) == 0));
            assert!(rounds.iter().any(|entry| count(entry, others) > 1));
        }
        assert_eq!(faults(7, 3, &ids), faults(7, 3, &ids));
        assert_ne!(faults(7, 3, &ids), faults(8, 3, &ids));
    }

    #[test]
    fn availability_requires_a_majority_of_replicas_and_of_brokers() {
        let mut watch = Availability {
            replicas: vec![vec![1, 2, 3], vec![3, 4, 5]],
            brokers: 5,
            available: [1, 2, 3, 4, 5].into(),
            waits: BTreeMap::new(),
            longest: Duration::ZERO,
        };
        watch.set(1, false);
        // The partition may have lost its leader.
        assert_eq!(watch.waits.keys().collect::<Vec<_>>(), [&0, &1]);
        watch.set(2, false);
        assert_eq!(watch.waits.keys().collect::<Vec<_>>(), [&1]);
        watch.set(3, false);
        assert!(watch.waits.is_empty());
        // Two of three replicas are available, but only two of five brokers.
        watch.set(1, true);
        assert_eq!(watch.waits.keys().collect::<Vec<_>>(), [&1]);
    }
}
