//! A test broker in a temporary directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use timberline_broker::{Broker, BrokerConfig, Error, RunningBroker};
use timberline_proto::v1::admin_service_client::AdminServiceClient;
use timberline_proto::v1::consumer_service_client::ConsumerServiceClient;
use timberline_proto::v1::metadata_service_client::MetadataServiceClient;
use timberline_proto::v1::producer_service_client::ProducerServiceClient;
use timberline_proto::v1::*;
use timberline_storage::disk::{Disk, RealDisk};
pub(crate) use timberline_test_cluster::streams::*;
pub(crate) use timberline_test_support::TEST_TIMEOUT;
use timberline_test_support::{BrokerRuntime, EmbeddedBroker, until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::Channel;

pub(crate) struct TestBroker {
    pub(crate) dir: PathBuf,
    _temp: Option<tempfile::TempDir>,
    disk: Arc<dyn Disk>,
    tweak: fn(&mut BrokerConfig),
    pub(crate) running: Option<RunningBroker>,
    pub(crate) channel: Channel,
    embedded: EmbeddedBroker,
    pub(crate) runtime: BrokerRuntime,
}

pub(crate) fn config(dir: &Path) -> BrokerConfig {
    let mut config = BrokerConfig::default();
    config.storage.data_dir = dir.to_owned();
    config.storage.journal_bytes = timberline_broker::config::ByteSize(4 << 20);
    config.listen.grpc = "127.0.0.1:0".parse().unwrap();
    config.listen.http = "127.0.0.1:0".parse().unwrap();
    config.listen.kafka = timberline_broker::config::Maybe("127.0.0.1:0".parse().ok());
    config.shutdown.drain_timeout = timberline_broker::config::Span(2_000);
    config
}

async fn connect(broker: &RunningBroker) -> Channel {
    Channel::from_shared(format!("http://{}", broker.grpc_addr()))
        .unwrap()
        .connect()
        .await
        .unwrap()
}

impl TestBroker {
    pub(crate) async fn start() -> TestBroker {
        Self::with(|_| {}).await
    }

    pub(crate) async fn with(tweak: fn(&mut BrokerConfig)) -> TestBroker {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("data");
        Self::on(Arc::new(RealDisk::new()), dir, Some(temp), tweak).await
    }

    pub(crate) async fn on(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        temp: Option<tempfile::TempDir>,
        tweak: fn(&mut BrokerConfig),
    ) -> TestBroker {
        let mut config = config(&dir);
        tweak(&mut config);
        let embedded = EmbeddedBroker::new(config.broker.id);
        let runtime = embedded.runtime();
        let running = runtime
            .spawn(Broker::start_on(config, disk.clone()))
            .await
            .unwrap()
            .unwrap();
        embedded.serves_at(running.grpc_addr());
        let channel = connect(&running).await;
        TestBroker {
            dir,
            _temp: temp,
            disk,
            tweak,
            running: Some(running),
            channel,
            embedded,
            runtime,
        }
    }

    pub(crate) fn broker(&self) -> &RunningBroker {
        self.running.as_ref().unwrap()
    }

    /// Stops cleanly and starts again on the same directory, perhaps on another disk.
    pub(crate) async fn restart_on(&mut self, disk: Arc<dyn Disk>) {
        self.disk = disk;
        self.restart_after(|_| ()).await;
    }

    /// Stops cleanly, runs `work` on the data directory, and restarts.
    pub(crate) async fn restart_after(&mut self, work: impl FnOnce(&Path) + Send + 'static) {
        let running = self.running.take().unwrap();
        let _ = running.shutdown().await;
        drop(running);
        let dir = self.dir.clone();
        let done = tokio::task::spawn_blocking(move || work(&dir));
        done.await.unwrap();
        let running = self.start_again().await.unwrap();
        self.embedded.serves_at(running.grpc_addr());
        self.channel = connect(&running).await;
        self.running = Some(running);
    }

    /// As [`TestBroker::restart`], with another configuration.
    pub(crate) async fn restart_with(&mut self, tweak: fn(&mut BrokerConfig)) {
        self.tweak = tweak;
        self.restart().await;
    }

    pub(crate) async fn restart(&mut self) {
        let disk = self.disk.clone();
        self.restart_on(disk).await;
    }

    /// Retries, because the directory lock is released only when the last connection closes.
    async fn start_again(&self) -> Result<RunningBroker, Error> {
        let mut config = config(&self.dir);
        (self.tweak)(&mut config);
        until("the directory is unlocked", async || {
            let start = Broker::start_on(config.clone(), self.disk.clone());
            match self.runtime.spawn(start).await.unwrap() {
                Err(Error::Storage(timberline_storage::Error::Locked { .. })) => None,
                result => Some(result),
            }
        })
        .await
    }

    pub(crate) fn admin(&self) -> AdminServiceClient<Channel> {
        AdminServiceClient::new(self.channel.clone())
    }

    pub(crate) fn producer(&self) -> ProducerServiceClient<Channel> {
        ProducerServiceClient::new(self.channel.clone()).max_encoding_message_size(1 << 30)
    }

    pub(crate) fn consumer(&self) -> ConsumerServiceClient<Channel> {
        ConsumerServiceClient::new(self.channel.clone()).max_decoding_message_size(1 << 30)
    }

    pub(crate) fn metadata(&self) -> MetadataServiceClient<Channel> {
        MetadataServiceClient::new(self.channel.clone()).max_decoding_message_size(1 << 30)
    }

    /// Creates a topic and returns its ID.
    pub(crate) async fn topic(
        &self,
        name: &str,
        partitions: i32,
        config: &[(&str, &str)],
    ) -> Bytes {
        let request = CreateTopicRequest {
            name: name.to_owned(),
            partitions,
            config: config
                .iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect(),
            ..Default::default()
        };
        let response = self
            .admin()
            .create_topic(request)
            .await
            .unwrap()
            .into_inner();
        response.topic.unwrap().topic_id
    }

    pub(crate) async fn http(&self, path: &str) -> (u16, String) {
        http(self.broker().http_addr(), path).await
    }

    pub(crate) async fn produce(&self) -> Producing {
        Producing::open(self.producer()).await
    }

    pub(crate) async fn fetch(&self) -> Fetching {
        Fetching::open(self.consumer(), 0).await
    }

    pub(crate) async fn offsets(&self, topic: &str) -> (i64, i64) {
        let item = |at| ListOffsetsItem {
            topic: Some(by_name(topic)),
            partition: 0,
            at: Some(at),
        };
        let items = vec![
            item(list_offsets_item::At::Earliest(true)),
            item(list_offsets_item::At::Latest(true)),
        ];
        let results = self
            .consumer()
            .list_offsets(ListOffsetsRequest { items })
            .await
            .unwrap();
        let results = results.into_inner().results;
        (results[0].offset, results[1].offset)
    }
}

pub(crate) async fn http(address: std::net::SocketAddr, path: &str) -> (u16, String) {
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    let status = text.split(' ').nth(1).unwrap().parse().unwrap();
    let body = text.split_once("\r\n\r\n").unwrap().1.to_owned();
    (status, body)
}
