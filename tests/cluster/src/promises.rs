//! Verifies each vote, acknowledgment, commit and response at the moment at which a broker makes it.
//!
//! A vote or an acknowledgment must be on the broker's device (INV-5). A commit needs that of a majority
//! (INV-1), and must agree with all other commits (INV-4). A response needs a commit.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use timberline_runtime::{Promise, PromiseKind};
use timberline_storage::disk::FaultDisk;
use timberline_storage::{DurableDirectory, DurableLog, ReplicaId};
use tracing::subscriber::{NoSubscriber, with_default};

/// A restore raises the terms by this much.
const TERM_STRIDE: u64 = 1 << 20;
/// One promise in this many is verified by a whole recovery, if [`Promises::samples_recoveries`] is set.
const RECOVERY_RARITY: u32 = 200;

/// A group's first entries follow from the metadata. They count as committed when the group is created.
const BOOTSTRAP_ENTRIES_MAX: u64 = 2;

/// The data directory of a running broker.
struct Directory {
    disk: FaultDisk,
    path: PathBuf,
    /// The host of the cluster's first seed.
    cluster: IpAddr,
    durable: Option<DurableDirectory>,
}

impl Directory {
    /// Whether a replica would satisfy `is_kept` after a power loss at this moment.
    fn keeps(&mut self, replica: u64, is_kept: impl Fn(&DurableLog) -> bool) -> bool {
        let is_found = |durable: &DurableDirectory| {
            durable
                .logs()
                .get(&ReplicaId(replica))
                .is_some_and(&is_kept)
        };
        let is_in_journal = self.durable.as_mut().is_some_and(|durable| {
            durable.follow(&self.disk);
            is_found(durable)
        });
        is_in_journal || is_found(self.durable.insert(self.recover(self.disk.durable_copy())))
    }

    /// Recovers on a real thread, so that no simulated time passes.
    fn recover(&self, disk: FaultDisk) -> DurableDirectory {
        let recover = || {
            with_default(NoSubscriber::new(), || {
                DurableDirectory::recover(disk, &self.path)
            })
        };
        std::thread::scope(|scope| scope.spawn(recover).join().unwrap())
            .expect("the broker could start after a power loss")
    }

    /// Checks that checkpoints and deletions have undone nothing that the journal had made durable.
    fn verify_recovery(&mut self) {
        let Some(mut expected) = self.durable.take() else {
            return;
        };
        expected.follow(&self.disk);
        let recovered = self.recover(self.disk.durable_copy());
        // A checkpoint may record a removal before the journal does.
        for (replica, found) in recovered.logs() {
            let Some(expected) = expected.logs().get(replica) else {
                continue;
            };
            assert!(
                found.hard.term >= expected.hard.term
                    && found.last_index >= expected.last_index.min(expected.hard.commit),
                "INV-5: {replica} had stored {expected:?}, but would recover {found:?}"
            );
        }
        self.durable = Some(recovered);
    }
}

/// What has been verified of one Raft group.
#[derive(Default)]
struct Group {
    /// The last acknowledged index, by replica and term of the entry.
    appended: BTreeMap<(u64, u64), u64>,
    /// The term and the high watermark at each index that was a replica's commit index.
    commits: BTreeMap<u64, (u64, i64)>,
    /// When a leader has reported a possible loss, and from which offset.
    losses: Vec<(Duration, i64)>,
}

impl Group {
    fn commit_index(&self) -> u64 {
        self.commits.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// Whether an entry can be in the same log as the committed ones.
    fn agrees_with(&self, index: u64, (term, high_watermark): (u64, i64)) -> bool {
        let mut earlier = self.commits.range(..=index).map(|(_, commit)| commit);
        let mut later = self.commits.range(index..).map(|(_, commit)| commit);
        earlier
            .next_back()
            .is_none_or(|other| other.0 <= term && other.1 <= high_watermark)
            && later
                .next()
                .is_none_or(|other| other.0 >= term && other.1 >= high_watermark)
    }
}

fn is_majority(voters: &[u64], has_entry: impl Fn(u64) -> bool) -> bool {
    voters.is_empty() || 2 * voters.iter().filter(|node| has_entry(**node)).count() > voters.len()
}

#[derive(Default)]
pub(crate) struct Promises {
    directories: BTreeMap<IpAddr, Directory>,
    /// By cluster and tag.
    /// By cluster and history, and by tag.
    groups: BTreeMap<((IpAddr, u64), u64), Group>,
    /// The history of each replica. A promotion gives a partition another one, with a stride of terms.
    histories: BTreeMap<(IpAddr, u64), u64>,
    /// Requires that no file is damaged while its broker runs.
    pub(crate) samples_recoveries: bool,
    /// Set by a test that destroys stored data, after which no promise needs to hold.
    pub(crate) is_suspended: bool,
}

impl Promises {
    /// Registers the directory on which a broker is about to start.
    pub(crate) fn register(&mut self, host: IpAddr, seed: IpAddr, disk: FaultDisk, path: PathBuf) {
        let directory = Directory {
            disk,
            path,
            cluster: self
                .directories
                .get(&seed)
                .map_or(seed, |seed| seed.cluster),
            durable: None,
        };
        self.directories.insert(host, directory);
    }

    /// The highest verified high watermark of a group.
    pub(crate) fn high_watermark(&self, tag: u64) -> i64 {
        let groups = self.groups.iter().filter(|((_, other), _)| *other == tag);
        let last = groups.filter_map(|(_, group)| group.commits.last_key_value());
        last.map(|(_, (_, high_watermark))| *high_watermark)
            .max()
            .unwrap_or(0)
    }

    pub(crate) fn losses(&self, tag: u64) -> Vec<(Duration, i64)> {
        let groups = self.groups.iter().filter(|((_, other), _)| *other == tag);
        groups.flat_map(|(_, group)| group.losses.clone()).collect()
    }

    pub(crate) fn verify(&mut self, host: IpAddr, promise: &Promise) {
        if self.is_suspended {
            return;
        }
        let directory = self.directories.get_mut(&host).unwrap();
        if self.samples_recoveries && rand::random_ratio(1, RECOVERY_RARITY) {
            directory.verify_recovery();
        }
        let history = self
            .histories
            .entry((directory.cluster, promise.replica))
            .or_default();
        if let PromiseKind::Vote { term, .. }
        | PromiseKind::Append {
            term: Some(term), ..
        }
        | PromiseKind::Commit {
            term: Some(term), ..
        } = promise.kind
        {
            *history = (term / TERM_STRIDE).max(*history);
        }
        let group = self
            .groups
            .entry(((directory.cluster, *history), promise.group))
            .or_default();
        match promise.kind {
            PromiseKind::Vote { term, candidate } => assert!(
                directory.keeps(promise.replica, |log| {
                    log.hard.term > term || (log.hard.term, log.hard.vote) == (term, candidate)
                }),
                "INV-5: a vote is not durable: {promise:?}"
            ),
            PromiseKind::Append { node, index, term } => {
                assert!(
                    index == 0 || directory.keeps(promise.replica, |log| log.holds(index, term)),
                    "INV-5: an acknowledged entry is not durable: {promise:?}"
                );
                if let Some(term) = term {
                    let last = group.appended.entry((node, term)).or_default();
                    *last = index.max(*last);
                }
            }
            PromiseKind::Commit {
                node,
                index,
                term,
                high_watermark,
                ref memberships,
            } => {
                let term = term.expect("a log knows the term of its last committed entry");
                let has_quorum = |is_stored_locally: bool| {
                    let has_entry = |voter| match voter == node {
                        true => is_stored_locally,
                        false => group.appended.get(&(voter, term)) >= Some(&index),
                    };
                    memberships.iter().any(|[incoming, outgoing]| {
                        !incoming.is_empty()
                            && is_majority(incoming, has_entry)
                            && is_majority(outgoing, has_entry)
                    })
                };
                let [[earlier_voters, _], _] = memberships;
                let is_bootstrap = index <= BOOTSTRAP_ENTRIES_MAX && earlier_voters.is_empty();
                assert!(
                    index <= group.commit_index()
                        || is_bootstrap
                        || has_quorum(false)
                        || has_quorum(
                            directory.keeps(promise.replica, |log| log.holds(index, Some(term)))
                        ),
                    "INV-1: a committed entry is not durable on a majority: {promise:?}, with {:?}",
                    group.appended
                );
                assert!(
                    group.agrees_with(index, (term, high_watermark)),
                    "INV-4: replicas have committed different entries: {promise:?}"
                );
                group.commits.insert(index, (term, high_watermark));
            }
            PromiseKind::PossibleLoss { offset } => {
                let committed = group
                    .commits
                    .last_key_value()
                    .map_or(0, |(_, (_, end))| *end);
                assert!(
                    offset >= committed,
                    "INV-1: committed records are lost: {promise:?}"
                );
                group.losses.push((crate::simulation::elapsed(), offset));
            }
            PromiseKind::Response { index } => assert!(
                index <= group.commit_index(),
                "INV-1: a request is acknowledged before its commit: {promise:?}"
            ),
        }
    }
}
