//! Group consumer options.

use std::time::Duration;

use crate::error::{Error, Result};
use crate::options::{ConsumerOptions, OffsetReset, builders, ensure};

/// The partition assignment strategy. All members of a group must use the same one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Assignor {
    /// The group's current strategy, or `Sticky` for a new group.
    #[default]
    OfGroup,
    /// Balances partition counts while moving as few partitions as possible.
    Sticky,
    /// Gives each member a contiguous range of each topic, so that equal keys of co-partitioned
    /// topics reach the same member.
    Range,
    /// Like `Sticky`, but among equally balanced assignments prefers members in a rack with a
    /// replica of the partition.
    RackAware,
}

impl Assignor {
    /// The name used in the protocol.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Assignor::OfGroup => "",
            Assignor::Sticky => "sticky",
            Assignor::Range => "range",
            Assignor::RackAware => "rack-aware",
        }
    }
}

/// Options of a group consumer.
///
/// A zero session timeout, rebalance timeout or poll interval selects the broker's default.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupOptions {
    /// The group ID, 1 to 249 bytes.
    pub group: String,
    /// Topics to read, by name; they must exist.
    pub topics: Vec<String>,
    /// A regular expression that must match the whole topic name, in the syntax of the Rust `regex`
    /// crate. Topics created later are read from the beginning.
    pub topic_pattern: Option<String>,
    /// Enables static membership. A member that joins with this ID replaces its predecessor and
    /// inherits its partitions, so a restart within the session timeout causes no rebalance.
    pub instance_id: Option<String>,
    /// The assignment strategy. Default: the group's current strategy.
    pub assignor: Assignor,
    /// How long the member may go without a heartbeat before its partitions are reassigned. 0.5 s
    /// to 30 min; default: the broker's setting.
    pub session_timeout: Duration,
    /// Time allowed for releasing partitions, of which the application gets three quarters. 1 s to
    /// 1 h; default: the broker's setting.
    pub rebalance_timeout: Duration,
    /// The maximum time between calls to [`recv`](crate::GroupConsumer::recv), from 1 s to 24 h.
    /// Defaults to the broker's setting.
    pub max_poll_interval: Duration,
    /// Interval for automatically committing the records returned before the latest `recv` call.
    /// `None` disables auto-commit. Default 1 s.
    pub auto_commit: Option<Duration>,
    /// Where to start a partition without a committed offset. Partitions and topics added after the
    /// member joined are always read from the start. Default: earliest.
    pub offset_reset: OffsetReset,
    /// Where to continue if the position is not in the log, for example because retention has deleted
    /// unread records. Default: `None`, which continues at the first retained record, unless
    /// `offset_reset` is [`OffsetReset::Error`].
    pub out_of_range: Option<OffsetReset>,
    /// Fetch options. They must not set `offset_reset`.
    pub fetch: ConsumerOptions,
    /// How long [`close`](crate::GroupConsumer::close) may take, including the time for the
    /// listener. Default 5 s.
    pub leave_timeout: Duration,
}

impl GroupOptions {
    /// Creates options for a member of `group`, with no subscriptions.
    pub fn new(group: impl Into<String>) -> GroupOptions {
        GroupOptions {
            group: group.into(),
            topics: Vec::new(),
            topic_pattern: None,
            instance_id: None,
            assignor: Assignor::default(),
            session_timeout: Duration::ZERO,
            rebalance_timeout: Duration::ZERO,
            max_poll_interval: Duration::ZERO,
            auto_commit: Some(Duration::from_secs(1)),
            offset_reset: OffsetReset::Earliest,
            out_of_range: None,
            fetch: ConsumerOptions::default(),
            leave_timeout: Duration::from_secs(5),
        }
    }

    builders! {
        topic_pattern: Option<String>,
        instance_id: Option<String>,
        assignor: Assignor,
        session_timeout: Duration,
        rebalance_timeout: Duration,
        max_poll_interval: Duration,
        auto_commit: Option<Duration>,
        offset_reset: OffsetReset,
        out_of_range: Option<OffsetReset>,
        fetch: ConsumerOptions,
        leave_timeout: Duration,
    }

    /// Sets [`topics`](Self#structfield.topics).
    #[must_use]
    pub fn topics<S: Into<String>>(mut self, topics: impl IntoIterator<Item = S>) -> Self {
        self.topics = topics.into_iter().map(Into::into).collect();
        self
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.fetch.check()?;
        ensure(
            !self.fetch.has_offset_reset && self.fetch.offset_reset == OffsetReset::default(),
            "fetch.offset_reset",
            "does not apply to a group; set `offset_reset` or `out_of_range` in GroupOptions",
        )?;
        let id = |id: &str| (1..=249).contains(&id.len()) && !id.chars().any(char::is_control);
        ensure(
            id(&self.group),
            "group",
            "must have 1 to 249 bytes and no control characters",
        )?;
        ensure(
            self.instance_id.as_deref().is_none_or(id),
            "instance_id",
            "must have 1 to 249 bytes and no control characters",
        )?;
        check_subscription(&self.topics, self.topic_pattern.as_deref())?;
        let span = |option, value: Duration, from: Duration, to: Duration| {
            let holds = value.is_zero() || (from..=to).contains(&value);
            let message = format!("must be zero (the broker's default) or {from:?} to {to:?}");
            ensure(holds, option, &message)
        };
        let (ms, secs) = (Duration::from_millis, Duration::from_secs);
        span(
            "session_timeout",
            self.session_timeout,
            ms(500),
            secs(1_800),
        )?;
        span(
            "rebalance_timeout",
            self.rebalance_timeout,
            secs(1),
            secs(3_600),
        )?;
        span(
            "max_poll_interval",
            self.max_poll_interval,
            secs(1),
            secs(86_400),
        )?;
        ensure(
            self.auto_commit.is_none_or(|every| every >= ms(10)),
            "auto_commit",
            "must be at least 10 ms, or None",
        )?;
        ensure(
            !self.leave_timeout.is_zero(),
            "leave_timeout",
            "must be longer than 0",
        )
    }
}

pub(crate) fn check_subscription(topics: &[String], pattern: Option<&str>) -> Result<()> {
    if topics.is_empty() && pattern.is_none() {
        return Err(Error::InvalidOption {
            option: "topics, topic_pattern",
            message: "specify at least one topic or a pattern".to_owned(),
        });
    }
    Ok(())
}
