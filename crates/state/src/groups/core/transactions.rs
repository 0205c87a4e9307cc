//! Transactional offset commits. They take effect when the transaction commits, even if the member
//! has left.
//!
//! If a partition has several offset commits, the one written last wins.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Groups;
use super::api::{CommitItem, GroupResponse, Now};
use super::group::Group;
use super::offsets::{check_count, check_item};
use crate::groups::error::Error;
use crate::groups::parts::Tp;
pub use crate::groups::record::InTransaction;
use crate::groups::record::{Committed, Record};

/// Limits on the retention of ended transactions. They are retained so that a late request cannot
/// reopen one.
const ENDED_MAX: usize = 100_000;
const ENDED_RETENTION_MS: i64 = 86_400_000;

/// A transaction's offsets, each with its arrival order.
pub(super) type PendingOffsets = BTreeMap<Tp, (u64, Committed)>;

type Result<T> = std::result::Result<T, Error>;

/// State of transactional producers.
#[derive(Debug, Default)]
pub(super) struct Producers {
    /// For each producer, the groups that have offsets in its open transaction.
    open: BTreeMap<i64, BTreeSet<Arc<str>>>,
    /// For each producer, the number of its last ended transaction and the end time in ms since the
    /// Unix epoch.
    ended: BTreeMap<i64, (i32, i64)>,
}

impl Producers {
    pub(super) fn opened(&mut self, producer: i64, group: &Arc<str>) {
        let groups = self.open.entry(producer).or_default();
        groups.insert(Arc::clone(group));
    }

    /// Records the end of a transaction and returns the groups with offsets in it.
    pub(super) fn ended(&mut self, transaction: InTransaction, now_ms: i64) -> BTreeSet<Arc<str>> {
        if self.ended.len() >= ENDED_MAX {
            let before = now_ms.saturating_sub(ENDED_RETENTION_MS);
            self.ended.retain(|_, (_, at_ms)| *at_ms > before);
            if self.ended.len() >= ENDED_MAX {
                self.ended.pop_first();
            }
        }
        self.ended
            .insert(transaction.producer, (transaction.number, now_ms));
        self.open.remove(&transaction.producer).unwrap_or_default()
    }

    fn has_ended(&self, transaction: InTransaction) -> bool {
        let ended = self.ended.get(&transaction.producer);
        ended.is_some_and(|(number, _)| *number >= transaction.number)
    }

    /// Records for a snapshot.
    pub(super) fn records(&self) -> impl Iterator<Item = Record> {
        self.ended.iter().map(|(producer, (number, at_ms))| {
            let transaction = InTransaction {
                producer: *producer,
                number: *number,
            };
            Record::TransactionEnded {
                transaction,
                commits: false,
                at_ms: *at_ms,
            }
        })
    }
}

impl Groups {
    pub(super) fn commit_in_transaction(
        &mut self,
        now: Now,
        id: &Arc<str>,
        member: Option<(Arc<str>, i64)>,
        transaction: InTransaction,
        items: Vec<CommitItem>,
    ) -> Result<GroupResponse> {
        check_count(items.len())?;
        if self.producers.has_ended(transaction) {
            return Err(Error::TransactionOver);
        }
        if !self.groups.contains_key(id) {
            if member.is_some() {
                return Err(Error::Fenced("the group no longer exists"));
            }
            self.create(now, id)?;
        }
        let response = self.with(now, id, |group, context| {
            let slot = match &member {
                Some((id, generation)) if !group.classic.members.is_empty() => {
                    group.classic_committer(id, *generation)?;
                    None
                }
                Some((id, epoch)) => Some(group.committer(id, *epoch)?),
                None => None,
            };
            let epoch = member.as_ref().map_or(0, |(_, epoch)| *epoch);
            let results = items.into_iter().map(|item| {
                let tp = item.tp;
                check_item(&item, context.topics)
                    .and_then(|()| group.check_holder(&item, slot, epoch))
                    .map_err(|error| (tp, error))?;
                let committed = Committed {
                    offset: item.offset,
                    leader_epoch: item.leader_epoch,
                    at_ms: now.wall_ms,
                    metadata: item.metadata,
                };
                context.out.records.push(Record::PendingOffset {
                    transaction: Arc::clone(&group.id),
                    of: transaction,
                    tp,
                    committed: committed.clone(),
                });
                group.add_pending(transaction, tp, committed);
                Ok(tp)
            });
            Ok(GroupResponse::Items(results.collect()))
        })??;
        self.producers.opened(transaction.producer, id);
        Ok(response)
    }

    /// Ends a transaction. Idempotent.
    pub(super) fn end_transaction(
        &mut self,
        now: Now,
        transaction: InTransaction,
        commits: bool,
    ) -> GroupResponse {
        if self.producers.has_ended(transaction) {
            return GroupResponse::Done;
        }
        self.out.records.push(Record::TransactionEnded {
            transaction,
            commits,
            at_ms: now.wall_ms,
        });
        for id in self.producers.ended(transaction, now.wall_ms) {
            if !commits {
                self.report_aborted(&id);
            }
            let _ = self.with(now, &id, |group, _| {
                group.resolve_pending(transaction.producer, commits)
            });
        }
        GroupResponse::Done
    }

    /// The partitions for which a group has offsets in open transactions.
    pub(super) fn pending(&self, id: &Arc<str>) -> GroupResponse {
        let group = self.groups.get(id).into_iter();
        let pending = group.flat_map(|group| group.pending.values());
        let partitions = pending.flat_map(|(_, offsets)| offsets.keys());
        GroupResponse::Offsets(partitions.map(|tp| (*tp, None)).collect())
    }
}

impl Group {
    /// Keeps an offset until its transaction ends.
    pub(super) fn add_pending(&mut self, transaction: InTransaction, tp: Tp, committed: Committed) {
        let (number, offsets) = self.pending.entry(transaction.producer).or_default();
        if *number != transaction.number {
            (*number, *offsets) = (transaction.number, BTreeMap::new());
        }
        self.pending_sequence += 1;
        offsets.insert(tp, (self.pending_sequence, committed));
    }

    /// Whether an open transaction has an offset for the partition.
    pub(super) fn is_pending(&self, tp: Tp) -> bool {
        let mut pending = self.pending.values();
        pending.any(|(_, offsets)| offsets.contains_key(&tp))
    }

    pub(super) fn resolve_pending(&mut self, producer: i64, commits: bool) {
        let pending = self.pending.remove(&producer).filter(|_| commits);
        for (tp, (order, committed)) in pending.into_iter().flat_map(|entry| entry.1) {
            self.supersede(tp, order);
            self.put_offset(tp, committed);
        }
    }

    /// Drops earlier offsets for the partition from open transactions.
    pub(super) fn supersede(&mut self, tp: Tp, before: u64) {
        for (_, offsets) in self.pending.values_mut() {
            if offsets.get(&tp).is_some_and(|(order, _)| *order < before) {
                offsets.remove(&tp);
            }
        }
    }

    /// Pending offsets for a snapshot, in arrival order.
    pub(super) fn pending_records(&self) -> impl Iterator<Item = Record> {
        let all = self
            .pending
            .iter()
            .flat_map(|(producer, (number, offsets))| {
                let transaction = InTransaction {
                    producer: *producer,
                    number: *number,
                };
                offsets.iter().map(move |entry| (transaction, entry))
            });
        let mut all: Vec<_> = all.collect();
        all.sort_by_key(|(_, (_, (order, _)))| *order);
        let record =
            |(transaction, (tp, (_, committed))): (InTransaction, (&Tp, &(u64, Committed)))| {
                Record::PendingOffset {
                    transaction: Arc::clone(&self.id),
                    of: transaction,
                    tp: *tp,
                    committed: committed.clone(),
                }
            };
        all.into_iter().map(record)
    }
}
