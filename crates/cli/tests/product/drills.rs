//! Short runs of the drills that lose disks, clusters and regions.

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
fn disk_loss_with_concurrent_faults_loses_no_records() {
    let report = drill(&["disk-loss", "-n", "3", "--partitions", "10", "--seed", "2"]);
    assert_eq!(report["times"], 3, "{report}");
    for nothing in ["lost", "duplicated", "errors"] {
        assert_eq!(report[nothing], 0, "{nothing}: {report}");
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
