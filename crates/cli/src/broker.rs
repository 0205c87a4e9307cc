//! `timberline broker`, and shared handling of long-running operations.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use timberline_client::{Admin, Operation, OperationState, PartitionAtRisk};

use crate::cluster::{BrokersArgs, brokers};
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{Format, columns, key_values, print};
use crate::values::{count, parse_duration};

/// Minimum interval between progress messages.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between polls of an operation's status.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Drain, reactivate and decommission brokers.
#[derive(Debug, Args)]
#[command(
    after_help = "Planned restart:\n  timberline broker can-stop 2 && timberline broker drain 2 --wait\n  …restart the broker…\n  timberline broker undrain 2\n\nPermanent removal:\n  timberline broker decommission 2 --wait          move its replicas to other brokers\n  timberline broker decommission 2 --remove        remove the broker; then stop it"
)]
pub(crate) struct BrokerArgs {
    #[command(subcommand)]
    command: BrokerCommand,
}

#[derive(Debug, Subcommand)]
enum BrokerCommand {
    /// List the brokers, as `timberline cluster brokers` does.
    List(BrokersArgs),
    /// Transfer leadership away from a broker. It keeps its replicas but receives no new ones.
    Drain(OperationArgs),
    /// Reactivate a drained or decommissioning broker.
    Undrain(BrokerIdArgs),
    CanStop(CanStopArgs),
    Decommission(DecommissionArgs),
    /// List running and recently finished operations.
    Operations(ListArgs),
    /// Cancel an operation. Completed steps are not undone.
    Cancel(CancelArgs),
}

#[derive(Debug, Args)]
struct BrokerIdArgs {
    /// The broker ID.
    #[arg(value_name = "BROKER")]
    broker: i32,
    #[command(flatten)]
    common: AdminArgs,
}

/// Check that all partitions and the metadata keep a majority if a broker stops (exit code 3 if
/// not).
#[derive(Debug, Args)]
struct CanStopArgs {
    /// The broker ID; defaults to the local broker's ID if set in the environment.
    #[arg(value_name = "BROKER", env = "TIMBERLINE_BROKER__ID")]
    broker: i32,
    /// Wait until the broker can be stopped safely.
    #[arg(long)]
    wait: bool,
    /// Maximum time to wait (exit code 3 if stopping is still unsafe).
    #[arg(long, default_value = "1h", value_parser = parse_duration, value_name = "TIME")]
    wait_timeout: Duration,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Debug, Args)]
struct OperationArgs {
    /// The broker ID.
    #[arg(value_name = "BROKER")]
    broker: i32,
    #[command(flatten)]
    waiting: WaitArgs,
    #[command(flatten)]
    common: AdminArgs,
}

/// Move all replicas off a broker and remove it from the cluster.
#[derive(Debug, Args)]
struct DecommissionArgs {
    /// The broker ID.
    #[arg(value_name = "BROKER")]
    broker: i32,
    /// Validate without making changes.
    #[arg(long)]
    dry_run: bool,
    /// Remove the broker from the cluster. It must have no replicas left.
    #[arg(long, conflicts_with = "dry_run")]
    remove: bool,
    #[command(flatten)]
    waiting: WaitArgs,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Debug, Args)]
struct ListArgs {
    /// List only running operations.
    #[arg(long)]
    running: bool,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Debug, Args)]
struct CancelArgs {
    /// The operation ID.
    operation: String,
    #[command(flatten)]
    common: AdminArgs,
}

/// Options for waiting until an operation finishes.
#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// Wait until the operation finishes.
    #[arg(long)]
    wait: bool,
    /// Maximum time to wait (exit code 4 on timeout).
    #[arg(long, default_value = "1h", value_parser = parse_duration, value_name = "TIME")]
    wait_timeout: Duration,
}

impl WaitArgs {
    pub(crate) fn is_wanted(&self) -> bool {
        self.wait
    }

    /// Sleeps until the next check. Returns false if the wait that has `begun` has timed out.
    pub(crate) async fn pause(&self, begun: Instant) -> bool {
        let has_time = begun.elapsed() <= self.wait_timeout;
        if has_time {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        has_time
    }

    /// Returns the operation's final state, or its current state without `--wait`.
    pub(crate) async fn wait(
        &self,
        admin: &Admin,
        mut operation: Operation,
    ) -> Result<Operation, Failure> {
        let begun = Instant::now();
        let (mut reported, mut report_at) = (String::new(), begun);
        while self.wait && operation.state == OperationState::Running {
            if !operation.message.is_empty()
                && operation.message != reported
                && Instant::now() >= report_at
            {
                report_at = Instant::now() + REPORT_INTERVAL;
                reported.clone_from(&operation.message);
                eprintln!("waiting: {reported}");
            }
            if !self.pause(begun).await {
                return Err(Failure::timed_out(format!(
                    "{} of {} are done after {:?}; the operation is still running",
                    operation.done, operation.total, self.wait_timeout
                ))
                .next("Check its progress with `timberline broker operations`."));
            }
            operation = admin.operation(&operation.operation_id).await?;
        }
        Ok(operation)
    }
}

pub(crate) async fn run(args: BrokerArgs) -> Result<(), Failure> {
    match args.command {
        BrokerCommand::List(args) => brokers(&args.common).await,
        BrokerCommand::Drain(args) => {
            let admin = args.common.admin().await?;
            let begun = admin.drain_broker(args.broker).await?;
            show_operation(&admin, Some(begun), &args.waiting, args.common.output).await
        }
        BrokerCommand::Undrain(args) => undrain(args).await,
        BrokerCommand::CanStop(args) => can_stop(args).await,
        BrokerCommand::Decommission(args) => decommission(args).await,
        BrokerCommand::Operations(args) => operations(args).await,
        BrokerCommand::Cancel(args) => {
            let admin = args.common.admin().await?;
            let ended = admin.cancel_operation(&args.operation).await?;
            print(args.common.output, &operation_value(&ended), || {
                text(&ended)
            })
        }
    }
}

pub(crate) fn operation_value(operation: &Operation) -> Value {
    json!({
        "id": operation.operation_id,
        "kind": operation.kind.as_str(),
        "state": operation.state.as_str(),
        "broker": operation.broker_id,
        "topic_id": operation.partition.map(|(topic, _)| topic.to_string()),
        "partition": operation.partition.map(|(_, partition)| partition),
        "done": operation.done,
        "total": operation.total,
        "started_at_ms": operation.started_at_ms,
        "ended_at_ms": operation.ended_at_ms,
        "message": operation.message,
    })
}

fn text(operation: &Operation) -> String {
    key_values(&[
        ("operation", operation.operation_id.clone()),
        ("kind", operation.kind.as_str().to_owned()),
        ("state", operation.state.as_str().to_owned()),
        ("done", format!("{} of {}", operation.done, operation.total)),
        ("message", operation.message.clone()),
    ])
}

/// Prints an operation, after waiting for it if requested. `None` indicates a dry run.
pub(crate) async fn show_operation(
    admin: &Admin,
    begun: Option<Operation>,
    waiting: &WaitArgs,
    output: Format,
) -> Result<(), Failure> {
    let Some(begun) = begun else {
        return print(output, &json!({"operation": null}), || {
            "validation succeeded; nothing was changed\n".to_owned()
        });
    };
    let operation = waiting.wait(admin, begun).await?;
    print(output, &operation_value(&operation), || text(&operation))?;
    match operation.state {
        OperationState::Failed | OperationState::Cancelled | OperationState::Superseded => {
            Err(Failure::failed(format!(
                "the operation is {}: {}",
                operation.state.as_str(),
                operation.message
            )))
        }
        _ => Ok(()),
    }
}

async fn undrain(args: BrokerIdArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let broker = admin.undrain_broker(args.broker).await?;
    let value = json!({"id": args.broker, "state": broker.state.as_str()});
    print(args.common.output, &value, || {
        format!("broker {} is {}\n", args.broker, broker.state.as_str())
    })
}

async fn can_stop(args: CanStopArgs) -> Result<(), Failure> {
    let begun = Instant::now();
    let admin = args.common.admin().await?;
    let response = loop {
        let response = admin.can_stop(args.broker).await;
        let waits = args.wait && begun.elapsed() < args.wait_timeout;
        match response {
            Ok(response) if response.can_stop || !waits => break response,
            // The check cannot succeed while the metadata group has no leader.
            Err(error) if !waits || !error.is_retriable() => return Err(error.into()),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    let at_risk = |risk: &PartitionAtRisk| {
        json!({
            "topic": risk.topic,
            "partition": risk.partition,
            "left": risk.left,
            "needed": risk.needed,
        })
    };
    let value = json!({
        "can_stop": response.can_stop,
        "at_risk_count": response.at_risk_count,
        "at_risk": response.at_risk.iter().map(at_risk).collect::<Vec<_>>(),
    });
    print(args.common.output, &value, || {
        if response.can_stop {
            return format!("broker {} can stop\n", args.broker);
        }
        let row = |risk: &PartitionAtRisk| {
            vec![
                risk.topic.clone(),
                risk.partition.to_string(),
                risk.left.to_string(),
                risk.needed.to_string(),
            ]
        };
        let headers = ["TOPIC", "PARTITION", "LEFT", "NEEDED"];
        columns(
            &headers,
            &headers[1..],
            response.at_risk.iter().map(row).collect(),
        )
    })?;
    if response.can_stop {
        return Ok(());
    }
    // Report the metadata group separately from topic partitions.
    let metadata = response
        .at_risk
        .iter()
        .filter(|risk| risk.topic.starts_with('('));
    let metadata = metadata.count() as i32;
    let partitions = count(response.at_risk_count - metadata, "partition");
    let affected = match (metadata, response.at_risk_count - metadata) {
        (0, _) => partitions,
        (_, 0) => "the cluster's metadata".to_owned(),
        _ => format!("the cluster's metadata and {partitions}"),
    };
    Err(Failure::unhealthy(format!(
        "without broker {} there is no majority in sync for {affected}",
        args.broker
    ))
    .next("Wait until all brokers are online and in sync: `timberline cluster brokers`, `timberline partition list --unhealthy`."))
}

async fn decommission(args: DecommissionArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    if args.remove {
        admin.remove_broker(args.broker).await?;
        let value = json!({"id": args.broker, "removed": true});
        return print(args.common.output, &value, || {
            format!(
                "broker {} was removed from the cluster; stop its process\n",
                args.broker
            )
        });
    }
    let begun = admin.decommission_broker(args.broker, args.dry_run).await?;
    show_operation(&admin, begun, &args.waiting, args.common.output).await
}

async fn operations(args: ListArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let all = admin.list_operations(!args.running).await?;
    let value = all.iter().map(operation_value).collect();
    print(args.common.output, &value, || {
        let row = |operation: &Operation| {
            vec![
                operation.operation_id.clone(),
                operation.kind.as_str().to_owned(),
                operation
                    .broker_id
                    .map_or("-".to_owned(), |id| id.to_string()),
                operation.state.as_str().to_owned(),
                format!("{}/{}", operation.done, operation.total),
                operation.message.clone(),
            ]
        };
        let headers = ["OPERATION", "KIND", "BROKER", "STATE", "DONE", "MESSAGE"];
        columns(&headers, &["BROKER", "DONE"], all.iter().map(row).collect())
    })
}

#[cfg(test)]
mod tests {
    use timberline_client::OperationKind;

    use super::*;

    #[test]
    fn an_operation_in_json() {
        let operation = Operation {
            kind: OperationKind::Drain,
            state: OperationState::Running,
            broker_id: Some(2),
            total: 7,
            ..Operation::default()
        };
        let value = operation_value(&operation);
        assert_eq!(value["kind"], "drain");
        assert_eq!(value["state"], "running");
        assert_eq!((&value["done"], &value["total"]), (&0.into(), &7.into()));
        assert_eq!(value["ended_at_ms"], Value::Null);
    }
}
