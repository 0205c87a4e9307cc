//! Collects what the interfaces report, and compares it with the log.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;

use bytes::Bytes;
use timberline_client::{ApiError, Client, ConsumerOptions, Isolation, Position, Reason};

use super::calls::{Call, LARGE, PARTITIONS, STRICT};

/// What an interface has reported of a record.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Claim {
    /// At this partition and offset.
    At(i32, i64),
    Stored,
    /// Not written, and a retry would not help.
    Refused,
    /// Not written this time.
    Unavailable,
    /// Not visible to read-committed consumers.
    Uncommitted,
    Unknown,
}

impl Claim {
    /// Follows the comments in `producer.proto`.
    pub(super) fn of_error(error: &ApiError) -> Claim {
        use Reason::{Draining, DuplicateSequence, PeerUnreachable, StoragePoisoned, Timeout};
        match error.reason {
            Some(Draining | DuplicateSequence | PeerUnreachable | StoragePoisoned | Timeout) => {
                Claim::Unknown
            }
            Some(reason) if reason.is_retriable() => Claim::Unavailable,
            Some(reason) if reason != Reason::Internal => Claim::Refused,
            _ => panic!("no call should cause this error: {error:?}"),
        }
    }
}

struct Entry {
    interface: &'static str,
    call: Call,
    /// One for each record.
    claims: Vec<Claim>,
    /// How many of the records are committed.
    stored: RangeInclusive<usize>,
}

#[derive(Default)]
pub(super) struct Ledger {
    entries: RefCell<Vec<Entry>>,
    violations: RefCell<Vec<(&'static str, String)>>,
}

/// The topic, partition, offset and value of each copy of a record, by ID.
type Log = HashMap<u64, Vec<(&'static str, i32, i64, Bytes)>>;

impl Ledger {
    pub(super) fn require(
        &self,
        interface: &'static str,
        holds: bool,
        violation: impl FnOnce() -> String,
    ) {
        if !holds {
            self.violations.borrow_mut().push((interface, violation()));
        }
    }

    /// `must_succeed` keeps an interface from passing by refusing everything.
    pub(super) fn add(
        &self,
        interface: &'static str,
        call: &Call,
        claims: Vec<Claim>,
        must_succeed: bool,
    ) {
        let count = call.items.len();
        self.require(interface, claims.len() == count, || {
            format!("{} results for {count} records", claims.len())
        });
        self.require(
            interface,
            !must_succeed || !claims.contains(&Claim::Refused),
            || format!("a valid call of {count} records is refused"),
        );
        self.add_count(interface, call, claims, 0..=count);
    }

    /// For an interface that reports only how many records are stored.
    pub(super) fn add_count(
        &self,
        interface: &'static str,
        call: &Call,
        claims: Vec<Claim>,
        stored: RangeInclusive<usize>,
    ) {
        let call = call.clone();
        self.entries.borrow_mut().push(Entry {
            interface,
            call,
            claims,
            stored,
        });
    }

    /// Returns the first violation of each interface, and their number.
    pub(super) async fn check(&self, client: &Client) -> Vec<String> {
        let (all, committed) = tokio::join!(
            read(client, Isolation::ReadUncommitted),
            read(client, Isolation::ReadCommitted)
        );
        let mut seen = BTreeMap::<_, BTreeSet<bool>>::new();
        for entry in self.entries.take() {
            let (interface, call) = (entry.interface, &entry.call);
            for (item, claim) in call.items.iter().zip(entry.claims) {
                let copies = committed.get(&item.id).map_or(&[][..], Vec::as_slice);
                let is_written = all.contains_key(&item.id);
                let is_intact = |(topic, partition, _, value): &(_, i32, _, Bytes)| {
                    (*topic, value) == (call.topic.name, &item.value)
                        && call.partition.is_none_or(|number| number == *partition)
                };
                let holds = match (claim, copies) {
                    (Claim::At(partition, offset), [copy]) => {
                        (copy.1, copy.2) == (partition, offset) && is_intact(copy)
                    }
                    (Claim::Stored | Claim::Unknown, [copy]) => is_intact(copy),
                    (Claim::Refused | Claim::Unavailable, []) => !is_written,
                    (Claim::Uncommitted | Claim::Unknown, []) => true,
                    _ => false,
                };
                let positions = || Vec::from_iter(copies.iter().map(|copy| (copy.1, copy.2)));
                self.require(interface, holds, || {
                    format!(
                        "record {} is reported as {claim:?}, but committed at {:?}",
                        item.id,
                        positions()
                    )
                });
                self.require(interface, !(item.is_invalid && is_written), || {
                    format!("the invalid record {} is written", item.id)
                });
                seen.entry(interface).or_default().insert(copies.is_empty());
            }
            let stored = call
                .items
                .iter()
                .filter(|item| committed.contains_key(&item.id))
                .count();
            self.require(interface, entry.stored.contains(&stored), || {
                format!(
                    "{:?} records are reported as stored, but {stored} are",
                    entry.stored
                )
            });
        }
        for (interface, outcomes) in seen {
            self.require(interface, outcomes.len() == 2, || {
                "all records have the same outcome".to_owned()
            });
        }
        let mut by_interface = BTreeMap::<_, Vec<String>>::new();
        for (interface, violation) in self.violations.take() {
            by_interface.entry(interface).or_default().push(violation);
        }
        let summary = |(interface, found): (_, Vec<String>)| {
            format!("{interface}: {} (first of {})", found[0], found.len())
        };
        by_interface.into_iter().map(summary).collect()
    }
}

async fn read(client: &Client, isolation: Isolation) -> Log {
    let mut log = Log::new();
    for topic in [STRICT.name, LARGE.name] {
        for partition in 0..PARTITIONS {
            let end = client
                .admin()
                .list_offsets(topic, &[(partition, Position::Latest)])
                .await
                .unwrap()[0]
                .offset;
            let mut consumer = client
                .consumer(ConsumerOptions::default().isolation(isolation))
                .await
                .unwrap();
            consumer
                .assign(topic, partition, Position::Offset(0))
                .await
                .unwrap();
            while consumer.position(topic, partition) < Some(end) {
                let batch = tokio::time::timeout(
                    timberline_test_support::TEST_TIMEOUT,
                    consumer.recv_batch(),
                );
                for record in batch
                    .await
                    .expect("a transaction is still open")
                    .unwrap()
                    .records()
                {
                    let (offset, value) = record
                        .map(|record| (record.offset, record.value.unwrap()))
                        .unwrap();
                    let id = value.split(|byte| *byte == b' ').next().unwrap();
                    let id = str::from_utf8(id).unwrap().parse().unwrap();
                    log.entry(id)
                        .or_default()
                        .push((topic, partition, offset, value));
                }
            }
        }
    }
    log
}
