//! The causes that concern a group's members: why they leave and rejoin, or cannot join.

use std::sync::Arc;
use std::time::Duration;

use timberline_base::activity::{Event, Rejection};
use timberline_proto::v1::GroupFinding;
use timberline_state::groups::core::events::Change;

use super::findings::{
    LINES_MAX, Partitions, command, finding, label, lag, lines, show_record, span,
};
use super::{Cause, Evidence, PartitionEvidence, RESTARTS_MIN, millis};

/// Older rejections are ignored.
const REJECTION_WINDOW: Duration = Duration::from_mins(5);
/// One rejection of an instance ID is normal if a new process starts before the old one has stopped.
const DUPLICATES_MIN: usize = 2;
/// Partitions whose progress ended within this time may have been stopped by the same crash.
const STOPPED_TOGETHER: Duration = Duration::from_secs(10);

impl Evidence {
    /// Whether a member joined again without having been restarted.
    fn has_survived(&self, departure: &Event) -> bool {
        let gone = &departure.membership;
        self.events.iter().any(|event| {
            let new = &event.membership;
            event.at >= departure.at
                && new.change == Change::Joined
                && gone.address.parse::<std::net::SocketAddr>().is_ok()
                && new.address == gone.address
        })
    }

    fn is_poll_timeout(&self, departure: &Event) -> bool {
        match (departure.membership.change, &departure.reason) {
            (Change::PollTimeout, _) => true,
            (Change::Left, Some(reason)) => reason.contains("poll timeout"),
            // Most clients give no reason.
            (Change::Left, None) => self.has_survived(departure),
            _ => false,
        }
    }

    /// Why members keep leaving while a partition makes no progress, if they do. A record is
    /// suspected only if it was delivered between the first restart and the last.
    pub(super) fn cause_of_restarts(&self, partition: &PartitionEvidence) -> Option<Cause> {
        let restarts = self.restarts(partition);
        let most = |holds: &dyn Fn(&Event) -> bool| {
            2 * restarts.iter().filter(|event| holds(event)).count() >= restarts.len()
        };
        let ages = self.now - restarts.last()?.at..=self.now - restarts.first()?.at;
        let was_received = (partition.fetches.iter())
            .any(|fetch| ages.contains(&millis(fetch.idle_ms)) && partition.was_sent_by(fetch));
        // A job that stops after some records has only prefetched those of its other partitions.
        let last_run = self.now - restarts[restarts.len() - RESTARTS_MIN].at;
        let works_elsewhere = most(&|event| event.membership.change == Change::Left)
            && self.partitions.iter().any(|other| {
                self.lags(other) && other.unchanged_for.is_some_and(|time| time < last_run)
            });
        Some(match () {
            () if !self.duplicates().is_empty() => Cause::DuplicateInstance,
            () if self.may_have_lost_commit(partition) => Cause::Rebalances,
            () if most(&|event| self.is_poll_timeout(event)) => Cause::PollTimeout,
            () if works_elsewhere => Cause::Rebalances,
            () if was_received && !most(&|event| self.has_survived(event)) => Cause::CrashLoop,
            () => Cause::Rebalances,
        })
    }

    fn recent_rejections(&self) -> impl Iterator<Item = &Rejection> {
        let is_recent =
            |at: &&Rejection| self.now.saturating_duration_since(at.at) <= REJECTION_WINDOW;
        self.rejections.iter().filter(is_recent)
    }

    /// The rejections of running clients whose instance ID another client has.
    pub(super) fn duplicates(&self) -> Vec<&Rejection> {
        let fenced = || self.recent_rejections().filter(|at| at.duplicate.is_some());
        let count = |one: &Rejection| fenced().filter(|at| at.duplicate == one.duplicate).count();
        fenced().filter(|at| count(at) >= DUPLICATES_MIN).collect()
    }

    /// Describes the latest rejection of an instance ID, if there are too few for a finding.
    pub(super) fn single_duplicate(&self) -> Option<String> {
        let last = self
            .recent_rejections()
            .filter(|at| at.duplicate.is_some())
            .last();
        let last = last.filter(|_| self.duplicates().is_empty())?;
        let line = self.rejection_lines(&[last]).pop()?;
        Some(format!(
            "{line} Unless it was being replaced, give it its own group.instance.id."
        ))
    }

    /// The other rejections, of clients that have not joined since.
    pub(super) fn rejected_joins(&self) -> Vec<&Rejection> {
        // Different applications may have the same client ID.
        let subscriptions = || self.members.iter().map(|member| &member.subscription);
        let has_pattern = subscriptions().any(|to| to.pattern.is_some());
        let is_read = |topic: &Arc<str>| {
            subscriptions().any(|to| to.topics.contains(topic))
                || (self.events.iter()).any(|event| event.membership.topics.contains(topic))
                || has_pattern
                    && (self.partitions.iter()).any(|at| at.topic == **topic && at.is_subscribed)
        };
        let has_recovered = |at: &Rejection| {
            at.has_joined && at.topics.iter().all(is_read) && (has_pattern || !at.has_pattern)
        };
        let rejections = self.recent_rejections();
        rejections
            .filter(|at| at.duplicate.is_none() && !has_recovered(at))
            .collect()
    }

    fn rejection_lines(&self, rejections: &[&Rejection]) -> Vec<String> {
        let line = |at: &&Rejection| {
            let ago = span(self.now.saturating_duration_since(at.at));
            let since = match at.has_joined && at.duplicate.is_none() {
                true => " A client with the same ID has since joined with another subscription.",
                false => "",
            };
            format!(
                "{ago} ago, client {:?} at {} was rejected: {}.{since}",
                at.client_id, at.address, at.message
            )
        };
        rejections.iter().rev().take(LINES_MAX).map(line).collect()
    }

    /// The command that shows the members. A group without members may not exist.
    pub(super) fn show_members(&self) -> String {
        match self.members.is_empty() {
            true => command("group explain", &self.group, ""),
            false => command("group describe", &self.group, " -o wide"),
        }
    }

    pub(super) fn duplicate_instance(&self) -> Option<GroupFinding> {
        let rejections = self.duplicates();
        let instance = rejections.last()?.duplicate.as_ref()?;
        Some(finding(
            "duplicate_instance",
            format!("Several running clients use the instance ID {instance:?}."),
            self.rejection_lines(&rejections),
            "Give each consumer its own group.instance.id.",
            self.show_members(),
        ))
    }

    pub(super) fn rejected_join(&self) -> Option<GroupFinding> {
        let rejections = self.rejected_joins();
        let last = rejections.last()?;
        Some(finding(
            "rejected_join",
            format!(
                "Client {:?} could not join: {}.",
                last.client_id, last.message
            ),
            self.rejection_lines(&rejections),
            "Correct the setting that the error names. If it concerns assignors, all members need a common partition.assignment.strategy, and unrelated applications need different group IDs.",
            self.show_members(),
        ))
    }

    pub(super) fn poll_timeout(&self, partitions: Partitions<'_>) -> GroupFinding {
        let restarts = self.restarts(partitions[0]);
        let summary = format!(
            "Consumers left and rejoined {} times without committing, as they do when processing takes longer than their maximum poll interval.",
            restarts.len()
        );
        let evidence = [lines(partitions, lag), self.event_lines(&restarts)].concat();
        let advice = "Lower max.poll.records, raise max.poll.interval.ms, or speed up processing.";
        let next = command("group lag", &self.group, " --watch");
        finding("poll_timeout", summary, evidence, advice, next)
    }

    pub(super) fn crash_loop(&self, partitions: Partitions<'_>) -> GroupFinding {
        // The partition that stopped first is the likely culprit.
        let mut partitions = partitions.to_vec();
        partitions.sort_by_key(|partition| std::cmp::Reverse(partition.stalled_for()));
        let (first, restarts) = (partitions[0], self.restarts(partitions[0]));
        let evidence = [lines(&partitions, lag), self.event_lines(&restarts)].concat();
        let since_first_restart = restarts
            .first()
            .map_or(Duration::MAX, |at| self.now - at.at);
        let stopped_with_it = |other: &&PartitionEvidence| {
            other.stalled_for() + STOPPED_TOGETHER >= first.stalled_for().min(since_first_restart)
        };
        // Another partition may have a different cause, and still hold the record.
        let waiting = (self.partitions.iter())
            .filter(|other| other.position.unread > 0 && !self.is_unsubscribed(other));
        let (count, stopped) = (restarts.len(), waiting.filter(stopped_with_it).count());
        if stopped > 1 {
            let summary = format!(
                "Consumers left and rejoined {count} times without progress on {} partitions, which suggests a crash loop. It is not known which record they fail on.",
                stopped.max(partitions.len())
            );
            let advice = "Find out from the application's log why it restarts. If it fails on a record, stop the consumers and move past that record with `timberline group seek`.";
            let next = command("group lag", &self.group, "");
            return finding("crash_loop", summary, evidence, advice, next);
        }
        let summary = format!(
            "Consumers left and rejoined {count} times without getting past offset {} of {}, which suggests a crash loop.",
            first.position.next_record,
            label(first)
        );
        let advice = match first.is_one_behind() {
            true => {
                "Find out from the application's log why it restarts. It may fail on this record, or may have processed it and commit offsets that are one too low."
            }
            false => {
                "Find out from the application's log why it restarts. If it fails on this record or one soon after it, stop the consumers and move past that record with `timberline group seek`."
            }
        };
        finding("crash_loop", summary, evidence, advice, show_record(first))
    }
}
