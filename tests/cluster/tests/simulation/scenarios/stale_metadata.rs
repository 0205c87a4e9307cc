//! Behaviour of restarted or isolated brokers while their metadata may be stale.

use bytes::Bytes;
use timberline_broker::config::Span;
use timberline_kafka::Code;
use timberline_proto::v1::*;
use timberline_test_cluster::*;

fn set(topic: &str, key: &str, value: &str) -> AlterConfigRequest {
    AlterConfigRequest {
        topic: Some(by_name(topic)),
        changes: vec![ConfigChange {
            key: key.to_owned(),
            value: Some(value.to_owned()),
        }],
        ..AlterConfigRequest::default()
    }
}

#[apply(scenario!)]
async fn a_returning_broker_serves_changes_made_while_it_was_offline() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("kept", 1, 3).await;
    cluster.topic("old", 1, 3).await;
    let away = cluster.controller().await;
    cluster.at_mut(away).crash(false).await;
    let other = cluster.up().next().unwrap().id;
    let changed = until("the others change the metadata", async || {
        let mut admin = cluster.at(other).admin();
        admin.create_topic(create("new", 3, 2)).await.ok()?;
        admin
            .alter_config(set("kept", "retention.ms", "77"))
            .await
            .ok()
    });
    changed.await;
    let deletion = DeleteTopicRequest {
        topic: Some(by_name("old")),
        ..DeleteTopicRequest::default()
    };
    cluster
        .at(other)
        .admin()
        .delete_topic(deletion)
        .await
        .unwrap();
    cluster.at_mut(away).start().await.unwrap();
    // Query once, as soon as the broker serves requests.
    let back = cluster.at(away);
    let named = GetMetadataRequest {
        topics: vec![by_name("new")],
        ..GetMetadataRequest::default()
    };
    let seen = back.metadata().get_metadata(named).await.unwrap();
    assert_eq!(seen.into_inner().topics[0].partitions.len(), 3);
    let listed = back.admin().list_topics(ListTopicsRequest::default()).await;
    let mut listed: Vec<_> = listed.unwrap().into_inner().topics;
    listed.sort_by(|a, b| a.name.cmp(&b.name));
    let names: Vec<_> = listed.iter().map(|topic| topic.name.as_str()).collect();
    assert_eq!(names, ["kept", "new"]);
    let config = DescribeConfigRequest {
        topic: Some(by_name("kept")),
    };
    let config = back.admin().describe_config(config).await.unwrap();
    let entries = config.into_inner().entries;
    let retention = entries
        .iter()
        .find(|one| one.key == "retention.ms")
        .unwrap();
    assert_eq!(retention.value, "77");
}

#[apply(scenario!)]
async fn without_a_controller_negative_lookups_and_listings_fail() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("there", 1, 3).await;
    for id in [1, 2] {
        cluster.at_mut(id).crash(false).await;
    }
    let left = cluster.at(3);
    let query = async |topics| {
        let named = GetMetadataRequest {
            topics,
            ..GetMetadataRequest::default()
        };
        left.metadata().get_metadata(named).await
    };
    let known = query(vec![by_name("there")]).await.unwrap().into_inner();
    assert_eq!(known.topics.len(), 1);
    let (one, all) = futures::join!(query(vec![by_name("elsewhere")]), query(Vec::new()));
    assert_eq!(reason(&one.unwrap_err()), "NO_LEADER");
    assert_eq!(reason(&all.unwrap_err()), "NO_LEADER");
    // Streams behave the same way.
    let mut producing = Producing::open(left.producer()).await;
    let topic = Bytes::from_static(&[7; 16]);
    let rejected = producing.put(&topic, batch(&["x"], None)).await.error();
    assert_eq!(rejected.reason, "NO_LEADER");
    cluster.start_all().await;
    let named = GetMetadataRequest {
        topics: vec![by_name("elsewhere")],
        ..GetMetadataRequest::default()
    };
    let seen = cluster.at(3).metadata().get_metadata(named).await.unwrap();
    assert_eq!(seen.into_inner().unknown.len(), 1);
}

/// Its long timeout stands for a paused process, which learns late that it no longer leads.
#[apply(scenario!)]
async fn a_deposed_leader_gives_no_final_answer_about_the_end_of_its_log() {
    let mut cluster = Cluster::of(3);
    cluster.at_mut(1).config.cluster.election_timeout = Span(30_000);
    cluster.start_all().await;
    cluster.topic("t", 1, 3).await;
    transfer(&cluster, "t", 1).await;
    let old = cluster.at(1);
    assert_eq!(
        put(old.channel(), once("t", 0, "first", None))
            .await
            .unwrap(),
        0
    );
    for other in [2, 3] {
        turmoil::hold(old.host(), cluster.at(other).host());
    }
    let end = until("another leader has written a record", async || {
        let leader = cluster
            .at(2)
            .partition_view("t", 0)
            .await?
            .leader_id
            .filter(|id| *id != 1)?;
        put(cluster.at(leader).channel(), once("t", 0, "second", None))
            .await
            .ok()
    })
    .await
        + 1;

    let mut client = kafka::Client::connect(old.broker().kafka_addr().unwrap()).await;
    for version in [4, 12] {
        let response = client
            .call(&kafka::from_offsets("t", &[(0, end)]), version)
            .await;
        assert_ne!(kafka::read(&response)[0].1, Code::OffsetOutOfRange.number());
    }
    let request = FetchOnceRequest {
        topic: Some(by_name("t")),
        offset: end,
        ..Default::default()
    };
    if let Err(status) = old.consumer().fetch_once(request).await {
        assert_ne!(reason(&status), "OFFSET_OUT_OF_RANGE");
    }
    assert_eq!(
        old.partition_view("t", 0)
            .await
            .map_or(Some(1), |view| view.leader_id),
        Some(1),
        "the broker has not noticed yet"
    );
}
