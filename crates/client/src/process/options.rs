//! Options for running a handler over a consumer group.

use std::time::Duration;

use crate::error::Result;
use crate::group::options::GroupOptions;
use crate::options::ensure;

/// Which records of a partition are handled one at a time, in the order of their offsets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Order {
    /// Those with the same key. Records without a key are not ordered.
    #[default]
    Key,
    /// All of them.
    Partition,
    /// None of them.
    None,
}

/// Options of [`Client::process`](crate::Client::process).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ProcessOptions {
    /// The group and its topics. `auto_commit` is the interval between commits of finished records, and
    /// cannot be `None`.
    pub group: GroupOptions,
    /// The maximum number of handlers that run at once, over all partitions. Default 64.
    pub concurrency: usize,
    /// Which records wait for each other. Default: those with the same key.
    pub order: Order,
    /// The maximum size of the records from each partition's first unfinished record on, in total. A record
    /// counts as its uncompressed size plus 512 bytes. Prefetching adds at most a 32nd of this, or one
    /// batch, per broker. At least 128 KiB; default 64 MiB.
    pub buffer_bytes: usize,
    /// The number of failed attempts after which a record has failed. Apart from the first, an attempt counts
    /// only while other records succeed, so that an outage fails no record unless this is 1. Default 10.
    pub max_attempts: u32,
    /// The delay before a record's second attempt. It doubles with each further one. Default 100 ms.
    pub retry_backoff: Duration,
    /// The maximum delay between attempts, and between the probes during an outage. Default 10 s.
    pub retry_backoff_max: Duration,
    /// An existing topic to which failed records are copied. By default there is none, and a failed record
    /// ends the call with its error.
    pub dead_letter_topic: Option<String>,
    /// How long a rebalance or the shutdown waits for running handlers before it cancels them. A rebalance
    /// waits at most three quarters of the group's rebalance timeout. Default 20 s.
    pub drain_timeout: Duration,
}

/// Unlike `builders!`, these take the exact type, so that a number needs no suffix.
macro_rules! setters {
    ($($name:ident: $type:ty),* $(,)?) => {
        $(
            #[doc = concat!("Sets [`", stringify!($name), "`](Self#structfield.", stringify!($name), ").")]
            #[must_use]
            pub fn $name(mut self, value: $type) -> Self {
                self.$name = value;
                self
            }
        )*
    };
}

impl ProcessOptions {
    /// Creates the default options for a group.
    pub fn new(group: GroupOptions) -> ProcessOptions {
        ProcessOptions {
            group,
            concurrency: 64,
            order: Order::default(),
            buffer_bytes: 64 << 20,
            max_attempts: 10,
            retry_backoff: Duration::from_millis(100),
            retry_backoff_max: Duration::from_secs(10),
            dead_letter_topic: None,
            drain_timeout: Duration::from_secs(20),
        }
    }

    setters! {
        concurrency: usize,
        order: Order,
        buffer_bytes: usize,
        max_attempts: u32,
        retry_backoff: Duration,
        retry_backoff_max: Duration,
        drain_timeout: Duration,
    }

    /// Sets [`dead_letter_topic`](Self#structfield.dead_letter_topic).
    #[must_use]
    pub fn dead_letter_topic(mut self, topic: impl Into<String>) -> Self {
        self.dead_letter_topic = Some(topic.into());
        self
    }

    /// The delay after this many attempts, at least one.
    pub(super) fn backoff(&self, attempts: u32) -> Duration {
        let factor = 2u32.saturating_pow(attempts - 1);
        self.retry_backoff
            .saturating_mul(factor)
            .min(self.retry_backoff_max)
    }

    pub(crate) fn check(&self) -> Result<()> {
        const DAY: Duration = Duration::from_hours(24);
        self.group.check()?;
        ensure(
            self.group.auto_commit.is_some(),
            "auto_commit",
            "cannot be None: `process` commits finished records itself, at this interval",
        )?;
        ensure(self.concurrency > 0, "concurrency", "must be at least 1")?;
        ensure(self.max_attempts > 0, "max_attempts", "must be at least 1")?;
        ensure(
            self.buffer_bytes >= 128 << 10,
            "buffer_bytes",
            "must be at least 128 KiB",
        )?;
        ensure(
            !self.retry_backoff.is_zero(),
            "retry_backoff",
            "must be longer than 0",
        )?;
        ensure(
            (self.retry_backoff..=DAY).contains(&self.retry_backoff_max),
            "retry_backoff_max",
            "must be between retry_backoff and 24 h",
        )?;
        ensure(
            self.drain_timeout <= DAY,
            "drain_timeout",
            "must be at most 24 h",
        )?;
        let mut topics = self.group.topics.iter();
        topics.try_for_each(|topic| self.check_source(topic))
    }

    /// A group that reads its own dead letters would copy them endlessly.
    pub(crate) fn check_source(&self, topic: &str) -> Result<()> {
        ensure(
            self.dead_letter_topic.as_deref() != Some(topic),
            "dead_letter_topic",
            "must not be one of the topics that the group reads",
        )
    }
}

impl From<GroupOptions> for ProcessOptions {
    fn from(group: GroupOptions) -> ProcessOptions {
        ProcessOptions::new(group)
    }
}
