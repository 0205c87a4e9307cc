//! Multi-broker tests: bootstrap, joining, crashes and reassignment.

use std::io::Write;
use std::process::{Child, Command};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use timberline_test_support::{plan_cluster, start_cluster};
use timberline_workload::Cluster;

use crate::harness::{
    CommandOutput, binary, feed_through_two_kills, finish, run, run_drill, spawn, wait_for,
};

/// Brokers in racks a, b, c, …, each on free ports.
pub(crate) struct Brokers {
    pub(crate) cluster: Cluster,
    // The temporary directory, which is dropped last.
    dir: TempDir,
}

impl Brokers {
    pub(crate) fn start(count: usize) -> Brokers {
        let dir = tempfile::tempdir().unwrap();
        let brokers = Brokers {
            cluster: start_cluster(plan_cluster(dir.path(), count)),
            dir,
        };
        brokers.wait_healthy(count);
        brokers
    }

    /// Adds a broker with the next ID in the given rack.
    fn join(&self, rack: &str) -> Cluster {
        self.join_as(self.cluster.specs().count() + 1, rack)
    }

    /// Adds a broker with the given ID, a new data directory and new addresses.
    fn join_as(&self, number: usize, rack: &str) -> Cluster {
        let mut spec = plan_cluster(&self.dir.path().join("joined"), number)
            .pop()
            .unwrap();
        spec.rack = Some(rack.to_owned());
        spec.seeds = self.cluster.specs().next().unwrap().seeds.clone();
        start_cluster(vec![spec])
    }

    fn try_run(&self, args: &[&str], input: &[u8]) -> CommandOutput {
        run_at(&self.cluster.bootstrap(), args, input)
    }

    #[track_caller]
    pub(crate) fn run(&self, args: &[&str]) -> CommandOutput {
        self.try_run(args, b"").ok()
    }

    /// Builds a command that connects to these brokers.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = binary();
        command
            .args(args)
            .env("TIMBERLINE_BOOTSTRAP", self.cluster.bootstrap());
        command
    }

    pub(crate) fn produce(&self, topic: &str) -> Child {
        let mut command = binary();
        command
            .args(["produce", topic, "--linger", "0ms"])
            .env("TIMBERLINE_BOOTSTRAP", self.cluster.bootstrap());
        spawn(command)
    }

    /// Waits until every broker reports `brokers` live brokers, a leader for every partition and
    /// all replicas in sync.
    #[track_caller]
    pub(crate) fn wait_healthy(&self, brokers: usize) {
        for (spec, _) in self.cluster.running() {
            let address = spec.addresses.grpc.to_string();
            wait_for("a healthy cluster", || {
                let health = run_at(&address, &["cluster", "health", "-o", "json"], b"");
                let listed = run_at(&address, &["cluster", "brokers", "-o", "json"], b"");
                let live = |value: &Value| value["live"] == true;
                (health.code == 0
                    && listed.code == 0
                    && listed.json().as_array()?.iter().filter(|b| live(b)).count() == brokers)
                    .then_some(())
            });
        }
    }

    #[track_caller]
    pub(crate) fn partitions(&self, topic: &str) -> Vec<Value> {
        let listed = self.run(&["partition", "list", topic, "-o", "json"]).json();
        listed.as_array().unwrap().clone()
    }

    #[track_caller]
    pub(crate) fn leader(&self, topic: &str) -> i32 {
        wait_for("a leader", || {
            let leader = self.partitions(topic)[0]["leader"].as_i64()?;
            i32::try_from(leader).ok()
        })
    }

    /// Waits for the preferred leader, after which leadership is stable.
    #[track_caller]
    pub(crate) fn wait_preferred_leader(&self, topic: &str) -> i32 {
        wait_for("the preferred leader to lead", || {
            let partitions = self.partitions(topic);
            let preferred = &partitions[0]["replicas"][0];
            let leads = partitions[0]["leader"] == *preferred;
            leads.then(|| i32::try_from(preferred.as_i64().unwrap()).unwrap())
        })
    }

    #[track_caller]
    fn read(&self, topic: &str) -> Vec<String> {
        let args = ["consume", topic, "--from", "beginning", "--until-end"];
        let mut lines: Vec<_> = self.run(&args).out.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }
}

/// Runs a command against the given bootstrap addresses.
#[track_caller]
fn run_at(bootstrap: &str, args: &[&str], input: &[u8]) -> CommandOutput {
    let mut command = binary();
    command.args(args).env("TIMBERLINE_BOOTSTRAP", bootstrap);
    run(command, input)
}

pub(crate) fn lines(range: std::ops::Range<u32>) -> (Vec<String>, String) {
    let lines: Vec<_> = range.map(|number| format!("{number:06}")).collect();
    let text = lines.iter().map(|line| format!("{line}\n")).collect();
    (lines, text)
}

#[test]
#[ignore = "slow"]
fn leader_crash_causes_no_loss_or_errors() {
    let mut brokers = Brokers::start(3);
    brokers.run(&["topic", "create", "t", "--replication-factor", "3"]);
    let mut producer = brokers.produce("t");
    let stdin = producer.stdin.take().unwrap();
    let (all, text) = lines(0..6000);
    // Write the input twenty lines at a time.
    let (piece, pause) = (20 * text.len() / all.len(), Duration::from_millis(10));
    let (dead, feeder) = feed_through_two_kills(stdin, text.into_bytes(), piece, pause);
    for _ in 0..2 {
        std::thread::sleep(Duration::from_millis(400));
        assert!(producer.try_wait().unwrap().is_none(), "it still sends");
        let leader = brokers.leader("t");
        brokers.cluster.kill(leader).unwrap();
        dead.send(()).unwrap();
        let successor = wait_for("another leader", || {
            Some(brokers.leader("t")).filter(|found| *found != leader)
        });
        assert_ne!(successor, leader);
        brokers.cluster.restart(leader).unwrap();
        brokers.wait_healthy(3);
    }
    feeder.join().unwrap();
    assert_eq!(finish(producer).ok().out, "6000\n");
    assert_eq!(brokers.read("t"), all);
}

#[test]
#[ignore = "slow"]
fn acknowledgements_stop_without_a_majority_and_resume_with_it() {
    let mut brokers = Brokers::start(3);
    brokers.run(&["topic", "create", "t", "--replication-factor", "3"]);
    let (first, text) = lines(0..100);
    brokers.try_run(&["produce", "t"], text.as_bytes()).ok();
    let leader = brokers.leader("t");
    let away: Vec<_> = (1..=3).filter(|id| *id != leader).collect();
    for id in &away {
        brokers.cluster.kill(*id).unwrap();
    }
    let mut producer = brokers.produce("t");
    let (second, text) = lines(100..200);
    producer
        .stdin
        .take()
        .unwrap()
        .write_all(text.as_bytes())
        .unwrap();
    std::thread::sleep(Duration::from_secs(2));
    assert!(producer.try_wait().unwrap().is_none(), "nobody may say yes");
    brokers.cluster.restart(away[0]).unwrap();
    assert_eq!(finish(producer).ok().out, "100\n");
    brokers.cluster.restart(away[1]).unwrap();
    brokers.wait_healthy(3);
    assert_eq!(brokers.read("t"), [first, second].concat());
}

#[test]
#[ignore = "slow"]
fn a_broker_joins_takes_a_partition_over_and_the_one_it_replaces_leaves() {
    let mut brokers = Brokers::start(3);
    let create = [
        "topic",
        "create",
        "t",
        "--replication-factor",
        "3",
        "--partitions",
    ];
    brokers.run(&[create.as_slice(), &["6"]].concat());
    let (all, text) = lines(0..2000);
    brokers.try_run(&["produce", "t"], text.as_bytes()).ok();
    // Join the rack of broker 3, which will be removed.
    let _fourth = brokers.join("c");
    brokers.wait_healthy(4);
    brokers.run(&["partition", "move", "t", "0", "--to", "1,2,4", "--wait"]);
    assert_eq!(
        brokers.partitions("t")[0]["replicas"],
        serde_json::json!([1, 2, 4])
    );
    assert_eq!(brokers.read("t"), all);
    brokers.run(&["broker", "decommission", "3", "--wait"]);
    let on = |id: i64| {
        let partitions = brokers.partitions("t");
        let replicas = partitions.iter().map(|p| p["replicas"].as_array().unwrap());
        replicas.filter(|ids| ids.contains(&id.into())).count()
    };
    assert_eq!((on(3), on(4)), (0, 6));
    brokers.cluster.kill(3).unwrap();
    brokers.run(&["broker", "decommission", "3", "--remove"]);
    let listed = brokers.run(&["cluster", "brokers", "-o", "json"]).json();
    let listed = listed.as_array().unwrap().iter();
    let ids: Vec<_> = listed.map(|broker| broker["id"].clone()).collect();
    assert_eq!(ids, [1, 2, 4]);
    assert_eq!(brokers.read("t"), all);
}

#[test]
fn a_broker_with_a_new_disk_gets_its_replicas_back() {
    let mut brokers = Brokers::start(3);
    let create = ["topic", "create", "t", "--replication-factor", "3"];
    brokers.run(&create);
    let (all, text) = lines(0..1000);
    brokers.try_run(&["produce", "t"], text.as_bytes()).ok();
    brokers.cluster.kill(2).unwrap();
    let data_dir = brokers.cluster.specs().nth(1).unwrap().data_dir.clone();
    std::fs::remove_dir_all(data_dir).unwrap();
    brokers.cluster.restart(2).unwrap();
    brokers.wait_healthy(3);
    // The broker must count towards the metadata quorum again.
    let can_stop = ["broker", "can-stop", "1", "--wait", "--wait-timeout", "60s"];
    brokers.run(&can_stop);
    // The remaining brokers can acknowledge only if the replicas were restored.
    brokers.cluster.kill(1).unwrap();
    let (more, text) = lines(1000..1100);
    brokers.try_run(&["produce", "t"], text.as_bytes()).ok();
    assert_eq!(brokers.read("t"), [all, more].concat());
}

#[test]
fn trim_reaches_the_leader_through_any_broker() {
    let brokers = Brokers::start(3);
    let create = [
        "topic",
        "create",
        "t",
        "--replication-factor",
        "3",
        "--partitions",
        "3",
    ];
    brokers.run(&create);
    for partition in ["0", "1", "2"] {
        let (_, text) = lines(0..20);
        let produce = ["produce", "t", "--partition", partition];
        brokers.try_run(&produce, text.as_bytes()).ok();
    }
    // Each broker leads one partition.
    for spec in brokers.cluster.specs() {
        let before = (spec.id * 2).to_string();
        let trim = ["topic", "trim", "t", "--before", &before, "--yes"];
        run_at(&spec.addresses.grpc.to_string(), &trim, b"").ok();
        assert_eq!(brokers.read("t").len(), 60 - 6 * spec.id as usize);
    }
}

#[test]
#[ignore = "slow"]
fn a_drill_of_every_kind_loses_nothing() {
    for kind in ["leader-kill", "handoff", "rack-loss", "transfer"] {
        let load = ["-n", "2", "-p", "6", "-r", "300", "-o", "json"];
        let ran = run_drill([["drill", kind].as_slice(), &load].concat());
        assert_eq!(ran.code, 0, "{kind}: {}{}", ran.out, ran.err);
        let report = ran.json();
        for nothing in ["lost", "duplicated", "errors"] {
            assert_eq!(report[nothing], 0, "{kind}: {report}");
        }
        assert_eq!(report["times"], 2, "{report}");
        assert!(report["acknowledged"].as_u64().unwrap() > 100, "{report}");
    }
}

#[test]
#[ignore = "slow"]
fn records_cross_slow_links_once_per_follower() {
    let link = ["--mbit", "100", "--round-trip", "10ms"];
    let load = [
        "--size",
        "20MB",
        "--client-round-trip",
        "10ms",
        "-o",
        "json",
    ];
    let ran = run_drill([["drill", "slow-link"].as_slice(), &link, &load].concat());
    let report = ran.json();
    assert_eq!(report["errors"], 0, "{report}");
    assert_eq!(report["acknowledged"], report["written"], "{report}");
    let bytes = report["bytes_for_a_byte"].as_f64().unwrap();
    // On a busy host, late heartbeats cause elections and retransmissions.
    if report["elections"] == 0 {
        assert_eq!(ran.code, 0, "{}", ran.err);
        // One of two followers is enough for an acknowledgement; the other may still be behind.
        assert!((0.5..1.1).contains(&bytes), "{report}");
    }
}

#[test]
#[ignore = "slow"]
fn a_drill_reports_client_exit_immediately() {
    let ran = run_drill(vec!["drill", "leader-kill", "--client", "exit 3"]);
    ran.fails(1, &["the client program", "exit status: 3"]);
}

#[test]
#[ignore = "slow"]
fn a_rolling_restart_fails_no_record() {
    let load = ["-n", "1", "-p", "6", "-r", "300", "-o", "json"];
    let ran = run_drill([["drill", "roll", "--gap-max", "10s"].as_slice(), &load].concat());
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
    let report = ran.json();
    for nothing in ["lost", "duplicated", "errors", "failed"] {
        assert_eq!(report[nothing], 0, "{report}");
    }
    let restarted = report["brokers"].as_array().unwrap();
    let ids: Vec<_> = restarted
        .iter()
        .map(|entry| entry["broker"].as_i64().unwrap())
        .collect();
    assert_eq!(ids, [1, 2, 3]);
    let worst = restarted
        .iter()
        .map(|entry| entry["worst_partition_gap_ms"].as_f64().unwrap());
    let worst = worst.fold(0.0, f64::max);
    assert_eq!(report["worst_partition_gap_ms"]["max"], worst, "{report}");
    // The safe-to-stop check ensures that no broker stops while another is out of sync, so no
    // election is caused by a timeout.
    assert!(
        restarted
            .iter()
            .all(|entry| entry["in_sync_ms"].as_f64() > Some(0.0))
    );
    assert!(ran.err.contains("restarted 3"), "{}", ran.err);
    // Exceeding `--gap-max` is reported through the exit code.
    let ran = run_drill([["drill", "roll", "--gap-max", "1ms"].as_slice(), &load].concat());
    ran.fails(3, &["without an acknowledgement for"]);
}

#[test]
fn every_broker_reports_cluster_wide_state() {
    let mut brokers = Brokers::start(3);
    let create = ["topic", "create", "t", "--partitions", "3"];
    brokers.run(&[&create[..], &["--replication-factor", "1"]].concat());
    for partition in ["0", "1", "2"] {
        let produce = ["produce", "t", "--partition", partition];
        brokers.try_run(&produce, b"one\ntwo\n").ok();
    }
    // Wait until every broker knows all leaders.
    brokers.wait_healthy(3);
    let ends = |described: &Value| -> Vec<Option<i64>> {
        let partitions = described["partitions"].as_array().unwrap().iter();
        partitions
            .map(|entry| entry["high_watermark"].as_i64())
            .collect()
    };
    let bootstrap = brokers.cluster.bootstrap();
    for address in bootstrap.split(',') {
        let described = run_at(address, &["topic", "describe", "t", "-o", "json"], b"").ok();
        assert_eq!(ends(&described.json()), [Some(2); 3], "{address}");
        let info = run_at(address, &["cluster", "info", "-o", "json"], b"")
            .ok()
            .json();
        let all = info["brokers"].as_array().unwrap();
        assert_eq!(all.len(), 3);
        assert!(
            all.iter()
                .all(|entry| entry["writable"] == true && entry["live"] == true)
        );
    }
    let dead = brokers.leader("t");
    brokers.cluster.kill(dead).unwrap();
    wait_for("its partition has nobody to tell its offsets", || {
        let described = brokers
            .run(&["topic", "describe", "t", "-o", "json"])
            .json();
        (ends(&described) == [None, Some(2), Some(2)]).then_some(())
    });
    let table = brokers.run(&["topic", "describe", "t"]).out;
    assert!(table.contains("4 without 1 partition"), "{table}");
    // The unavailable broker may have been the controller.
    wait_for("two that are there, one that is away", || {
        let info = brokers.run(&["cluster", "info"]).out;
        (info.contains("AWAY") && info.contains("(*)")).then_some(())
    });
    // With two of three brokers left, neither can be stopped safely.
    let other = if dead == 1 { "2" } else { "1" };
    wait_for("the metadata need both", || {
        let rejected = brokers.try_run(&["broker", "can-stop", other], b"");
        (rejected.code == 3 && rejected.err.contains("the cluster's metadata")).then_some(())
    });
}

#[test]
fn paused_broker_exits_after_another_directory_replaced_it() {
    let mut brokers = Brokers::start(3);
    brokers.run(&["topic", "create", "t", "--replication-factor", "3"]);
    brokers.cluster.process(3).unwrap().pause().unwrap();
    let other = brokers.join_as(3, "c");
    wait_for("another one in its place", || {
        let health = run_at(&other.bootstrap(), &["cluster", "health"], b"");
        (health.code == 0).then_some(())
    });
    let process = brokers.cluster.process(3).unwrap();
    process.resume().unwrap();
    wait_for("the one that hung to end with its exit code", || {
        process.was_removed().then_some(())
    });
    let produced = run_at(&other.bootstrap(), &["produce", "t"], b"a\n");
    produced.ok();
}

#[test]
fn broker_removed_while_paused_exits() {
    let mut brokers = Brokers::start(4);
    brokers.run(&["topic", "create", "t", "--replication-factor", "3"]);
    brokers.run(&["broker", "decommission", "4", "--wait"]);
    brokers.cluster.process(4).unwrap().pause().unwrap();
    brokers.run(&["broker", "decommission", "4", "--remove"]);
    let process = brokers.cluster.process(4).unwrap();
    process.resume().unwrap();
    wait_for("the one that hung to end with its exit code", || {
        process.was_removed().then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn a_broker_removed_while_down_exits_on_start() {
    for dies_first in [false, true] {
        let mut brokers = Brokers::start(4);
        brokers.run(&["topic", "create", "t", "--replication-factor", "3"]);
        if dies_first {
            brokers.cluster.kill(4).unwrap();
        }
        brokers.run(&["broker", "decommission", "4", "--wait"]);
        if !dies_first {
            brokers.cluster.kill(4).unwrap();
        }
        brokers.run(&["broker", "decommission", "4", "--remove"]);
        brokers.cluster.restart(4).unwrap();
        let process = brokers.cluster.process(4).unwrap();
        wait_for("it to end with its exit code", || {
            process.was_removed().then_some(())
        });
        let listed = brokers.run(&["cluster", "brokers", "-o", "json"]).json();
        assert_eq!(listed.as_array().unwrap().len(), 3, "{listed}");
    }
}

#[test]
#[ignore = "slow"]
fn no_broker_reports_a_leader_that_lacks_a_majority() {
    let mut brokers = Brokers::start(5);
    brokers.run(&["topic", "create", "t", "--replication-factor", "3"]);
    let replicas = brokers.partitions("t")[0]["replicas"].clone();
    let replicas: Vec<i32> = serde_json::from_value(replicas).unwrap();
    let leader = brokers.leader("t");
    for replica in replicas.iter().filter(|replica| **replica != leader) {
        brokers.cluster.kill(*replica).unwrap();
    }
    for (spec, _) in brokers.cluster.running() {
        let address = spec.addresses.grpc.to_string();
        wait_for("nobody to lead it", || {
            let listed = run_at(&address, &["partition", "list", "t", "-o", "json"], b"");
            (listed.code == 0 && listed.json()[0]["leader"].is_null()).then_some(())
        });
        let health = run_at(&address, &["cluster", "health"], b"");
        assert!(health.out.contains("without a leader"), "{}", health.out);
    }
}

#[test]
fn stalled_leadership_transfer_does_not_block_other_moves() {
    let mut brokers = Brokers::start(5);
    let create = ["topic", "create", "t", "--replication-factor", "3"];
    brokers.run(&[create.as_slice(), &["--partitions", "10"]].concat());
    let controller = brokers.run(&["cluster", "info", "-o", "json"]).json();
    let partitions = brokers.partitions("t");
    let leads = |id: i64| partitions.iter().any(|entry| entry["leader"] == id);
    let hangs = (1..=5).find(|id| controller["controller_id"] != *id && leads(*id));
    let hangs = hangs.unwrap();
    // Move an unrelated partition to a broker that has no replica of it.
    let of = |entry: &Value| serde_json::from_value::<Vec<i64>>(entry["replicas"].clone()).unwrap();
    let moved = partitions.iter().find(|entry| !of(entry).contains(&hangs));
    let moved = moved.unwrap();
    let mut to = of(moved);
    let free = (1..=5).find(|id| *id != hangs && !to.contains(id));
    to[2] = free.unwrap();
    let to: Vec<String> = to.iter().map(i64::to_string).collect();
    brokers
        .cluster
        .process(hangs as i32)
        .unwrap()
        .pause()
        .unwrap();
    brokers.run(&["broker", "drain", &hangs.to_string()]);
    let (number, to) = (moved["partition"].to_string(), to.join(","));
    let wait = ["--to", &to, "--wait", "--wait-timeout", "20s"];
    brokers.run(&[["partition", "move", "t", &number].as_slice(), &wait].concat());
}
