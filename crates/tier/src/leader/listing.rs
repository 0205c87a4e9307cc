//! Finds a partition's segment objects without its manifest.
//!
//! A listing also has objects that the manifest no longer refers to. Those that predate an unclean
//! recovery, a rollback of the data directories or a compaction have records that consumers must not
//! get.

use std::collections::{BTreeMap, BinaryHeap};
use std::future::ready;
use std::ops::Range;

use futures::{StreamExt, TryStreamExt};
use timberline_storage::ObjectId;

use super::Leader;
use crate::error::{Error, Result};
use crate::format::{
    Kind, Row, SegmentIndex, TRAILER_LEN, corrupt, decode_tail, object_id, tail_crc, tail_len,
};
use crate::store::Listed;

/// Indexes that are read at a time.
const CONCURRENT_READS: usize = 8;

/// An intact segment object, with the fields of its [`SegmentIndex`] that date it.
struct Found {
    row: Row,
    term_start: Option<i64>,
    compacted_below: Option<i64>,
}

impl Leader {
    /// The rows of the partition's own intact segment objects that `is_wanted` selects.
    pub(super) async fn listed_rows(
        &self,
        is_wanted: &(dyn Fn(ObjectId) -> bool + Send + Sync),
    ) -> Result<Vec<Row>> {
        let found = self.list(&self.remote.objects.directory, is_wanted).await?;
        Ok(found.iter().map(|found| found.row).collect())
    }

    /// The rows of all objects that may serve the partition's offsets, including its origin's.
    pub(super) async fn current_rows(&self) -> Result<Vec<Row>> {
        let (objects, mut rows) = (&self.remote.objects, Vec::new());
        // A copied partition must not depend on its origin again.
        let source = self.remote.source;
        let source = source.filter(|_| self.has_origin && self.bytes_to_copy() != Some(0));
        // It is not known up to which offset earlier origins are valid.
        if let Some((source, directory)) =
            source.and_then(|at| Some((at, objects.origin_of(at.root)?)))
        {
            // Later objects may be from another history.
            let found = self.list(directory, &|id| id < source.root).await?;
            let (found, offsets) = (of_last_history(found, 0, i64::MAX), 0..source.uploaded);
            rows.extend(found.iter().filter_map(|row| row.clip(&offsets)));
        }
        let found = self.list(&objects.directory, &|_| true).await?;
        let compacted_below = self.remote.log.compaction().decision.goal.compact_below;
        let local_start = self.remote.log.segments().local_start();
        // The listing may omit the objects that say where this term began.
        let term_start = self.term_start.filter(|_| self.extends_indexes);
        let without_orphans = |row: Row| match term_start {
            Some(start) if row.term < self.term => row.clip(&(0..start)),
            _ => Some(row),
        };
        let found = of_last_history(found, compacted_below, local_start);
        rows.extend(found.into_iter().filter_map(without_orphans));
        Ok(rows)
    }

    async fn list(
        &self,
        directory: &str,
        is_wanted: &(dyn Fn(ObjectId) -> bool + Send + Sync),
    ) -> Result<Vec<Found>> {
        let listing = self.remote.objects.bucket.store.list(directory);
        let wanted =
            listing.try_filter(|object| ready(object_id(&object.name).is_some_and(is_wanted)));
        let reads = wanted.map_ok(|object| self.read_index(object));
        let found: Vec<_> = reads
            .try_buffered(CONCURRENT_READS)
            .boxed()
            .try_collect()
            .await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Returns `None` unless the object is an intact segment object of this partition or an origin.
    async fn read_index(&self, object: Listed) -> Result<Option<Found>> {
        let (objects, name) = (&self.remote.objects, &object.name);
        let id = object_id(name).filter(|id| *name == objects.name(*id, Kind::Segment));
        // A later term belongs to another leader, or to a history that unclean recovery discarded.
        let Some(id) = id.filter(|id| id.term <= self.term) else {
            return Ok(None);
        };
        let suffix = |len: usize| async move {
            let start = object
                .len
                .checked_sub(len as u64)
                .ok_or_else(|| corrupt(name))?;
            objects.bucket.get(name, Some(start..object.len), len).await
        };
        let read = async {
            let len = tail_len(&suffix(TRAILER_LEN).await?).ok_or_else(|| corrupt(name))?;
            let tail = suffix(len).await?;
            let index: SegmentIndex = decode_tail(name, &tail, tail_crc(&tail))?;
            let topic = uuid::Uuid::from_slice(&index.topic).unwrap_or_default();
            let is_in_place = name.contains(&format!("/{}/{}/", topic.simple(), index.partition));
            Ok(is_in_place.then(|| Found {
                row: Row::of_segment(id, &index, &tail, object.len),
                term_start: index.term_start,
                compacted_below: index.compacted_below,
            }))
        };
        match read.await {
            Err(Error::BadObject(_)) => Ok(None),
            other => other,
        }
    }
}

/// Like [`without_outdated`], for objects that may be from several histories.
///
/// A rollback of the data directories repeats terms, so the abandoned history can have the higher
/// IDs. Its records are older, however. A writer's objects are therefore suspect if a lower ID has
/// later records at their offsets. A repair can look the same, so suspect objects still serve the
/// offsets that nothing else has.
fn of_last_history(found: Vec<Found>, compacted_below: i64, local_start: i64) -> Vec<Row> {
    // Each process starts at a random sequence number.
    let writer = |row: &Row| (row.term, row.id().sequence >> 32);
    let mut written = BTreeMap::new();
    for Found { row, .. } in &found {
        let all: &mut Row = written.entry(writer(row)).or_insert(*row);
        (all.first, all.next) = (all.first.min(row.first), all.next.max(row.next));
        all.appended_ms = all.appended_ms.max(row.appended_ms);
    }
    written.retain(|id, all| {
        found.iter().any(|Found { row, .. }| {
            let overlaps = row.first < all.next && all.first < row.next;
            writer(row) < *id && overlaps && row.appended_ms > all.appended_ms
        })
    });
    // Compaction may remove an object's last records, and so make a newer one look older.
    let is_suspect = |at: &Found| compacted_below == 0 && written.contains_key(&writer(&at.row));
    let (suspect, others): (Vec<_>, Vec<_>) = found.into_iter().partition(is_suspect);
    let mut rows = without_outdated(&others, compacted_below);
    let (suspect, mut offset) = (without_outdated(&suspect, compacted_below), 0);
    let mut covered: Vec<_> = rows.iter().map(|row| (row.first, row.next)).collect();
    covered.sort_unstable();
    for (first, next) in covered.into_iter().chain([(i64::MAX, i64::MAX)]) {
        let free = offset..first.min(local_start);
        if !free.is_empty() {
            rows.extend(suspect.iter().filter_map(|row| row.clip(&free)));
        }
        offset = offset.max(next);
    }
    rows
}

/// Removes the offsets that a later term has uploaded again, and those that were compacted after
/// their object was written.
fn without_outdated(found: &[Found], compacted_below: i64) -> Vec<Row> {
    // For each term, the lowest start of it and of all later terms.
    let mut starts = BTreeMap::new();
    for (term, start) in found
        .iter()
        .filter_map(|at| Some((at.row.term, at.term_start?)))
    {
        let known = starts.entry(term).or_insert(start);
        *known = start.min(*known);
    }
    let mut lowest = i64::MAX;
    for start in starts.values_mut().rev() {
        lowest = lowest.min(*start);
        *start = lowest;
    }
    let current = |found: &Found| {
        let is_stale = found.compacted_below.is_some_and(|at| at < compacted_below);
        let later = starts.range(found.row.term.saturating_add(1)..).next();
        let from = if is_stale { compacted_below } else { 0 };
        found
            .row
            .clip(&(from..later.map_or(i64::MAX, |(_, start)| *start)))
    };
    found.iter().filter_map(current).collect()
}

/// Assigns each offset to the newest object that has it. After unclean recovery, older objects may
/// have other records at the same offsets.
pub(super) fn newest_rows(mut found: Vec<Row>, offsets: Range<i64>) -> Vec<Row> {
    found.sort_by_key(|row| row.first);
    let (mut rows, mut open) = (Vec::<Row>::new(), BinaryHeap::new());
    let (mut offset, mut unopened) = (offsets.start, 0);
    while offset < offsets.end {
        while let Some(row) = found.get(unopened).filter(|row| row.first <= offset) {
            open.push((row.id(), unopened));
            unopened += 1;
        }
        while open.peek().is_some_and(|(_, at)| found[*at].next <= offset) {
            open.pop();
        }
        let mut next = found
            .get(unopened)
            .map_or(offsets.end, |row| row.first.min(offsets.end));
        if let Some(&(id, at)) = open.peek() {
            next = next.min(found[at].next);
            match rows.last_mut().filter(|last| last.id() == id) {
                Some(last) => last.next = next,
                None => rows.push(Row {
                    first: offset,
                    next,
                    ..found[at]
                }),
            }
        }
        offset = next;
    }
    for row in &mut rows {
        let at = found.partition_point(|whole| whole.first < row.first);
        let mut same_start = found[at..]
            .iter()
            .take_while(|whole| whole.first == row.first);
        if !same_start.any(|whole| whole == row) {
            row.partial_bytes = row.bytes;
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(term: u64, offsets: Range<i64>, term_start: Option<i64>) -> Found {
        Found {
            row: Row {
                term,
                first: offsets.start,
                next: offsets.end,
                ..Row::default()
            },
            term_start,
            compacted_below: None,
        }
    }

    fn offsets(rows: &[Row]) -> Vec<Range<i64>> {
        rows.iter().map(|row| row.first..row.next).collect()
    }

    #[test]
    fn a_later_term_ends_the_objects_of_all_earlier_ones() {
        // Term 7 began at offset 15, and its first object is lost.
        let listed = [
            found(1, 0..20, None),
            found(2, 20..40, Some(20)),
            found(7, 30..50, Some(15)),
            found(8, 50..60, Some(50)),
        ];
        assert_eq!(
            offsets(&without_outdated(&listed, 0)),
            [0..15, 30..50, 50..60]
        );
    }

    #[test]
    fn the_higher_terms_of_an_abandoned_history_do_not_win() {
        let at = |term, offsets: Range<i64>, appended_ms| {
            let mut found = found(term, offsets.clone(), Some(offsets.start));
            found.row.appended_ms = appended_ms;
            found
        };
        let terms = |listed| {
            let rows = newest_rows(of_last_history(listed, 0, 30), 0..30);
            Vec::from_iter(rows.iter().map(|row| (row.term, row.first)))
        };
        let rolled_back = vec![at(1, 0..10, 1), at(5, 10..25, 2), at(2, 10..30, 3)];
        assert_eq!(terms(rolled_back), [(1, 0), (2, 10)]);
        let recovered = vec![at(1, 0..10, 1), at(2, 10..25, 2), at(5, 10..30, 3)];
        assert_eq!(terms(recovered), [(1, 0), (5, 10)]);
        let with_orphan = vec![at(2, 10..30, 2), at(5, 0..20, 1)];
        assert_eq!(terms(with_orphan), [(5, 0), (2, 10)]);
    }

    #[test]
    fn an_object_from_before_a_compaction_serves_only_later_offsets() {
        let at = |offsets, compacted_below| Found {
            compacted_below,
            ..found(1, offsets, None)
        };
        let listed = [
            at(0..10, Some(0)),
            at(10..20, None),
            at(20..30, Some(35)),
            at(30..40, Some(10)),
        ];
        assert_eq!(
            offsets(&without_outdated(&listed, 35)),
            [10..20, 20..30, 35..40]
        );
    }

    #[test]
    fn the_newest_object_serves_each_offset() {
        let row = |(term, first, next)| Row {
            term,
            first,
            next,
            ..Row::default()
        };
        let found = [
            (1, 0, 100),
            (3, 40, 60),
            (2, 50, 120),
            (1, 10, 20),
            (4, 150, 300),
        ];
        let rows = newest_rows(found.map(row).to_vec(), 30..200);
        let expected = [(1, 30, 40), (3, 40, 60), (2, 60, 120), (4, 150, 200)];
        assert_eq!(rows, expected.map(row));
    }
}
