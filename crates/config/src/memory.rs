//! Lowers buffer limits to fit a container's memory limit.
//!
//! Client data is held in three places: requests being received, batches awaiting a majority, and
//! HTTP/2 receive windows. Each gets a share. The rest is for the broker itself and the page cache,
//! which also counts toward the limit.

use std::path::{Path, PathBuf};

use super::{BrokerConfig, ByteSize};

/// The minimum supported memory for a broker.
pub const MEMORY_MIN: u64 = 256 << 20;
/// The memory used by an idle broker.
const IDLE_BROKER_BYTES: u64 = 64 << 20;
/// The number of connections assumed to fill their HTTP/2 receive windows at the same time.
const BUSY_CONNECTIONS: u64 = 100;
/// The smallest window advertised, which is the HTTP/2 default.
const WINDOW_MIN: u64 = 64 << 10;
/// A request's overhead in addition to its batch.
const REQUEST_OVERHEAD: u64 = 1 << 20;

/// The process's memory limit in bytes, if any: the lowest limit among its cgroups.
pub fn memory_limit() -> Option<u64> {
    let groups = timberline_runtime::read_proc_file("/proc/self/cgroup")?;
    limit_below(Path::new("/sys/fs/cgroup"), &groups)
}

fn limit_below(root: &Path, groups: &str) -> Option<u64> {
    let files = groups.lines().filter_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, path) = (fields.next()?, fields.next()?);
        let (base, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            _ if controllers
                .split(',')
                .any(|controller| controller == "memory") =>
            {
                (root.join("memory"), "memory.limit_in_bytes")
            }
            _ => return None,
        };
        Some((base, path.trim_start_matches('/').to_owned(), file))
    });
    let limits = files.flat_map(|(base, path, file)| {
        // A container may have its own cgroup mounted as the root while the reported path is the
        // host's.
        let path = PathBuf::from(path);
        let groups: Vec<PathBuf> = path
            .ancestors()
            .map(|controller| base.join(controller))
            .collect();
        groups.into_iter().filter_map(move |group| {
            let text = std::fs::read_to_string(group.join(file)).ok()?;
            text.trim().parse::<u64>().ok()
        })
    });
    // cgroup v1 reports "no limit" as a very large number.
    limits.min().filter(|limit| *limit < 1 << 60)
}

impl BrokerConfig {
    /// Lowers limits to fit in `memory` bytes. Returns the changed keys and their new values.
    pub fn fit_into(&mut self, memory: u64) -> Vec<(&'static str, ByteSize)> {
        let free = memory.saturating_sub(IDLE_BROKER_BYTES).max(memory / 4);
        let (limits, kafka) = (&mut self.limits, &mut self.kafka);
        let window = (free / 4 / BUSY_CONNECTIONS).max(WINDOW_MIN);
        let bounds = [
            (
                "limits.broker_in_flight_bytes",
                &mut limits.broker_in_flight_bytes,
                free / 4,
            ),
            (
                "limits.partition_in_flight_bytes",
                &mut limits.partition_in_flight_bytes,
                free / 8,
            ),
            (
                "limits.stream_in_flight_bytes",
                &mut limits.stream_in_flight_bytes,
                free / 8,
            ),
            ("kafka.receive_bytes", &mut kafka.receive_bytes, free / 4),
            (
                "kafka.request_bytes_max",
                &mut kafka.request_bytes_max,
                free / 4,
            ),
        ];
        // Always leave room for the largest batch that a topic can accept.
        let minimum = limits.message_bytes_max.0 + REQUEST_OVERHEAD;
        let bounds = bounds.map(|(key, value, share)| (key, value, share.max(minimum)));
        let windows = [
            ("limits.stream_window", &mut limits.stream_window, window),
            (
                "limits.connection_window",
                &mut limits.connection_window,
                window,
            ),
        ];
        let keys = ("compaction.memory", &mut self.compaction.memory, free / 8);
        let mut lowered = Vec::new();
        for (key, value, share) in bounds.into_iter().chain(windows).chain([keys]) {
            if value.0 > share {
                value.0 = share;
                lowered.push((key, *value));
            }
        }
        lowered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(files: &[(&str, &str)], groups: &str) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        limit_below(root.path(), groups)
    }

    #[test]
    fn the_lowest_cgroup_limit_applies() {
        let groups = "0::/pods/one\n";
        let files = [
            ("memory.max", "max\n"),
            ("pods/memory.max", "3000\n"),
            ("pods/one/memory.max", "max\n"),
        ];
        assert_eq!(limit(&files, groups), Some(3000));
        // In a container, the process's cgroup is the root.
        assert_eq!(limit(&[("memory.max", "2000\n")], groups), Some(2000));
        assert_eq!(limit(&[("memory.max", "max\n")], groups), None);
        let older = "5:cpu,memory:/docker/1\n3:pids:/\n0::/\n";
        let files = [
            ("memory/docker/1/memory.limit_in_bytes", "1000\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
        ];
        assert_eq!(limit(&files, older), Some(1000));
        assert_eq!(limit(&files[1..], older), None);
        assert_eq!(limit(&[], ""), None);
    }

    #[test]
    fn bounds_fit_into_the_memory_and_are_never_raised() {
        let mut config = BrokerConfig::default();
        assert_eq!(config.fit_into(16 << 30), []);
        assert_eq!(config, BrokerConfig::default());
        let lowered = config.fit_into(MEMORY_MIN);
        assert_eq!(lowered.len(), 8, "{lowered:?}");
        let sum = config.limits.broker_in_flight_bytes.0 + config.kafka.receive_bytes.0;
        assert!(sum <= MEMORY_MIN / 2);
        assert_eq!(config.fit_into(MEMORY_MIN), []);
        config.fit_into(0);
        assert!(config.limits.stream_window.0 >= WINDOW_MIN);
    }
}
