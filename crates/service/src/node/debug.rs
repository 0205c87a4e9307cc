//! Diagnostics: the configuration without secrets, recent log lines and the Raft state of replicas.
//!
//! Served on the HTTP listener as `/debug/config`, `/debug/log` and `/debug/replicas`.
//! `timberline debug bundle` collects them.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::io;
use std::sync::Arc;

use timberline_cluster::reassign::view;
use timberline_config::BrokerConfig;
use timberline_replication::partition::{METADATA, Partition};
use timberline_replication::replicas::LocalReplicas;
use timberline_runtime::sync::Mutex;

/// Maximum bytes of log output retained.
const LOG_BYTES_MAX: usize = 256 << 10;
/// Maximum number of replicas described.
const REPLICAS_MAX: usize = 1000;
/// Values of keys that contain these words are redacted.
const SECRET: &[&str] = &["password", "secret", "token", "credential", "private_key"];

/// The most recent log lines. This is global because logging is process-wide.
static LOG: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());

/// A writer that retains the last 256 KiB of output, in whole lines. Each write contains one or
/// more lines.
#[derive(Clone, Copy, Debug)]
pub struct LogTail;

impl LogTail {
    /// Creates a writer. The tracing subscriber calls this for each line.
    pub fn writer() -> LogTail {
        LogTail
    }
}

impl io::Write for LogTail {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        append_bounded(&mut LOG.lock(), bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Appends log output. Evicts old lines first, because exceeding the capacity once would double the
/// queue's memory permanently.
fn append_bounded(log: &mut VecDeque<u8>, bytes: &[u8]) {
    if bytes.len() > LOG_BYTES_MAX {
        return;
    }
    if let Some(over @ 1..) = (log.len() + bytes.len()).checked_sub(LOG_BYTES_MAX) {
        let line_end = log.iter().skip(over - 1).position(|byte| *byte == b'\n');
        log.drain(..line_end.map_or(log.len(), |at| over + at));
    }
    log.reserve_exact(LOG_BYTES_MAX - log.len());
    log.extend(bytes);
}

/// The retained log lines.
pub fn log() -> Vec<u8> {
    LOG.lock().iter().copied().collect()
}

/// Describes the metadata replica and each local replica without a known leader, one per line.
pub(crate) async fn replicas(replicas: &LocalReplicas) -> String {
    let metadata = replicas.topology.hosted(METADATA.0, METADATA.1);
    let topics = replicas.directory.topics();
    let hosted = topics.iter().flat_map(|topic| {
        let without = |partition: &Arc<Partition>| partition.leader_state().leader.is_none();
        let partitions = topic.hosted().into_iter().filter(without);
        partitions.map(|partition| (topic.name.as_str(), partition))
    });
    let all = metadata.map(|metadata| ("metadata", metadata)).into_iter();
    let mut text = String::new();
    for (name, partition) in all.chain(hosted).take(REPLICAS_MAX) {
        let (number, replica, log) = (partition.number, partition.replica, &partition.log);
        let _ = write!(
            text,
            "{name}/{number} replica {replica} {:?}",
            log.hard_state()
        );
        let _ = write!(
            text,
            " {:?} {:?}",
            log.durability(),
            partition.leader_state()
        );
        let _ = match view(&replicas.shards, replica).await {
            Some(view) => writeln!(text, " {view:?}"),
            None => writeln!(text, " is not participating"),
        };
    }
    text
}

/// Formats all keys and values as a configuration file, with secrets hidden.
pub fn config(config: &BrokerConfig) -> String {
    let mut text = format!("# timberline {}\n", timberline_base::version::current());
    for (key, value) in config.values() {
        let value = match is_secret(&key) && value != "\"\"" {
            true => "\"(redacted)\"".to_owned(),
            false => without_userinfo(&value),
        };
        let _ = writeln!(text, "{key} = {value}");
    }
    text
}

/// Whether a key's name suggests a secret. This is a precaution for future keys.
pub(crate) fn is_secret(key: &str) -> bool {
    SECRET.iter().any(|word| key.contains(word))
}

/// Hides the credentials in `scheme://USER:PASSWORD@host`.
pub(crate) fn without_userinfo(value: &str) -> String {
    let Some((scheme, rest)) = value.split_once("://") else {
        return value.to_owned();
    };
    // A secret key may contain slashes.
    let authority = rest.find('"').unwrap_or(rest.len());
    match rest[..authority].rfind('@') {
        Some(at) => format!("{scheme}://(redacted)@{}", &rest[at + 1..]),
        None => value.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_keeps_whole_lines_from_the_end() {
        let mut log = VecDeque::new();
        let line = format!("{}\n", "x".repeat(999));
        for n in 0..1000 {
            append_bounded(&mut log, format!("{n:04}{}", &line[4..]).as_bytes());
        }
        assert!(log.len() <= LOG_BYTES_MAX && log.len() > LOG_BYTES_MAX - 1000);
        let text = String::from_utf8(log.iter().copied().collect()).unwrap();
        assert!(text.lines().all(|line| line.len() == 999));
        assert!(text.lines().last().unwrap().starts_with("0999"));
        // A line longer than the whole buffer is dropped.
        append_bounded(&mut log, &[b'y'; 2 * LOG_BYTES_MAX]);
        assert_eq!((log.len(), log.capacity()), (text.len(), LOG_BYTES_MAX));
    }

    #[test]
    fn the_configuration_round_trips_and_secrets_are_redacted() {
        let mut with_secrets = BrokerConfig::default();
        with_secrets.telemetry.otlp_endpoint = "http://me:hush@collector:4317".to_owned();
        let text = config(&with_secrets);
        assert!(text.contains("broker.id = 1\n"), "{text}");
        assert!(
            text.contains("\"http://(redacted)@collector:4317\""),
            "{text}"
        );
        assert!(!text.contains("hush"));
        toml::from_str::<toml::Table>(&text).unwrap();
        for (key, secret) in [
            ("tls.key_password", true),
            ("auth.token", true),
            ("cluster.shared_secret", true),
            ("broker.id", false),
            ("limits.message_bytes_max", false),
        ] {
            assert_eq!(is_secret(key), secret, "{key}");
        }
    }
}
