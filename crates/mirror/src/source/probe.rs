//! Tries calls in order to learn what the source permits.

use std::sync::Arc;

use timberline_kafka::Code;
use timberline_kafka::messages::{fetch, metadata};

use super::{Source, check, fetch_request, version};
use crate::Error;

impl Source {
    /// Whether ACLs can hide topics. Only a user who may describe every topic is told that an unused
    /// name does not exist.
    pub(crate) async fn may_hide_topics(&mut self) -> Result<bool, Error> {
        let request = metadata::Request {
            topics: Some(vec![metadata::MetadataRequestTopic {
                name: Some("0-timberline-mirror-checks-its-permissions".to_owned()),
                ..Default::default()
            }]),
            allow_auto_topic_creation: false,
            ..metadata::Request::default()
        };
        let any = self.any_broker()?;
        let response = self.send_request(any, &request, version::METADATA).await?;
        let refused = Code::TopicAuthorizationFailed.number();
        Ok((response.topics.iter()).any(|topic| topic.error_code == refused))
    }

    /// Looks up a partition's offsets, and fetches its first batch without waiting for one.
    pub(crate) async fn try_reading(
        &mut self,
        topic: &Arc<str>,
        partition: i32,
        leader: i32,
    ) -> Result<(), Error> {
        let start = self.range(topic, partition, leader).await?.start;
        let request = fetch::Request {
            max_wait_ms: 0,
            max_bytes: 1,
            ..fetch_request(vec![(Arc::clone(topic), partition, start)])
        };
        let response = self.send_request(leader, &request, version::FETCH).await?;
        let partitions = response
            .responses
            .iter()
            .flat_map(|topic| &topic.partitions);
        let codes = partitions
            .map(|data| data.error_code)
            .chain([response.error_code]);
        // Retention may just have moved the start.
        codes
            .filter(|code| *code != Code::OffsetOutOfRange.number())
            .try_for_each(|code| check("the Fetch request", code))
    }
}
