//! `timberline cluster health`. Problems make a cluster unhealthy; warnings do not.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use timberline_client::ClusterHealth;
use timberline_client::v1::{ClusterInfoResponse, TaskState, TaskStatus};
use timberline_json as json;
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
fn evicted_producers(status: &ClusterInfoResponse) -> i32 {
    let brokers = status.brokers.iter();
    let evicted: i64 = brokers.map(|one| one.producers_forgotten).sum();
    i32::try_from(evicted).unwrap_or(i32::MAX)
}

/// Broker warnings and brokers unreachable from this client, by broker ID.
fn warnings(health: &ClusterHealth) -> Vec<(i32, String)> {
    let silent = health.status.cluster().brokers.iter().filter_map(|broker| {
        let (address, reason) = (&broker.address, cause_of(health.silent.get(&broker.broker_id)?));
        let text = format!("running, but unreachable at its advertised address {address}: this client cannot use the partitions that it leads ({reason})");
        Some((broker.broker_id, text))
    });
    let mut warnings: Vec<_> = silent.collect();
    for state in &health.status.brokers {
        let id = state.broker().broker_id;
        warnings.extend(state.warnings.iter().map(|text| (id, text.clone())));
    }
    warnings
}

/// The live brokers that have not reported their state.
fn unreported(health: &ClusterHealth) -> Vec<String> {
    let has_state = |id| (health.status.brokers.iter()).any(|state| state.broker().broker_id == id);
    let brokers = health.status.cluster().brokers.iter();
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

/// The background tasks, with their brokers.
fn tasks(health: &ClusterHealth) -> impl Iterator<Item = (i32, &TaskStatus)> {
    let brokers = health.status.brokers.iter();
    brokers.flat_map(|status| {
        status
            .tasks
            .iter()
            .map(|task| (status.broker().broker_id, task))
    })
}

fn task_table(health: &ClusterHealth) -> String {
    let row = |(broker, task): (i32, &TaskStatus)| {
        let (lasts, cause) = match task.state() {
            TaskState::Failing => (format!("{} s", task.failing_ms / 1000), task.cause.clone()),
            _ => Default::default(),
        };
        vec![
            broker.to_string(),
            task.name.clone(),
            task.state().as_str().replace('-', " "),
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
    let tasks =
        tasks(health).map(|(broker, task)| json::merged(json!({"broker": broker}), json::of(task)));
    let unconnected = status
        .unconnected
        .iter()
        .map(|pair| [pair.broker_id, pair.other_broker_id]);
    let damaged = status.brokers.iter().flat_map(|one| &one.damaged_groups);
    let damaged: Vec<&String> = damaged.collect();
    json!({
        "healthy": found_problems.is_empty(),
        "status": verdict(health).0,
        "tasks": Value::from_iter(tasks),
        "controller_id": status.cluster().controller_id,
        "leaderless": status.leaderless,
        "under_replicated": status.under_replicated,
        "rack_violations": status.rack_violations,
        "rack_loss_survivable": status.rack_loss_survivable,
        "damaged_groups": damaged,
        "producers_evicted": evicted_producers(status),
        "unconnected": Vec::from_iter(unconnected),
        "problems": found_problems,
        "warnings": warnings.collect::<Vec<_>>(),
        "copy_progress": status.copy_progress.as_ref().map(json::of),
        "answered_by": health.answered_by,
    })
}

pub(super) async fn run(args: &HealthArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let health = admin.cluster_health().await?;
    let (status, warnings, mut value) = (&health.status, warnings(&health), value(&health));
    // Only the controller knows the role, and reports its problems as warnings.
    let role = match status.cluster().controller_id {
        Some(_) => timeout(ROLE_TIMEOUT, admin.describe_role()).await.ok(),
        None => None,
    };
    let role = role
        .and_then(Result::ok)
        .filter(|at| !at.peer_url.is_empty());
    if let Some(role) = &role {
        value["standby"] = json::of(role);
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
    let failing = tasks(&health).find(|(_, task)| task.state() == TaskState::Failing);
    let failing = failing.map(|(broker, task)| (broker, task.cause.clone()));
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
