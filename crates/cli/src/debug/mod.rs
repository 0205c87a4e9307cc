//! `timberline debug bundle`: collects diagnostics in one file.
//!
//! `archive` writes the size-limited file, `broker` queries one broker, and `http` sends the
//! requests. Collection failures are recorded in the manifest and are not fatal, because bundles
//! are taken from unhealthy clusters.

mod archive;
mod broker;
mod http;
mod local;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use timberline_client::{Admin, BrokerInfo, Client};

use crate::connect::ClientArgs;
use crate::failure::Failure;
use crate::output::print_text;
use crate::values::{count, parse_duration, show_size};
use crate::{cluster, group, partition};

use archive::Archive;

/// Maximum number of groups described individually.
const GROUPS_MAX: usize = 1000;

/// Collect diagnostic information.
#[derive(Debug, Args)]
pub(crate) struct DebugArgs {
    #[command(subcommand)]
    command: DebugCommand,
}

#[derive(Debug, Subcommand)]
enum DebugCommand {
    Bundle(BundleArgs),
}

/// Write cluster and broker diagnostics to a .tar.gz file.
///
/// Includes brokers, racks, health, partitions, groups and operations, plus each broker's version,
/// configuration, metrics, probes, recent log lines and view of the cluster. Excludes record keys,
/// record values and configuration secrets. Unresponsive brokers are listed in manifest.json.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline debug bundle --output bundle.tar.gz\n  timberline debug bundle --output bundle.tar.gz --bootstrap broker1:7071 --timeout 30s\n  timberline debug bundle --output bundle.tar.gz --data-dir /var/lib/timberline\n\nThe bundle contains topic, group, client and host names. Review it before sharing it."
)]
struct BundleArgs {
    /// The output file, which must not already exist.
    #[arg(long, value_name = "FILE.tar.gz")]
    output: PathBuf,
    /// Total timeout for the requests to each broker.
    #[arg(long, default_value = "10s", value_parser = parse_duration, value_name = "TIME")]
    timeout: Duration,
    /// Also list and verify the files in a stopped broker's data directory.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn run(args: DebugArgs) -> Result<(), Failure> {
    let DebugCommand::Bundle(args) = args.command;
    let mut archive = Archive::create(&args.output)?;
    let brokers = match reach(&args, &mut archive).await {
        Some(client) => collect_all(&args, &client, &mut archive).await?,
        None if args.data_dir.is_some() => Vec::new(),
        // Nothing can be collected, so return the usual connection error.
        None => {
            let error = Client::connect(args.client.options()?).await.err();
            return Err(error.map_or_else(intermittent_failure, Failure::from));
        }
    };
    if let Some(dir) = args.data_dir.clone() {
        archive = local::add(archive, dir).await?;
    }
    let manifest = json!({
        "tool": format!("timberline {}", timberline_broker::version::current()),
        "bootstrap": args.client.bootstrap,
        "brokers": brokers,
    });
    let made = archive.finish(manifest)?;
    let mut text = format!(
        "wrote {}: {}, {}\n",
        args.output.display(),
        count(made.files, "file"),
        show_size(made.bytes as i64)
    );
    for note in &made.notes {
        text.push_str(&format!("  not included: {note}\n"));
    }
    print_text(&text)
}

/// The error for a cluster that responded only to the second connection attempt.
fn intermittent_failure() -> Failure {
    Failure::failed("the cluster responded only intermittently: try again")
}

async fn reach(args: &BundleArgs, archive: &mut Archive) -> Option<Client> {
    let options = args.client.options().ok()?.request_timeout(args.timeout);
    match tokio::time::timeout(args.timeout, Client::connect(options)).await {
        Ok(Ok(client)) => Some(client),
        Ok(Err(_)) => {
            archive.note("cluster", "no broker responded");
            None
        }
        Err(_) => {
            archive.note(
                "cluster",
                format!("no broker responded within {:?}", args.timeout),
            );
            None
        }
    }
}

/// Queries the cluster and all brokers concurrently. Returns the manifest's broker list.
async fn collect_all(
    args: &BundleArgs,
    client: &Client,
    archive: &mut Archive,
) -> Result<Vec<Value>, Failure> {
    let known = client.cluster().await;
    let brokers = match known {
        Ok(cluster) => cluster.brokers,
        Err(error) => {
            archive.note("cluster", error);
            Vec::new()
        }
    };
    let requests = brokers.iter().cloned().map(|broker| {
        let (client, timeout) = (args.client.clone(), args.timeout);
        tokio::spawn(async move { broker::collect_files(&client, &broker, timeout).await })
    });
    let requests: Vec<_> = requests.collect();
    collect_cluster(&client.admin(), args.timeout, archive).await?;
    let mut responses = Vec::new();
    for (broker, requests) in brokers.iter().zip(requests) {
        let found = requests
            .await
            .map_err(|error| Failure::failed(format!("querying a broker: {error}")))?;
        let dir = format!("brokers/{}", broker.broker_id);
        for (name, bytes) in &found.files {
            archive.add(&format!("{dir}/{name}"), bytes)?;
        }
        for (name, reason) in &found.missing {
            archive.note(&format!("{dir}/{name}"), reason);
        }
        responses.push(manifest_entry(broker, found.missing.is_empty()));
    }
    Ok(responses)
}

fn manifest_entry(broker: &BrokerInfo, complete: bool) -> Value {
    json!({
        "id": broker.broker_id,
        "rack": broker.rack,
        "grpc": broker.address,
        "http": broker.http_address,
        "version": broker.version,
        "live": broker.live,
        "complete": complete,
    })
}

/// Collects cluster-wide state from one broker.
async fn collect_cluster(
    admin: &Admin,
    timeout: Duration,
    archive: &mut Archive,
) -> Result<(), Failure> {
    match admin.cluster_health().await {
        Ok(health) => {
            let status = &health.status;
            archive.add_json("cluster/info.json", &timberline_json::cluster(status))?;
            archive.add_json("cluster/health.json", &cluster::health::value(&health))?;
            archive.add_json("cluster/racks.json", &cluster::racks_value(&health))?;
        }
        Err(error) => archive.note("cluster/info.json", error),
    }
    match admin.list_topics(true).await {
        Ok(topics) => {
            let pairs = topics.iter();
            let pairs = pairs.flat_map(|topic| {
                topic
                    .partitions
                    .iter()
                    .map(|partition| (&topic.name, partition))
            });
            let value: Value = pairs
                .map(|(topic, partition)| partition::value(topic, partition))
                .collect();
            archive.add_json("cluster/partitions.json", &value)?;
        }
        Err(error) => archive.note("cluster/partitions.json", error),
    }
    match admin.list_operations(true).await {
        Ok(all) => {
            let value: Value = timberline_json::list(&all);
            archive.add_json("cluster/operations.json", &value)?;
        }
        Err(error) => archive.note("cluster/operations.json", error),
    }
    groups(admin, timeout, archive).await
}

async fn groups(admin: &Admin, timeout: Duration, archive: &mut Archive) -> Result<(), Failure> {
    let begun = Instant::now();
    let file = "cluster/groups.json";
    let listed = match admin.list_groups("").await {
        Ok(listed) => listed,
        Err(error) => {
            archive.note(file, error);
            return Ok(());
        }
    };
    for error in &listed.errors {
        archive.note(
            file,
            format!("listing a coordinator's groups: {}", error.message),
        );
    }
    let mut described = Vec::new();
    for (at, summary) in listed.groups.iter().enumerate() {
        if at == GROUPS_MAX || begun.elapsed() > timeout {
            let left_out = listed.groups.len() - at;
            archive.note(
                file,
                format!("{left_out} of {} groups", listed.groups.len()),
            );
            break;
        }
        match group::lag::describe(admin, &summary.group_id).await {
            Ok(group) => described.push(timberline_json::of(&group)),
            Err(error) => archive.note(file, format!("group {}: {error}", summary.group_id)),
        }
    }
    archive.add_json(file, &Value::Array(described))
}
