//! A short run of each drill. `just strikes` runs the long versions.

use std::collections::BTreeSet;

use timberline_test_support::{timberline, watch_stopped_cluster};

use super::*;
use crate::rebuild::RebuildOptions;

/// Runs a drill that must pass, and returns its report.
#[track_caller]
fn drill(args: &[&str]) -> Value {
    let cli = Cli::parse_from([&["drills"], args].concat());
    let (dir, runtime) = (
        tempfile::tempdir().unwrap(),
        tokio::runtime::Runtime::new().unwrap(),
    );
    match runtime.block_on(Box::pin(run(cli, dir.path()))) {
        Ok((report, true)) => report,
        failed => {
            watch_stopped_cluster(&dir.keep());
            panic!("{args:?}: {failed:?}")
        }
    }
}

#[test]
fn responses_stay_correct_while_brokers_are_killed_and_cut_off() {
    // With this seed, the drill first kills two brokers, and then kills one broker while inbound
    // traffic to the others is blocked.
    let report = drill(&["metadata", "-n", "2", "--topics", "2", "--seed", "3"]);
    assert_eq!(report["rounds"], 2, "{report}");
    for nothing in ["incorrect", "errors", "lost", "duplicated"] {
        assert_eq!(report[nothing], 0, "{nothing}: {report}");
    }
    for counted in ["topics", "changes", "answers", "acknowledged"] {
        assert!(report[counted].as_u64().unwrap() > 0, "{counted}: {report}");
    }
}

#[test]
fn damaged_broker_is_repaired_automatically() {
    // In a single rack, leaders serve all reads, so no read finds a follower's damage.
    for racks in ["a,b,c", "a"] {
        let trials = ["damage", "-n", "3", "--size", "6MiB", "--seed", "1"];
        let report = drill(&[&trials[..], &["--racks", racks]].concat());
        assert_eq!(report["trials"], 3, "{report}");
        for nothing in ["not_started", "not_whole", "wrong", "lost", "errors"] {
            assert_eq!(report[nothing], 0, "{nothing}: {report}");
        }
        assert_eq!(report["damaged_after"], 0, "{report}");
    }
}

#[test]
fn single_broker_serves_all_undamaged_records() {
    let single_broker = ["--brokers", "1", "--size", "6MiB"];
    // Trials 8, 15 and 22 destroy the end of a killed broker's log.
    let report = drill(&[&["damage", "-n", "22", "--seed", "1"][..], &single_broker].concat());
    assert_eq!(report["trials"], 22, "{report}");
    for nothing in ["not_started", "wrong", "lost", "errors"] {
        assert_eq!(report[nothing], 0, "{nothing}: {report}");
    }
}

/// Resource use does not grow after the first day.
#[test]
fn cluster_retains_no_state_for_departed_clients() {
    let report = drill(&["soak", "--days", "3", "--portion", "10", "--expiry", "2s"]);
    let counts = report["counts"].as_object().unwrap();
    for (counted, count) in counts {
        // In a three-day run, brokers restart only for measurements.
        let is_none = ["written_twice", "restarts"].contains(&counted.as_str());
        assert_eq!(count.as_u64() == Some(0), is_none, "{counted}: {report}");
    }
    let rows = report["rows"].as_array().unwrap();
    assert!(rows.iter().all(|row| row["holds"] == true), "{report}");
    assert!(rows.iter().any(|row| row["judged"] == false), "{report}");
}

#[test]
fn a_replica_is_built_anew_from_sealed_segments_of_a_trimmed_log() {
    let load = ["--rate", "1MB", "--before", "200ms", "--size", "24MiB"];
    let report = drill(&[&["rebuild", "--trimmed", "8MiB"], load.as_slice()].concat());
    assert!(report["acknowledged"].as_u64().unwrap() > 100, "{report}");
    assert!(report["log_start"].as_i64().unwrap() > 0, "{report}");
    assert!(report["bytes"].as_u64().unwrap() > 24 << 20, "{report}");
    let fresh = ["rebuild", "--trimmed", "0", "--new-broker"];
    let report = drill(&[fresh.as_slice(), load.as_slice()].concat());
    assert_eq!(report["log_start"], 0, "{report}");
}

/// Extracts the numeric `field` from every log line that contains `what`.
fn numbers(log: &Path, what: &str, field: &str) -> Vec<u64> {
    let log = std::fs::read_to_string(log).unwrap();
    let lines = log.lines().filter(|line| line.contains(what));
    let number = |line: &str| {
        let (_, rest) = line.split_once(&format!(" {field}=")).unwrap();
        rest.split(' ').next().unwrap().parse().unwrap()
    };
    lines.map(number).collect()
}

#[test]
fn records_written_during_a_segment_transfer_are_transferred_once() {
    let dir = tempfile::tempdir().unwrap();
    let options = RebuildOptions {
        cluster: ClusterOptions {
            // Slow the transfer so that the backlog written during it exceeds the threshold for
            // entry-by-entry replication.
            flags: ["--set", "cluster.transfer_rate=16MiB"]
                .map(String::from)
                .into(),
            ..ClusterOptions::new(timberline(), dir.path(), 3)
        },
        scenario: RebuildScenario::LostDisk,
        size: 48 << 20,
        trimmed: 8 << 20,
        rate: 8e6,
        record_size: 8 << 10,
        before: Duration::ZERO,
    };
    let mut rebuilt = 0;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let ran = runtime.block_on(rebuild::run(
        &options,
        Box::new(|event| {
            if let rebuild::RebuildEvent::Started { broker, .. } = event {
                rebuilt = broker;
            }
        }),
    ));
    let report = ran.unwrap();
    assert!(report.is_clean(), "{report:?}");
    let log = |broker: i32| dir.path().join(format!("broker-{broker}/log"));
    let offered = |field: &str| -> Vec<u64> {
        let offers = (1..=3).flat_map(|id| numbers(&log(id), "a snapshot is offered", field));
        offers.collect()
    };
    let (offers, terms) = (offered("index"), offered("term"));
    let taken = numbers(&log(rebuilt), "snapshot received", "index");
    let seen = format!("offered {offers:?} in terms {terms:?}, taken {taken:?}");
    // Each leader causes at most one transfer. It may repeat an offer that has expired.
    let leaders = BTreeSet::from_iter(&terms).len();
    let failed = numbers(&log(rebuilt), "snapshot transfer failed", "index");
    assert!(taken.len() + failed.len() <= leaders, "{seen}, {failed:?}");
    assert!(taken.iter().max() > offers.iter().min(), "{seen}");
}

#[test]
fn drills_of_groups_lose_nothing() {
    let load = ["-n", "1", "-r", "300", "-p", "6", "-c", "3"];
    let drill = |kind: &str| {
        let report = drill(&[[kind].as_slice(), &load].concat());
        for nothing in ["lost", "errors"] {
            assert_eq!(report[nothing], 0, "{kind}: {report}");
        }
        assert_eq!(report["times"], 1, "{report}");
        assert!(report["read"].as_u64().unwrap() > 100, "{report}");
        report
    };
    let join = drill("group-join");
    assert_eq!(join["unmoved_partitions"], 2);
    assert!(join["last_join_to_all_consumed_ms"]["max"].is_f64());
    let kill = drill("group-kill");
    let takeover_ms = |what: &str| kill["takeover_ms"][what]["max"].as_f64().unwrap();
    assert!(
        takeover_ms("leave") > 0.0 && takeover_ms("kill") > takeover_ms("leave"),
        "{kill}"
    );
    let coordinator = drill("coordinator-kill");
    assert_eq!(coordinator["moved_back"], 0);
    assert_eq!(coordinator["lost_commits"], 0);
    assert!(coordinator["commits"].as_u64().unwrap() > 0);
}
