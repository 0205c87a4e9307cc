//! The commands for backup and restore, mostly on a fixture that every release must restore.
//!
//! The fixture is the store of one broker, with three points. The last one has `orders` (0 to 2 in a
//! segment object, 3 and 4 in a committed transaction, and an open transaction), the compacted
//! `prices` in two packs, the group `billing`, and a user with an ACL and a quota. Never rewrite it;
//! a new format needs another directory.

use std::path::Path;

use tempfile::TempDir;
use timberline_test_support::base_port;

use crate::harness::{Broker, binary, run, run_without_broker, wait_for};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/backup-v1");

/// After the first point, points are taken only on request.
fn broker_with_store(store: &Path) -> Broker {
    let url = format!("tier.url={}", store.display());
    let settings = [url.as_str(), "backup.interval=1h", "backup.pause_max=1s"];
    let broker = Broker::start_with(&settings.map(|setting| ["--set", setting]).concat());
    wait_for("the first point", || {
        let listed = broker.run(&["backup", "list", "-o", "json"]).json();
        listed["points"].get(0).map(drop)
    });
    broker
}

#[test]
fn the_fixture_is_restored() {
    let verified = run_without_broker(["backup", "verify", FIXTURE, "--deep", "-o", "json"]);
    assert_eq!(verified.ok().json()["point"]["number"], 3);
    let store = TempDir::new().unwrap();
    let broker = broker_with_store(store.path());
    let early = [
        "cluster",
        "restore",
        FIXTURE,
        "--at",
        "2020-01-01T00:00:00Z",
    ];
    broker
        .run(&early)
        .fails(1, &["before the oldest", "NO_RESTORE_POINT"]);
    let restored = broker.run(&["cluster", "restore", FIXTURE, "--force", "--wait"]);
    assert!(restored.out.contains("restored 2 topics"), "{restored:?}");

    let orders = ["consume", "orders", "-e", "--committed", "-f", "%o=%v "];
    assert_eq!(broker.run(&orders).ok().out, "0=0 1=1 2=2 3=3 4=4 ");
    let prices = broker.run(&["consume", "prices", "-e", "-K", ":"]).ok();
    assert!(prices.out.ends_with("a:9\nb:10\n"), "{prices:?}");
    let resumed = broker.run(&["consume", "orders", "-g", "billing", "-n", "1"]);
    assert_eq!(resumed.out, "2\n");
    for (command, text) in [
        (&["user", "list"][..], "alice"),
        (&["acl", "list"], "topic:orders"),
        (&["quota", "list"], "1048576"),
        (&["topic", "config", "prices"], "compact"),
        (&["backup", "status"], "complete"),
    ] {
        let shown = broker.run(command).ok().out;
        assert!(shown.contains(text), "{command:?}: {shown}");
    }
}

#[test]
fn a_deleted_topic_is_restored_and_damage_is_found() {
    let store = TempDir::new().unwrap();
    let broker = broker_with_store(store.path());
    broker.run(&["topic", "create", "t", "-p", "1"]).ok();
    broker.run_with(&["produce", "t"], "one\ntwo\n").ok();
    let create = || broker.run(&["backup", "create", "-o", "json"]).ok().json();
    let point = create();
    let (number, time) = (point["number"].to_string(), point["time"].as_str().unwrap());
    broker.run(&["backup", "pin", &number]).ok();
    broker
        .run(&["backup", "pin", "999"])
        .fails(1, &["NO_RESTORE_POINT"]);
    broker.run(&["topic", "delete", "t", "--yes"]).ok();
    create();
    let restore = ["topic", "restore", "t", "--as", "u"];
    broker
        .run(&restore)
        .fails(1, &["before its deletion", time]);
    // The end of a restore takes a point, which must not follow the damage below.
    let restored = broker.run(&[&restore[..], &["--at", time, "--wait"]].concat());
    assert_eq!(restored.code, 0, "{restored:?}");
    assert_eq!(broker.run(&["consume", "u", "-e"]).ok().out, "one\ntwo\n");

    let url = broker.run(&["backup", "list", "-o", "json"]).ok().json()["url"].clone();
    let url = url.as_str().unwrap();
    wait_for("the pin in the store", || {
        let listed = run_without_broker(["backup", "list", url, "-o", "json"]).json();
        let mut points = listed["points"].as_array()?.iter();
        let pinned = points.find(|point| point["pinned"] == true)?;
        (pinned["number"] == point["number"]).then_some(())
    });
    broker
        .run(&["cluster", "restore", url])
        .fails(1, &["not empty"]);
    broker.run(&["user", "create", "alice", "--prepare"]).ok();
    create();
    std::fs::remove_dir_all(Path::new(url).join("secrets")).unwrap();
    run_without_broker(["backup", "verify", url]).fails(3, &["DATA_DAMAGED"]);
    std::fs::remove_dir_all(Path::new(url).join("backup/packs")).unwrap();
    broker
        .run(&["backup", "verify", "--at", time])
        .fails(3, &["DATA_DAMAGED"]);
    broker.run(&["backup", "create", "--full"]).ok();
    broker.run(&["backup", "verify", "--deep"]).ok();
}

#[test]
fn a_branch_keeps_its_writes_across_restarts() {
    let (dir, port) = (TempDir::new().unwrap(), base_port().to_string());
    let timberline = |args: &[&str], input: &str| {
        let mut command = binary();
        command.args(args).current_dir(dir.path());
        command.env("XDG_STATE_HOME", dir.path().join("state"));
        command.env("TIMBERLINE_BOOTSTRAP", format!("127.0.0.1:{port}"));
        run(command, input.as_bytes())
    };
    timberline(&["branch", "nowhere"], "").fails(1, &["nowhere"]);
    assert!(!dir.path().join("timberline-branch").exists());
    let mut outputs = Vec::new();
    for value in ["first", "second"] {
        timberline(&["branch", FIXTURE, "--detach", "--base-port", &port], "");
        timberline(&["produce", "orders"], value);
        outputs.push(timberline(&["consume", "orders", "-e", "--committed"], "").out);
        timberline(&["dev", "down", "--dir", "timberline-branch"], "").ok();
        wait_for("the port", || {
            std::net::TcpListener::bind(format!("127.0.0.1:{port}")).ok()
        });
    }
    assert_eq!(
        outputs,
        ["0\n1\n2\n3\n4\nfirst\n", "0\n1\n2\n3\n4\nfirst\nsecond\n"]
    );
}

#[test]
fn a_branch_at_a_time_continues_without_its_source() {
    let (dir, port) = (TempDir::new().unwrap(), base_port().to_string());
    let timberline = |args: &[&str]| {
        let mut command = binary();
        command.args(args).current_dir(dir.path());
        command.env("XDG_STATE_HOME", dir.path().join("state"));
        run(command, b"")
    };
    let source = dir.path().join("source");
    std::os::unix::fs::symlink(FIXTURE, &source).unwrap();
    let branch = ["branch", "source", "--detach", "--base-port", &port];
    let listed = run_without_broker(["backup", "list", FIXTURE, "-o", "json"]).json();
    let time = listed["points"][2]["time"].as_str().unwrap();
    let branch = [&branch[..], &["--at", time]].concat();
    for _ in 0..2 {
        let started = timberline(&branch);
        timberline(&["dev", "down", "--dir", "timberline-branch"]).ok();
        assert_eq!(started.code, 0, "{started:?}");
        wait_for("the port", || {
            std::net::TcpListener::bind(format!("127.0.0.1:{port}")).ok()
        });
        let _ = std::fs::remove_file(&source);
    }
}

#[test]
fn a_transaction_may_begin_in_a_segment_object_and_end_in_a_pack() {
    let store = TempDir::new().unwrap();
    let broker = broker_with_store(store.path());
    broker
        .run(&[
            "topic",
            "create",
            "t",
            "-p",
            "1",
            "-c",
            "segment.bytes=1048576",
        ])
        .ok();
    let lines = format!("{}\n", "x".repeat(199_999)).repeat(7);
    broker
        .run_with(&["produce", "t", "--transactional-id", "p"], &lines)
        .ok();
    wait_for("the closed segment's upload", || {
        let verified = broker.run(&["verify", "tier", "t", "-o", "json"]).json();
        (verified["partitions"][0]["segments"].as_u64()? > 0).then_some(())
    });
    broker.run(&["backup", "create"]).ok();
    assert_eq!(broker.run(&["topic", "restore", "t", "--as", "u"]).code, 0);
    // This command waits for the marker of every producer whose records it has printed.
    assert!(broker.run(&["consume", "u", "-e", "--committed"]).ok().out == lines);
}

/// The commands of "Undo a bad deployment" and "Roll a cluster back" in `docs/operating/backup.md`.
#[test]
fn a_bad_deployment_is_undone_by_topic_or_by_a_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let broker = broker_with_store(dir.path());
    let run = |line: &str| {
        let ran = broker.run(&Vec::from_iter(line.split(' ')));
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran
    };
    run("topic create orders -p 1");
    broker.run_with(&["produce", "orders"], "a\nb\nc\n").ok();
    run("group seek billing --topic orders --to 2");
    run("queue reset emails --topic orders --to 1");
    let point = wait_for("a point", || {
        let ran = broker.run(&["backup", "create", "--pin", "-o", "json"]);
        (ran.code == 0).then(|| ran.json()["number"].to_string())
    });
    let deploy = || {
        broker.run_with(&["produce", "orders"], "garbage\n").ok();
        run("group seek billing --to end --yes");
        run("queue reset emails --to end --yes");
    };
    let check = || {
        assert_eq!(run("consume orders --until-end").out, "a\nb\nc\n");
        assert_eq!(run("group lag billing -o json").json()[0]["committed"], 2);
        assert_eq!(run("queue describe emails -o json").json()["lag"], 2);
    };

    deploy();
    run("topic delete orders --yes");
    run(&format!("topic restore orders --as orders --at {point}"));
    run(&format!("group seek billing --to-point {point} --yes"));
    run(&format!("queue reset emails --to-point {point} --yes"));
    check();

    deploy();
    run("topic create later -p 1");
    let plan = run(&format!("cluster rollback --at {point} --dry-run")).out;
    assert!(plan.contains("are deleted: later"), "{plan}");
    assert!(run("consume orders --until-end").out.contains("garbage"));
    run(&format!("cluster rollback --at {point} --yes --wait"));
    check();
    let listed = run("backup list").out;
    assert!(listed.contains("abandoned"), "{listed}");
}
