//! Starting and stopping a broker: the node, and the listeners around it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use timberline_node::{
    Descriptors, Error, Lifecycle, Listener, Metrics, Node, OwnHost, Phase, RunningNode, Start,
    takes,
};
use timberline_storage::disk::{Disk, RealDisk};
use timberline_tls::Purpose;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::config::BrokerConfig;
use crate::console::Slot;
use crate::kafka::ListenerName;
use crate::waiting::WaitingStart;
use crate::{canary, certificate, grpc, host, http, kafka};

/// How long a browser, or a scraper, may take nothing of what it is sent.
const HTTP_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long connections get to close by themselves after the last stream ended.
const HANG_UP_AFTER: Duration = Duration::from_millis(250);

/// A broker that is to be started.
pub struct Broker;

/// A broker that serves. Dropped without [`RunningBroker::shutdown`], it ends as by a crash: nothing acknowledged is
/// lost, the next start recovers.
pub struct RunningBroker {
    node: Arc<Node>,
    own_host: OwnHost,
    grpc_addr: SocketAddr,
    http_addr: SocketAddr,
    kafka_addr: Option<SocketAddr>,
    health: grpc::Health,
    parts: Mutex<Option<Parts>>,
    stopped: Arc<Notify>,
}

/// What is taken down, in the order it goes.
struct Parts {
    grpc: JoinHandle<Result<(), tonic::transport::Error>>,
    running: RunningNode,
    /// The listeners for Kafka's protocol, the canary, what health checks are told, and what watches the host and the certificate.
    tasks: Vec<JoinHandle<()>>,
    http: JoinHandle<std::io::Result<()>>,
    http_slot: Slot,
}

impl Broker {
    /// Starts a broker on the current tokio runtime. Returns when it serves.
    ///
    /// # Errors
    /// [`Error`]: an address in use, a data directory in use by another process or damaged, a metadata log that can't be
    /// understood. Nothing is left running then.
    pub fn start(config: BrokerConfig) -> BoxFuture<'static, Result<RunningBroker, Error>> {
        Broker::start_on(config, Arc::new(RealDisk::new()))
    }

    /// As [`Broker::start`], on a disk of the caller's: tests bring one that fails on purpose.
    ///
    /// # Errors
    /// As [`Broker::start`].
    pub fn start_on(
        config: BrokerConfig,
        disk: Arc<dyn Disk>,
    ) -> BoxFuture<'static, Result<RunningBroker, Error>> {
        Box::pin(Broker::open(config, disk))
    }

    async fn open(mut config: BrokerConfig, disk: Arc<dyn Disk>) -> Result<RunningBroker, Error> {
        let began = Instant::now();
        let lifecycle = Lifecycle::new();
        host::fit_into_memory(&mut config, &lifecycle.warnings);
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
                let most = listen.address_connections_max;
                Ok::<_, Error>((listener.with_address_max(most), bound))
            }
        };
        let grpc = open((listen.grpc, "listen.grpc"), listen.connections_max, "grpc");
        let (grpc_listener, grpc_addr) = grpc.await?;
        let grpc_listener = grpc_listener
            .with_descriptors_below(descriptors.for_clients())
            .with_tls(takes(&tls, Purpose::Grpc, config.tls.grpc));
        let http = open(
            (listen.http, "listen.http"),
            listen.http_connections_max,
            "http",
        );
        let (http_listener, http_addr) = http.await?;
        let http_listener = http_listener.with_tls(takes(&tls, Purpose::Http, config.tls.http));
        let kafka = kafka::open(&config, &tls, &metrics, &lifecycle, own_host).await?;
        // Probes are answered while the log recovers.
        let http_slot = Slot::default();
        let http_listener = http_listener
            .with_descriptors_below(descriptors.for_probes())
            .with_write_timeout(HTTP_WRITE_TIMEOUT);
        let waiting = WaitingStart::new(&lifecycle, config.access.mode);
        let http = http::serve(&http_slot, &config.access, &waiting, http_listener);
        let me = config.broker.id;
        let start = Start {
            own_host,
            grpc_address: own_host.advertised(&listen.grpc_advertise, grpc_addr),
            http_address: own_host.advertised(&listen.http_advertise, http_addr),
            kafka_addresses: kafka.told.clone(),
            tls: tls.clone(),
            config,
            disk,
            lifecycle: Arc::clone(&lifecycle),
            metrics,
            began,
        };
        let started = tokio::select! {
            started = Box::pin(RunningNode::start(start)) => started,
            never = Box::pin(grpc::refuse(waiting.clone(), &grpc_listener)) => match never {},
            never = Box::pin(kafka::refuse(waiting, &kafka, me)) => match never {},
            never = host::watch_threads(Arc::clone(&lifecycle)) => match never {},
        };
        let running = match started {
            Ok(running) => running,
            Err(error) => {
                http.abort();
                return Err(error);
            }
        };
        let node = Arc::clone(running.node());
        host::check_data_dir(node.config(), &lifecycle.warnings);
        let (health, grpc) = grpc::serve(&node, grpc_listener)?;
        let mut kafka_open = kafka.open.iter();
        let kafka_addr = kafka_open.find(|(name, ..)| *name == ListenerName::Main);
        let kafka_addr = kafka_addr.map(|(.., bound)| *bound);
        http_slot.store(Some(Arc::clone(&node)));
        lifecycle.enter(Phase::Serving);
        health.update().await;
        tracing::info!(%grpc_addr, %http_addr, ?kafka_addr, took = ?began.elapsed(), "serving");
        let mut tasks = vec![
            tokio::spawn(health.clone().follow()),
            tokio::spawn(canary::run(Arc::clone(&node), tls.clone())),
            tokio::spawn(host::watch_threads(Arc::clone(&lifecycle)).map(drop)),
        ];
        tasks.extend(kafka::serve(&node, &tls, kafka.open));
        tasks.extend(tls.map(|tls| tokio::spawn(certificate::keep_reading(tls, lifecycle))));
        Ok(RunningBroker {
            node,
            own_host,
            grpc_addr,
            http_addr,
            kafka_addr,
            health,
            parts: Mutex::new(Some(Parts {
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
    /// The clients' gRPC address, with the port that was taken.
    pub fn grpc_addr(&self) -> SocketAddr {
        self.grpc_addr
    }

    /// The HTTP address, with the port that was taken.
    pub fn http_addr(&self) -> SocketAddr {
        self.http_addr
    }

    /// The address for Kafka's protocol, with the port that was taken; `None`: it is not spoken.
    pub fn kafka_addr(&self) -> Option<SocketAddr> {
        self.kafka_addr
    }

    /// What clients are told to connect to, HOST:PORT.
    pub fn advertised(&self) -> &str {
        self.node.grpc_address()
    }

    /// The cluster's id.
    pub fn cluster_id(&self) -> String {
        self.node.cluster_id()
    }

    /// Stops cleanly: not serving, streams told to go, pending answers given, everything synced, a last checkpoint.
    /// A second call waits for the first.
    ///
    /// # Errors
    /// [`Error::Storage`] when the last checkpoint fails; nothing acknowledged is lost then either.
    pub fn shutdown(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.stop())
    }

    async fn stop(&self) -> Result<(), Error> {
        let Some(parts) = self.parts.lock().take() else {
            self.ended().await;
            return Ok(());
        };
        let lifecycle = self.node.lifecycle();
        lifecycle.enter(Phase::HandingOver);
        self.health.update().await;
        parts.running.resign().await;
        lifecycle.enter(Phase::Draining);
        let grace = self.node.config().shutdown.drain_timeout.duration();
        if tokio::time::timeout(grace, lifecycle.idle()).await.is_err() {
            tracing::warn!("streams are still open, closing them");
        }
        // Idle connections close by themselves on HTTP/2's GOAWAY; the rest are hung up.
        let mut grpc = parts.grpc;
        if tokio::time::timeout(HANG_UP_AFTER, &mut grpc)
            .await
            .is_err()
        {
            lifecycle.hang_up.notify_waiters();
            grpc.abort();
            let _ = grpc.await;
        }
        let stopped = parts.running.stop().await;
        parts.tasks.iter().for_each(JoinHandle::abort);
        parts.http_slot.store(None);
        lifecycle.enter(Phase::Stopped);
        lifecycle.hang_up.notify_waiters();
        parts.http.abort();
        // Their ports are free only then.
        let _ = parts.http.await;
        futures::future::join_all(parts.tasks).await;
        self.stopped.notify_waiters();
        stopped
    }

    /// Ends when the broker has stopped, whoever stopped it, or when it has given up and is to be shut down.
    pub async fn wait(&self) {
        tokio::select! {
            () = self.ended() => {}
            () = self.node.lifecycle().gave_up() => {}
        }
    }

    /// Ends when the address that this broker has found for itself and tells others is not reached, or is no seed's, and a start would find
    /// this better one. Never ends where addresses are configured.
    pub fn host_address_changed(&self) -> BoxFuture<'_, IpAddr> {
        let is_unreached = || self.node.is_unreached();
        Box::pin(self.own_host.changed(self.node.config(), is_unreached))
    }

    /// Why the broker ended by itself, if it did: it serves nobody and will not do so again.
    pub fn given_up(&self) -> Option<String> {
        self.node.lifecycle().why_given_up()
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
    /// Without a shutdown before, this is a crash.
    fn drop(&mut self) {
        let Some(parts) = self.parts.lock().take() else {
            return;
        };
        parts.grpc.abort();
        parts.http.abort();
        parts.tasks.iter().for_each(JoinHandle::abort);
        parts.http_slot.store(None);
        parts.running.crash();
        self.stopped.notify_waiters();
    }
}
