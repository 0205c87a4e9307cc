//! The decompressed batches of a share partition that are about to be delivered.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_record::IndexedBatch;
use timberline_state::queues::delivery::{Delivery, Found, Log};
use xxhash_rust::xxh3::xxh3_64;

/// The cache exceeds these limits only by the spans that are needed next.
const BYTES_MAX: usize = 4 << 20;
const SPANS_MAX: usize = 64;
/// The next span is read while fewer bytes than this follow the next record.
const READ_AHEAD_BYTES: usize = 1 << 20;
/// A span is dropped at this age, so that it does not outlive compaction or pin a deleted segment.
const AGE_MAX: Duration = Duration::from_secs(5);

/// Consecutive offsets, and all deliverable records among them.
pub(super) struct Span {
    offsets: Range<i64>,
    batches: Vec<Arc<IndexedBatch>>,
    bytes: usize,
    read_at: Instant,
}

impl Span {
    pub(super) fn new(offsets: Range<i64>, batches: Vec<Arc<IndexedBatch>>) -> Span {
        Span {
            offsets,
            bytes: batches.iter().map(|batch| batch.memory_bytes()).sum(),
            batches,
            read_at: Instant::now(),
        }
    }

    pub(super) fn contains(&self, offset: i64) -> bool {
        self.offsets.contains(&offset)
    }

    /// The first batch that ends after an offset.
    fn batch_from(&self, offset: i64) -> Option<&Arc<IndexedBatch>> {
        let ends_before = |batch: &Arc<IndexedBatch>| batch.header().next_offset() <= offset;
        self.batches.get(self.batches.partition_point(ends_before))
    }

    /// The batch that has a record at an offset.
    pub(super) fn batch_with(&self, offset: i64) -> Option<&Arc<IndexedBatch>> {
        let has_record = |batch: &&Arc<IndexedBatch>| {
            batch
                .run_from(offset)
                .is_some_and(|run| run.start == offset)
        };
        self.batch_from(offset).filter(has_record)
    }

    fn find(&self, offset: i64) -> Found {
        let end = self.offsets.end;
        match self
            .batch_from(offset)
            .map(|batch| (batch, batch.run_from(offset)))
        {
            Some((_, Some(run))) if run.start == offset => Found::Records(run.end.min(end)),
            Some((_, Some(run))) => Found::Gap(run.start.min(end)),
            Some((batch, None)) => Found::Gap(batch.header().next_offset().min(end)),
            None => Found::Gap(end),
        }
    }
}

pub(super) fn key_hash(batch: &IndexedBatch, offset: i64) -> Option<u64> {
    batch.key(offset).map(xxh3_64)
}

/// Disjoint spans, by their first offsets.
#[derive(Default)]
pub(super) struct Cache {
    spans: BTreeMap<i64, Span>,
    /// Whether the broker's caches are too large, so that only the spans needed next are kept.
    pub(super) is_tight: bool,
}

impl Log for Cache {
    fn find(&self, offset: i64) -> Found {
        self.span(offset)
            .map_or(Found::NotLoaded, |span| span.find(offset))
    }

    fn key_hash(&self, offset: i64) -> Option<u64> {
        key_hash(self.batch(offset)?, offset)
    }
}

impl Cache {
    fn span(&self, offset: i64) -> Option<&Span> {
        let (_, span) = self.spans.range(..=offset).next_back()?;
        span.contains(offset).then_some(span)
    }

    /// The batch of a record that is loaded.
    pub(super) fn batch(&self, offset: i64) -> Option<&Arc<IndexedBatch>> {
        self.span(offset)?.batch_from(offset)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.spans.values().map(|span| span.bytes).sum()
    }

    pub(super) fn clear(&mut self) {
        self.spans.clear();
    }

    /// The range without spans around an offset that is not loaded.
    pub(super) fn hole_around(&self, offset: i64) -> Range<i64> {
        let before = self.spans.range(..=offset).next_back();
        let after = self.spans.range(offset..).next();
        before.map_or(0, |(_, span)| span.offsets.end)..after.map_or(i64::MAX, |(first, _)| *first)
    }

    /// The offset to read ahead, if little is loaded after the next record.
    pub(super) fn read_ahead(&self, delivery: &Delivery) -> Option<i64> {
        let (mut offset, mut bytes, mut count) = (delivery.next_ready(0)?, 0, 0);
        while let Some(span) = self.span(offset) {
            (bytes, count) = (bytes + span.bytes, count + 1);
            if bytes >= READ_AHEAD_BYTES || count >= SPANS_MAX / 2 {
                return None;
            }
            offset = delivery.next_ready(span.offsets.end)?;
        }
        // Reading ahead must not evict anything, or it could repeat forever.
        let has_room = self.memory_bytes() < BYTES_MAX / 2 && self.spans.len() < SPANS_MAX;
        (has_room && !self.is_tight).then_some(offset)
    }

    /// Adds a span that lies in a hole. Spans without ready records are evicted first, and later
    /// ones before earlier ones.
    pub(super) fn insert(&mut self, span: Span, delivery: &Delivery) {
        let added = span.offsets.start;
        // A concurrent read may have filled a part of the hole.
        if self.span(added).is_none() && span.offsets.end <= self.hole_around(added).end {
            self.spans.insert(added, span);
            self.shrink(delivery, Some(added));
        }
    }

    fn shrink(&mut self, delivery: &Delivery, added: Option<i64>) {
        let bytes_max = if self.is_tight { 0 } else { BYTES_MAX };
        while self.memory_bytes() > bytes_max || self.spans.len() > SPANS_MAX {
            let spans = self.spans.values().map(|span| &span.offsets);
            let unneeded = spans.filter(|offsets| {
                Some(offsets.start) != added
                    && !delivery.fronts().any(|(_, next)| offsets.contains(&next))
            });
            let rank = |offsets: &&Range<i64>| {
                let ready = delivery.next_ready(offsets.start);
                (
                    ready.is_none_or(|ready| ready >= offsets.end),
                    offsets.start,
                )
            };
            let Some(evicted) = unneeded.max_by_key(rank).map(|offsets| offsets.start) else {
                return;
            };
            self.spans.remove(&evicted);
        }
    }

    /// Drops the spans that are finished or old.
    pub(super) fn evict(&mut self, delivery: &Delivery) {
        let now = Instant::now();
        self.spans.retain(|_, span| {
            now < span.read_at + AGE_MAX && delivery.has_unfinished(span.offsets.clone())
        });
        if self.is_tight {
            self.shrink(delivery, None);
        }
    }
}
