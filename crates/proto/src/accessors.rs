//! Constructors and derived values of the generated messages.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::LazyLock;

use crate::error::{ApiError, Reason};
use crate::v1::{self, plan_restore_request};

/// A topic's unique ID. A recreated topic gets a new ID.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TopicId(pub [u8; 16]);

impl TopicId {
    /// Returns `None` unless `bytes` is 16 bytes long.
    pub fn from_wire(bytes: &[u8]) -> Option<TopicId> {
        bytes.try_into().ok().map(TopicId)
    }
}

impl fmt::Display for TopicId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        uuid::Uuid::from_bytes(self.0).fmt(f)
    }
}

impl fmt::Debug for TopicId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Adds a getter for each field that brokers always set, although its type is optional.
macro_rules! always_set {
    ($($message:ident . $field:ident : $kind:ident,)*) => {$(
        impl v1::$message {
            #[doc = concat!("The field `", stringify!($field), "`, which brokers always set.")]
            pub fn $field(&self) -> &v1::$kind {
                static EMPTY: LazyLock<v1::$kind> = LazyLock::new(v1::$kind::default);
                self.$field.as_ref().unwrap_or(&EMPTY)
            }
        }
    )*};
}

always_set! {
    BrokerStatus.broker: BrokerInfo,
    ClusterInfoResponse.cluster: ClusterInfo,
    DescribeTopicResponse.topic: TopicInfo,
    GetSavedPositionsResponse.point: RestorePoint,
    QueuePartition.totals: QueueTotals,
    RestorePlan.point: RestorePoint,
    RestoreResponse.point: RestorePoint,
    RestoreStatus.point: RestorePoint,
    Transaction.producer: ProducerIdentity,
}

impl v1::ItemError {
    /// The reason, unless it is unknown to this version.
    pub fn reason(&self) -> Option<Reason> {
        Reason::parse(&self.reason)
    }
}

fn unless_failed<T>(value: T, error: Option<&v1::ItemError>) -> Result<T, ApiError> {
    error.map_or(Ok(value), |error| Err(ApiError::from_item(error)))
}

impl v1::TrimResult {
    /// The new log start offset.
    ///
    /// # Errors
    /// The partition was not trimmed.
    pub fn result(&self) -> Result<i64, ApiError> {
        unless_failed(self.log_start_offset, self.error.as_ref())
    }
}

impl v1::ResetOffsetsResult {
    /// The new offset.
    ///
    /// # Errors
    /// The offset was not reset.
    pub fn result(&self) -> Result<i64, ApiError> {
        unless_failed(self.offset, self.error.as_ref())
    }
}

impl v1::TopicInfo {
    /// The topic's ID. It is nil in the response to a validation.
    pub fn id(&self) -> TopicId {
        TopicId::from_wire(&self.topic_id).unwrap_or_default()
    }
}

impl v1::Operation {
    /// The affected topic, if any.
    pub fn topic_id(&self) -> Option<TopicId> {
        TopicId::from_wire(&self.partition.as_ref()?.topic_id)
    }
}

impl v1::ConfigChange {
    /// Sets a key.
    pub fn set(key: impl Into<String>, value: impl Into<String>) -> Self {
        let (key, value) = (key.into(), Some(value.into()));
        Self { key, value }
    }

    /// Resets a key to its default.
    pub fn reset(key: impl Into<String>) -> Self {
        let (key, value) = (key.into(), None);
        Self { key, value }
    }
}

impl fmt::Display for v1::Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.advice.as_str() {
            "" => f.write_str(&self.message),
            advice => write!(f, "{}; {advice}", self.message),
        }
    }
}

impl v1::TopicPreview {
    /// Whether the change is destructive. A broker of 0.1.5 only warns.
    pub fn needs_confirmation(&self) -> bool {
        self.is_destructive.unwrap_or(!self.warnings.is_empty())
    }
}

impl v1::Acl {
    /// Allows a user an operation from any host. The cluster needs no name.
    pub fn allow(
        user: impl Into<String>,
        operation: v1::AclOperation,
        resource: v1::AclResource,
        name: impl Into<String>,
    ) -> Self {
        Self {
            resource: resource.into(),
            name: match resource {
                v1::AclResource::Cluster => "kafka-cluster".to_owned(),
                _ => name.into(),
            },
            pattern: v1::AclPattern::Literal.into(),
            user: user.into(),
            host: "*".to_owned(),
            operation: operation.into(),
            deny: false,
        }
    }

    /// Makes the ACL apply to all names that begin with its own.
    #[must_use]
    pub fn prefixed(mut self) -> Self {
        self.set_pattern(v1::AclPattern::Prefixed);
        self
    }

    /// Whether the name is matched as a prefix.
    pub fn is_prefixed(&self) -> bool {
        self.pattern() == v1::AclPattern::Prefixed
    }
}

impl v1::Quota {
    /// Whether `other` has the same user and client ID.
    pub fn has_entity_of(&self, other: &Self) -> bool {
        (&self.user, &self.client_id) == (&other.user, &other.client_id)
    }
}

impl v1::RestoreClusterRequest {
    /// Restores the newest point at a URL.
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            ..Self::default()
        }
    }
}

impl v1::RestoreTopicRequest {
    /// Restores a topic from this cluster's newest point.
    pub fn new(name: impl Into<String>, new_name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            new_name: new_name.into(),
            ..Self::default()
        }
    }
}

impl plan_restore_request::Request {
    /// The time and the number that select the point.
    pub fn point(&self) -> (Option<i64>, Option<u64>) {
        match self {
            Self::Cluster(restore) => (restore.at_ms, restore.number),
            Self::Topic(restore) => (restore.at_ms, restore.number),
            Self::Rollback(restore) => (restore.at_ms, restore.number),
        }
    }

    /// Makes the request use exactly this point.
    pub fn set_point(&mut self, point: &v1::RestorePoint) {
        let (at_ms, number) = match self {
            Self::Cluster(restore) => (&mut restore.at_ms, &mut restore.number),
            Self::Topic(restore) => (&mut restore.at_ms, &mut restore.number),
            Self::Rollback(restore) => (&mut restore.at_ms, &mut restore.number),
        };
        (*at_ms, *number) = (Some(point.time_ms), Some(point.number));
    }
}

impl v1::RestorePoint {
    /// Whether the point is known to lack something.
    pub fn is_damaged(&self) -> bool {
        !self.damage.is_empty()
    }
}

impl v1::DescribeDelaysResponse {
    /// The number of undelivered records, if it is known.
    pub fn waiting(&self) -> Option<i64> {
        let waiting: Option<i64> = self.partitions.iter().map(|at| at.waiting).sum();
        waiting.filter(|_| self.delay_topic.is_some() || self.other_delay_topics.is_empty())
    }
}

impl v1::QueueSummary {
    /// Describes the dead-letter loop, if there is one.
    pub fn loop_warning(&self) -> Option<String> {
        crate::procedures::loop_warning(&self.dead_letter_loop)
    }
}

impl v1::DescribeQueueResponse {
    /// The topics in which the queue has a start offset.
    pub fn topics(&self) -> BTreeSet<&str> {
        self.partitions.iter().map(|at| at.topic.as_str()).collect()
    }

    /// The number of unfinished records, if it is known in all partitions.
    pub fn lag(&self) -> Option<i64> {
        self.partitions.iter().map(|at| at.lag).sum()
    }

    /// The age of the oldest unfinished record.
    pub fn oldest_ms(&self) -> Option<i64> {
        self.partitions.iter().filter_map(|at| at.oldest_ms).max()
    }
}

impl v1::QueuePartition {
    /// Why records are not delivered, or the lag is unknown.
    pub fn problem_or_error(&self) -> Option<&str> {
        let error = self.error.as_ref().map(|error| error.message.as_str());
        Some(self.problem.as_str())
            .filter(|text| !text.is_empty())
            .or(error)
    }
}
