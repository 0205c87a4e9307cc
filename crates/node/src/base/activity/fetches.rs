//! The positions of the clients that most recently read a partition.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use timberline_proto::internal::FetchActivity;

use super::{ClientKey, Rate};

/// Maximum number of connections tracked per partition, in total and for one client.
const FETCHERS_MAX: usize = 32;
const PER_CLIENT_MAX: usize = 8;
/// How long a request for a deleted offset is remembered.
const DELETED_TTL: Duration = Duration::from_secs(300);

/// A client's connection that reads at one isolation level.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fetcher {
    pub(crate) client: ClientKey,
    /// A hash of the remote address. Unrelated applications may share a client key.
    pub(crate) connection: u64,
    pub(crate) read_committed: bool,
}

struct Position {
    fetcher: Fetcher,
    start: i64,
    next: i64,
    moved_at: Instant,
    deleted: Option<(Instant, i64)>,
    writes: Rate,
}

/// A partition's readers. Allocates nothing until the partition is read.
#[derive(Default)]
pub(crate) struct Fetches(Mutex<Vec<Position>>);

impl Fetches {
    /// Records that a client requested offset `from` and was sent the records before `to`.
    pub(crate) fn record(
        &self,
        fetcher: Fetcher,
        (from, to): (i64, i64),
        (log_start, end): (i64, i64),
    ) {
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
                    writes: Rate::new(now, end),
                });
                all.len() - 1
            });
        let position = &mut all[index];
        if from != position.next {
            position.start = from;
        }
        if from != position.next || to != from {
            (position.next, position.moved_at) = (to, now);
        }
        if from < log_start {
            position.deleted = Some((now, from));
        }
        position.writes.observe(now, end);
    }

    /// Reports the selected clients, without the topic and partition. `end` is the high watermark.
    pub(crate) fn report(
        &self,
        end: i64,
        is_selected: impl Fn(ClientKey) -> bool,
    ) -> Vec<FetchActivity> {
        let (mut all, now) = (self.0.lock(), Instant::now());
        let selected = all
            .iter_mut()
            .filter(|known| is_selected(known.fetcher.client));
        let report = |position: &mut Position| {
            position.writes.observe(now, end);
            let deleted = position.deleted.filter(|(at, _)| now - *at <= DELETED_TTL);
            FetchActivity {
                read_committed: position.fetcher.read_committed,
                start_offset: position.start,
                next_offset: position.next,
                idle_ms: (now - position.moved_at).as_millis() as i64,
                deleted_offset: deleted.map(|(_, offset)| offset),
                write_rate: position.writes.per_second(now, end),
                ..FetchActivity::default()
            }
        };
        selected.map(report).collect()
    }
}
