//! The audit trail: one JSON line per login, denial or change, written by a dedicated thread.
//!
//! Callers never block. If the disk cannot keep up, lines are dropped and the next line reports the
//! count. Secrets are never written.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde::Serialize;
use timberline_base::clock;
use timberline_base::error::Error;
use timberline_base::lifecycle::Lifecycle;
use timberline_base::tasks::Task;
use timberline_runtime::sync::Mutex;
use timberline_runtime::sync::mpsc::{SyncSender, sync_channel};

use super::audit_file::AuditFile;

/// Maximum number of queued lines, and of their bytes.
const QUEUED_MAX: usize = 4096;
const QUEUED_BYTES_MAX: u64 = 32 << 20;
/// Maximum number of distinct denials written to the broker's log per hour. Each denial is logged
/// once.
const LOGGED_MAX: usize = 1000;

const LOG_WINDOW: Duration = Duration::from_hours(1);
/// Maximum number of user names logged per host for failed authentications, so that invented names
/// cannot crowd out other events.
const NAMES_PER_HOST_MAX: u32 = 20;
/// Maximum unauthenticated connections logged per client name and host.
const CONNECTIONS_PER_CLIENT_MAX: u32 = 5;
/// Maximum number of authentications tracked for deduplication. Above this limit, some
/// authentications are audited more than once.
const LOGINS_MAX: usize = 10_000;
/// Maximum number of commits from outside a group that are audited per connection and hour.
const COMMITS_PER_WINDOW_MAX: u32 = 10;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The action name of a login.
pub const LOGIN: &str = "log in";

/// A request's origin, which helps to find applications that do not authenticate yet.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Source<'a> {
    /// The client's IP address.
    pub host: &'a str,
    /// The listener's configuration key.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub listener: &'a str,
    /// The client ID or user agent.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub client: &'a str,
    /// The client's IP address and port.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub connection: &'a str,
}

/// An audit trail entry.
#[derive(Debug, Serialize)]
pub struct Entry<'a> {
    time_ms: i64,
    user: &'a str,
    #[serde(flatten)]
    source: Source<'a>,
    what: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    details: &'a str,
    outcome: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    why: &'a str,
    /// Number of lines dropped before this one.
    #[serde(skip_serializing_if = "is_none")]
    left_out: u64,
}

fn is_none(count: &u64) -> bool {
    *count == 0
}

impl<'a> Entry<'a> {
    pub fn new(
        user: &'a str,
        source: Source<'a>,
        action: String,
        outcome: &'a str,
        reason: &'a str,
    ) -> Entry<'a> {
        Entry {
            time_ms: clock::now_ms(),
            user,
            source,
            what: action,
            details: "",
            outcome,
            why: reason,
            left_out: 0,
        }
    }

    pub fn with_details(self, details: &'a str) -> Entry<'a> {
        Entry { details, ..self }
    }
}

/// The audit trail writer.
pub struct Audit {
    lines: Option<(SyncSender<String>, Task)>,
    dropped_lines: AtomicU64,
    logged: Mutex<LoggedDenials>,
    /// User and connection pairs whose login has been audited.
    logins: Mutex<HashSet<String>>,
    /// For each group and connection: when its window began, and the commits audited since.
    commits: Mutex<HashMap<String, (Instant, u32)>>,
    /// The number of bytes that are not written yet.
    queued: Arc<AtomicU64>,
}

/// The denials logged in the current one-hour window.
struct LoggedDenials {
    since: Instant,
    rejections: HashSet<String>,
    /// Counts for the per-host and per-client limits.
    counts: HashMap<String, u32>,
}

impl Audit {
    /// # Errors
    /// [`Error::System`] if the file cannot be written.
    pub(crate) fn open(file: Option<&Path>, lifecycle: &Arc<Lifecycle>) -> Result<Audit, Error> {
        let failed = |error: std::io::Error| Error::System {
            what: "the audit trail (access.audit_file)",
            why: error.to_string(),
        };
        let (mut lines, queued) = (None, Arc::<AtomicU64>::default());
        if let Some(path) = file {
            let file = AuditFile::open(path).map_err(failed)?;
            let (sender, receiver) = sync_channel(QUEUED_MAX);
            let task = lifecycle.thread_task("audit");
            task.works();
            let queued = Arc::clone(&queued);
            lines = Some((sender, task.clone()));
            lifecycle
                .spawn_thread("audit".to_owned(), move || {
                    file.write_all(&receiver, &queued, &task)
                })
                .map_err(failed)?;
        }
        Ok(Audit {
            lines,
            dropped_lines: AtomicU64::new(0),
            logged: Mutex::new(LoggedDenials {
                since: Instant::now(),
                rejections: HashSet::new(),
                counts: HashMap::new(),
            }),
            logins: Mutex::default(),
            commits: Mutex::default(),
            queued,
        })
    }

    /// Whether auditing is enabled.
    pub fn is_on(&self) -> bool {
        self.lines.is_some()
    }

    /// Whether this connection's login has not been audited yet.
    pub fn is_new_login(&self, user: &str, address: &str) -> bool {
        let mut logins = self.logins.lock();
        if logins.len() >= LOGINS_MAX {
            logins.clear();
        }
        logins.insert(format!("{user} {address}"))
    }

    /// Whether another commit from outside a group is to be audited for this connection.
    pub fn admits_commit(&self, group: &str, connection: &str) -> bool {
        let (mut commits, now) = (self.commits.lock(), Instant::now());
        if commits.len() >= LOGINS_MAX {
            commits.clear();
        }
        let group = xxhash_rust::xxh3::xxh3_64(group.as_bytes());
        let window = commits
            .entry(format!("{group} {connection}"))
            .or_insert((now, 0));
        if now - window.0 > LOG_WINDOW {
            *window = (now, 0);
        }
        window.1 = window.1.saturating_add(1);
        window.1 <= COMMITS_PER_WINDOW_MAX
    }

    /// Waits briefly until all lines are written, so that a shutdown loses none.
    pub async fn flush(&self) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        while self.queued.load(Ordering::Relaxed) > 0 && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let bytes = self.queued.load(Ordering::Relaxed);
        let left_out = self.dropped_lines.load(Ordering::Relaxed);
        if bytes > 0 || left_out > 0 {
            tracing::error!(
                bytes,
                left_out,
                "the audit trail has a gap: its last lines could not be written before the shutdown"
            );
        }
    }

    /// Records a denial in both the audit trail and the broker's log.
    pub fn record_denial(&self, entry: &Entry<'_>) {
        self.log_once(entry);
        self.write(entry);
    }

    pub fn write(&self, entry: &Entry<'_>) {
        let Some((lines, task)) = &self.lines else {
            return;
        };
        let left_out = self.dropped_lines.swap(0, Ordering::Relaxed);
        let entry = Entry {
            what: entry.what.clone(),
            left_out,
            ..*entry
        };
        let line = escape_unprintable(&serde_json::to_string(&entry).unwrap_or_default()) + "\n";
        let bytes = line.len() as u64;
        let has_room = self.queued.fetch_add(bytes, Ordering::Relaxed) < QUEUED_BYTES_MAX;
        if !has_room || lines.try_send(line).is_err() {
            task.fails("the audit trail cannot be written fast enough, so lines are dropped");
            self.queued.fetch_sub(bytes, Ordering::Relaxed);
            self.dropped_lines
                .fetch_add(left_out + 1, Ordering::Relaxed);
        }
    }

    /// Logs a denial at most once per one-hour window. Returns true if it was logged.
    pub(crate) fn log_once(&self, entry: &Entry<'_>) -> bool {
        let (user, source) = (entry.user, entry.source);
        let client = format!("{} {} {}", source.host, source.listener, source.client);
        let (key, bound) = match entry.what == LOGIN {
            true if user.is_empty() => {
                let key = format!("{} {client}", source.connection);
                (key, Some((client, CONNECTIONS_PER_CLIENT_MAX)))
            }
            true => {
                let host = source.host.to_owned();
                (format!("{user} {host}"), Some((host, NAMES_PER_HOST_MAX)))
            }
            false => (format!("{user} {client} {}", entry.what), None),
        };
        let is_new = {
            let mut logged = self.logged.lock();
            if logged.since.elapsed() > LOG_WINDOW {
                logged.since = Instant::now();
                logged.rejections.clear();
                logged.counts.clear();
            }
            let mut is_new =
                logged.rejections.len() < LOGGED_MAX && !logged.rejections.contains(&key);
            if let Some((of, limit)) = bound.filter(|_| is_new) {
                let count = logged.counts.entry(of).or_default();
                is_new = *count < limit;
                *count += u32::from(is_new);
            }
            if is_new {
                logged.rejections.insert(key);
            }
            is_new
        };
        if is_new {
            tracing::warn!(
                user,
                host = source.host,
                listener = source.listener,
                client = source.client,
                connection = source.connection,
                why = entry.why,
                "{}: {}",
                entry.what,
                entry.outcome
            );
        }
        is_new
    }
}

/// Escapes the characters that JSON permits in strings, but that could control a terminal.
fn escape_unprintable(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for character in json.chars() {
        if character.is_ascii_graphic() || character.escape_debug().len() == 1 {
            text.push(character);
        } else {
            let mut units = [0; 2];
            let units = character.encode_utf16(&mut units).iter();
            text.extend(units.map(|unit| format!("\\u{unit:04x}")));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unprintable_characters_are_escaped_without_changing_the_value() {
        let value = "é \"\u{9b}\u{202e}\u{e0001}";
        let json = escape_unprintable(&serde_json::to_string(value).unwrap());
        assert_eq!(json, r#""é \"\u009b\u202e\udb40\udc01""#);
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), value);
    }
}
