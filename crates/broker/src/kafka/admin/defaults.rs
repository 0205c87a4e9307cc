//! The cluster's defaults for topics, which Kafka's tools know as the brokers' `--entity-default`.

use timberline_kafka::messages::describe_configs::DescribeConfigsResourceResult;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{AlterTopicDefaultsRequest, ConfigChange, ConfigEntry, ConfigSource};
use timberline_state::topic::defaults::KEYS;

use super::keys::{broker_synonym, kind, normalized, source};
use crate::kafka::Client;

/// The topic key whose default a broker key holds.
pub(super) fn topic_key(name: &str) -> Option<&'static str> {
    KEYS.into_iter()
        .find(|key| broker_synonym(key).as_deref() == Some(name))
}

/// The defaults under the names of Kafka's broker keys.
pub(super) fn entries(client: &Client) -> impl Iterator<Item = ConfigEntry> + use<> {
    let entries = client.session.topic_defaults().into_iter();
    entries.filter_map(|entry| {
        let key = broker_synonym(&entry.key)?;
        Some(ConfigEntry { key, ..entry })
    })
}

/// With `only_set`, the defaults that were set at run time.
pub(super) fn describe(
    client: &Client,
    only_set: bool,
    with_documentation: bool,
) -> impl Iterator<Item = DescribeConfigsResourceResult> + use<> {
    let listed =
        entries(client).filter(move |at| !only_set || at.source() == ConfigSource::Cluster);
    listed.map(move |entry| DescribeConfigsResourceResult {
        config_source: source(entry.source()),
        config_type: kind(topic_key(&entry.key).unwrap_or_default()),
        documentation: with_documentation.then_some(entry.documentation),
        name: entry.key,
        value: Some(entry.value),
        ..DescribeConfigsResourceResult::default()
    })
}

/// Applies changes of broker keys that all have a [`topic_key`].
pub(super) async fn change(
    client: &Client,
    broker: &str,
    changes: Vec<ConfigChange>,
    validate_only: bool,
) -> Result<(), ApiError> {
    // No broker has a value of its own, so deleting one changes nothing.
    if !broker.is_empty() && changes.iter().any(|change| change.value.is_some()) {
        let cause =
            "defaults for topics are the same on all brokers; set them with --entity-default";
        return Err(ApiError::new(Reason::InvalidArgument, cause));
    }
    if !broker.is_empty() || changes.is_empty() {
        return Ok(());
    }
    let changes = changes.into_iter().filter_map(|change| {
        let key = topic_key(&change.key)?;
        Some(ConfigChange {
            key: key.to_owned(),
            value: change.value.map(|value| normalized(key, &value)),
        })
    });
    let request = AlterTopicDefaultsRequest {
        changes: changes.collect(),
        validate_only,
        ..Default::default()
    };
    client.session.call(request).await.map(drop)
}
