//! The group consumer. Each partition is read by one member at a time.
//!
//! - `core` is the membership state machine, tested by `simulation`, and `commits` and `lost_commits`
//!   track pending and failed commits. They perform no I/O.
//! - `driver` executes the state machine's actions using `stream`, `starts` and `listener`.
//! - This module and `positions` are the public API. Records come from the same reader as in
//!   [`Consumer`](crate::Consumer); the driver changes its assignment through `shared`.

mod commits;
mod committer;
mod concurrent;
pub(crate) mod core;
mod driver;
pub(crate) mod listener;
mod lost_commits;
pub(crate) mod options;
mod positions;
pub(crate) mod rebalance;
pub(crate) mod shared;
#[cfg(test)]
mod simulation;
mod starts;
mod stream;
mod transactional;
pub(crate) mod types;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::Stream;
use timberline_proto::error::Reason;
use tokio::sync::{oneshot, watch};

use crate::client::Client;
use crate::consumer::driver::UnknownTopicPolicy;
use crate::consumer::reader::{PartitionStart, Reader, Slot};
use crate::consumer::{ConsumedRecord, Outage, RecordBatch};
use crate::error::{Error, Result};
use crate::options::OffsetReset;
use core::TopicIdPartition;
use listener::ListenerHandle;
use options::check_subscription;
use shared::{Command, Commands, Mailbox, Start};
use transactional::Abandoned;

pub use crate::group::rebalance::ListenerFuture;
pub use crate::group::rebalance::RebalanceListener;
pub use crate::group::rebalance::Revocation;
pub use committer::{Committer, PendingCommit};
pub use options::{Assignor, GroupOptions};
pub use types::AssignedPartition;
pub use types::OffsetCommit;
pub use types::TopicPartition;

/// A member's view of its group membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberState {
    /// The ID assigned by the coordinator; `None` before joining and after removal from the group.
    pub member_id: Option<String>,
    /// The member epoch, which increases with each assignment.
    pub epoch: i64,
    /// Whether the member is connected to the coordinator. A disconnected member keeps consuming
    /// until the session timeout.
    pub connected: bool,
}

/// A consumer that reads the partitions assigned by its group's coordinator.
///
/// ```no_run
/// # async fn run(client: timberline_client::Client) -> Result<(), timberline_client::Error> {
/// use timberline_client::GroupOptions;
///
/// let mut consumer = client.group_consumer(GroupOptions::new("billing").topics(["orders"])).await?;
/// for _ in 0..1_000 {
///     let record = consumer.recv().await?;
///     println!("{}/{}: {:?}", record.partition, record.offset, record.value);
/// }
/// consumer.close().await?;
/// # Ok(())
/// # }
/// ```
///
/// **Delivery.** Every record is delivered to the group at least once. With auto-commit (the
/// default), a record counts as processed when the application requests the next one, so a record
/// in progress during a crash is redelivered. Without auto-commit, the application commits offsets
/// itself.
///
/// **Rebalancing.** Partitions that do not move are consumed without interruption. A revoked
/// partition is released once the application polls again, the [`RebalanceListener`] returns and
/// offsets are committed, or after three quarters of the rebalance timeout. To handle records
/// concurrently, use [`Client::process`]: auto-commit would commit those that other tasks have not
/// finished.
///
/// **Failures.** Coordinator and leader changes only add latency. A member disconnected for longer
/// than its session timeout loses its partitions ([`RebalanceListener::lost`]) and rejoins
/// automatically.
///
/// Dropping the consumer leaves the group in the background without marking the last returned
/// records as processed. Use [`close`](Self::close) for a graceful shutdown.
pub struct GroupConsumer {
    client: Client,
    group: String,
    /// Whether auto-commit is enabled.
    auto_commit: bool,
    reader: Option<Reader>,
    mailbox: Arc<Mailbox>,
    committer: Committer,
    state: watch::Receiver<MemberState>,
    /// Assigned partitions whose start position is not resolved yet.
    starting: BTreeMap<TopicIdPartition, TopicPartition>,
    /// Per-partition errors not yet returned to the application.
    failures: VecDeque<Error>,
    ended: Option<Ended>,
    abandoned: Abandoned,
}

impl std::fmt::Debug for GroupConsumer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupConsumer")
            .field("group", &self.group)
            .field("assignment", &self.assignment())
            .finish_non_exhaustive()
    }
}

struct Ended {
    error: Error,
    reported: bool,
}

impl Drop for GroupConsumer {
    fn drop(&mut self) {
        let reply = oneshot::channel().0;
        let _ = self.committer.commands().send(Command::Close { reply });
    }
}

impl GroupConsumer {
    pub(crate) fn start(
        client: Client,
        mut options: GroupOptions,
        listener: Option<Arc<dyn RebalanceListener>>,
    ) -> GroupConsumer {
        options.fetch.observer = client.observers(&options.fetch.observer, &options.group);
        let (group, commits) = (options.group.clone(), options.auto_commit.is_some());
        let mut fetch = options.fetch.clone();
        fetch.offset_reset = options.out_of_range.unwrap_or(match options.offset_reset {
            OffsetReset::Error => OffsetReset::Error,
            // A group that has started must not skip the records that remain.
            OffsetReset::Earliest | OffsetReset::Latest => OffsetReset::Earliest,
        });
        let mailbox = Arc::new(Mailbox::default());
        let (commands, pending): (Commands, _) = driver::commands();
        let committer = Committer::new(commands);
        let (state_sender, state) = watch::channel(MemberState::default());
        let driver = driver::Driver::new(
            client.clone(),
            options,
            mailbox.clone(),
            committer.clone(),
            pending,
            listener.map(ListenerHandle::start),
            state_sender,
        );
        tokio::spawn(driver.run());
        GroupConsumer {
            reader: Some(Reader::start(
                client.clone(),
                fetch,
                UnknownTopicPolicy::Retry,
            )),
            client,
            group,
            auto_commit: commits,
            mailbox,
            committer,
            state,
            starting: BTreeMap::new(),
            failures: VecDeque::new(),
            ended: None,
            abandoned: Abandoned::default(),
        }
    }

    fn reader(&mut self) -> Result<&mut Reader> {
        self.reader.as_mut().ok_or(Error::Closed)
    }

    // Records.

    /// Waits for the next record from any assigned partition. Also waits while no partition is
    /// assigned.
    ///
    /// Each call marks previously returned records as processed. A member that does not call this
    /// method within the maximum poll interval is removed from the group.
    ///
    /// Cancel-safe: no record is lost when the future is dropped.
    ///
    /// # Errors
    /// - [`Error::NoCommittedOffset`], [`Error::OffsetOutOfRange`], [`Error::DataDamaged`],
    ///   [`Error::CorruptBatch`] and non-retriable fetch errors pause the affected partition until
    ///   [`seek`](Self::seek). Other partitions continue.
    /// - `POLL_TIMEOUT`: the member exceeded the poll interval and was removed. The next call
    ///   rejoins.
    /// - `INSTANCE_FENCED`, `GROUP_FULL`, `INCONSISTENT_ASSIGNOR`, `INVALID_PATTERN`,
    ///   `UNKNOWN_TOPIC` and other membership errors are fatal: every later call returns the same
    ///   error.
    pub async fn recv(&mut self) -> Result<ConsumedRecord> {
        self.begin_poll()?;
        loop {
            self.apply_changes()?;
            if let Some(next) = self.reader()?.next_record() {
                return next;
            }
            self.wait(async |reader| reader.open_next().await).await?;
        }
    }

    /// Like [`recv`](Self::recv), but returns the next batch from any assigned partition. Its
    /// records are read in place, without an allocation per record. If `recv` has consumed part of
    /// a batch, the remainder is returned first.
    ///
    /// Cancel-safe: no record is lost when the future is dropped.
    ///
    /// # Errors
    /// The same as for [`recv`](Self::recv).
    pub async fn recv_batch(&mut self) -> Result<RecordBatch> {
        self.begin_poll()?;
        loop {
            self.apply_changes()?;
            if let Some(rest) = self.reader()?.rest_of_batch() {
                return Ok(rest);
            }
            let next = self.wait(async |reader| reader.take_next().await).await?;
            if let Some(batch) = next {
                return Ok(batch);
            }
        }
    }

    /// Returns an endless stream that calls [`recv`](Self::recv) for each item. Errors do not end
    /// the stream.
    pub fn records(&mut self) -> impl Stream<Item = Result<ConsumedRecord>> + Unpin + '_ {
        Box::pin(futures::stream::unfold(self, |consumer| async move {
            let next = consumer.recv().await;
            Some((next, consumer))
        }))
    }

    /// Like [`records`](Self::records), but returns a stream of batches.
    pub fn batches(&mut self) -> impl Stream<Item = Result<RecordBatch>> + Unpin + '_ {
        Box::pin(futures::stream::unfold(self, |consumer| async move {
            let next = consumer.recv_batch().await;
            Some((next, consumer))
        }))
    }

    /// Records a poll and marks previously returned records as processed.
    fn begin_poll(&mut self) -> Result<()> {
        self.mailbox.polls.begin();
        self.abandoned.forget_checked();
        self.reader()?.mark_processed();
        let Some(ended) = &mut self.ended else {
            return Ok(());
        };
        let again = ended.error.reason() == Some(Reason::PollTimeout);
        if again && ended.reported {
            self.ended = None;
            let _ = self.committer.commands().send(Command::Rejoin);
        }
        Ok(())
    }

    /// Applies the driver's assignment changes and returns any pending error.
    fn apply_changes(&mut self) -> Result<()> {
        if let Some(mail) = self.mailbox.take() {
            let reader = self.reader.as_mut().ok_or(Error::Closed)?;
            let stops = mail
                .changes
                .values()
                .filter_map(|entry| entry.stop.as_ref());
            for slot in stops
                .clone()
                .filter_map(|entry| reader.slot(&entry.topic, entry.partition))
            {
                self.abandoned.add_if_uncommitted(slot);
            }
            reader.remove(stops.map(|entry| (&*entry.topic, entry.partition)));
            let mut begins: Vec<PartitionStart> = Vec::new();
            for (tp, change) in mail.changes {
                self.starting.remove(&tp);
                match change.start {
                    Some(Start::Resolving(named)) => {
                        self.starting.insert(tp, named);
                    }
                    Some(Start::At(begin)) => begins.push(begin),
                    Some(Start::Unresolved(begin, error)) => {
                        reader.begin_paused(begin);
                        self.failures.push_back(error);
                    }
                    None => {}
                }
            }
            reader.begin(begins);
            for ticket in mail.tickets {
                let _ = self.committer.commands().send(Command::Stopped(ticket));
            }
            if let Some(error) = mail.ended {
                self.ended = Some(Ended {
                    error,
                    reported: false,
                });
            }
        }
        if let Some(error) = self.failures.pop_front() {
            return Err(error);
        }
        match &mut self.ended {
            Some(ended) => {
                ended.reported = true;
                Err(ended.error.clone())
            }
            None => Ok(()),
        }
    }

    /// Waits for the reader to return data. Returns `None` if the membership changes first.
    async fn wait<T>(
        &mut self,
        next: impl AsyncFnOnce(&mut Reader) -> Result<T>,
    ) -> Result<Option<T>> {
        let reader = self.reader.as_mut().ok_or(Error::Closed)?;
        let _waiting = self.mailbox.polls.wait();
        tokio::select! {
            // Check membership first, so that revoked partitions yield no more records.
            biased;
            () = self.mailbox.wake.notified() => Ok(None),
            item = next(reader) => item.map(Some),
        }
    }

    // Commits.

    /// Commits the offsets of all returned records and waits for the response. Only changed offsets
    /// are sent.
    ///
    /// Cancel-safe: the commit continues if the future is dropped.
    ///
    /// # Errors
    /// - `MEMBER_FENCED`, `NOT_ASSIGNED`: a partition moved to another member, which starts from
    ///   the previous commit.
    /// - [`Error::Timeout`]: the coordinator did not respond. The commit is still retried and may
    ///   succeed.
    /// - Otherwise the first partition error. Other partitions may have been committed.
    pub async fn commit(&mut self) -> Result<()> {
        self.commit_async().await
    }

    /// Starts committing the offsets of all returned records. Awaiting the result is optional.
    pub fn commit_async(&mut self) -> PendingCommit {
        for slot in self.slots() {
            slot.has_uncommitted.store(false, Ordering::Relaxed);
        }
        self.committer.commit_async(self.positions())
    }

    /// Commits the given offsets and waits for the response.
    ///
    /// Cancel-safe: the commit continues if the future is dropped.
    ///
    /// # Errors
    /// See [`commit`](Self::commit). If the member does not own a partition, returns
    /// [`Error::NotAssigned`] and commits nothing.
    pub async fn commit_offsets(
        &self,
        offsets: impl IntoIterator<Item = OffsetCommit>,
    ) -> Result<()> {
        self.committer.commit(offsets).await
    }

    /// Starts committing the given offsets. Awaiting the result is optional.
    pub fn commit_offsets_async(
        &self,
        offsets: impl IntoIterator<Item = OffsetCommit>,
    ) -> PendingCommit {
        self.committer.commit_async(offsets)
    }

    /// Returns a cloneable handle for committing from other tasks.
    pub fn committer(&self) -> Committer {
        self.committer.clone()
    }

    /// Returns the current position of each partition.
    fn positions(&self) -> Vec<OffsetCommit> {
        let slots = self.slots().iter().filter(|slot| slot.position >= 0);
        let position = |slot: &Slot| {
            let mut commit = OffsetCommit::new(slot.topic.clone(), slot.partition, slot.position);
            commit.rewind = slot.progress.rewound.load(Ordering::Relaxed);
            commit
        };
        slots.map(position).collect()
    }

    // Membership.

    /// Replaces the subscription and triggers a rebalance, which [`recv`](Self::recv) applies.
    /// Subscribing to a nonexistent topic ends the membership.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] if there is neither a topic nor a pattern.
    pub fn subscribe<S: Into<String>>(
        &mut self,
        topics: impl IntoIterator<Item = S>,
        pattern: Option<&str>,
    ) -> Result<()> {
        let topics: Vec<String> = topics.into_iter().map(Into::into).collect();
        check_subscription(&topics, pattern)?;
        let pattern = pattern.map(str::to_owned);
        let _ = self
            .committer
            .commands()
            .send(Command::Subscribe { topics, pattern });
        Ok(())
    }

    /// Watches the membership state.
    pub fn membership(&self) -> watch::Receiver<MemberState> {
        self.state.clone()
    }

    /// Watches the longest current outage: an unreachable broker or a leaderless partition. The
    /// consumer keeps reading other partitions and retries indefinitely.
    pub fn outages(&self) -> watch::Receiver<Option<Outage>> {
        match &self.reader {
            Some(reader) => reader.outages(),
            None => watch::channel(None).1,
        }
    }

    /// Leaves the group gracefully: marks all returned records as processed, calls the listener,
    /// completes automatic and pending commits, and releases the partitions. A static member's
    /// partitions stay reserved until its session expires. Waits at most the leave timeout.
    ///
    /// Cancel-safe: the member still leaves if the future is dropped.
    ///
    /// # Errors
    /// The consumer is closed in every case. If the coordinator is unreachable, the session timeout
    /// removes the member, which by itself is not an error.
    ///
    /// - [`Error::ListenerUnfinished`]: the listener has not finished within the leave timeout, or
    ///   has panicked in `revoked` or `lost`.
    /// - Any error of [`commit`](Self::commit): a partition's last commit, whether automatic or
    ///   not, has failed, so the group receives those records again. An error that the application
    ///   has already received is not returned again.
    pub async fn close(mut self) -> Result<()> {
        if let Some(mut reader) = self.reader.take() {
            reader.mark_processed();
        }
        let (reply, left) = oneshot::channel();
        let _ = self.committer.commands().send(Command::Close { reply });
        // The driver ends early only with its runtime.
        let left = left.await.unwrap_or(Err(Error::Closed));
        match (left, self.ended.as_ref().filter(|ended| ended.reported)) {
            (Err(error), Some(ended)) if error == ended.error => Ok(()),
            (left, _) if self.auto_commit => left,
            (left, _) => left.and(self.committer.check_refused()),
        }
    }
}
