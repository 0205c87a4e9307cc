//! Consumer group drills: membership changes and coordinator failure under an open-loop load.
//!
//! Each consumer has its own runtime (`consumers`). Every acknowledged record must be read at least
//! once.
//!
//! - **group-join**: consumers join one after another. Measures the time from the last join until
//!   each partition's new owner reads a later record, and stalls of unmoved partitions.
//! - **group-kill**: one consumer is killed, then another leaves. Measures the time until others
//!   read their partitions.
//! - **coordinator-kill**: the coordinator is killed during frequent commits. Measures the longest
//!   time without a commit response, and compares stored offsets with acknowledged commits.

mod consumers;
mod report;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use timberline_client::{
    Client, ClientOptions, GroupOptions, GroupState, NewTopic, ProducerOptions,
};
use timberline_workload::OnEvent;
use timberline_workload::drill::load::{Load, Plan};
use timberline_workload::drill::tail::ends_of;
use timberline_workload::drill::tracker::{SIZE_MIN, Tracker};
use timberline_workload::drill::{
    CATCH_UP_TIMEOUT, REPLICAS, START_TIMEOUT, TOPIC, wait_acknowledged, wait_in_sync,
};
use timberline_workload::observer::Observer;
use timberline_workload::{Cluster, ClusterOptions};
use timberline_workload::{Error, Result};

use self::consumers::{Member, Observation, Watch};
pub use self::report::GroupDrillReport;
use self::report::Measurements;

/// A partition that was not reassigned counts as stalled if it lags by more than this.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);
/// Timeout for the group to resume consuming all partitions.
const STABLE_TIMEOUT: Duration = Duration::from_mins(2);
/// Interval between checks of consumer progress.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Interval between polls of the group state.
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Undisturbed time before and after each fault.
const QUIET: Duration = Duration::from_millis(1_000);
/// Maximum number of consumers in a drill.
const CONSUMERS_MAX: usize = 64;

/// The failure scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GroupDrillKind {
    /// Consumers join the group.
    GroupJoin,
    /// Consumers are killed or leave gracefully.
    GroupKill,
    /// The coordinator is killed.
    CoordinatorKill,
}

/// Options of the drill.
#[derive(Clone, Debug)]
pub struct GroupDrillOptions {
    /// The failure scenario.
    pub kind: GroupDrillKind,
    /// The cluster to start for the drill and stop afterwards.
    pub cluster: ClusterOptions,
    /// Number of repetitions.
    pub times: u64,
    /// Number of consumers in the group.
    pub consumers: usize,
    /// Number of partitions in the topic.
    pub partitions: i32,
    /// Total records per second.
    pub rate: f64,
    /// Value size in bytes.
    pub size: usize,
    /// Session timeout of the members.
    pub session: Duration,
}

/// Progress events.
#[derive(Clone, Debug, Serialize)]
pub enum GroupDrillEvent {
    /// The cluster is ready and the load has started.
    Loaded {
        /// Bootstrap addresses.
        bootstrap: String,
        /// Directory for logs and data.
        dir: std::path::PathBuf,
    },
    /// All consumers have joined and every partition is being consumed.
    Joined {
        /// The 1-based repetition number.
        round: u64,
        /// Time since the last consumer started.
        elapsed: Duration,
        /// Number of partitions that stalled without being reassigned.
        paused: usize,
    },
    /// A consumer was killed or left, and the others took over its partitions.
    TakenOver {
        /// The 1-based repetition number.
        round: u64,
        /// Whether the consumer was killed instead of leaving gracefully.
        killed: bool,
        /// Time since the consumer was killed or began to leave.
        elapsed: Duration,
    },
    /// The group has recovered after its coordinator was killed.
    CoordinatorRecovered {
        /// The 1-based repetition number.
        round: u64,
        /// The ID of the killed coordinator.
        broker: i32,
        /// The longest time that a consumer went without a commit response.
        gap: Duration,
    },
    /// The load has ended, and the consumers are reading the remaining records.
    Reading {
        /// Records acknowledged.
        acknowledged: u64,
    },
}

/// Runs a drill. The brokers are killed when the future completes or is dropped; the caller cleans
/// up their directory.
///
/// # Errors
/// Fails if the options are invalid or the cluster does not start. Later failures are recorded in
/// the report.
pub fn run<'a>(
    options: &'a GroupDrillOptions,
    notify: OnEvent<'a, GroupDrillEvent>,
) -> BoxFuture<'a, Result<GroupDrillReport>> {
    Box::pin(run_unboxed(options, notify))
}

async fn run_unboxed(
    options: &GroupDrillOptions,
    mut notify: OnEvent<'_, GroupDrillEvent>,
) -> Result<GroupDrillReport> {
    let begun = Instant::now();
    check(options)?;
    let mut harness = Harness::start(options).await?;
    notify(GroupDrillEvent::Loaded {
        bootstrap: harness.cluster.bootstrap(),
        dir: options.cluster.dir.clone(),
    });
    let mut report = GroupDrillReport {
        consumers: options.consumers,
        partitions: options.partitions,
        session_timeout_ms: options.session.as_millis() as u64,
        ..GroupDrillReport::default()
    };
    let mut figures = Measurements::default();
    let outcome = harness.rounds(&mut figures, &mut notify).await;
    figures.fill(options.kind, &mut report);
    if let Err(error) = outcome {
        report.fail(&error);
    }
    if let Err(error) = harness.finish(&mut report, &mut notify).await {
        report.fail(&error);
    }
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

fn check(options: &GroupDrillOptions) -> Result<()> {
    let invalid = |message: String| Err(Error::Invalid(message));
    if options.times == 0 || options.partitions < 1 {
        return invalid("a drill requires at least one repetition and one partition".to_owned());
    }
    if !(2..=CONSUMERS_MAX).contains(&options.consumers) {
        return invalid(format!("a drill requires 2 to {CONSUMERS_MAX} consumers"));
    }
    if !options.rate.is_finite() || options.rate < f64::from(options.partitions) {
        return invalid(format!(
            "the rate must be at least one record per second for each of the {} partitions",
            options.partitions
        ));
    }
    if options.size < SIZE_MIN {
        return invalid(format!("a value must have at least {SIZE_MIN} bytes"));
    }
    Ok(())
}

/// The cluster, its load and the group.
struct Harness<'a> {
    options: &'a GroupDrillOptions,
    cluster: Cluster,
    client: Client,
    producer: timberline_client::Producer,
    load: Option<Load>,
    watch: Arc<Watch>,
    members: Vec<Member>,
    next_member: usize,
    /// The committed offsets at the last check.
    last_offsets: BTreeMap<i32, i64>,
}

impl<'a> Harness<'a> {
    async fn start(options: &'a GroupDrillOptions) -> Result<Harness<'a>> {
        let mut cluster = Cluster::start(&options.cluster)?;
        cluster.wait_ready(START_TIMEOUT).await?;
        let client = Client::connect(cluster.client_options()).await?;
        let replicas = REPLICAS.min(options.cluster.brokers);
        let topic = NewTopic::new(TOPIC, options.partitions).replication_factor(replicas as i32);
        client.admin().create_topic(topic).await?;
        let observer = Observer::connect(cluster.client_options(), TOPIC).await?;
        wait_in_sync(&mut cluster, &observer, replicas, CATCH_UP_TIMEOUT).await?;
        let producer = client
            .producer(ProducerOptions::default().linger(Duration::ZERO))
            .await?;
        producer.prepare(TOPIC).await?;
        let plan = Plan {
            topic: TOPIC.to_owned(),
            partitions: options.partitions as usize,
            rate: options.rate,
            size: options.size,
            run: rand::random(),
            records: None,
        };
        let load = Load::start(producer.clone(), &plan);
        wait_acknowledged(&mut cluster, &load, Instant::now()).await?;
        Ok(Harness {
            options,
            watch: Watch::new(plan.run, plan.partitions),
            cluster,
            client,
            producer,
            load: Some(load),
            members: Vec::new(),
            next_member: 0,
            last_offsets: BTreeMap::new(),
        })
    }

    async fn rounds(
        &mut self,
        figures: &mut Measurements,
        notify: &mut (impl FnMut(GroupDrillEvent) + Send),
    ) -> Result<()> {
        if self.options.kind != GroupDrillKind::GroupJoin {
            for _ in 0..self.options.consumers {
                self.join()?;
            }
            self.wait_stable(Instant::now()).await?;
        }
        for round in 1..=self.options.times {
            match self.options.kind {
                GroupDrillKind::GroupJoin => self.run_joins(round, figures, notify).await?,
                GroupDrillKind::GroupKill => self.run_member_kills(round, figures, notify).await?,
                GroupDrillKind::CoordinatorKill => {
                    self.run_coordinator_kill(round, figures, notify).await?;
                }
            }
            figures.rounds += 1;
        }
        figures.commits = self.watch.commits();
        Ok(())
    }

    fn join(&mut self) -> Result<()> {
        let options = GroupOptions::new(TOPIC)
            .topics([TOPIC])
            .session_timeout(self.options.session);
        let commits = self.options.kind == GroupDrillKind::CoordinatorKill;
        let options = match commits {
            true => options.auto_commit(None),
            false => options,
        };
        let client: ClientOptions = self.cluster.client_options();
        let number = self.next_member;
        self.next_member += 1;
        let member = Member::start(number, client, options, commits, Arc::clone(&self.watch))?;
        self.members.push(member);
        Ok(())
    }

    async fn run_joins(
        &mut self,
        round: u64,
        figures: &mut Measurements,
        notify: &mut (impl FnMut(GroupDrillEvent) + Send),
    ) -> Result<()> {
        if self.members.is_empty() {
            self.join()?;
        }
        self.wait_stable(Instant::now()).await?;
        tokio::time::sleep(QUIET).await;
        let before = self.watch.partitions();
        self.watch.begin();
        let mut last = Instant::now();
        while self.members.len() < self.options.consumers {
            last = Instant::now();
            self.join()?;
        }
        let after = self.wait_stable(last).await?;
        let elapsed = after
            .iter()
            .filter_map(|observation| observation.since)
            .max();
        let elapsed = elapsed.map_or(Duration::ZERO, |at| at.saturating_duration_since(last));
        let stayed: Vec<&Observation> = before
            .iter()
            .zip(&after)
            .filter(|(before, after)| before.owner == after.owner)
            .map(|(_, after)| after)
            .collect();
        let paused = stayed
            .iter()
            .filter(|observation| observation.worst > STALL_THRESHOLD)
            .count();
        figures.joins.push(elapsed);
        figures.paused += paused as u64;
        figures.unmoved += stayed.len() as u64;
        let worst = stayed.iter().map(|observation| observation.worst).max();
        figures.worst_unmoved.push(worst.unwrap_or_default());
        notify(GroupDrillEvent::Joined {
            round,
            elapsed,
            paused,
        });
        // Keep one member so that consumption continues.
        while self.members.len() > 1 {
            if let Some(member) = self.members.pop() {
                member.leave().await;
            }
        }
        Ok(())
    }

    async fn run_member_kills(
        &mut self,
        round: u64,
        figures: &mut Measurements,
        notify: &mut (impl FnMut(GroupDrillEvent) + Send),
    ) -> Result<()> {
        for killed in [true, false] {
            tokio::time::sleep(QUIET).await;
            let before = self.watch.partitions();
            self.watch.begin();
            let member = self.members.remove(0);
            let number = member.number;
            let begun = Instant::now();
            match killed {
                true => member.kill(),
                false => member.leave().await,
            }
            let after = self.wait_stable(begun).await?;
            self.watch.remove_member(number);
            let pairs = before.iter().zip(&after);
            let pairs = pairs.filter(|(before, _)| before.owner == Some(number));
            let elapsed = pairs.filter_map(|(_, after)| after.since).max();
            let elapsed = elapsed.map_or(Duration::ZERO, |at| at.saturating_duration_since(begun));
            match killed {
                true => figures.kills.push(elapsed),
                false => figures.leaves.push(elapsed),
            }
            notify(GroupDrillEvent::TakenOver {
                round,
                killed,
                elapsed,
            });
            self.join()?;
            self.wait_stable(Instant::now()).await?;
        }
        Ok(())
    }

    async fn run_coordinator_kill(
        &mut self,
        round: u64,
        figures: &mut Measurements,
        notify: &mut (impl FnMut(GroupDrillEvent) + Send),
    ) -> Result<()> {
        tokio::time::sleep(QUIET).await;
        let before = self.watch.partitions();
        let broker = self.client.admin().find_coordinator(TOPIC).await?.broker_id;
        self.watch.begin();
        self.cluster.kill(broker)?;
        tokio::time::sleep(QUIET).await;
        let after = self.wait_stable(Instant::now()).await?;
        self.check_offsets(figures).await?;
        self.cluster.restart(broker)?;
        let process = self.cluster.process(broker)?;
        process.wait_ready(START_TIMEOUT).await?;
        let observer = Observer::connect(self.cluster.client_options(), TOPIC).await?;
        let replicas = REPLICAS.min(self.options.cluster.brokers);
        wait_in_sync(&mut self.cluster, &observer, replicas, CATCH_UP_TIMEOUT).await?;
        // The drill does not monitor the internal groups topic, although electing that topic's next
        // leader requires an up-to-date majority.
        let gap = self.watch.worst_commit_gap();
        self.check_offsets(figures).await?;
        figures.commit_gaps.push(gap);
        let moved = before.iter().zip(&after);
        let moved = moved.filter(|(before, after)| before.owner != after.owner);
        figures.moved += moved.count() as u64;
        notify(GroupDrillEvent::CoordinatorRecovered { round, broker, gap });
        Ok(())
    }

    /// Compares stored offsets with acknowledged commits and the previous check.
    async fn check_offsets(&mut self, figures: &mut Measurements) -> Result<()> {
        let acknowledged = self.watch.committed();
        let admin = self.client.admin();
        let stands = admin.group_offsets(TOPIC, &[]).await?;
        let stands: BTreeMap<i32, i64> = stands
            .iter()
            .filter_map(|entry| Some((entry.partition, entry.offset?)))
            .collect();
        let count_below = |than: &BTreeMap<i32, i64>| {
            let count_below = |(partition, offset): &(&i32, &i64)| {
                stands.get(partition).is_none_or(|stands| stands < *offset)
            };
            than.iter().filter(count_below).count() as u64
        };
        figures.lost_commits += count_below(&acknowledged);
        figures.moved_back += count_below(&self.last_offsets);
        self.last_offsets = stands;
        Ok(())
    }

    /// Waits until the group is stable and each partition's owner has read a record sent since
    /// monitoring began.
    async fn wait_stable(&mut self, since: Instant) -> Result<Vec<Observation>> {
        let mut checked_at = Instant::now();
        let mut stable = false;
        loop {
            if checked_at.elapsed() >= GROUP_POLL_INTERVAL {
                checked_at = Instant::now();
                let group = self.client.admin().describe_group(TOPIC, false).await;
                stable = group.as_ref().is_ok_and(|group| {
                    group.state == GroupState::Stable && group.members.len() == self.members.len()
                });
            }
            let seen = self.watch.partitions();
            if stable && self.all_read(&seen) {
                return Ok(seen);
            }
            if let Some(error) = self.watch.error() {
                return Err(Error::Invalid(format!("a group member failed: {error}")));
            }
            self.cluster.check_alive()?;
            if since.elapsed() > STABLE_TIMEOUT {
                let silent = seen
                    .iter()
                    .filter(|observation| observation.since.is_none())
                    .count();
                return Err(Error::Unread {
                    partitions: silent,
                    after: STABLE_TIMEOUT,
                });
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Whether all partitions are being consumed and are evenly spread over the live members.
    fn all_read(&self, seen: &[Observation]) -> bool {
        let mut counts: BTreeMap<usize, usize> =
            self.members.iter().map(|entry| (entry.number, 0)).collect();
        for observation in seen {
            let owner = observation.owner.filter(|_| observation.since.is_some());
            match owner.and_then(|owner| counts.get_mut(&owner)) {
                Some(count) => *count += 1,
                None => return false,
            }
        }
        let (min, max) = (counts.values().min(), counts.values().max());
        min.zip(max).is_some_and(|(min, max)| max - min <= 1)
    }

    /// Stops the load, waits for the members to read the remaining records, and computes the
    /// totals.
    async fn finish(
        mut self,
        report: &mut GroupDrillReport,
        notify: &mut (impl FnMut(GroupDrillEvent) + Send),
    ) -> Result<()> {
        let Some(load) = self.load.take() else {
            return Ok(());
        };
        let mut loaded = load.finish().await?;
        let _ = self.producer.clone().close().await;
        report.errors += loaded.failed;
        if let Some(error) = loaded.first_error {
            report.failure.get_or_insert_with(|| error.to_string());
        }
        let acknowledged = loaded
            .trackers
            .iter()
            .map(Tracker::acknowledged_count)
            .sum();
        notify(GroupDrillEvent::Reading { acknowledged });
        if self.members.is_empty() {
            self.join()?;
        }
        let ends = ends_of(&self.client, TOPIC, loaded.trackers.len()).await?;
        let mut reached = vec![0; ends.len()];
        let begun = Instant::now();
        loop {
            for noted in self.watch.take_consumed() {
                let at = noted.partition as usize;
                if let (Some(trackers), Some(reached)) =
                    (loaded.trackers.get_mut(at), reached.get_mut(at))
                {
                    trackers.read_decoded(noted.seen, noted.offset);
                    *reached = (*reached).max(noted.offset + 1);
                }
            }
            if reached.iter().zip(&ends).all(|(at, end)| at >= end) {
                break;
            }
            // Records still missing after the timeout count as lost.
            if begun.elapsed() > STABLE_TIMEOUT {
                break;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        if let Some(error) = self.watch.error() {
            report.fail(&error);
        }
        for trackers in &loaded.trackers {
            let verdict = trackers.verdict();
            report.acknowledged += verdict.acknowledged;
            report.read += verdict.read;
            report.lost += verdict.lost;
            report.duplicated += verdict.duplicated;
            // Ignore ordering errors, because redelivered records also appear out of order.
            report.errors += verdict.altered + verdict.misplaced + verdict.unknown;
        }
        for member in self.members.drain(..) {
            member.leave().await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(kind: GroupDrillKind) -> GroupDrillOptions {
        GroupDrillOptions {
            kind,
            cluster: ClusterOptions::new("timberline", "dir", 3),
            times: 1,
            consumers: 3,
            partitions: 30,
            rate: 100.0,
            size: 100,
            session: Duration::from_secs(3),
        }
    }

    #[test]
    fn invalid_options_are_rejected() {
        assert!(check(&options(GroupDrillKind::GroupJoin)).is_ok());
        let base = || options(GroupDrillKind::GroupKill);
        let times = GroupDrillOptions { times: 0, ..base() };
        let alone = GroupDrillOptions {
            consumers: 1,
            ..base()
        };
        let slow = GroupDrillOptions {
            rate: 7.0,
            ..base()
        };
        for wrong in [times, alone, slow] {
            assert!(matches!(check(&wrong), Err(Error::Invalid(_))));
        }
    }
}
