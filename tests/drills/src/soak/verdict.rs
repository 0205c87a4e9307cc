//! Compares the final soak test measurements with those of the first week.

use serde::{Deserialize, Serialize};

/// One set of measurements, using the maximum across brokers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SoakFigures {
    /// Idle memory of a broker that was never restarted, in MB (10⁶ bytes).
    pub memory_mb: f64,
    /// Idle memory of a freshly restarted broker, in MB.
    pub restarted_memory_mb: f64,
    /// Open files and sockets of the broker that was never restarted.
    pub open_files: f64,
    /// Disk usage excluding topic records, in MB.
    pub disk_mb: f64,
    /// Number of files counted in `disk_mb`.
    pub disk_files: f64,
    /// Size of the metadata log in MB; included in `disk_mb`.
    pub metadata_log_mb: f64,
    /// Size of the pool of deleted segments in MB; not included in `disk_mb`.
    #[serde(default)]
    pub pool_mb: f64,
    /// Memory of the `timberline mirror` process that copies the long-lived topics, in MB.
    pub mirror_memory_mb: f64,
    /// CPU time from broker start to readiness, in milliseconds.
    pub start_ms: f64,
    /// CPU time across all brokers for one topic configuration change, in milliseconds.
    pub topic_change_ms: f64,
    /// CPU time for a new producer's first batch, in milliseconds.
    pub first_batch_ms: f64,
    /// CPU time for a consumer to join a new group, read, commit and leave, in milliseconds.
    pub join_ms: f64,
    /// CPU time for a request that does not depend on cluster state. Changes in this value indicate
    /// measurement noise on the host.
    pub question_ms: f64,
}

/// One check and its result.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SoakRow {
    /// The measurement's name and unit.
    pub what: String,
    /// The value after the first week. For enforced CPU time limits, it is measured on the second
    /// cluster.
    pub first: f64,
    /// The value halfway through the test.
    pub middle: f64,
    /// The value at the end of the test.
    pub last: f64,
    /// The maximum allowed final value.
    pub limit: f64,
    /// Whether the check is enforced. Timings of short runs are too noisy.
    pub judged: bool,
    /// Whether the value is within its limit, or no limit is enforced.
    pub holds: bool,
}

impl SoakRow {
    fn new(name: &str, [first, middle, last]: [f64; 3], limit: f64, judged: bool) -> SoakRow {
        SoakRow {
            what: name.to_owned(),
            first,
            middle,
            last,
            limit,
            judged,
            holds: !judged || last <= limit,
        }
    }
}

#[derive(Clone, Copy)]
enum Limit {
    /// The limit is the baseline times the first value. Short runs add the second value to allow
    /// for noise.
    Times(f64, f64),
    AtMost(f64),
    /// Memory must stay below [`MEMORY_MB`], and its growth must halve in the second half.
    LevelsOff,
}

struct Check {
    name: &'static str,
    value: fn(&SoakFigures) -> f64,
    limit: Limit,
    is_time: bool,
}

const fn size(name: &'static str, of: fn(&SoakFigures) -> f64, limit: Limit) -> Check {
    Check {
        name,
        value: of,
        limit,
        is_time: false,
    }
}

const fn time(name: &'static str, of: fn(&SoakFigures) -> f64) -> Check {
    Check {
        name,
        value: of,
        limit: Limit::Times(1.2, 0.0),
        is_time: true,
    }
}

/// Size limit for the metadata log in MB. The log may reach 32 MiB, which is more than four times
/// this small cluster's snapshot size.
const METADATA_LOG_MB: f64 = 33.6;

/// The memory limit of an idle process, 64 MiB.
const MEMORY_MB: f64 = 67.1;

/// The default of `storage.pool_bytes`.
const POOL_MB: f64 = 4_295.0;

const CHECKS: [Check; 11] = [
    size("memory at rest, MB", |all| all.memory_mb, Limit::LevelsOff),
    size(
        "memory after a restart, MB",
        |all| all.restarted_memory_mb,
        Limit::Times(1.1, 10.0),
    ),
    size(
        "memory of a mirror, MB",
        |all| all.mirror_memory_mb,
        Limit::LevelsOff,
    ),
    size("open files", |all| all.open_files, Limit::Times(1.2, 20.0)),
    size(
        "disk beyond topics, MB",
        |all| all.disk_mb,
        Limit::Times(1.2, 0.0),
    ),
    size(
        "metadata log, MB",
        |all| all.metadata_log_mb,
        Limit::AtMost(METADATA_LOG_MB),
    ),
    size(
        "pool of segments, MB",
        |all| all.pool_mb,
        Limit::AtMost(POOL_MB),
    ),
    time("start, ms of processor time", |all| all.start_ms),
    time("a topic's change, ms", |all| all.topic_change_ms),
    time("a new producer's first batch, ms", |all| all.first_batch_ms),
    time("a join, ms", |all| all.join_ms),
];

/// Checks the three measurements against their limits. Timings are enforced only with a
/// reference cluster.
pub(super) fn evaluate(
    figures: [&SoakFigures; 3],
    reference: Option<&SoakFigures>,
    written_twice: u64,
) -> Vec<SoakRow> {
    let with_times = reference.is_some();
    let row = |check: &Check| {
        let mut values = figures.map(check.value);
        if let Some(reference) = reference.filter(|_| check.is_time) {
            values[0] = (check.value)(reference);
        }
        let limit = match check.limit {
            Limit::Times(factor, _) if with_times => values[0] * factor,
            Limit::Times(factor, chance) => values[0] * factor + chance,
            Limit::AtMost(maximum) => maximum,
            Limit::LevelsOff => {
                let [first, middle, _] = values;
                let noise = if with_times { middle / 10.0 } else { 10.0 };
                MEMORY_MB.min(middle + noise.max((middle - first) / 2.0))
            }
        };
        SoakRow::new(check.name, values, limit, with_times || !check.is_time)
    };
    let twice = [0.0, 0.0, written_twice as f64];
    let twice = SoakRow::new("repeated batches written twice", twice, 0.0, true);
    CHECKS.iter().map(row).chain([twice]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed_checks(last: &SoakFigures, written_twice: u64, with_times: bool) -> Vec<String> {
        let first = figures();
        let rows = evaluate(
            [&first, &first, last],
            with_times.then_some(&first),
            written_twice,
        );
        let broken = rows.into_iter().filter(|row| !row.holds);
        broken.map(|row| row.what).collect()
    }

    fn figures() -> SoakFigures {
        SoakFigures {
            memory_mb: 40.0,
            restarted_memory_mb: 30.0,
            open_files: 100.0,
            disk_mb: 20.0,
            disk_files: 50.0,
            metadata_log_mb: 2.0,
            pool_mb: 0.0,
            mirror_memory_mb: 4.0,
            start_ms: 50.0,
            topic_change_ms: 1.0,
            first_batch_ms: 0.1,
            join_ms: 2.0,
            question_ms: 0.1,
        }
    }

    #[test]
    fn unchanged_measurements_pass() {
        assert!(failed_checks(&figures(), 0, true).is_empty());
    }

    #[test]
    fn memory_may_grow_if_it_levels_off_below_the_limit() {
        let holds = |memory: [f64; 3]| {
            let all = memory.map(|memory_mb| SoakFigures {
                memory_mb,
                ..figures()
            });
            evaluate(all.each_ref(), Some(&figures()), 0)[0].holds
        };
        assert!(holds([15.0, 30.0, 32.0]));
        assert!(!holds([14.0, 17.4, 20.8]));
        assert!(!holds([70.0, 70.0, 70.0]));
    }

    #[test]
    fn growth_is_reported() {
        let grown = SoakFigures {
            memory_mb: 53.0,
            metadata_log_mb: 40.0,
            ..figures()
        };
        assert_eq!(
            failed_checks(&grown, 1, true),
            [
                "memory at rest, MB",
                "metadata log, MB",
                "repeated batches written twice"
            ]
        );
    }

    #[test]
    fn cpu_times_count_only_when_distinguishable_from_noise() {
        let slow = SoakFigures {
            join_ms: 3.0,
            ..figures()
        };
        assert_eq!(failed_checks(&slow, 0, true), ["a join, ms"]);
        let rows = evaluate([&figures(), &figures(), &slow], Some(&slow), 0);
        assert!(rows.iter().all(|row| row.holds), "the machine is slower");
        assert!(failed_checks(&slow, 0, false).is_empty());
    }
}
