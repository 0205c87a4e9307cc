//! A property test of every interface that writes: the log must agree with each reported result.
//!
//! Seeded calls (`calls`) go to any of three brokers through gRPC (`grpc`), and through HTTP, the
//! Rust client and the CLI (`clients`). `ledger` then compares their results with the log. `offsets`
//! does the same for committed offsets. `RESULTS_SEED` selects another seed.

mod calls;
mod clients;
mod grpc;
mod ledger;
mod offsets;

use std::process::Command;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use tempfile::TempDir;
use timberline_client::{Client, ClientOptions, NewTopic};
use timberline_test_support::{free_address, plan_cluster, start_broker, until};
use timberline_workload::BrokerProcess;
use tonic::transport::Channel;

use self::calls::{LARGE, PARTITIONS, STRICT};
use crate::harness::{CommandOutput, binary, run};

struct Cluster {
    client: Client,
    /// The gRPC address, a gRPC connection and the HTTP API's address of each broker, by ID.
    grpc: Vec<String>,
    channels: Vec<Channel>,
    rest: Vec<String>,
    _brokers: Vec<BrokerProcess>,
    _dir: TempDir,
}

impl Cluster {
    async fn start() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let (mut grpc, mut rest, mut brokers) = (Vec::new(), Vec::new(), Vec::new());
        for mut spec in plan_cluster(dir.path(), 3) {
            let address = free_address();
            spec.flags
                .push(format!("--set=kafka.rest_listen={address}"));
            grpc.push(spec.addresses.grpc.to_string());
            rest.push(address.to_string());
            brokers.push(start_broker(&spec, &[]));
        }
        let mut channels = Vec::new();
        for (broker, address) in brokers.iter_mut().zip(&grpc) {
            broker
                .block_until_ready(timberline_test_support::TEST_TIMEOUT)
                .unwrap();
            let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
            channels.push(endpoint.connect().await.unwrap());
        }
        let client = Client::connect(ClientOptions::default().bootstrap(&grpc))
            .await
            .unwrap();
        let cluster = Cluster {
            client,
            grpc,
            channels,
            rest,
            _brokers: brokers,
            _dir: dir,
        };
        let topic = |name| NewTopic::new(name, PARTITIONS).replication_factor(3);
        for topic in [
            topic(STRICT.name)
                .config("max.message.bytes", STRICT.batch_bytes.to_string())
                .config("cleanup.policy", "compact")
                .config("message.timestamp.after.max.ms", "3600000"),
            topic(LARGE.name).config("max.message.bytes", LARGE.batch_bytes.to_string()),
            topic(offsets::TOPIC),
        ] {
            let name = topic.name.clone();
            cluster.client.admin().create_topic(topic).await.unwrap();
            for partition in 0..PARTITIONS {
                cluster.leader(&name, partition).await;
            }
        }
        cluster
    }

    /// The index of a partition's leader.
    async fn leader(&self, topic: &str, partition: i32) -> usize {
        until("a leader", async || {
            let described = self.client.admin().describe_topic(topic).await.ok()?;
            let leader = described.topic().partitions[partition as usize].leader_id?;
            Some(leader as usize - 1)
        })
        .await
    }

    async fn cli(&self, args: &[&str], input: Vec<u8>) -> CommandOutput {
        let mut command: Command = binary();
        command
            .args(args)
            .env("TIMBERLINE_BOOTSTRAP", self.grpc.join(","));
        tokio::task::spawn_blocking(move || run(command, &input))
            .await
            .unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_agrees_with_every_result() {
    let seed = std::env::var("RESULTS_SEED").map_or(1, |seed| seed.parse().unwrap());
    let rng = |stream: u64| SmallRng::seed_from_u64(seed * 16 + stream);
    let (cluster, ledger) = (Cluster::start().await, ledger::Ledger::default());
    tokio::join!(
        Box::pin(grpc::produce_once(&cluster, &ledger, rng(0))),
        Box::pin(grpc::large_calls(&cluster, &ledger, rng(1))),
        Box::pin(grpc::stream(&cluster, &ledger, rng(2))),
        Box::pin(grpc::transactions(&cluster, &ledger, rng(3))),
        Box::pin(clients::http(&cluster, &ledger, rng(4))),
        Box::pin(clients::producer(&cluster, &ledger, rng(5))),
        Box::pin(clients::transactions(&cluster, &ledger, rng(6))),
        Box::pin(clients::cli(&cluster, &ledger, rng(7))),
        Box::pin(offsets::commit(&cluster, &ledger, rng(8))),
        Box::pin(offsets::consume(&cluster, &ledger, rng(9))),
    );
    let violations = ledger.check(&cluster.client).await;
    assert!(
        violations.is_empty(),
        "seed {seed}:\n{}",
        violations.join("\n")
    );
}
