//! A real store, accessed through `object_store`, with timeouts, an upload rate and statistics.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{GetOptions, GetResultPayload, MultipartUpload, ObjectStore, ObjectStoreExt};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::store::{Listed, Store};

/// Parts of one object that are sent at the same time.
const PARTS_IN_FLIGHT: usize = 2;
/// Bytes per read from a file.
const FILE_READ_BYTES: usize = 1 << 20;
/// Longest description of a store's error, in characters. S3 errors include the response body.
const CAUSE_LEN_MAX: usize = 600;

/// A type of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// Reads an object.
    Get,
    /// Writes an object or one of its parts.
    Put,
    /// Lists a directory.
    List,
    /// Deletes a set of objects.
    Delete,
}

impl Operation {
    /// All types of request.
    pub const ALL: [Operation; 4] = [Self::Get, Self::Put, Self::List, Self::Delete];

    /// The name in metrics and messages.
    pub fn name(self) -> &'static str {
        ["get", "put", "list", "delete"][self as usize]
    }
}

/// Counters of a store's requests.
#[derive(Debug, Default)]
pub struct ServiceStats {
    requests: [AtomicU64; 4],
    errors: [AtomicU64; 4],
    uploaded: AtomicU64,
    downloaded: AtomicU64,
}

impl ServiceStats {
    /// The number of requests, and how many of them failed.
    pub fn requests(&self, operation: Operation) -> (u64, u64) {
        let of = |counters: &[AtomicU64; 4]| counters[operation as usize].load(Ordering::Relaxed);
        (of(&self.requests), of(&self.errors))
    }

    /// Bytes written to the store.
    pub fn uploaded_bytes(&self) -> u64 {
        self.uploaded.load(Ordering::Relaxed)
    }

    /// Bytes read from the store.
    pub fn downloaded_bytes(&self) -> u64 {
        self.downloaded.load(Ordering::Relaxed)
    }
}

/// A connection to S3, HDFS or a directory.
pub struct Service {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    timeout: Duration,
    /// Bytes per second.
    upload_rate: Option<u64>,
    next_upload_at: Mutex<Instant>,
    stats: Arc<ServiceStats>,
}

/// One request, for its timeout, statistics and error message.
#[derive(Clone)]
struct Request {
    operation: Operation,
    path: Path,
    timeout: Duration,
    stats: Arc<ServiceStats>,
}

impl Request {
    /// Waits for a response, or for the next piece of one.
    async fn wait<T>(&self, response: impl Future<Output = object_store::Result<T>>) -> Result<T> {
        let cause = match tokio::time::timeout(self.timeout, response).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => {
                let cause = describe(&error);
                // S3 uses one status for a missing object and a missing bucket.
                if cause.contains("NoSuchBucket") {
                    "the bucket does not exist".to_owned()
                } else if self.operation == Operation::Get
                    && matches!(error, object_store::Error::NotFound { .. })
                {
                    return Err(Error::BadObject(format!("{} is missing", self.path)));
                } else {
                    cause
                }
            }
            Err(_) => format!("no response within {:?} (tier.timeout)", self.timeout),
        };
        self.stats.errors[self.operation as usize].fetch_add(1, Ordering::Relaxed);
        let (operation, path) = (self.operation.name(), &self.path);
        Err(Error::Unavailable(format!(
            "cannot {operation} {path}: {cause}"
        )))
    }

    /// Applies the timeout to each item of a response.
    fn stream<T: Send + 'static>(
        self,
        items: BoxStream<'static, object_store::Result<T>>,
    ) -> BoxStream<'static, Result<T>> {
        stream::try_unfold((self, items), |(request, mut items)| async move {
            let item = request.wait(items.try_next()).await?;
            Ok(item.map(|item| (item, (request, items))))
        })
        .boxed()
    }
}

/// Describes an error's root cause on one line. Of an S3 error document only the code and the
/// message are kept, because the rest may repeat the access key and the signed request.
fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let root = std::iter::successors(error.source(), |error| error.source()).last();
    let text = root.unwrap_or(error).to_string();
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        Some(rest.split_once('<')?.0)
    };
    let text = match (element("Code"), element("Message")) {
        (Some(code), Some(message)) => format!("{code}: {message}"),
        _ => text,
    };
    let printable = |c: char| if c.is_control() { ' ' } else { c };
    text.chars().take(CAUSE_LEN_MAX).map(printable).collect()
}

impl Service {
    pub(crate) fn new(
        store: Arc<dyn ObjectStore>,
        prefix: Path,
        timeout: Duration,
        upload_rate: Option<u64>,
    ) -> Service {
        Service {
            store,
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
        let name = Path::from(name);
        self.prefix.parts().chain(name.parts()).collect()
    }

    fn request(&self, operation: Operation, name: &str) -> Request {
        self.stats.requests[operation as usize].fetch_add(1, Ordering::Relaxed);
        Request {
            operation,
            path: self.path(name),
            timeout: self.timeout,
            stats: Arc::clone(&self.stats),
        }
    }

    /// Waits until the upload rate allows a part to be sent.
    async fn throttle(&self, part: Bytes) -> Bytes {
        if let Some(rate) = self.upload_rate {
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

    async fn put_parts(
        &self,
        name: &str,
        upload: &mut dyn MultipartUpload,
        parts: BoxStream<'_, Result<Bytes>>,
    ) -> Result<()> {
        let sends = parts.map_ok(|part| {
            let (request, len) = (self.request(Operation::Put, name), part.len() as u64);
            let sent = upload.put_part(part.into());
            async move {
                request.wait(sent).await?;
                request.stats.uploaded.fetch_add(len, Ordering::Relaxed);
                Ok(())
            }
        });
        let sends = sends.try_buffer_unordered(PARTS_IN_FLIGHT);
        sends.try_collect::<()>().await?;
        let request = self.request(Operation::Put, name);
        request.wait(upload.complete()).await.map(drop)
    }

    /// Stores reject a range past the end of an object with errors that cannot be told from others.
    async fn is_shorter(&self, name: &str, len: u64) -> bool {
        let head = tokio::time::timeout(self.timeout / 4, self.store.head(&self.path(name))).await;
        head.is_ok_and(|head| head.is_ok_and(|object| object.size < len))
    }
}

#[async_trait]
impl Store for Service {
    async fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<BoxStream<'static, Result<Bytes>>> {
        let request = self.request(Operation::Get, name);
        let end = range.as_ref().map(|range| range.end);
        let options = GetOptions::default().with_range(range);
        let response = request.wait(self.store.get_opts(&request.path, options));
        let response = match (response.await, end) {
            (Err(Error::Unavailable(_)), Some(end)) if self.is_shorter(name, end).await => {
                return Err(Error::BadObject(format!("{} is truncated", request.path)));
            }
            (response, _) => response?,
        };
        let chunks = match response.payload {
            GetResultPayload::Stream(chunks) => chunks,
            GetResultPayload::File(file, _) => read_file(file, response.range),
        };
        let stats = Arc::clone(&self.stats);
        let count = move |chunk: &Bytes| {
            (stats.downloaded).fetch_add(chunk.len() as u64, Ordering::Relaxed);
        };
        Ok(request.stream(chunks).inspect_ok(count).boxed())
    }

    async fn put(&self, name: &str, mut parts: BoxStream<'_, Result<Bytes>>) -> Result<()> {
        let first = parts.try_next().await?.unwrap_or_default();
        let Some(second) = parts.try_next().await? else {
            let (len, whole) = (first.len() as u64, first);
            // Manifests and claims are small, and must not wait for the segments of other partitions.
            let whole = match name.ends_with(".seg") {
                true => self.throttle(whole).await,
                false => whole,
            };
            let request = self.request(Operation::Put, name);
            request
                .wait(self.store.put(&request.path, whole.into()))
                .await?;
            self.stats.uploaded.fetch_add(len, Ordering::Relaxed);
            return Ok(());
        };
        let request = self.request(Operation::Put, name);
        let mut upload = request
            .wait(self.store.put_multipart(&request.path))
            .await?;
        let parts = stream::iter([Ok(first), Ok(second)]).chain(parts);
        let parts = parts.and_then(|part| async { Ok(self.throttle(part).await) });
        let result = self.put_parts(name, &mut *upload, parts.boxed()).await;
        if result.is_err() {
            // If this fails too, the bucket's lifecycle rule removes the parts.
            let _ = self
                .request(Operation::Delete, name)
                .wait(upload.abort())
                .await;
        }
        result
    }

    fn list(&self, directory: &str) -> BoxStream<'_, Result<Listed>> {
        let request = self.request(Operation::List, directory);
        let objects = self.store.list(Some(&request.path));
        let listed = |object: object_store::ObjectMeta| {
            let name = object.location.as_ref();
            let name = name.strip_prefix(self.prefix.as_ref()).unwrap_or(name);
            Listed {
                name: name.trim_start_matches('/').to_owned(),
                len: object.size,
            }
        };
        request.stream(objects).map_ok(listed).boxed()
    }

    async fn directories(&self, directory: &str) -> Result<Vec<String>> {
        let request = self.request(Operation::List, directory);
        let listing = self.store.list_with_delimiter(Some(&request.path));
        let directories = request.wait(listing).await?.common_prefixes;
        let names = directories.iter().filter_map(Path::filename);
        Ok(names.map(str::to_owned).collect())
    }

    async fn delete(&self, names: Vec<String>) -> Result<()> {
        let Some(first) = names.first() else {
            return Ok(());
        };
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let results = self.store.delete_stream(stream::iter(paths).boxed());
        let results = results.map(|result| match result {
            Ok(_) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
        });
        let request = self.request(Operation::Delete, first);
        request.stream(results.boxed()).try_collect().await
    }
}

/// Reads a range of a file. `object_store` would use one blocking task for every 8 KiB.
fn read_file(
    file: std::fs::File,
    range: Range<u64>,
) -> BoxStream<'static, object_store::Result<Bytes>> {
    use std::os::unix::fs::FileExt;
    let (file, end) = (Arc::new(file), range.end);
    let read = move |at: u64| {
        let file = Arc::clone(&file);
        let read = tokio::task::spawn_blocking(move || {
            let mut bytes = vec![0; FILE_READ_BYTES.min((end - at) as usize)];
            file.read_exact_at(&mut bytes, at).map(|()| bytes.into())
        });
        async {
            read.await?.map_err(|error| object_store::Error::Generic {
                store: "directory",
                source: error.into(),
            })
        }
    };
    let starts = stream::iter(range.step_by(FILE_READ_BYTES));
    starts.then(read).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_code_and_message_of_an_s3_error_are_shown() {
        let error = std::io::Error::other(
            "status 403: <Error><Code>SignatureDoesNotMatch</Code>\n<Message>Check your key.</Message><CanonicalRequest>x-amz-security-token:abc</CanonicalRequest></Error>",
        );
        assert_eq!(describe(&error), "SignatureDoesNotMatch: Check your key.");
    }
}
