//! A real store, accessed through `object_store`, with timeouts and an upload rate.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt, future};
use object_store::path::Path;
use object_store::{GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt};
use timberline_runtime::sync::Mutex;
use tokio::time::Instant;

use super::request::{Failure, Operation, Request, ServiceStats};
use crate::error::{Error, Result};
use crate::store::{Listed, Store};

/// Parts of one object that are sent at the same time.
const PARTS_IN_FLIGHT: usize = 2;

/// The clients for a store, and its peculiarities.
pub(super) struct Backend {
    pub(super) client: Arc<dyn ObjectStore>,
    /// The client for writes once the store has demanded checksums.
    pub(super) with_checksums: Option<Arc<dyn ObjectStore>>,
    /// Whether the store may deny the read of an object because it is missing.
    pub(super) hides_missing: bool,
    /// The environment variable that selects a proxy.
    pub(super) proxy: Option<&'static str>,
}

impl Backend {
    pub(super) fn of(client: impl ObjectStore) -> Backend {
        Backend {
            client: Arc::new(client),
            with_checksums: None,
            hides_missing: false,
            proxy: None,
        }
    }
}

/// A connection to a store.
pub struct Service {
    backend: Backend,
    needs_checksums: AtomicBool,
    prefix: Path,
    timeout: Duration,
    /// Bytes per second.
    upload_rate: Option<u64>,
    next_upload_at: Mutex<Instant>,
    stats: Arc<ServiceStats>,
}

impl Service {
    pub(super) fn new(
        backend: Backend,
        prefix: Path,
        timeout: Duration,
        upload_rate: Option<u64>,
    ) -> Service {
        Service {
            backend,
            needs_checksums: AtomicBool::new(false),
            prefix,
            timeout,
            upload_rate,
            next_upload_at: Mutex::new(Instant::now()),
            stats: Arc::default(),
        }
    }

    /// The request counters.
    pub fn stats(&self) -> &ServiceStats {
        &self.stats
    }

    fn path(&self, name: &str) -> Path {
        // A listed name must not be escaped again.
        let name = Path::parse(name).unwrap_or_else(|_| Path::from(name));
        self.prefix.parts().chain(name.parts()).collect()
    }

    fn request(&self, operation: Operation, name: &str) -> Result<Request> {
        let request = Request {
            operation,
            path: self.path(name),
            timeout: self.timeout,
            proxy: self.backend.proxy,
            stats: Arc::clone(&self.stats),
        };
        request.admit()
    }

    fn writer(&self) -> &dyn ObjectStore {
        match &self.backend.with_checksums {
            Some(client) if self.needs_checksums.load(Ordering::Relaxed) => &**client,
            _ => &*self.backend.client,
        }
    }

    /// Turns checksums on if the error demands them, as S3 does with Object Lock. Not every store
    /// accepts them, so they are not sent from the start.
    fn enables_checksums(&self, error: &Error) -> bool {
        self.backend.with_checksums.is_some()
            && error.to_string().to_lowercase().contains("content-md5")
            && !self.needs_checksums.swap(true, Ordering::Relaxed)
    }

    /// Waits until the upload rate allows a part to be sent.
    async fn throttle(&self, name: &str, part: Bytes) -> Bytes {
        // Small objects, such as manifests, must not wait for the records of other partitions.
        let has_records = name.ends_with(".seg") || name.ends_with(".pack") && part.len() > 1 << 20;
        if let Some(rate) = self.upload_rate.filter(|_| has_records) {
            let start = {
                let mut next = self.next_upload_at.lock();
                let start = Instant::now().max(*next);
                *next = start + Duration::from_secs_f64(part.len() as f64 / rate as f64);
                start
            };
            tokio::time::sleep_until(start).await;
        }
        part
    }

    async fn put_whole(&self, name: &str, content: Bytes) -> Result<()> {
        let (request, len) = (self.request(Operation::Put, name)?, content.len() as u64);
        let sent = self.writer().put(&request.path, content.into());
        request.write(len, sent).await.map(drop)
    }

    pub(super) async fn begin_upload(&self, name: &str) -> Result<Box<dyn MultipartUpload>> {
        let request = self.request(Operation::Put, name)?;
        let begun = self.writer().put_multipart(&request.path);
        request.write(0, begun).await
    }

    pub(super) async fn abort_upload(
        &self,
        name: &str,
        upload: &mut dyn MultipartUpload,
    ) -> Result<()> {
        let request = self.request(Operation::Delete, name)?;
        request.wait(upload.abort()).await
    }

    async fn put_parts(
        &self,
        name: &str,
        upload: &mut dyn MultipartUpload,
        parts: BoxStream<'_, Result<Bytes>>,
    ) -> Result<()> {
        let sends = parts.map_ok(|part| {
            let (request, len) = (self.request(Operation::Put, name), part.len() as u64);
            let sent = upload.put_part(part.into());
            async move { request?.write(len, sent).await }
        });
        let sends = sends.try_buffer_unordered(PARTS_IN_FLIGHT);
        sends.try_collect::<()>().await?;
        let request = self.request(Operation::Put, name)?;
        request.write(0, upload.complete()).await.map(drop)
    }

    /// Stores reject a range past the end of an object with errors that cannot be told from others.
    async fn is_shorter(&self, path: &Path, len: u64) -> bool {
        let head = tokio::time::timeout(self.timeout / 4, self.backend.client.head(path)).await;
        head.is_ok_and(|head| head.is_ok_and(|object| object.size < len))
    }

    /// Whether a listing shows that an object does not exist. S3 denies the read of a missing
    /// object unless the whole bucket may be listed.
    async fn is_unlisted(&self, path: &Path) -> bool {
        let name = path.as_ref();
        let directory = name.rsplit_once('/').map(|(parent, _)| Path::parse(parent));
        let before = name.get(..name.len().saturating_sub(1)).map(Path::parse);
        let (true, Some(Ok(directory)), Some(Ok(before))) =
            (self.backend.hides_missing, directory, before)
        else {
            return false;
        };
        let listing = (self.backend.client).list_with_offset(Some(&directory), &before);
        let mut later =
            listing.try_skip_while(|object| future::ready(Ok(object.location.as_ref() < name)));
        let first = tokio::time::timeout(self.timeout / 4, later.try_next()).await;
        first.is_ok_and(|first| first.is_ok_and(|at| at.is_none_or(|at| at.location != *path)))
    }
}

#[async_trait]
impl Store for Service {
    async fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<BoxStream<'static, Result<Bytes>>> {
        let request = self.request(Operation::Get, name)?;
        let (path, end) = (&request.path, range.as_ref().map(|range| range.end));
        let options = GetOptions::default().with_range(range);
        let response = request.attempt(self.backend.client.get_opts(path, options));
        let response = match (response.await, end) {
            (Err(Failure::Denied(_)), _) if self.is_unlisted(path).await => {
                Err(Failure::Lost("is missing"))
            }
            (Err(Failure::Other(_)), Some(end)) if self.is_shorter(path, end).await => {
                Err(Failure::Lost("is truncated"))
            }
            (response, _) => response,
        };
        let chunks = response.map_err(|failure| request.error(failure))?;
        let stats = Arc::clone(&self.stats);
        let count = move |chunk: &Bytes| {
            (stats.downloaded).fetch_add(chunk.len() as u64, Ordering::Relaxed);
        };
        let chunks = request.stream(chunks.into_stream());
        Ok(chunks.inspect_ok(count).boxed())
    }

    async fn put(&self, name: &str, mut parts: BoxStream<'_, Result<Bytes>>) -> Result<()> {
        let first = parts.try_next().await?.unwrap_or_default();
        let Some(second) = parts.try_next().await? else {
            let whole = self.throttle(name, first).await;
            return match self.put_whole(name, whole.clone()).await {
                Err(error) if self.enables_checksums(&error) => self.put_whole(name, whole).await,
                result => result,
            };
        };
        let mut upload = self.begin_upload(name).await?;
        let parts = stream::iter([Ok(first), Ok(second)]).chain(parts);
        let parts = parts.and_then(|part| async { Ok(self.throttle(name, part).await) });
        let result = self.put_parts(name, &mut *upload, parts.boxed()).await;
        if let Err(error) = &result {
            self.enables_checksums(error);
            // If this fails too, the bucket's lifecycle rule removes the parts.
            let _ = self.abort_upload(name, &mut *upload).await;
        }
        result
    }

    fn list(&self, directory: &str) -> BoxStream<'_, Result<Listed>> {
        self.list_from(directory, "")
    }

    fn list_from(&self, directory: &str, start: &str) -> BoxStream<'_, Result<Listed>> {
        let request = match self.request(Operation::List, directory) {
            Ok(request) => request,
            Err(error) => return stream::iter([Err(error)]).boxed(),
        };
        let (client, path) = (&self.backend.client, &request.path);
        let objects = match start.strip_prefix(directory) {
            Some(rest) if !rest.is_empty() => match Path::parse(format!("{path}{rest}")) {
                Ok(offset) => client.list_with_offset(Some(path), &offset),
                Err(_) => client.list(Some(path)),
            },
            _ => client.list(Some(path)),
        };
        let listed = |object: object_store::ObjectMeta| {
            let name = object.location.as_ref();
            let name = name.strip_prefix(self.prefix.as_ref()).unwrap_or(name);
            Listed {
                name: name.trim_start_matches('/').to_owned(),
                len: object.size,
                written_ms: object.last_modified.timestamp_millis(),
            }
        };
        request.stream(objects).map_ok(listed).boxed()
    }

    async fn directories(&self, directory: &str) -> Result<Vec<String>> {
        let request = self.request(Operation::List, directory)?;
        let listing = (self.backend.client).list_with_delimiter(Some(&request.path));
        let directories = request.wait(listing).await?.common_prefixes;
        let names = directories.iter().filter_map(Path::filename);
        Ok(names.map(str::to_owned).collect())
    }

    async fn delete(&self, names: Vec<String>) -> Result<()> {
        let Some(first) = names.first() else {
            return Ok(());
        };
        let request = self.request(Operation::Delete, first)?;
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let mut results = (self.backend.client).delete_stream(stream::iter(paths).boxed());
        let mut failed = None;
        loop {
            let next = async {
                match results.next().await {
                    Some(Err(object_store::Error::NotFound { .. })) => Ok(true),
                    next => next.transpose().map(|deleted| deleted.is_some()),
                }
            };
            match request.attempt(next).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(Failure::Timeout) => return Err(request.error(Failure::Timeout)),
                Err(failure) => failed = failed.or(Some(failure)),
            }
        }
        failed.map_or(Ok(()), |failure| Err(request.error(failure)))
    }
}
