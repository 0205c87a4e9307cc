//! One broker of a cluster in this process, on a disk that can fail.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use timberline_broker::config::{ByteSize, HostPorts, Maybe, Span};
use timberline_broker::{Broker, BrokerConfig, Error, RunningBroker};
use timberline_proto::v1::admin_service_client::AdminServiceClient;
use timberline_proto::v1::consumer_service_client::ConsumerServiceClient;
use timberline_proto::v1::metadata_service_client::MetadataServiceClient;
use timberline_proto::v1::producer_service_client::ProducerServiceClient;
use timberline_proto::v1::*;
use timberline_storage::disk::{Disk, FaultDisk};
use timberline_test_support::{BrokerRuntime, ELECTION_TIMEOUT, EmbeddedBroker};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::Channel;

use crate::simulation::{self, Host};
use crate::stall::{Gate, StallDisk};
use crate::{TEST_TIMEOUT, by_name, channel, tcp, until};

/// A test broker, which may be running or stopped.
pub struct Member {
    pub id: i32,
    pub config: BrokerConfig,
    pub disk: FaultDisk,
    /// Stalls the broker's disk operations.
    pub gate: Option<Arc<Gate>>,
    /// `None` in a simulation.
    embedded: Option<EmbeddedBroker>,
    up: Option<Up>,
    forks: u64,
}

enum Runtime {
    Real(BrokerRuntime),
    Simulated(Host),
}

impl Runtime {
    fn handle(&self) -> &tokio::runtime::Handle {
        match self {
            Runtime::Real(runtime) => runtime.handle(),
            Runtime::Simulated(host) => host.runtime(),
        }
    }
}

struct Up {
    runtime: Runtime,
    broker: Arc<RunningBroker>,
    channel: Channel,
}

impl Member {
    pub fn new(id: i32, rack: &str, peer: &str, seeds: &[String]) -> Member {
        let mut config = BrokerConfig::default();
        config.broker.id = id;
        config.broker.rack = rack.to_owned();
        config.broker.shards = 2;
        config.storage.data_dir = PathBuf::from("/data");
        config.storage.journal_bytes = ByteSize(2 << 20);
        config.storage.sync_threads = 2;
        config.listen.peer = peer.parse().unwrap();
        let any_port = SocketAddr::new(config.listen.peer.ip(), 0);
        (config.listen.grpc, config.listen.http) = (any_port, any_port);
        config.listen.kafka = Maybe(Some(any_port));
        config.listen.insecure = simulation::is_running();
        config.shutdown.drain_timeout = Span(500);
        config.cluster.election_timeout = Span(ELECTION_TIMEOUT.as_millis() as u64);
        config.cluster.seeds = HostPorts(seeds.to_vec());
        Member {
            id,
            config,
            disk: FaultDisk::new(simulation::seed() << 8 | id as u64),
            gate: None,
            embedded: (!simulation::is_running()).then(|| EmbeddedBroker::new(id)),
            up: None,
            forks: 0,
        }
    }

    /// Starts the broker on its own runtime. Returns once it has joined a cluster.
    pub async fn start(&mut self) -> Result<(), Error> {
        assert!(self.up.is_none(), "broker {} is up", self.id);
        let runtime = match &self.embedded {
            Some(embedded) => Runtime::Real(embedded.runtime()),
            None => {
                let host = Host::boot(self.host()).await;
                simulation::register_directory(self);
                Runtime::Simulated(host)
            }
        };
        let inner = self.disk.clone();
        let disk: Arc<dyn Disk> = match self.gate.clone() {
            Some(gate) => Arc::new(StallDisk { inner, gate }),
            None => Arc::new(inner),
        };
        let start = Broker::start_on(self.config.clone(), disk);
        let started = runtime.handle().spawn(start);
        let started = tokio::time::timeout(TEST_TIMEOUT, started);
        let broker = Arc::new(started.await.expect("it starts in time").unwrap()?);
        match &self.embedded {
            Some(embedded) => embedded.serves_at(broker.grpc_addr()),
            // Its destructor would wait for threads that a crash has stopped.
            None => std::mem::forget(Arc::clone(&broker)),
        }
        let channel = channel(&broker.grpc_addr().to_string());
        self.up = Some(Up {
            runtime,
            broker,
            channel,
        });
        Ok(())
    }

    /// Simulates a process crash or, with `power_loss`, a machine crash. The disk keeps its state
    /// from when the broker disconnected.
    pub async fn crash(&mut self, power_loss: bool) {
        let Some(up) = self.up.take() else { return };
        let before = self.disk.clone();
        self.forks += 1;
        let seed = (simulation::seed() << 32) + self.forks * 1000 + self.id as u64;
        self.disk = match up.runtime {
            Runtime::Real(runtime) => {
                let ended = tokio::task::spawn_blocking(move || {
                    runtime.end();
                    let left = before.fork(seed);
                    drop(up.broker);
                    left
                });
                ended.await.unwrap()
            }
            Runtime::Simulated(host) => host.crash(move || before.fork(seed)).await,
        };
        match power_loss {
            true => self.disk.power_loss(),
            false => self.disk.kill(),
        }
    }

    /// Stops the broker cleanly.
    pub async fn stop(&mut self) {
        let Some(up) = self.up.take() else { return };
        let broker = Arc::clone(&up.broker);
        let stopped = up
            .runtime
            .handle()
            .spawn(async move { broker.shutdown().await });
        stopped.await.unwrap().unwrap();
        self.up = Some(up);
        self.crash(false).await;
    }

    /// Replaces the broker's disk with an empty one.
    pub fn lose_disk(&mut self) {
        assert!(self.up.is_none());
        self.forks += 1;
        self.disk = FaultDisk::new(self.forks * 77 + self.id as u64);
    }

    /// Sends an HTTP request and returns the response status and body.
    pub async fn http(&self, path: &str) -> (u16, String) {
        let address = self.up.as_ref().unwrap().broker.http_addr();
        let mut stream = tcp(address).await.unwrap();
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, body.to_owned())
    }

    /// Returns the running broker.
    pub fn broker(&self) -> Arc<RunningBroker> {
        Arc::clone(&self.up.as_ref().unwrap().broker)
    }

    pub fn host(&self) -> IpAddr {
        self.config.listen.grpc.ip()
    }

    pub fn is_up(&self) -> bool {
        self.up.is_some()
    }

    fn up(&self) -> &Up {
        let up = self.up.as_ref();
        up.unwrap_or_else(|| panic!("broker {} is down", self.id))
    }

    pub fn cluster_id(&self) -> String {
        self.up().broker.cluster_id()
    }

    pub fn channel(&self) -> Channel {
        self.up().channel.clone()
    }

    pub fn address(&self) -> String {
        self.up().broker.advertised().to_owned()
    }

    pub fn admin(&self) -> AdminServiceClient<Channel> {
        AdminServiceClient::new(self.channel())
    }

    pub fn producer(&self) -> ProducerServiceClient<Channel> {
        ProducerServiceClient::new(self.channel())
    }

    pub fn consumer(&self) -> ConsumerServiceClient<Channel> {
        ConsumerServiceClient::new(self.channel())
    }

    pub fn metadata(&self) -> MetadataServiceClient<Channel> {
        MetadataServiceClient::new(self.channel())
    }

    /// Allocates a producer ID.
    pub async fn new_producer(&self) -> i64 {
        let request = InitProducerRequest::default();
        let response = self.producer().init_producer(request).await;
        response.unwrap().into_inner().producer_id
    }

    /// Returns the broker's metadata, once the broker can verify that the metadata is up to date.
    pub async fn metadata_view(&self) -> GetMetadataResponse {
        let check = async || {
            let all = GetMetadataRequest::default();
            match self.metadata().get_metadata(all).await {
                Err(status) if status.code() == tonic::Code::Unavailable => None,
                response => Some(response.unwrap().into_inner()),
            }
        };
        until("the metadata are known", check).await
    }

    /// This broker's view of the brokers and the controller.
    pub async fn cluster_view(&self) -> Option<ClusterInfo> {
        let request = GetMetadataRequest {
            no_topics: true,
            ..GetMetadataRequest::default()
        };
        let response = self.metadata().get_metadata(request).await;
        response.unwrap().into_inner().cluster
    }

    /// This broker's view of a partition.
    pub async fn partition_view(&self, topic: &str, number: i32) -> Option<PartitionInfo> {
        let request = GetMetadataRequest {
            topics: vec![by_name(topic)],
            ..GetMetadataRequest::default()
        };
        let response = self.metadata().get_metadata(request).await.ok()?;
        let topic = response.into_inner().topics.into_iter().next()?;
        topic.partitions.into_iter().nth(number as usize)
    }

    /// Counts a topic's files on this broker's disk.
    pub fn files_of(&self, topic: &Bytes) -> usize {
        let hex: String = topic.iter().map(|byte| format!("{byte:02x}")).collect();
        let dir = PathBuf::from("/data/logs").join(hex);
        let files = self.disk.files().into_iter();
        files.filter(|(path, _)| path.starts_with(&dir)).count()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(up) = self.up.take()
            && self.embedded.is_some()
        {
            drop(up.runtime);
            // Dropping joins the broker's threads, so do it in the background.
            std::thread::spawn(move || drop(up.broker));
        }
    }
}
