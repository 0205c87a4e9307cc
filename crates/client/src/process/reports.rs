//! Tells the group's coordinator about waits and dead letters, and fetches the records that a redrive has
//! returned. A member without failures and without a dead-letter topic sends nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use timberline_proto::error::Reason;
use timberline_proto::v1;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::options::ProcessOptions;
use super::scheduler::Wait;
use crate::client::Client;
use crate::connection::Connection;
use crate::consumer::ConsumedRecord;
use crate::error::Result;
use crate::group::{MemberState, TopicPartition};
use crate::ids::{TopicId, by_id};

const INTERVAL: Duration = Duration::from_secs(2);
/// Records that finish within this time share a report.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Redriven records take at most this part of `buffer_bytes` in addition, or one record.
const BUFFER_SHARE: usize = 8;
const ERROR_CHARS_MAX: usize = 500;

/// A reopened record that the coordinator still lists.
struct Taken {
    record: v1::ReopenedRecord,
    state: TakenState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TakenState {
    /// With the size of its data.
    Unfinished(usize),
    Finished,
    Missing,
}

#[derive(Default)]
struct State {
    wait: Option<Wait>,
    /// A record that keeps failing. It is reported unless the member waits.
    retry: Option<Wait>,
    taken: BTreeMap<(TopicPartition, i64), Taken>,
}

impl State {
    fn failure(&self) -> Option<&Wait> {
        self.wait.as_ref().or(self.retry.as_ref())
    }
}

struct Shared {
    client: Client,
    group: String,
    dead_letter_topic: Option<String>,
    bytes_max: usize,
    state: Mutex<State>,
    changed: Notify,
}

/// Dropping this stops the reports.
pub(super) struct Reports {
    shared: Arc<Shared>,
    membership: watch::Receiver<MemberState>,
    /// Bounded by `bytes_max`.
    redriven: mpsc::UnboundedReceiver<ConsumedRecord>,
    task: JoinSet<()>,
}

impl Reports {
    pub(super) fn start(
        client: Client,
        options: &ProcessOptions,
        membership: watch::Receiver<MemberState>,
    ) -> Reports {
        let shared = Arc::new(Shared {
            client,
            group: options.group.group.clone(),
            dead_letter_topic: options.dead_letter_topic.clone(),
            bytes_max: options.buffer_bytes / BUFFER_SHARE,
            state: Mutex::default(),
            changed: Notify::new(),
        });
        let ((sender, redriven), mut task) = (mpsc::unbounded_channel(), JoinSet::new());
        task.spawn(Arc::clone(&shared).run(membership.clone(), sender));
        Reports {
            shared,
            membership,
            redriven,
            task,
        }
    }

    /// Cancel-safe.
    pub(super) async fn next_redriven(&mut self) -> Option<ConsumedRecord> {
        self.redriven.recv().await
    }

    /// Returns the previous wait.
    pub(super) fn set_wait(&self, wait: Option<Wait>) -> Option<Wait> {
        let is_waiting = wait.is_some();
        let before = std::mem::replace(&mut self.shared.state.lock().wait, wait);
        if before.is_some() != is_waiting {
            self.shared.changed.notify_one();
        }
        before
    }

    pub(super) fn set_retry(&self, retry: Option<Wait>) {
        self.shared.state.lock().retry = retry;
    }

    pub(super) fn mark_finished(&self, name: TopicPartition, offset: i64) {
        if let Some(taken) = self.shared.state.lock().taken.get_mut(&(name, offset)) {
            taken.state = TakenState::Finished;
        }
        self.shared.changed.notify_one();
    }

    /// Forgets unfinished records, which the coordinator then offers to the partition's member again.
    pub(super) fn abandon(&self, matches: impl Fn(&TopicPartition, i64) -> bool) {
        self.shared
            .state
            .lock()
            .taken
            .retain(|(name, offset), taken| {
                !(matches!(taken.state, TakenState::Unfinished(_)) && matches(name, *offset))
            });
    }

    /// Reports the last finished records. If that fails, they are handled again.
    pub(super) async fn finish(mut self) {
        self.task.shutdown().await;
        let member = self.membership.borrow().member_id.clone();
        if !self.shared.state.lock().taken.is_empty() {
            let _ = timeout(INTERVAL, self.shared.report(member.unwrap_or_default())).await;
        }
    }
}

impl Shared {
    async fn run(
        self: Arc<Self>,
        mut membership: watch::Receiver<MemberState>,
        redriven: mpsc::UnboundedSender<ConsumedRecord>,
    ) {
        let (mut was_waiting, mut has_failed) = (false, false);
        loop {
            let member = membership.borrow_and_update().member_id.clone();
            let is_waiting = self.state.lock().failure().is_some();
            let is_needed = is_waiting || was_waiting || self.dead_letter_topic.is_some();
            if let Some(member) = member.filter(|_| is_needed) {
                was_waiting = is_waiting;
                let result = async { self.take(self.report(member).await?, &redriven).await }.await;
                // Older brokers lack the call, and the consumer itself reports outages.
                let error = result.err().filter(|error| {
                    !error.is_retriable() && error.reason() != Some(Reason::NotSupported)
                });
                if let Some(error) = error.as_ref().filter(|_| !has_failed) {
                    tracing::warn!(group = self.group, %error, "cannot receive redriven records; retrying");
                }
                has_failed = error.is_some();
            }
            sleep(INTERVAL_MIN).await;
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                Ok(()) = membership.changed() => {}
                () = sleep(INTERVAL) => {}
            }
        }
    }

    /// Returns the unfinished records of the member's partitions.
    async fn report(&self, member_id: String) -> Result<Vec<v1::ReopenedRecord>> {
        let request = {
            let state = self.state.lock();
            let records = |wanted| {
                let taken = state.taken.values().filter(|taken| taken.state == wanted);
                taken.map(|taken| taken.record.clone()).collect()
            };
            v1::ReportHandlersRequest {
                group_id: self.group.clone(),
                member_id,
                dead_letter_topic: self.dead_letter_topic.clone().unwrap_or_default(),
                wait: state.failure().map(|wait| v1::HandlerWait {
                    others_succeed: state.wait.is_none(),
                    duration_ms: wait.since.elapsed().as_millis() as i64,
                    error: wait
                        .error
                        .to_string()
                        .chars()
                        .take(ERROR_CHARS_MAX)
                        .collect(),
                    topic: wait.partition.topic.to_string(),
                    partition: wait.partition.partition,
                    offset: wait.offset,
                }),
                finished: records(TakenState::Finished),
                missing: records(TakenState::Missing),
            }
        };
        let send = |connection: Connection| {
            let request = request.clone();
            async move { connection.group().report_handlers(request).await }
        };
        let response = self.client.call("ReportHandlers", send).await?;
        let mut state = self.state.lock();
        for record in request.finished.iter().chain(&request.missing) {
            state.taken.remove(&key_of(record));
        }
        Ok(response.reopened)
    }

    /// Fetches the records that are new, as far as there is room.
    async fn take(
        &self,
        reopened: Vec<v1::ReopenedRecord>,
        redriven: &mpsc::UnboundedSender<ConsumedRecord>,
    ) -> Result<()> {
        let size = |taken: &Taken| match taken.state {
            TakenState::Unfinished(bytes) => bytes,
            TakenState::Finished | TakenState::Missing => 0,
        };
        let mut bytes: usize = self.state.lock().taken.values().map(size).sum();
        for record in reopened {
            let key = key_of(&record);
            if bytes >= self.bytes_max || self.dead_letter_topic.is_none() {
                break;
            } else if self.state.lock().taken.contains_key(&key) {
                continue;
            }
            let original = self.fetch(&record).await?;
            let state = match &original {
                Some(original) => TakenState::Unfinished(original.data_bytes()),
                None => {
                    tracing::warn!(partition = %key.0, offset = key.1, "a redriven record is no longer in its topic, so its dead letter awaits a redrive again");
                    self.changed.notify_one();
                    TakenState::Missing
                }
            };
            let taken = Taken { record, state };
            bytes += size(&taken);
            self.state.lock().taken.insert(key, taken);
            if let Some(original) = original {
                // This fails only if the call has ended.
                let _ = redriven.send(original);
            }
        }
        Ok(())
    }

    async fn fetch(&self, wanted: &v1::ReopenedRecord) -> Result<Option<ConsumedRecord>> {
        let topic_id = wanted.topic_id[..].try_into().unwrap_or_default();
        let send = |connection: Connection| async move {
            let request = v1::FetchOnceRequest {
                topic: Some(by_id(topic_id)),
                partition: wanted.partition,
                offset: wanted.offset,
                max_records: 1,
                // The group has received the record before, so no transaction may hold it back.
                isolation: v1::Isolation::ReadUncommitted.into(),
                include_withheld: true,
                ..v1::FetchOnceRequest::default()
            };
            connection.consumer().fetch_once(request).await
        };
        let records = match self.client.call("FetchOnce", send).await {
            Err(error) if error.reason() == Some(Reason::OffsetOutOfRange) => Vec::new(),
            fetched => fetched?.records,
        };
        let found = records
            .into_iter()
            .find(|record| record.offset == wanted.offset);
        Ok(found.map(|record| ConsumedRecord {
            topic_id: TopicId(topic_id),
            timestamp_ms: record.timestamp_ms,
            key: record.key,
            value: record.value,
            headers: (record.headers.into_iter())
                .map(|header| (header.key, header.value))
                .collect(),
            ..ConsumedRecord::new(wanted.topic.as_str(), wanted.partition, wanted.offset)
        }))
    }
}

fn key_of(record: &v1::ReopenedRecord) -> (TopicPartition, i64) {
    (
        TopicPartition::new(record.topic.as_str(), record.partition),
        record.offset,
    )
}
