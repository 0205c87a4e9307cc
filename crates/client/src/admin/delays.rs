//! [`Admin`] methods for delayed delivery.

use std::time::Duration;

use timberline_proto::v1;

use crate::admin::{Admin, millis};
use crate::error::Result;

/// The header with a delayed record's delivery time, as decimal Unix milliseconds.
pub const DELIVER_AT_HEADER: &str = "timberline-deliver-at";

impl Admin {
    /// Lets a topic receive delayed records, by creating or completing its delay topic. Without
    /// `max_delay`, a new one accepts 30 days.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, or those of creating a topic.
    pub async fn enable_delays(
        &self,
        topic: &str,
        max_delay: Option<Duration>,
    ) -> Result<v1::DelayTopic> {
        let request = v1::EnableDelaysRequest {
            topic: topic.to_owned(),
            max_delay_ms: max_delay.map(millis),
        };
        self.call(request).await
    }

    /// Finds the topic to which a topic's delayed records are written.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, or `INVALID_ARGUMENT` before [`Admin::enable_delays`].
    pub async fn find_delay_topic(&self, topic: &str) -> Result<v1::DelayTopic> {
        let request = v1::FindDelayTopicRequest {
            topic: topic.to_owned(),
        };
        self.call(request).await
    }

    /// Describes a topic's delays, with up to 1,000 of the records that are due first.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`.
    pub async fn describe_delays(
        &self,
        topic: &str,
        max_records: u32,
    ) -> Result<v1::DescribeDelaysResponse> {
        let request = v1::DescribeDelaysRequest {
            topic: topic.to_owned(),
            max_records,
        };
        self.call(request).await
    }
}
