//! Tracks the position in each assigned partition and yields fetched records.
//!
//! Used by both the manual and the group consumer, which decide the assignment. A single task owns
//! the reader, so a removed partition never yields another record.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use timberline_record::{Limits, Records};
use tokio::sync::{mpsc, watch};

use crate::client::Client;
use crate::consumer::Position;
use crate::consumer::batch::{ConsumedRecord, RecordBatch};
use crate::consumer::driver::{Driver, UnknownTopicPolicy};
use crate::consumer::shared::{Item, Outage, Progress, RequestedPartition, Shared};
use crate::error::{Error, Result};
use crate::options::ConsumerOptions;
use crate::producer::observer::BatchInfo;

/// A partition and its start position.
#[derive(Clone, Debug)]
pub(crate) struct PartitionStart {
    pub(crate) topic: Arc<str>,
    pub(crate) topic_id: [u8; 16],
    pub(crate) partition: i32,
    /// The start position. Unless it is an explicit offset, it is resolved once the partition has a
    /// leader.
    pub(crate) from: Position,
    /// Shared progress counters. Ignored if the partition is already assigned.
    pub(crate) progress: Arc<Progress>,
}

/// A partition as the application sees it.
pub(crate) struct Slot {
    /// The fetch assignment ID; `None` while paused.
    id: Option<u64>,
    pub(crate) topic: Arc<str>,
    pub(crate) topic_id: [u8; 16],
    pub(crate) partition: i32,
    /// The next offset to read, or -1 while it is unknown.
    pub(crate) position: i64,
    /// The position that remains to be resolved.
    from: Option<Position>,
    /// Whether records were returned since the last seek or commit of the position.
    pub(crate) has_uncommitted: AtomicBool,
    pub(crate) progress: Arc<Progress>,
}

struct CurrentBatch {
    id: u64,
    slot_index: usize,
    batch: RecordBatch,
    records: Records,
}

pub(crate) struct Reader {
    options: Arc<ConsumerOptions>,
    shared: Arc<Shared>,
    items: mpsc::UnboundedReceiver<Item>,
    slots: Vec<Slot>,
    /// Maps assignment IDs to indexes in `slots`.
    by_id: HashMap<u64, usize>,
    by_topic: HashMap<Arc<str>, HashMap<i32, usize>>,
    next_id: u64,
    /// The batch that is being consumed.
    current: Option<CurrentBatch>,
    /// The index in `slots` of the partition whose records the application is processing.
    processing: Option<usize>,
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl Reader {
    pub(crate) fn start(
        client: Client,
        options: ConsumerOptions,
        unknown_topic_policy: UnknownTopicPolicy,
    ) -> Reader {
        let options = Arc::new(options);
        let shared = Arc::new(Shared::default());
        let (sender, items) = mpsc::unbounded_channel();
        let driver = Driver::new(
            client,
            options.clone(),
            unknown_topic_policy,
            shared.clone(),
            sender,
        );
        tokio::spawn(driver.run());
        Reader {
            options,
            shared,
            items,
            slots: Vec::new(),
            by_id: HashMap::new(),
            by_topic: HashMap::new(),
            next_id: 1,
            current: None,
            processing: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(crate) fn slots(&self) -> &[Slot] {
        &self.slots
    }

    pub(crate) fn slot(&self, topic: &str, partition: i32) -> Option<&Slot> {
        self.find(topic, partition).map(|at| &self.slots[at])
    }

    fn find(&self, topic: &str, partition: i32) -> Option<usize> {
        self.by_topic.get(topic)?.get(&partition).copied()
    }

    pub(crate) fn outages(&self) -> watch::Receiver<Option<Outage>> {
        self.shared.outage.subscribe()
    }

    // Assignment.

    /// Atomically starts reading these partitions, repositioning any that are already assigned.
    pub(crate) fn begin(&mut self, all: impl IntoIterator<Item = PartitionStart>) {
        let (mut removed, mut added) = (Vec::new(), Vec::new());
        for begin in all {
            let at = match self.find(&begin.topic, begin.partition) {
                Some(at) => {
                    removed.extend(self.stop(at));
                    if self.slots[at].topic_id != begin.topic_id {
                        self.slots[at].progress = begin.progress;
                    }
                    at
                }
                None => {
                    let at = self.slots.len();
                    let of_topic = self.by_topic.entry(begin.topic.clone()).or_default();
                    of_topic.insert(begin.partition, at);
                    self.slots.push(Slot {
                        id: None,
                        topic: begin.topic.clone(),
                        topic_id: begin.topic_id,
                        partition: begin.partition,
                        position: -1,
                        from: None,
                        has_uncommitted: AtomicBool::new(false),
                        progress: begin.progress,
                    });
                    at
                }
            };
            let slot = &mut self.slots[at];
            slot.topic_id = begin.topic_id;
            *slot.has_uncommitted.get_mut() = false;
            (slot.position, slot.from) = match begin.from {
                Position::Offset(offset) => (offset, None),
                position => (-1, Some(position)),
            };
            slot.mark_processed();
            added.push(self.fetch(at));
        }
        self.shared.change(&removed, added);
    }

    /// Adds a partition that stays paused until a seek.
    pub(crate) fn begin_paused(&mut self, begin: PartitionStart) {
        let (topic, partition) = (begin.topic.clone(), begin.partition);
        self.begin([begin]);
        self.pause(&topic, partition);
    }

    /// Removes these partitions and discards their prefetched records.
    pub(crate) fn remove<'a>(&mut self, all: impl IntoIterator<Item = (&'a str, i32)>) {
        let mut removed = Vec::new();
        for (topic, partition) in all {
            let Some(at) = self.find(topic, partition) else {
                continue;
            };
            removed.extend(self.stop(at));
            self.slots.swap_remove(at);
            let last = self.slots.len();
            self.processing = match self.processing {
                Some(held) if held == at => None,
                Some(held) if held == last => Some(at),
                held => held,
            };
            if let Some(of_topic) = self.by_topic.get_mut(topic) {
                of_topic.remove(&partition);
                if of_topic.is_empty() {
                    self.by_topic.remove(topic);
                }
            }
            // `swap_remove` moved the last slot to this index.
            if let Some(moved) = self.slots.get(at) {
                if let Some(id) = moved.id {
                    self.by_id.insert(id, at);
                }
                if let Some(of_topic) = self.by_topic.get_mut(&moved.topic) {
                    of_topic.insert(moved.partition, at);
                }
                let id = moved.id;
                if let Some(current) = self.current.as_mut().filter(|one| Some(one.id) == id) {
                    current.slot_index = at;
                }
            }
        }
        self.shared.change(&removed, Vec::new());
    }

    /// Pauses a partition and discards its prefetched records. Returns whether it is assigned.
    pub(crate) fn pause(&mut self, topic: &str, partition: i32) -> bool {
        let Some(at) = self.find(topic, partition) else {
            return false;
        };
        self.pause_at(at);
        true
    }

    fn pause_at(&mut self, at: usize) {
        if let Some(id) = self.stop(at) {
            self.shared.change(&[id], Vec::new());
        }
    }

    /// Resumes a partition. Returns whether it is assigned.
    pub(crate) fn resume(&mut self, topic: &str, partition: i32) -> bool {
        let Some(at) = self.find(topic, partition) else {
            return false;
        };
        let slot = &self.slots[at];
        if slot.id.is_none() && (slot.position >= 0 || slot.from.is_some()) {
            let wanted = self.fetch(at);
            self.shared.change(&[], vec![wanted]);
        }
        true
    }

    pub(crate) fn is_paused(&self, topic: &str, partition: i32) -> Option<bool> {
        self.slot(topic, partition).map(|slot| slot.id.is_none())
    }

    /// Ends a partition's fetch assignment.
    fn stop(&mut self, at: usize) -> Option<u64> {
        let id = self.slots[at].id.take()?;
        self.by_id.remove(&id);
        if self
            .current
            .as_ref()
            .is_some_and(|current| current.id == id)
        {
            self.current = None;
        }
        Some(id)
    }

    /// Creates a fetch assignment for a partition that has none.
    fn fetch(&mut self, at: usize) -> (u64, RequestedPartition) {
        let id = self.next_id;
        self.next_id += 1;
        self.by_id.insert(id, at);
        let slot = &mut self.slots[at];
        slot.id = Some(id);
        let wanted = RequestedPartition {
            topic: slot.topic.clone(),
            topic_id: slot.topic_id,
            partition: slot.partition,
            from: slot.from.unwrap_or(Position::Offset(slot.position)),
            progress: slot.progress.clone(),
        };
        (id, wanted)
    }

    // Receiving.

    /// Marks the previously returned records as processed.
    pub(crate) fn mark_processed(&mut self) {
        if let Some(at) = self.processing.take() {
            self.slots[at].mark_processed();
        }
    }

    /// Returns the next record of the current batch. An error pauses the partition.
    pub(crate) fn next_record(&mut self) -> Option<Result<ConsumedRecord>> {
        let current = self.current.as_mut()?;
        let slot = &mut self.slots[current.slot_index];
        loop {
            match current.records.next() {
                Some(Ok(record)) if record.offset < current.batch.from => {}
                Some(Ok(record)) => {
                    slot.position = record.offset + 1;
                    *slot.has_uncommitted.get_mut() = true;
                    self.processing = Some(current.slot_index);
                    let record =
                        ConsumedRecord::decoded(&slot.topic, slot.topic_id, slot.partition, record);
                    return Some(Ok(record));
                }
                Some(Err(error)) => {
                    let error = current.batch.corrupt(&error);
                    let at = current.slot_index;
                    self.pause_at(at);
                    return Some(Err(error));
                }
                None => {
                    slot.position = slot.position.max(current.batch.next_offset());
                    slot.mark_processed();
                    self.current = None;
                    return None;
                }
            }
        }
    }

    /// Takes the remainder of the partly consumed batch.
    pub(crate) fn rest_of_batch(&mut self) -> Option<RecordBatch> {
        let current = self.current.take()?;
        let slot = &mut self.slots[current.slot_index];
        let mut rest = current.batch;
        rest.from = rest.from.max(slot.position);
        if rest.from >= rest.next_offset() {
            return None;
        }
        slot.position = rest.next_offset();
        *slot.has_uncommitted.get_mut() = true;
        self.processing = Some(current.slot_index);
        Some(rest)
    }

    /// Waits for the next batch and opens it for [`next_record`](Self::next_record). Cancel-safe:
    /// waits only for the queue.
    pub(crate) async fn open_next(&mut self) -> Result<()> {
        let (at, batch) = loop {
            let next = self.next_batch().await?;
            if !next.1.ends_transaction() {
                break next;
            }
            let slot = &mut self.slots[next.0];
            slot.position = next.1.next_offset();
            slot.mark_processed();
        };
        match batch.open() {
            Ok(records) => {
                let id = self.slots[at].id.unwrap_or_default();
                self.current = Some(CurrentBatch {
                    id,
                    slot_index: at,
                    batch,
                    records,
                });
                Ok(())
            }
            Err(error) => {
                self.pause_at(at);
                Err(error)
            }
        }
    }

    /// Waits for the next batch and returns all of it. Cancel-safe: the only await is on the queue.
    pub(crate) async fn take_next(&mut self) -> Result<RecordBatch> {
        let (at, batch) = self.next_batch().await?;
        self.slots[at].position = batch.next_offset();
        *self.slots[at].has_uncommitted.get_mut() = true;
        self.processing = Some(at);
        Ok(batch)
    }

    /// Returns the next queued batch whose assignment is still active, with its partition's index
    /// in `slots`.
    async fn next_batch(&mut self) -> Result<(usize, RecordBatch)> {
        loop {
            let item = self.items.recv().await.ok_or(Error::Closed)?;
            match item {
                Item::Data {
                    assignment,
                    batch,
                    credit,
                } => {
                    let threshold = self.options.prefetch_bytes / 4;
                    self.shared
                        .return_credit(&credit, batch.bytes().len(), threshold);
                    let Some(&at) = self.by_id.get(&assignment) else {
                        continue;
                    };
                    let slot = &mut self.slots[at];
                    let header = batch.header();
                    if header.next_offset() <= slot.position {
                        slot.mark_processed();
                        continue;
                    }
                    self.options.observer.notify(|observer| {
                        let info = BatchInfo {
                            topic: &slot.topic,
                            partition: slot.partition,
                            records: match header.is_control() {
                                true => 0,
                                false => header.record_count as u32,
                            },
                            bytes: batch.bytes().len(),
                        };
                        observer.batch_received(&info);
                    });
                    let batch = RecordBatch {
                        topic: slot.topic.clone(),
                        partition: slot.partition,
                        batch,
                        from: slot.position,
                        limits: Limits {
                            max_decompressed_bytes: self.options.max_decompressed_bytes,
                            ..Limits::default()
                        },
                    };
                    return Ok((at, batch));
                }
                Item::Moved { assignment, offset } => {
                    if let Some(&at) = self.by_id.get(&assignment) {
                        let slot = &mut self.slots[at];
                        (slot.position, slot.from) = (offset, None);
                        slot.mark_processed();
                    }
                }
                Item::Failed { assignment, error } => {
                    if let Some(&at) = self.by_id.get(&assignment) {
                        self.pause_at(at);
                        return Err(error);
                    }
                }
            }
        }
    }
}

impl Slot {
    /// Marks all records before the position as processed.
    fn mark_processed(&self) {
        self.progress
            .processed
            .store(self.position, Ordering::Release);
    }

    /// The last reported high watermark.
    pub(crate) fn high_watermark(&self) -> Option<i64> {
        let reported = self.progress.high_watermark.load(Ordering::Relaxed);
        Some(reported).filter(|&offset| offset >= 0)
    }

    /// The last reported high watermark minus the position.
    pub(crate) fn lag(&self) -> Option<i64> {
        let position = Some(self.position).filter(|&offset| offset >= 0)?;
        Some((self.high_watermark()? - position).max(0))
    }
}
