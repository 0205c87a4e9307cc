//! DescribeConfigs and ListConfigResources, for topics, groups and the broker settings that have a
//! Kafka equivalent.

use timberline_kafka::messages::{describe_configs, list_config_resources};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    ConfigEntry, ConfigSource, DescribeConfigRequest, DescribeQueueConfigRequest,
    DescribeTopicDefaultsRequest, ListTopicsRequest,
};
use timberline_service::{Operation, Resource};
use timberline_state::topic::config::{CLEANUP_POLICY, Defaults, KEYS, TIMESTAMPS_UNTIL, majority};

use super::defaults;
use super::keys::{broker_synonym, kind, source};
use crate::config::{self, AccessMode, TlsUse};
use crate::kafka::cluster::named;
use crate::kafka::groups::timing;
use crate::kafka::lists::read_each;
use crate::kafka::response::HandlerResult;
use crate::kafka::{Client, error};

/// Resource types.
pub(super) const TOPIC: i8 = 2;
pub(super) const BROKER: i8 = 4;
pub(super) const GROUP: i8 = 32;
/// The source of a group's explicit value.
const GROUP_SOURCE: i8 = 8;
/// The default replication factor, given enough brokers.
const REPLICAS: usize = 3;

/// The replication factor of a topic that is created without one.
pub(super) fn default_replicas(client: &Client) -> usize {
    client.session.brokers().len().clamp(1, REPLICAS)
}

/// Optional details that the caller requested.
#[derive(Clone, Copy)]
struct Include {
    synonyms: bool,
    documentation: bool,
}

pub(in crate::kafka) async fn describe(
    client: &Client,
    request: describe_configs::Request,
    _: i16,
) -> HandlerResult<describe_configs::Response> {
    let include = Include {
        synonyms: request.include_synonyms,
        documentation: request.include_documentation,
    };
    let mut response = describe_configs::Response::default();
    let results = read_each(request.resources, |resource| async move {
        let found = match resource.resource_type {
            kind @ (TOPIC | GROUP) => {
                own_config(client, (kind, &resource.resource_name), include).await
            }
            BROKER => {
                let allowed = client
                    .session
                    .allow(Operation::DescribeConfigs, Resource::Cluster);
                // A default may just have been changed through another broker.
                if allowed.is_ok() {
                    let _ = client.session.call(DescribeTopicDefaultsRequest {}).await;
                }
                allowed.and_then(|()| broker_config(client, &resource.resource_name, include))
            }
            _ => Err(unsupported_resource()),
        };
        let mut result = describe_configs::DescribeConfigsResult {
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
            ..describe_configs::DescribeConfigsResult::default()
        };
        match found {
            Ok(entries) => {
                // Some clients send an empty list to request all keys.
                let keys = resource.configuration_keys.unwrap_or_default();
                let wanted = |name: &String| keys.is_empty() || keys.contains(name);
                let entries = entries.into_iter();
                result.configs = entries.filter(|entry| wanted(&entry.name)).collect();
            }
            Err(cause) => {
                (result.error_code, result.error_message) = error::code_and_message(&cause)
            }
        }
        result
    });
    response.results = results.await;
    Ok(response)
}

fn unsupported_resource() -> ApiError {
    ApiError::new(
        Reason::NotSupported,
        "only topic, group and broker configurations are supported",
    )
}

/// All keys of a group or a topic, including those normally hidden unless set, because Kafka's tools
/// rely on them.
pub(super) async fn entries(
    client: &Client,
    (kind, name): (i8, &str),
) -> Result<Vec<ConfigEntry>, ApiError> {
    if kind == GROUP {
        let group_id = name.to_owned();
        let of_queue = client.session.call(DescribeQueueConfigRequest { group_id });
        return Ok([of_queue.await?.entries, timing::entries(client, name)].concat());
    }
    let query = DescribeConfigRequest {
        topic: Some(named(name)),
    };
    let found = client.session.call(query).await.map_err(|cause| {
        let invalid = timberline_state::topic::name::check(name).err();
        (invalid.filter(|_| cause.reason == Some(Reason::UnknownTopic))).unwrap_or(cause)
    });
    let mut entries = found?.entries;
    let silent = KEYS.iter().filter(|key| !key.shows_default());
    for key in silent {
        if entries.iter().all(|entry| entry.key != key.name) {
            let value = key.default_value(&Defaults::default());
            entries.push(ConfigEntry {
                key: key.name.to_owned(),
                default_value: value.clone(),
                value,
                source: ConfigSource::Default.into(),
                documentation: key.documentation.to_owned(),
            });
        }
    }
    // Kafka rejects this key, so a mirror back to Kafka must not find it.
    entries.retain(|entry| entry.key != TIMESTAMPS_UNTIL);
    Ok(entries)
}

/// The configuration of a topic or a group.
async fn own_config(
    client: &Client,
    resource: (i8, &str),
    include: Include,
) -> Result<Vec<describe_configs::DescribeConfigsResourceResult>, ApiError> {
    let is_group = resource.0 == GROUP;
    let source = |of| match of {
        ConfigSource::Topic if is_group => GROUP_SOURCE,
        _ => source(of),
    };
    let entries = entries(client, resource).await?.into_iter();
    let defaults = client.session.topic_defaults();
    let entries = entries.map(|entry| {
        let default = (defaults.iter()).find(|at| at.key == entry.key && at.key != CLEANUP_POLICY);
        let inherited = default.map_or(ConfigSource::Default, ConfigEntry::source);
        let mut synonyms = Vec::new();
        if include.synonyms {
            if entry.source() == ConfigSource::Topic {
                synonyms.push(describe_configs::DescribeConfigsSynonym {
                    name: entry.key.clone(),
                    value: Some(entry.value.clone()),
                    source: source(ConfigSource::Topic),
                });
            }
            let of_broker = if is_group {
                Some(entry.key.clone())
            } else {
                broker_synonym(&entry.key)
            };
            synonyms.extend(
                of_broker.map(|name| describe_configs::DescribeConfigsSynonym {
                    name,
                    value: Some(entry.default_value.clone()),
                    source: source(inherited),
                }),
            );
        }
        describe_configs::DescribeConfigsResourceResult {
            config_source: source(match entry.source() {
                ConfigSource::Default => inherited,
                own => own,
            }),
            config_type: kind(&entry.key),
            documentation: include.documentation.then_some(entry.documentation),
            name: entry.key,
            value: Some(entry.value),
            synonyms,
            ..describe_configs::DescribeConfigsResourceResult::default()
        }
    });
    Ok(entries.collect())
}

/// This broker's configuration under Kafka's key names.
fn broker_config(
    client: &Client,
    broker: &str,
    include: Include,
) -> Result<Vec<describe_configs::DescribeConfigsResourceResult>, ApiError> {
    let me = client.session.local_broker().0;
    if !broker.is_empty() && broker.parse() != Ok(me) {
        return Err(ApiError::invalid(
            "resource_name",
            format!("this is broker {me}: a broker describes only its own configuration"),
        ));
    }
    let keys = match include.documentation {
        true => config::keys(),
        false => Vec::new(),
    };
    // An empty name selects the defaults of the cluster, of which Kafka always sets one.
    let is_cluster = broker.is_empty();
    let values = broker_settings(client)
        .into_iter()
        .filter(|(name, ..)| !is_cluster || *name == "min.insync.replicas")
        .map(|(name, key, value)| {
            let key = keys.iter().find(|entry| entry.path() == key);
            describe_configs::DescribeConfigsResourceResult {
                documentation: key.map(|key| format!("{} ({})", key.documentation, key.path())),
                name: name.to_owned(),
                value: Some(value),
                read_only: true,
                config_source: source(ConfigSource::Broker),
                config_type: kind(name),
                ..describe_configs::DescribeConfigsResourceResult::default()
            }
        });
    let throttle = super::throttle::entry(client).filter(|_| !is_cluster);
    let defaults = defaults::describe(client, is_cluster, include.documentation);
    Ok(values.chain(defaults).chain(throttle).collect())
}

/// Kafka's key, the corresponding Timberline key (or an empty string), and the value.
fn broker_settings(client: &Client) -> Vec<(&'static str, &'static str, String)> {
    let config = client.session.config();
    let (id, addresses) = client.session.local_broker();
    let scheme = match (config.tls.kafka, config.access.mode) {
        (TlsUse::Required, AccessMode::Off) => "SSL",
        (TlsUse::Required, _) => "SASL_SSL",
        (_, AccessMode::Enforce) => "SASL_PLAINTEXT",
        _ => "PLAINTEXT",
    };
    let advertised = client.session.address_for_caller(&addresses.main);
    let replicas = default_replicas(client);
    let data_dir = config.storage.data_dir.to_string_lossy().into_owned();
    let offsets_minutes = config.groups.offsets_retention.0 / 60_000;
    vec![
        (
            "advertised.listeners",
            "listen.kafka_advertise",
            format!("{scheme}://{advertised}"),
        ),
        (
            "auto.create.topics.enable",
            "kafka.auto_create_topics",
            config.kafka.auto_create_topics.to_string(),
        ),
        ("broker.id", "broker.id", id.to_string()),
        ("broker.rack", "broker.rack", config.broker.rack.clone()),
        ("default.replication.factor", "", replicas.to_string()),
        ("delete.topic.enable", "", true.to_string()),
        // Kafka has no such key. The mirror compares it with its target's.
        (
            "limits.message_bytes_max",
            "limits.message_bytes_max",
            config.limits.message_bytes_max.0.to_string(),
        ),
        ("log.dirs", "storage.data_dir", data_dir),
        ("min.insync.replicas", "", majority(replicas).to_string()),
        ("node.id", "broker.id", id.to_string()),
        (
            "num.partitions",
            "kafka.partitions",
            config.kafka.partitions.to_string(),
        ),
        (
            "offsets.retention.minutes",
            "groups.offsets_retention",
            offsets_minutes.to_string(),
        ),
    ]
}

/// Lists the resources that have a configuration.
pub(in crate::kafka) async fn list(
    client: &Client,
    request: list_config_resources::Request,
    version: i16,
) -> HandlerResult<list_config_resources::Response> {
    let mut response = list_config_resources::Response::default();
    // Version 0 lists only client metrics resources, which are not supported.
    if version == 0 {
        return Ok(response);
    }
    let allowed = client
        .session
        .allow(Operation::DescribeConfigs, Resource::Cluster);
    let known = match allowed {
        Ok(()) => client.session.call(ListTopicsRequest::default()).await,
        Err(cause) => Err(cause),
    };
    let topics = match known {
        Ok(known) => known.topics.into_iter().map(|topic| (TOPIC, topic.name)),
        Err(cause) => {
            response.error_code = error::number(&cause);
            return Ok(response);
        }
    };
    let wanted = request.resource_types;
    let brokers = client.session.brokers();
    let brokers = brokers.keys().map(|id| (BROKER, id.to_string()));
    let groups = client
        .session
        .configured_groups()
        .into_iter()
        .map(|group| (GROUP, group));
    let all = topics.chain(brokers).chain(groups);
    let all = all.filter(|(kind, _)| wanted.is_empty() || wanted.contains(kind));
    let all = all.map(
        |(resource_type, resource_name)| list_config_resources::ConfigResource {
            resource_name,
            resource_type,
        },
    );
    response.config_resources = all.collect();
    Ok(response)
}
