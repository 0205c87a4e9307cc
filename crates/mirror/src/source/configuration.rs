//! Reads the settings of the source's brokers, topics and groups.

use timberline_kafka::messages::describe_configs;

use super::{Source, check, version};
use crate::Error;
use crate::settings::{Origin, Setting, drop_unused_limit, pause_delivery, replace_empty_policy};

/// Kafka's configuration resource type for topics.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
/// The resource type for groups, and the source of a value that is set on a group.
const GROUP: i8 = 32;
const SET_ON_GROUP: i8 = 8;
/// Kafka's `ConfigSource` codes for a topic override and for the built-in default. The codes
/// between them denote broker settings.
const SET_ON_TOPIC: i8 = 1;
const BUILT_IN_DEFAULT: i8 = 5;
const TOPICS_PER_REQUEST: usize = 500;

impl Source {
    /// Fetches a topic's effective configuration.
    pub(crate) async fn settings(&mut self, topic: &str) -> Result<Vec<Setting>, Error> {
        let mut settings = self.configuration(TOPIC, topic).await?;
        replace_empty_policy(&mut settings);
        pause_delivery(&mut settings);
        drop_unused_limit(&mut settings);
        Ok(settings)
    }

    /// Fetches a group's effective configuration. Explicit values have [`Origin::Topic`].
    pub(crate) async fn group_settings(&mut self, group: &str) -> Result<Vec<Setting>, Error> {
        self.configuration(GROUP, group).await
    }

    /// The largest batch that the brokers accept, if they reveal it.
    pub(crate) async fn record_bytes_max(&mut self) -> Option<usize> {
        let broker = self.any_broker().ok()?.to_string();
        let settings = self.configuration(BROKER, &broker).await.ok()?.into_iter();
        let limits = settings
            .filter(|item| ["message.max.bytes", "limits.message_bytes_max"].contains(&&*item.key));
        limits.filter_map(|item| item.value.parse().ok()).max()
    }

    async fn configuration(
        &mut self,
        resource_type: i8,
        name: &str,
    ) -> Result<Vec<Setting>, Error> {
        let request = describe_configs::Request {
            resources: vec![describe_configs::DescribeConfigsResource {
                resource_type,
                resource_name: name.to_owned(),
                configuration_keys: None,
            }],
            ..describe_configs::Request::default()
        };
        let any = self.any_broker()?;
        let response = self
            .send_request(any, &request, version::DESCRIBE_CONFIGS)
            .await?;
        let response = response.results.into_iter().next().unwrap_or_default();
        check(
            match resource_type {
                TOPIC => "the request for a topic's configuration",
                _ => "the request for a group's configuration",
            },
            response.error_code,
        )?;
        let setting = |item: describe_configs::DescribeConfigsResourceResult| {
            let origin = match item.config_source {
                SET_ON_TOPIC | SET_ON_GROUP => Origin::Topic,
                BUILT_IN_DEFAULT => Origin::BuiltIn,
                _ => Origin::Brokers,
            };
            Some(Setting {
                key: item.name,
                value: item.value?,
                origin,
            })
        };
        Ok(response.configs.into_iter().filter_map(setting).collect())
    }

    /// Returns the topics that have a value for `key`, with that value. Omits those that were deleted or
    /// may not be described.
    pub(crate) async fn setting_of_each(
        &mut self,
        topics: &[&str],
        key: &str,
    ) -> Result<Vec<(String, String)>, Error> {
        let mut found = Vec::new();
        for names in topics.chunks(TOPICS_PER_REQUEST) {
            let resources = names
                .iter()
                .map(|&name| describe_configs::DescribeConfigsResource {
                    resource_type: TOPIC,
                    resource_name: name.to_owned(),
                    configuration_keys: Some(vec![key.to_owned()]),
                });
            let request = describe_configs::Request {
                resources: resources.collect(),
                ..describe_configs::Request::default()
            };
            let any = self.any_broker()?;
            let response = self
                .send_request(any, &request, version::DESCRIBE_CONFIGS)
                .await?;
            found.extend(response.results.into_iter().filter_map(|result| {
                let entry = result.configs.into_iter().find(|entry| entry.name == key)?;
                Some((result.resource_name, entry.value?))
            }));
        }
        Ok(found)
    }
}
