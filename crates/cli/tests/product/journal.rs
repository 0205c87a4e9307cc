//! `server --journal-dir`.

use std::fs;

use crate::harness::{Broker, run_without_broker};

#[test]
fn the_journal_moves_out_and_back_and_is_required_in_between() {
    let mut broker = Broker::start();
    let (data, fast, unmounted) = (
        broker.data_dir(),
        broker.path("fast"),
        broker.path("unmounted"),
    );
    let data_text = data.to_str().unwrap();
    broker.run(&["topic", "create", "t"]).ok();
    broker.run_with(&["produce", "t"], "inside").ok();
    broker.kill();
    broker.spawn(&["--journal-dir", fast.to_str().unwrap()]);
    broker.run_with(&["produce", "t"], "outside").ok();
    broker.kill();
    assert!(!data.join("journal").exists());

    fs::rename(&fast, &unmounted).unwrap();
    let ports = ["--grpc-listen=127.0.0.1:0", "--http-listen=127.0.0.1:0"];
    run_without_broker(["server", "--data-dir", data_text].iter().chain(&ports))
        .fails(1, &["fast/journal is missing"]);
    fs::rename(&unmounted, &fast).unwrap();

    broker.spawn(&["--journal-dir", &format!("{data_text}/../data/")]);
    assert!(data.join("journal").exists() && !fast.join("journal").exists());
    assert_eq!(
        broker.run(&["consume", "t", "-e"]).ok().out,
        "inside\noutside\n"
    );
}
