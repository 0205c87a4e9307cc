//! `timberline cluster`: who is in it, and whether all is well.

mod level;

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use timberline_client::{BrokerInfo, BrokerState, BrokerStatus, ClusterStatus};

use crate::connect::{AdminArgs, ClientArgs};
use crate::failure::Failure;
use crate::last_resort;
use crate::output::{Format, columns, facts, print};
use crate::values::{count, show_size};

/// Look at the cluster.
#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    Info(InfoArgs),
    Health(HealthArgs),
    Brokers(BrokersArgs),
    Racks(RacksArgs),
    Level(level::LevelArgs),
    ForceRecover(last_resort::ClusterArgs),
}

/// Whether all is well: leaders, replicas, racks; exit code 3 if not.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline cluster health\n  timberline cluster health -o json"
)]
struct HealthArgs {
    #[command(flatten)]
    common: AdminArgs,
}

/// The brokers, what they are for, and what they hold.
#[derive(Debug, Args)]
pub(crate) struct BrokersArgs {
    #[command(flatten)]
    pub(crate) common: AdminArgs,
}

/// The racks, their brokers, and whether the loss of one would leave every partition a majority.
#[derive(Debug, Args)]
struct RacksArgs {
    #[command(flatten)]
    common: AdminArgs,
}

/// Who is in the cluster and how its brokers are; exit code 3 when one can't write.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline cluster info\n  timberline cluster info -o json --bootstrap broker1:7071"
)]
struct InfoArgs {
    /// How it is printed.
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn run(args: ClusterArgs) -> Result<(), Failure> {
    match args.command {
        ClusterCommand::Info(args) => info(args).await,
        ClusterCommand::Health(args) => health(&args.common).await,
        ClusterCommand::Brokers(args) => brokers(&args.common).await,
        ClusterCommand::Racks(args) => racks(&args.common).await,
        ClusterCommand::Level(args) => level::run(args).await,
        ClusterCommand::ForceRecover(args) => last_resort::cluster(&args),
    }
}

async fn info(args: InfoArgs) -> Result<(), Failure> {
    let client = args.client.connect().await?;
    let status = client.admin().cluster_info().await?;
    print(args.output, &info_value(&status), || table(&status))?;
    let sick: Vec<_> = status
        .brokers
        .iter()
        .filter(|broker| !broker.writable)
        .collect();
    match sick.first() {
        None => Ok(()),
        Some(broker) => Err(Failure::unhealthy(format!(
            "broker {} refuses writes until a restart",
            broker.broker.broker_id
        ))
        .next("Look into its log for the failed sync, check the disk, then restart it.")
        .reason(timberline_client::Reason::StoragePoisoned.as_str())),
    }
}

/// Damaged groups that are named in a line.
const GROUPS_SHOWN: usize = 5;
/// With less than this free a broker's disk is full.
const FULL_BELOW_BYTES: i64 = 1 << 20;

fn is_full(state: &BrokerStatus) -> bool {
    state.disk_total_bytes > 0 && state.disk_free_bytes < FULL_BELOW_BYTES
}

/// How many brokers are so, and their ids.
fn which(status: &ClusterStatus, is_so: impl Fn(&BrokerStatus) -> bool) -> (i32, String) {
    let brokers = status.brokers.iter().filter(|state| is_so(state));
    let ids: Vec<String> = brokers
        .map(|state| state.broker.broker_id.to_string())
        .collect();
    (ids.len() as i32, ids.join(", "))
}

/// How many groups wait for a repair, and the first of them.
fn damaged_groups(status: &ClusterStatus) -> (i32, String) {
    let groups = status.brokers.iter().flat_map(|one| &one.damaged_groups);
    let mut groups: Vec<&str> = groups.map(String::as_str).collect();
    groups.sort_unstable();
    let mut names = groups
        .iter()
        .take(GROUPS_SHOWN)
        .copied()
        .collect::<Vec<_>>()
        .join(", ");
    if groups.len() > GROUPS_SHOWN {
        names.push_str(", …");
    }
    (groups.len() as i32, names)
}

/// Producers that were forgotten lately because a partition remembers no more.
fn forgotten_producers(status: &ClusterStatus) -> i32 {
    let brokers = status.brokers.iter();
    let forgotten: i64 = brokers.map(|one| one.producers_forgotten).sum();
    i32::try_from(forgotten).unwrap_or(i32::MAX)
}

/// What is wrong, in words, the worst first.
fn troubles(status: &ClusterStatus) -> Vec<String> {
    let mut troubles = Vec::new();
    let mut add = |number: i32, one: &str, what: &str| {
        if number > 0 {
            troubles.push(format!("{} {what}", count(number, one)));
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
    let what = format!(
        "of brokers that can't reach each other: {}",
        pairs.join(", ")
    );
    add(pairs.len() as i32, "pair", &what);
    let (readonly, ids) = which(status, |state| !state.writable);
    let what = format!("without writes until a restart: {ids}");
    add(readonly, "broker", &what);
    let (full, ids) = which(status, is_full);
    let what = format!("with a full disk, which refuse new records until there is space: {ids}");
    add(full, "broker", &what);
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
    let what = "of the groups' topic that can't be read: their groups have no coordinator";
    add(unreadable.len() as i32, "partition", what);
    let (groups, names) = damaged_groups(status);
    let what = format!("damaged and waiting for a repair: {names}");
    add(groups, "consumer group", &what);
    add(
        forgotten_producers(status),
        "producer",
        "forgotten before `log.producer_expiry`: a batch that one of them repeats is written again",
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
    troubles
}

/// `cluster health`.
pub(crate) fn health_value(status: &ClusterStatus) -> Value {
    let troubles = troubles(status);
    let damaged = status.brokers.iter().flat_map(|one| &one.damaged_groups);
    let damaged: Vec<&String> = damaged.collect();
    json!({
        "healthy": troubles.is_empty(),
        "controller_id": status.cluster.controller_id,
        "leaderless": status.leaderless,
        "under_replicated": status.under_replicated,
        "rack_violations": status.rack_violations,
        "rack_loss_survivable": status.rack_loss_survivable,
        "damaged_groups": damaged,
        "producers_forgotten": forgotten_producers(status),
        "unconnected": status.unconnected,
        "troubles": troubles,
    })
}

async fn health(common: &AdminArgs) -> Result<(), Failure> {
    let status = common.admin().await?.cluster_info().await?;
    let troubles = troubles(&status);
    print(common.output, &health_value(&status), || {
        let survives = match status.rack_loss_survivable {
            true => "every partition keeps a majority",
            false => "some partitions lose their majority",
        };
        let head = facts(&[
            (
                "healthy",
                if troubles.is_empty() { "yes" } else { "NO" }.to_owned(),
            ),
            ("loss of a rack", survives.to_owned()),
        ]);
        troubles
            .iter()
            .fold(head, |text, trouble| format!("{text}  {trouble}\n"))
    })?;
    match troubles.first() {
        None => Ok(()),
        Some(worst) => {
            // What is cut off falls behind.
            let is_alone = troubles.len() == 1 || !status.unconnected.is_empty();
            let is_damaged = status.brokers.iter().any(|one| one.damaged_partitions > 0);
            Err(Failure::unhealthy(worst.clone()).next(match is_alone {
                true if !status.clocks_off.is_empty() => "See `timberline explain ClockOff`.",
                true if is_damaged => "See `timberline explain Damaged`.",
                true if damaged_groups(&status).0 > 0 => {
                    "See `timberline explain GroupsDamaged`."
                }
                true if forgotten_producers(&status) > 0 => {
                    "Spread them over more partitions, let each live longer, or shorten `log.producer_expiry`."
                }
                true if !status.unconnected.is_empty() => {
                    "Everything goes on through the others. Look at the network between the two."
                }
                true if status.brokers.iter().any(is_full) => {
                    "See `timberline explain DiskFillsSoon`."
                }
                _ if status.cluster.controller_id.is_none() => {
                    "See `timberline cluster brokers` for those that are missing, and `timberline explain NoController`."
                }
                _ => "See `timberline partition list --troubled` and `timberline cluster brokers`.",
            }))
        }
    }
}

pub(crate) async fn brokers(common: &AdminArgs) -> Result<(), Failure> {
    let client = common.client.connect().await?;
    let cluster = client.cluster().await?;
    // Without a controller nobody can say for certain who leads; who is missing is known all the same.
    let topics = match cluster.controller_id {
        Some(_) => Some(client.admin().list_topics(true).await?),
        None => None,
    };
    let leads = |id: i32| {
        let partitions = topics.as_ref()?.iter().flat_map(|topic| &topic.partitions);
        Some(partitions.filter(|info| info.leader_id == Some(id)).count())
    };
    let value = cluster.brokers.iter().map(|broker| {
        json!({
            "id": broker.broker_id,
            "rack": broker.rack,
            "state": broker.state.as_str(),
            "live": broker.live,
            "leads": leads(broker.broker_id),
            "replicas": broker.replicas,
            "grpc": broker.address,
            "http": broker.http_address,
            "version": broker.version,
        })
    });
    print(common.output, &value.collect(), || {
        let row = |broker: &timberline_client::BrokerInfo| {
            vec![
                broker.broker_id.to_string(),
                broker.rack.clone().unwrap_or("-".to_owned()),
                broker.state.as_str().to_owned(),
                if broker.live { "yes" } else { "NO" }.to_owned(),
                leads(broker.broker_id).map_or_else(|| "?".to_owned(), |leads| leads.to_string()),
                broker.replicas.to_string(),
                broker.address.clone(),
                broker.version.clone(),
            ]
        };
        let headers = [
            "BROKER", "RACK", "STATE", "LIVE", "LEADS", "REPLICAS", "GRPC", "VERSION",
        ];
        columns(
            &headers,
            &["LEADS", "REPLICAS"],
            cluster.brokers.iter().map(row).collect(),
        )
    })
}

/// A rack, its brokers, and how many partitions would have no majority without it. Of brokers without a rack each is one.
struct Rack<'a> {
    name: Option<&'a str>,
    brokers: Vec<i32>,
    at_risk: i32,
}

fn racks_of(status: &ClusterStatus) -> Vec<Rack<'_>> {
    let mut racks: BTreeMap<Option<&str>, Vec<i32>> = BTreeMap::new();
    for broker in &status.cluster.brokers {
        let brokers = racks.entry(broker.rack.as_deref()).or_default();
        brokers.push(broker.broker_id);
    }
    let rack = |(name, brokers): (Option<_>, _)| {
        let fragile = status.fragile.iter();
        let of_rack = fragile.filter(|fragile| fragile.rack.as_deref() == name);
        Rack {
            name,
            brokers,
            at_risk: of_rack.map(|fragile| fragile.partitions).sum(),
        }
    };
    racks.into_iter().map(rack).collect()
}

/// `cluster racks`.
pub(crate) fn racks_value(status: &ClusterStatus) -> Value {
    let racks = racks_of(status).into_iter().map(|rack| {
        json!({"rack": rack.name, "brokers": rack.brokers, "partitions_at_risk": rack.at_risk})
    });
    json!({
        "rack_loss_survivable": status.rack_loss_survivable,
        "racks": racks.collect::<Vec<_>>(),
    })
}

async fn racks(common: &AdminArgs) -> Result<(), Failure> {
    let status = common.admin().await?.cluster_info().await?;
    print(common.output, &racks_value(&status), || {
        let row = |rack: Rack<'_>| {
            let brokers: Vec<_> = rack.brokers.iter().map(i32::to_string).collect();
            vec![
                rack.name.unwrap_or("-").to_owned(),
                brokers.join(","),
                rack.at_risk.to_string(),
            ]
        };
        let headers = ["RACK", "BROKERS", "WITHOUT MAJORITY IF LOST"];
        let rows = racks_of(&status).into_iter().map(row);
        columns(&headers, &headers[2..], rows.collect())
    })
}

/// Every broker of the cluster, with what it says of itself if it answered.
fn states(status: &ClusterStatus) -> impl Iterator<Item = (&BrokerInfo, Option<&BrokerStatus>)> {
    status.cluster.brokers.iter().map(|broker| {
        let mut states = status.brokers.iter();
        let state = states.find(|state| state.broker.broker_id == broker.broker_id);
        (broker, state)
    })
}

/// `cluster info`.
pub(crate) fn info_value(status: &ClusterStatus) -> Value {
    let uptime_ms =
        |state: &BrokerStatus| u64::try_from(state.uptime.as_millis()).unwrap_or(u64::MAX);
    let brokers: Vec<_> = states(status)
        .map(|(broker, state)| {
            json!({
                "id": broker.broker_id,
                "rack": broker.rack,
                "grpc": broker.address,
                "http": broker.http_address,
                "version": broker.version,
                "live": broker.live,
                "state": broker.state.as_str(),
                "writable": state.map(|state| state.writable),
                "uptime_ms": state.map(uptime_ms),
                "log_size_bytes": state.map(|state| state.log_size_bytes),
                "disk_free_bytes": state.map(|state| state.disk_free_bytes),
                "disk_total_bytes": state.map(|state| state.disk_total_bytes),
            })
        })
        .collect();
    json!({
        "cluster_id": status.cluster.cluster_id,
        "controller_id": status.cluster.controller_id,
        "topics": status.topics,
        "partitions": status.partitions,
        "leaderless": status.leaderless,
        "under_replicated": status.under_replicated,
        "rack_violations": status.rack_violations,
        "rack_loss_survivable": status.rack_loss_survivable,
        "feature_level": status.cluster.feature_level,
        "protocol": status.protocol,
        "protocol_newest": status.protocol_newest,
        "brokers": brokers,
    })
}

/// What the brokers speak with each other.
fn protocol(status: &ClusterStatus) -> String {
    match (status.protocol, status.protocol_newest) {
        (0, _) => "-".to_owned(),
        (spoken, newest) if spoken < newest => {
            format!("{spoken}, {newest} once all brokers are upgraded")
        }
        (spoken, _) => spoken.to_string(),
    }
}

fn table(status: &ClusterStatus) -> String {
    let controller = status.cluster.controller_id;
    let head = facts(&[
        ("cluster", status.cluster.cluster_id.clone()),
        (
            "controller",
            controller.map_or("none".to_owned(), |id| format!("broker {id} (*)")),
        ),
        ("topics", status.topics.to_string()),
        ("partitions", status.partitions.to_string()),
        ("feature level", status.cluster.feature_level.to_string()),
        ("protocol", protocol(status)),
    ]);
    let rows = states(status)
        .map(|(broker, state)| {
            let said =
                |show: &dyn Fn(&BrokerStatus) -> String| state.map_or_else(|| "-".to_owned(), show);
            let condition = match state {
                Some(state) if !state.writable => "READ-ONLY",
                Some(_) if broker.state == BrokerState::Active => "ok",
                Some(_) => broker.state.as_str(),
                None if broker.live => "SILENT",
                None => "AWAY",
            };
            let role = match controller == Some(broker.broker_id) {
                true => " *",
                false => "",
            };
            vec![
                format!("{}{role}", broker.broker_id),
                broker.rack.clone().unwrap_or("-".to_owned()),
                broker.address.clone(),
                condition.to_owned(),
                said(&|state| show_size(state.log_size_bytes)),
                said(&|state| {
                    let free = show_size(state.disk_free_bytes);
                    format!("{free} of {}", show_size(state.disk_total_bytes))
                }),
                said(&|state| {
                    let seconds = std::time::Duration::from_secs(state.uptime.as_secs());
                    humantime::format_duration(seconds).to_string()
                }),
                broker.version.clone(),
            ]
        })
        .collect();
    let headers = [
        "BROKER",
        "RACK",
        "GRPC",
        "STATE",
        "LOG",
        "DISK FREE",
        "UP",
        "VERSION",
    ];
    format!("{head}\n{}", columns(&headers, &["LOG"], rows))
}
