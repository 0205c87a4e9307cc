//! A replica's own copy of the objects that hold its evicted records, so that reading them needs no
//! store. A restored topic that is not tiered gets one.
//!
//! **Invariant.** Evicted records never change, so a copy stays valid whatever happens to the manifest.
//! It is never the only copy: a damaged object is forgotten, and downloaded again.

use std::collections::HashSet;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use futures::TryStreamExt;
use timberline_runtime::sync::Mutex;
use timberline_storage::TierPointer;
use uuid::Uuid;

use crate::bucket::{Bucket, BucketOptions, Source};
use crate::error::{Error, Result};
use crate::format::{Kind, Row, Rows, TAIL_LEN_MAX, decode_tail, encode_tail, tail_crc};
use crate::manifest::{Manifest, Objects};
use crate::store::into_parts;
use crate::store::open::Location;

/// The object that lists the others, in the format of a root.
const ROWS: &str = "objects/rows";
/// One step downloads objects until it has this many, or this many bytes.
const STEP_OBJECTS_MAX: usize = 256;
const STEP_BYTES_MAX: u64 = 128 << 20;

/// The objects in one replica's directory.
pub struct LocalCopy {
    objects: Objects,
    /// In offset order. Offsets between two rows are not downloaded.
    rows: Mutex<Arc<Rows>>,
}

impl LocalCopy {
    /// Opens an existing directory. If it lacks a readable list, the copy is empty.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub async fn open(dir: &Path, partition: (Uuid, u32)) -> Result<LocalCopy> {
        let store = Location::new(dir.to_string_lossy()).open();
        let store = store.map_err(|error| Error::Unavailable(error.message))?;
        let bucket = Bucket::new(Arc::new(store), "", None, BucketOptions::default());
        let listed = bucket.get(ROWS, None, TAIL_LEN_MAX).await;
        let rows = match listed.and_then(|tail| decode_tail(ROWS, &tail, tail_crc(&tail))) {
            Err(Error::BadObject(_)) => Rows::default(),
            rows => rows?,
        };
        let mut objects = Objects::of_cluster(&bucket, "", partition);
        objects.directory = "objects".into();
        let rows = Mutex::new(Arc::new(rows));
        Ok(LocalCopy { objects, rows })
    }

    /// The parts of `offsets` that are not downloaded, in ascending order.
    pub fn missing(&self, offsets: Range<i64>) -> Vec<Range<i64>> {
        let (rows, mut missing, mut from) = (self.rows(), Vec::new(), offsets.start);
        let begin = rows.rows.partition_point(|row| row.next <= offsets.start);
        for row in rows.rows[begin..]
            .iter()
            .map_while(|row| row.clip(&offsets))
        {
            missing.extend((from < row.first).then_some(from..row.first));
            from = row.next;
        }
        missing.extend((from < offsets.end).then_some(from..offsets.end));
        missing
    }

    /// Whether the copy has these offsets, and no object that ends before them.
    pub fn is_current(&self, offsets: Range<i64>) -> bool {
        let has_expired = |row: &Row| row.next <= offsets.start;
        !self.rows().rows.first().is_some_and(has_expired) && self.missing(offsets).is_empty()
    }

    fn rows(&self) -> Arc<Rows> {
        Arc::clone(&self.rows.lock())
    }

    /// The objects and their list, if they have all of these offsets.
    pub(crate) fn covering(&self, offsets: Range<i64>) -> Option<(Objects, Arc<Rows>)> {
        let is_covered = !offsets.is_empty() && self.missing(offsets).is_empty();
        is_covered.then(|| (self.objects.clone(), self.rows()))
    }

    /// Forgets the objects that have any of these offsets.
    pub(crate) fn forget(&self, offsets: Range<i64>) {
        let mut rows = self.rows.lock();
        (Arc::make_mut(&mut rows).rows).retain(|row| row.clip(&offsets).is_none());
    }

    /// Deletes the objects before `offsets`, and downloads some of the missing ones, newest first, within
    /// `room_bytes`.
    ///
    /// # Errors
    /// No object could be downloaded. Damage in the store keeps only its own offsets missing.
    pub(crate) async fn update(
        &self,
        remote: &Objects,
        pointer: &TierPointer,
        offsets: Range<i64>,
        room_bytes: u64,
    ) -> Result<()> {
        let count = self.rows().rows.len();
        {
            let mut rows = self.rows.lock();
            (Arc::make_mut(&mut rows).rows).retain(|row| row.next > offsets.start);
        }
        let (mut added, has_expired) = (Vec::new(), self.rows().rows.len() < count);
        let mut result = Ok(());
        if !self.missing(offsets.clone()).is_empty() {
            result = async {
                let manifest = remote.manifest(pointer, Source::Cache).await?;
                let step = self.download(remote, &manifest, offsets, (room_bytes, &mut added));
                step.await
            }
            .await;
        }
        if added.is_empty() && !has_expired {
            return result;
        }
        let rows = {
            let mut rows = self.rows.lock();
            let all = &mut Arc::make_mut(&mut rows).rows;
            all.append(&mut added);
            all.sort_unstable_by_key(|row| row.first);
            Arc::clone(&rows)
        };
        let bucket = &self.objects.bucket;
        bucket.put(ROWS, encode_tail(&*rows)?).await?;
        let names = rows.rows.iter();
        let needed = HashSet::<String>::from_iter(names.map(|row| self.name(row)));
        let is_obsolete = |name: &str| name != ROWS && !needed.contains(name);
        let deleted = bucket.delete_listed(&self.objects.directory, is_obsolete);
        deleted.await.map(drop)
    }

    fn name(&self, row: &Row) -> String {
        self.objects.name(row.id(), Kind::Segment)
    }

    async fn download(
        &self,
        remote: &Objects,
        manifest: &Manifest,
        offsets: Range<i64>,
        (room_bytes, added): (u64, &mut Vec<Row>),
    ) -> Result<()> {
        let (mut bytes, mut result) = (0, Ok(()));
        for missing in self.missing(offsets).into_iter().rev() {
            let root_rows = Vec::from_iter(manifest.root_rows(missing.clone()).copied());
            for root_row in root_rows.iter().rev() {
                for row in manifest.expand(root_row, &missing).await?.into_iter().rev() {
                    if added.len() >= STEP_OBJECTS_MAX || bytes >= STEP_BYTES_MAX {
                        return Ok(());
                    }
                    if bytes + row.bytes > room_bytes {
                        return Err(Error::Unavailable("the disk has no room for them".into()));
                    }
                    match self.copy_object(remote, &row).await {
                        Ok(()) => {
                            bytes += row.bytes;
                            added.push(row);
                        }
                        Err(error @ Error::Damaged { .. }) => result = Err(error),
                        Err(error) => return Err(error),
                    }
                }
            }
        }
        result
    }

    /// Copies an object whole, and reads it back.
    async fn copy_object(&self, remote: &Objects, row: &Row) -> Result<()> {
        let (segment, local) = (remote.segment(row, Source::Cache).await?, &self.objects);
        let of_row = |error: Error| error.at_offsets(row.first, row.next);
        let content = remote.bucket.store.get(&segment.name, Some(0..row.bytes));
        let content = content.await.map_err(of_row)?.map_err(of_row);
        let parts = into_parts(Box::pin(content), local.bucket.options.part_bytes);
        local.bucket.store.put(&self.name(row), parts).await?;
        local.verify(row, true).await.pop().map_or(Ok(()), Err)
    }
}
