//! An in-memory snapshot store and database that can fail before or after applying a request.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::{BoxError, Checkpoint, Commit, Database};

#[derive(Debug)]
pub(super) struct Faults {
    rng: Mutex<SmallRng>,
    pub(super) per_mille: AtomicU32,
    /// Uploads are rejected.
    pub(super) is_full: AtomicBool,
    /// Uploads get no response.
    pub(super) hangs: AtomicBool,
}

impl Faults {
    pub(super) fn new(seed: u64) -> Faults {
        Faults {
            rng: Mutex::new(SmallRng::seed_from_u64(seed)),
            per_mille: AtomicU32::new(0),
            is_full: AtomicBool::new(false),
            hangs: AtomicBool::new(false),
        }
    }

    fn maybe_fail(&self, weight: u32) -> Result<()> {
        match self.rng.lock().random_range(0..1_000)
            < weight * self.per_mille.load(Ordering::Relaxed)
        {
            true => Err(store_error("a fault")),
            false => Ok(()),
        }
    }
}

fn store_error(message: &str) -> object_store::Error {
    object_store::Error::Generic {
        store: "test",
        source: message.into(),
    }
}

#[derive(Debug)]
pub(super) struct Objects {
    pub(super) files: Arc<InMemory>,
    pub(super) written: Mutex<BTreeSet<Path>>,
    pub(super) faults: Arc<Faults>,
}

impl fmt::Display for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(f)
    }
}

#[async_trait::async_trait]
impl ObjectStore for Objects {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        if self.faults.hangs.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        if self.faults.is_full.load(Ordering::Relaxed) {
            return Err(store_error("no space left"));
        }
        self.faults.maybe_fail(1)?;
        assert!(
            self.written.lock().insert(path.clone()),
            "{path} is written twice"
        );
        let put = self.files.put_opts(path, payload, options).await?;
        self.faults.maybe_fail(1).map(|()| put)
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.files.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.faults.maybe_fail(1)?;
        self.files.get_opts(path, options).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let faults = Arc::clone(&self.faults);
        let paths =
            paths.and_then(move |path| std::future::ready(faults.maybe_fail(2).map(|()| path)));
        self.files.delete_stream(paths.boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        match self.faults.maybe_fail(2) {
            Ok(()) => self.files.list(prefix),
            Err(error) => futures::stream::iter([Err(error)]).boxed(),
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.files.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.files.copy_opts(from, to, options).await
    }
}

/// The committed data of one partition.
#[derive(Clone, Debug, Default)]
pub(super) struct Committed {
    pub(super) checkpoint: Option<Checkpoint>,
    pub(super) rows: Vec<String>,
    /// The offset and kind of each dead letter.
    pub(super) dead_letters: Vec<(i64, &'static str)>,
}

pub(super) struct Table {
    pub(super) committed: Mutex<Committed>,
    pub(super) faults: Arc<Faults>,
}

impl Database for Table {
    type Row = String;

    fn checkpoint(&self, _: i32) -> Result<Option<Checkpoint>, BoxError> {
        self.faults.maybe_fail(4)?;
        Ok(self.committed.lock().checkpoint.clone())
    }

    fn commit(&self, commit: Commit<'_, String>) -> Result<bool, BoxError> {
        self.faults.maybe_fail(4)?;
        let mut committed = self.committed.lock();
        if committed.checkpoint.as_ref() != commit.previous {
            return Ok(false);
        }
        committed.checkpoint = Some(commit.next.clone());
        committed.rows.extend(commit.rows);
        let letters = commit.dead_letters.iter();
        committed
            .dead_letters
            .extend(letters.map(|letter| (letter.offset, letter.kind.as_str())));
        self.faults.maybe_fail(4)?;
        Ok(true)
    }
}
