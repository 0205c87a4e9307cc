//! Reports the cause of a long wait on standard error, once per outage.
//!
//! The check runs in the background and never cancels the command.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use timberline_client::v1::RoleState;
use timberline_client::{
    Admin, Client, Error, Isolation, Position, Reason, TopicInfo, TopicPartition,
};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::failure::Failure;
use crate::output::Format;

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
            Ok(Ok(now)) => without_leader(now.topic(), partitions),
            _ => Some(known),
        },
    )
}

/// Names the brokers whose disks are full, if the user may see them.
pub(crate) async fn full_disks(client: &Client) -> Option<String> {
    let health = timeout(RESPONSE_TIMEOUT, client.admin().cluster_health())
        .await
        .ok()?
        .ok()?;
    let mut problems = health.problems.iter();
    let full = problems.find(|problem| problem.text.contains("full disk"))?;
    Some(format!("nothing was acknowledged; {}", full.text))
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

/// Describes the oldest open transaction that writes to a selected partition. Transactions that
/// cannot be listed promptly, or that the user may not describe, are ignored.
pub(crate) async fn open_transaction(
    admin: &Admin,
    is_selected: impl Fn(&str, i32) -> bool,
) -> Option<String> {
    let listed = timeout(
        RESPONSE_TIMEOUT,
        admin.list_transactions("", Some(Duration::ZERO)),
    )
    .await;
    listed
        .ok()?
        .ok()?
        .transactions
        .iter()
        .find_map(|transaction| {
            let mut written = transaction
                .topics
                .iter()
                .flat_map(|at| at.partitions.iter().map(|number| (&at.topic, *number)));
            let (topic, partition) = written.find(|(topic, number)| is_selected(topic, *number))?;
            let (id, seconds) = (&transaction.transactional_id, transaction.age_ms / 1000);
            Some(format!(
                "transaction {id:?} has been open on {topic}/{partition} for {seconds} s"
            ))
        })
}

/// Like [`open_transaction`], as a paragraph to append to a table. Empty if there is none.
pub(crate) async fn transaction_note(
    admin: &Admin,
    format: Format,
    is_selected: impl Fn(&str, i32) -> bool,
) -> String {
    if !format.is_table() {
        return String::new();
    }
    let open = open_transaction(admin, is_selected).await;
    open.map_or_else(String::new, |open| {
        format!("\nnote: {open}; read_committed consumers wait for it\n")
    })
}

/// Describes the transaction that is known to be open on a partition.
pub(crate) async fn describe_open(client: &Client, topic: &str, partition: i32) -> String {
    let is_selected = |name: &str, number| name == topic && number == partition;
    let open = open_transaction(&client.admin(), is_selected).await;
    open.unwrap_or_else(|| format!("a transaction is open on {topic}/{partition}"))
}

/// Reports once that a read-committed consumer has to wait for a long transaction.
pub(crate) fn watch_transactions(client: &Client, topic: &str, partitions: &[i32]) -> Watch {
    let (client, topic, partitions) = (client.clone(), topic.to_owned(), partitions.to_vec());
    let task = tokio::spawn(async move {
        let (mut before, mut reported) = (None, None);
        loop {
            tokio::time::sleep(WARN_AFTER / 2).await;
            let blocked = first_unstable(&client, &topic, &partitions).await;
            if let Some((number, offset)) = blocked
                && blocked == before
                && blocked != reported
            {
                let open = describe_open(&client, &topic, number).await;
                let _ = writeln!(
                    io::stderr(),
                    "waiting: {open}; records from offset {offset} become readable when it ends"
                );
                reported = blocked;
            }
            before = blocked;
        }
    });
    Watch { task }
}

/// Refuses to wait for a transaction on a former primary, where it never ends.
pub(crate) async fn check_transactions_can_end(
    client: &Client,
    open: Option<(&TopicPartition, i64)>,
) -> Result<(), Failure> {
    let Some((partition, offset)) = open else {
        return Ok(());
    };
    let role = client.admin().describe_role().await;
    if !role.is_ok_and(|role| matches!(role.state(), RoleState::Standby | RoleState::Fenced)) {
        return Ok(());
    }
    let cause = format!(
        "the transaction at offset {offset} of {partition} never ends, because this cluster is no longer the primary"
    );
    Err(Failure::failed(cause)
        .reason(Reason::WrongRole.as_str())
        .next("Read from the new primary. After a failover, `timberline standby status` shows how to read the records that it lacks."))
}

/// The first partition with an open transaction, and its last stable offset.
async fn first_unstable(client: &Client, topic: &str, partitions: &[i32]) -> Option<(i32, i64)> {
    let numbers = 0..client.metadata(topic).await.ok()?.partitions.len() as i32;
    let numbers = numbers.filter(|number| partitions.is_empty() || partitions.contains(number));
    let items: Vec<_> = numbers.map(|number| (number, Position::Latest)).collect();
    let admin = client.admin();
    let ends = admin.offsets_now(topic, &items).await.ok()?;
    let stable = admin
        .with_isolation(Isolation::ReadCommitted)
        .offsets_now(topic, &items)
        .await
        .ok()?;
    stable.into_iter().zip(ends).find_map(|(stable, end)| {
        let stable = stable.ok()?;
        (stable.offset < end.ok()?.offset).then_some((stable.partition, stable.offset))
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
