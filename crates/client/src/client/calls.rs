//! Unary calls that any broker can serve, with retries and failover.

use std::future::Future;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use timberline_proto::error::Reason;

use super::{Client, QUICK_CALL_TIMEOUT, leader_hint, timed_out};
use crate::backoff::Backoff;
use crate::connection::Connection;
use crate::error::{Error, Result};

/// How long brokers must report a previously seen topic as unknown before it counts as deleted.
const NOT_FOUND_PERIOD: Duration = Duration::from_secs(5);
/// How many `UNKNOWN_TOPIC` responses are needed before a topic counts as deleted. Each retry goes
/// to another broker if possible, because any broker may be lagging.
const NOT_FOUND_COUNT_MIN: u32 = 3;

/// A call's name and retry policy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call<'a> {
    name: &'static str,
    /// Whether the call is cheap and fails over after a short timeout.
    is_quick: bool,
    topic: Option<&'a str>,
}

impl<'a> Call<'a> {
    /// A call that may take the full request timeout.
    pub(crate) fn long(name: &'static str) -> Call<'a> {
        Call {
            name,
            is_quick: false,
            topic: None,
        }
    }

    /// A cheap call with a short initial timeout.
    pub(crate) fn quick(name: &'static str) -> Call<'a> {
        Call {
            is_quick: true,
            ..Call::long(name)
        }
    }

    /// Sets the call's topic. If the client has seen the topic, a single `UNKNOWN_TOPIC` error is
    /// not trusted.
    pub(crate) fn for_topic(self, topic: &'a str) -> Call<'a> {
        Call {
            topic: Some(topic),
            ..self
        }
    }
}

/// The result of one attempt. The caller stores the response.
type AttemptResult = std::result::Result<(), tonic::Status>;
type Attempt<'a> = dyn Fn(Connection) -> BoxFuture<'a, AttemptResult> + Sync + 'a;

/// Tracks how often and for how long brokers have reported a topic as unknown.
#[derive(Debug, Default)]
struct NotFoundReports {
    count: u32,
    since: Option<Instant>,
}

impl NotFoundReports {
    /// Records that a broker reported the topic as unknown. Returns true once the topic counts as
    /// deleted.
    fn add(&mut self) -> bool {
        self.count += 1;
        let since = *self.since.get_or_insert_with(Instant::now);
        self.count >= NOT_FOUND_COUNT_MIN && since.elapsed() >= NOT_FOUND_PERIOD
    }
}

impl Client {
    /// Calls any available broker, retrying until the request timeout.
    pub(crate) async fn call<T, F>(
        &self,
        name: &'static str,
        make: impl Fn(Connection) -> F + Sync,
    ) -> Result<T>
    where
        T: Send,
        F: Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>> + Send,
    {
        // The keepalive distinguishes a slow call from a hung broker.
        self.make_call(Call::long(name), make).await
    }

    /// Like [`call`](Self::call), for cheap requests: fails over after a short timeout.
    pub(crate) async fn quick_call<T, F>(
        &self,
        name: &'static str,
        make: impl Fn(Connection) -> F + Sync,
    ) -> Result<T>
    where
        T: Send,
        F: Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>> + Send,
    {
        self.make_call(Call::quick(name), make).await
    }

    /// Makes a call with the given retry policy.
    pub(crate) async fn make_call<T, F>(
        &self,
        call: Call<'_>,
        make: impl Fn(Connection) -> F + Sync,
    ) -> Result<T>
    where
        T: Send,
        F: Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>> + Send,
    {
        let response = Mutex::new(None);
        let attempt = |connection: Connection| -> BoxFuture<'_, AttemptResult> {
            let used = make(connection);
            Box::pin(async {
                let received = used.await?;
                *response.lock() = Some(received.into_inner());
                Ok(())
            })
        };
        self.retry(call, &attempt).await?;
        response.into_inner().ok_or_else(|| Error::Protocol {
            message: format!("{} returned no response", call.name),
        })
    }

    /// The non-generic retry loop shared by all calls.
    fn retry<'a>(&'a self, call: Call<'a>, attempt: &'a Attempt<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.retry_unboxed(call, attempt))
    }

    async fn retry_unboxed(&self, call: Call<'_>, attempt: &Attempt<'_>) -> Result<()> {
        let options = self.options();
        let deadline = Instant::now() + options.request_timeout;
        let mut timeout = match call.is_quick {
            true => QUICK_CALL_TIMEOUT,
            false => options.request_timeout,
        };
        let mut backoff = Backoff::new(options.retry_backoff, options.retry_backoff_max);
        // Try each other broker once before backing off.
        let mut others = self.addresses().len() - 1;
        // The broker named by the last leader hint.
        let mut hinted_leader: Option<String> = None;
        let mut denials = NotFoundReports::default();
        // The last broker error, which is more informative than a timeout.
        let mut last_rejection: Option<String> = None;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let connection = async {
                match hinted_leader.take() {
                    Some(address) => self.leader(&address).await,
                    None => self.control().await,
                }
            };
            let (error, used) = match tokio::time::timeout(left.min(timeout), connection).await {
                Ok(Ok(connection)) => {
                    let left = deadline.saturating_duration_since(Instant::now());
                    let response = attempt(connection.clone());
                    let error = match tokio::time::timeout(left.min(timeout), response).await {
                        Ok(Ok(())) => return Ok(()),
                        Ok(Err(status)) => Error::from_status(connection.address(), &status),
                        Err(_) => timed_out(call.name, left.min(timeout)),
                    };
                    (error, Some(connection))
                }
                Ok(Err(error)) => (error, None),
                Err(_) => (timed_out(call.name, left.min(timeout)), None),
            };
            let should_retry =
                error.is_retriable() || self.needs_confirmation(call, &error, &mut denials);
            // Another broker may be reachable or have newer metadata.
            if let Some(connection) = used.filter(|_| should_retry) {
                self.discard_connection(&connection).await;
            }
            if Instant::now() >= deadline {
                return Err(match error {
                    Error::Timeout { .. } => {
                        let cause =
                            last_rejection.map_or_else(String::new, |cause| format!(" ({cause})"));
                        timed_out(&format!("{}{cause}", call.name), options.request_timeout)
                    }
                    error => error,
                });
            }
            if let Error::Api(api) = &error {
                last_rejection = Some(api.message.clone());
            }
            if matches!(error, Error::Timeout { .. }) {
                timeout = timeout.saturating_mul(2);
            }
            let (hint, min_delay) = match &error {
                Error::Api(api) => (leader_hint(api), api.retry_after.unwrap_or_default()),
                _ => (None, Duration::ZERO),
            };
            let wait = match hint.is_none() && others > 0 {
                true => {
                    others -= 1;
                    Duration::ZERO
                }
                false => min_delay.max(backoff.next_delay()),
            };
            hinted_leader = hint.map(|hint| hint.address);
            if !should_retry || Instant::now() + wait >= deadline {
                return Err(error);
            }
            tokio::time::sleep(wait).await;
        }
    }

    /// Whether an unknown-topic or unknown-partition error may come from a lagging broker and
    /// should be checked with other brokers.
    fn needs_confirmation(
        &self,
        call: Call<'_>,
        error: &Error,
        denials: &mut NotFoundReports,
    ) -> bool {
        let Some(topic) = call.topic else {
            return false;
        };
        match error.reason() {
            Some(Reason::UnknownTopic) => {}
            Some(Reason::UnknownPartition) => {
                denials.add();
                return (denials.count as usize) < self.addresses().len();
            }
            _ => return false,
        }
        let cache = &self.inner.cache;
        if cache.has_seen(topic) && !denials.add() {
            return true;
        }
        cache.evict(topic);
        false
    }
}
