//! Tests that commands continue with the available partitions when one third of the partitions have
//! no leader.

use crate::cluster::{Brokers, lines};
use crate::harness::{run, wait_for};

#[test]
#[ignore = "slow"]
fn leaderless_partitions_do_not_block_commands_on_other_partitions() {
    let mut brokers = Brokers::start(3);
    let create = ["topic", "create", "t", "--partitions", "3"];
    brokers.run(&[create.as_slice(), &["--replication-factor", "1"]].concat());
    let mut made = 0;
    let mut produce = |brokers: &Brokers| {
        let (_, text) = lines(made..made + 20);
        made += 20;
        run(brokers.command(&["produce", "t"]), text.as_bytes()).ok();
    };
    let read = |brokers: &Brokers| {
        let format = ["--until-end", "--format", "%p %v\\n"];
        let read = brokers.run(&[["consume", "t"].as_slice(), &format].concat());
        let lines = read.out.lines().map(|line| line.split_once(' ').unwrap());
        let lines = lines.map(|(partition, value)| (partition.to_owned(), value.to_owned()));
        lines.collect::<Vec<_>>()
    };
    let all = wait_for("records everywhere", || {
        produce(&brokers);
        let all = read(&brokers);
        let has = |number: &str| all.iter().any(|(partition, _)| partition == number);
        ["0", "1", "2"].into_iter().all(has).then_some(all)
    });
    let away = brokers.partitions("t")[1]["leader"].as_i64().unwrap() as i32;
    brokers.cluster.kill(away).unwrap();
    wait_for("the others to notice", || {
        brokers.partitions("t")[1]["leader"].is_null().then_some(())
    });
    let available = all.iter().filter(|(partition, _)| partition != "1");
    let mut available: Vec<&str> = available.map(|(_, value)| value.as_str()).collect();
    available.sort_unstable();
    let count = available.len().to_string();
    for group in [&[][..], &["--group", "g"]] {
        let args = [["consume", "t", "--count", &count].as_slice(), group].concat();
        let read = run(brokers.command(&args), b"");
        assert_eq!(read.code, 0, "{}", read.err);
        let mut lines: Vec<&str> = read.out.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines, available, "{group:?}");
    }
    // The command reports the unavailable partitions.
    for group in [&[][..], &["--group", "h"]] {
        let until_end = ["consume", "t", "--until-end", "--request-timeout", "3s"];
        let args = [until_end.as_slice(), group].concat();
        let read = run(brokers.command(&args), b"");
        assert_eq!(read.code, 4, "{}", read.err);
        assert!(
            read.err
                .contains("records remain unread: t/1 has no leader"),
            "{}",
            read.err
        );
        assert_eq!(read.out.lines().count(), available.len(), "{group:?}");
    }
    for _ in 0..5 {
        produce(&brokers);
    }
    brokers.cluster.restart(away).unwrap();
    brokers.wait_healthy(3);
    assert_eq!(read(&brokers).len(), all.len() + 100);
}
