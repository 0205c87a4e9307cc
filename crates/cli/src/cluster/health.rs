//! `timberline cluster health`. Problems make a cluster unhealthy; warnings do not.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use timberline_client::{ClusterHealth, ClusterStatus, TaskState};
use tokio::time::timeout;

use crate::backup::standby;
use crate::connect::AdminArgs;
use crate::failure::{Failure, cause_of};
use crate::output::{columns, key_values, print};
use crate::values::count;

const ROLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Check leaders, replicas, rack placement and background tasks (exit code 3 if unhealthy).
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline cluster health\n  timberline cluster health --strict --tasks\n  timberline cluster health -o json"
)]
pub(super) struct HealthArgs {
    /// Also exit with code 3 if there is a warning.
    #[arg(long)]
    strict: bool,
    /// List the background tasks of every broker.
    #[arg(long)]
    tasks: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Counts producers recently evicted because a partition reached its producer limit.
fn evicted_producers(status: &ClusterStatus) -> i32 {
    let brokers = status.brokers.iter();
    let evicted: i64 = brokers.map(|one| one.producers_evicted).sum();
    i32::try_from(evicted).unwrap_or(i32::MAX)
}

/// Broker warnings and brokers unreachable from this client, by broker ID.
fn warnings(health: &ClusterHealth) -> Vec<(i32, String)> {
    let silent = health.status.cluster.brokers.iter().filter_map(|broker| {
        let (address, reason) = (&broker.address, cause_of(health.silent.get(&broker.broker_id)?));
        let text = format!("running, but unreachable at its advertised address {address}: this client cannot use the partitions that it leads ({reason})");
        Some((broker.broker_id, text))
    });
    let mut warnings: Vec<_> = silent.collect();
    for state in &health.status.brokers {
        let id = state.broker.broker_id;
        warnings.extend(state.warnings.iter().map(|text| (id, text.clone())));
    }
    warnings
}

/// The live brokers that have not reported their state.
fn unreported(health: &ClusterHealth) -> Vec<String> {
    let has_state = |id| (health.status.brokers.iter()).any(|state| state.broker.broker_id == id);
    let brokers = health.status.cluster.brokers.iter();
    let missing = brokers.filter(|broker| broker.live && !has_state(broker.broker_id));
    missing.map(|broker| broker.broker_id.to_string()).collect()
}

/// The overall result, for JSON and for people.
fn verdict(health: &ClusterHealth) -> (&'static str, String) {
    match (warnings(health).len(), unreported(health)) {
        _ if !health.problems.is_empty() => ("unhealthy", "NO".to_owned()),
        (_, ids) if !ids.is_empty() => (
            "unknown",
            format!("unknown: no report from broker {}", ids.join(", ")),
        ),
        (0, _) => ("healthy", "yes".to_owned()),
        (warnings, _) => (
            "warning",
            format!("yes, but with {}", count(warnings, "warning")),
        ),
    }
}

/// A background task of a broker.
struct TaskRow<'a> {
    broker: i32,
    name: &'a str,
    state: &'static str,
    /// The cause, and for how many ms the task has been failing.
    failure: Option<(&'a str, u64)>,
}

fn tasks(health: &ClusterHealth) -> impl Iterator<Item = TaskRow<'_>> {
    health.status.brokers.iter().flat_map(|status| {
        status.tasks.iter().map(|task| {
            let (state, failure) = match &task.state {
                TaskState::NotRun => ("not_run", None),
                TaskState::Working => ("working", None),
                TaskState::Failing {
                    cause, duration, ..
                } => (
                    "failing",
                    Some((cause.as_str(), duration.as_millis() as u64)),
                ),
                _ => ("unknown", None),
            };
            TaskRow {
                broker: status.broker.broker_id,
                name: &task.name,
                state,
                failure,
            }
        })
    })
}

fn task_value(task: TaskRow<'_>) -> Value {
    let (cause, failing_ms) = task.failure.unzip();
    json!({"broker": task.broker, "name": task.name, "state": task.state, "cause": cause, "failing_ms": failing_ms})
}

fn task_table(health: &ClusterHealth) -> String {
    let row = |task: TaskRow<'_>| {
        let (cause, lasts) = task
            .failure
            .map(|(cause, ms)| (cause.to_owned(), format!("{} s", ms / 1000)))
            .unwrap_or_default();
        vec![
            task.broker.to_string(),
            task.name.to_owned(),
            task.state.replace('_', " "),
            lasts,
            cause,
        ]
    };
    columns(
        &["BROKER", "TASK", "STATE", "FOR", "CAUSE"],
        &["FOR"],
        tasks(health).map(row).collect(),
    )
}

/// The JSON output of `cluster health`.
pub(crate) fn value(health: &ClusterHealth) -> Value {
    let status = &health.status;
    let found_problems: Vec<_> = health.problems.iter().map(|at| &at.text).collect();
    let warnings = warnings(health).into_iter();
    let warnings = warnings.map(|(broker, text)| json!({"broker": broker, "text": text}));
    let damaged = status.brokers.iter().flat_map(|one| &one.damaged_groups);
    let damaged: Vec<&String> = damaged.collect();
    json!({
        "healthy": found_problems.is_empty(),
        "status": verdict(health).0,
        "tasks": tasks(health).map(task_value).collect::<Vec<_>>(),
        "controller_id": status.cluster.controller_id,
        "leaderless": status.leaderless,
        "under_replicated": status.under_replicated,
        "rack_violations": status.rack_violations,
        "rack_loss_survivable": status.rack_loss_survivable,
        "damaged_groups": damaged,
        "producers_evicted": evicted_producers(status),
        "unconnected": status.unconnected,
        "problems": found_problems,
        "warnings": warnings.collect::<Vec<_>>(),
        "copy_progress": health.copy_progress().map(|at| json!({
            "done_bytes": at.done_bytes,
            "total_bytes": at.total_bytes,
            "remaining_ms": at.time_left.map(|left| left.as_millis() as u64),
        })),
        "answered_by": health.answered_by,
    })
}

pub(super) async fn run(args: &HealthArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let health = admin.cluster_health().await?;
    let (status, warnings, mut value) = (&health.status, warnings(&health), value(&health));
    // Only the controller knows the role, and reports its problems as warnings.
    let role = match status.cluster.controller_id {
        Some(_) => timeout(ROLE_TIMEOUT, admin.describe_role()).await.ok(),
        None => None,
    };
    let role = role.and_then(Result::ok).filter(|at| at.peer_url.is_some());
    if let Some(role) = &role {
        value["standby"] = standby::value(role);
    }
    print(args.common.output, &value, || {
        let survives = match status.rack_loss_survivable {
            true => "every partition keeps a majority",
            false => "some partitions lose their majority",
        };
        let seen_by = (health.answered_by).map_or("-".to_owned(), |id| format!("broker {id}"));
        let mut text = key_values(&[
            ("healthy", verdict(&health).1),
            ("loss of a rack", survives.to_owned()),
            ("as seen by", seen_by),
        ]);
        if let Some(role) = &role {
            text.push_str(&format!("  role: {}\n", standby::summary(role)));
        }
        for problem in &health.problems {
            text.push_str(&format!("  {}\n", problem.text));
        }
        if let Some(progress) = health.copy_progress() {
            text.push_str(&format!("  moves and repairs: {progress}\n"));
        }
        for (id, warning) in &warnings {
            text.push_str(&format!("  warning: broker {id}: {warning}\n"));
        }
        if args.tasks {
            text.push_str(&format!("\n{}", task_table(&health)));
        }
        text
    })?;
    if let Some(worst) = health.problems.first() {
        return Err(Failure::unhealthy(worst.text.clone()).next(worst.advice));
    }
    let failing = tasks(&health).find_map(|task| Some((task.broker, task.failure?.0.to_owned())));
    match warnings
        .first()
        .cloned()
        .or(failing)
        .filter(|_| args.strict)
    {
        Some((id, text)) => Err(Failure::unhealthy(format!("broker {id}: {text}"))
            .next("See `timberline cluster health --tasks`.")),
        None => Ok(()),
    }
}
