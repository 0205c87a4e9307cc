//! A partition's manifest: the list of its segment objects.
//!
//! The *root* lists pages, and then the newest segment objects. A *page* lists older segment
//! objects. An upload therefore rewrites only the root, and a lookup reads at most one page.
//!
//! **Invariant.** The rows are contiguous, and cover the pointer's offsets from `log_start` to
//! `uploaded`. Some may be gaps. Rows before `log_start` may refer to deleted objects. Rows may also extend past
//! `uploaded`, if a snapshot or a restore point shortened the pointer.
//!
//! A restored partition's manifest starts out as that of its origin. The term in an object's ID
//! tells whose object it is.

use std::ops::Range;
use std::sync::Arc;

use timberline_runtime::sync::Mutex;
use timberline_storage::{ObjectId, RaftLog, TierPointer};
use uuid::Uuid;

use crate::bucket::{Bucket, PartitionId, Source, topic_directory};
use crate::cache::{Block, Run};
use crate::error::{Error, Result};
use crate::format::{
    BlockRow, Kind, Origin, Row, Rows, SegmentIndex, encode_tail, object_name, tail_crc,
};

/// The objects of one partition.
#[derive(Clone)]
pub(crate) struct Objects {
    pub(crate) bucket: Arc<Bucket>,
    pub(crate) partition: PartitionId,
    pub(crate) directory: Arc<str>,
    /// The origins' directories, each with the term below which it applies, in ascending order.
    origins: Vec<(u64, Arc<str>)>,
    /// The objects that the current step has tried to write.
    pub(crate) written: Arc<Mutex<Vec<String>>>,
}

/// A segment object with its index.
pub(crate) struct Segment {
    pub(crate) name: Arc<str>,
    pub(crate) index: Arc<SegmentIndex>,
}

impl Segment {
    /// The blocks with these numbers, as far as they exist.
    pub(crate) fn blocks(&self, numbers: Range<usize>) -> Vec<Block> {
        let rows = self
            .index
            .blocks
            .iter()
            .take(numbers.end)
            .skip(numbers.start);
        rows.map(|row| Block {
            object: Arc::clone(&self.name),
            pos: row.pos,
            len: row.len,
            crc: row.crc,
        })
        .collect()
    }

    /// The numbers of the blocks that have offsets of a row.
    pub(crate) fn blocks_of(&self, row: &Row) -> Range<usize> {
        let blocks = &self.index.blocks;
        let count = |is_before: &dyn Fn(&BlockRow) -> bool| blocks.partition_point(is_before);
        let end = count(&|block| block.next < row.next) + 1;
        count(&|block| block.next <= row.first)..end.min(blocks.len())
    }

    /// Attributes a bad block to the offsets that the row serves from it.
    pub(crate) fn block_error(&self, error: Error, row: &Row, number: usize) -> Error {
        let blocks = &self.index.blocks;
        let from = number
            .checked_sub(1)
            .map_or(row.first, |before| blocks[before].next);
        error.at_offsets(from.max(row.first), blocks[number].next.min(row.next))
    }
}

impl Objects {
    pub(crate) fn new(bucket: &Arc<Bucket>, topic: Uuid, log: &RaftLog) -> Objects {
        let partition = (topic, log.spec().partition);
        Objects::of_cluster(bucket, &bucket.cluster, partition)
    }

    pub(crate) fn of_cluster(
        bucket: &Arc<Bucket>,
        cluster: &str,
        partition: PartitionId,
    ) -> Objects {
        let (topic, number) = partition;
        Objects {
            bucket: Arc::clone(bucket),
            partition,
            directory: format!("{}/{number}", topic_directory(cluster, topic)).into(),
            origins: Vec::new(),
            written: Arc::default(),
        }
    }

    pub(crate) fn with_origins(mut self, origins: &[Origin]) -> Result<Objects> {
        let number = self.partition.1;
        for origin in origins
            .iter()
            .filter(|at| at.partitions.is_none_or(|count| number < count))
        {
            self.bucket.store.attach(&origin.url, &origin.cluster)?;
            let topic = Uuid::from_slice(&origin.topic).unwrap_or_default();
            let topic = topic_directory(&origin.cluster, topic);
            let directory = format!("{topic}/{}", self.partition.1);
            self.origins.push((origin.below_term, directory.into()));
        }
        self.origins.sort();
        Ok(self)
    }

    /// The directory of the origin that an object belongs to, unless it is this partition's own.
    pub(crate) fn origin_of(&self, id: ObjectId) -> Option<&Arc<str>> {
        let found = self.origins.iter().find(|(term, _)| id.term < *term);
        found.map(|(_, directory)| directory)
    }

    /// Whether an object is in another directory. A cluster that restored one of its own points below
    /// feature level 10 shares the directory with its origin.
    pub(crate) fn is_elsewhere(&self, id: ObjectId) -> bool {
        (self.origin_of(id)).is_some_and(|directory| *directory != self.directory)
    }

    /// Checks that the store of a missing object is there. Another cluster's store has no marker
    /// that this cluster knows, so an empty mount point would look like a total loss.
    pub(crate) async fn confirm_origin(&self, row: &Row) -> Result<()> {
        let origin = self.origin_of(row.id()).filter(|_| !row.is_gap());
        let Some((cluster, _)) = origin.and_then(|directory| directory.split_once('/')) else {
            return Ok(());
        };
        let (bucket, topics) = (&self.bucket, format!("{cluster}/topics"));
        if cluster != bucket.cluster && bucket.store.directories(&topics).await?.is_empty() {
            return Err(Error::Unavailable(format!(
                "the source of the restore has no objects of cluster {cluster}; make it available \
                 again, or trim the partition if it is permanently lost"
            )));
        }
        Ok(())
    }

    pub(crate) fn name(&self, id: ObjectId, kind: Kind) -> String {
        object_name(self.origin_of(id).unwrap_or(&self.directory), id, kind)
    }

    /// The name of an object that is about to be written.
    pub(crate) fn new_name(&self, id: ObjectId, kind: Kind) -> String {
        let name = self.name(id, kind);
        self.written.lock().push(name.clone());
        name
    }

    /// Reads an object's index, and with `is_deep` the blocks that the row serves, bypassing all
    /// caches. Returns an error for each damaged part.
    pub(crate) async fn verify(&self, row: &Row, is_deep: bool) -> Vec<Error> {
        let mut errors = Vec::new();
        let read = async {
            let segment = self.segment(row, Source::Store).await?;
            let numbers = segment.blocks_of(row);
            let blocks = segment.blocks(numbers.clone());
            let (true, Some(first), Some(last)) = (is_deep, blocks.first(), blocks.last()) else {
                return Ok(());
            };
            let mut run = Run::open(&*self.bucket.store, first, last).await?;
            for (number, block) in numbers.zip(&blocks) {
                if let Err(error) = block.verify(run.next(block).await?) {
                    errors.push(segment.block_error(error, row, number));
                }
            }
            Ok::<_, Error>(())
        };
        match read.await {
            Ok(()) => errors,
            Err(error) => vec![error.at_offsets(row.first, row.next)],
        }
    }

    async fn rows(&self, name: &str, len: u32, crc: u32, source: Source) -> Result<Arc<Rows>> {
        let rows = self.bucket.tail(name, (0..len.into(), crc), source).await;
        rows.map_err(|error| match error {
            Error::BadObject(what) => Error::BadManifest(what),
            other => other,
        })
    }

    /// Reads the root that a pointer refers to.
    pub(crate) async fn manifest(&self, pointer: &TierPointer, source: Source) -> Result<Manifest> {
        let name = self.name(pointer.root, Kind::Root);
        let root = match pointer.has_objects() {
            true => {
                self.rows(&name, pointer.root_len, pointer.root_crc, source)
                    .await?
            }
            false => Arc::default(),
        };
        Ok(Manifest {
            objects: self.clone(),
            root,
            source,
        })
    }

    /// Reads the index of a segment object.
    pub(crate) async fn segment(&self, row: &Row, source: Source) -> Result<Segment> {
        if row.is_gap() {
            return Err(row.lost_error());
        }
        let name = self.name(row.id(), Kind::Segment);
        let range = row.bytes.saturating_sub(row.tail_len.into())..row.bytes;
        let index = self.bucket.tail(&name, (range, row.tail_crc), source).await;
        Ok(Segment {
            index: index.map_err(|error| error.at_offsets(row.first, row.next))?,
            name: name.into(),
        })
    }

    /// Writes a root or page, and reads it back. Returns its ID and content.
    async fn write_rows(
        &self,
        term: u64,
        kind: Kind,
        rows: &Rows,
    ) -> Result<(ObjectId, bytes::Bytes)> {
        let id = self.bucket.next_id(term);
        let name = self.new_name(id, kind);
        let tail = encode_tail(rows)?;
        self.bucket.put(&name, tail.clone()).await?;
        let read = self.rows(&name, tail.len() as u32, tail_crc(&tail), Source::Store);
        read.await
            .map_err(|error| Error::Unavailable(format!("a write was lost: {error}")))?;
        Ok((id, tail))
    }

    /// Writes a manifest with these rows, and returns `pointer` with the new root. The root gets a
    /// higher ID than everything that it refers to.
    pub(crate) async fn write_manifest(
        &self,
        term: u64,
        Rows { rows, purged_below }: Rows,
        pointer: TierPointer,
    ) -> Result<TierPointer> {
        let page_rows = self.bucket.options.page_rows;
        let mut root = Vec::new();
        for run in rows.chunk_by(|a, b| a.is_page() == b.is_page()) {
            for rows in run.chunks(page_rows) {
                if rows[0].is_page() || rows.len() < page_rows {
                    root.extend(rows);
                } else {
                    let page = Rows {
                        rows: rows.into(),
                        purged_below: 0,
                    };
                    let (id, tail) = self.write_rows(term, Kind::Page, &page).await?;
                    root.push(Row::of_page(id, rows, &tail));
                }
            }
        }
        let root = Rows {
            rows: root,
            purged_below,
        };
        let (id, tail) = self.write_rows(term, Kind::Root, &root).await?;
        let pointer = TierPointer {
            root: id,
            root_len: tail.len() as u32,
            root_crc: tail_crc(&tail),
            uploaded: root.rows.last().map_or(0, |row| row.next),
            ..pointer
        };
        let manifest = Manifest::of(self, &Arc::new(root));
        manifest.with_totals(pointer).await
    }
}

/// A loaded root.
pub(crate) struct Manifest {
    objects: Objects,
    root: Arc<Rows>,
    source: Source,
}

impl Manifest {
    /// A manifest of rows that no pointer refers to.
    pub(crate) fn of(objects: &Objects, root: &Arc<Rows>) -> Manifest {
        Manifest {
            objects: objects.clone(),
            root: Arc::clone(root),
            source: Source::Cache,
        }
    }

    /// See [`Rows::purged_below`].
    pub(crate) fn purged_below(&self) -> i64 {
        self.root.purged_below
    }

    /// The root's rows that overlap `offsets`, pages included.
    pub(crate) fn root_rows(&self, offsets: Range<i64>) -> impl Iterator<Item = &Row> {
        let rows = &self.root.rows;
        let from = rows.partition_point(|row| row.next <= offsets.start);
        (rows[from..].iter()).take_while(move |row| row.first.max(offsets.start) < offsets.end)
    }

    /// The rows of the segment objects that a row of the root stands for, clipped to `offsets`.
    pub(crate) async fn expand(&self, row: &Row, offsets: &Range<i64>) -> Result<Vec<Row>> {
        if !row.is_page() {
            return Ok(row.clip(offsets).into_iter().collect());
        }
        let name = self.objects.name(row.id(), Kind::Page);
        let page = self
            .objects
            .rows(&name, row.tail_len, row.tail_crc, self.source)
            .await?;
        Ok(page
            .rows
            .iter()
            .filter_map(|row| row.clip(offsets))
            .collect())
    }

    /// The first segment object within `offsets` that `matches`, clipped to them. A page must match
    /// if any of its rows does.
    pub(crate) async fn find(
        &self,
        offsets: Range<i64>,
        matches: impl Fn(&Row) -> bool,
    ) -> Result<Option<Row>> {
        for row in self.root_rows(offsets.clone()) {
            if matches(row)
                && let Some(found) = self.expand(row, &offsets).await?.into_iter().find(&matches)
            {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Rows that cover exactly `offsets`. Pages are expanded only at the edges.
    pub(crate) async fn slice(&self, offsets: Range<i64>) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for row in self.root_rows(offsets.clone()) {
            match offsets.start <= row.first && row.next <= offsets.end {
                true => rows.push(*row),
                false => rows.extend(self.expand(row, &offsets).await?),
            }
        }
        Ok(rows)
    }

    /// Returns `pointer` with the size of the objects that it retains.
    pub(crate) async fn with_totals(&self, pointer: TierPointer) -> Result<TierPointer> {
        let rows = self.slice(pointer.log_start..pointer.uploaded).await?;
        Ok(TierPointer {
            bytes: rows.iter().map(|row| row.bytes).sum(),
            segments: rows.iter().map(Row::segments).sum(),
            ..pointer
        })
    }
}
