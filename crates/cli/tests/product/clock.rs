//! Tests setting the wall clock back while a broker is running and before it starts.
//!
//! Only the process's clock is changed, by preloading a C library that the test compiles.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use timberline_workload::{Cluster, ClusterOptions};

use crate::harness::{Broker, binary, finish, run, signal, wait_for};

const HOUR_S: i64 = 3600;

/// An adjustable per-process clock, available only where the preload library can be built.
struct Clock {
    dir: TempDir,
}

impl Clock {
    fn new() -> Option<Clock> {
        let clock = Clock {
            dir: tempfile::tempdir().unwrap(),
        };
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/product/clock.c");
        let built = Command::new("cc")
            .args(["-shared", "-fPIC", "-O1", "-o"])
            .arg(clock.library())
            .arg(source)
            .status();
        if !built.is_ok_and(|status| status.success()) || cfg!(not(target_os = "linux")) {
            eprintln!("SKIPPED: a clock that is set back: `cc` can't make the library for it here");
            return None;
        }
        clock.off_by(0);
        Some(clock)
    }

    fn library(&self) -> std::path::PathBuf {
        self.dir.path().join("clock.so")
    }

    fn off_by(&self, seconds: i64) {
        let (file, new) = (self.dir.path().join("off"), self.dir.path().join("new"));
        fs::write(&new, seconds.to_string()).unwrap();
        fs::rename(new, file).unwrap();
    }

    fn environment(&self) -> Vec<(String, String)> {
        let text = |path: std::path::PathBuf| path.to_str().unwrap().to_owned();
        vec![
            ("LD_PRELOAD".to_owned(), text(self.library())),
            (
                "CLOCK_OFF_FILE".to_owned(),
                text(self.dir.path().join("off")),
            ),
        ]
    }
}

fn times(broker: &Broker) -> Vec<i64> {
    let read = [
        "consume",
        "t",
        "--from",
        "beginning",
        "--until-end",
        "-o",
        "jsonl",
    ];
    let read = broker.run(&read).ok().json_lines();
    let times = read.iter().map(|record| record["timestamp_ms"].as_i64());
    times.collect::<Option<_>>().unwrap()
}

#[test]
fn setting_the_clock_back_keeps_timestamp_order_records_and_members() {
    let Some(clock) = Clock::new() else { return };
    let mut broker = Broker::start_in(
        clock.environment(),
        &["--set", "log.housekeeping_interval=100ms"],
    );
    let create = [
        "topic",
        "create",
        "t",
        "--config",
        "message.timestamp.type=LogAppendTime",
        "--config",
        "retention.ms=1800000",
        "--config",
        "segment.ms=100",
    ];
    broker.run(&create).ok();
    let mut member = broker
        .command(["consume", "t", "--group", "g"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let group = || {
        let described = broker.run(&["group", "describe", "g", "-o", "json"]);
        (described.code == 0).then(|| described.json())
    };
    // Once the member has its assignment, its epoch stays constant.
    let joined = wait_for("the member to join", || {
        group().filter(|group| group["state"] == "stable" && group["members"][0].is_object())
    });
    let joined = &joined["members"][0];
    broker.run_with(&["produce", "t"], "one\n").ok();
    let ahead = times(&broker)[0];

    clock.off_by(-2 * HOUR_S);
    broker.run_with(&["produce", "t"], "two\n").ok();
    broker.run_with(&["produce", "t"], "three\n").ok();
    // Allow retention and time-based segment rolling to run.
    std::thread::sleep(Duration::from_millis(500));
    let after = times(&broker);
    assert_eq!((after.len(), after[0]), (3, ahead), "nothing is deleted");
    assert!(after.is_sorted(), "{after:?}");
    let still = group().unwrap()["members"].clone();
    assert_eq!(still.as_array().unwrap().len(), 1, "{still:?}");
    assert_eq!(still[0]["member"], joined["member"]);
    assert_eq!(still[0]["epoch"], joined["epoch"], "no rebalance");

    // After a restart with the wrong clock, the log still knows its latest timestamp.
    signal(member.id(), rustix::process::Signal::TERM);
    wait_for("the member to leave", || member.try_wait().unwrap());
    finish(member);
    assert_eq!(broker.stop().code(), Some(0));
    broker.spawn(&["--set", "log.housekeeping_interval=100ms"]);
    broker.run_with(&["produce", "t"], "four\n").ok();
    std::thread::sleep(Duration::from_millis(500));
    let again = times(&broker);
    assert_eq!((again.len(), &again[..3]), (4, &after[..]));
    assert!(again.is_sorted(), "{again:?}");
}

#[test]
fn forward_clock_jump_does_not_expire_data() {
    let Some(clock) = Clock::new() else { return };
    let broker = Broker::start_in(
        clock.environment(),
        &["--set", "log.housekeeping_interval=100ms"],
    );
    broker.run(&["topic", "create", "t"]).ok();
    let short = ["topic", "create", "short", "--config", "retention.ms=1000"];
    broker.run(&short).ok();
    broker.run_with(&["produce", "t"], "kept\n").ok();
    clock.off_by(30 * 24 * HOUR_S);
    // Deletion of the unfilled segment proves that retention ran while the clock was wrong.
    broker.run_with(&["produce", "short"], "gone\n").ok();
    let read = |topic| broker.run(&["consume", topic, "--from", "beginning", "--until-end"]);
    wait_for("a record to go that is a second old", || {
        read("short").ok().out.is_empty().then_some(())
    });
    assert_eq!(read("t").ok().out, "kept\n");
    // A producer on a host whose clock is years behind.
    let mut produce = broker.command(["produce", "t"]);
    clock.off_by(-9_000 * HOUR_S);
    produce.envs(clock.environment());
    run(produce, b"stamped right\n").ok();
    let stamped = times(&broker);
    assert!(stamped[1] - stamped[0] < HOUR_S * 1000, "{stamped:?}");
}

#[test]
fn one_wrong_clock_of_three_is_outvoted() {
    let Some(clock) = Clock::new() else { return };
    clock.off_by(30 * 24 * HOUR_S);
    let set = |(name, value): &(String, String)| format!("export {name}='{value}'");
    let set: Vec<String> = clock.environment().iter().map(set).collect();
    let program = clock.dir.path().join("broker");
    let text = format!(
        "#!/bin/sh\ncase \"$*\" in *'--broker-id 2'*) {};; esac\nexec '{}' \"$@\"\n",
        set.join("; "),
        env!("CARGO_BIN_EXE_timberline")
    );
    fs::write(&program, text).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let options = ClusterOptions::new(&program, clock.dir.path().join("brokers"), 3);
    let cluster = Cluster::start(&options).unwrap();
    let run_command = |args: &[&str], input: &[u8]| {
        let mut command = binary();
        command
            .args(args)
            .env("TIMBERLINE_BOOTSTRAP", cluster.bootstrap());
        run(command, input)
    };
    wait_for("the cluster to tell of the clock", || {
        let health = run_command(&["cluster", "health", "-o", "json"], b"");
        let problems = (health.code == 3).then(|| health.json()["problems"].clone())?;
        (problems == serde_json::json!(["1 broker whose clock is wrong"])).then_some(())
    });
    // The broker with the wrong clock queries its peers at startup and repeatedly afterwards, which
    // may be slow on a busy host.
    let mut number = 0;
    wait_for("records with one time, whoever leads", || {
        number += 1;
        let topic = format!("t{number}");
        let create = ["topic", "create", &topic, "--partitions", "6"];
        let stamps = ["--config", "message.timestamp.type=LogAppendTime"];
        run_command(&[create.as_slice(), &stamps].concat(), b"").ok();
        // Produce to all partitions so that every broker receives records.
        let lines: String = (0..100).map(|n| format!("{n},{n}\n")).collect();
        run_command(&["produce", &topic, "-K", ","], lines.as_bytes()).ok();
        let consume = ["consume", &topic, "--from", "beginning"];
        let all = ["--until-end", "-o", "jsonl"];
        let read = run_command(&[consume.as_slice(), &all].concat(), b"");
        let read = read.ok().json_lines();
        assert_eq!(read.len(), 100);
        let times = read
            .iter()
            .map(|record| record["timestamp_ms"].as_i64().unwrap());
        let (first, last) = (times.clone().min().unwrap(), times.max().unwrap());
        (last - first < 24 * HOUR_S * 1000).then_some(())
    });
}
