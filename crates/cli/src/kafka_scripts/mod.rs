//! Replacements for the scripts of Kafka that containers use for health checks, set-up and trials.
//! The binary acts as one of them if a link gives it that name. See `docs/migrating/kafka-image.md`.
//!
//! Options, results and the exit status 1 for a failure follow Kafka's, because callers depend on
//! them. Errors have Timberline's format, and APIs are listed without their names.
//!
//! Kafka's own scripts need a JVM, which takes seconds for each health check. Wrappers around the
//! `timberline` commands would need a gRPC address, which the callers do not know.

mod cluster;
mod configs;
mod consumer;
mod formatter;
mod groups;
mod member;
mod offsets;
mod producer;
mod properties;
mod reset;
mod routing;
mod topics;

use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use timberline_kafka::messages::api_versions;

use self::cluster::Cluster;
use crate::failure::Failure;
use crate::output::print_text;

/// How long Kafka's scripts wait for a broker.
const TIMEOUT: Duration = Duration::from_secs(60);
const UNSUPPORTED: &str = "This is Timberline's replacement for the script, with only the options that --help lists. For others, run the script from Kafka's own image.";

/// Timberline's replacements for Kafka's scripts.
#[derive(Debug, Parser)]
#[command(multicall = true, infer_long_args = true)]
enum Script {
    KafkaTopics(topics::TopicsArgs),
    KafkaConfigs(configs::ConfigsArgs),
    KafkaConsoleProducer(producer::ProducerArgs),
    KafkaConsoleConsumer(consumer::ConsumerArgs),
    KafkaConsumerGroups(groups::GroupsArgs),
    /// List the APIs that each broker supports.
    KafkaBrokerApiVersions(Bootstrap),
    /// Describe the cluster.
    #[command(subcommand)]
    KafkaCluster(ClusterCommand),
    /// Wait for a cluster.
    #[command(subcommand)]
    Cub(CubCommand),
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Print the cluster's ID.
    ClusterId(Bootstrap),
}

#[derive(Debug, Subcommand)]
enum CubCommand {
    /// Wait until a number of brokers are running.
    KafkaReady {
        brokers: usize,
        seconds: u32,
        #[arg(
            short,
            long,
            alias = "bootstrap_broker_list",
            value_name = "HOST:PORT,…"
        )]
        bootstrap_server: String,
    },
}

#[derive(Debug, Args)]
struct Bootstrap {
    /// Addresses of Kafka listeners that need neither TLS nor a login.
    #[arg(short, long, alias = "broker-list", value_name = "HOST:PORT,…")]
    bootstrap_server: String,
}

impl Bootstrap {
    async fn connect(&self) -> Result<Cluster, Failure> {
        Cluster::connect(&self.bootstrap_server, 1, TIMEOUT).await
    }
}

/// Runs the script that the binary's name selects. Returns `None` if it selects none.
pub(crate) fn run() -> Option<Result<(), Failure>> {
    let program = std::env::args_os().next()?;
    let name = Path::new(&program).file_stem()?.to_str()?;
    if !Script::has_subcommand(name) {
        return None;
    }
    Some(match Script::try_parse() {
        Ok(script) => crate::runtime::run(Box::pin(script.run())),
        Err(help) if !help.use_stderr() => print_text(&help.to_string()),
        Err(error) => {
            let text = error.to_string();
            Err(Failure::failed(text.trim_start_matches("error: ")).next(UNSUPPORTED))
        }
    })
}

impl Script {
    async fn run(self) -> Result<(), Failure> {
        let output = match self {
            Script::KafkaTopics(args) => topics::run(&args).await?,
            Script::KafkaConfigs(args) => configs::run(&args).await?,
            Script::KafkaConsoleProducer(args) => return Box::pin(producer::run(&args)).await,
            Script::KafkaConsoleConsumer(args) => return Box::pin(consumer::run(&args)).await,
            Script::KafkaConsumerGroups(args) => return Box::pin(groups::run(&args)).await,
            Script::KafkaBrokerApiVersions(bootstrap) => versions(&bootstrap).await?,
            Script::KafkaCluster(ClusterCommand::ClusterId(bootstrap)) => {
                let id = bootstrap.connect().await?.description.cluster_id;
                format!("Cluster ID: {id}\n")
            }
            Script::Cub(CubCommand::KafkaReady {
                brokers,
                seconds,
                bootstrap_server,
            }) => {
                let timeout = Duration::from_secs(seconds.into());
                Cluster::connect(&bootstrap_server, brokers, timeout).await?;
                String::new()
            }
        };
        print_text(&output)
    }
}

/// Asks each broker at its advertised address. One that fails is an error only if all do.
async fn versions(bootstrap: &Bootstrap) -> Result<String, Failure> {
    let (mut text, mut has_responded) = (String::new(), false);
    for broker in bootstrap.connect().await?.description.brokers {
        let address = cluster::address(&broker.host, broker.port);
        let (id, rack) = (broker.broker_id, broker.rack.as_deref().unwrap_or("null"));
        let _ = write!(
            text,
            "{address} (id: {id} rack: {rack} isFenced: false) -> "
        );
        let response = async {
            let mut connection = cluster::open(&address).await?;
            let request = api_versions::Request::default();
            connection.request(&request, 0..=0).await
        };
        let _ = match response.await {
            Ok(response) => {
                has_responded = true;
                let apis = response.api_keys.iter().map(|api| {
                    format!(
                        "\t{}: {} to {}",
                        api.api_key, api.min_version, api.max_version
                    )
                });
                writeln!(text, "(\n{}\n)", Vec::from_iter(apis).join(",\n"))
            }
            Err(error) => writeln!(text, "ERROR: {error}"),
        };
    }
    match has_responded {
        true => Ok(text),
        false => Err(Failure::failed(text).next("Check the advertised addresses.")),
    }
}
