//! The cluster handle: metadata lookups and connections for unary calls.

mod calls;
mod offsets;

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;

use crate::backoff::Backoff;
use crate::connection::Connection;
use crate::consumer::observer::Observers;
use crate::error::{Error, Result, TransportCause};
use crate::ids::{by_name, unknown_partition};
use crate::metadata::{MetadataCache, TopicView};
use crate::options::{ClientOptions, Isolation};
use crate::v1::{ClusterInfo, TopicInfo};

pub(crate) use calls::Call;
pub(crate) use offsets::OffsetLookup;

/// A handle to a cluster. Clones share all state.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
    /// Decides whether the end of a partition is its high watermark or its last stable offset.
    isolation: Isolation,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("bootstrap", &self.options().bootstrap)
            .field("client_id", &self.options().client_id)
            .field("login", &self.options().login)
            .finish_non_exhaustive()
    }
}

struct Inner {
    options: ClientOptions,
    cache: Arc<MetadataCache>,
    /// The connection for unary calls. The lock is held while connecting, so that callers share one
    /// connection.
    control: tokio::sync::Mutex<Option<Connection>>,
    /// Connections for requests that must go to a specific broker.
    leaders: tokio::sync::Mutex<HashMap<String, Connection>>,
    /// Which address to try next.
    next: AtomicUsize,
    /// The time of the last failure of each address.
    failed: parking_lot::Mutex<HashMap<String, Instant>>,
}

/// Timeout for a cheap request before trying another broker. Doubles on each retry, because all
/// brokers may be slow.
const QUICK_CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Total timeout for a request that only one specific live broker can serve.
const LIVE_BROKER_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before also trying the next address while a connection attempt is pending.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(300);
/// How long an address stays at the end of the connection order after a failure.
const FAILED_ADDRESS_PENALTY: Duration = Duration::from_secs(5);
/// The maps of addresses and connections are cleared when they reach this size.
const ADDRESSES_MAX: usize = 1024;

impl Client {
    /// Connects to a bootstrap broker and fetches the broker list. Each address is tried once,
    /// unless [`connect_patience`](ClientOptions#structfield.connect_patience) is set.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// [`Error::InvalidOption`], [`Error::Transport`], [`Error::Timeout`].
    pub async fn connect(options: ClientOptions) -> Result<Client> {
        options.check()?;
        let cache = Arc::new(MetadataCache::new(options.rack.clone()));
        let client = Client::unconnected(options, cache);
        let options = client.options();
        let deadline = Instant::now() + options.connect_patience;
        let mut backoff = Backoff::new(options.retry_backoff, options.retry_backoff_max);
        loop {
            let error = match client.try_bootstrap_brokers().await {
                Ok(()) => return Ok(client),
                Err(error) => error,
            };
            let pause = backoff.next_delay();
            // Retrying cannot fix a wrong listener or a TLS failure.
            let is_misconfigured = matches!(
                &error,
                Error::Transport { causes, .. } if !causes.contains(&TransportCause::Unreachable)
            );
            let is_unclustered =
                !options.awaits_cluster && error.reason() == Some(Reason::NoCluster);
            if !error.is_retriable()
                || is_misconfigured
                || is_unclustered
                || Instant::now() + pause >= deadline
            {
                return Err(error);
            }
            tokio::time::sleep(pause).await;
        }
    }

    fn unconnected(options: ClientOptions, cache: Arc<MetadataCache>) -> Client {
        Client {
            isolation: Isolation::ReadUncommitted,
            inner: Arc::new(Inner {
                cache,
                options,
                control: tokio::sync::Mutex::new(None),
                leaders: tokio::sync::Mutex::default(),
                next: AtomicUsize::new(0),
                failed: parking_lot::Mutex::default(),
            }),
        }
    }

    /// A handle for another runtime. A connection is served by the runtime that has opened it.
    pub(crate) fn with_own_connections(&self) -> Client {
        Client::unconnected(self.options().clone(), Arc::clone(&self.inner.cache))
    }

    /// Requests the broker list from each bootstrap broker until one responds.
    async fn try_bootstrap_brokers(&self) -> Result<()> {
        let mut left = self.options().bootstrap.len();
        loop {
            left -= 1;
            let connection = self.control().await?;
            // The last broker gets the full request timeout.
            let timeout = match left {
                0 => self.options().request_timeout,
                _ => QUICK_CALL_TIMEOUT.min(self.options().request_timeout),
            };
            match self.fetch_brokers(&connection, timeout).await {
                Ok(()) => return Ok(()),
                Err(error) if left == 0 || !error.is_retriable() => return Err(error),
                Err(_) => self.discard_connection(&connection).await,
            }
        }
    }

    pub(crate) fn with_isolation(&self, isolation: Isolation) -> Client {
        Client {
            isolation,
            ..self.clone()
        }
    }

    /// Returns a topic's metadata, from the cache if it is fresh.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`; [`Error::Transport`] and [`Error::Timeout`] after retries.
    pub async fn metadata(&self, topic: &str) -> Result<TopicInfo> {
        Ok(self.topic(topic).await?.info.clone())
    }

    /// Like [`Client::metadata`], but always asks a broker.
    ///
    /// # Errors
    /// As for [`Client::metadata`].
    pub async fn refresh_metadata(&self, topic: &str) -> Result<TopicInfo> {
        Ok(self.fetch_topic(topic).await?.info.clone())
    }

    /// Fetches the current broker list.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Transport`] and [`Error::Timeout`] after retries.
    pub async fn cluster(&self) -> Result<ClusterInfo> {
        let request = v1::GetMetadataRequest {
            no_topics: true,
            ..Default::default()
        };
        let response = self
            .quick_call("GetMetadata", |connection| {
                let request = request.clone();
                async move { connection.metadata().get_metadata(request).await }
            })
            .await?;
        let cluster = response.cluster.clone().unwrap_or_default();
        self.inner.cache.update(response);
        Ok(cluster)
    }

    pub(crate) fn options(&self) -> &ClientOptions {
        &self.inner.options
    }

    /// Adds the client's metrics to a consumer's own observer.
    pub(crate) fn observers(&self, own: &Observers, group: &str) -> Observers {
        let metrics = self.options().metrics.as_ref();
        let metrics = metrics.map(|metrics| metrics.consumer(group));
        Observers(own.0.iter().cloned().chain(metrics).collect())
    }

    /// Marks the topic's cached metadata as possibly stale.
    pub(crate) fn invalidate_topic(&self, name: &str) {
        self.inner.cache.invalidate(name);
    }

    /// See [`MetadataCache::stamp_ms`].
    pub(crate) fn stamp_ms(&self, own_ms: i64) -> i64 {
        self.inner.cache.stamp_ms(own_ms)
    }

    /// Removes a deleted topic from the cache.
    pub(crate) fn evict_topic(&self, name: &str) {
        self.inner.cache.evict(name);
    }

    /// Records a change to the topic, so that older metadata from lagging brokers is rejected.
    pub(crate) fn expect_topic(&self, info: &TopicInfo) {
        self.inner.cache.expect(info);
    }

    /// Whether the topic's cached metadata is missing or older than `age`.
    pub(crate) fn is_stale(&self, name: &str, age: Duration) -> bool {
        self.inner.cache.topic(name, age).is_none()
    }

    /// Returns the cached metadata if it is fresh.
    pub(crate) fn cached_topic(&self, name: &str) -> Option<Arc<TopicView>> {
        self.inner
            .cache
            .topic(name, self.options().metadata_max_age)
    }

    /// Returns the topic's metadata, fetching it if necessary.
    pub(crate) async fn topic(&self, name: &str) -> Result<Arc<TopicView>> {
        match self
            .inner
            .cache
            .topic(name, self.options().metadata_max_age)
        {
            Some(view) => Ok(view),
            None => self.fetch_topic(name).await,
        }
    }

    /// Fetches the topic's metadata. `UNKNOWN_TOPIC` is definitive.
    pub(crate) async fn fetch_topic(&self, name: &str) -> Result<Arc<TopicView>> {
        self.fetch(name, 0).await
    }

    /// Returns metadata that includes `partition`, from the cache if possible. Fails with
    /// `UNKNOWN_PARTITION` if no broker knows the partition.
    pub(crate) async fn topic_with_partition(
        &self,
        name: &str,
        partition: i32,
    ) -> Result<Arc<TopicView>> {
        let view = self.topic(name).await?;
        match usize::try_from(partition) {
            Ok(number) if number < view.leaders.len() => Ok(view),
            Ok(number) => self.fetch(name, number.saturating_add(1)).await,
            Err(_) => Err(unknown_partition(name, view.leaders.len(), partition).into()),
        }
    }

    /// Fetches metadata with at least `partitions` partitions.
    async fn fetch(&self, name: &str, partitions: usize) -> Result<Arc<TopicView>> {
        let request = v1::GetMetadataRequest {
            topics: vec![by_name(name)],
            partitions: u32::try_from(partitions).unwrap_or(u32::MAX),
            ..Default::default()
        };
        let cache = &self.inner.cache;
        let call = Call::quick("GetMetadata").for_topic(name);
        let response = self.make_call(call, |connection| {
            let mut request = tonic::Request::new(request.clone());
            if self.options().follows_primary {
                let value = tonic::metadata::MetadataValue::from_static("true");
                request
                    .metadata_mut()
                    .insert(timberline_proto::PRIMARY_ONLY_HEADER, value);
            }
            async move {
                let response = connection.metadata().get_metadata(request).await?;
                cache.check(response.get_ref(), name, partitions)?;
                if appears_isolated(response.get_ref()) && self.addresses().len() > 1 {
                    self.avoid_broker(connection.address());
                }
                Ok(response)
            }
        });
        self.cache_metadata(response.await?, name)
    }

    fn cache_metadata(
        &self,
        response: v1::GetMetadataResponse,
        name: &str,
    ) -> Result<Arc<TopicView>> {
        let bad = self.inner.cache.update(response);
        let view = self.inner.cache.topic(name, Duration::MAX);
        view.filter(|_| bad == 0).ok_or_else(|| Error::Protocol {
            message: format!(
                "metadata of topic {name} has no id, or partitions that are not numbered from 0"
            ),
        })
    }

    /// Fetches the broker list.
    async fn fetch_brokers(&self, connection: &Connection, timeout: Duration) -> Result<()> {
        let request = v1::GetMetadataRequest {
            no_topics: true,
            ..Default::default()
        };
        let mut service = connection.metadata();
        let response = tokio::time::timeout(timeout, service.get_metadata(request))
            .await
            .map_err(|_| timed_out("GetMetadata", timeout))?;
        let response = response.map_err(|status| match status.code() {
            // Every client listener implements this RPC, so this address is not one.
            tonic::Code::Unimplemented => Error::transport(
                connection.address(),
                TransportCause::WrongListener,
                "this listener does not serve clients; is it the address of listen.grpc?",
            ),
            _ => Error::from_status(connection.address(), &status),
        })?;
        self.inner.cache.update(response.into_inner());
        Ok(())
    }

    fn mark_failed(&self, address: &str) {
        let mut failed = self.inner.failed.lock();
        if failed.len() >= ADDRESSES_MAX {
            failed.clear();
        }
        failed.insert(address.to_owned(), Instant::now());
    }

    /// Temporarily avoids a broker that is shutting down, unreachable or apparently isolated.
    pub(crate) fn avoid_broker(&self, address: &str) {
        self.mark_failed(address);
        // If the lock is held, another task is already reconnecting.
        if let Ok(mut control) = self.inner.control.try_lock()
            && control.as_ref().is_some_and(|now| now.address() == address)
        {
            *control = None;
        }
    }

    /// Discards this connection and marks its address as failed. A newer connection is kept.
    async fn discard_connection(&self, connection: &Connection) {
        self.mark_failed(connection.address());
        let mut control = self.inner.control.lock().await;
        if control.as_ref().is_some_and(|now| now.is_same(connection)) {
            *control = None;
        }
        drop(control);
        let mut leaders = self.inner.leaders.lock().await;
        if leaders
            .get(connection.address())
            .is_some_and(|now| now.is_same(connection))
        {
            leaders.remove(connection.address());
        }
    }

    /// Returns the addresses of all known brokers.
    fn addresses(&self) -> Vec<String> {
        let mut addresses = self.inner.options.bootstrap.clone();
        for address in self.inner.cache.brokers() {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// Returns a connection to the given broker.
    async fn leader(&self, address: &str) -> Result<Connection> {
        let known = self.inner.leaders.lock().await.get(address).cloned();
        if let Some(connection) = known.filter(|connection| !connection.is_closed()) {
            return Ok(connection);
        }
        let connection = Connection::open(address, &self.inner.options).await?;
        let mut leaders = self.inner.leaders.lock().await;
        if leaders.len() >= ADDRESSES_MAX {
            leaders.clear();
        }
        leaders.insert(address.to_owned(), connection.clone());
        Ok(connection)
    }

    /// Calls a specific broker without retrying.
    pub(crate) async fn call_broker<T, F>(
        &self,
        address: &str,
        make: impl Fn(Connection) -> F,
    ) -> Result<T>
    where
        F: Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>>,
    {
        self.call_broker_within(QUICK_CALL_TIMEOUT, address, make)
            .await
    }

    /// Like [`call_broker`](Self::call_broker), but retries with a doubled timeout, because a live
    /// broker may just be slow.
    pub(crate) async fn call_live_broker<T, F>(
        &self,
        address: &str,
        make: impl Fn(Connection) -> F,
    ) -> Result<T>
    where
        F: Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>>,
    {
        let deadline = Instant::now() + LIVE_BROKER_TIMEOUT.min(self.options().request_timeout);
        let mut timeout = QUICK_CALL_TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self
                .call_broker_within(timeout.min(left), address, &make)
                .await
            {
                Err(Error::Timeout { .. }) if timeout < left => {
                    timeout = timeout.saturating_mul(2);
                }
                response => return response,
            }
        }
    }

    pub(crate) async fn call_broker_within<T, F>(
        &self,
        timeout: Duration,
        address: &str,
        make: impl Fn(Connection) -> F,
    ) -> Result<T>
    where
        F: Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>>,
    {
        let call = async {
            let connection = self.leader(address).await?;
            let response = make(connection.clone()).await;
            let response = response.map_err(|status| Error::from_status(address, &status));
            if matches!(&response, Err(error) if error.reason() == Some(Reason::NotCoordinator)) {
                // The address may now resolve to a different broker.
                self.discard_connection(&connection).await;
            }
            Ok(response?.into_inner())
        };
        match tokio::time::timeout(timeout, call).await {
            Ok(response) => response,
            Err(_) => Err(timed_out("a request to a broker", timeout)),
        }
    }

    /// Returns the shared connection for unary calls, connecting to the first reachable address if
    /// needed.
    async fn control(&self) -> Result<Connection> {
        let mut control = self.inner.control.lock().await;
        if let Some(connection) = control
            .as_ref()
            .filter(|connection| !connection.is_closed())
        {
            return Ok(connection.clone());
        }
        let mut addresses = self.addresses();
        let first = self.inner.next.fetch_add(1, Ordering::Relaxed) % addresses.len();
        addresses.rotate_left(first);
        {
            let failed = self.inner.failed.lock();
            let recently_failed = |address: &String| {
                let failed = failed.get(address);
                failed.is_some_and(|failed| failed.elapsed() < FAILED_ADDRESS_PENALTY)
            };
            addresses.sort_by_cached_key(recently_failed);
        }
        let (mut failures, mut all_causes) = (Vec::new(), Vec::new());
        let mut left = addresses.iter();
        let open = |address: &String| {
            let (address, options) = (address.clone(), &self.inner.options);
            async move {
                let opened = Connection::open(&address, options).await;
                (address, opened)
            }
        };
        let mut tried: Vec<&String> = left.next().into_iter().collect();
        let mut tries: FuturesUnordered<_> = tried.iter().copied().map(open).collect();
        while !tries.is_empty() {
            let next_is_due = async {
                match left.len() {
                    0 => std::future::pending().await,
                    _ => tokio::time::sleep(NEXT_ADDRESS_DELAY).await,
                }
            };
            let result = tokio::select! {
                result = tries.next() => result,
                () = next_is_due => None,
            };
            match result {
                Some((address, Ok(connection))) => {
                    // Unresponsive addresses are tried last for a while.
                    let unresponsive = tried.into_iter().filter(|item| **item != address);
                    unresponsive.for_each(|item| self.mark_failed(item));
                    *control = Some(connection.clone());
                    return Ok(connection);
                }
                Some((
                    address,
                    Err(Error::Transport {
                        message, causes, ..
                    }),
                )) => {
                    self.mark_failed(&address);
                    failures.push(message);
                    all_causes.extend(causes);
                }
                Some((_, Err(error))) => return Err(error),
                None => {}
            }
            if let Some(next) = left.next() {
                tried.push(next);
                tries.push(open(next));
            }
        }
        failures.dedup();
        Err(Error::Transport {
            address: addresses.join(", "),
            message: failures.join("; "),
            causes: all_causes,
        })
    }
}

/// The current leader, as reported in a `NOT_LEADER` error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaderHint {
    /// The leader's address, as HOST:PORT.
    pub(crate) address: String,
    /// The leader epoch.
    pub(crate) epoch: i32,
}

/// Extracts the leader hint from an error, if present.
pub(crate) fn leader_hint(error: &ApiError) -> Option<LeaderHint> {
    if error.reason != Some(Reason::NotLeader) {
        return None;
    }
    let address = error.metadata.get("leader_address")?;
    let epoch = error.metadata.get("leader_epoch")?.parse().ok()?;
    Some(LeaderHint {
        address: Some(address.clone()).filter(|address| !address.is_empty())?,
        epoch,
    })
}

/// Whether the broker at `address` names that same address as the leader. This means that stale DNS
/// directed the connection to another broker.
pub(crate) fn is_misdirected(error: &ApiError, address: &str) -> bool {
    leader_hint(error).is_some_and(|hint| hint.address == address)
}

/// Whether the responding broker appears isolated: it knows no controller and is missing some
/// leaders.
fn appears_isolated(response: &v1::GetMetadataResponse) -> bool {
    let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    let controller = response
        .cluster
        .as_ref()
        .and_then(|item| item.controller_id);
    controller.is_none() && partitions.any(|item| item.leader_id.is_none())
}

fn timed_out(operation: &str, after: Duration) -> Error {
    Error::Timeout {
        what: operation.to_owned(),
        after,
    }
}
