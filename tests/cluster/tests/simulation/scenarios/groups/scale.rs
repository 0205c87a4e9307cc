//! Tests many groups with many members over a few connections. Set `GROUPS_SCALE=1000` and pass
//! `--nocapture` to run a thousand groups and print measurements.

#![allow(clippy::print_stdout, reason = "figures, for people")]

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use timberline_runtime::sync::Mutex;
use timberline_test_cluster::*;
use tonic::transport::Channel;

use super::consumer::*;

const MEMBERS: usize = 10;
const PARTITIONS: usize = 16;
/// Number of connections to each broker. A connection carries at most 1,024 streams.
const CONNECTIONS: usize = 6;

fn resident_mib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with("VmRSS"));
    let kib = line.and_then(|line| line.split_whitespace().nth(1)?.parse::<usize>().ok());
    kib.unwrap_or(0) / 1024
}

/// Uses a few connections per broker in round-robin order.
fn shared_connections() -> Connect {
    let known: Mutex<HashMap<String, (usize, Vec<Channel>)>> = Mutex::default();
    Arc::new(move |address: &str| {
        let mut known = known.lock();
        let (next_index, channels) = known.entry(address.to_owned()).or_insert_with(|| {
            let channels = std::iter::repeat_with(|| channel(address));
            (0, channels.take(CONNECTIONS).collect())
        });
        *next_index += 1;
        channels[*next_index % CONNECTIONS].clone()
    })
}

#[apply(scenario!)]
async fn many_groups_converge() {
    let groups = std::env::var("GROUPS_SCALE").ok();
    let groups: usize = groups.and_then(|groups| groups.parse().ok()).unwrap_or(30);
    let cluster = Cluster::start(3).await;
    cluster.topic("t", PARTITIONS as i32, 1).await;
    let brokers = cluster.addresses();
    until("a coordinator", async || find(&brokers, "g0").await).await;
    let before = resident_mib();
    let begin = Instant::now();
    let connect = shared_connections();
    let consumers: Vec<Vec<Consumer>> = (0..groups)
        .map(|group| {
            let mut hello = join_hello(&format!("g{group}"), &["t"]);
            // A join whose response is lost leaves a member that must expire before the test does.
            hello.session_timeout_ms = 15_000;
            let start = || Consumer::start_by(Arc::clone(&connect), brokers.clone(), hello.clone());
            std::iter::repeat_with(start).take(MEMBERS).collect()
        })
        .collect();
    until("all groups share their partitions", async || {
        let whole = |group: &Vec<Consumer>| {
            let counts = group
                .iter()
                .map(|consumer| consumer.held.lock().parts.len());
            let level = counts.clone().all(|count| (1..=2).contains(&count));
            level && counts.sum::<usize>() == PARTITIONS
        };
        consumers.iter().all(whole).then_some(())
    })
    .await;
    println!(
        "{groups} groups of {MEMBERS} after {:?}; brokers and members together {before} -> {} MiB",
        begin.elapsed(),
        resident_mib()
    );
}
