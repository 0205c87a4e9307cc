//! `timberline cluster health`. Problems make a cluster unhealthy; warnings do not.

use clap::Args;
use serde_json::{Value, json};
use timberline_client::{BrokerStatus, ClusterHealth, ClusterStatus};

use crate::connect::AdminArgs;
use crate::failure::{Failure, cause_of};
use crate::output::{key_values, print};
use crate::values::count;

/// Check the health of leaders, replicas and rack placement (exit code 3 if unhealthy).
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline cluster health\n  timberline cluster health -o json"
)]
pub(super) struct HealthArgs {
    #[command(flatten)]
    common: AdminArgs,
}

/// Maximum number of damaged groups listed by name.
const LISTED_GROUPS_MAX: usize = 5;
/// A disk with less free space than this counts as full.
const FULL_BELOW_BYTES: i64 = 1 << 20;

fn is_full(state: &BrokerStatus) -> bool {
    state.disk_total_bytes > 0 && state.disk_free_bytes < FULL_BELOW_BYTES
}

/// Returns the count and IDs of the matching brokers.
fn matching_brokers(
    status: &ClusterStatus,
    is_so: impl Fn(&BrokerStatus) -> bool,
) -> (i32, String) {
    let brokers = status.brokers.iter().filter(|state| is_so(state));
    let ids: Vec<String> = brokers
        .map(|state| state.broker.broker_id.to_string())
        .collect();
    (ids.len() as i32, ids.join(", "))
}

/// Returns the number of groups awaiting repair and the first few names.
fn damaged_groups(status: &ClusterStatus) -> (i32, String) {
    let groups = status.brokers.iter().flat_map(|one| &one.damaged_groups);
    let mut groups: Vec<&str> = groups.map(String::as_str).collect();
    groups.sort_unstable();
    let mut names = groups
        .iter()
        .take(LISTED_GROUPS_MAX)
        .copied()
        .collect::<Vec<_>>()
        .join(", ");
    if groups.len() > LISTED_GROUPS_MAX {
        names.push_str(", …");
    }
    (groups.len() as i32, names)
}

/// Counts producers recently evicted because a partition reached its producer limit.
fn evicted_producers(status: &ClusterStatus) -> i32 {
    let brokers = status.brokers.iter();
    let forgotten: i64 = brokers.map(|one| one.producers_forgotten).sum();
    i32::try_from(forgotten).unwrap_or(i32::MAX)
}

/// Describes the cluster's problems, most severe first.
fn problems(health: &ClusterHealth) -> Vec<String> {
    let status = &health.status;
    let mut found_problems = Vec::new();
    let mut add = |number: i32, one: &str, description: &str| {
        if number > 0 {
            found_problems.push(format!("{} {description}", count(number, one)));
        }
    };
    let brokers = || status.cluster.brokers.iter();
    add(
        i32::from(status.cluster.controller_id.is_none()),
        "metadata group",
        "without a leader",
    );
    add(status.leaderless, "partition", "without a leader");
    let dead = brokers().filter(|broker| !broker.live).count();
    add(dead as i32, "broker", "not connected");
    let pairs = status.unconnected.iter();
    let pairs: Vec<String> = pairs
        .map(|(one, other)| format!("{one} and {other}"))
        .collect();
    let description = format!(
        "of brokers that cannot reach each other: {}",
        pairs.join(", ")
    );
    add(pairs.len() as i32, "pair", &description);
    let (readonly, ids) = matching_brokers(status, |state| !state.writable);
    let description = format!(
        "unable to write until a restart: {ids}; partitions still led there reject records"
    );
    add(readonly, "broker", &description);
    // No broker is ready without a controller.
    if status.cluster.controller_id.is_some() {
        for (id, reason) in &health.not_ready {
            add(1, "broker", &format!("not ready: {id}: {reason}"));
        }
    }
    let (full, ids) = matching_brokers(status, |state| state.writable && is_full(state));
    let description =
        format!("with a full disk, rejecting new records until space is freed: {ids}");
    add(full, "broker", &description);
    add(
        status
            .brokers
            .iter()
            .map(|one| one.damaged_partitions)
            .sum(),
        "replica",
        "with damaged or missing records",
    );
    let unreadable = status.brokers.iter();
    let unreadable: Vec<i32> = unreadable
        .flat_map(|one| one.unreadable_group_partitions.iter().copied())
        .collect();
    let description =
        "of the internal groups topic that cannot be read: the affected groups have no coordinator";
    add(unreadable.len() as i32, "partition", description);
    let (groups, names) = damaged_groups(status);
    let description = format!("damaged and waiting for a repair: {names}");
    add(groups, "consumer group", &description);
    add(
        evicted_producers(status),
        "producer",
        "evicted before `log.producer_expiry`: their retried batches will be duplicated",
    );
    add(
        status.under_replicated,
        "partition",
        "with replicas that are not in sync",
    );
    add(
        status.rack_violations,
        "partition",
        "whose spread over racks could be better",
    );
    add(
        status.clocks_off.len() as i32,
        "broker",
        "whose clock is wrong",
    );
    found_problems
}

/// Broker warnings and brokers unreachable from this client, by broker ID.
fn warnings(health: &ClusterHealth) -> Vec<(i32, String)> {
    let silent = health.status.cluster.brokers.iter().filter_map(|broker| {
        let (address, reason) = (&broker.address, cause_of(health.silent.get(&broker.broker_id)?));
        let text = format!("running, but unreachable at its advertised address {address}: this client cannot use the partitions that it leads ({reason})");
        Some((broker.broker_id, text))
    });
    let mut warnings: Vec<_> = silent.collect();
    for (id, texts) in &health.warnings {
        warnings.extend(texts.iter().map(|text| (*id, text.clone())));
    }
    warnings
}

/// The JSON output of `cluster health`.
pub(crate) fn value(health: &ClusterHealth) -> Value {
    let status = &health.status;
    let found_problems = problems(health);
    let warnings = warnings(health).into_iter();
    let warnings = warnings.map(|(broker, text)| json!({"broker": broker, "text": text}));
    let damaged = status.brokers.iter().flat_map(|one| &one.damaged_groups);
    let damaged: Vec<&String> = damaged.collect();
    json!({
        "healthy": found_problems.is_empty(),
        "controller_id": status.cluster.controller_id,
        "leaderless": status.leaderless,
        "under_replicated": status.under_replicated,
        "rack_violations": status.rack_violations,
        "rack_loss_survivable": status.rack_loss_survivable,
        "damaged_groups": damaged,
        "producers_evicted": evicted_producers(status),
        "producers_forgotten": evicted_producers(status),
        "unconnected": status.unconnected,
        "problems": found_problems,
        "troubles": found_problems,
        "warnings": warnings.collect::<Vec<_>>(),
        "answered_by": health.answered_by,
    })
}

pub(super) async fn run(args: &HealthArgs) -> Result<(), Failure> {
    let health = args.common.admin().await?.cluster_health().await?;
    let status = &health.status;
    let found_problems = problems(&health);
    print(args.common.output, &value(&health), || {
        let survives = match status.rack_loss_survivable {
            true => "every partition keeps a majority",
            false => "some partitions lose their majority",
        };
        let answered_by = health.answered_by;
        let mut text = key_values(&[
            (
                "healthy",
                if found_problems.is_empty() {
                    "yes"
                } else {
                    "NO"
                }
                .to_owned(),
            ),
            ("loss of a rack", survives.to_owned()),
            (
                "as seen by",
                answered_by.map_or("-".to_owned(), |id| format!("broker {id}")),
            ),
        ]);
        for problem in &found_problems {
            text.push_str(&format!("  {problem}\n"));
        }
        for (id, warning) in warnings(&health) {
            text.push_str(&format!("  warning: broker {id}: {warning}\n"));
        }
        text
    })?;
    match found_problems.first() {
        None => Ok(()),
        Some(worst) => {
            // A broken link also causes lagging replicas, so treat it as the only problem.
            let is_alone = found_problems.len() == 1 || !status.unconnected.is_empty();
            let is_damaged = status.brokers.iter().any(|one| one.damaged_partitions > 0);
            Err(Failure::unhealthy(worst.clone()).next(match is_alone {
                true if !status.clocks_off.is_empty() => "See `timberline explain ClockOff`.",
                true if is_damaged => "See `timberline explain Damaged`.",
                true if damaged_groups(status).0 > 0 => {
                    "See `timberline explain GroupsDamaged`."
                }
                true if evicted_producers(status) > 0 => {
                    "Spread producers over more partitions, reuse them for longer, or shorten `log.producer_expiry`."
                }
                true if !status.unconnected.is_empty() => {
                    "The cluster remains available through the other brokers. Check the network between these two."
                }
                true if status.brokers.iter().any(is_full) => {
                    "See `timberline explain DiskFillsSoon`."
                }
                _ if status.cluster.controller_id.is_none() => {
                    "See `timberline cluster brokers` for offline brokers, and `timberline explain NoController`."
                }
                true if !health.not_ready.is_empty() => "Check that broker's log.",
                _ => "See `timberline partition list --unhealthy` and `timberline cluster brokers`.",
            }))
        }
    }
}
