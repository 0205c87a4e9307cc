//! Describes and changes the cluster's defaults for topics.

use timberline_proto::error::ApiError;
use timberline_proto::v1::{self, ConfigSource};
use timberline_state::metadata::plan;
use timberline_state::topic::config::{self, Defaults, TopicConfig};
use timberline_state::topic::defaults::{ClusterDefaults, KEYS};
use timberline_state::topic::name::is_internal;

use super::effects;
use crate::session::Session;

/// A preview names this many topics.
const NAMED_MAX: usize = 10;

fn entries(cluster: &ClusterDefaults, file: &Defaults) -> Vec<v1::ConfigEntry> {
    let unset = ClusterDefaults {
        set: config::Explicit::new(),
        ..cluster.clone()
    };
    let (unset, built_in) = (unset.with_file(file), Defaults::default());
    let keys = KEYS.iter().filter_map(|name| config::key(name).ok());
    let entries = keys.map(|key| {
        let default_value = key.default_value(&unset);
        let (value, source) = match cluster.set.get(key.name) {
            Some(value) => (value, ConfigSource::Cluster),
            None if default_value == key.default_value(&built_in) => {
                (&default_value, ConfigSource::Default)
            }
            None => (&default_value, ConfigSource::Broker),
        };
        v1::ConfigEntry {
            key: key.name.to_owned(),
            value: value.clone(),
            source: source.into(),
            default_value,
            documentation: key.documentation.to_owned(),
        }
    });
    entries.collect()
}

impl Session {
    /// The cluster's defaults for topics, according to the local metadata.
    pub fn topic_defaults(&self) -> Vec<v1::ConfigEntry> {
        let metadata = &self.node.metadata;
        entries(metadata.table().topic_defaults(), &metadata.bounds.defaults)
    }
}

pub(super) async fn describe(
    session: &Session,
    _: v1::DescribeTopicDefaultsRequest,
) -> Result<v1::DescribeConfigResponse, ApiError> {
    session.confirm_metadata().await?;
    let entries = session.topic_defaults();
    Ok(v1::DescribeConfigResponse { entries })
}

pub(super) async fn alter(
    session: &Session,
    request: v1::AlterTopicDefaultsRequest,
) -> Result<v1::TopicPreview, ApiError> {
    let metadata = &session.node.metadata;
    let plan = |table: &_| plan::alter_topic_defaults(table, &request.changes, &metadata.bounds);
    if request.validate_only {
        metadata.check_only(plan)?;
        return Box::pin(preview(session, &request.changes)).await;
    }
    metadata.change(&request.request_id, plan).await?;
    Ok(v1::TopicPreview {
        entries: session.topic_defaults(),
        ..Default::default()
    })
}

async fn preview(
    session: &Session,
    changes: &[v1::ConfigChange],
) -> Result<v1::TopicPreview, ApiError> {
    let node = &session.node;
    let (table, file) = (
        node.metadata.table().clone(),
        &node.metadata.bounds.defaults,
    );
    let after = table.topic_defaults().changed(changes, file)?;
    let defaults = [table.topic_defaults(), &after].map(|cluster| cluster.with_file(file));
    let topics = table.topics().filter(|topic| !is_internal(&topic.name));
    let all = Vec::from_iter(topics.map(|topic| {
        let [before, after] =
            (defaults.each_ref()).map(|at| TopicConfig::resolve(&topic.config, at));
        (&**topic, effects::of_settings(topic, &before, &after))
    }));
    let affected = effects::harmful(&node.replicas, &all).await;
    let named = affected
        .iter()
        .filter(|(topic, _)| session.may_describe_topic(&topic.name));
    let named = Vec::from_iter(named.take(NAMED_MAX));
    let messages = named.iter().flat_map(|(_, effects)| effects);
    let mut messages = Vec::from_iter(messages.map(|effect| effect.message.clone()));
    if let others @ 1.. = affected.len() - named.len() {
        messages.push(format!("records of {others} other topic(s) can be deleted"));
    }
    Ok(v1::TopicPreview {
        warnings: messages.into_iter().map(effects::warning).collect(),
        entries: entries(&after, file),
        is_destructive: Some(!affected.is_empty()),
        ..Default::default()
    })
}
