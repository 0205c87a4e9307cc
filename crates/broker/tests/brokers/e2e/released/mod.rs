//! Upgrades a released version's directory with 250,000 metadata changes and checks that its log is
//! truncated.
//!
//! Regenerate the fixture with `RELEASED=BINARY cargo test -p timberline-broker --test brokers --
//! --ignored write_the_fixture`.

mod packed;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use timberline_proto::v1::admin_service_client::AdminServiceClient;
use timberline_proto::v1::*;
use timberline_storage::disk::RealDisk;
use tonic::transport::Channel;

use super::support::*;

const CHANGES: usize = 250_000;
const TOPICS: usize = 50;

fn fixture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/metadata-of-48004ee.zst")
}

fn change(n: usize) -> AlterConfigRequest {
    AlterConfigRequest {
        request_id: format!("{n:06}"),
        topic: Some(by_name(&format!("t{}", n % TOPICS))),
        changes: vec![ConfigChange {
            key: "retention.ms".to_owned(),
            value: Some((86_400_000 + n / TOPICS).to_string()),
        }],
        ..Default::default()
    }
}

/// Returns the metadata log's size in bytes and the name of its first file.
fn metadata_log(dir: &Path) -> (u64, PathBuf) {
    let files = std::fs::read_dir(dir.join("logs").join("0".repeat(32))).unwrap();
    let mut files: Vec<_> = files.map(|file| file.unwrap()).collect();
    files.sort_by_key(|file| file.path());
    let bytes = files.iter().map(|file| file.metadata().unwrap().len());
    (bytes.sum(), files[0].path())
}

#[tokio::test]
async fn the_metadata_log_of_a_released_version_is_truncated() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("data");
    packed::unpack(&std::fs::read(fixture()).unwrap(), &dir);
    let (before, first) = metadata_log(&dir);
    assert!(before > 30_000_000, "{before}");
    let mut broker =
        TestBroker::on(Arc::new(RealDisk::new()), dir.clone(), Some(temp), |_| {}).await;
    let begun = Instant::now();
    while first.exists() {
        assert!(begun.elapsed() < TEST_TIMEOUT, "the log is not cut");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for _ in 0..2 {
        assert!(metadata_log(&dir).0 < 32 << 20);
        let mut metadata = broker.metadata();
        let all = metadata.get_metadata(GetMetadataRequest::default()).await;
        let all = all.unwrap().into_inner();
        assert_eq!(all.topics.len(), TOPICS);
        assert_eq!(all.cluster.unwrap().feature_level, 3);
        let last = CHANGES - 1;
        let describe = DescribeTopicRequest {
            topic: Some(by_name(&format!("t{}", last % TOPICS))),
        };
        let topic = broker.admin().describe_topic(describe).await.unwrap();
        let mut config = topic.into_inner().config.into_iter();
        let retention = config.find(|entry| entry.key == "retention.ms").unwrap();
        assert_eq!(retention.value, (86_400_000 + last / TOPICS).to_string());
        broker.restart().await;
    }
}

#[tokio::test]
#[ignore = "writes a fixture"]
async fn write_the_fixture() {
    let program = std::env::var("RELEASED").expect("RELEASED names the released program");
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("data");
    let ports: Vec<u16> = (0..4)
        .map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap())
        .collect::<Vec<_>>()
        .iter()
        .map(|listener| listener.local_addr().unwrap().port())
        .collect();
    let mut command = Command::new(program);
    command.args(["server", "--data-dir"]).arg(&dir);
    for (name, port) in ["grpc", "peer", "http", "kafka"].iter().zip(&ports) {
        command.args([format!("--{name}-listen"), format!("127.0.0.1:{port}")]);
    }
    command.args(["--set", "storage.journal_bytes=1MiB"]);
    let mut server = command.stdout(Stdio::null()).spawn().unwrap();
    let address = format!("http://127.0.0.1:{}", ports[0]);
    let channel = loop {
        match Channel::from_shared(address.clone())
            .unwrap()
            .connect()
            .await
        {
            Ok(channel) => break channel,
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    };
    let admin = AdminServiceClient::new(channel);
    for n in 0..TOPICS {
        let request = CreateTopicRequest {
            request_id: format!("t{n}"),
            name: format!("t{n}"),
            partitions: 1,
            replication_factor: 1,
            ..Default::default()
        };
        admin.clone().create_topic(request).await.unwrap();
    }
    let changes = futures::stream::iter((0..CHANGES).map(|n| {
        let mut admin = admin.clone();
        async move { admin.alter_config(change(n)).await.unwrap() }
    }));
    // Each topic's changes stay in order.
    changes.buffered(TOPICS).for_each(async |_| {}).await;
    let stopped = Command::new("kill").arg(server.id().to_string()).status();
    assert!(stopped.unwrap().success() && server.wait().unwrap().success());
    let packed = packed::pack(&dir);
    std::fs::write(fixture(), &packed).unwrap();
    let again = temp.path().join("again");
    packed::unpack(&packed, &again);
    for name in std::fs::read_dir(dir.join("logs")).unwrap() {
        let name = name.unwrap().file_name();
        for file in std::fs::read_dir(dir.join("logs").join(&name)).unwrap() {
            let file = file.unwrap();
            let copy = again.join("logs").join(&name).join(file.file_name());
            assert!(std::fs::read(file.path()).unwrap() == std::fs::read(copy).unwrap());
        }
    }
}
