//! `kafka-configs`, for topics and their defaults.

use clap::{ArgGroup, Args};
use timberline_kafka::messages::{describe_configs, incremental_alter_configs as alter};

use super::Bootstrap;
use super::cluster::{Cluster, check};
use crate::failure::Failure;

/// Kafka's numbers for resources, and for a setting of the topic itself as a source.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const SET_ON_TOPIC: i8 = 1;
/// Kafka's numbers for the operations on a setting.
const SET: i8 = 0;
const DELETE: i8 = 1;

/// Change the settings of a topic, or the cluster's defaults for topics.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("changes").required(true).multiple(true))]
pub(super) struct ConfigsArgs {
    #[command(flatten)]
    bootstrap: Bootstrap,
    #[arg(long, required = true)]
    alter: bool,
    #[arg(long, value_parser = ["topics", "brokers"], required_unless_present = "topic")]
    entity_type: Option<String>,
    #[arg(long, value_name = "TOPIC", required_unless_present_any = ["topic", "entity_default"])]
    entity_name: Option<String>,
    /// With --entity-type brokers: change the cluster's defaults.
    #[arg(long, conflicts_with_all = ["entity_name", "topic"], required_if_eq("entity_type", "brokers"))]
    entity_default: bool,
    #[arg(long, conflicts_with = "entity_name")]
    topic: Option<String>,
    /// Settings to set. Put a value with commas in square brackets.
    #[arg(long, value_name = "KEY=VALUE,…", group = "changes")]
    add_config: Option<String>,
    /// Settings to reset.
    #[arg(long, value_name = "KEY,…", value_delimiter = ',', group = "changes")]
    delete_config: Vec<String>,
}

/// Parses `KEY=VALUE`.
pub(super) fn setting(text: &str) -> Result<(String, String), Failure> {
    let pair = text.split_once('=');
    let pair = pair.ok_or_else(|| Failure::failed(format!("`{text}` is not KEY=VALUE")))?;
    Ok((pair.0.trim().to_owned(), pair.1.trim().to_owned()))
}

/// Splits at the commas outside square brackets.
fn split_list(text: &str) -> impl Iterator<Item = &str> {
    let mut is_in_brackets = false;
    text.split(move |char| {
        is_in_brackets = char == '[' || is_in_brackets && char != ']';
        char == ',' && !is_in_brackets
    })
}

pub(super) async fn run(args: &ConfigsArgs) -> Result<String, Failure> {
    let topic = (args.topic.clone().or(args.entity_name.clone())).unwrap_or_default();
    if args.entity_default && args.entity_type.as_deref() != Some("brokers") {
        return Err(Failure::usage(
            "--entity-default requires --entity-type brokers",
        ));
    }
    let mut configs = Vec::new();
    for text in args.add_config.iter().flat_map(|list| split_list(list)) {
        let (name, value) = setting(text)?;
        configs.push(alter::AlterableConfig {
            name,
            config_operation: SET,
            value: Some(value.trim_matches(['[', ']']).to_owned()),
        });
    }
    configs.extend(
        args.delete_config
            .iter()
            .map(|name| alter::AlterableConfig {
                name: name.trim().to_owned(),
                config_operation: DELETE,
                value: None,
            }),
    );
    let request = alter::Request {
        resources: vec![alter::AlterConfigsResource {
            resource_type: if args.entity_default { BROKER } else { TOPIC },
            resource_name: topic.clone(),
            configs,
        }],
        validate_only: false,
    };
    let mut cluster = args.bootstrap.connect().await?;
    for result in cluster.request(&request, 1).await?.responses {
        check(result.error_code, result.error_message.as_deref())?;
    }
    Ok(match args.entity_default {
        true => "Completed updating default config for brokers in the cluster.\n".to_owned(),
        false => format!("Completed updating config for topic {topic}.\n"),
    })
}

/// The settings of the topic itself, as `KEY=VALUE,…`.
pub(super) async fn of_topic(cluster: &mut Cluster, topic: &str) -> Result<String, Failure> {
    let request = describe_configs::Request {
        resources: vec![describe_configs::DescribeConfigsResource {
            resource_type: TOPIC,
            resource_name: topic.to_owned(),
            configuration_keys: None,
        }],
        ..describe_configs::Request::default()
    };
    let mut settings = Vec::new();
    for result in cluster.request(&request, 4).await?.results {
        check(result.error_code, result.error_message.as_deref())?;
        let own = (result.configs.into_iter()).filter(|entry| entry.config_source == SET_ON_TOPIC);
        settings
            .extend(own.map(|entry| format!("{}={}", entry.name, entry.value.unwrap_or_default())));
    }
    Ok(settings.join(","))
}
