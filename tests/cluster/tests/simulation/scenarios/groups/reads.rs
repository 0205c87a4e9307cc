//! Reads of groups write nothing, and are linearizable.

use timberline_broker::config::Span;
use timberline_kafka::messages::{describe_groups, list_groups, offset_fetch};
use timberline_proto::internal_topics::GROUPS;
use timberline_proto::v1::*;
use timberline_test_cluster::*;

async fn commit(broker: &Member, group: &str, offset: i64) -> Option<()> {
    let item = CommitItem {
        topic: Some(by_name("t")),
        offset,
        anywhere: true,
        ..CommitItem::default()
    };
    let results = super::commit(broker.channel(), group, None, vec![item]).await;
    results.ok()?[0].is_none().then_some(())
}

/// The offset of each group, or `None` after an error. -1 means that a group has none.
async fn offsets(
    client: &mut kafka::Client,
    groups: &[String],
    require_stable: bool,
) -> Vec<Option<i64>> {
    let group = |id: &String| offset_fetch::OffsetFetchRequestGroup {
        group_id: id.clone(),
        topics: None,
        ..Default::default()
    };
    let request = offset_fetch::Request {
        groups: groups.iter().map(group).collect(),
        require_stable,
        ..Default::default()
    };
    let found = client.call(&request, 8).await.groups;
    assert!(found.iter().map(|group| &group.group_id).eq(groups));
    let offset = |group: &offset_fetch::OffsetFetchResponseGroup| {
        let first = group.topics.first();
        (group.error_code == 0)
            .then(|| first.map_or(-1, |topic| topic.partitions[0].committed_offset))
    };
    found.iter().map(offset).collect()
}

/// The state of each group, or `None` after an error.
async fn states(client: &mut kafka::Client, groups: &[String]) -> Vec<Option<String>> {
    let request = describe_groups::Request {
        groups: groups.to_vec(),
        ..Default::default()
    };
    let found = client.call(&request, 5).await.groups.into_iter();
    found
        .map(|group| (group.error_code == 0).then_some(group.group_state))
        .collect()
}

async fn listed(client: &mut kafka::Client) -> Vec<String> {
    let found = client
        .call(&list_groups::Request::default(), 4)
        .await
        .groups;
    found.into_iter().map(|group| group.group_id).collect()
}

async fn connect(broker: &Member) -> kafka::Client {
    kafka::Client::connect(broker.broker().kafka_addr().unwrap()).await
}

/// The end offsets of the log of all groups.
async fn log_ends(broker: &Member) -> Vec<i64> {
    let topics = broker
        .admin()
        .list_topics(ListTopicsRequest {
            include_internal: true,
        })
        .await
        .unwrap()
        .into_inner()
        .topics;
    let topic = topics
        .into_iter()
        .find(|topic| topic.name == GROUPS)
        .unwrap();
    let item = |partition: &PartitionInfo| ListOffsetsItem {
        topic: Some(by_name(GROUPS)),
        partition: partition.partition,
        at: Some(list_offsets_item::At::Latest(true)),
    };
    let request = ListOffsetsRequest {
        items: topic.partitions.iter().map(item).collect(),
    };
    until("each partition reports its end", async || {
        let results = broker
            .consumer()
            .list_offsets(request.clone())
            .await
            .ok()?
            .into_inner()
            .results;
        results
            .iter()
            .map(|end| end.error.is_none().then_some(end.offset))
            .collect()
    })
    .await
}

#[apply(scenario!)]
async fn any_broker_answers_for_many_groups_without_a_write() {
    let cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 3).await;
    let groups = Vec::from_iter((0..40).map(|number| format!("g{number}")));
    // The last group does not exist.
    for (offset, group) in (0..39).zip(&groups) {
        until("the offset is committed", async || {
            commit(cluster.at(1), group, offset).await
        })
        .await;
    }
    let (before, mut all) = (log_ends(cluster.at(1)).await, Vec::new());
    for broker in cluster.up() {
        let client = &mut connect(broker).await;
        for require_stable in [false, true] {
            let expected = Vec::from_iter((0..39).chain([-1]).map(Some));
            assert_eq!(offsets(client, &groups, require_stable).await, expected);
        }
        let expected = ["Empty"; 39].into_iter().chain(["Dead"]);
        assert_eq!(
            states(client, &groups).await,
            Vec::from_iter(expected.map(|state| Some(state.to_owned())))
        );
        all.extend(listed(client).await);
    }
    all.sort_by_key(|group| group[1..].parse::<usize>().unwrap());
    assert_eq!(all, groups[..39]);
    assert_eq!(log_ends(cluster.at(1)).await, before);
}

/// Its long timeout stands for a paused process, which learns late that it no longer leads.
#[apply(scenario!)]
async fn a_deposed_coordinator_answers_no_read() {
    let mut cluster = Cluster::of(3);
    cluster.at_mut(1).config.cluster.election_timeout = Span(600_000);
    cluster.start_all().await;
    cluster.topic("t", 1, 3).await;
    let (old, other) = (cluster.at(1), cluster.at(2));
    let client = &mut connect(old).await;
    client.await_coordinator("any").await;
    transfer(&cluster, GROUPS, 1).await;
    let mut groups = Vec::new();
    for group in (0..).map(|number| format!("g{number}")) {
        if client
            .coordinator(&group)
            .await
            .is_some_and(|(id, _)| id == 1)
        {
            groups.push(group);
        }
        if groups.len() == 3 {
            break;
        }
    }
    let [advanced, deleted, created] = &groups[..] else {
        unreachable!()
    };
    for group in [advanced, deleted] {
        until("the offset is committed", async || {
            commit(old, group, 1).await
        })
        .await;
    }
    assert_eq!(
        offsets(client, &groups, false).await,
        [Some(1), Some(1), Some(-1)]
    );

    for id in [2, 3] {
        turmoil::hold(old.host(), cluster.at(id).host());
    }
    for group in [advanced, created] {
        until("another coordinator commits", async || {
            commit(other, group, 2).await
        })
        .await;
    }
    let group_id = deleted.clone();
    let deletion = DeleteGroupRequest { group_id };
    until("it deletes a group", async || {
        super::groups(other.channel())
            .delete_group(deletion.clone())
            .await
            .ok()
    })
    .await;

    for require_stable in [false, true] {
        assert_eq!(
            offsets(client, &groups, require_stable).await,
            [None; 3],
            "a stale answer"
        );
    }
    assert_eq!(
        states(client, &groups).await,
        [None, None, None],
        "a stale answer"
    );
    assert!(!listed(client).await.contains(deleted), "a stale answer");
    let request = FetchOffsetsRequest {
        group_id: advanced.clone(),
        ..Default::default()
    };
    let fetched = super::groups(old.channel()).fetch_offsets(request).await;
    assert!(fetched.is_err(), "a stale answer: {fetched:?}");
    let coordinator = client.coordinator(advanced).await;
    assert_eq!(
        coordinator.map(|(id, _)| id),
        Some(1),
        "the broker has not noticed yet"
    );
}
