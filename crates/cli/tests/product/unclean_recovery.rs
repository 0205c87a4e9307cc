//! Unclean recovery: short drills and command validation.

use serde_json::{Value, json};

use crate::harness::{Broker, alone, rehearse};

/// Runs the drill and returns its report.
#[track_caller]
fn drill(args: &[&str]) -> Value {
    let short = ["--load", "2s", "-p", "3", "-r", "120", "-o", "json"];
    let ran = rehearse([&["drill", "force-recover"], args, &short].concat());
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
fn partitions_go_on_without_their_majority_and_heal() {
    let report = drill(&["--at-rest"]);
    assert!(
        report["partitions_recovered"].as_u64().unwrap() > 0,
        "{report}"
    );
    assert_eq!(report["lost_before"], 0, "{report}");
}

#[test]
fn a_cluster_goes_on_with_one_broker_heals_and_refuses_an_old_directory() {
    let report = drill(&["--of", "cluster", "--at-rest"]);
    assert_eq!(report["partitions_recovered"], 3, "{report}");
    assert_eq!(report["lost_before"], 0, "{report}");
    assert_eq!(report["old_directory_refused"], true, "{report}");
}

#[test]
fn nothing_is_forced_on_what_is_well() {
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
    alone(list).fails(1, &["DATA_DIR_IN_USE"]);
    let force = [
        "cluster",
        "force-recover",
        "--data-dir",
        dir,
        "--lost",
        "2",
        "--yes",
    ];
    alone(force).fails(1, &["DATA_DIR_IN_USE"]);
    broker.stop();
    let found = alone([&list[..], &["-o", "json"]].concat()).ok().json();
    assert_eq!(
        (&found[0]["broker"], &found[0]["generation"]),
        (&json!(1), &json!(0))
    );
    assert_eq!(found[0]["partitions"], 1);
    alone(force).fails(1, &["no broker 2 is registered"]);
    let nowhere = ["cluster", "force-recover", "--list", "--data-dir", "/proc"];
    alone(nowhere).fails(1, &["not a data directory"]);
    // The data directory is unchanged.
    broker.spawn(&[]);
    broker.run(&["topic", "describe", "t"]).ok();
}
