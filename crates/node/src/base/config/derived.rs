//! Derives the settings of the replicated state machines from the configuration.

use timberline_state::groups::limits::Settings;
use timberline_state::topic::config::Defaults;
use timberline_state::transactions::api as transactions;

use super::{BrokerConfig, Span};

impl BrokerConfig {
    /// Defaults and limits for topic configuration.
    pub(crate) fn topic_defaults(&self) -> Defaults {
        Defaults {
            retention_ms: self.log.retention_time.0.map(|span| span.0),
            retention_bytes: self.log.retention_bytes.0.map(|size| size.0),
            segment_bytes: self.log.segment_bytes.0,
            segment_ms: self.log.segment_time.0,
            max_message_bytes: self.log.max_message_bytes.0,
            message_bytes_max: self.limits.message_bytes_max.0,
        }
    }

    /// Settings for transaction coordinators.
    pub(crate) fn transaction_settings(&self) -> transactions::Settings {
        let ms = |span: Span| i64::try_from(span.0).unwrap_or(i64::MAX);
        let transactions = &self.transactions;
        let longest = u32::try_from(transactions.max_timeout.0).unwrap_or(u32::MAX);
        transactions::Settings::new(longest, ms(transactions.ids_retention))
    }

    /// Bounds and timeouts of consumer groups.
    pub(crate) fn group_settings(&self) -> Settings {
        let ms = |span: Span| i64::try_from(span.0).unwrap_or(i64::MAX);
        let groups = &self.groups;
        Settings {
            members_max: groups.members_max,
            groups_max: groups.groups_max,
            offsets_retention_ms: ms(groups.offsets_retention),
            session_timeout_ms: ms(groups.session_timeout),
            rebalance_timeout_ms: ms(groups.rebalance_timeout),
            max_poll_interval_ms: ms(groups.max_poll_interval),
            initial_rebalance_delay_ms: ms(self.kafka.first_rebalance_delay),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_machine_defaults_match_the_configuration_defaults() {
        let config = BrokerConfig::default();
        assert_eq!(config.topic_defaults(), Defaults::default());
        assert_eq!(config.group_settings(), Settings::default());
    }
}
