//! The positions of the clients that most recently read a partition.

use std::time::{Duration, Instant};

use timberline_proto::internal::FetchActivity;
use timberline_runtime::sync::Mutex;

use super::{ClientKey, Rate};

/// Maximum number of connections tracked per partition, in total and for one client.
const FETCHERS_MAX: usize = 32;
const PER_CLIENT_MAX: usize = 8;
/// How long a request for a deleted offset is remembered.
const DELETED_TTL: Duration = Duration::from_mins(5);
/// How long a failed read is reported after the client's last attempt.
const FAILURE_TTL: Duration = Duration::from_secs(60);
/// A wait for records that may have been written long before, such as those of a transaction.
const LONG_WAIT: Duration = Duration::from_secs(2);

/// A client's connection that reads at one isolation level.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Fetcher {
    pub client: ClientKey,
    /// A hash of the remote address. Unrelated applications may share a client key.
    pub connection: u64,
    pub read_committed: bool,
}

struct Position {
    fetcher: Fetcher,
    start: i64,
    next: i64,
    moved_at: Instant,
    deleted: Option<(Instant, i64)>,
    /// Whether the last request returned no records, and when and where a long wait has last ended,
    /// or the first records were sent.
    is_waiting: bool,
    resumed: Option<(Instant, i64)>,
    writes: Rate,
    /// Why the records at `next` could not be sent.
    failure: Option<Box<Failure>>,
}

struct Failure {
    message: String,
    since: Instant,
    last: Instant,
}

/// A partition's readers. Allocates nothing until the partition is read.
#[derive(Default)]
pub struct Fetches(Mutex<Vec<Position>>);

impl Fetches {
    /// Records that a client requested offset `from` and was sent the records before `to`.
    pub fn record(&self, fetcher: Fetcher, (from, to): (i64, i64), (log_start, end): (i64, i64)) {
        let (mut all, now) = (self.0.lock(), Instant::now());
        let index = all
            .iter()
            .position(|known| known.fetcher == fetcher)
            .unwrap_or_else(|| {
                all.sort_unstable_by_key(|known| std::cmp::Reverse(known.moved_at));
                let mut same_client = 0;
                all.retain(|known| {
                    same_client += usize::from(known.fetcher.client == fetcher.client);
                    known.fetcher.client != fetcher.client || same_client < PER_CLIENT_MAX
                });
                all.truncate(FETCHERS_MAX - 1);
                all.reserve_exact(1);
                all.push(Position {
                    fetcher,
                    start: from,
                    next: from,
                    moved_at: now,
                    deleted: None,
                    is_waiting: false,
                    resumed: None,
                    failure: None,
                    writes: Rate::new(now, end),
                });
                all.len() - 1
            });
        let position = &mut all[index];
        // A client may fetch records again that it has discarded.
        if !(position.start..=position.next).contains(&from) {
            position.start = from;
        }
        let has_waited = std::mem::replace(&mut position.is_waiting, to == from);
        let has_waited_long = has_waited && now - position.moved_at >= LONG_WAIT;
        // Before its first records, the client may have been denied or unable to connect.
        if to > from && from == position.next && (has_waited_long || from == position.start) {
            position.resumed = Some((now, from));
        }
        if from != position.next || to != from {
            (position.next, position.moved_at, position.failure) = (to, now, None);
        }
        if from < log_start {
            position.deleted = Some((now, from));
        }
        position.writes.observe(now, end);
    }

    /// Records why the last request of a known fetcher got no records. An error is not replaced by
    /// `None`, which stands for a wait for the store.
    pub fn record_failure(&self, fetcher: Fetcher, error: Option<&str>) {
        let (mut all, now) = (self.0.lock(), Instant::now());
        let Some(position) = all.iter_mut().find(|known| known.fetcher == fetcher) else {
            return;
        };
        let failure = position.failure.get_or_insert_with(|| {
            Box::new(Failure {
                message: "tiered storage has not delivered the records".to_owned(),
                since: now,
                last: now,
            })
        });
        failure.last = now;
        if let Some(error) = error {
            error.clone_into(&mut failure.message);
        }
    }

    /// Reports the selected clients, without the topic and partition. `end` is the high watermark.
    pub fn report(
        &self,
        end: i64,
        is_selected: impl Fn(ClientKey) -> bool,
        is_throttled: impl Fn(ClientKey) -> bool,
    ) -> Vec<FetchActivity> {
        let (mut all, now) = (self.0.lock(), Instant::now());
        let selected = all
            .iter_mut()
            .filter(|known| is_selected(known.fetcher.client));
        let report = |position: &mut Position| {
            position.writes.observe(now, end);
            let deleted = position.deleted.filter(|(at, _)| now - *at <= DELETED_TTL);
            let failure = (position.failure.as_ref()).filter(|at| now - at.last <= FAILURE_TTL);
            FetchActivity {
                failure: failure.map(|at| at.message.clone()).unwrap_or_default(),
                failing_ms: failure.map_or(0, |at| (now - at.since).as_millis() as i64),
                read_committed: position.fetcher.read_committed,
                start_offset: position.start,
                next_offset: position.next,
                idle_ms: (now - position.moved_at).as_millis() as i64,
                deleted_offset: deleted.map(|(_, offset)| offset),
                resumed_offset: position.resumed.map(|(_, offset)| offset),
                resumed_ms: (position.resumed).map_or(0, |(at, _)| (now - at).as_millis() as i64),
                is_throttled: Some(is_throttled(position.fetcher.client)),
                write_rate: position.writes.per_second(now, end),
                ..FetchActivity::default()
            }
        };
        selected.map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_first_delivery_restarts_the_time_for_processing() {
        let fetches = Fetches::default();
        let fetcher = Fetcher {
            client: 1,
            connection: 1,
            read_committed: false,
        };
        for range in [(10, 20), (20, 30), (15, 30)] {
            fetches.record(fetcher, range, (0, 30));
            let seen = fetches.report(30, |_| true, |_| false).remove(0);
            assert_eq!((seen.start_offset, seen.resumed_offset), (10, Some(10)));
        }
    }
}
