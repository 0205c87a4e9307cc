//! Starts and stops a broker's node and listeners.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use timberline_runtime::sync::Mutex;
use timberline_service::{
    Descriptors, Error, Lifecycle, Listener, Metrics, Node, OwnHost, Phase, RunningNode, Start,
    listener_tls,
};
use timberline_storage::disk::{Disk, RealDisk};
use timberline_tls::Purpose;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::config::BrokerConfig;
use crate::console::Slot;
use crate::kafka::ListenerName;
use crate::waiting::WaitingStart;
use crate::{canary, certificate, grpc, host, http, kafka, registry, rest, unused_keys};

/// How long a write to an HTTP client may stall.
const HTTP_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long connections get to close by themselves after the last stream ended.
const CLOSE_GRACE_PERIOD: Duration = Duration::from_millis(250);

/// Entry point for starting a broker.
pub struct Broker;

/// A running broker. Dropping it without [`RunningBroker::shutdown`] is equivalent to a crash: no
/// acknowledged data is lost, and the next start runs recovery.
pub struct RunningBroker {
    node: Arc<Node>,
    own_host: OwnHost,
    grpc_addr: SocketAddr,
    http_addr: SocketAddr,
    kafka_addr: Option<SocketAddr>,
    registry_addr: Option<SocketAddr>,
    rest_addr: Option<SocketAddr>,
    health: grpc::Health,
    components: Mutex<Option<Components>>,
    stopped: Arc<Notify>,
}

/// The broker's components, in shutdown order.
struct Components {
    grpc: JoinHandle<()>,
    running: RunningNode,
    /// The Kafka listeners, the canary, the health reporter, and the host and certificate monitors.
    tasks: Vec<JoinHandle<()>>,
    http: JoinHandle<()>,
    http_slot: Slot,
}

impl Broker {
    /// Starts a broker on the current tokio runtime. Returns once it is serving requests.
    ///
    /// # Errors
    /// [`Error`] if an address is in use, the data directory is locked or damaged, or the metadata
    /// log cannot be decoded. Nothing is left running after an error.
    pub fn start(config: BrokerConfig) -> BoxFuture<'static, Result<RunningBroker, Error>> {
        Broker::start_on(config, Arc::new(RealDisk::new()))
    }

    /// Like [`Broker::start`], with a custom disk implementation. Tests use it to inject faults.
    ///
    /// # Errors
    /// See [`Broker::start`].
    pub fn start_on(
        config: BrokerConfig,
        disk: Arc<dyn Disk>,
    ) -> BoxFuture<'static, Result<RunningBroker, Error>> {
        Box::pin(Broker::open(config, disk, None))
    }

    /// Like [`Broker::start`], but first moves the journal to `journal_dir`, usually on another
    /// device. The data directory records that location, so later starts need not name it.
    ///
    /// # Errors
    /// See [`Broker::start`]. Also fails if `journal_dir` holds the journal of another data directory.
    pub fn start_with_journal_dir(
        config: BrokerConfig,
        journal_dir: PathBuf,
    ) -> BoxFuture<'static, Result<RunningBroker, Error>> {
        Box::pin(Broker::open(
            config,
            Arc::new(RealDisk::new()),
            Some(journal_dir),
        ))
    }

    async fn open(
        mut config: BrokerConfig,
        disk: Arc<dyn Disk>,
        journal_dir: Option<PathBuf>,
    ) -> Result<RunningBroker, Error> {
        let started_at = Instant::now();
        let lifecycle = Lifecycle::new();
        host::fit_into_memory(&mut config, &lifecycle.warnings);
        host::bound_decompression(&config);
        host::check_limits(&lifecycle.warnings);
        let metrics = Arc::new(Metrics::new().map_err(|error| Error::System {
            what: "metrics",
            why: error.to_string(),
        })?);
        let own_host = OwnHost::find(&config).await?;
        if let Some(host) = own_host.ip() {
            tracing::info!(%host, "advertising the local address that routes to the seeds");
        }
        let descriptors = Descriptors::of_process();
        let tls = certificate::load(&config, own_host)?;
        let listen = &config.listen;
        let handshake = listen.handshake_timeout.duration();
        let open = |address, max, name| {
            let connections = metrics.connections(name);
            let opened = Listener::open(address, max, handshake, connections, &lifecycle);
            async {
                let (listener, bound) = opened.await?;
                let connections_max = listen.address_connections_max;
                Ok::<_, Error>((listener.with_address_max(connections_max), bound))
            }
        };
        let grpc = open((listen.grpc, "listen.grpc"), listen.connections_max, "grpc");
        let (grpc_listener, grpc_addr) = grpc.await?;
        let grpc_listener = grpc_listener
            .with_descriptors_below(descriptors.for_clients())
            .with_close_on_withdrawal()
            .with_tls(listener_tls(&tls, Purpose::Grpc, config.tls.grpc));
        let http = open(
            (listen.http, "listen.http"),
            listen.http_connections_max,
            "http",
        );
        let (http_listener, http_addr) = http.await?;
        let http_listener = http_listener.with_eviction().with_tls(listener_tls(
            &tls,
            Purpose::Http,
            config.tls.http,
        ));
        let kafka = kafka::open(&config, &tls, &metrics, &lifecycle, own_host).await?;
        let open_api = |address: Option<SocketAddr>, key, name| {
            let opening =
                address.map(|address| open((address, key), listen.kafka_connections_max, name));
            OptionFuture::from(opening).map(Option::transpose)
        };
        let for_clients = |(listener, address): (Listener, SocketAddr)| {
            (
                listener
                    .with_descriptors_below(descriptors.for_clients())
                    .with_write_timeout(HTTP_WRITE_TIMEOUT)
                    .with_tls(listener_tls(&tls, Purpose::Http, config.tls.kafka)),
                address,
            )
        };
        let registry = open_api(
            config.kafka.registry_listen.0,
            "kafka.registry_listen",
            "registry",
        );
        let (registry_listener, registry_addr) = registry.await?.map(for_clients).unzip();
        let rest = open_api(config.kafka.rest_listen.0, "kafka.rest_listen", "rest");
        let (rest_listener, rest_addr) = rest.await?.map(for_clients).unzip();
        // Health probes are served during log recovery.
        let http_slot = Slot::default();
        let http_listener = http_listener
            .with_descriptors_below(descriptors.for_probes())
            .with_write_timeout(HTTP_WRITE_TIMEOUT);
        let waiting = WaitingStart::new(&lifecycle, config.access.mode);
        let http = http::serve(&http_slot, &config, &waiting, http_listener);
        let start = Start {
            own_host,
            grpc_address: own_host.advertised(&listen.grpc_advertise, grpc_addr),
            http_address: own_host.advertised(&listen.http_advertise, http_addr),
            kafka_addresses: kafka.advertised.clone(),
            tls: tls.clone(),
            config,
            disk,
            journal_dir,
            lifecycle: Arc::clone(&lifecycle),
            metrics,
            started: started_at,
        };
        let started = tokio::select! {
            started = Box::pin(RunningNode::start(start)) => started,
            never = Box::pin(grpc::reject_while_waiting(waiting.clone(), &grpc_listener)) => match never {},
            never = Box::pin(kafka::reject_while_waiting(waiting, &kafka)) => match never {},
            never = host::watch_threads(Arc::clone(&lifecycle), None) => match never {},
        };
        let running = match started {
            Ok(running) => running,
            Err(error) => {
                http.abort();
                return Err(error);
            }
        };
        let node = Arc::clone(running.node());
        host::check_data_dir(node.config(), &running.journal_dir(), &lifecycle.warnings);
        let (health, grpc) = grpc::serve(&node, grpc_listener)?;
        let mut kafka_open = kafka.open.iter();
        let kafka_addr = kafka_open.find(|(name, ..)| *name == ListenerName::Main);
        let kafka_addr = kafka_addr.map(|(.., bound)| *bound);
        http_slot.store(Some(Arc::clone(&node)));
        lifecycle.enter(Phase::Serving);
        health.update().await;
        tracing::info!(%grpc_addr, %http_addr, kafka_addr = kafka_addr.map(tracing::field::display), took = ?started_at.elapsed(), "serving");
        let mut tasks = vec![
            lifecycle.spawn("grpc-health", |task| {
                health.clone().update_periodically(task)
            }),
            lifecycle.spawn("thread-pool", |task| {
                host::watch_threads(Arc::clone(&lifecycle), Some(task)).map(drop)
            }),
        ];
        if node.config().canary.enabled {
            tasks.push(lifecycle.spawn("canary", |task| {
                canary::run(Arc::clone(&node), tls.clone(), task)
            }));
        }
        tasks.extend(kafka::serve(&node, &tls, kafka.open));
        tasks.extend(
            registry_listener
                .zip(registry_addr)
                .map(|(listener, address)| registry::serve(&node, listener, address)),
        );
        tasks.extend(
            rest_listener
                .zip(rest_addr)
                .map(|(listener, address)| rest::serve(&node, listener, address)),
        );
        unused_keys::warn(node.config(), &lifecycle.warnings);
        tasks.extend(tls.map(|tls| {
            lifecycle.spawn("certificates", |task| {
                certificate::reload_periodically(tls, Arc::clone(&node), task)
            })
        }));
        Ok(RunningBroker {
            node,
            own_host,
            grpc_addr,
            http_addr,
            kafka_addr,
            registry_addr,
            rest_addr,
            health,
            components: Mutex::new(Some(Components {
                grpc,
                running,
                tasks,
                http,
                http_slot,
            })),
            stopped: Arc::new(Notify::new()),
        })
    }
}

impl RunningBroker {
    /// The bound address of the gRPC listener.
    pub fn grpc_addr(&self) -> SocketAddr {
        self.grpc_addr
    }

    /// The bound address of the HTTP listener.
    pub fn http_addr(&self) -> SocketAddr {
        self.http_addr
    }

    /// The bound address of the Kafka listener, or `None` if it is disabled.
    pub fn kafka_addr(&self) -> Option<SocketAddr> {
        self.kafka_addr
    }

    /// The bound address of the schema registry's listener, or `None` if it is disabled.
    pub fn registry_addr(&self) -> Option<SocketAddr> {
        self.registry_addr
    }

    /// The bound address of the HTTP API's listener, or `None` if it is disabled.
    pub fn rest_addr(&self) -> Option<SocketAddr> {
        self.rest_addr
    }

    /// The gRPC address advertised to clients, as HOST:PORT.
    pub fn advertised(&self) -> &str {
        self.node.grpc_address()
    }

    /// The cluster ID.
    pub fn cluster_id(&self) -> String {
        self.node.cluster_id()
    }

    /// Shuts down gracefully: stops serving, closes streams, sends pending responses, syncs all
    /// data and writes a final checkpoint. A second call waits for the first.
    ///
    /// # Errors
    /// [`Error::Storage`] if the final checkpoint fails. No acknowledged data is lost.
    pub fn shutdown(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.stop())
    }

    async fn stop(&self) -> Result<(), Error> {
        let Some(components) = self.components.lock().take() else {
            self.ended().await;
            return Ok(());
        };
        let lifecycle = self.node.lifecycle();
        lifecycle.enter(Phase::HandingOver);
        self.health.update().await;
        let waited = components.running.resign().await;
        lifecycle.enter(Phase::Draining);
        let grace = self.node.config().shutdown.drain_timeout.duration();
        let grace = grace
            .saturating_sub(waited)
            .max(grace.min(CLOSE_GRACE_PERIOD));
        if tokio::time::timeout(grace, lifecycle.idle()).await.is_err() {
            tracing::warn!("streams are still open, closing them");
        }
        // Idle connections close on HTTP/2 GOAWAY; the rest are closed forcibly.
        let mut grpc = components.grpc;
        if tokio::time::timeout(CLOSE_GRACE_PERIOD, &mut grpc)
            .await
            .is_err()
        {
            lifecycle.close_connections.notify_waiters();
            grpc.abort();
            let _ = grpc.await;
        }
        let stopped = components.running.stop().await;
        components.tasks.iter().for_each(JoinHandle::abort);
        components.http_slot.store(None);
        lifecycle.enter(Phase::Stopped);
        lifecycle.close_connections.notify_waiters();
        components.http.abort();
        // The ports are released only when these tasks have ended.
        let _ = components.http.await;
        futures::future::join_all(components.tasks).await;
        self.stopped.notify_waiters();
        stopped
    }

    /// Waits until the broker has stopped, or has failed fatally and must be shut down.
    pub async fn wait(&self) {
        tokio::select! {
            () = self.ended() => {}
            () = self.node.lifecycle().failed() => {}
        }
    }

    /// Resolves to a better address, which a restart would select, when the auto-detected
    /// advertised address is unreachable or is not a seed address. Never resolves if addresses are
    /// configured explicitly.
    pub fn host_address_changed(&self) -> BoxFuture<'_, IpAddr> {
        let is_unreached = || self.node.is_unreached();
        Box::pin(self.own_host.changed(self.node.config(), is_unreached))
    }

    /// The fatal error that made the broker stop serving permanently, if any.
    pub fn given_up(&self) -> Option<String> {
        self.node.lifecycle().fatal_error()
    }

    /// Whether [`RunningBroker::given_up`] is a defect of the broker, so that a restart may help.
    /// Otherwise the broker was removed from its cluster.
    pub fn has_internal_error(&self) -> bool {
        self.node.lifecycle().internal_error().is_some()
    }

    /// Makes a background task appear to fail, or ends that. Returns whether the task exists.
    #[cfg(feature = "task-faults")]
    pub fn inject_task_failure(&self, task: &str, why: Option<&str>) -> bool {
        self.node.lifecycle().tasks.inject_failure(task, why)
    }

    /// Makes a background task panic.
    #[cfg(feature = "task-faults")]
    pub fn inject_task_panic(&self, task: &str) {
        (self.node.lifecycle().injected_panic).send_replace(task.to_owned());
    }

    async fn ended(&self) {
        let stopped = self.stopped.notified();
        if self.node.lifecycle().phase() == Phase::Stopped {
            return;
        }
        stopped.await;
    }
}

impl Drop for RunningBroker {
    /// Dropping the broker is equivalent to a crash unless it was shut down first.
    fn drop(&mut self) {
        let Some(components) = self.components.lock().take() else {
            return;
        };
        components.grpc.abort();
        components.http.abort();
        components.tasks.iter().for_each(JoinHandle::abort);
        components.http_slot.store(None);
        components.running.crash();
        self.stopped.notify_waiters();
    }
}
