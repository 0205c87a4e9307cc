//! One request to a real store: its timeout, its statistics and the meaning of its failure.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use timberline_runtime::sync::Mutex;
use tokio::time::Instant;

use crate::error::{Error, Result};

/// Longest description of a store's error, in characters. Errors include the response body.
const CAUSE_LEN_MAX: usize = 600;
/// While a store hangs, it gets one request in this interval.
const TRIAL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a rejected write shows that the store is full.
const FULL_AGE_MAX: Duration = Duration::from_mins(2);

/// Error codes that mean that the whole bucket or container is missing.
const NO_BUCKET: [&str; 2] = ["NoSuchBucket", "ContainerNotFound"];
/// Error codes for an object that a lifecycle rule has moved to offline storage.
const ARCHIVED: [&str; 2] = ["InvalidObjectState", "BlobArchived"];
/// Parts of the errors with which stores and file systems report that they are full, in lower case.
const FULL: [&str; 5] = [
    "quota",
    "storagefull",
    "insufficient storage",
    "insufficientcapacity",
    "no space left",
];
/// Parts of the errors for a missing permission, whose text may have any name of a bucket or user.
const UNAUTHORIZED: [&str; 3] = ["accessdenied", "not authorized", "permission"];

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

/// What a store's requests have shown.
#[derive(Debug, Default)]
pub struct ServiceStats {
    requests: [AtomicU64; 4],
    errors: [AtomicU64; 4],
    pub(super) downloaded: AtomicU64,
    uploaded: AtomicU64,
    condition: Mutex<Condition>,
}

#[derive(Debug, Default)]
struct Condition {
    last_response: Option<Instant>,
    /// Set while the store hangs: the earliest time of the next request.
    next_trial: Option<Instant>,
    /// The time and the size of the last write that was rejected for lack of space.
    rejected: Option<(Instant, u64)>,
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

    /// Whether the store recently rejected a write for lack of space, and has not accepted one of
    /// that size since.
    pub fn is_full(&self) -> bool {
        let rejected = self.condition.lock().rejected;
        rejected.is_some_and(|(at, _)| at.elapsed() < FULL_AGE_MAX)
    }
}

/// Why a request failed.
pub(super) enum Failure {
    /// The store reports that the object cannot be read, with the reason as a predicate.
    Lost(&'static str),
    /// The credentials lack a permission.
    Denied(String),
    /// The store did not respond.
    Timeout,
    /// Any other error.
    Other(String),
}

/// One request.
#[derive(Clone)]
pub(super) struct Request {
    pub(super) operation: Operation,
    pub(super) path: Path,
    pub(super) timeout: Duration,
    /// The environment variable that selects a proxy for the request.
    pub(super) proxy: Option<&'static str>,
    pub(super) stats: Arc<ServiceStats>,
}

impl Request {
    /// Counts the request. While the store hangs, most requests fail here instead of waiting.
    pub(super) fn admit(self) -> Result<Request> {
        self.stats.requests[self.operation as usize].fetch_add(1, Ordering::Relaxed);
        let now = Instant::now();
        match &mut self.stats.condition.lock().next_trial {
            Some(next) if now < *next => return Err(self.error(Failure::Timeout)),
            Some(next) => *next = now + TRIAL_INTERVAL,
            None => {}
        }
        Ok(self)
    }

    /// Waits for a response, or for the next piece of one.
    pub(super) async fn attempt<T>(
        &self,
        response: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Failure> {
        let began = Instant::now();
        let response = tokio::time::timeout(self.timeout, response).await;
        let mut condition = self.stats.condition.lock();
        let Ok(response) = response else {
            // One slow object does not make the store hang.
            if condition.last_response.is_none_or(|at| at <= began) {
                condition.next_trial.get_or_insert(began);
            }
            return Err(Failure::Timeout);
        };
        (condition.last_response, condition.next_trial) = (Some(Instant::now()), None);
        drop(condition);
        response.map_err(|error| self.classify(&error))
    }

    /// Like [`Request::attempt`], for callers that do not examine the failure.
    pub(super) async fn wait<T>(
        &self,
        response: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T> {
        (self.attempt(response).await).map_err(|failure| self.error(failure))
    }

    /// Waits for the response to a write of `len` bytes.
    pub(super) async fn write<T>(
        &self,
        len: u64,
        response: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T> {
        let result = self.attempt(response).await;
        let rejected = &mut self.stats.condition.lock().rejected;
        match &result {
            Ok(_) => {
                self.stats.uploaded.fetch_add(len, Ordering::Relaxed);
                rejected.take_if(|(_, rejected_len)| len >= *rejected_len && len > 0);
            }
            Err(Failure::Denied(cause) | Failure::Other(cause)) if means_full(cause) => {
                *rejected = Some((Instant::now(), len));
            }
            Err(_) => {}
        }
        result.map_err(|failure| self.error(failure))
    }

    /// Applies the timeout to each item of a response.
    pub(super) fn stream<T: Send + 'static>(
        self,
        items: BoxStream<'static, object_store::Result<T>>,
    ) -> BoxStream<'static, Result<T>> {
        stream::try_unfold((self, items), |(request, mut items)| async move {
            let item = request.wait(items.try_next()).await?;
            Ok(item.map(|item| (item, (request, items))))
        })
        .boxed()
    }

    fn classify(&self, error: &object_store::Error) -> Failure {
        let cause = describe(error);
        let has = |codes: [&str; 2]| codes.iter().any(|code| cause.contains(code));
        let is_read = self.operation == Operation::Get;
        match error {
            // A missing bucket has the same status as a missing object.
            _ if has(NO_BUCKET) => {
                Failure::Other("the bucket or container does not exist".to_owned())
            }
            _ if self.operation == Operation::Delete && cause.contains("NotImplemented") => {
                Failure::Other(format!("{cause}; try tier.bulk_delete = false"))
            }
            _ if is_read && has(ARCHIVED) => Failure::Lost("is archived"),
            object_store::Error::NotFound { .. } if is_read => Failure::Lost("is missing"),
            object_store::Error::PermissionDenied { .. } => Failure::Denied(cause),
            _ => Failure::Other(cause),
        }
    }

    /// Counts a failure, and describes it.
    pub(super) fn error(&self, failure: Failure) -> Error {
        let (operation, path) = (self.operation.name(), &self.path);
        let cause = match failure {
            Failure::Lost(what) => return Error::BadObject(format!("{path} {what}").into()),
            Failure::Timeout => format!("no response within {:?} (tier.timeout)", self.timeout),
            Failure::Denied(cause) | Failure::Other(cause) => cause,
        };
        self.stats.errors[self.operation as usize].fetch_add(1, Ordering::Relaxed);
        let proxy = self.proxy.map(|name| format!(" ({name} is set)"));
        let proxy = proxy.unwrap_or_default();
        Error::Unavailable(format!("cannot {operation} {path}: {cause}{proxy}"))
    }
}

fn means_full(cause: &str) -> bool {
    let cause = cause.to_lowercase();
    // Google also calls its limits on the request rate quotas.
    let mut words = cause.split(|c: char| !c.is_alphabetic());
    let is_rate = words.any(|word| word == "rate" || word.starts_with("ratelimit"));
    let has_any = |parts: &[&str]| parts.iter().any(|part| cause.contains(part));
    has_any(&FULL) && !is_rate && !has_any(&UNAUTHORIZED)
}

/// Describes an error's root cause on one line. Of an error document only the code and the first
/// line of the message are kept, because the rest may repeat the key and the signed request.
fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let root = std::iter::successors(error.source(), |error| error.source()).last();
    let text = root.unwrap_or(error).to_string();
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        rest.split_once('<')?.0.lines().next()
    };
    let text = match (element("Code"), element("Message")) {
        (Some(code), Some(message)) => format!("{code}: {message}"),
        _ => text,
    };
    // A URL's query may have the signature of an Azure SAS token.
    let text = text.split("sig=").next().unwrap_or_default();
    let printable = |c: char| if c.is_control() { ' ' } else { c };
    text.chars().take(CAUSE_LEN_MAX).map(printable).collect()
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn request(operation: Operation) -> Request {
        Request {
            operation,
            path: Path::from("x"),
            timeout: Duration::from_secs(30),
            proxy: None,
            stats: Arc::default(),
        }
    }

    async fn failing(text: &'static str) -> object_store::Result<()> {
        Err(object_store::Error::Generic {
            store: "test",
            source: text.into(),
        })
    }

    #[test]
    fn only_the_code_and_message_of_an_error_document_are_shown() {
        let error = std::io::Error::other(
            "status 403: <Error><Code>SignatureDoesNotMatch</Code>\n<Message>Check your key.\nRequestId:1</Message><CanonicalRequest>x-amz-security-token:abc</CanonicalRequest></Error>",
        );
        assert_eq!(describe(&error), "SignatureDoesNotMatch: Check your key.");
        let error = std::io::Error::other("GET http://host/x?sv=1&sig=secret failed");
        assert_eq!(describe(&error), "GET http://host/x?sv=1&");
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_hangs_gets_only_trial_requests_until_it_responds() {
        let request = request(Operation::Get);
        let admitted = || (0..9).filter(|_| request.clone().admit().is_ok()).count();
        let answered = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            request.wait(ready(Ok(()))).await
        };
        let (slow, _) = tokio::join!(request.wait::<()>(pending()), answered);
        assert!(slow.is_err());
        assert_eq!(admitted(), 9);
        request.wait::<()>(pending()).await.unwrap_err();
        assert_eq!(admitted(), 1);
        tokio::time::sleep(TRIAL_INTERVAL).await;
        assert_eq!(admitted(), 1);
        request.wait(ready(Ok(()))).await.unwrap();
        assert_eq!(admitted(), 9);
    }

    #[tokio::test]
    async fn a_store_is_full_until_it_accepts_as_much_as_it_rejected() {
        let request = request(Operation::Put);
        for (error, is_full) in [
            ("AccessDenied: Access Denied", false),
            (
                "AccessDenied: not allowed on arn:aws:s3:::quotations/x",
                false,
            ),
            ("The project exceeded its rate quota", false),
            ("QuotaExceeded: The bucket corporate is full.", true),
            ("No space left on device (os error 28)", true),
            ("XMinioStorageFull: no free space", true),
        ] {
            request.write(100, failing(error)).await.unwrap_err();
            request.write(99, ready(Ok(()))).await.unwrap();
            assert_eq!(request.stats.is_full(), is_full, "{error}");
            request.write(100, ready(Ok(()))).await.unwrap();
            assert!(!request.stats.is_full());
        }
    }

    #[tokio::test]
    async fn an_archived_object_is_damage_but_a_missing_bucket_is_not() {
        let request = request(Operation::Get);
        let archived = request.wait(failing("InvalidObjectState")).await;
        assert!(matches!(archived, Err(Error::BadObject(_))));
        let missing = request.wait(failing("ContainerNotFound")).await;
        assert!(matches!(missing, Err(Error::Unavailable(_))));
    }
}
