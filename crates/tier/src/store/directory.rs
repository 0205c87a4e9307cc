//! A directory as a store.
//!
//! **Invariant.** Every system call runs on one of a few threads of its own, and no file stays open
//! between calls. A mount that hangs therefore blocks nothing else, including startup and shutdown.
//! `object_store`'s own implementation uses the runtime's threads, and hides unfinished uploads from
//! listings, so that they could never be deleted.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
    UploadPart,
};
use timberline_runtime::{FaultPoint, fault_point, thread};
use tokio::sync::{Semaphore, oneshot};

/// Maximum number of threads, and so of concurrent system calls.
const THREADS_MAX: usize = 16;
/// Files that one request deletes at a time.
const CONCURRENT_DELETES: usize = 4;
/// Bytes per read from a file.
const READ_BYTES: usize = 1 << 20;
/// Attempts to create a file while deletions remove its empty directory.
const CREATE_ATTEMPTS: usize = 4;
/// Objects have records and password verifiers, so other users get no access. The umask decides the
/// group's.
const DIRECTORY_MODE: u32 = 0o770;
const FILE_MODE: u32 = 0o660;

/// A directory. It is never created, so that nothing is written in place of a missing mount.
#[derive(Clone, Debug)]
pub(super) struct Directory {
    root: Arc<FilePath>,
    threads: Arc<Semaphore>,
}

impl std::fmt::Display for Directory {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.root.display().fmt(formatter)
    }
}

fn failed(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic {
        store: "directory",
        source: source.into(),
    }
}

fn object(location: Path, size: u64) -> ObjectMeta {
    ObjectMeta {
        location,
        last_modified: Default::default(),
        size,
        e_tag: None,
        version: None,
    }
}

/// Treats a missing file as success.
fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn sync_parent(path: &FilePath) -> io::Result<()> {
    (path.parent()).map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

fn create_file(path: &FilePath) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create_new(true).mode(FILE_MODE);
    options.open(path)
}

/// Creates the missing directories between the root and a file.
fn create_parents(root: &FilePath, path: &FilePath) -> io::Result<()> {
    let parents = path.ancestors().skip(1).take_while(|dir| *dir != root);
    for dir in parents.collect::<Vec<_>>().into_iter().rev() {
        match fs::DirBuilder::new().mode(DIRECTORY_MODE).create(dir) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => sync_parent(dir)?,
        }
    }
    Ok(())
}

/// Deletes a file or an empty directory, and the directories that become empty.
fn delete(root: &FilePath, path: &FilePath) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(_) if path.is_dir() => if_found(fs::remove_dir(path))?,
        result => if_found(result)?,
    };
    for dir in path.ancestors().skip(1).take_while(|dir| *dir != root) {
        if fs::remove_dir(dir).is_err() {
            break;
        }
    }
    Ok(())
}

impl Directory {
    /// Makes no system call.
    pub(super) fn new(root: &str) -> Directory {
        Directory {
            root: FilePath::new(root).into(),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
        }
    }

    /// Runs system calls with the root and an object's path. A caller that gives up leaves the
    /// thread occupied until they return.
    async fn call<T: Send + 'static>(
        &self,
        location: &Path,
        work: impl FnOnce(&FilePath, PathBuf) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let slot = Arc::clone(&self.threads).acquire_owned().await;
        let (root, path) = (Arc::clone(&self.root), self.root.join(location.as_ref()));
        let (sender, receiver) = oneshot::channel();
        let spawned = thread::spawn("store", move || {
            let result = fault_point(FaultPoint::StoreRequest).and_then(|()| work(&root, path));
            let _ = sender.send(fault_point(FaultPoint::StoreResponse).and(result));
            drop(slot);
        });
        spawned.map_err(failed)?;
        let result = receiver.await.map_err(failed)?;
        result.map_err(|error| match error.kind() {
            ErrorKind::NotFound => Error::NotFound {
                path: location.to_string(),
                source: error.into(),
            },
            _ => failed(error),
        })
    }

    /// Creates the temporary file of an upload.
    async fn begin(&self, location: &Path) -> Result<Upload> {
        // Older brokers omit only names with digits after the `#` from their listings.
        let number = uuid::Uuid::new_v4().as_fields().0;
        let temporary = Path::parse(format!("{location}#{number}"))?;
        let create = |root: &FilePath, path: PathBuf| {
            for _ in 1..CREATE_ATTEMPTS {
                if if_found(create_file(&path))?.is_some() {
                    return Ok(());
                }
                if_found(create_parents(root, &path))?;
            }
            create_file(&path).map(drop)
        };
        self.call(&temporary, create).await?;
        Ok(Upload {
            directory: self.clone(),
            location: location.clone(),
            temporary,
            len: 0,
        })
    }

    async fn entries(&self, location: &Path) -> Result<ListResult> {
        let parent = location.clone();
        self.call(location, move |_, path| {
            let (mut objects, mut common_prefixes) = (Vec::new(), Vec::new());
            for entry in if_found(fs::read_dir(path))?.into_iter().flatten() {
                let entry = entry?;
                let name = format!("{parent}/{}", entry.file_name().to_string_lossy());
                // No object has a name that is not a valid path.
                let Ok(name) = Path::parse(name) else {
                    continue;
                };
                match if_found(fs::metadata(entry.path()))? {
                    Some(found) if found.is_dir() => common_prefixes.push(name),
                    Some(found) => objects.push(object(name, found.len())),
                    None => {}
                }
            }
            // The order of a directory's entries differs between hosts.
            common_prefixes.sort_unstable();
            objects.sort_unstable_by(|one, other| one.location.cmp(&other.location));
            Ok(ListResult {
                common_prefixes,
                objects,
                extensions: Default::default(),
            })
        })
        .await
    }
}

#[derive(Debug)]
struct Upload {
    directory: Directory,
    location: Path,
    temporary: Path,
    len: u64,
}

#[async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, part: PutPayload) -> UploadPart {
        let (directory, temporary, mut pos) =
            (self.directory.clone(), self.temporary.clone(), self.len);
        self.len += part.content_length() as u64;
        let write = move |_: &FilePath, path: PathBuf| {
            let file = File::options().write(true).open(path)?;
            for bytes in &part {
                file.write_all_at(bytes, pos)?;
                pos += bytes.len() as u64;
            }
            file.sync_all()
        };
        Box::pin(async move { directory.call(&temporary, write).await })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let location = self.location.clone();
        let rename = move |root: &FilePath, path: PathBuf| {
            fs::rename(&path, root.join(location.as_ref()))?;
            sync_parent(&path)
        };
        self.directory.call(&self.temporary, rename).await?;
        Ok(PutResult {
            e_tag: None,
            version: None,
            extensions: Default::default(),
        })
    }

    async fn abort(&mut self) -> Result<()> {
        let remove = |root: &FilePath, path: PathBuf| delete(root, &path);
        self.directory.call(&self.temporary, remove).await
    }
}

#[async_trait]
impl ObjectStore for Directory {
    async fn put_opts(&self, name: &Path, content: PutPayload, _: PutOptions) -> Result<PutResult> {
        let mut upload = self.begin(name).await?;
        let written = match upload.put_part(content).await {
            Ok(()) => upload.complete().await,
            Err(error) => Err(error),
        };
        if written.is_err() {
            // If this fails too, a sweep deletes the file.
            let _ = upload.abort().await;
        }
        written
    }

    async fn put_multipart_opts(
        &self,
        name: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        Ok(Box::new(self.begin(name).await?))
    }

    async fn get_opts(&self, name: &Path, options: GetOptions) -> Result<GetResult> {
        let size = self.call(name, |_, path| Ok(File::open(path)?.metadata()?.len()));
        let size = size.await?;
        let range = options.range.map(|range| range.as_range(size));
        let range = range.transpose().map_err(failed)?.unwrap_or(0..size);
        let (directory, location, end) = (self.clone(), name.clone(), range.end);
        let chunks = stream::iter(range.clone().step_by(READ_BYTES)).then(move |pos| {
            let (directory, location) = (directory.clone(), location.clone());
            let read = move |_: &FilePath, path: PathBuf| {
                let mut bytes = vec![0; READ_BYTES.min((end - pos) as usize)];
                File::open(path)?.read_exact_at(&mut bytes, pos)?;
                Ok(Bytes::from(bytes))
            };
            async move { directory.call(&location, read).await }
        });
        Ok(GetResult {
            payload: GetResultPayload::Stream(chunks.boxed()),
            meta: object(name.clone(), size),
            range,
            attributes: Default::default(),
            extensions: Default::default(),
        })
    }

    fn delete_stream(
        &self,
        names: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let directory = self.clone();
        let deletions = names.map(move |name| {
            let directory = directory.clone();
            async move {
                let name = name?;
                let deleted = directory.call(&name, |root, path| delete(root, &path));
                deleted.await.map(|()| name)
            }
        });
        deletions.buffered(CONCURRENT_DELETES).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let state = (self.clone(), vec![prefix.cloned().unwrap_or_default()]);
        let listings = stream::try_unfold(state, |(directory, mut unread)| async move {
            let Some(next) = unread.pop() else {
                return Ok::<_, Error>(None);
            };
            let listing = directory.entries(&next).await?;
            unread.extend(listing.common_prefixes);
            let objects = stream::iter(listing.objects).map(Ok);
            Ok(Some((objects, (directory, unread))))
        });
        listings.try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.entries(&prefix.cloned().unwrap_or_default()).await
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(failed("objects cannot be copied"))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use object_store::ObjectStoreExt;

    use super::*;

    async fn names(store: &Directory) -> Vec<Path> {
        let listing = store.list(None).map_ok(|object| object.location);
        listing.try_collect().await.unwrap()
    }

    #[tokio::test]
    async fn an_abandoned_upload_is_listed_and_can_be_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let (store, name) = (
            Directory::new(dir.path().to_str().unwrap()),
            Path::from("a/b/c.seg"),
        );
        let mut upload = store.put_multipart(&name).await.unwrap();
        upload.put_part("part".into()).await.unwrap();
        drop(upload);
        assert!(matches!(
            store.get(&name).await,
            Err(Error::NotFound { .. })
        ));
        let [leftover] = &names(&store).await[..] else {
            panic!("expected one file");
        };
        fs::create_dir(dir.path().join("a/empty")).unwrap();
        store.delete(leftover).await.unwrap();
        store.delete(&Path::from("a/empty")).await.unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn a_missing_root_is_not_created() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("mount/store");
        let store = Directory::new(root.to_str().unwrap());
        store.put(&Path::from("a/b"), "x".into()).await.unwrap_err();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    /// Opening a FIFO blocks until it has a writer, as a hard mount blocks without its server.
    #[test]
    fn calls_that_hang_occupy_only_the_threads_of_the_store() {
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("fifo");
        let made = std::process::Command::new("mkfifo").arg(&fifo).status();
        assert!(made.unwrap().success());
        let store = Directory::new(dir.path().to_str().unwrap());
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().max_blocking_threads(1).build();
        runtime.unwrap().block_on(async {
            let name = Path::from("fifo");
            for _ in 0..10 * THREADS_MAX {
                let read = tokio::task::unconstrained(store.get(&name));
                assert!(read.now_or_never().is_none());
            }
            assert_eq!(store.threads.available_permits(), 0);
            let other = tokio::task::spawn_blocking(|| ());
            let finished = tokio::time::timeout(Duration::from_secs(60), other).await;
            finished.unwrap().unwrap();
            let _writer = File::options().write(true).open(&fifo).unwrap();
            assert_eq!(names(&store).await, [name]);
        });
    }
}
