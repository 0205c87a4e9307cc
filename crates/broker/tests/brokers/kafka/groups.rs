//! Both consumer group protocols on one broker, and how their groups appear over gRPC.

use timberline_kafka::Code;
use timberline_kafka::messages::{
    consumer_group_heartbeat, heartbeat, incremental_alter_configs, join_group, offset_commit,
    offset_fetch, sync_group,
};
use timberline_proto::v1::group_service_client::GroupServiceClient;
use timberline_proto::v1::{
    DeleteOffsetsRequest, DescribeGroupRequest, ExplainGroupRequest, FetchOffsetsTopic, GroupState,
    ListGroupsRequest,
};
use timberline_test_cluster::until;

use super::client::Client;
use crate::e2e::support::{TestBroker, batch, by_name};

/// A JoinGroup request that subscribes to one topic.
pub(super) fn join(group: &str, member: &str, topic: &str) -> join_group::Request {
    let wanted = timberline_kafka::consumer::Subscription {
        topics: vec![topic.to_owned()],
        ..Default::default()
    };
    join_group::Request {
        group_id: group.to_owned(),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 10_000,
        member_id: member.to_owned(),
        protocol_type: "consumer".to_owned(),
        protocols: vec![join_group::JoinGroupRequestProtocol {
            name: "range".to_owned(),
            metadata: timberline_kafka::consumer::write(&wanted),
        }],
        ..join_group::Request::default()
    }
}

/// Joins as the only member and assigns partition 0. Returns the member ID and generation.
pub(super) async fn join_as_only_member(
    kafka: &mut Client,
    group: &str,
    topic: &str,
) -> (String, i32) {
    kafka.await_coordinator(group).await;
    let first = kafka.call(&join(group, "", topic), 7).await;
    assert_eq!(first.error_code, Code::MemberIdRequired.number());
    let joined = kafka.call(&join(group, &first.member_id, topic), 7).await;
    assert_eq!((joined.error_code, joined.members.len()), (0, 1));
    let share = timberline_kafka::consumer::Assignment {
        assigned_partitions: vec![timberline_kafka::consumer::TopicPartitions {
            topic: topic.to_owned(),
            partitions: vec![0],
        }],
        ..Default::default()
    };
    let request = sync_group::Request {
        group_id: group.to_owned(),
        generation_id: joined.generation_id,
        member_id: joined.member_id.clone(),
        assignments: vec![sync_group::SyncGroupRequestAssignment {
            member_id: joined.member_id.clone(),
            assignment: timberline_kafka::consumer::write(&share),
        }],
        ..sync_group::Request::default()
    };
    let synced = kafka.call(&request, 5).await;
    assert_eq!(synced.error_code, 0);
    assert_eq!(synced.assignment, timberline_kafka::consumer::write(&share));
    (joined.member_id, joined.generation_id)
}

pub(super) fn commit(
    group: &str,
    (member, epoch): (&str, i32),
    topic: &str,
    offset: i64,
) -> offset_commit::Request {
    let partition = offset_commit::OffsetCommitRequestPartition {
        committed_offset: offset,
        ..Default::default()
    };
    offset_commit::Request {
        group_id: group.to_owned(),
        generation_id_or_member_epoch: epoch,
        member_id: member.to_owned(),
        topics: vec![offset_commit::OffsetCommitRequestTopic {
            name: topic.to_owned(),
            partitions: vec![partition],
            ..Default::default()
        }],
        ..offset_commit::Request::default()
    }
}

#[tokio::test]
async fn a_classic_group_is_seen_by_the_other_protocol_with_its_offsets_and_lag() {
    let broker = TestBroker::start().await;
    broker.topic("t", 1, &[]).await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    kafka.put("t", batch(&["a", "b", "c"], None)).await;
    let (member, generation) = join_as_only_member(&mut kafka, "g", "t").await;
    let code = |response: &offset_commit::Response| response.topics[0].partitions[0].error_code;
    let member_commit = commit("g", (&member, generation), "t", 1);
    assert_eq!(code(&kafka.call(&member_commit, 8).await), 0);
    let old = commit("g", (&member, generation - 1), "t", 2);
    let illegal = Code::IllegalGeneration.number();
    assert_eq!(code(&kafka.call(&old, 8).await), illegal);
    let nobody = commit("g", ("", -1), "t", 2);
    let unknown = Code::UnknownMemberId.number();
    assert_eq!(code(&kafka.call(&nobody, 8).await), unknown);
    let query = DescribeGroupRequest {
        group_id: "g".to_owned(),
        ..DescribeGroupRequest::default()
    };
    let mut groups = GroupServiceClient::new(broker.channel.clone());
    let seen = groups.describe_group(query).await.unwrap().into_inner();
    assert_eq!(seen.state(), GroupState::Stable);
    assert_eq!(
        (&*seen.assignor, &*seen.members[0].client_id),
        ("range", "a-test")
    );
    assert_eq!(seen.members[0].client_address, "127.0.0.1");
    let partition = &seen.partitions[0];
    assert_eq!((&*partition.member_id, partition.lag), (&*member, Some(2)));
}

#[tokio::test]
async fn a_classic_member_keeps_its_partition_of_a_recreated_topic() {
    let broker = TestBroker::start().await;
    broker.topic("t", 1, &[]).await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    let (member, _) = join_as_only_member(&mut kafka, "g", "t").await;
    let deletion = timberline_kafka::messages::delete_topics::Request {
        topic_names: vec!["t".to_owned()],
        ..Default::default()
    };
    assert_eq!(kafka.call(&deletion, 1).await.responses[0].error_code, 0);
    broker.topic("t", 2, &[]).await;
    let query = DescribeGroupRequest {
        group_id: "g".to_owned(),
        ..DescribeGroupRequest::default()
    };
    let mut groups = GroupServiceClient::new(broker.channel.clone());
    let seen = groups.describe_group(query).await.unwrap().into_inner();
    let owners = (seen.partitions.iter()).map(|at| (&*at.topic, at.partition, &*at.member_id));
    assert_eq!(Vec::from_iter(owners), [("t", 0, &*member), ("t", 1, "")]);
}

#[tokio::test]
async fn consumer_protocol_members_share_partitions() {
    let broker = TestBroker::start().await;
    broker.topic("t", 4, &[]).await;
    let address = broker.broker().kafka_addr().unwrap();
    let heartbeat_request =
        |id: &str, epoch, topic: Option<&str>| consumer_group_heartbeat::Request {
            group_id: "g".to_owned(),
            member_id: id.to_owned(),
            member_epoch: epoch,
            rebalance_timeout_ms: 10_000,
            subscribed_topic_names: topic.map(|topic| vec![topic.to_owned()]),
            topic_partitions: topic.map(|_| Vec::new()),
            ..consumer_group_heartbeat::Request::default()
        };
    let count = |response: &consumer_group_heartbeat::Response| {
        let response = response
            .assignment
            .as_ref()
            .map(|all| &all.topic_partitions);
        response.map(|all| {
            all.iter()
                .map(|entry| entry.partitions.len())
                .sum::<usize>()
        })
    };
    let mut a = Client::connect(address).await;
    a.await_coordinator("g").await;
    let first = a.call(&heartbeat_request("a", 0, Some("t")), 1).await;
    assert_eq!((first.error_code, count(&first)), (0, Some(4)));
    let mut b = Client::connect(address).await;
    let second = b.call(&heartbeat_request("b", 0, Some("t")), 1).await;
    assert_eq!((second.error_code, count(&second)), (0, Some(0)));
    // `b` receives partitions only after `a` has revoked them.
    let mut owned = first.assignment.unwrap().topic_partitions;
    let mut epoch = first.member_epoch;
    let mut of_b = 0;
    for _ in 0..200 {
        let mut request = heartbeat_request("a", epoch, None);
        request.topic_partitions = Some(owned.clone());
        let response = a.call(&request, 1).await;
        assert_eq!(response.error_code, 0);
        epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            owned = assignment.topic_partitions;
        }
        let response = b
            .call(&heartbeat_request("b", second.member_epoch, None), 1)
            .await;
        of_b = count(&response).unwrap_or(of_b);
        if of_b == 2 {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    assert_eq!((owned[0].partitions.len(), of_b), (2, 2));
    // An unknown member must rejoin, and a leaving member releases its partitions.
    let stranger = b.call(&heartbeat_request("x", 5, None), 1).await;
    assert_eq!(stranger.error_code, Code::FencedMemberEpoch.number());
    let left = b.call(&heartbeat_request("b", -1, None), 1).await;
    assert_eq!((left.error_code, left.member_epoch), (0, -1));
}

/// A client sends an empty subscription when its pattern matches no topic yet. Also checks that a
/// 24-hour rebalance timeout is accepted.
#[tokio::test]
async fn a_member_may_have_an_empty_subscription() {
    let broker = TestBroker::start().await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    kafka.await_coordinator("g").await;
    let mut request = consumer_group_heartbeat::Request {
        group_id: "g".to_owned(),
        member_id: "a".to_owned(),
        rebalance_timeout_ms: 86_400_000,
        subscribed_topic_names: Some(Vec::new()),
        topic_partitions: Some(Vec::new()),
        ..consumer_group_heartbeat::Request::default()
    };
    let response = kafka.call(&request, 1).await;
    assert_eq!((response.error_code, response.error_message), (0, None));
    broker.topic("t", 2, &[]).await;
    (request.member_epoch, request.subscribed_topic_names) =
        (response.member_epoch, Some(vec!["t".to_owned()]));
    let mut parts = 0;
    while parts == 0 {
        let response = kafka.call(&request, 1).await;
        assert_eq!((response.error_code, response.error_message), (0, None));
        request.member_epoch = response.member_epoch;
        request.topic_partitions = None;
        let given = response.assignment.map(|all| all.topic_partitions);
        parts = given.map_or(0, |all| {
            all.iter().map(|entry| entry.partitions.len()).sum()
        });
    }
    assert_eq!(parts, 2);
}

#[tokio::test]
async fn concurrent_commits_share_syncs_and_keep_their_order() {
    const RUN: i64 = 50;
    let broker = TestBroker::start().await;
    broker.topic("t", 1, &[]).await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    let (member, generation) = join_as_only_member(&mut kafka, "g", "t").await;
    let group = offset_fetch::OffsetFetchRequestGroup {
        group_id: "g".to_owned(),
        topics: None,
        ..Default::default()
    };
    let query = offset_fetch::Request {
        groups: vec![group],
        ..offset_fetch::Request::default()
    };
    let syncs = || async {
        let series = "timberline_fsync_duration_seconds_count{kind=\"journal\"}";
        let (_, page) = broker.http("/metrics").await;
        let count = page.lines().find_map(|line| line.strip_prefix(series));
        count.unwrap().trim().parse::<f64>().unwrap()
    };
    let before = syncs().await;
    // Each run commits descending offsets, then sends a rejected commit, an invalid one and a
    // query.
    for run in 1..=4 {
        for offset in (run * RUN..(run + 1) * RUN).rev() {
            kafka
                .send(&commit("g", (&member, generation), "t", offset), 8)
                .await;
        }
        kafka
            .send(&commit("g", (&member, generation - 1), "t", 1), 8)
            .await;
        kafka
            .send(&commit("", (&member, generation), "t", 1), 8)
            .await;
        kafka.send(&query, 8).await;
    }
    let rejections = [Code::IllegalGeneration, Code::InvalidGroupId].map(Code::number);
    for run in 1..=4 {
        for expected in [0; RUN as usize].into_iter().chain(rejections) {
            let response = kafka.receive::<offset_commit::Request>().await;
            assert_eq!(response.topics[0].partitions[0].error_code, expected);
        }
        let response = kafka.receive::<offset_fetch::Request>().await;
        let committed = response.groups[0].topics[0].partitions[0].committed_offset;
        assert_eq!(committed, run * RUN);
    }
    let shared = syncs().await - before;
    assert!(shared < (4 * RUN) as f64, "{shared} syncs");
}

#[tokio::test]
async fn unknown_groups_have_no_offsets() {
    let broker = TestBroker::start().await;
    broker.topic("t", 1, &[]).await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    let group = offset_fetch::OffsetFetchRequestGroup {
        group_id: "g".to_owned(),
        topics: Some(vec![offset_fetch::OffsetFetchRequestTopics {
            name: "t".to_owned(),
            partition_indexes: vec![0],
            ..Default::default()
        }]),
        ..Default::default()
    };
    let query = offset_fetch::Request {
        groups: vec![group],
        ..offset_fetch::Request::default()
    };
    let offset = |response: &offset_fetch::Response| {
        let group = &response.groups[0];
        (
            group.error_code,
            group.topics[0].partitions[0].committed_offset,
        )
    };
    assert_eq!(offset(&kafka.call(&query, 8).await), (0, -1));
    // An empty group accepts any offset from a non-member.
    let response = kafka.call(&commit("g", ("", -1), "t", 70), 8).await;
    assert_eq!(response.topics[0].partitions[0].error_code, 0);
    assert_eq!(offset(&kafka.call(&query, 8).await), (0, 70));
    // KafkaJS resets its position this way.
    let response = kafka.call(&commit("g", ("", -1), "t", -2), 8).await;
    assert_eq!(response.topics[0].partitions[0].error_code, 0);
    assert_eq!(offset(&kafka.call(&query, 8).await), (0, -1));
}

/// After UNKNOWN_MEMBER_ID, the two members would replace each other forever.
#[tokio::test]
async fn replaced_static_member_is_fenced_on_commit() {
    let broker = TestBroker::start().await;
    broker.topic("t", 1, &[]).await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    kafka.await_coordinator("g").await;
    let mut request = join("g", "", "t");
    request.group_instance_id = Some("pod-0".to_owned());
    let old = kafka.call(&request, 7).await;
    let new = kafka.call(&request, 7).await;
    assert_eq!((old.error_code, new.error_code), (0, 0));
    let mut late = commit("g", (&old.member_id, old.generation_id), "t", 1);
    late.group_instance_id = request.group_instance_id;
    let response = kafka.call(&late, 8).await;
    let fenced = Code::FencedInstanceId.number();
    assert_eq!(response.topics[0].partitions[0].error_code, fenced);
}

#[tokio::test]
async fn instance_id_is_reusable_after_a_static_member_is_gone() {
    let broker = TestBroker::start().await;
    broker.topic("t", 1, &[]).await;
    let address = broker.broker().kafka_addr().unwrap();
    let first = |id: &str| consumer_group_heartbeat::Request {
        group_id: "g".to_owned(),
        member_id: id.to_owned(),
        instance_id: Some("pod-0".to_owned()),
        rebalance_timeout_ms: 10_000,
        subscribed_topic_names: Some(vec!["t".to_owned()]),
        topic_partitions: Some(Vec::new()),
        ..consumer_group_heartbeat::Request::default()
    };
    let mut runs = Client::connect(address).await;
    runs.await_coordinator("g").await;
    assert_eq!(runs.call(&first("a"), 1).await.error_code, 0);
    let mut comes = Client::connect(address).await;
    let held = Code::UnreleasedInstanceId.number();
    assert_eq!(comes.call(&first("b"), 1).await.error_code, held);
    drop(runs);
    let mut code = held;
    while code == held {
        code = comes.call(&first("b"), 1).await.error_code;
    }
    assert_eq!(code, 0);
}

/// A group is moved to the new protocol member by member, and back.
#[tokio::test]
async fn members_of_both_protocols_share_partitions_during_migration() {
    let broker = TestBroker::start().await;
    broker.topic("t", 4, &[]).await;
    let address = broker.broker().kafka_addr().unwrap();
    let mut old = Client::connect(address).await;
    let (id, first) = join_as_only_member(&mut old, "g", "t").await;
    let heartbeat_request = |epoch, topic: Option<&str>| consumer_group_heartbeat::Request {
        group_id: "g".to_owned(),
        member_id: "new".to_owned(),
        member_epoch: epoch,
        rebalance_timeout_ms: 10_000,
        subscribed_topic_names: topic.map(|topic| vec![topic.to_owned()]),
        topic_partitions: topic.map(|_| Vec::new()),
        ..consumer_group_heartbeat::Request::default()
    };
    let mut new = Client::connect(address).await;
    let mut response = new.call(&heartbeat_request(0, Some("t")), 1).await;
    assert_eq!(response.error_code, 0, "{:?}", response.error_message);
    // The classic member owned partition 0 and may commit offsets for that partition until required
    // to rejoin.
    let commits = old.call(&commit("g", (&id, first), "t", 0), 8).await;
    assert_eq!(commits.topics[0].partitions[0].error_code, 0);
    let again = Code::RebalanceInProgress.number();
    let mut share = async |generation: i32| {
        let lives = heartbeat::Request {
            group_id: "g".to_owned(),
            generation_id: generation,
            member_id: id.clone(),
            ..heartbeat::Request::default()
        };
        while old.call(&lives, 4).await.error_code != again {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        let joined = old.call(&join("g", &id, "t"), 7).await;
        assert_eq!((joined.error_code, joined.members.len()), (0, 0));
        let query = sync_group::Request {
            group_id: "g".to_owned(),
            generation_id: joined.generation_id,
            member_id: id.clone(),
            ..sync_group::Request::default()
        };
        let synced = old.call(&query, 5).await;
        assert_eq!(synced.error_code, 0);
        let all = timberline_kafka::consumer::read(synced.assignment).unwrap();
        let all: timberline_kafka::consumer::Assignment = all;
        let parts = all.assigned_partitions.into_iter();
        let parts = parts
            .flat_map(|entry| entry.partitions)
            .collect::<Vec<i32>>();
        (joined.generation_id, parts)
    };
    let (generation, mut parts) = share(first).await;
    assert_eq!(parts.len(), 2, "{parts:?}");
    while response.assignment.as_ref().is_none_or(|all| {
        let all = all.topic_partitions.iter();
        all.map(|entry| entry.partitions.len()).sum::<usize>() < 2
    }) {
        let epoch = response.member_epoch;
        let mut owns = heartbeat_request(epoch, None);
        owns.topic_partitions = response.assignment.take().map(|all| {
            let all = all.topic_partitions.into_iter();
            all.map(|entry| consumer_group_heartbeat::TopicPartitions {
                topic_id: entry.topic_id,
                partitions: entry.partitions,
            })
            .collect()
        });
        response = new.call(&owns, 1).await;
        assert_eq!(response.error_code, 0);
    }
    let new_ones = response.assignment.unwrap().topic_partitions.remove(0);
    parts.extend(new_ones.partitions);
    parts.sort_unstable();
    assert_eq!(parts, [0, 1, 2, 3], "each is read by one");
    assert_eq!(
        new.call(&heartbeat_request(-1, None), 1).await.error_code,
        0
    );
    let (_, parts) = share(generation).await;
    assert_eq!(parts.len(), 4, "the last one has all");
}

/// Two versions of an application start together, so server-side assignment begins during the first
/// classic rebalance.
#[tokio::test]
async fn a_new_group_with_members_of_both_protocols_outlives_its_coordinator() {
    let mut broker = TestBroker::start().await;
    broker.topic("t", 2, &[]).await;
    let address = broker.broker().kafka_addr().unwrap();
    let mut old = Client::connect(address).await;
    old.await_coordinator("g").await;
    // A member receives its ID and never rejoins, so the group has only a commit.
    old.call(&join("promised", "", "t"), 7).await;
    let response = old.call(&commit("promised", ("", -1), "t", 0), 8).await;
    assert_eq!(response.topics[0].partitions[0].error_code, 0);
    let first = old.call(&join("g", "", "t"), 7).await;
    old.send(&join("g", &first.member_id, "t"), 7).await;
    until("the classic member has joined", async || {
        let query = DescribeGroupRequest {
            group_id: "g".to_owned(),
            ..DescribeGroupRequest::default()
        };
        let mut groups = GroupServiceClient::new(broker.channel.clone());
        let seen = groups.describe_group(query).await.ok()?;
        seen.into_inner().members.pop()
    })
    .await;
    let heartbeat_request = consumer_group_heartbeat::Request {
        group_id: "g".to_owned(),
        member_id: "new".to_owned(),
        rebalance_timeout_ms: 10_000,
        subscribed_topic_names: Some(vec!["t".to_owned()]),
        topic_partitions: Some(Vec::new()),
        ..consumer_group_heartbeat::Request::default()
    };
    let mut new = Client::connect(address).await;
    assert_eq!(new.call(&heartbeat_request, 1).await.error_code, 0);
    let again = old.receive::<join_group::Request>().await;
    assert_eq!(again.error_code, Code::RebalanceInProgress.number());
    drop((old, new));
    broker.restart().await;
    let mut groups = GroupServiceClient::new(broker.channel.clone());
    let listed = groups.list_groups(ListGroupsRequest::default()).await;
    let listed = listed.unwrap().into_inner();
    let names: Vec<&str> = listed.groups.iter().map(|entry| &*entry.group_id).collect();
    assert_eq!((names, listed.errors.len()), (vec!["g", "promised"], 0));
}

fn set_group_config(key: &str, value: &str) -> incremental_alter_configs::Request {
    incremental_alter_configs::Request {
        resources: vec![incremental_alter_configs::AlterConfigsResource {
            resource_type: 32,
            resource_name: "g".to_owned(),
            configs: vec![incremental_alter_configs::AlterableConfig {
                name: key.to_owned(),
                config_operation: 0,
                value: Some(value.to_owned()),
            }],
        }],
        ..Default::default()
    }
}

#[tokio::test]
async fn a_member_follows_the_settings_of_its_group_and_outlives_a_short_poll_interval() {
    let broker = TestBroker::start().await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    broker.topic("t", 1, &[]).await;
    kafka.await_coordinator("g").await;
    for (key, value, code) in [
        ("consumer.session.timeout.ms", "50000", Code::None),
        ("consumer.session.timeout.ms", "5", Code::InvalidConfig),
        (
            "consumer.heartbeat.interval.ms",
            "50000",
            Code::InvalidConfig,
        ),
        ("consumer.heartbeat.interval.ms", "1500", Code::None),
    ] {
        let response = kafka.call(&set_group_config(key, value), 1).await;
        assert_eq!(
            response.responses[0].error_code,
            code.number(),
            "{key}={value}"
        );
    }
    let mut request = consumer_group_heartbeat::Request {
        group_id: "g".to_owned(),
        member_id: "m".to_owned(),
        rebalance_timeout_ms: 1_000,
        subscribed_topic_names: Some(vec!["t".to_owned()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    let joined = kafka.call(&request, 1).await;
    assert_eq!(
        (joined.error_code, joined.heartbeat_interval_ms),
        (0, 1_500)
    );
    // The member acknowledges nothing before its next heartbeat is due.
    tokio::time::sleep(std::time::Duration::from_millis(1_500)).await;
    request.member_epoch = joined.member_epoch;
    let repeated = kafka.call(&request, 1).await;
    assert_eq!(repeated.error_code, 0, "{:?}", repeated.error_message);
    assert!(repeated.assignment.is_some());
}

/// Joins group `g` with the consumer protocol, or leaves it with epoch -1.
async fn send_heartbeat(kafka: &mut Client, topic: &str, member_epoch: i32) {
    let request = consumer_group_heartbeat::Request {
        group_id: "g".to_owned(),
        member_id: "a".to_owned(),
        member_epoch,
        rebalance_timeout_ms: 10_000,
        subscribed_topic_names: Some(vec![topic.to_owned()]),
        topic_partitions: Some(Vec::new()),
        ..consumer_group_heartbeat::Request::default()
    };
    assert_eq!(kafka.call(&request, 1).await.error_code, 0);
}

#[tokio::test]
async fn a_classic_member_with_its_own_assignor_is_reported_as_rejected() {
    let broker = TestBroker::start().await;
    broker.topic("t", 1, &[]).await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    kafka.await_coordinator("g").await;
    send_heartbeat(&mut kafka, "t", 0).await;
    let mut request = join("g", "", "t");
    request.protocols[0].name = "custom".to_owned();
    let code = kafka.call(&request, 3).await.error_code;
    assert_eq!(code, Code::InconsistentGroupProtocol.number());
    let request = ExplainGroupRequest {
        group_id: "g".to_owned(),
        ..ExplainGroupRequest::default()
    };
    let mut groups = GroupServiceClient::new(broker.channel.clone());
    let explained = groups.explain_group(request).await.unwrap().into_inner();
    let text = format!("{explained:?}");
    assert!(text.contains("incompatible with the member"), "{text}");
}

#[tokio::test]
async fn the_first_request_to_the_console_lists_the_groups() {
    let broker = TestBroker::start().await;
    broker.topic("t", 1, &[]).await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    kafka.await_coordinator("g").await;
    kafka.call(&commit("g", ("", -1), "t", 0), 8).await;
    let (_, page) = broker.http("/console/api/groups").await;
    assert!(
        page.contains(r#""id":"g""#) || !page.contains(r#""errors":[]"#),
        "{page}"
    );
}

#[tokio::test]
async fn deleting_offsets_also_removes_a_topic_without_a_commit() {
    let broker = TestBroker::start().await;
    broker.topic("t", 1, &[]).await;
    broker.topic("other", 1, &[]).await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    kafka.await_coordinator("g").await;
    kafka.call(&commit("g", ("", -1), "other", 0), 8).await;
    send_heartbeat(&mut kafka, "t", 0).await;
    send_heartbeat(&mut kafka, "t", -1).await;
    let mut groups = GroupServiceClient::new(broker.channel.clone());
    let mut reader = groups.clone();
    let mut partitions = async || {
        let request = DescribeGroupRequest {
            group_id: "g".to_owned(),
            ..DescribeGroupRequest::default()
        };
        let described = reader.describe_group(request).await.unwrap();
        described.into_inner().partitions.len()
    };
    assert_eq!(partitions().await, 2);
    let request = DeleteOffsetsRequest {
        group_id: "g".to_owned(),
        topics: vec![FetchOffsetsTopic {
            topic: Some(by_name("t")),
            partitions: Vec::new(),
        }],
    };
    groups.delete_offsets(request).await.unwrap();
    assert_eq!(partitions().await, 1);
}
