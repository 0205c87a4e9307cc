//! Tests of the windowed count example.

use std::collections::BTreeMap;

use crate::harness::{Broker, Load, kill_alternately, pause, wait_for, windows};

#[tokio::test(flavor = "multi_thread")]
async fn every_record_is_counted_once_although_counters_are_killed() {
    let mut broker = Broker::start();
    let client = broker.topic("orders", 4).await;
    let load = Load::start(client.clone(), "orders");
    let path = broker.path("counts");
    let args = ["orders", path.to_str().unwrap()];
    let mut counters = kill_alternately(&mut broker, "windowed_count", &args, 5);
    for _ in 0..2 {
        let [first, other] = &mut counters;
        pause(first, other);
        counters.reverse();
    }
    let sent = load.stop().await;

    // Offsets are committed after the counts, so they show when counting has finished.
    let admin = client.admin();
    let runtime = tokio::runtime::Handle::current();
    wait_for("all records", || {
        let group = admin.describe_group("windowed-count", true);
        let group = tokio::task::block_in_place(|| runtime.block_on(group)).unwrap();
        let mut partitions = group.partitions.iter();
        partitions
            .all(|partition| partition.lag == Some(0))
            .then_some(())
    });
    for counter in counters {
        counter.stop();
    }
    let output = broker.example("windowed_count", &[args[0], args[1], "--show"]);
    let counted: BTreeMap<(u64, String), u64> = output
        .wait_for_exit()
        .lines()
        .map(|line| {
            let mut words = line.split(' ');
            let mut next = || words.next().unwrap();
            let at = (next().parse().unwrap(), next().to_owned());
            (at, next().parse().unwrap())
        })
        .collect();
    assert_eq!(counted.values().sum::<u64>(), sent);
    assert_eq!(counted, windows(sent));
}
