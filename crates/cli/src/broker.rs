//! `timberline broker`.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use timberline_client::Admin;
use timberline_client::v1::{CanStopResponse, Operation, PartitionAtRisk};
use timberline_json as json;

use crate::cluster::{BrokersArgs, brokers};
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::operation::{Wait, WaitArgs, show_operation, text};
use crate::output::{columns, print};
use crate::values::{count, parse_duration};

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
    /// Cancel an operation. Completed steps are not undone, but a topic gets its earlier replication
    /// factor back.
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
    /// Check that the other brokers can take its replicas now, without making changes.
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
            print(args.common.output, &json::of(&ended), || text(&ended))
        }
    }
}

async fn undrain(args: BrokerIdArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let broker = admin.undrain_broker(args.broker).await?;
    let value = json!({"id": args.broker, "state": broker.state().as_str()});
    print(args.common.output, &value, || {
        format!("broker {} is {}\n", args.broker, broker.state().as_str())
    })
}

async fn can_stop(args: CanStopArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let mut wait = Wait::new(if args.wait {
        args.wait_timeout
    } else {
        Duration::ZERO
    });
    let response = loop {
        // The check cannot succeed while the metadata group has no leader.
        let response = wait
            .poll(async || admin.can_stop(args.broker).await)
            .await?;
        if response.can_stop {
            break response;
        }
        let (cause, remedy) = obstacle(&admin, args.broker, &response).await;
        if wait.pause(format!("{cause}. {remedy}")).await.is_err() {
            break response;
        }
    };
    print(args.common.output, &json::of(&response), || {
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
    let (cause, remedy) = obstacle(&admin, args.broker, &response).await;
    Err(Failure::unhealthy(cause).next(remedy))
}

/// Why a broker cannot stop, and what to do about it.
async fn obstacle(admin: &Admin, broker: i32, response: &CanStopResponse) -> (String, String) {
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
    let mut cause = format!("without broker {broker} there is no majority in sync for {affected}");
    let mut remedy = "Wait until all brokers are online and in sync: `timberline cluster brokers`, `timberline partition list --unhealthy`.".to_owned();
    let partitions = response
        .at_risk
        .iter()
        .filter(|risk| !risk.topic.starts_with('('));
    // The smallest majority is the one that waiting is least likely to restore.
    if let Some(risk) = partitions.min_by_key(|risk| risk.needed) {
        cause += &format!(", such as {}/{}", risk.topic, risk.partition);
        let described = admin.describe_topic(&risk.topic).await;
        if described.is_ok_and(|described| described.topic().replication_factor < 3) {
            remedy = format!(
                "Waiting does not help a topic with fewer than three replicas. Run `timberline topic set-replication-factor {} 3 --wait`, or accept that it is unavailable during the restart.",
                risk.topic
            );
        }
    }
    (cause, remedy)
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
    let value = json::list(&all);
    print(args.common.output, &value, || {
        let row = |operation: &Operation| {
            vec![
                operation.operation_id.clone(),
                operation.kind().as_str().to_owned(),
                operation
                    .broker_id
                    .map_or("-".to_owned(), |id| id.to_string()),
                operation.state().as_str().to_owned(),
                format!("{}/{}", operation.done, operation.total),
                operation.message.clone(),
            ]
        };
        let headers = ["OPERATION", "KIND", "BROKER", "STATE", "DONE", "MESSAGE"];
        columns(&headers, &["BROKER", "DONE"], all.iter().map(row).collect())
    })
}
