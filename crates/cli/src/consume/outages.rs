//! Reports lost contact with brokers, and decides when a bounded read gives up.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use timberline_client::{Error, Outage, TopicPartition};
use tokio::sync::watch;

use super::{ConsumeArgs, UNREACHABLE_ADVICE};
use crate::failure::{Failure, UNREACHABLE, cause_of};

/// Tracks outages of the brokers being read from, so that each outage is reported once.
pub(super) struct Outages {
    pub(super) updates: watch::Receiver<Option<Outage>>,
    /// Start time of the last reported outage.
    reported: Option<Instant>,
}

impl Outages {
    pub(super) fn new(updates: watch::Receiver<Option<Outage>>) -> Outages {
        Outages {
            updates,
            reported: None,
        }
    }

    /// Reports a new outage and its time limit. Returns the start time of the current outage.
    pub(super) fn check(&mut self, limit: Option<Duration>) -> Option<Instant> {
        let outage = self.updates.borrow_and_update().clone()?;
        if self.reported != Some(outage.since) {
            self.reported = Some(outage.since);
            let then = match limit {
                Some(limit) => format!("giving up if that lasts {limit:?}"),
                None => "reading will resume after reconnecting".to_owned(),
            };
            let _ = writeln!(
                io::stderr(),
                "warning: lost contact: {}; {then}",
                cause_of(&outage.error)
            );
        }
        Some(outage.since)
    }

    /// `missing` lists the partitions that were never read because their leader was missing or
    /// `unreachable`.
    pub(super) fn incomplete_read_failure(
        &self,
        args: &ConsumeArgs,
        missing: &[TopicPartition],
        unreachable: Option<&Error>,
    ) -> Failure {
        let last = self.updates.borrow();
        let cause = last.as_ref().map(|outage| cause_of(&outage.error));
        let cause = cause.unwrap_or_else(|| {
            if let (Some(group), []) = (&args.group, missing) {
                return format!("group {group} has no reachable coordinator");
            }
            let topics = missing.chunk_by(|a, b| a.topic == b.topic).map(|all| {
                let numbers = Vec::from_iter(all.iter().map(|at| at.partition.to_string()));
                format!("{}/{}", all[0].topic, numbers.join(","))
            });
            let cause = match unreachable {
                Some(error) => format!("is not read: {}", cause_of(error)),
                None => "has no leader".to_owned(),
            };
            format!("{} {cause}", Vec::from_iter(topics).join(" "))
        });
        let limit = args.client.request_timeout;
        Failure::timed_out(format!(
            "no contact for {limit:?}, and records remain unread: {cause}"
        ))
        .reason(UNREACHABLE)
        .next(format!(
            "{UNREACHABLE_ADVICE} Increase --request-timeout to tolerate longer outages."
        ))
    }
}

/// The time at which the given outages make the command fail. It is postponed while other brokers
/// still deliver records.
pub(super) fn outage_deadline(
    since: impl Iterator<Item = Instant>,
    received_at: Instant,
    limit: Option<Duration>,
) -> Option<Instant> {
    let since = since.min()?.max(received_at);
    since.checked_add(limit?)
}

pub(super) async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}
