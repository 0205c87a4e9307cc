//! Leader redirects and coordinator failover on three brokers.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use timberline_kafka::Code;
use timberline_kafka::messages::{
    consumer_group_describe, consumer_group_heartbeat, elect_leaders, fetch, find_coordinator,
    heartbeat, init_producer_id, metadata, offset_fetch,
};
use timberline_proto::v1::{MovePartitionRequest, OperationState};
use timberline_test_cluster::*;

use super::client::{Client, from_offsets, read, to_partition};
use super::groups::{commit, join_as_only_member};

async fn at(cluster: &Cluster, id: i32) -> Client {
    Client::connect(cluster.at(id).broker().kafka_addr().unwrap()).await
}

/// Creates a single-partition topic replicated on all brokers and returns its leader.
async fn topic(cluster: &Cluster, name: &str) -> i32 {
    cluster.topic(name, 1, 3).await;
    until("a leader", async || {
        let mut leaders = Vec::new();
        for member in cluster.up() {
            leaders.push(member.partition_view(name, 0).await?.leader_id?);
        }
        leaders.dedup();
        (leaders.len() == 1).then(|| leaders[0])
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_not_leader_error_names_the_leader_and_its_endpoint() {
    let cluster = Cluster::start(3).await;
    let leader = topic(&cluster, "t").await;
    let other = leader % 3 + 1;
    let mut kafka = at(&cluster, other).await;
    let response = kafka
        .call(&to_partition("t", batch(&["a"], None), -1), 10)
        .await;
    let rejected = &response.responses[0].partition_responses[0];
    assert_eq!(rejected.error_code, Code::NotLeaderOrFollower.number());
    assert_eq!(rejected.current_leader.leader_id, leader);
    let port = cluster.at(leader).broker().kafka_addr().unwrap().port();
    let endpoint = &response.node_endpoints[0];
    assert_eq!((endpoint.node_id, endpoint.port), (leader, port.into()));
    let address: SocketAddr = format!("{}:{}", endpoint.host, endpoint.port)
        .parse()
        .unwrap();
    let mut leading = Client::connect(address).await;
    assert_eq!(leading.put("t", batch(&["a"], None)).await, (0, 0));
    // A consumer in a follower's rack is redirected to that follower and reads the same records.
    let mut near = from_offsets("t", &[(0, 0)]);
    near.rack_id = rack(other);
    let preferred = until("the follower is known to be in sync", async || {
        let response = leading.call(&near, 12).await;
        let nearer = response.responses[0].partitions[0].preferred_read_replica;
        (nearer == other).then_some(nearer)
    });
    assert_eq!(preferred.await, other);
    // kafka-python is first made to refresh its metadata, which may lack that follower.
    let mut python = Client::connect(address).await;
    let versions = timberline_kafka::messages::api_versions::Request {
        client_software_name: "kafka-python".to_owned(),
        ..Default::default()
    };
    python.call(&versions, 3).await;
    for expected in [(Code::NotLeaderOrFollower.number(), -1), (0, other)] {
        let response = python.call(&near, 12).await;
        let data = &response.responses[0].partitions[0];
        assert_eq!((data.error_code, data.preferred_read_replica), expected);
    }
    until("it is read there", async || {
        let response = kafka.call(&near, 12).await;
        (read(&response)[0].2 == ["a"]).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fetch_session_returns_to_its_rack() {
    let mut cluster = Cluster::start(3).await;
    let leader = topic(&cluster, "t").await;
    let follower = leader % 3 + 1;
    cluster.at_mut(follower).stop().await;
    let mut kafka = at(&cluster, leader).await;
    let mut begin = from_offsets("t", &[(0, 0)]);
    (begin.session_epoch, begin.rack_id) = (0, rack(follower));
    let session_id = until("the leader serves the session", async || {
        let response = kafka.call(&begin, 12).await;
        let data = &response.responses[0].partitions[0];
        ((data.error_code, data.preferred_read_replica) == (0, -1)).then_some(response.session_id)
    })
    .await;
    cluster.at_mut(follower).start().await.unwrap();
    let mut next = fetch::Request {
        session_id,
        session_epoch: 0,
        rack_id: rack(follower),
        ..fetch::Request::default()
    };
    until("the session is redirected", async || {
        next.session_epoch += 1;
        let response = kafka.call(&next, 12).await;
        assert_eq!(response.error_code, 0);
        (response.responses.first()?.partitions[0].preferred_read_replica == follower).then_some(())
    })
    .await;
}

/// An incremental fetch omits the unchanged partition.
#[tokio::test(flavor = "multi_thread")]
async fn fetch_session_reports_a_leader_change() {
    let cluster = Cluster::start(3).await;
    let leader = topic(&cluster, "t").await;
    cluster.in_sync("t", 3).await;
    let mut kafka = at(&cluster, leader).await;
    assert_eq!(kafka.put("t", batch(&["a"], None)).await, (0, 0));
    let epoch = cluster.leader("t", 0).await.leader_epoch;
    let mut begin = from_offsets("t", &[(0, 1)]);
    begin.session_epoch = 0;
    begin.topics[0].partitions[0].current_leader_epoch = epoch;
    let response = kafka.call(&begin, 12).await;
    assert_eq!(read(&response), [(0, 0, vec![])]);
    transfer(&cluster, "t", leader % 3 + 1).await;
    let mut session_epoch = 1;
    let code = until("the reader is told", async || {
        let next = fetch::Request {
            session_id: response.session_id,
            session_epoch,
            max_wait_ms: 100,
            min_bytes: 1,
            ..fetch::Request::default()
        };
        let response = kafka.call(&next, 12).await;
        assert_eq!(response.error_code, 0);
        session_epoch += 1;
        read(&response)
            .first()
            .map(|(_, code, _)| *code)
            .filter(|code| *code != 0)
    });
    assert_eq!(code.await, Code::FencedLeaderEpoch.number());
}

/// The broker that coordinates group `g`.
async fn coordinator(cluster: &Cluster) -> i32 {
    until("a coordinator", async || {
        let queried = cluster.up().next()?.id;
        let (id, _) = at(cluster, queried).await.coordinator("g").await?;
        cluster.at(id).is_up().then_some(id)
    })
    .await
}

/// Like [`coordinator`], but waits until the groups topic has gained its replicas.
async fn replicated_coordinator(cluster: &Cluster) -> i32 {
    let first = coordinator(cluster).await;
    until("the groups are replicated", async || {
        let number = (0..16).collect::<Vec<i32>>();
        for number in number {
            let partition = cluster.at(first).partition_view("__groups", number).await?;
            if partition.in_sync.len() < 3 {
                return None;
            }
        }
        Some(())
    })
    .await;
    coordinator(cluster).await
}

/// Whether the code tells the client to retry, possibly at another coordinator.
fn is_retriable_code(code: i16) -> bool {
    let moving = [
        Code::NotCoordinator,
        Code::CoordinatorNotAvailable,
        Code::CoordinatorLoadInProgress,
    ];
    moving.iter().any(|moving| moving.number() == code)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_classic_group_survives_its_coordinator() {
    let mut cluster = Cluster::start(3).await;
    topic(&cluster, "t").await;
    let first = replicated_coordinator(&cluster).await;
    let mut kafka = at(&cluster, first).await;
    let (member, generation) = join_as_only_member(&mut kafka, "g", "t").await;
    cluster.at_mut(first).crash(true).await;
    let heartbeat_request = heartbeat::Request {
        group_id: "g".to_owned(),
        generation_id: generation,
        member_id: member.clone(),
        ..heartbeat::Request::default()
    };
    let next = until("the next coordinator answers", async || {
        let next = coordinator(&cluster).await;
        let mut kafka = at(&cluster, next).await;
        let code = kafka.call(&heartbeat_request, 4).await.error_code;
        if is_retriable_code(code) {
            return None;
        }
        assert_eq!(code, 0, "it is in the round that it was in");
        Some(kafka)
    });
    let mut kafka = next.await;
    let response = kafka
        .call(&commit("g", (&member, generation), "t", 0), 8)
        .await;
    assert_eq!(response.topics[0].partitions[0].error_code, 0);
    let response: fetch::Response = kafka.call(&from_offsets("t", &[(0, 0)]), 4).await;
    assert_eq!(response.error_code, 0);
}

/// librdkafka sends only changes since its last heartbeat, even to a new coordinator.
#[tokio::test(flavor = "multi_thread")]
async fn unchanged_member_keeps_its_partitions_after_coordinator_failover() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("t", 4, 3).await;
    let first = replicated_coordinator(&cluster).await;
    let heartbeat_request = |id: &str, epoch| consumer_group_heartbeat::Request {
        group_id: "g".to_owned(),
        member_id: id.to_owned(),
        member_epoch: epoch,
        rebalance_timeout_ms: -1,
        ..consumer_group_heartbeat::Request::default()
    };
    let mut kafka = at(&cluster, first).await;
    let mut members = Vec::new();
    for id in ["a", "b"] {
        let request = consumer_group_heartbeat::Request {
            rebalance_timeout_ms: 10_000,
            subscribed_topic_names: Some(vec!["t".to_owned()]),
            topic_partitions: Some(Vec::new()),
            ..heartbeat_request(id, 0)
        };
        let response = kafka.call(&request, 1).await;
        assert_eq!((response.error_code, response.error_message), (0, None));
        members.push((id, response.member_epoch, response.assignment.unwrap()));
    }
    until("each has two partitions", async || {
        for (id, epoch, assignment) in &mut members {
            let request = consumer_group_heartbeat::Request {
                topic_partitions: Some(assignment.topic_partitions.clone()),
                ..heartbeat_request(id, *epoch)
            };
            let response = kafka.call(&request, 1).await;
            assert_eq!(response.error_code, 0);
            *epoch = response.member_epoch;
            *assignment = response.assignment.unwrap_or_else(|| assignment.clone());
        }
        let parts = |at: usize| Some(members[at].2.topic_partitions.first()?.partitions.len());
        (parts(0) == Some(2) && parts(1) == Some(2)).then_some(())
    })
    .await;
    cluster.at_mut(first).crash(true).await;
    for (id, epoch, assignment) in members {
        // The second member leaves, which releases its partitions immediately.
        let (leaves, epoch) = (id == "b", if id == "b" { -1 } else { epoch });
        let response = until("the next coordinator answers", async || {
            let mut kafka = at(&cluster, coordinator(&cluster).await).await;
            let response = kafka.call(&heartbeat_request(id, epoch), 1).await;
            (!is_retriable_code(response.error_code)).then_some(response)
        })
        .await;
        assert_eq!((response.error_code, response.error_message), (0, None));
        assert_eq!(response.member_epoch, epoch);
        if !leaves {
            assert_eq!(
                response.assignment.unwrap_or(assignment.clone()),
                assignment
            );
        }
    }
    until("the one that stays has all", async || {
        let mut kafka = at(&cluster, coordinator(&cluster).await).await;
        let queried = consumer_group_describe::Request {
            group_ids: vec!["g".to_owned()],
            ..consumer_group_describe::Request::default()
        };
        let response = kafka.call(&queried, 1).await;
        let members = &response.groups.first()?.members;
        let target = &members.first()?.target_assignment.topic_partitions;
        (members.len() == 1 && target.first()?.partitions.len() == 4).then_some(())
    })
    .await;
}

/// Kafka clients pipeline batches, so the first may reach the old leader and the second the new
/// one.
#[tokio::test(flavor = "multi_thread")]
async fn batches_after_a_rejected_batch_wait_for_its_retry() {
    let cluster = Cluster::start(3).await;
    let leader = topic(&cluster, "t").await;
    let (mut other, mut kafka) = (
        at(&cluster, leader % 3 + 1).await,
        at(&cluster, leader).await,
    );
    let of =
        |producer, sequence: i32| batch(&[&sequence.to_string()], Some((producer, 0, sequence)));
    let not_leader = Code::NotLeaderOrFollower.number();
    assert_eq!(other.put("t", of(7, 0)).await.0, not_leader);
    // The first batch is retried after a backoff. sarama resends the second immediately, at most
    // three times.
    let sent = Instant::now();
    assert_eq!(kafka.put("t", of(7, 1)).await.0, not_leader);
    assert!(sent.elapsed() >= Duration::from_millis(100));
    for sequence in 0..2 {
        let written = kafka.put("t", of(7, sequence)).await;
        assert_eq!(written, (0, sequence.into()));
    }
    // A producer whose state has expired retries a batch that has no pending predecessor.
    let written = until("it goes on", async || {
        let (code, offset) = kafka.put("t", of(8, 70)).await;
        assert!([0, not_leader].contains(&code), "{code}");
        (code == 0).then_some(offset)
    });
    assert_eq!(written.await, 2);
    // An earlier sequence is not known to be written and must not be acknowledged.
    let missing = kafka.put("t", of(8, 69)).await.0;
    assert_eq!(missing, Code::OutOfOrderSequenceNumber.number());
    assert_eq!(kafka.put("t", of(8, 70)).await, (0, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_broker_redirects_its_producers() {
    let cluster = Cluster::start(3).await;
    let leader = topic(&cluster, "t").await;
    cluster.in_sync("t", 3).await;
    let mut kafka = at(&cluster, leader).await;
    assert_eq!(kafka.put("t", batch(&["a"], None)).await, (0, 0));
    let stopping = cluster.at(leader).broker();
    let stopped = tokio::spawn(async move { stopping.shutdown().await });
    until("another broker leads", async || {
        let other = cluster.at(leader % 3 + 1);
        let next = other.partition_view("t", 0).await?.leader_id?;
        (next != leader).then_some(())
    })
    .await;
    let mut other = at(&cluster, leader % 3 + 1).await;
    let listed = other.call(&metadata::Request::default(), 12).await.brokers;
    assert!(listed.iter().all(|one| one.node_id != leader), "{listed:?}");
    let rejected = kafka.put("t", batch(&["b"], None)).await.0;
    assert_eq!(rejected, Code::NotLeaderOrFollower.number());
    stopped.await.unwrap().unwrap();
}

/// Mimics sarama's idempotent producer, which asks any broker for the leader, resends immediately
/// and fails after three errors.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_rejection_every_broker_knows_the_new_leader() {
    let cluster = Cluster::start(3).await;
    let mut leader = topic(&cluster, "t").await;
    cluster.in_sync("t", 3).await;
    for _ in 0..10 {
        let (next, any) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let mut kafka = at(&cluster, leader).await;
        let writes = async {
            while kafka.put("t", batch(&["a"], None)).await.0 == 0 {}
            for _ in 0..3 {
                let response = cluster.at(any).partition_view("t", 0).await;
                let leads = response.and_then(|partition| partition.leader_id);
                let mut kafka = at(&cluster, leads.unwrap_or(any)).await;
                if kafka.put("t", batch(&["b"], None)).await.0 == 0 {
                    return;
                }
            }
            panic!("refused three times");
        };
        tokio::join!(writes, transfer(&cluster, "t", next));
        leader = next;
    }
}

/// The leader does not change, and has no followers left to trigger an update.
#[tokio::test(flavor = "multi_thread")]
async fn removed_replicas_are_neither_listed_nor_redirected_to() {
    let cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 1).await;
    let leader = until("a leader", async || {
        cluster.at(1).partition_view("t", 0).await?.leader_id
    });
    let leader = leader.await;
    let mut kafka = at(&cluster, leader).await;
    assert_eq!(kafka.put("t", batch(&["a"], None)).await, (0, 0));
    let leading = cluster.at(leader);
    let others = (1..=3).filter(|id| *id != leader);
    for brokers in [[leader].into_iter().chain(others).collect(), vec![leader]] {
        let request = MovePartitionRequest {
            topic: Some(by_name("t")),
            brokers,
            ..Default::default()
        };
        let begun = leading.admin().move_partition(request).await.unwrap();
        let operation = ended(leading, &begun.into_inner().operation.unwrap()).await;
        assert_eq!(operation.state(), OperationState::Done, "{operation:?}");
    }
    let seen = leading.partition_view("t", 0).await.unwrap();
    assert_eq!((seen.replicas, seen.in_sync), (vec![leader], vec![leader]));
    let response = &kafka.topic("t").await.partitions[0];
    assert_eq!(response.isr_nodes, [leader]);
    for other in (1..=3).filter(|id| *id != leader) {
        let mut near = from_offsets("t", &[(0, 0)]);
        near.rack_id = rack(other);
        let response = kafka.call(&near, 12).await;
        assert_eq!(
            response.responses[0].partitions[0].preferred_read_replica,
            -1
        );
        assert_eq!(read(&response), [(0, 0, vec!["a".to_owned()])]);
    }
    until("the leader knows that it is alone", async || {
        let (_, page) = leading.http("/metrics/detailed").await;
        (!page.contains("timberline_partition_replication_lag_records{topic=\"t\"")).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_compacted_topic_or_classic_group_raises_the_feature_level() {
    for is_group in [false, true] {
        let cluster = Cluster::start_with(3, |config| config.cluster.bootstrap_level = 1).await;
        let leader = topic(&cluster, "t").await;
        let level = async || {
            cluster
                .at(1)
                .metadata_view()
                .await
                .cluster
                .unwrap()
                .feature_level
        };
        assert_eq!(level().await, 1);
        if is_group {
            let coordinator = until("a coordinator", async || {
                Some(at(&cluster, leader).await.coordinator("g").await?.0)
            });
            let mut kafka = at(&cluster, coordinator.await).await;
            join_as_only_member(&mut kafka, "g", "t").await;
        } else {
            let mut compacted = create("kept", 1, 1);
            let policy = ("cleanup.policy".to_owned(), "compact".to_owned());
            compacted.config.extend([policy]);
            cluster
                .at(leader)
                .admin()
                .create_topic(compacted)
                .await
                .unwrap();
        }
        until("the level rises", async || {
            (level().await == 2).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_with_a_failed_disk_answers_for_unknown_topics_and_disconnects() {
    let cluster = Cluster::start(3).await;
    let failed = cluster.controller().await % 3 + 1;
    let well = cluster.at(failed % 3 + 1);
    cluster.topic("t", 1, 3).await;
    cluster.at(failed).disk.fail_next_sync("");
    until("its disk has failed", async || {
        let _ = put(well.channel(), once("t", 0, "x", None)).await;
        let (_, message) = cluster.at(failed).http("/readyz").await;
        message.starts_with("read-only").then_some(())
    })
    .await;
    let mut kafka = at(&cluster, failed).await;
    assert_eq!(kafka.topic("t").await.error_code, 0);
    let created = well.admin().create_topic(create("newer", 2, 2)).await;
    created.unwrap();
    assert_eq!(kafka.topic("newer").await.partitions.len(), 2);
    assert_eq!(kafka.frame().await, None);
}

/// The broker cannot distinguish a failure of the other brokers from its own isolation.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_broker_without_a_controller_lists_all_brokers_and_disconnects() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 3).await;
    for id in [2, 3] {
        cluster.at_mut(id).crash(false).await;
    }
    until("it is not ready", async || {
        let (_, message) = cluster.at(1).http("/readyz").await;
        message.starts_with("no controller").then_some(())
    })
    .await;
    let mut kafka = at(&cluster, 1).await;
    let only_brokers = metadata::Request {
        topics: Some(Vec::new()),
        ..Default::default()
    };
    assert_eq!(kafka.call(&only_brokers, 12).await.brokers.len(), 3);
    assert_eq!(kafka.topic("t").await.partitions[0].leader_id, -1);
    assert_eq!(kafka.frame().await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_controller_clients_get_codes_that_they_retry() {
    let mut cluster = Cluster::start(3).await;
    let survivor = cluster.controller().await % 3 + 1;
    for id in (1..=3).filter(|id| *id != survivor) {
        cluster.at_mut(id).crash(false).await;
    }
    let (mut producer, mut consumer) = (at(&cluster, survivor).await, at(&cluster, survivor).await);
    let init = init_producer_id::Request::default();
    let find = find_coordinator::Request {
        key: "g".to_owned(),
        ..find_coordinator::Request::default()
    };
    let (init, find) = tokio::join!(producer.call(&init, 4), consumer.call(&find, 3));
    // Version 1 has no error code for the whole group.
    let offsets = offset_fetch::Request {
        group_id: "g".to_owned(),
        topics: Some(vec![offset_fetch::OffsetFetchRequestTopic {
            name: "t".to_owned(),
            partition_indexes: vec![0],
        }]),
        ..offset_fetch::Request::default()
    };
    let offsets = consumer.call(&offsets, 1).await;
    assert_eq!(
        offsets.topics[0].partitions[0].error_code,
        Code::NotCoordinator.number()
    );
    assert_eq!(init.error_code, Code::CoordinatorLoadInProgress.number());
    assert_eq!(find.error_code, Code::CoordinatorNotAvailable.number());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_election_moves_only_the_named_partitions() {
    let cluster = Cluster::start(3).await;
    cluster.topic("t", 2, 3).await;
    let preferred = cluster.preferred_leader("t", 0).await;
    transfer(&cluster, "t", preferred % 3 + 1).await;
    let mut kafka = at(&cluster, 1).await;
    let mut elect = async |partitions: Vec<i32>| {
        let topic = "t".to_owned();
        let request = elect_leaders::Request {
            topic_partitions: Some(vec![elect_leaders::TopicPartitions { topic, partitions }]),
            ..elect_leaders::Request::default()
        };
        let topics = kafka.call(&request, 2).await.replica_election_results;
        let results = topics.into_iter().flat_map(|topic| topic.partition_result);
        Vec::from_iter(results.map(|result| (result.partition_id, result.error_code)))
    };
    cluster.in_sync("t", 3).await;
    assert_eq!(elect(Vec::new()).await, []);
    let results = elect(vec![1]).await;
    assert!(matches!(results[..], [(1, _)]), "{results:?}");
}

/// sarama makes four attempts, 100 ms apart.
#[tokio::test(flavor = "multi_thread")]
async fn the_third_attempt_of_a_forgotten_producer_succeeds() {
    let cluster = Cluster::start(3).await;
    let mut kafka = at(&cluster, topic(&cluster, "t").await).await;
    until("the leader writes", async || {
        (kafka.put("t", batch(&["a"], None)).await.0 == 0).then_some(())
    })
    .await;
    let mut codes = Vec::new();
    for _ in 0..3 {
        codes.push(kafka.put("t", batch(&["b"], Some((7, 0, 70)))).await.0);
    }
    assert_eq!(codes[2], 0, "{codes:?}");
}
