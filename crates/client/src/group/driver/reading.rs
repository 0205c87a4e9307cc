//! Handles assigned, revoked and lost partitions.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use tokio::sync::mpsc;

use super::{Driver, HeldPartition, Release, ReleaseStep, TaskResult};
use crate::consumer::reader::PartitionStart;
use crate::consumer::{Position, not_assigned};
use crate::error::Error;
use crate::group::commits::Entry;
use crate::group::core::{Committed, TopicIdPartition};
use crate::group::rebalance::Revocation;
use crate::group::shared::Start;
use crate::group::starts::{ResolvedStart, Resolver};
use crate::group::types::TopicPartition;

impl Driver {
    pub(super) fn start(&mut self, parts: Vec<(TopicIdPartition, Committed)>) {
        self.next_ticket += 1;
        let number = self.next_ticket;
        let mut assigned = Vec::with_capacity(parts.len());
        for (tp, committed) in parts {
            let Some(topic) = self.names.get(&tp.topic).cloned() else {
                tracing::warn!(topic = %tp.topic, "skipping an assigned topic whose name is unknown");
                continue;
            };
            match committed {
                Committed::At(offset) => self.commits.set_committed(tp, Some(offset)),
                Committed::Nothing | Committed::Unknown => self.commits.set_committed(tp, None),
            }
            let reading = HeldPartition {
                topic: topic.clone(),
                progress: Arc::default(),
                starting: Some(number),
            };
            self.reading.insert(tp, reading);
            assigned.push((tp, topic, committed));
        }
        self.report_assignment();
        // Announce all partitions first, so that the application never sees a partial assignment.
        self.mailbox.put(|mail| {
            for (tp, topic, _) in &assigned {
                let awaited = TopicPartition::new(topic.clone(), tp.partition);
                mail.changes.entry(*tp).or_default().start = Some(Start::Resolving(awaited));
            }
        });
        // Without a rebalance listener, a partition with a committed offset can start without a
        // lookup.
        let (ready, open): (Vec<_>, Vec<_>) = assigned
            .into_iter()
            .partition(|(_, _, at)| self.listener.is_none() && matches!(at, Committed::At(_)));
        let ready = ready.into_iter().filter_map(|(tp, topic, at)| match at {
            Committed::At(offset) => Some(ResolvedStart {
                tp,
                topic,
                committed: Some(offset),
                offset: Ok(offset),
                chosen_by_policy: false,
            }),
            Committed::Nothing | Committed::Unknown => None,
        });
        self.begin(number, ready.collect());
        if open.is_empty() {
            return;
        }
        let resolver = Resolver {
            client: self.client.clone(),
            group: self.options.group.clone(),
            policy: self.options.offset_reset,
            partition_counts: self.partition_counts.clone().unwrap_or_default(),
            listener: self.listener.clone(),
        };
        let reply = self.task_result_sender.clone();
        // Start each partition as soon as its start offset is resolved, so that a leaderless
        // partition does not delay the others.
        let (sender, mut receiver) = mpsc::channel(1);
        self.tasks.spawn(async move {
            let forward = async {
                while let Some(found) = receiver.recv().await {
                    let _ = reply.send(TaskResult::StartsResolved(number, found)).await;
                }
            };
            tokio::join!(resolver.resolve(open, sender), forward);
        });
    }

    pub(super) fn begin(&mut self, number: u64, found: Vec<ResolvedStart>) {
        let mut changes = Vec::with_capacity(found.len());
        for one in found {
            let reading = self.reading.get_mut(&one.tp);
            let Some(reading) = reading.filter(|reading| reading.starting == Some(number)) else {
                continue;
            };
            reading.starting = None;
            if self.commits.committed(&one.tp).is_none() {
                self.commits.set_committed(one.tp, one.committed);
            }
            let begin = |offset| PartitionStart {
                topic: one.topic,
                topic_id: one.tp.topic.0,
                partition: one.tp.partition,
                from: Position::Offset(offset),
                progress: reading.progress.clone(),
            };
            let start = match one.offset {
                Ok(offset) => {
                    if one.chosen_by_policy {
                        let entry = Entry {
                            offset,
                            metadata: String::new(),
                            rewind: false,
                        };
                        self.commits.add([(one.tp, entry)]);
                    }
                    Start::At(begin(offset))
                }
                Err(error) => Start::Unresolved(begin(-1), error),
            };
            changes.push((one.tp, start));
        }
        if changes.is_empty() {
            return;
        }
        self.mailbox.put(|mail| {
            for (tp, start) in changes {
                mail.changes.entry(tp).or_default().start = Some(start);
            }
        });
    }

    pub(super) fn release(&mut self, parts: Vec<TopicIdPartition>, until: Instant) {
        self.next_ticket += 1;
        let ticket = self.next_ticket;
        let now = Instant::now();
        let left = until.saturating_duration_since(now);
        // The application gets three quarters of the time to stop, and the rebalance listener gets
        // the rest.
        let stop_until = now + left * 3 / 4;
        let step = match self.closing {
            // The consumer is closing, so the application has already stopped.
            Some(_) => ReleaseStep::AwaitingListener,
            None => {
                self.stop(&parts, Some(ticket));
                ReleaseStep::Stopping(stop_until)
            }
        };
        let listens = matches!(step, ReleaseStep::AwaitingListener);
        self.releases.push(Release {
            ticket,
            parts,
            until,
            step,
        });
        if listens {
            self.call_revoked_listener(ticket);
        }
    }

    /// Instructs the consumer to stop reading these partitions.
    pub(super) fn stop(&mut self, parts: &[TopicIdPartition], ticket: Option<u64>) {
        let mut stops = Vec::with_capacity(parts.len());
        for tp in parts {
            if let Some(reading) = self.reading.get_mut(tp) {
                // Cancel any pending start.
                reading.starting = None;
                let partition = TopicPartition::new(reading.topic.clone(), tp.partition);
                stops.push((*tp, partition));
            }
        }
        self.mailbox.put(|mail| {
            for (tp, partition) in stops {
                let change = mail.changes.entry(tp).or_default();
                change.stop = Some(partition);
                change.start = None;
            }
            mail.tickets.extend(ticket);
        });
    }

    /// Calls the listener once the application has stopped or timed out.
    pub(super) fn call_revoked_listener(&mut self, ticket: u64) {
        let Some(at) = self
            .releases
            .iter()
            .position(|entry| entry.ticket == ticket)
        else {
            return;
        };
        self.releases[at].step = ReleaseStep::AwaitingListener;
        let deadline = self.releases[at].until;
        let Some(listening) = self.listener.clone() else {
            return self.commit_release(ticket);
        };
        let revocation = Revocation {
            partitions: self.topic_partitions(&self.releases[at].parts),
            deadline,
            committer: self.committer.clone(),
        };
        let callback = listening.revoked(revocation);
        let reply = self.task_result_sender.clone();
        self.tasks.spawn(async move {
            let _ = reply
                .send(TaskResult::ListenerDone(ticket, callback.await))
                .await;
        });
    }

    pub(super) fn topic_partitions(&self, parts: &[TopicIdPartition]) -> Vec<TopicPartition> {
        let name = |tp: &TopicIdPartition| {
            let reading = self.reading.get(tp)?;
            Some(TopicPartition::new(reading.topic.clone(), tp.partition))
        };
        parts.iter().filter_map(name).collect()
    }

    pub(super) fn commit_release(&mut self, ticket: u64) {
        let Some(at) = self
            .releases
            .iter()
            .position(|entry| entry.ticket == ticket)
        else {
            return;
        };
        self.releases[at].step = ReleaseStep::Committing;
        if self.options.auto_commit.is_some() {
            let parts = self.releases[at].parts.clone();
            self.commit_processed(&parts);
        }
    }

    /// Completes one release of partitions whose final commits have finished. Returns false if no
    /// release was ready.
    pub(super) fn finish_releases(&mut self) -> bool {
        let commits = &self.commits;
        let is_done = |release: &Release| {
            matches!(release.step, ReleaseStep::Committing)
                && commits.has_no_pending(release.parts.iter())
        };
        let Some(at) = self.releases.iter().position(is_done) else {
            return false;
        };
        let release = self.releases.swap_remove(at);
        for tp in &release.parts {
            self.unassign(tp, None);
        }
        self.report_assignment();
        self.core.released(Instant::now(), &release.parts);
        true
    }

    fn report_assignment(&self) {
        let observer = &self.options.fetch.observer;
        observer.notify(|observer| observer.assignment_changed(self.reading.len()));
    }

    /// `cause` is `None` for an orderly release.
    fn unassign(&mut self, tp: &TopicIdPartition, cause: Option<&Error>) {
        if let Some(held) = self.reading.remove(tp) {
            held.progress.is_unassigned.store(true, Ordering::Release);
            if self.options.auto_commit.is_some() {
                let released = || not_assigned(&held.topic, tp.partition);
                let last = (
                    self.commits.committed(tp),
                    cause.cloned().unwrap_or_else(released),
                );
                self.commits.lost.watch(*tp, held.progress, last);
            }
        }
        self.commits.lost.on_moved(*tp);
        self.commits.set_committed(*tp, None);
        self.note_move();
    }

    pub(super) fn lose(&mut self, parts: &[TopicIdPartition], why: &Error) {
        let timed_out = Error::Timeout {
            what: "the last commit".to_owned(),
            after: self.options.leave_timeout,
        };
        // The state machine gives this cause when the time for closing is over.
        let why = if *why == Error::Closed {
            &timed_out
        } else {
            why
        };
        let awaits_listener =
            |release: &Release| matches!(release.step, ReleaseStep::AwaitingListener);
        if let (Some(closing), Some(listener)) = (&mut self.closing, &self.listener)
            && closing.until <= Instant::now()
            && self.releases.iter().any(awaits_listener)
        {
            closing.unfinished.get_or_insert_with(|| listener.overdue());
        }
        tracing::warn!(%why, partitions = parts.len(), "partitions are lost");
        let named = self.topic_partitions(parts);
        self.stop(parts, None);
        for release in std::mem::take(&mut self.releases) {
            self.mailbox
                .put(|mail| mail.tickets.retain(|known| *known != release.ticket));
        }
        self.commits.fail_pending(parts, why);
        for tp in parts {
            self.unassign(tp, Some(why));
        }
        self.report_assignment();
        if let Some(listening) = &self.listener {
            listening.lost(named);
        }
    }
}
