//! Access to a job's snapshot location and a partition's files. Each request has a timeout and each
//! file a checksum.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};

use crate::error::{BoxError, Error, Result};
use crate::io::Io;

/// The file format version. Each file ends with this version and a CRC-32C over its name, content
/// and version.
const FORMAT: u8 = 1;
const TRAILER_BYTES: usize = 5;

/// The location of a job's snapshots. All of the job's workers need access to it.
#[derive(Clone)]
pub struct SnapshotStore {
    pub(super) objects: Arc<dyn ObjectStore>,
    pub(super) prefix: Path,
    /// The local directory, if any. Needed because `object_store` hides unfinished uploads.
    directory: Option<PathBuf>,
}

impl fmt::Debug for SnapshotStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.objects, self.prefix)
    }
}

impl SnapshotStore {
    /// A directory, `s3://BUCKET/PREFIX` with the feature `s3`, or `hdfs://HOST:PORT/PATH` with the
    /// feature `hdfs`.
    ///
    /// S3 is configured by the `AWS_…` variables that `object_store` reads, HDFS by the files in
    /// `HADOOP_CONF_DIR`. Without keys, S3 credentials come from the instance metadata service,
    /// unless `AWS_EC2_METADATA_DISABLED` is `true`.
    ///
    /// # Errors
    /// [`Error::InvalidOption`] for another scheme, a missing feature, or a directory that cannot
    /// be created.
    pub fn open(location: &str) -> Result<SnapshotStore> {
        SnapshotStore::try_open(location).map_err(|cause| Error::InvalidOption {
            option: "snapshots",
            message: format!("{location}: {cause}"),
        })
    }

    /// Uses a custom or separately configured object store. A completed `put` must be durable and
    /// visible to all workers.
    pub fn new(objects: Arc<dyn ObjectStore>, prefix: impl Into<Path>) -> SnapshotStore {
        SnapshotStore {
            objects,
            prefix: prefix.into(),
            directory: None,
        }
    }

    fn try_open(location: &str) -> Result<SnapshotStore, BoxError> {
        let (scheme, rest) = location.split_once("://").unwrap_or(("file", location));
        if scheme == "file" {
            std::fs::create_dir_all(rest)?;
            let objects = LocalFileSystem::new_with_prefix(rest)?.with_fsync(true);
            return Ok(SnapshotStore {
                directory: Some(std::fs::canonicalize(rest)?),
                ..SnapshotStore::new(Arc::new(objects), Path::default())
            });
        }
        let (authority, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        Ok(SnapshotStore::new(
            remote(scheme, authority)?,
            Path::parse(prefix)?,
        ))
    }
}

fn remote(scheme: &str, authority: &str) -> Result<Arc<dyn ObjectStore>, BoxError> {
    match scheme {
        _ if authority.is_empty() => Err("the bucket or host is missing".into()),
        #[cfg(feature = "s3")]
        "s3" => Ok(Arc::new(super::s3::open(authority)?)),
        #[cfg(feature = "hdfs")]
        "hdfs" => {
            let builder = hdfs_native_object_store::HdfsObjectStoreBuilder::new();
            Ok(Arc::new(
                builder.with_url(format!("hdfs://{authority}")).build()?,
            ))
        }
        _ if ["s3", "hdfs"].contains(&scheme) => {
            Err(format!("build timberline-worker with its feature `{scheme}`").into())
        }
        _ => Err("expected a directory, s3://BUCKET/PREFIX or hdfs://HOST:PORT/PATH".into()),
    }
}

/// Runs a request with a timeout. Returns `None` if the file does not exist.
pub(super) async fn request<T>(
    path: &Path,
    timeout: Duration,
    call: impl Future<Output = object_store::Result<T>>,
) -> Result<Option<T>> {
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(response)) => Ok(Some(response)),
        Ok(Err(object_store::Error::NotFound { .. })) => Ok(None),
        Ok(Err(error)) => Err(failed(path, error)),
        Err(_) => Err(failed(path, format!("no response within {timeout:?}"))),
    }
}

pub(super) fn failed(path: &Path, cause: impl Into<BoxError>) -> Error {
    Error::SnapshotStore {
        path: path.to_string(),
        cause: cause.into(),
    }
}

/// The files of one partition.
#[derive(Clone)]
pub(crate) struct Folder {
    store: SnapshotStore,
    timeout: Duration,
    pub(super) partition: i32,
    pub(super) io: Io,
}

impl Folder {
    pub(crate) fn new(store: SnapshotStore, timeout: Duration, partition: i32, io: Io) -> Folder {
        Folder {
            store,
            timeout,
            partition,
            io,
        }
    }

    fn root(&self) -> Path {
        self.store.prefix.clone().join(self.partition.to_string())
    }

    pub(super) fn path(&self, name: &str) -> Path {
        self.root().join(name)
    }

    fn checksum(&self, name: &str, bytes: &[u8]) -> [u8; 4] {
        let name = format!("{}/{name}", self.partition);
        let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
        digest.update(name.as_bytes());
        digest.update(bytes);
        (digest.finalize() as u32).to_le_bytes()
    }

    pub(super) fn damaged(&self, name: &str, problem: &'static str) -> Error {
        let path = self.path(name).to_string();
        Error::SnapshotDamaged { path, problem }
    }

    pub(super) async fn put(self, name: String, mut bytes: Vec<u8>) -> Result<()> {
        bytes.push(FORMAT);
        bytes.extend(self.checksum(&name, &bytes));
        let path = self.path(&name);
        let put = request(
            &path,
            self.timeout,
            self.store.objects.put(&path, bytes.into()),
        );
        let stored = put.await?.map(drop);
        stored.ok_or_else(|| failed(&path, "the bucket or directory does not exist"))
    }

    pub(super) async fn get(self, name: String) -> Result<Bytes> {
        let path = self.path(&name);
        let get = async { self.store.objects.get(&path).await?.bytes().await };
        let bytes = request(&path, self.timeout, get).await?;
        let bytes = bytes.ok_or_else(|| self.damaged(&name, "is missing"))?;
        let length = bytes.len().checked_sub(TRAILER_BYTES);
        let length = length.filter(|&at| bytes[at + 1..] == self.checksum(&name, &bytes[..=at]));
        let length = length.ok_or_else(|| self.damaged(&name, "fails its checksum"))?;
        match bytes[length] {
            FORMAT => Ok(bytes.slice(..length)),
            format => Err(Error::Incompatible(format!(
                "{path} has format {format}, and this version of timberline-worker reads format {FORMAT}"
            ))),
        }
    }

    pub(super) fn list(&self) -> Result<Vec<String>> {
        let root = self.root();
        let list = self.store.objects.list(Some(&root)).try_collect::<Vec<_>>();
        let files = self.io.wait(request(&root, self.timeout, list))??;
        let names = files
            .iter()
            .flatten()
            .filter_map(|file| file.location.filename());
        Ok(names.map(str::to_owned).collect())
    }

    pub(super) fn delete(&self, names: &[String]) -> Result<()> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut results = self
            .store
            .objects
            .delete_stream(futures::stream::iter(paths).boxed());
        let root = self.root();
        for _ in names {
            self.io
                .wait(request(&root, self.timeout, results.try_next()))??;
        }
        Ok(())
    }

    /// Deletes unfinished uploads that crashed workers left in a local directory.
    pub(super) fn delete_unfinished(&self, is_garbage: impl Fn(&str) -> bool) {
        let directory = self.store.directory.iter();
        let listings = directory.flat_map(|root| root.join(self.partition.to_string()).read_dir());
        for file in listings.flatten().flatten() {
            let name = file.file_name();
            if name
                .to_str()
                .is_some_and(|name| name.contains('#') && is_garbage(name))
            {
                // On failure, the next garbage collection retries.
                let _ = std::fs::remove_file(file.path());
            }
        }
    }
}
