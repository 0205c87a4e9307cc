//! Consumer groups and transactions.

use super::{CENTURY, DAY, SECOND};
use crate::schema::section;
use crate::units::Span;

section! {
    /// Consumer groups.
    GroupsSection {
        /// Default session timeout: the maximum time between a member's heartbeats. While it is 10 s,
        /// Kafka's KIP-848 consumers have 45 s, as on Kafka.
        session_timeout: Span = Span(10 * SECOND), Span(500) => Span(1800 * SECOND);
        /// Default rebalance timeout: the time that a member has to release partitions.
        rebalance_timeout: Span = Span(60 * SECOND), Span(SECOND) => Span(3600 * SECOND);
        /// Default maximum time between an application's polls.
        max_poll_interval: Span = Span(300 * SECOND), Span(SECOND) => Span(DAY);
        /// Committed offsets are kept for this long after their group has lost its last member.
        offsets_retention: Span = Span(7 * DAY), Span(SECOND) => Span(CENTURY);
        /// Maximum number of members per group.
        members_max: usize = 10_000, 1 => 100_000;
        /// Maximum number of groups per coordinator. Each coordinator holds a sixteenth of all
        /// groups.
        groups_max: usize = 100_000, 1 => 10_000_000;
    }
}

section! {
    /// Transactions.
    TransactionsSection {
        /// Maximum transaction timeout that a producer may request. If a producer dies,
        /// read_committed consumers wait for its timeout. Flink requests one hour.
        max_timeout: Span = Span(900 * SECOND), Span(SECOND) => Span(7 * DAY);
        /// A transactional ID expires after being unused for this long.
        ids_retention: Span = Span(7 * DAY), Span(SECOND) => Span(CENTURY);
    }
}
