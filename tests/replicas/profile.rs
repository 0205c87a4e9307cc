//! Per-seed parameters: cluster size, and the kinds and rates of faults.

use harness::rng::Rng;
use timberline_storage::{JOURNAL_BYTES_MIN, LogConfig, StoreOptions};
use uuid::Uuid;

/// A group's initial configuration.
#[derive(Clone, Debug)]
pub(crate) struct GroupPlan {
    /// Brokers of the initial voters.
    pub(crate) brokers: Vec<usize>,
    /// Whether the log is trimmed, even past entries that some replicas lack.
    pub(crate) trims: bool,
    pub(crate) producers: u64,
}

/// The simulation parameters derived from one seed. Probabilities are in percent, and times in
/// simulated milliseconds.
#[derive(Clone, Debug)]
pub(crate) struct Profile {
    pub(crate) tick_ms: Vec<u64>,
    pub(crate) groups: Vec<GroupPlan>,
    pub(crate) loss: u64,
    pub(crate) duplication: u64,
    pub(crate) latency_ms: u64,
    pub(crate) stragglers: u64,
    /// The bandwidth for entries between two brokers, in bytes per ms.
    pub(crate) bytes_per_ms: u64,
    pub(crate) sync_ms: u64,
    /// The approximate interval between client operations.
    pub(crate) operation_interval_ms: u64,
    /// The approximate interval between faults.
    pub(crate) fault_ms: u64,
    /// Relative probabilities of the kinds of fault; see `faults`.
    pub(crate) faults: [u64; 11],
    /// The probability, in percent, that a starting broker's disk is set to fail.
    pub(crate) disk_failure_chance: u64,
    pub(crate) checkpoints: u64,
    /// Relative probabilities of small, medium and large batches.
    pub(crate) sizes: [u64; 3],
    pub(crate) responses_lost: u64,
    /// The relative probability of leadership transfers among client operations.
    pub(crate) leadership_transfers: u64,
    pub(crate) segment_bytes: u64,
    pub(crate) store: StoreOptions,
}

impl Profile {
    pub(crate) fn of(rng: &mut Rng) -> Profile {
        let brokers = rng.pick(&[3, 3, 3, 4, 5]);
        let mut groups = Vec::new();
        for at in 0..rng.within(3, 4) {
            let voters = match at {
                0 => rng.within(1, 2),
                3 if brokers == 5 => 5,
                _ => 3,
            } as usize;
            let first = rng.below(brokers) as usize;
            groups.push(GroupPlan {
                brokers: (first..first + voters)
                    .map(|b| b % brokers as usize)
                    .collect(),
                trims: at == 2 || rng.chance(40),
                producers: rng.within(1, 3),
            });
        }
        let crashes = rng.pick(&[0, 10, 30]);
        Profile {
            tick_ms: (0..brokers).map(|_| rng.within(18, 34)).collect(),
            groups,
            loss: rng.pick(&[0, 0, 1, 5, 15, 30]),
            duplication: rng.pick(&[0, 2, 20]),
            latency_ms: rng.pick(&[1, 5, 20]),
            // Use high bandwidth, because the `links` module tests slow connections.
            bytes_per_ms: 1_000_000,
            stragglers: rng.pick(&[0, 1, 10]),
            sync_ms: rng.pick(&[1, 5, 20]),
            operation_interval_ms: rng.pick(&[4, 8, 12]),
            fault_ms: rng.pick(&[200, 400, 900]),
            faults: [
                crashes,
                crashes,
                rng.pick(&[0, 2, 8]),
                rng.pick(&[10, 30, 60]),
                rng.pick(&[0, 10, 30]),
                20,
                rng.pick(&[5, 15, 40]),
                rng.pick(&[0, 4, 10]),
                rng.pick(&[0, 3, 10]),
                rng.pick(&[0, 5, 10]),
                rng.pick(&[0, 5, 10]),
            ],
            disk_failure_chance: rng.pick(&[0, 10, 40]),
            checkpoints: rng.pick(&[5, 20, 50]),
            sizes: rng.pick(&[[80, 18, 2], [95, 5, 0], [40, 50, 10]]),
            responses_lost: rng.pick(&[0, 5, 20]),
            leadership_transfers: rng.pick(&[20, 20, 200]),
            segment_bytes: rng.pick(&[4 << 10, 16 << 10, 48 << 10]),
            store: StoreOptions {
                journal_bytes: JOURNAL_BYTES_MIN,
                direct_sync_bytes: rng.pick(&[4 << 10, 16 << 10, 64 << 10, 1 << 20]),
                write_back_bytes: rng.pick(&[8 << 10, 64 << 10, 1 << 20]),
                checkpoint_bytes: rng.pick(&[64 << 10, 256 << 10, 1 << 20]),
                open_files_max: rng.pick(&[4, 1_000]),
                // A low limit lets segments be deleted during a snapshot transfer.
                pinned_bytes_max: rng.pick(&[8 << 10, 16 << 30]),
                ..StoreOptions::default()
            },
        }
    }

    pub(crate) fn brokers(&self) -> usize {
        self.tick_ms.len()
    }

    /// Returns the log configuration. `retains` enables the deletion of old records.
    pub(crate) fn log_config(&self, retains: bool) -> LogConfig {
        LogConfig {
            segment_bytes: self.segment_bytes,
            segment_ms: 4_000,
            retention_bytes: retains.then_some(32 << 10),
            retention_ms: None,
            ..LogConfig::default()
        }
    }

    pub(crate) fn store_options(&self, broker: usize) -> StoreOptions {
        StoreOptions {
            directory_id: Some(Uuid::from_u128(1 + broker as u128)),
            // Multiple threads would sync files in a nondeterministic order during recovery.
            sync_threads: 1,
            ..self.store.clone()
        }
    }
}
