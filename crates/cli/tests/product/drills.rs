//! Short runs of the drills that change topics and damage files under broker faults. `just strikes`
//! runs the long versions.

use serde_json::Value;

use crate::harness::run_drill;

/// Runs a drill that must pass and returns its report.
#[track_caller]
fn drill(args: &[&str]) -> Value {
    let ran = run_drill([&["drill"], args, &["-o", "json"]].concat());
    assert_eq!(ran.code, 0, "{args:?}: {}{}", ran.out, ran.err);
    ran.json()
}

#[test]
#[ignore = "slow"]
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
#[ignore = "slow"]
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
#[ignore = "slow"]
fn disk_loss_with_concurrent_faults_loses_no_records() {
    let report = drill(&["disk-loss", "-n", "3", "--partitions", "10", "--seed", "2"]);
    assert_eq!(report["times"], 3, "{report}");
    for nothing in ["lost", "duplicated", "errors"] {
        assert_eq!(report[nothing], 0, "{nothing}: {report}");
    }
}

#[test]
#[ignore = "slow"]
fn single_broker_serves_all_undamaged_records() {
    let single_broker = ["--brokers", "1", "--size", "6MiB"];
    // Trials 8, 15 and 22 destroy the end of a killed broker's log.
    let report = drill(&[&["damage", "-n", "22", "--seed", "1"][..], &single_broker].concat());
    assert_eq!(report["trials"], 22, "{report}");
    for nothing in ["not_started", "wrong", "lost", "errors"] {
        assert_eq!(report[nothing], 0, "{nothing}: {report}");
    }
}

#[test]
#[ignore = "slow"]
fn transactions_stay_atomic_when_brokers_are_killed() {
    let report = drill(&["transactions", "-n", "3", "-p", "4", "--quiet", "1s"]);
    assert_eq!(report["times"], 3, "{report}");
    for nothing in ["anomalies", "errors"] {
        assert_eq!(report[nothing], 0, "{nothing}: {report}");
    }
    for counted in ["committed", "aborted", "copied"] {
        assert!(report[counted].as_u64().unwrap() > 0, "{counted}: {report}");
    }
}

#[test]
#[ignore = "slow"]
fn an_exactly_once_pipeline_continues_after_each_restore() {
    let report = drill(&["restore", "-n", "3"]);
    assert_eq!(report["times"], 3, "{report}");
    assert!(report["records"].as_u64().unwrap() > 0, "{report}");
}

#[test]
#[ignore = "slow"]
fn an_exactly_once_pipeline_continues_after_a_failover_and_a_switchover() {
    let report = drill(&["regions", "-n", "2"]);
    assert_eq!(report["times"], 2, "{report}");
    assert!(report["records"].as_u64().unwrap() > 0, "{report}");
}

/// Resource use does not grow after the first day.
#[test]
#[ignore = "slow"]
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
#[ignore = "slow"]
fn an_ordered_queue_loses_and_repeats_no_accepted_record_when_brokers_are_killed() {
    let report = drill(&["queue", "--times", "2", "--ordered"]);
    for nothing in ["lost", "returned", "anomalies", "errors"] {
        assert_eq!(report[nothing], 0, "{nothing}: {report}");
    }
    assert!(report["deliveries"].as_u64().unwrap() > 0, "{report}");
}
