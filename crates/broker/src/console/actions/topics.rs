//! Creates, configures and deletes topics.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;
use timberline_node::Overview;
use timberline_proto::error::ApiError;
use timberline_proto::v1;

use super::command::Command;
use super::{Report, check_unchanged, count};
use crate::console::topics::{by_name, find_topic, has_dead_letters_of, queues_of};

/// A change of a setting whose key has one of these can delete records.
const DELETING_KEYS: [&str; 4] = ["retention", "cleanup", "compaction", "remote."];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Create {
    topic: String,
    partitions: i32,
    replication_factor: Option<i32>,
    #[serde(default)]
    set: BTreeMap<String, String>,
    #[serde(default)]
    confirmed: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Configure {
    topic: String,
    #[serde(default)]
    set: BTreeMap<String, String>,
    #[serde(default)]
    reset: Vec<String>,
    /// The topic's ID and all its settings at the preview.
    confirmed: Option<serde_json::Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Delete {
    topic: String,
    /// The topic's ID, and a hash of its settings.
    confirmed: Option<(Vec<u8>, serde_json::Value)>,
}

fn pairs(settings: &BTreeMap<String, String>) -> impl Iterator<Item = String> {
    settings.iter().map(|(key, value)| format!("{key}={value}"))
}

/// Refers to the previewed topic, and never to a later one with its name.
pub(super) fn previewed(
    cluster: &Overview,
    name: &str,
    id: &[u8],
) -> Result<v1::TopicRef, ApiError> {
    if find_topic(cluster, name)?.id.as_bytes() != id {
        let message =
            format!("topic {name} was created again after the preview; nothing was changed");
        return Err(ApiError::invalid("confirmed", message));
    }
    Ok(v1::TopicRef {
        r#ref: Some(v1::topic_ref::Ref::Id(id.to_vec().into())),
    })
}

pub(super) async fn create(cluster: &Overview, form: Create) -> Result<Report, ApiError> {
    let request = v1::CreateTopicRequest {
        request_id: String::new(),
        name: form.topic.clone(),
        partitions: form.partitions,
        replication_factor: form.replication_factor.unwrap_or(0),
        config: form.set.clone().into_iter().collect(),
        validate_only: !form.confirmed,
    };
    cluster.call(request).await?;
    if form.confirmed {
        return Ok(Report::of(format!("Created {}.", form.topic)));
    }
    Ok(Report {
        command: Command::new("topic create", &form.topic)
            .option("partitions", [form.partitions])
            .option("replication-factor", form.replication_factor)
            .option("config", pairs(&form.set))
            .line(),
        confirmed: true.into(),
        ..Report::of(format!(
            "{} will be created with {}.",
            form.topic,
            count(form.partitions, "partition")
        ))
    })
}

pub(super) async fn configure(cluster: &Overview, form: Configure) -> Result<Report, ApiError> {
    let set = form
        .set
        .iter()
        .map(|(key, value)| (key, Some(value.clone())));
    let changes = set.chain(form.reset.iter().map(|key| (key, None)));
    let mut request = v1::AlterConfigRequest {
        changes: changes
            .map(|(key, value)| v1::ConfigChange {
                key: key.clone(),
                value,
            })
            .collect(),
        ..Default::default()
    };

    (request.topic, request.validate_only) = (Some(by_name(&form.topic)), true);
    let (id, topic) = (find_topic(cluster, &form.topic)?.id, request.topic.clone());
    if form.confirmed.is_none() {
        cluster.call(request.clone()).await?;
    }
    let before = cluster
        .call(v1::DescribeConfigRequest { topic })
        .await?
        .entries;
    let mut report = Report::of("Nothing will change.");
    for new in &request.changes {
        let old = before.iter().find(|old| old.key == new.key);
        let set = old.filter(|old| old.source() == v1::ConfigSource::Topic);
        if set.map(|old| &old.value) == new.value.as_ref() {
            continue;
        }
        let value = new.value.as_ref().or(old.map(|old| &old.default_value));
        report
            .rows
            .push(json!([new.key, old.map(|old| &old.value), value]));
        if DELETING_KEYS.iter().any(|part| new.key.contains(part)) {
            report.warnings.push(format!(
                "A change of {} can delete existing records at once.",
                new.key
            ));
        }
    }
    if !report.rows.is_empty() {
        report.summary = format!("{} will change.", count(report.rows.len(), "setting"));
        report.columns = &["key", "now", "new"];
        report.command = Command::new("topic config", &form.topic)
            .option("set", pairs(&form.set))
            .option("reset", &form.reset)
            .line();
        let settings = Vec::from_iter(before.iter().map(|entry| (&entry.key, &entry.value)));
        report.confirmed = json!([id.as_bytes(), settings]);
    }
    if let Some(confirmed) = &form.confirmed {
        check_unchanged(confirmed, &report.confirmed)?;
        request.topic = Some(previewed(cluster, &form.topic, id.as_bytes())?);
        request.validate_only = false;
        cluster.call(request).await?;
        report = Report::of(format!("Configured {}.", form.topic));
    }
    Ok(report)
}

pub(super) async fn delete(cluster: &Overview, form: Delete) -> Result<Report, ApiError> {
    let (name, mut request) = (&form.topic, v1::DeleteTopicRequest::default());
    cluster.allow(
        timberline_node::Operation::Delete,
        timberline_node::Resource::Topic(name),
    )?;
    let settings = cluster
        .table()
        .topic_named(name)
        .map(|topic| format!("{:?}", (topic.partitions.len(), &topic.config)));
    let settings =
        json!(xxhash_rust::xxh3::xxh3_64(settings.unwrap_or_default().as_bytes()).to_string());
    if let Some((id, confirmed)) = &form.confirmed {
        request.topic = Some(previewed(cluster, name, id)?);
        check_unchanged(confirmed, &settings)?;
        cluster.call(request).await?;
        return Ok(Report::of(format!("Deleted {name}.")));
    }
    let topic = Some(by_name(name));
    (request.topic, request.validate_only) = (topic.clone(), true);
    cluster.call(request).await?;
    let described = cluster.call(v1::DescribeTopicRequest { topic }).await?;
    let (info, states) = (described.topic.unwrap_or_default(), described.partitions);
    let offsets = states
        .iter()
        .map(|at| at.high_watermark - at.log_start_offset);
    let offsets = (states.len() == info.partitions.len()).then(|| offsets.sum::<i64>());
    let queues = queues_of(cluster, name).await.map(|ids| ids.join(", "));
    let mut warnings =
        vec!["Its records are deleted, including any that arrive until you confirm, and the positions of its groups and queues.".to_owned()];
    let table = cluster.table();
    if table
        .configured_groups()
        .any(|queue| has_dead_letters_of(&table, name, queue))
    {
        warnings
            .push("It holds a queue's dead letters, which can then not be redriven.".to_owned());
    }
    if let Some(source) = timberline_state::metadata::plan::delay_topic_of(&table, name) {
        warnings.push(format!(
            "The records in {} wait until it is created again.",
            source.name
        ));
    }
    if table
        .topic_named(name)
        .is_some_and(|topic| timberline_state::topic::delivery::target_of(&topic.config).is_some())
    {
        warnings.push("Its scheduled records will never be delivered.".to_owned());
    }
    let known = |text: Option<String>| text.unwrap_or_else(|| "unknown".to_owned());
    let offsets = known(offsets.map(|sum| sum.to_string()));
    Ok(Report {
        columns: &["topic", "partitions", "offsets", "queues that you may see"],
        rows: vec![json!([name, info.partitions.len(), offsets, known(queues)])],
        warnings,
        command: Command::new("topic delete", name).line(),
        confirmed: json!([info.topic_id[..], settings]),
        ..Report::of(format!("{name} will be deleted."))
    })
}
