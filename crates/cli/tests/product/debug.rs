//! `timberline debug bundle`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use timberline_workload::{Cluster, ClusterOptions};

use crate::harness::{Broker, CommandOutput, binary, run, run_without_broker, wait_for};

fn unpacked(path: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut tar = tar::Archive::new(flate2::read::GzDecoder::new(File::open(path).unwrap()));
    let entries = tar.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let path = entry.path().unwrap();
        let path = path.strip_prefix("timberline-debug").unwrap();
        let path = path.to_str().unwrap().to_owned();
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes).unwrap();
        (path, bytes)
    });
    entries.collect()
}

fn json_of(files: &BTreeMap<String, Vec<u8>>, path: &str) -> Value {
    serde_json::from_slice(&files[path]).unwrap()
}

fn text_of<'a>(files: &'a BTreeMap<String, Vec<u8>>, path: &str) -> &'a str {
    std::str::from_utf8(&files[path]).unwrap()
}

#[tokio::test]
async fn bundle_covers_three_brokers_and_notes_a_dead_broker() {
    let dir = tempfile::tempdir().unwrap();
    let options = ClusterOptions::new(env!("CARGO_BIN_EXE_timberline"), dir.path(), 3);
    let mut cluster = Cluster::start(&options).unwrap();
    cluster.wait_ready(Duration::from_secs(60)).await.unwrap();
    let bootstrap = cluster.bootstrap();
    let try_run = |args: &[&str], input: &[u8]| -> CommandOutput {
        let mut command = binary();
        command.args(args).env("TIMBERLINE_BOOTSTRAP", &bootstrap);
        run(command, input)
    };
    let create = ["topic", "create", "t", "--replication-factor", "3"];
    try_run(&create, b"").ok();
    try_run(&["produce", "t"], b"a value that is nobody's business\n").ok();
    let read = ["consume", "t", "--group", "readers", "--until-end"];
    assert_eq!(try_run(&read, b"").code, 0);
    cluster.kill(3).unwrap();
    wait_for("the others to see that it is gone", || {
        let listed = try_run(&["cluster", "brokers", "-o", "json"], b"");
        (listed.code == 0 && listed.json()[2]["live"] == false).then_some(())
    });

    wait_for("another coordinator to know the group", || {
        let listed = try_run(&["group", "list", "-o", "json"], b"");
        (listed.code == 0 && listed.json()[0]["group"] == "readers").then_some(())
    });

    let output = dir.path().join("bundle.tar.gz");
    let args = [
        "debug",
        "bundle",
        "--timeout",
        "20s",
        "--output",
        output.to_str().unwrap(),
    ];
    let ran = try_run(&args, b"").ok();
    assert!(
        ran.out.contains("not included: brokers/3/metrics.txt"),
        "{}",
        ran.out
    );
    let files = unpacked(&output);
    let manifest = json_of(&files, "manifest.json");
    let complete: Vec<_> = manifest["brokers"]
        .as_array()
        .unwrap()
        .iter()
        .map(|broker| (broker["id"].clone(), broker["complete"].clone()))
        .collect();
    let expected = [(1, true), (2, true), (3, false)].map(|(id, all)| (json!(id), json!(all)));
    assert_eq!(complete, expected);
    let missing = manifest["missing"].as_array().unwrap();
    assert!(
        missing
            .iter()
            .all(|entry| entry["path"].as_str().unwrap().starts_with("brokers/3/")),
        "{missing:?}"
    );
    assert_eq!(manifest["files"].as_array().unwrap().len() + 1, files.len());

    for id in [1, 2] {
        let config = text_of(&files, &format!("brokers/{id}/config.toml"));
        assert!(config.contains(&format!("broker.id = {id}\n")), "{config}");
        let text = |name: &str| text_of(&files, &format!("brokers/{id}/{name}"));
        assert!(text("metrics.txt").contains("timberline_build_info"));
        assert!(text("metrics-detailed.txt").contains("topic=\"t\""));
        assert!(text("log.txt").contains("serving"), "{}", text("log.txt"));
        assert_eq!(text("livez.txt"), "ok\n");
        let seen = json_of(&files, &format!("brokers/{id}/cluster-info.json"));
        assert_eq!(seen["brokers"].as_array().unwrap().len(), 3);
    }
    assert_eq!(json_of(&files, "cluster/health.json")["healthy"], false);
    assert_eq!(
        json_of(&files, "cluster/racks.json")["racks"][2]["brokers"],
        json!([3])
    );
    let groups = json_of(&files, "cluster/groups.json");
    assert_eq!(groups[0]["group"], "readers");
    let partitions = json_of(&files, "cluster/partitions.json");
    assert!(
        partitions
            .as_array()
            .unwrap()
            .iter()
            .any(|entry| entry["topic"] == "t")
    );
    assert_eq!(json_of(&files, "cluster/operations.json"), json!([]));
    // The bundle must not contain record data.
    for (path, bytes) in &files {
        let found = bytes.windows(8).any(|window| window == b"business");
        assert!(!found, "{path}");
    }
    // An existing bundle is not overwritten.
    try_run(&args, b"").fails(2, &["already exists"]);
}

#[test]
fn bundle_requires_a_cluster_or_a_data_directory() {
    let mut broker = Broker::start();
    broker.run(&["topic", "create", "t"]).ok();
    broker.run_with(&["produce", "t"], "one\n").ok();
    broker.stop();
    let output = broker.path("bundle.tar.gz");
    let data = broker.data_dir();
    let nobody = ["debug", "bundle", "--bootstrap", "127.0.0.1:1", "--output"];
    let nobody = [&nobody[..], &[output.to_str().unwrap()]].concat();
    run_without_broker(&nobody).fails(1, &["UNREACHABLE"]);
    assert!(!output.exists());
    let ran =
        run_without_broker([&nobody[..], &["--data-dir", data.to_str().unwrap()]].concat()).ok();
    assert!(ran.out.contains("not included: cluster: "), "{}", ran.out);
    let files = unpacked(&output);
    let verified = json_of(&files, "local/verify.json");
    assert_eq!(
        (&verified["clean_stop"], &verified["damage"]),
        (&json!(true), &json!([]))
    );
    let listed = json_of(&files, "local/files.json");
    assert!(listed["files"].as_array().unwrap().len() > 2, "{listed}");
    assert_eq!(json_of(&files, "manifest.json")["brokers"], json!([]));
}

#[test]
fn bundle_has_no_lag_for_partitions_without_a_commit() {
    let broker = Broker::start();
    broker.run(&["topic", "create", "t", "-p", "2"]).ok();
    for partition in ["0", "1"] {
        let produce = ["produce", "t", "--partition", partition];
        broker.run_with(&produce, "a\nb\n").ok();
    }
    let seek = "group seek g --topic t --partition 0 --to 1";
    broker.run(&Vec::from_iter(seek.split(' '))).ok();
    let output = broker.path("bundle.tar.gz");
    let bundle = ["debug", "bundle", "--output", output.to_str().unwrap()];
    broker.run(&bundle).ok();
    let groups = json_of(&unpacked(&output), "cluster/groups.json");
    let partitions = groups[0]["partitions"].as_array().unwrap();
    let lags = Vec::from_iter(partitions.iter().map(|entry| entry["lag"].as_i64()));
    assert_eq!(lags, [Some(1), None]);
}
