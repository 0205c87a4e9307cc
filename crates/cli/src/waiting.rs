//! Reports the cause of a long wait on standard error, once per outage.
//!
//! The check runs in the background and never cancels the command.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use timberline_client::{Client, Error, TopicInfo};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Delay before a wait is reported; longer than a leader election takes.
pub(crate) const WARN_AFTER: Duration = Duration::from_secs(3);
/// Interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for a diagnostic request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A background check that runs until dropped.
pub(crate) struct Watch {
    task: JoinHandle<()>,
}

impl Watch {
    /// Polls the callback for the current problem, ignoring errors.
    pub(crate) fn start<F>(problem: impl Fn() -> F + Send + 'static) -> Watch
    where
        F: Future<Output = Result<Option<String>, Error>> + Send,
    {
        let task = tokio::spawn(async move {
            let mut outage = Outage::default();
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let Ok(problem) = problem().await else {
                    continue;
                };
                if let Some(message) = outage.observe(problem, Instant::now()) {
                    let _ = writeln!(io::stderr(), "waiting: {message}");
                }
            }
        });
        Watch { task }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Debug, Default)]
struct Outage {
    since: Option<Instant>,
    reported: bool,
}

impl Outage {
    /// Returns the message to report, if one is due.
    fn observe(&mut self, problem: Option<String>, now: Instant) -> Option<String> {
        if problem.is_none() {
            *self = Outage::default();
        }
        let problem = problem?;
        let since = *self.since.get_or_insert(now);
        let is_due = !self.reported && now.saturating_duration_since(since) >= WARN_AFTER;
        self.reported |= is_due;
        is_due.then_some(problem)
    }
}

/// Returns a message if any of `partitions` has no leader. An empty list means all partitions.
pub(crate) async fn leaderless(
    client: &Client,
    topic: &str,
    partitions: &[i32],
) -> Result<Option<String>, Error> {
    let known = timeout(RESPONSE_TIMEOUT, client.metadata(topic)).await;
    let known = known.unwrap_or_else(|_| {
        Err(Error::Timeout {
            what: format!("a metadata request for {topic}"),
            after: RESPONSE_TIMEOUT,
        })
    })?;
    let Some(known) = without_leader(&known, partitions) else {
        return Ok(None);
    };
    // Cached metadata may be stale, so use it only if the request fails.
    let admin = client.admin();
    Ok(
        match timeout(RESPONSE_TIMEOUT, admin.describe_topic(topic)).await {
            Ok(Ok(now)) => without_leader(&now.topic, partitions),
            _ => Some(known),
        },
    )
}

fn without_leader(topic: &TopicInfo, partitions: &[i32]) -> Option<String> {
    let read = topic.partitions.iter();
    let read = read.filter(|info| partitions.is_empty() || partitions.contains(&info.partition));
    let mut without = read.filter(|info| info.leader_id.is_none());
    let first = without.next()?.partition;
    let name = &topic.name;
    Some(match without.count() {
        0 => format!("{name}/{first} has no leader"),
        more => format!("{name}/{first} and {more} more have no leader"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_outage_is_reported_once() {
        let begun = Instant::now();
        let mut outage = Outage::default();
        let mut see = |problem: Option<&str>, seconds| {
            let now = begun + Duration::from_secs(seconds);
            outage.observe(problem.map(str::to_owned), now)
        };
        assert_eq!(see(Some("a"), 0), None);
        assert_eq!(see(Some("a"), 2), None);
        assert_eq!(see(Some("b"), 3).as_deref(), Some("b"));
        assert_eq!(see(Some("b"), 9), None);
        assert_eq!(see(None, 10), None);
        assert_eq!(see(Some("a"), 11), None);
        assert_eq!(see(Some("a"), 14).as_deref(), Some("a"));
    }
}
