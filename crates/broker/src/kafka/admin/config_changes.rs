//! AlterConfigs and IncrementalAlterConfigs, for topics, groups, the cluster's defaults and the
//! replication throttle.

use std::collections::BTreeSet;

use timberline_kafka::Code;
use timberline_kafka::messages::{alter_configs, incremental_alter_configs};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    AlterConfigRequest, AlterQueueConfigRequest, ConfigChange, ConfigSource,
};

use super::configs::{BROKER, GROUP, TOPIC, entries};
use super::defaults;
use super::keys::{LIST, kind, normalized};
use crate::kafka::cluster::named;
use crate::kafka::lists::change_each;
use crate::kafka::response::HandlerResult;
use crate::kafka::{Client, error};

/// IncrementalAlterConfigs operations.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// Adds values to or removes them from a comma-separated list.
fn edit_list(now: &str, named: &str, adds: bool) -> String {
    let named: Vec<&str> = named.split(',').map(str::trim).collect();
    let now = now.split(',').filter(|entry| !entry.is_empty());
    let mut values: Vec<&str> = now.filter(|entry| !named.contains(entry)).collect();
    if adds {
        values.extend(named);
    }
    values.join(",")
}

/// Changes the configuration of a topic or a group.
async fn change(
    client: &Client,
    (kind, name): (i8, &str),
    changes: Vec<ConfigChange>,
    validate_only: bool,
) -> (i16, Option<String>) {
    if changes.is_empty() {
        return (0, None);
    }
    if kind == BROKER {
        let is_default = |change: &ConfigChange| defaults::topic_key(&change.key).is_some();
        let (of_topics, others): (Vec<_>, Vec<_>) = changes.into_iter().partition(is_default);
        // The throttle is validated first, so that a request changes both or neither.
        let done = async {
            super::throttle::change(client, name, &others, true)?;
            defaults::change(client, name, of_topics, validate_only).await?;
            super::throttle::change(client, name, &others, validate_only)
        };
        let done = done.await;
        return done.map_or_else(|cause| error::code_and_message(&cause), |()| (0, None));
    }
    if kind == GROUP {
        let alter = AlterQueueConfigRequest {
            group_id: name.to_owned(),
            changes,
            validate_only,
            ..AlterQueueConfigRequest::default()
        };
        let done = client.session.call(alter).await;
        return done.map_or_else(|cause| error::code_and_message(&cause), |_| (0, None));
    }
    if kind != TOPIC {
        let cause = "only topic and group configurations can be changed";
        return error::code_and_message(&ApiError::new(Reason::InvalidArgument, cause));
    }
    let alter = AlterConfigRequest {
        topic: Some(named(name)),
        changes,
        validate_only,
        ..AlterConfigRequest::default()
    };
    match client.session.call(alter).await {
        Ok(_) => (0, None),
        Err(cause) => error::code_and_message(&cause),
    }
}

/// The keys that were set on a resource at run time.
async fn keys_set_on(client: &Client, resource: (i8, &str)) -> Result<Vec<String>, ApiError> {
    Ok(match resource.0 {
        TOPIC | GROUP => (entries(client, resource).await?.into_iter())
            .filter(|entry| entry.source() == ConfigSource::Topic)
            .map(|entry| entry.key)
            .collect(),
        BROKER if resource.1.is_empty() => {
            Vec::from_iter(defaults::describe(client, true, false).map(|entry| entry.name))
        }
        BROKER => Vec::from_iter(super::throttle::entry(client).map(|entry| entry.name)),
        _ => Vec::new(),
    })
}

/// Replaces a configuration. Omitted keys revert to their defaults.
pub(in crate::kafka) async fn alter(
    client: &Client,
    request: alter_configs::Request,
    _: i16,
) -> HandlerResult<alter_configs::Response> {
    let mut response = alter_configs::Response::default();
    let results = change_each(
        request.resources,
        |resource| (resource.resource_type, resource.resource_name.clone()),
        |resource| async move {
            let set = resource.configs.into_iter().map(|entry| ConfigChange {
                value: (entry.value).map(|value| normalized(&entry.name, &value)),
                key: entry.name,
            });
            let mut changes: Vec<ConfigChange> = set.collect();
            let named: BTreeSet<String> = changes.iter().map(|entry| entry.key.clone()).collect();
            let target = (resource.resource_type, resource.resource_name.as_str());
            let (error_code, error_message) = match keys_set_on(client, target).await {
                Ok(keys) => {
                    let omitted = keys.into_iter().filter(|key| !named.contains(key));
                    changes.extend(omitted.map(|key| ConfigChange { key, value: None }));
                    change(client, target, changes, request.validate_only).await
                }
                Err(cause) => error::code_and_message(&cause),
            };
            alter_configs::AlterConfigsResourceResponse {
                error_code,
                error_message,
                resource_type: resource.resource_type,
                resource_name: resource.resource_name,
            }
        },
    );
    response.responses = results.await;
    Ok(response)
}

/// Changes only the specified configuration keys.
pub(in crate::kafka) async fn alter_incrementally(
    client: &Client,
    request: incremental_alter_configs::Request,
    _: i16,
) -> HandlerResult<incremental_alter_configs::Response> {
    let invalid = |cause: String| (Code::InvalidConfig.number(), Some(cause));
    let mut response = incremental_alter_configs::Response::default();
    let results = change_each(
        request.resources,
        |resource| (resource.resource_type, resource.resource_name.clone()),
        |resource| async move {
            let target = (resource.resource_type, resource.resource_name.as_str());
            let mut changes = Vec::with_capacity(resource.configs.len());
            let mut rejection = None;
            let mut seen = BTreeSet::new();
            for entry in resource.configs {
                if !seen.insert(entry.name.clone()) {
                    let cause = format!("`{}` is specified more than once", entry.name);
                    rejection = Some((Code::InvalidRequest.number(), Some(cause)));
                    break;
                }
                match entry.config_operation {
                    SET if entry.value.is_some() => changes.push(ConfigChange {
                        value: (entry.value).map(|value| normalized(&entry.name, &value)),
                        key: entry.name,
                    }),
                    DELETE => changes.push(ConfigChange {
                        key: entry.name,
                        value: None,
                    }),
                    SET => {
                        let cause = format!("`{}` cannot be set to null", entry.name);
                        rejection = Some((Code::InvalidRequest.number(), Some(cause)));
                    }
                    APPEND | SUBTRACT if kind(&entry.name) == LIST => {
                        let known = match target.0 {
                            BROKER => Ok(defaults::entries(client).collect()),
                            _ => entries(client, target).await,
                        };
                        match known {
                            Ok(known) => {
                                let now = known.into_iter().find(|known| known.key == entry.name);
                                let now = now.map(|known| known.value).unwrap_or_default();
                                let named = entry.value.unwrap_or_default();
                                changes.push(ConfigChange {
                                    key: entry.name,
                                    value: Some(edit_list(
                                        &now,
                                        &named,
                                        entry.config_operation == APPEND,
                                    )),
                                });
                            }
                            Err(cause) => rejection = Some(error::code_and_message(&cause)),
                        }
                    }
                    _ => rejection = Some(invalid(format!("`{}` is not a list", entry.name))),
                }
            }
            let (error_code, error_message) = match rejection {
                Some(rejection) => rejection,
                None => change(client, target, changes, request.validate_only).await,
            };
            incremental_alter_configs::AlterConfigsResourceResponse {
                error_code,
                error_message,
                resource_type: resource.resource_type,
                resource_name: resource.resource_name,
            }
        },
    );
    response.responses = results.await;
    Ok(response)
}
