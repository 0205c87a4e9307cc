//! `drill regions`: the pipeline of `drill restore` moves between a primary and its standby, by a
//! failover and a switchover in turn.

use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use timberline_client::Client;
use timberline_client::v1::{FailOverRequest, RoleState, RoleStatus};

use super::START_TIMEOUT;
use super::committed::read_to;
use super::gaps::GapSummary;
use super::restore::{
    INPUT, RestoreOptions, RestoreReport, Restored, State, TIMEOUT, await_point, await_restore,
    check, create_topics, feed, finish, now_ms, process, start, until,
};
use super::tail::ends_of;
use crate::OnEvent;
use crate::cluster::Cluster;
use crate::error::{Error, Result};

/// Runs the drill. [`Restored::took`] counts from the request until all partitions can be used. The
/// brokers are killed when the future completes or is dropped; the caller cleans up their directory.
///
/// # Errors
/// A cluster cannot be started, promoted or read.
pub fn run<'a>(
    options: &'a RestoreOptions,
    notify: OnEvent<'a, Restored>,
) -> BoxFuture<'a, Result<RestoreReport>> {
    Box::pin(run_unboxed(options, notify))
}

async fn run_unboxed(
    options: &RestoreOptions,
    mut notify: OnEvent<'_, Restored>,
) -> Result<RestoreReport> {
    let partitions = options.partitions;
    let (mut primary, mut standby) = (start(options, 0).await?, start(options, 1).await?);
    create_topics(&primary.1, partitions).await?;
    await_point(&primary.1, now_ms(), options.interval).await?;
    let url = primary.1.admin().describe_role().await?.url;
    let url = standby.1.admin().follow_primary(&url).await?.url;
    primary.1.admin().register_standby(&url).await?;
    let (mut report, mut state) = (RestoreReport::default(), State::default());
    let (mut lost, mut took) = (Vec::new(), Vec::new());
    for round in 1..=options.times {
        await_role(&standby.1, RoleState::Standby).await?;
        await_role(&primary.1, RoleState::Primary).await?;
        let (is_planned, old, new) = (round % 2 == 0, &primary.1, &standby.1);
        let stop_writes = async {
            await_point(old, now_ms() + 1_500, options.interval).await?;
            tokio::time::sleep(options.interval.mul_f64((round as f64 * 0.618).fract())).await;
            let began = (Instant::now(), now_ms());
            match is_planned {
                true => return begin_switchover(old).await,
                false => for_each_broker(&mut primary.0, Cluster::kill)?,
            }
            Ok(began)
        };
        let (began, began_ms) = tokio::select! {
            Err(error) = feed(old, partitions, &state) => Err(error),
            Err(error) = process(old, partitions, &state) => Err(error),
            began = stop_writes => began,
        }?;
        let promoted_at_ms = match is_planned {
            true => await_switchover(old).await.map(|()| None)?,
            false => Some(
                new.admin()
                    .fail_over(FailOverRequest::default())
                    .await?
                    .point()
                    .time_ms,
            ),
        };
        await_restore(new, false).await?;
        let elapsed = began.elapsed();
        state = check(&standby.1, partitions, &mut report.findings).await?;
        if !is_planned {
            for_each_broker(&mut primary.0, Cluster::restart)?;
            primary.0.wait_ready(START_TIMEOUT).await?;
        }
        await_role(old, RoleState::Standby).await?;
        let missing = missing_input(old, partitions, &state, promoted_at_ms).await?;
        report.findings.extend(missing);
        let event = Restored {
            round,
            records: state.written.values().sum(),
            took: elapsed,
            lost: match is_planned {
                true => Duration::ZERO,
                false => Duration::from_millis(began_ms.saturating_sub(state.last_ms)),
            },
        };
        lost.extend((!is_planned).then_some(event.lost));
        took.push(event.took);
        notify(event);
        report.times = round;
        std::mem::swap(&mut primary, &mut standby);
    }
    (report.lost_ms, report.restore_ms) = (GapSummary::of(lost), GapSummary::of(took));
    report.records = finish(&primary.1, partitions, &state, &mut report.findings).await?;
    Ok(report)
}

fn for_each_broker(cluster: &mut Cluster, act: fn(&mut Cluster, i32) -> Result<()>) -> Result<()> {
    let ids: Vec<_> = cluster.specs().map(|spec| spec.id).collect();
    ids.into_iter().try_for_each(|id| act(cluster, id))
}

/// Waits until the cluster has the role, and no problem with its peer.
async fn await_role(client: &Client, state: RoleState) -> Result<()> {
    let is_ready = |status: &RoleStatus| status.state() == state && status.problems.is_empty();
    let poll = || async { Ok(is_ready(&client.admin().describe_role().await?).then_some(())) };
    let problem = format!("a cluster is not a ready {}", state.as_str());
    until(&problem, TIMEOUT, poll).await
}

/// Returns the time at which writes have stopped.
async fn begin_switchover(old: &Client) -> Result<(Instant, u64)> {
    old.admin().switch_over(TIMEOUT).await?;
    let poll = || async {
        let is_prepared = old.admin().describe_role().await?.state() != RoleState::Preparing;
        Ok(is_prepared.then(|| (Instant::now(), now_ms())))
    };
    until("the standby has not prepared the switchover", TIMEOUT, poll).await
}

async fn await_switchover(old: &Client) -> Result<()> {
    let poll = || async {
        let status = old.admin().describe_role().await?;
        match status.cancellation.as_str() {
            "" => Ok((status.state() == RoleState::Standby).then_some(())),
            why => Err(Error::Invalid(format!("a switchover was cancelled: {why}"))),
        }
    };
    until("the switchover has not ended", TIMEOUT, poll).await
}

/// Compares the new primary's input with what the former one still serves. After a failover, only
/// records from around its point on may be missing.
async fn missing_input(
    old: &Client,
    partitions: i32,
    state: &State,
    promoted_at_ms: Option<i64>,
) -> Result<Vec<String>> {
    // A record has the time at which it was sent, which is before its acknowledgement.
    const DELIVERY_MS_MAX: i64 = 2_000;
    let mut findings = Vec::new();
    let ends = ends_of(old, INPUT, partitions as usize).await?;
    for (partition, records) in read_to(old, INPUT, &ends).await? {
        let kept = state.written.get(&partition).copied().unwrap_or(0);
        let may_be_lost = |sent_ms: u64| {
            promoted_at_ms.is_some_and(|at_ms| sent_ms as i64 >= at_ms - DELIVERY_MS_MAX)
        };
        let first_lost = records.get(kept as usize);
        if first_lost.is_some_and(|(_, sent_ms)| !may_be_lost(*sent_ms)) {
            findings.push(format!(
                "partition {partition} has {kept} input records, but had {} on the former primary",
                records.len()
            ));
        }
    }
    Ok(findings)
}
