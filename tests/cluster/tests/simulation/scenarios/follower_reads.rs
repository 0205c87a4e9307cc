//! Followers serve only committed records, and only while they are in sync.

use std::time::Duration;

use bytes::Bytes;
use timberline_client::v1::TrimPartition;
use timberline_client::{Client, ClientOptions};
use timberline_kafka::Code;
use timberline_kafka::messages::api_versions;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::*;
use timberline_test_cluster::kafka::{self, from_offsets};
use timberline_test_cluster::*;

/// Reads partition 0 from one broker, starting at a given offset.
struct ReplicaReader {
    fetching: Fetching,
    /// The record values read so far, in offset order.
    read: Vec<String>,
    from: i64,
}

impl ReplicaReader {
    async fn open(at: &Member, topic: &Bytes, from: i64) -> ReplicaReader {
        let fetching = Fetching::open(at.consumer(), 0).await;
        let assign = FetchAssign {
            topic_id: topic.clone(),
            partition: 0,
            offset: from,
            assignment_id: 1,
            any_replica: true,
            ..FetchAssign::default()
        };
        fetching.send(fetch_request::Kind::Assign(assign)).await;
        fetching.grant(1 << 30).await;
        ReplicaReader {
            fetching,
            read: Vec::new(),
            from,
        }
    }

    /// Processes the next message. Returns the error if the reader was redirected.
    async fn next(&mut self) -> Result<(), ApiError> {
        match self.fetching.next().await {
            fetch_response::Kind::Data(data) => {
                for bytes in data.batches {
                    let batch = timberline_record::Batch::parse(bytes.clone()).unwrap();
                    assert!(batch.header().next_offset() <= data.high_watermark);
                    let next = self.from + self.read.len() as i64;
                    assert_eq!(batch.header().base_offset, next, "nothing missing or twice");
                    self.read
                        .extend(timberline_test_cluster::streams::values_of(bytes));
                }
                Ok(())
            }
            fetch_response::Kind::Failure(failure) => {
                Err(ApiError::from_item(&failure.error.unwrap()))
            }
            fetch_response::Kind::Progress(_) => Ok(()),
            other => panic!("unexpected {other:?}"),
        }
    }

    /// Reads until `count` records have arrived.
    async fn read_until_count(&mut self, count: usize) {
        while self.read.len() < count {
            self.next().await.unwrap();
        }
    }

    /// Reads until the broker returns an error.
    async fn read_until_error(&mut self) -> ApiError {
        loop {
            if let Err(error) = self.next().await {
                return error;
            }
        }
    }
}

/// Bytes of batches that a broker has sent to consumers.
async fn bytes_out(member: &Member) -> f64 {
    let (status, text) = member.http("/metrics").await;
    assert_eq!(status, 200);
    let mut lines = text.lines();
    let line = lines.find_map(|line| line.strip_prefix("timberline_bytes_out_total "));
    line.unwrap().trim().parse().unwrap()
}

async fn followers(cluster: &Cluster) -> (i32, Vec<i32>) {
    let seen = cluster.leader("t", 0).await;
    let leader = seen.leader_id.unwrap();
    let others = seen.replicas.into_iter().filter(|id| *id != leader);
    (leader, others.collect())
}

fn numbers(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

#[apply(scenario!)]
async fn a_follower_serves_committed_records_across_a_leader_crash() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 1, 3).await;
    let (leader, others) = followers(&cluster).await;
    let mut readers = Vec::new();
    for id in &others {
        readers.push(ReplicaReader::open(cluster.at(*id), &topic, 0).await);
    }
    let load = Load::start(&cluster, "t", 0).await;
    load.await_acks(50).await;
    let acked = load.acked();
    for reader in &mut readers {
        reader.read_until_count(acked).await;
    }
    assert_eq!(bytes_out(cluster.at(leader)).await, 0.0);
    for id in &others {
        assert!(bytes_out(cluster.at(*id)).await > 0.0);
    }
    // One follower becomes leader, and the readers continue without new requests.
    cluster.at_mut(leader).crash(false).await;
    load.await_acks(50).await;
    let acked = load.acked();
    for reader in &mut readers {
        reader.read_until_count(acked).await;
        assert_eq!(reader.read, numbers(reader.read.len()));
    }
    cluster.start_all().await;
    load.brokers.lock().clone_from(&cluster.addresses());
    load.check(&cluster).await;
}

#[apply(scenario!)]
async fn a_quiescent_partition_is_read_to_its_end_at_every_replica() {
    let cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 1, 3).await;
    let (leader, others) = followers(&cluster).await;
    for number in 0..5 {
        // Write single records, with no later append to carry the commit index, and let the group
        // become quiescent.
        let value = number.to_string();
        let sent = put(cluster.at(leader).channel(), once("t", 0, &value, None)).await;
        sent.unwrap();
        for id in &others {
            let mut reader = ReplicaReader::open(cluster.at(*id), &topic, 0).await;
            reader.read_until_count(number + 1).await;
            assert_eq!(reader.read, numbers(number + 1));
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

#[apply(scenario!)]
async fn no_replica_serves_uncommitted_records() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 1, 3).await;
    let (leader, others) = followers(&cluster).await;
    put(cluster.at(leader).channel(), once("t", 0, "0", None))
        .await
        .unwrap();
    let mut at_leader = ReplicaReader::open(cluster.at(leader), &topic, 0).await;
    at_leader.read_until_count(1).await;
    for id in &others {
        cluster.at_mut(*id).crash(false).await;
    }
    // The record is only in the leader's log.
    let sent = put(cluster.at(leader).channel(), once("t", 0, "lost", None));
    let sent = tokio::time::timeout(Duration::from_secs(5), sent).await;
    assert!(
        !matches!(sent, Ok(Ok(_))),
        "acknowledged without a majority"
    );
    // Without a leader, the reader stays connected briefly and receives no new records.
    let rejection = at_leader.read_until_error().await;
    assert_eq!(rejection.reason, Some(Reason::NoLeader), "{rejection}");
    assert_eq!(at_leader.read, ["0"]);
    let mut again = ReplicaReader::open(cluster.at(leader), &topic, 0).await;
    assert_eq!(
        again.read_until_error().await.reason,
        Some(Reason::NoLeader)
    );
    // The others elect a leader. The old leader truncates the record on return and never serves it.
    cluster.at_mut(leader).crash(false).await;
    cluster.start_all_but(leader).await;
    let next = cluster.leader("t", 0).await.leader_id.unwrap();
    put(cluster.at(next).channel(), once("t", 0, "1", None))
        .await
        .unwrap();
    cluster.start_all().await;
    cluster.in_sync("t", 3).await;
    for id in 1..=3 {
        let mut reader = ReplicaReader::open(cluster.at(id), &topic, 0).await;
        reader.read_until_count(2).await;
        assert_eq!(reader.read, numbers(2), "at {id}");
    }
}

#[apply(scenario!)]
async fn a_replica_that_is_out_of_sync_sends_its_readers_to_the_leader() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 1, 3).await;
    let (leader, others) = followers(&cluster).await;
    let lags = others[0];
    let mut reader = ReplicaReader::open(cluster.at(lags), &topic, 0).await;
    let load = Load::start(&cluster, "t", 0).await;
    load.await_acks(10).await;
    reader.read_until_count(load.acked()).await;
    cluster.at(lags).disk.fail_next_sync("");
    let rejection = reader.read_until_error().await;
    assert_eq!(rejection.reason, Some(Reason::NotLeader), "{rejection}");
    let fact = |key: &str| rejection.metadata.get(key).cloned().unwrap_or_default();
    assert_eq!(fact("leader_id"), leader.to_string());
    assert_eq!(fact("leader_address"), cluster.at(leader).address());
    assert_eq!(reader.read, numbers(reader.read.len()));
    // The replica also rejects new readers.
    let mut late = ReplicaReader::open(cluster.at(lags), &topic, 0).await;
    assert_eq!(
        late.read_until_error().await.reason,
        Some(Reason::NotLeader)
    );
    // The reader resumes at the leader, and moves back to the follower once the follower is in
    // sync.
    let mut resumed =
        ReplicaReader::open(cluster.at(leader), &topic, reader.read.len() as i64).await;
    resumed.read_until_count(1).await;
    cluster.at_mut(lags).crash(true).await;
    cluster.start_all().await;
    load.brokers.lock().clone_from(&cluster.addresses());
    cluster.in_sync("t", 3).await;
    let from = reader.read.len() + resumed.read.len();
    let mut back = ReplicaReader::open(cluster.at(lags), &topic, from as i64).await;
    load.await_acks(10).await;
    back.read_until_count(load.acked() - from).await;
    let all = [reader.read, resumed.read, back.read].concat();
    assert_eq!(all, numbers(all.len()));
    load.check(&cluster).await;
}

#[apply(scenario!)]
async fn only_the_leader_reports_offset_out_of_range() {
    let cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 1, 2).await;
    let (leader, others) = followers(&cluster).await;
    for value in ["0", "1", "2"] {
        let to = cluster.at(leader).channel();
        put(to, once("t", 0, value, None)).await.unwrap();
    }
    let trim = TrimTopicRequest {
        topic: Some(by_name("t")),
        partitions: vec![TrimPartition {
            partition: 0,
            before_offset: Some(2),
        }],
        ..Default::default()
    };
    let trimmed = cluster.at(leader).admin().trim_topic(trim).await;
    assert_eq!(trimmed.unwrap().into_inner().results[0].error, None);
    // One offset before the log start, and one far past the end.
    for offset in [0, 1_000] {
        until("the follower sends its reader on", async || {
            let mut reader = ReplicaReader::open(cluster.at(others[0]), &topic, offset).await;
            let first = reader.fetching.next().await;
            let fetch_response::Kind::Failure(failure) = first else {
                return None;
            };
            let error = ApiError::from_item(&failure.error.unwrap());
            assert_eq!(error.reason, Some(Reason::NotLeader), "{error}");
            Some(())
        })
        .await;
        let mut reader = ReplicaReader::open(cluster.at(leader), &topic, offset).await;
        let error = reader.read_until_error().await;
        assert_eq!(error.reason, Some(Reason::OffsetOutOfRange), "{error}");
    }
    // A broker without a replica rejects readers.
    let without = (1..=3).find(|id| *id != leader && *id != others[0]);
    let mut reader = ReplicaReader::open(cluster.at(without.unwrap()), &topic, 2).await;
    assert_eq!(
        reader.read_until_error().await.reason,
        Some(Reason::NotLeader)
    );
}

#[apply(scenario!)]
async fn a_reassigned_replica_redirects_its_readers() {
    let cluster = Cluster::start(4).await;
    let topic = cluster.topic("t", 1, 3).await;
    let seen = cluster.leader("t", 0).await;
    let (_, others) = followers(&cluster).await;
    let mut reader = ReplicaReader::open(cluster.at(others[0]), &topic, 0).await;
    let load = Load::start(&cluster, "t", 0).await;
    load.await_acks(10).await;
    reader.read_until_count(load.acked()).await;
    let new = (1..=4).find(|id| !seen.replicas.contains(id)).unwrap();
    let brokers = seen.replicas.iter();
    let brokers = brokers.map(|id| if *id == others[0] { new } else { *id });
    let request = MovePartitionRequest {
        topic: Some(by_name("t")),
        brokers: brokers.collect(),
        ..Default::default()
    };
    let any = cluster.at(new);
    let begun = any.admin().move_partition(request).await.unwrap();
    let operation = begun.into_inner().operation.unwrap();
    let rejection = reader.read_until_error().await;
    assert_eq!(rejection.reason, Some(Reason::NotLeader), "{rejection}");
    assert_eq!(reader.read, numbers(reader.read.len()));
    let operation = ended(any, &operation).await;
    assert_eq!(operation.state(), OperationState::Done, "{operation:?}");
    let mut other_reader = ReplicaReader::open(any, &topic, 0).await;
    other_reader.read_until_count(reader.read.len()).await;
    load.check(&cluster).await;
}

/// The expected responses are those of Kafka 4.3.1 with its `RackAwareReplicaSelector`.
#[apply(scenario!)]
async fn a_kafka_consumer_outside_the_log_is_not_redirected() {
    let cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 3).await;
    let leader = cluster.at(cluster.preferred_leader("t", 0).await);
    for _ in 0..20 {
        let request = once("t", 0, "v", None);
        put(leader.channel(), request).await.unwrap();
    }
    let options = ClientOptions::default().bootstrap(cluster.addresses());
    let client = Client::connect(options).await.unwrap();
    let target = [TrimPartition {
        partition: 0,
        before_offset: Some(10),
    }];
    client.admin().trim("t", &target, false).await.unwrap();
    let follower = leader.id % 3 + 1;
    let mut kafka = kafka::Client::connect(leader.broker().kafka_addr().unwrap()).await;
    let out_of_range = (Code::OffsetOutOfRange.number(), -1);
    for (offset, expected) in [
        (9, out_of_range),
        (10, (0, follower)),
        (20, (0, follower)),
        (21, out_of_range),
    ] {
        let mut fetch = from_offsets("t", &[(0, offset)]);
        fetch.rack_id = rack(follower);
        let response = kafka.call(&fetch, 12).await;
        let data = &response.responses[0].partitions[0];
        let seen = (data.error_code, data.preferred_read_replica);
        assert_eq!(seen, expected, "offset {offset}");
    }
}

/// franz-go retries at the follower after an error, as long as the leader is the same.
#[apply(scenario!)]
async fn an_isolated_follower_redirects_franz_go_to_the_leader() {
    let cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 3).await;
    let (leader, others) = followers(&cluster).await;
    let follower = cluster.at(others[0]);
    let mut kafka = kafka::Client::connect(follower.broker().kafka_addr().unwrap()).await;
    let versions = api_versions::Request {
        client_software_name: "kgo".to_owned(),
        client_software_version: "1.20.7".to_owned(),
    };
    assert_eq!(kafka.call(&versions, 3).await.error_code, 0);
    let mut fetch = from_offsets("t", &[(0, 0)]);
    fetch.rack_id = rack(follower.id);
    let mut responds = async |expected| {
        let response = kafka.call(&fetch, 12).await;
        let data = &response.responses[0].partitions[0];
        ((data.error_code, data.preferred_read_replica) == expected).then_some(())
    };
    until("the follower serves", async || responds((0, -1)).await).await;
    for other in [leader, others[1]] {
        turmoil::hold(follower.host(), cluster.at(other).host());
    }
    let redirect = (Code::NotLeaderOrFollower.number(), leader);
    until("it redirects", async || responds(redirect).await).await;
}
