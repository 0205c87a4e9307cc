//! Sends automatic and explicit commits to the coordinator and handles the responses.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Instant;

use timberline_proto::error::ApiError;
use timberline_proto::v1;

use super::{Driver, TaskResult};
use crate::consumer::not_assigned;
use crate::error::{Error, Result};
use crate::group::commits::Entry;
use crate::group::core::TopicIdPartition;
use crate::group::shared::Reply;
use crate::group::types::OffsetCommit;
use crate::ids::{TopicId, by_id};

impl Driver {
    /// Queues commits for processed offsets that differ from the committed ones.
    pub(super) fn commit_processed(&mut self, parts: &[TopicIdPartition]) {
        let mut entries = Vec::new();
        for tp in parts {
            let Some(reading) = self.reading.get(tp) else {
                continue;
            };
            let done = reading.progress.committable();
            if done < 0 || self.commits.committed(tp) == Some(done) {
                continue;
            }
            let entry = Entry {
                offset: done,
                metadata: String::new(),
                rewind: reading.progress.rewound.swap(false, Ordering::AcqRel),
            };
            entries.push((*tp, entry));
        }
        self.commits.add(entries);
    }

    pub(super) fn commit(&mut self, items: Vec<OffsetCommit>, reply: Reply) {
        let by_name: HashMap<&str, TopicId> = self
            .names
            .iter()
            .map(|(topic, name)| (&**name, *topic))
            .collect();
        let mut entries = Vec::with_capacity(items.len());
        for item in items {
            let topic = by_name.get(&*item.topic).copied();
            let partition = item.partition;
            let tp = topic.map(|topic| TopicIdPartition { topic, partition });
            let Some(tp) = tp.filter(|tp| self.core.holds(tp)) else {
                let error = not_assigned(&item.topic, partition);
                self.commits
                    .lost
                    .on_refusal(tp, error.clone(), reply.read.clone());
                self.note_move();
                return reply.send(Err(error));
            };
            let rewound = self.reading.get(&tp).is_some_and(|reading| {
                let rewound = &reading.progress.rewound;
                rewound.load(Ordering::Acquire) && rewound.swap(false, Ordering::AcqRel)
            });
            let entry = Entry {
                offset: item.offset,
                metadata: item.metadata,
                rewind: item.rewind || rewound,
            };
            entries.push((tp, entry));
        }
        let deadline = Instant::now() + self.client.options().request_timeout;
        self.commits.call(entries, reply, deadline);
    }

    pub(super) fn send_commits(&mut self) {
        // While disconnected, commits stay queued for the next coordinator.
        let Some(address) = self.coordinator.clone().filter(|_| self.core.is_joined()) else {
            return;
        };
        let Some((member, epoch)) = self.core.identity() else {
            return;
        };
        let (member, now) = (member.to_owned(), Instant::now());
        let Some(entries) = self.commits.next_request(now) else {
            return;
        };
        let parts: Vec<TopicIdPartition> = entries.iter().map(|(tp, _)| *tp).collect();
        let item = |(tp, entry): (TopicIdPartition, Entry)| v1::CommitItem {
            topic: Some(by_id(tp.topic.0)),
            partition: tp.partition,
            offset: entry.offset,
            leader_epoch: None,
            metadata: entry.metadata,
            rewind: entry.rewind,
            anywhere: false,
        };
        let request = v1::CommitRequest {
            group_id: self.options.group.clone(),
            member_id: Some(member),
            member_epoch: Some(epoch),
            items: entries.into_iter().map(item).collect(),
        };
        let (client, reply) = (self.client.clone(), self.task_result_sender.clone());
        self.tasks.spawn(async move {
            let requested = client.call_broker(&address, |connection| {
                let request = request.clone();
                async move { connection.group().commit(request).await }
            });
            let outcome = requested.await;
            let _ = reply.send(TaskResult::Committed(parts, outcome)).await;
        });
    }

    fn report_commits(&self, results: Vec<(TopicIdPartition, Option<ApiError>)>) {
        self.options.fetch.observer.notify(|observer| {
            for (tp, error) in results.iter().cloned() {
                let stored = self.names.get(&tp.topic).zip(self.commits.committed(&tp));
                match (error, stored) {
                    (Some(error), _) => observer.commit_failed(&error.into()),
                    (None, Some((topic, offset))) => {
                        observer.offset_committed(topic, tp.partition, offset);
                    }
                    (None, None) => {}
                }
            }
        });
    }

    pub(super) fn on_committed(
        &mut self,
        parts: Vec<TopicIdPartition>,
        answer: Result<v1::CommitResponse>,
    ) {
        match answer {
            Ok(response) if response.results.len() == parts.len() => {
                let outcome = |(tp, result): (TopicIdPartition, v1::CommitResult)| {
                    (tp, result.error.as_ref().map(ApiError::from_item))
                };
                let results = Vec::from_iter(parts.into_iter().zip(response.results).map(outcome));
                self.commits.on_response(results.clone());
                self.report_commits(results);
            }
            Ok(response) => {
                let (received, requested) = (response.results.len(), parts.len());
                let message = format!("received {received} results for {requested} commits");
                self.commits
                    .on_failure(Instant::now(), &Error::Protocol { message });
            }
            Err(error) => {
                tracing::debug!(%error, "a commit failed");
                let observer = &self.options.fetch.observer;
                observer.notify(|observer| observer.commit_failed(&error));
                self.commits.on_failure(Instant::now(), &error);
                if error.is_access_denied() {
                    self.core.on_access_denied(error);
                }
            }
        }
    }
}
