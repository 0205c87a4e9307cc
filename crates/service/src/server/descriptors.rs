//! Divides the process's file descriptor limit.
//!
//! As descriptors run out, new client connections are held back first, then probes and scrapes, and
//! then segments are closed. The last descriptors are reserved for peers and briefly opened files.

use timberline_config::BrokerConfig;
use timberline_peer::PEER_CONNECTIONS_MAX;
use timberline_storage::StoreOptions;

/// File descriptors reserved for listeners, the journal and checkpoint tables, peer connections and
/// briefly opened files.
const RESERVED: usize = 128;
/// Bounds on the number of descriptors that clients may not use.
const HEADROOM_MAX: usize = 1024;
const HEADROOM_MIN: usize = 32;
/// A file descriptor limit high enough never to be reached.
const SUFFICIENT_LIMIT: usize = 1 << 17;

/// The process's file descriptor limit.
#[derive(Clone, Copy, Debug)]
pub struct Descriptors(usize);

impl Descriptors {
    /// Raises the limit to the maximum that the host allows.
    pub fn of_process() -> Descriptors {
        Descriptors(timberline_storage::raise_limit())
    }

    fn headroom(self) -> usize {
        (self.0 / 8).clamp(HEADROOM_MIN, HEADROOM_MAX)
    }

    /// Client connections may use descriptors below this number.
    pub fn for_clients(self) -> usize {
        self.0.saturating_sub(self.headroom())
    }

    /// Probes, scrapes and segments may use descriptors below this number.
    pub fn for_probes(self) -> usize {
        self.0.saturating_sub(self.headroom() / 2)
    }

    /// Limits open segment files to the descriptors not needed for connections, but allows at least
    /// half of all descriptors.
    pub(super) fn limit_open_segments(
        self,
        config: &BrokerConfig,
        options: StoreOptions,
    ) -> StoreOptions {
        let limit = self.0;
        let connections = config.listen.connections_max + config.listen.http_connections_max;
        let taken = connections + PEER_CONNECTIONS_MAX + RESERVED;
        let descriptors_max = limit.saturating_sub(taken).max(limit / 2);
        // Leave headroom, so that files are closed before one has to be synced just to free its
        // descriptor.
        let open_files_max = options.open_files_max.min(descriptors_max / 4 * 3);
        if open_files_max < options.open_files_max {
            tracing::warn!(
                limit,
                open_files_max,
                clients = self.for_clients(),
                "the limit of open files is low: segments must be closed and reopened, which slows writes to many partitions, and excess connections wait. Raise the hard limit (LimitNOFILE=, --ulimit nofile=)"
            );
        }
        StoreOptions {
            open_files_max,
            descriptors_max,
            descriptors_below: match limit < SUFFICIENT_LIMIT {
                true => self.for_probes(),
                false => usize::MAX,
            },
            ..options
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_leave_descriptors_for_connections() {
        let config = BrokerConfig::default();
        let share = |limit| {
            let shared = Descriptors(limit).limit_open_segments(&config, StoreOptions::default());
            (shared.open_files_max, shared.descriptors_max)
        };
        let wanted = StoreOptions::default().open_files_max;
        assert_eq!(share(1024), (384, 512));
        assert_eq!(share(1 << 20).0, wanted);
        assert!(share(1 << 20).1 < (1 << 20) - 5000);
        assert_eq!(share(usize::MAX).0, wanted);
    }

    #[test]
    fn clients_leave_descriptors_for_brokers_and_probes() {
        let bounds = |limit| {
            let all = Descriptors(limit);
            (all.for_clients(), all.for_probes())
        };
        assert_eq!(bounds(1024), (896, 960));
        assert_eq!(bounds(256), (224, 240));
        assert_eq!(bounds(1 << 20), ((1 << 20) - 1024, (1 << 20) - 512));
    }
}
