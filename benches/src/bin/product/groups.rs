//! Measures how quickly many consumer groups on three brokers reach stable assignments, and how
//! much broker memory they use.
//!
//! Each member runs the group protocol on its own stream but fetches no records, so this process
//! can host 10,000 members.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use timberline_benches::print_line;
use timberline_proto::v1::group_service_client::GroupServiceClient;
use timberline_proto::v1::{
    FindCoordinatorRequest, Hello, JoinHeartbeat, JoinHello, JoinRequest, Subscription,
    join_request, join_response,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

use super::cluster::{Cluster, SETTLE};
use super::process;

const TOPIC: &str = "groups";
const PARTITIONS: u64 = 16;
/// Maximum partitions per member in a balanced assignment, provided that every member can have one.
const PARTITIONS_PER_MEMBER_MAX: usize = 2;
/// Members per connection. A connection supports at most 1,024 streams.
const MEMBERS_PER_CONNECTION: usize = 800;
/// Timeout for all groups to converge.
const TIMEOUT: Duration = Duration::from_mins(2);
const SESSION_MS: i64 = 30_000;

/// Starts `groups` groups of `members` members each, all joining at once.
pub(crate) fn groups(groups: usize, members: usize) -> anyhow::Result<()> {
    let cluster = Cluster::up()?;
    cluster.create(TOPIC, PARTITIONS)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        // The first request creates the groups topic; wait for its leaders to be balanced.
        coordinator(&cluster.addresses(), "g0").await?;
        tokio::time::sleep(SETTLE).await;
        let mut connections = Connections::default();
        let mut coordinators = Vec::new();
        for group in 0..groups {
            let group = format!("g{group}");
            let address = coordinator(&cluster.addresses(), &group).await?;
            for _ in 0..members {
                coordinators.push((group.clone(), connections.to(&address)?));
            }
        }
        let before = memory(&cluster)?;
        let started_at = Instant::now();
        let seen = Arc::new(AssignmentTotals::default());
        let mut joined = tokio::task::JoinSet::new();
        for (group, channel) in coordinators {
            joined.spawn(member(channel, group, Arc::clone(&seen)));
        }
        let all = (groups * PARTITIONS as usize, groups * members);
        while seen.now() != all {
            if let Some(ended) = joined.try_join_next() {
                ended?.context("a member")?;
                bail!("a member exited");
            }
            anyhow::ensure!(started_at.elapsed() < TIMEOUT, "the groups did not converge");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let elapsed = started_at.elapsed().as_secs_f64();
        tokio::time::sleep(SETTLE).await;
        let after = memory(&cluster)?;
        let more: Vec<f64> = before.iter().zip(&after).map(|(b, a)| a - b).collect();
        print_line(&format!(
            "{groups} groups of {members} members converged after {elapsed:.2} s; RssAnon of the brokers {before:.0?} -> {after:.0?} MiB: {:.0} more in total",
            more.iter().sum::<f64>()
        ));
        Ok(())
    })
}

/// Assignment totals across all groups.
#[derive(Default)]
struct AssignmentTotals {
    /// Number of assigned partitions.
    assigned: AtomicUsize,
    /// Number of members with a balanced assignment.
    balanced: AtomicUsize,
}

impl AssignmentTotals {
    fn now(&self) -> (usize, usize) {
        let of = |count: &AtomicUsize| count.load(Ordering::Relaxed);
        (of(&self.assigned), of(&self.balanced))
    }
}

/// Anonymous resident memory (`RssAnon`) of each broker, in MiB.
fn memory(cluster: &Cluster) -> anyhow::Result<Vec<f64>> {
    cluster
        .pids()
        .iter()
        .map(|&pid| process::resident_mib(pid, "RssAnon"))
        .collect()
}

async fn coordinator(brokers: &[String], group: &str) -> anyhow::Result<String> {
    let started_at = Instant::now();
    loop {
        for broker in brokers {
            let request = FindCoordinatorRequest {
                group_id: group.to_owned(),
            };
            let mut client = GroupServiceClient::connect(format!("http://{broker}")).await?;
            if let Ok(found) = client.find_coordinator(request).await {
                return Ok(found.into_inner().address);
            }
        }
        anyhow::ensure!(started_at.elapsed() < TIMEOUT, "{group} has no coordinator");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// The minimum set of connections needed for all streams.
#[derive(Default)]
struct Connections(HashMap<String, (usize, Option<Channel>)>);

impl Connections {
    fn to(&mut self, address: &str) -> anyhow::Result<Channel> {
        let (used, last) = self.0.entry(address.to_owned()).or_default();
        if let Some(channel) = last
            .as_ref()
            .filter(|_| *used % MEMBERS_PER_CONNECTION != 0)
        {
            *used += 1;
            return Ok(channel.clone());
        }
        *used += 1;
        let channel = Endpoint::from_shared(format!("http://{address}"))?.connect_lazy();
        Ok(last.insert(channel).clone())
    }
}

/// Runs a member indefinitely, applying each assignment immediately.
async fn member(
    channel: Channel,
    group: String,
    seen: Arc<AssignmentTotals>,
) -> anyhow::Result<()> {
    let (up, requests) = mpsc::channel(4);
    let send = async |kind| up.send(JoinRequest { kind: Some(kind) }).await;
    let hello = JoinHello {
        hello: Some(Hello {
            software: "timberline-benches".to_owned(),
            protocol_version: 1,
            rack: String::new(),
        }),
        group_id: group,
        subscription: Some(Subscription {
            topics: vec![TOPIC.to_owned()],
            ..Subscription::default()
        }),
        session_timeout_ms: SESSION_MS,
        ..JoinHello::default()
    };
    send(join_request::Kind::Hello(hello)).await?;
    let mut client = GroupServiceClient::new(channel);
    let down = client.join(ReceiverStream::new(requests)).await?;
    let mut down = down.into_inner();
    let mut owned = 0;
    let fair = |count: usize| (1..=PARTITIONS_PER_MEMBER_MAX).contains(&count);
    let mut applied_epoch = None;
    let mut heartbeats = tokio::time::interval(Duration::from_millis(SESSION_MS as u64 / 10));
    loop {
        tokio::select! {
            _ = heartbeats.tick() => {
                let heartbeat = JoinHeartbeat { applied_epoch, since_poll_ms: 0 };
                send(join_request::Kind::Heartbeat(heartbeat)).await?;
            }
            message = down.message() => {
                match message?.and_then(|message| message.kind) {
                    Some(join_response::Kind::Assignment(assignment)) => {
                        let parts = assignment.partitions.iter().map(|topic| topic.partitions.len());
                        let now = parts.sum();
                        let before = std::mem::replace(&mut owned, now);
                        seen.assigned.fetch_add(now, Ordering::Relaxed);
                        seen.assigned.fetch_sub(before, Ordering::Relaxed);
                        seen.balanced.fetch_add(usize::from(fair(now)), Ordering::Relaxed);
                        seen.balanced.fetch_sub(usize::from(fair(before)), Ordering::Relaxed);
                        applied_epoch = Some(assignment.member_epoch);
                        heartbeats.reset_immediately();
                    }
                    Some(join_response::Kind::Hello(_) | join_response::Kind::Beat(_)) => {}
                    other => bail!("the stream ended: {other:?}"),
                }
            }
        }
    }
}
