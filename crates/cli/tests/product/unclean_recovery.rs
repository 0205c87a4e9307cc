//! Unclean recovery: short drills and command validation.

use serde_json::{Value, json};

use crate::harness::{Broker, run_drill, run_without_broker};

/// Runs the drill and returns its report.
#[track_caller]
fn drill(args: &[&str]) -> Value {
    let short = ["--load", "2s", "-p", "3", "-r", "120", "-o", "json"];
    let ran = run_drill([&["drill", "force-recover"], args, &short].concat());
    assert_eq!(ran.code, 0, "{args:?}: {}{}", ran.out, ran.err);
    let report = ran.json();
    for nothing in ["lost_after", "duplicated", "errors"] {
        assert_eq!(report[nothing], 0, "{args:?}: {report}");
    }
    for many in ["acknowledged_before", "acknowledged_after"] {
        assert!(report[many].as_u64().unwrap() > 100, "{report}");
    }
    report
}

#[test]
#[ignore = "slow"]
fn partitions_recover_after_losing_their_majority() {
    let report = drill(&["--at-rest"]);
    assert!(
        report["partitions_recovered"].as_u64().unwrap() > 0,
        "{report}"
    );
    assert_eq!(report["lost_before"], 0, "{report}");
}

#[test]
#[ignore = "slow"]
fn cluster_recovers_from_one_broker_and_rejects_an_old_directory() {
    let report = drill(&["--of", "cluster", "--at-rest"]);
    assert_eq!(report["partitions_recovered"], 3, "{report}");
    assert_eq!(report["lost_before"], 0, "{report}");
    assert_eq!(report["old_directory_refused"], true, "{report}");
}

#[test]
fn forced_recovery_is_rejected_when_healthy() {
    let mut broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    let force = ["partition", "force-recover", "t", "0"];
    broker.run(&force).fails(1, &["majority", "MAJORITY_ALIVE"]);
    broker
        .run(&["partition", "force-recover", "t"])
        .fails(2, &["PARTITION"]);
    let all = ["partition", "force-recover", "--all", "-o", "json"];
    assert_eq!(broker.run(&all).ok().json(), json!([]));
    let dir = broker.data_dir();
    let dir = dir.to_str().unwrap();
    let list = ["cluster", "force-recover", "--list", "--data-dir", dir];
    run_without_broker(list).fails(1, &["DATA_DIR_IN_USE"]);
    let force = [
        "cluster",
        "force-recover",
        "--data-dir",
        dir,
        "--lost",
        "2",
        "--yes",
    ];
    run_without_broker(force).fails(1, &["DATA_DIR_IN_USE"]);
    broker.stop();
    let found = run_without_broker([&list[..], &["-o", "json"]].concat())
        .ok()
        .json();
    assert_eq!(
        (&found[0]["broker"], &found[0]["generation"]),
        (&json!(1), &json!(0))
    );
    assert_eq!(found[0]["partitions"], 1);
    run_without_broker(force).fails(1, &["no broker 2 is registered"]);
    let nowhere = ["cluster", "force-recover", "--list", "--data-dir", "/proc"];
    run_without_broker(nowhere).fails(1, &["not a data directory"]);
    // The data directory is unchanged.
    broker.spawn(&[]);
    broker.run(&["topic", "describe", "t"]).ok();
}
