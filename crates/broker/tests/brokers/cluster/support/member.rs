//! One broker of a cluster in this process, on a disk that can fail.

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
use tokio::net::TcpStream;
use tonic::transport::Channel;

use crate::e2e::stall::{Gate, StallDisk};

use super::{TEST_TIMEOUT, by_name, until};

/// A test broker, which may be running or stopped.
pub(crate) struct Member {
    pub(crate) id: i32,
    pub(crate) config: BrokerConfig,
    pub(crate) disk: FaultDisk,
    /// Stalls the broker's disk operations.
    pub(crate) gate: Option<Arc<Gate>>,
    embedded: EmbeddedBroker,
    up: Option<Up>,
    forks: u64,
}

struct Up {
    runtime: BrokerRuntime,
    broker: Arc<RunningBroker>,
    channel: Channel,
}

impl Member {
    pub(crate) fn new(id: i32, rack: &str, peer: &str, seeds: &[String]) -> Member {
        let mut config = BrokerConfig::default();
        config.broker.id = id;
        config.broker.rack = rack.to_owned();
        config.broker.shards = 2;
        config.storage.data_dir = PathBuf::from("/data");
        config.storage.journal_bytes = ByteSize(2 << 20);
        config.storage.sync_threads = 2;
        config.listen.grpc = "127.0.0.1:0".parse().unwrap();
        config.listen.http = "127.0.0.1:0".parse().unwrap();
        config.listen.kafka = Maybe("127.0.0.1:0".parse().ok());
        config.listen.peer = peer.parse().unwrap();
        config.shutdown.drain_timeout = Span(500);
        config.cluster.election_timeout = Span(ELECTION_TIMEOUT.as_millis() as u64);
        config.cluster.seeds = HostPorts(seeds.to_vec());
        Member {
            id,
            config,
            disk: FaultDisk::new(id as u64),
            gate: None,
            embedded: EmbeddedBroker::new(id),
            up: None,
            forks: 0,
        }
    }

    /// Starts the broker on its own runtime. Returns once it has joined a cluster.
    pub(crate) async fn start(&mut self) -> Result<(), Error> {
        assert!(self.up.is_none(), "broker {} is up", self.id);
        let runtime = self.embedded.runtime();
        let inner = self.disk.clone();
        let disk: Arc<dyn Disk> = match self.gate.clone() {
            Some(gate) => Arc::new(StallDisk { inner, gate }),
            None => Arc::new(inner),
        };
        let start = Broker::start_on(self.config.clone(), disk);
        let started = runtime.spawn(start);
        let started = tokio::time::timeout(TEST_TIMEOUT, started);
        let broker = started.await.expect("it starts in time").unwrap()?;
        self.embedded.serves_at(broker.grpc_addr());
        let address = format!("http://{}", broker.grpc_addr());
        let channel = Channel::from_shared(address).unwrap().connect_lazy();
        self.up = Some(Up {
            runtime,
            broker: Arc::new(broker),
            channel,
        });
        Ok(())
    }

    /// Simulates a process crash or, with `power_loss`, a machine crash. The disk keeps its state
    /// from when the broker disconnected.
    pub(crate) async fn crash(&mut self, power_loss: bool) {
        let Some(up) = self.up.take() else { return };
        let before = self.disk.clone();
        self.forks += 1;
        let seed = self.forks * 1000 + self.id as u64;
        let ended = tokio::task::spawn_blocking(move || {
            up.runtime.end();
            let left = before.fork(seed);
            drop(up.broker);
            left
        });
        self.disk = ended.await.unwrap();
        match power_loss {
            true => self.disk.power_loss(),
            false => self.disk.kill(),
        }
    }

    /// Stops the broker cleanly.
    pub(crate) async fn stop(&mut self) {
        let Some(up) = self.up.take() else { return };
        let broker = Arc::clone(&up.broker);
        let stopped = up.runtime.spawn(async move { broker.shutdown().await });
        stopped.await.unwrap().unwrap();
        self.up = Some(up);
        self.crash(false).await;
    }

    /// Replaces the broker's disk with an empty one.
    pub(crate) fn lose_disk(&mut self) {
        assert!(self.up.is_none());
        self.forks += 1;
        self.disk = FaultDisk::new(self.forks * 77 + self.id as u64);
    }

    /// Sends an HTTP request and returns the response status and body.
    pub(crate) async fn http(&self, path: &str) -> (u16, String) {
        let address = self.up.as_ref().unwrap().broker.http_addr();
        let mut stream = TcpStream::connect(address).await.unwrap();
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
    pub(crate) fn broker(&self) -> Arc<RunningBroker> {
        Arc::clone(&self.up.as_ref().unwrap().broker)
    }

    pub(crate) fn is_up(&self) -> bool {
        self.up.is_some()
    }

    fn up(&self) -> &Up {
        let up = self.up.as_ref();
        up.unwrap_or_else(|| panic!("broker {} is down", self.id))
    }

    pub(crate) fn cluster_id(&self) -> String {
        self.up().broker.cluster_id()
    }

    pub(crate) fn channel(&self) -> Channel {
        self.up().channel.clone()
    }

    pub(crate) fn address(&self) -> String {
        self.up().broker.advertised().to_owned()
    }

    pub(crate) fn admin(&self) -> AdminServiceClient<Channel> {
        AdminServiceClient::new(self.channel())
    }

    pub(crate) fn producer(&self) -> ProducerServiceClient<Channel> {
        ProducerServiceClient::new(self.channel())
    }

    pub(crate) fn consumer(&self) -> ConsumerServiceClient<Channel> {
        ConsumerServiceClient::new(self.channel())
    }

    pub(crate) fn metadata(&self) -> MetadataServiceClient<Channel> {
        MetadataServiceClient::new(self.channel())
    }

    /// Allocates a producer ID.
    pub(crate) async fn new_producer(&self) -> i64 {
        let request = InitProducerRequest::default();
        let response = self.producer().init_producer(request).await;
        response.unwrap().into_inner().producer_id
    }

    /// Returns the broker's metadata, once the broker can verify that the metadata is up to date.
    pub(crate) async fn metadata_view(&self) -> GetMetadataResponse {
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
    pub(crate) async fn cluster_view(&self) -> Option<ClusterInfo> {
        let request = GetMetadataRequest {
            no_topics: true,
            ..GetMetadataRequest::default()
        };
        let response = self.metadata().get_metadata(request).await;
        response.unwrap().into_inner().cluster
    }

    /// This broker's view of a partition.
    pub(crate) async fn partition_view(&self, topic: &str, number: i32) -> Option<PartitionInfo> {
        let request = GetMetadataRequest {
            topics: vec![by_name(topic)],
            ..GetMetadataRequest::default()
        };
        let response = self.metadata().get_metadata(request).await.ok()?;
        let topic = response.into_inner().topics.into_iter().next()?;
        topic.partitions.into_iter().nth(number as usize)
    }

    /// Counts a topic's files on this broker's disk.
    pub(crate) fn files_of(&self, topic: &Bytes) -> usize {
        let hex: String = topic.iter().map(|byte| format!("{byte:02x}")).collect();
        let dir = PathBuf::from("/data/logs").join(hex);
        let files = self.disk.files().into_iter();
        files.filter(|(path, _)| path.starts_with(&dir)).count()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(up) = self.up.take() {
            drop(up.runtime);
            // Dropping joins the broker's threads, so do it in the background.
            std::thread::spawn(move || drop(up.broker));
        }
    }
}
