//! `kafka-topics`.

use std::fmt::Write;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use clap::{ArgGroup, Args};
use regex::Regex;
use timberline_kafka::Code;
use timberline_kafka::messages::metadata::{self, MetadataResponseTopic as Topic};
use timberline_kafka::messages::{create_partitions, create_topics, delete_topics};

use super::cluster::{Cluster, check};
use super::{Bootstrap, configs};
use crate::failure::Failure;

const REQUEST_TIMEOUT_MS: i32 = 25_000;

/// Create, list, describe, extend or delete topics.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("action").required(true))]
pub(super) struct TopicsArgs {
    #[command(flatten)]
    bootstrap: Bootstrap,
    #[arg(long, group = "action")]
    list: bool,
    #[arg(long, group = "action")]
    describe: bool,
    #[arg(long, group = "action", requires = "topic")]
    create: bool,
    #[arg(long, group = "action", requires_all = ["topic", "partitions"])]
    alter: bool,
    #[arg(long, group = "action", requires = "topic")]
    delete: bool,
    /// The topic. Except with --create, a regular expression.
    #[arg(long)]
    topic: Option<String>,
    #[arg(long, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    #[arg(long, value_parser = clap::value_parser!(i16).range(1..), conflicts_with = "alter")]
    replication_factor: Option<i16>,
    /// A setting of the new topic; repeatable.
    #[arg(long, value_name = "KEY=VALUE", conflicts_with = "alter")]
    config: Vec<String>,
    #[arg(long)]
    if_not_exists: bool,
    #[arg(long)]
    if_exists: bool,
    #[arg(long)]
    exclude_internal: bool,
}

pub(super) async fn run(args: &TopicsArgs) -> Result<String, Failure> {
    let mut cluster = args.bootstrap.connect().await?;
    if args.create {
        return create(&mut cluster, args).await;
    }
    let topics = matching(&mut cluster, args).await?;
    if let Some(topic) = &args.topic
        && topics.is_empty()
        && !(args.list || args.if_exists)
    {
        return Err(Failure::failed(format!(
            "Topic '{topic}' does not exist as expected"
        )));
    }
    // As in Kafka, a topic that cannot be changed does not keep the others from being changed.
    let (mut text, mut changed) = (String::new(), Ok(()));
    for topic in topics {
        let name = topic.name.clone().unwrap_or_default();
        if args.list {
            let _ = writeln!(text, "{name}");
        } else if args.describe {
            text += &describe(
                &name,
                topic.clone(),
                &configs::of_topic(&mut cluster, &name).await?,
            );
        } else if args.delete {
            changed = changed.and(delete(&mut cluster, name).await);
        } else {
            changed =
                changed.and(extend(&mut cluster, name, args.partitions.unwrap_or_default()).await);
        }
    }
    changed.map(|()| text)
}

/// The topics that `--topic` selects, ordered by name.
async fn matching(cluster: &mut Cluster, args: &TopicsArgs) -> Result<Vec<Topic>, Failure> {
    // Kafka takes a comma for `|`, and drops spaces and enclosing quotes.
    let pattern = args
        .topic
        .as_deref()
        .unwrap_or(".*")
        .replace(',', "|")
        .replace(' ', "");
    let pattern = pattern.trim_matches(['"', '\'']);
    let selects = Regex::new(pattern).and_then(|_| Regex::new(&format!("^(?:{pattern})$")));
    let selects = selects.map_err(|error| Failure::failed(format!("--topic: {error}")))?;
    let request = metadata::Request {
        topics: None,
        allow_auto_topic_creation: false,
        ..metadata::Request::default()
    };
    let mut topics = cluster.request(&request, 12).await?.topics;
    topics.retain(|topic| {
        !(topic.is_internal && args.exclude_internal)
            && topic
                .name
                .as_ref()
                .is_some_and(|name| selects.is_match(name))
    });
    topics.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(topics)
}

fn describe(name: &str, mut topic: Topic, settings: &str) -> String {
    let list = |ids: &[i32]| Vec::from_iter(ids.iter().map(i32::to_string)).join(",");
    topic
        .partitions
        .sort_by_key(|partition| partition.partition_index);
    let mut text = format!(
        "Topic: {name}\tTopicId: {}\tPartitionCount: {}\tReplicationFactor: {}\tConfigs: {settings}\n",
        BASE64_URL_SAFE_NO_PAD.encode(topic.topic_id.as_bytes()),
        topic.partitions.len(),
        (topic.partitions.first()).map_or(0, |first| first.replica_nodes.len()),
    );
    for partition in &topic.partitions {
        let leader = match partition.leader_id {
            ..0 => "none".to_owned(),
            id => id.to_string(),
        };
        let _ = writeln!(
            text,
            "\tTopic: {name}\tPartition: {}\tLeader: {leader}\tReplicas: {}\tIsr: {}\tElr: \tLastKnownElr: ",
            partition.partition_index,
            list(&partition.replica_nodes),
            list(&partition.isr_nodes),
        );
    }
    text
}

async fn create(cluster: &mut Cluster, args: &TopicsArgs) -> Result<String, Failure> {
    let name = args.topic.clone().unwrap_or_default();
    let settings = args.config.iter().map(|text| {
        let (name, value) = configs::setting(text)?;
        let value = Some(value);
        Ok(create_topics::CreatableTopicConfig { name, value })
    });
    let request = create_topics::Request {
        topics: vec![create_topics::CreatableTopic {
            name: name.clone(),
            num_partitions: args.partitions.unwrap_or(-1),
            replication_factor: args.replication_factor.unwrap_or(-1),
            assignments: Vec::new(),
            configs: settings.collect::<Result<_, Failure>>()?,
        }],
        timeout_ms: REQUEST_TIMEOUT_MS,
        validate_only: false,
    };
    for result in cluster.request(&request, 7).await?.topics {
        match result.error_code == Code::TopicAlreadyExists.number() {
            true if args.if_not_exists => return Ok(String::new()),
            true => return Err(Failure::failed(format!("Topic '{name}' already exists."))),
            false => check(result.error_code, result.error_message.as_deref())?,
        }
    }
    Ok(format!("Created topic {name}.\n"))
}

async fn delete(cluster: &mut Cluster, name: String) -> Result<(), Failure> {
    let request = delete_topics::Request {
        topic_names: vec![name],
        timeout_ms: REQUEST_TIMEOUT_MS,
        ..delete_topics::Request::default()
    };
    let results = cluster.request(&request, 5).await?.responses;
    (results.iter())
        .try_for_each(|result| check(result.error_code, result.error_message.as_deref()))
}

async fn extend(cluster: &mut Cluster, name: String, count: i32) -> Result<(), Failure> {
    let request = create_partitions::Request {
        topics: vec![create_partitions::CreatePartitionsTopic {
            name,
            count,
            assignments: None,
        }],
        timeout_ms: REQUEST_TIMEOUT_MS,
        validate_only: false,
    };
    let results = cluster.request(&request, 3).await?.results;
    (results.iter())
        .try_for_each(|result| check(result.error_code, result.error_message.as_deref()))
}
