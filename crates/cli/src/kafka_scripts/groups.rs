//! `kafka-consumer-groups`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use clap::{ArgGroup, Args};
use timberline_kafka::messages::{
    consumer_group_describe, delete_groups, describe_groups, find_coordinator, list_groups,
};
use timberline_kafka::{Code, consumer};

use super::Bootstrap;
use super::cluster::check;
use super::offsets::{LATEST, Offsets};
use super::reset::ResetArgs;
use super::routing::{Partition, Route, Router, first_error};
use crate::failure::Failure;
use crate::output::print_text;

/// List, describe or delete consumer groups, or reset their offsets.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("action").required(true))]
pub(super) struct GroupsArgs {
    #[command(flatten)]
    bootstrap: Bootstrap,
    #[arg(long, group = "action")]
    list: bool,
    #[arg(long, group = "action", requires = "groups")]
    describe: bool,
    #[arg(long, group = "action", requires = "groups", conflicts_with_all = ["scope", "dry_run"])]
    delete: bool,
    #[arg(long, group = "action", requires_all = ["groups", "scope", "position"])]
    reset_offsets: bool,
    #[arg(long, group = "action", requires_all = ["groups", "scope"], conflicts_with_all = ["all_topics", "dry_run"])]
    delete_offsets: bool,
    /// Repeatable.
    #[arg(long, group = "groups")]
    group: Vec<String>,
    #[arg(long, group = "groups")]
    all_groups: bool,
    /// What --describe shows by default.
    #[arg(long = "offsets", group = "view")]
    _offsets: bool,
    #[arg(long, group = "view")]
    members: bool,
    /// Also show the members' assignments.
    #[arg(long, requires = "members")]
    verbose: bool,
    #[arg(long, group = "view")]
    state: bool,
    #[command(flatten)]
    reset: ResetArgs,
}

/// A group of either protocol.
struct Group {
    state: String,
    assignor: String,
    members: Vec<GroupMember>,
}

struct GroupMember {
    /// The ID, host and client ID.
    identity: [String; 3],
    partitions: Vec<Partition>,
    /// The current and the target epoch. The classic protocol has neither, and no target.
    epochs: Option<[i32; 2]>,
    target: Vec<Partition>,
}

/// Scripts select Kafka's columns by their positions.
fn table(headers: &[&str], rows: Vec<Vec<String>>) -> String {
    let rows = [
        vec![headers.iter().map(ToString::to_string).collect()],
        rows,
    ]
    .concat();
    let widths = Vec::from_iter(headers.iter().enumerate().map(|(column, header)| {
        let least = match *header {
            "PARTITION" => 10,
            "CURRENT-ASSIGNMENT" => 20,
            _ => 15,
        };
        rows.iter()
            .map(|row| row[column].len())
            .fold(least, usize::max)
    }));
    let line = |row: &Vec<String>| {
        let cells = String::from_iter(
            row.iter()
                .zip(&widths)
                .map(|(cell, width)| format!("{cell:width$} ")),
        );
        format!("{}\n", cells.trim_end())
    };
    format!("\n{}", String::from_iter(rows.iter().map(line)))
}

/// The state of each group.
async fn list(router: &mut Router) -> Result<BTreeMap<String, String>, Failure> {
    let mut all = BTreeMap::new();
    for broker in router.addresses.clone().into_keys() {
        let listed = router
            .call(
                Route::Broker(broker),
                &list_groups::Request::default(),
                5,
                |response| response.error_code,
            )
            .await?;
        let groups = listed
            .groups
            .into_iter()
            .filter(|group| ["", consumer::TYPE].contains(&&*group.protocol_type));
        all.extend(groups.map(|group| (group.group_id, group.group_state)));
    }
    Ok(all)
}

/// Whether a group exists, given a response's error code.
fn exists(code: i16) -> Result<bool, Failure> {
    match code == Code::GroupIdNotFound.number() {
        true => Ok(false),
        false => check(code, None).map(|()| true),
    }
}

async fn look_up(router: &mut Router, name: &str) -> Result<Option<Group>, Failure> {
    let (route, named) = (
        Route::Coordinator(name),
        |topic: String, numbers: Vec<i32>| {
            numbers
                .into_iter()
                .map(move |number| (topic.clone(), number))
        },
    );
    let request = consumer_group_describe::Request {
        group_ids: vec![name.to_owned()],
        ..Default::default()
    };
    let response = router
        .retry(route, &request, 1, |response| {
            first_error(response.groups.iter().map(|group| group.error_code))
        })
        .await;
    let group = response?.groups.pop().unwrap_or_default();
    if exists(group.error_code)? {
        let members = group.members.into_iter().map(|member| {
            let [partitions, target] =
                [member.assignment, member.target_assignment].map(|assignment| {
                    let topics = assignment.topic_partitions.into_iter();
                    Vec::from_iter(topics.flat_map(|at| named(at.topic_name, at.partitions)))
                });
            GroupMember {
                identity: [member.member_id, member.client_host, member.client_id],
                partitions,
                epochs: Some([member.member_epoch, group.assignment_epoch]),
                target,
            }
        });
        return Ok(Some(Group {
            state: group.group_state,
            assignor: group.assignor_name,
            members: members.collect(),
        }));
    }
    let request = describe_groups::Request {
        groups: vec![name.to_owned()],
        ..Default::default()
    };
    let response = router
        .retry(route, &request, 6, |response| {
            first_error(response.groups.iter().map(|group| group.error_code))
        })
        .await;
    let group = response?.groups.pop().unwrap_or_default();
    let members = group.members.into_iter().map(|member| {
        let assignment: consumer::Assignment =
            consumer::read(member.member_assignment).unwrap_or_default();
        let partitions = assignment
            .assigned_partitions
            .into_iter()
            .flat_map(|at| named(at.topic, at.partitions));
        GroupMember {
            identity: [member.member_id, member.client_host, member.client_id],
            partitions: partitions.collect(),
            epochs: None,
            target: Vec::new(),
        }
    });
    Ok(exists(group.error_code)?.then(|| Group {
        state: group.group_state,
        assignor: group.protocol_data,
        members: members.collect(),
    }))
}

async fn offsets_table(router: &mut Router, name: &str, group: &Group) -> Result<String, Failure> {
    let owners = BTreeMap::from_iter(group.members.iter().flat_map(|member| {
        member
            .partitions
            .iter()
            .map(move |partition| (partition, &member.identity))
    }));
    let (committed, mut rows) = (router.committed(name).await?, Vec::new());
    for partition in BTreeSet::from_iter(committed.keys().chain(owners.keys().copied())) {
        let end = match router.leader(partition) {
            ..0 => None,
            _ => Some(router.offset_at(partition, LATEST).await?),
        };
        let offset = committed.get(partition).copied();
        let mut row = vec![
            name.to_owned(),
            partition.0.clone(),
            partition.1.to_string(),
        ];
        row.extend(
            [
                offset,
                end,
                end.zip(offset).map(|(end, offset)| end - offset),
            ]
            .map(|number| number.map_or("-".to_owned(), |number| number.to_string())),
        );
        row.extend(
            owners
                .get(partition)
                .map_or(["-"; 3].map(str::to_owned), |member| (*member).clone()),
        );
        rows.push(row);
    }
    Ok(table(
        &[
            "GROUP",
            "TOPIC",
            "PARTITION",
            "CURRENT-OFFSET",
            "LOG-END-OFFSET",
            "LAG",
            "CONSUMER-ID",
            "HOST",
            "CLIENT-ID",
        ],
        rows,
    ))
}

/// For example, `a:0,1;b:0`.
fn assignment_text(mut partitions: Vec<Partition>) -> String {
    partitions.sort();
    let topics = partitions.chunk_by(|a, b| a.0 == b.0).map(|of_topic| {
        let numbers = Vec::from_iter(of_topic.iter().map(|(_, number)| number.to_string()));
        format!("{}:{}", of_topic[0].0, numbers.join(","))
    });
    topics
        .reduce(|a, b| format!("{a};{b}"))
        .unwrap_or_else(|| "-".to_owned())
}

fn members_table(name: &str, group: Group, is_verbose: bool) -> String {
    let mut headers = vec!["GROUP", "CONSUMER-ID", "HOST", "CLIENT-ID", "#PARTITIONS"];
    if is_verbose {
        headers.extend([
            "CURRENT-EPOCH",
            "CURRENT-ASSIGNMENT",
            "TARGET-EPOCH",
            "TARGET-ASSIGNMENT",
        ]);
    }
    let rows = group.members.into_iter().map(|member| {
        let [id, host, client] = member.identity;
        let epoch = |at: usize| {
            member
                .epochs
                .map_or("-".to_owned(), |both| both[at].to_string())
        };
        let mut row = vec![
            name.to_owned(),
            id,
            host,
            client,
            member.partitions.len().to_string(),
        ];
        if is_verbose {
            row.extend([epoch(0), assignment_text(member.partitions)]);
            row.extend([epoch(1), assignment_text(member.target)]);
        }
        row
    });
    table(&headers, rows.collect())
}

async fn describe(
    router: &mut Router,
    args: &GroupsArgs,
    name: &str,
    group: Group,
) -> Result<String, Failure> {
    if group.members.is_empty() {
        let _ = writeln!(
            std::io::stderr(),
            "\nConsumer group '{name}' has no active members."
        );
    }
    if args.members {
        return Ok(members_table(name, group, args.verbose));
    }
    if !args.state {
        return offsets_table(router, name, &group).await;
    }
    let request = find_coordinator::Request {
        key: name.to_owned(),
        ..Default::default()
    };
    let found = router
        .call(Route::Any, &request, 3, |response| response.error_code)
        .await?;
    let assignor = if group.assignor.is_empty() {
        "-".to_owned()
    } else {
        group.assignor
    };
    let row = vec![
        name.to_owned(),
        format!("{}:{}  ({})", found.host, found.port, found.node_id),
        assignor,
        group.state,
        group.members.len().to_string(),
    ];
    Ok(table(
        &[
            "GROUP",
            "COORDINATOR (ID)",
            "ASSIGNMENT-STRATEGY",
            "STATE",
            "#MEMBERS",
        ],
        vec![row],
    ))
}

async fn run_for(router: &mut Router, args: &GroupsArgs, name: &str) -> Result<String, Failure> {
    match look_up(router, name).await? {
        Some(group) if args.describe => describe(router, args, name, group).await,
        Some(_) if args.delete_offsets => {
            let partitions = args.reset.partitions(router, &Offsets::new())?;
            router.delete_offsets(name, &partitions).await?;
            let rows = partitions
                .into_iter()
                .map(|(topic, number)| vec![topic, number.to_string(), "Successful".to_owned()]);
            let table = table(&["TOPIC", "PARTITION", "STATUS"], rows.collect());
            Ok(format!(
                "Request succeeded for deleting offsets from group {name}.\n{table}"
            ))
        }
        Some(group) if !group.members.is_empty() => Err(Failure::failed(format!(
            "the group '{name}' must be inactive, but its state is {}",
            group.state
        ))),
        _ if args.reset_offsets => {
            let offsets = args.reset.apply(router, name).await?.into_iter();
            let rows = offsets.map(|((topic, number), offset)| {
                vec![
                    name.to_owned(),
                    topic,
                    number.to_string(),
                    offset.to_string(),
                ]
            });
            Ok(table(
                &["GROUP", "TOPIC", "PARTITION", "NEW-OFFSET"],
                rows.collect(),
            ))
        }
        // Kafka's script exits with 0 here, and set-up scripts rely on that.
        None => Ok(format!(
            "\nError: Consumer group '{name}' does not exist.\n"
        )),
        Some(_) => {
            let request = delete_groups::Request {
                groups_names: vec![name.to_owned()],
            };
            router
                .call(Route::Coordinator(name), &request, 2, |response| {
                    first_error(response.results.iter().map(|result| result.error_code))
                })
                .await?;
            Ok(format!(
                "Deletion of requested consumer groups ('{name}') was successful.\n"
            ))
        }
    }
}

pub(super) async fn run(args: &GroupsArgs) -> Result<(), Failure> {
    let (mut router, mut names) = (Router::connect(&args.bootstrap).await?, args.group.clone());
    if args.list {
        let groups = list(&mut router).await?.into_iter();
        return match args.state {
            true => print_text(
                table(
                    &["GROUP", "STATE"],
                    groups.map(|(name, state)| vec![name, state]).collect(),
                )
                .trim_start(),
            ),
            false => print_text(&String::from_iter(groups.map(|(name, _)| name + "\n"))),
        };
    }
    if args.all_groups {
        names.extend(list(&mut router).await?.into_keys());
    }
    // A group that cannot be changed does not keep the others from being changed.
    let mut result = Ok(());
    for name in names {
        result = result.and(
            run_for(&mut router, args, &name)
                .await
                .and_then(|text| print_text(&text)),
        );
    }
    result
}
