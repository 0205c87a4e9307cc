//! Tracks pending offset commits, without I/O. One request is in flight at a time; later commits
//! are coalesced to the newest offset per partition.
//!
//! Retries therefore never reorder a partition's commits. Each call gets one result: success, or
//! the first error among its partitions.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

use timberline_proto::error::{ApiError, Reason};

use super::core::TopicIdPartition;
use super::lost_commits::{LostCommits, ReadFlag};
use crate::backoff::Backoff;
use crate::error::Error;
use crate::group::shared::Reply;

/// The offset and metadata to commit for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) offset: i64,
    pub(crate) metadata: String,
    pub(crate) rewind: bool,
}

struct Item {
    entry: Entry,
    /// IDs of the calls waiting for this commit.
    calls: Vec<u64>,
    /// Belongs to the newest commit.
    read: ReadFlag,
}

struct Call {
    remaining: usize,
    failed: Option<Error>,
    reply: Reply,
    deadline: Instant,
}

pub(crate) struct Commits {
    queued: BTreeMap<TopicIdPartition, Item>,
    in_flight: Option<BTreeMap<TopicIdPartition, Item>>,
    calls: HashMap<u64, Call>,
    next_call: u64,
    /// The last known committed offsets.
    committed: HashMap<TopicIdPartition, i64>,
    backoff: Backoff,
    not_before: Option<Instant>,
    pub(crate) lost: LostCommits,
}

impl Commits {
    pub(crate) fn new(backoff: Backoff) -> Commits {
        Commits {
            queued: BTreeMap::new(),
            in_flight: None,
            calls: HashMap::new(),
            next_call: 0,
            committed: HashMap::new(),
            backoff,
            not_before: None,
            lost: LostCommits::default(),
        }
    }

    /// Returns the last known committed offset.
    pub(crate) fn committed(&self, tp: &TopicIdPartition) -> Option<i64> {
        self.committed.get(tp).copied()
    }

    /// Records a committed offset learned elsewhere. `None` clears it.
    pub(crate) fn set_committed(&mut self, tp: TopicIdPartition, offset: Option<i64>) {
        match offset {
            Some(offset) => self.committed.insert(tp, offset),
            None => self.committed.remove(&tp),
        };
    }

    /// Queues commits that no caller waits for.
    pub(crate) fn add(&mut self, entries: impl IntoIterator<Item = (TopicIdPartition, Entry)>) {
        for (tp, entry) in entries {
            self.queue(tp, entry, None, ReadFlag::default());
        }
    }

    /// Queues commits and replies to the caller by the deadline.
    pub(crate) fn call(
        &mut self,
        mut entries: Vec<(TopicIdPartition, Entry)>,
        reply: Reply,
        deadline: Instant,
    ) {
        entries.retain(|(tp, entry)| {
            let is_redundant = self.is_redundant(tp, entry);
            if is_redundant {
                self.lost.on_success(*tp);
            }
            !is_redundant
        });
        if entries.is_empty() {
            return reply.send(Ok(()));
        }
        let (id, read) = (self.next_call, reply.read.clone());
        self.next_call += 1;
        let call = Call {
            remaining: entries.len(),
            failed: None,
            reply,
            deadline,
        };
        self.calls.insert(id, call);
        for (tp, entry) in entries {
            self.queue(tp, entry, Some(id), read.clone());
        }
    }

    /// Whether this offset is already committed and no other commit is pending.
    fn is_redundant(&self, tp: &TopicIdPartition, entry: &Entry) -> bool {
        let same = self.committed(tp) == Some(entry.offset);
        same && entry.metadata.is_empty() && self.has_no_pending(std::iter::once(tp))
    }

    fn queue(&mut self, tp: TopicIdPartition, entry: Entry, call: Option<u64>, read: ReadFlag) {
        match self.queued.get_mut(&tp) {
            Some(item) => {
                // Keep the rewind flag: the newer offset may still be below the committed one.
                let rewind = entry.rewind || item.entry.rewind;
                item.entry = Entry { rewind, ..entry };
                item.calls.extend(call);
                item.read = read;
            }
            None => {
                let calls = call.into_iter().collect();
                self.queued.insert(tp, Item { entry, calls, read });
            }
        }
    }

    /// Whether none of these partitions has a queued or in-flight commit.
    pub(crate) fn has_no_pending<'a>(
        &self,
        mut partitions: impl Iterator<Item = &'a TopicIdPartition>,
    ) -> bool {
        let in_flight = self.in_flight.as_ref();
        partitions.all(|tp| {
            !self.queued.contains_key(tp)
                && in_flight.is_none_or(|request| !request.contains_key(tp))
        })
    }

    /// Returns the earliest call deadline, or the retry time if that is earlier and `can_send` is
    /// set.
    pub(crate) fn next_wake(&self, can_send: bool) -> Option<Instant> {
        let deadline = self.calls.values().map(|call| call.deadline).min();
        let waits = can_send && self.in_flight.is_none() && !self.queued.is_empty();
        let retry = self.not_before.filter(|_| waits);
        deadline.into_iter().chain(retry).min()
    }

    /// Returns the next request, if any. Report its result with [`on_response`](Self::on_response)
    /// or [`on_failure`](Self::on_failure).
    pub(crate) fn next_request(&mut self, now: Instant) -> Option<Vec<(TopicIdPartition, Entry)>> {
        let waits = self.not_before.is_some_and(|at| at > now);
        if waits || self.in_flight.is_some() || self.queued.is_empty() {
            return None;
        }
        let items = std::mem::take(&mut self.queued);
        let request = items.iter().map(|(tp, item)| (*tp, item.entry.clone()));
        let request = request.collect();
        self.in_flight = Some(items);
        Some(request)
    }

    /// Handles the per-partition results of the in-flight request.
    pub(crate) fn on_response(&mut self, results: Vec<(TopicIdPartition, Option<ApiError>)>) {
        self.backoff.reset();
        self.not_before = None;
        let mut items = self.in_flight.take().unwrap_or_default();
        for (tp, error) in results {
            let Some(item) = items.remove(&tp) else {
                continue;
            };
            match error {
                None => {
                    self.committed.insert(tp, item.entry.offset);
                    self.complete(tp, item, None);
                }
                Some(error) => {
                    if error.reason == Some(Reason::CommitBehind) {
                        let known = error.metadata.get("committed_offset");
                        let known = known.and_then(|offset| offset.parse().ok());
                        self.set_committed(tp, known);
                    }
                    self.complete(tp, item, Some(error.into()));
                }
            }
        }
        for (tp, item) in items {
            let message = "the commit response is incomplete".to_owned();
            self.complete(tp, item, Some(Error::Protocol { message }));
        }
    }

    /// Handles the failure of a whole commit request.
    pub(crate) fn on_failure(&mut self, now: Instant, error: &Error) {
        let items = self.in_flight.take().unwrap_or_default();
        if !error.is_retriable() {
            for (tp, item) in items {
                self.complete(tp, item, Some(error.clone()));
            }
            return;
        }
        self.not_before = Some(now + self.backoff.next_nominal_delay());
        for (tp, older) in items {
            match self.queued.get_mut(&tp) {
                Some(newer) => {
                    newer.entry.rewind |= older.entry.rewind;
                    newer.calls.extend(older.calls);
                }
                None => {
                    self.queued.insert(tp, older);
                }
            }
        }
    }

    /// Fails the pending commits of partitions that the member no longer owns.
    pub(crate) fn fail_pending<'a>(
        &mut self,
        partitions: impl IntoIterator<Item = &'a TopicIdPartition>,
        error: &Error,
    ) {
        for tp in partitions {
            let in_flight = self.in_flight.as_mut().and_then(|items| items.remove(tp));
            let queued = self.queued.remove(tp);
            for item in in_flight.into_iter().chain(queued) {
                self.complete(*tp, item, Some(error.clone()));
            }
        }
    }

    fn complete(&mut self, tp: TopicIdPartition, item: Item, error: Option<Error>) {
        // After `COMMIT_BEHIND`, the group's offset is higher than this one.
        match error
            .as_ref()
            .filter(|error| error.reason() != Some(Reason::CommitBehind))
        {
            Some(error) => self.lost.on_failure(tp, error.clone(), item.read),
            None => self.lost.on_success(tp),
        }
        for id in item.calls {
            let Some(call) = self.calls.get_mut(&id) else {
                continue;
            };
            call.remaining -= 1;
            if call.failed.is_none() {
                call.failed.clone_from(&error);
            }
            if call.remaining == 0
                && let Some(call) = self.calls.remove(&id)
            {
                call.reply.send(call.failed.map_or(Ok(()), Err));
            }
        }
    }

    /// Times out overdue calls. Their commits remain pending.
    pub(crate) fn expire(&mut self, now: Instant, timed_out: &Error) {
        let late = self.calls.iter().filter(|(_, call)| call.deadline <= now);
        for id in late.map(|(id, _)| *id).collect::<Vec<_>>() {
            if let Some(call) = self.calls.remove(&id) {
                call.reply.send(Err(timed_out.clone()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;
    use crate::error::Result;
    use crate::ids::TopicId;

    fn tp(partition: i32) -> TopicIdPartition {
        TopicIdPartition {
            topic: TopicId([1; 16]),
            partition,
        }
    }

    fn entry(offset: i64) -> Entry {
        Entry {
            offset,
            metadata: String::new(),
            rewind: false,
        }
    }

    struct Test {
        commits: Commits,
        now: Instant,
    }

    impl Test {
        fn new() -> Test {
            let backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
            Test {
                commits: Commits::new(backoff),
                now: Instant::now(),
            }
        }

        fn call(&mut self, entries: &[(i32, i64)]) -> oneshot::Receiver<Result<()>> {
            let (reply, result) = Reply::new(Arc::new(AtomicUsize::new(1)));
            let entries = entries.iter().map(|(at, offset)| (tp(*at), entry(*offset)));
            let deadline = self.now + Duration::from_secs(5);
            self.commits.call(entries.collect(), reply, deadline);
            result
        }

        fn request(&mut self) -> Vec<(i32, i64)> {
            let request = self.commits.next_request(self.now).unwrap_or_default();
            let pair = |(tp, entry): (TopicIdPartition, Entry)| (tp.partition, entry.offset);
            request.into_iter().map(pair).collect()
        }
    }

    #[test]
    fn commits_coalesce_while_one_is_in_flight() {
        let mut test = Test::new();
        let mut first = test.call(&[(0, 5), (1, 7)]);
        assert_eq!(test.request(), [(0, 5), (1, 7)]);
        let mut second = test.call(&[(0, 6)]);
        let mut third = test.call(&[(0, 9)]);
        assert!(test.request().is_empty());
        assert!(!test.commits.has_no_pending([tp(0)].iter()));
        assert!(test.commits.has_no_pending([tp(2)].iter()));
        let rejected = ApiError::new(Reason::NotAssigned, "gone");
        test.commits
            .on_response(vec![(tp(0), None), (tp(1), Some(rejected))]);
        assert_eq!(
            first.try_recv().unwrap().unwrap_err().reason(),
            Some(Reason::NotAssigned)
        );
        assert_eq!(test.commits.committed(&tp(0)), Some(5));
        assert!(second.try_recv().is_err());
        assert_eq!(test.request(), [(0, 9)]);
        test.commits.on_response(vec![(tp(0), None)]);
        assert_eq!(second.try_recv().unwrap(), Ok(()));
        assert_eq!(third.try_recv().unwrap(), Ok(()));
        assert!(test.commits.has_no_pending([tp(0), tp(1)].iter()));
    }

    #[test]
    fn retried_commits_are_replaced_by_newer_offsets() {
        let mut test = Test::new();
        let mut first = test.call(&[(0, 5), (1, 7)]);
        assert_eq!(test.request().len(), 2);
        let mut second = test.call(&[(0, 6)]);
        let lost = Error::unreachable("here", "gone");
        test.commits.on_failure(test.now, &lost);
        assert!(test.request().is_empty());
        test.now = test.commits.next_wake(true).unwrap();
        assert_eq!(test.request(), [(0, 6), (1, 7)]);
        test.commits.on_response(vec![(tp(0), None), (tp(1), None)]);
        assert_eq!(first.try_recv().unwrap(), Ok(()));
        assert_eq!(second.try_recv().unwrap(), Ok(()));
        let fenced: Error = ApiError::new(Reason::MemberFenced, "out").into();
        let mut third = test.call(&[(0, 8)]);
        assert_eq!(test.request().len(), 1);
        test.commits.on_failure(test.now, &fenced);
        assert_eq!(third.try_recv().unwrap(), Err(fenced));
        // An offset that is already committed is not sent.
        assert_eq!(test.call(&[(0, 6)]).try_recv().unwrap(), Ok(()));
        assert!(test.request().is_empty());
        assert_eq!(test.commits.committed(&tp(0)), Some(6));
    }

    #[test]
    fn callers_fail_on_partition_loss_or_timeout() {
        let mut test = Test::new();
        let mut first = test.call(&[(0, 5)]);
        assert_eq!(test.request().len(), 1);
        let mut second = test.call(&[(0, 6), (1, 2)]);
        let error: Error = ApiError::new(Reason::MemberFenced, "out").into();
        test.commits.fail_pending(&[tp(0)], &error);
        assert_eq!(first.try_recv().unwrap(), Err(error.clone()));
        assert!(test.commits.has_no_pending([tp(0)].iter()));
        // A late response is ignored.
        test.commits.on_response(vec![(tp(0), None)]);
        assert_eq!(test.commits.committed(&tp(0)), None);
        assert!(second.try_recv().is_err());
        let late = Error::Timeout {
            what: "a commit".to_owned(),
            after: Duration::from_secs(5),
        };
        test.commits
            .expire(test.now + Duration::from_secs(5), &late);
        assert_eq!(second.try_recv().unwrap(), Err(late));
        assert_eq!(test.request(), [(1, 2)]);
    }

    #[test]
    fn rewind_flag_persists_until_committed() {
        let mut test = Test::new();
        let back = Entry {
            rewind: true,
            ..entry(3)
        };
        test.commits.add([(tp(0), back)]);
        test.commits.add([(tp(0), entry(4))]);
        let request = test.commits.next_request(test.now).unwrap();
        assert!(request[0].1.rewind && request[0].1.offset == 4);
        let commit_behind =
            ApiError::new(Reason::CommitBehind, "behind").with("committed_offset", 9);
        test.commits.on_response(vec![(tp(0), Some(commit_behind))]);
        assert_eq!(test.commits.committed(&tp(0)), Some(9));
    }
}
