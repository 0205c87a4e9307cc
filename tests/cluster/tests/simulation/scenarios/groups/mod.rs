//! Consumer groups on a cluster: assignment, coordinator failover, offsets and rejected requests.

pub(crate) mod consumer;
mod reads;
mod rejections;
mod scale;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::*;
use timberline_runtime::sync::Mutex;
use timberline_test_cluster::*;
use tonic::transport::Channel;

use self::consumer::*;

/// Commits offsets through the given broker.
pub(crate) async fn commit(
    to: Channel,
    group: &str,
    member: Option<(&str, i64)>,
    items: Vec<CommitItem>,
) -> Result<Vec<Option<ApiError>>, ApiError> {
    let request = CommitRequest {
        group_id: group.to_owned(),
        member_id: member.map(|(id, _)| id.to_owned()),
        member_epoch: member.map(|(_, epoch)| epoch),
        items,
    };
    let response = groups(to).commit(request).await;
    let response = response.map_err(|status| api_error(&status))?.into_inner();
    let results = response.results.into_iter();
    Ok(results
        .map(|entry| entry.error.as_ref().map(ApiError::from_item))
        .collect())
}

pub(crate) fn item(topic: &Bytes, partition: i32, offset: i64) -> CommitItem {
    CommitItem {
        topic: Some(by_id(topic)),
        partition,
        offset,
        ..CommitItem::default()
    }
}

pub(crate) async fn fetch(to: Channel, group: &str) -> Result<BTreeMap<i32, i64>, ApiError> {
    let request = FetchOffsetsRequest {
        settled: false,
        group_id: group.to_owned(),
        topics: Vec::new(),
    };
    let response = groups(to).fetch_offsets(request).await;
    let response = response.map_err(|status| api_error(&status))?.into_inner();
    let offsets = response.offsets.into_iter();
    Ok(offsets
        .map(|entry| (entry.partition, entry.offset.unwrap()))
        .collect())
}

async fn describe(to: Channel, group: &str) -> Result<DescribeGroupResponse, ApiError> {
    let request = DescribeGroupRequest {
        group_id: group.to_owned(),
        no_lag: false,
    };
    let response = groups(to).describe_group(request).await;
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| api_error(&status))
}

pub(crate) async fn coordinator(cluster: &Cluster, group: &str) -> i32 {
    until("a coordinator", async || {
        let found = find(&cluster.addresses(), group).await?;
        let up = cluster.up().any(|entry| entry.id == found.broker_id);
        up.then_some(found.broker_id)
    })
    .await
}

/// Writes `records` records to each partition.
async fn fill(cluster: &Cluster, topic: &str, partitions: i32, records: usize) {
    for number in 0..partitions {
        let leader = cluster.leader(topic, number).await.leader_id.unwrap();
        let mut request = once(topic, number, "x", None);
        let entry = request.records.pop().unwrap();
        request.records = vec![entry; records];
        put(cluster.at(leader).channel(), request).await.unwrap();
    }
}

#[apply(scenario!)]
async fn partitions_are_reassigned_when_members_leave_or_die() {
    let cluster = Cluster::start(3).await;
    cluster.topic("t", 12, 3).await;
    let join = || Consumer::start(&cluster, join_hello("g", &["t"]));
    let first = join();
    await_balanced(&[&first], 12).await;
    let (second, third) = (join(), join());
    await_balanced(&[&first, &second, &third], 12).await;
    let described = describe(cluster.at(1).channel(), "g").await.unwrap();
    assert_eq!(described.members.len(), 3);
    assert_eq!(described.partitions.len(), 12);
    third.leave().await;
    await_balanced(&[&first, &second], 12).await;
    // The remaining member kept its partitions.
    assert_eq!(first.now().granted, 2);
    drop(second);
    await_balanced(&[&first], 12).await;
    first.leave().await;
    let described = describe(cluster.at(2).channel(), "g").await.unwrap();
    assert_eq!(described.state(), GroupState::Empty);
    assert!(described.members.is_empty());
}

#[apply(scenario!)]
async fn no_commit_is_lost_and_nothing_moves_when_coordinators_die() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 4, 3).await;
    fill(&cluster, "t", 4, 100_000).await;
    let consumer = Consumer::start(&cluster, join_hello("g", &["t"]));
    await_balanced(&[&consumer], 4).await;
    cluster.in_sync("__groups", 3).await;
    let before = consumer.now();
    let stop = Arc::new(AtomicBool::new(false));
    let acked = Arc::new(Mutex::new(0_i64));
    let committing = tokio::spawn({
        let (stop, acked, topic) = (Arc::clone(&stop), Arc::clone(&acked), topic.clone());
        let (held, brokers) = (Arc::clone(&consumer.held), Arc::clone(&consumer.brokers));
        async move {
            let mut offset = 0;
            while !stop.load(Ordering::SeqCst) {
                let known = brokers.lock().clone();
                let Some(found) = find(&known, "g").await else {
                    continue;
                };
                let to = channel(&found.address);
                let (member, epoch) = {
                    let held = held.lock();
                    (held.member.clone().unwrap(), held.epoch)
                };
                offset += 1;
                let items = (0..4).map(|number| item(&topic, number, offset)).collect();
                let result = commit(to, "g", Some((&member, epoch)), items).await;
                if let Ok(results) = result {
                    assert!(results.iter().all(Option::is_none), "{results:?}");
                    *acked.lock() = offset;
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        }
    });
    for iteration in 0..4 {
        let from = *acked.lock();
        until("commits go on", async || {
            (*acked.lock() >= from + 20).then_some(())
        })
        .await;
        let dead = coordinator(&cluster, "g").await;
        let sure = *acked.lock();
        cluster.at_mut(dead).crash(iteration % 2 == 1).await;
        consumer.brokers.lock().clone_from(&cluster.addresses());
        let next = coordinator(&cluster, "g").await;
        assert_ne!(next, dead);
        let offsets = until("offsets are read", async || {
            fetch(cluster.at(next).channel(), "g").await.ok()
        })
        .await;
        assert_eq!(offsets.len(), 4);
        assert!(
            offsets.values().all(|offset| *offset >= sure),
            "{offsets:?}"
        );
        cluster.start_all().await;
        consumer.brokers.lock().clone_from(&cluster.addresses());
        cluster.in_sync("__groups", 3).await;
    }
    stop.store(true, Ordering::SeqCst);
    committing.await.unwrap();
    let after = consumer.now();
    assert!(after.rejoined > 0);
    // The member kept its ID and partitions without interruption.
    assert_eq!(
        (after.member, after.granted, after.revoked),
        (before.member, before.granted, 0)
    );
}

#[apply(scenario!)]
async fn any_broker_serves_group_calls_and_reports_lag() {
    let cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 3, 2).await;
    fill(&cluster, "t", 3, 10).await;
    let items = (0..2).map(|number| item(&topic, number, 4 + 6 * i64::from(number)));
    let done = commit(cluster.at(1).channel(), "g", None, items.collect()).await;
    assert_eq!(done.unwrap(), [None, None]);
    for id in 1..=3 {
        let to = || cluster.at(id).channel();
        let offsets = fetch(to(), "g").await.unwrap();
        assert_eq!(offsets, BTreeMap::from([(0, 4), (1, 10)]));
        let described = describe(to(), "g").await.unwrap();
        let lags = described.partitions.iter();
        let lags: Vec<_> = lags
            .map(|entry| (entry.lag, entry.lag_ms.map(|ms| ms > 0)))
            .collect();
        // The last partition has no committed offset.
        assert_eq!(
            lags,
            [
                (Some(6), Some(true)),
                (Some(0), Some(false)),
                (Some(10), Some(true))
            ]
        );
        let listed = until("a list of all coordinators", async || {
            let listed = groups(to()).list_groups(ListGroupsRequest::default()).await;
            Some(listed.unwrap().into_inner()).filter(|listed| listed.errors.is_empty())
        });
        let listed = listed.await;
        assert_eq!(listed.groups.len(), 1);
        assert_eq!(listed.groups[0].group_id, "g");
    }
    // Reset offsets forward and backward, by timestamp and by shift.
    let reset = async |to: reset_offsets_item::To, validate_only: bool| {
        let request = ResetOffsetsRequest {
            group_id: "g".to_owned(),
            items: vec![ResetOffsetsItem {
                topic: Some(by_name("t")),
                partitions: vec![0],
                to: Some(to),
            }],
            validate_only,
        };
        let response = groups(cluster.at(2).channel()).reset_offsets(request).await;
        response.unwrap().into_inner().results.pop().unwrap()
    };
    use reset_offsets_item::To;
    let latest = reset(To::Latest(true), true).await;
    assert_eq!((latest.offset_before, latest.offset), (Some(4), 10));
    let back = reset(To::ShiftBy(-3), false).await;
    assert_eq!((back.offset_before, back.offset), (Some(4), 1));
    assert_eq!(reset(To::TimestampMs(0), false).await.offset, 0);
    assert_eq!(reset(To::Offset(7), false).await.offset, 7);
    let beyond = reset(To::Offset(11), false).await;
    assert_eq!(beyond.error.unwrap().reason, "OFFSET_OUT_OF_RANGE");
    assert_eq!(fetch(cluster.at(3).channel(), "g").await.unwrap()[&0], 7);
    // Delete the offsets.
    let request = DeleteOffsetsRequest {
        group_id: "g".to_owned(),
        topics: vec![FetchOffsetsTopic {
            topic: Some(by_id(&topic)),
            partitions: vec![1],
        }],
    };
    let mut any = groups(cluster.at(1).channel());
    let deleted = any.delete_offsets(request);
    assert!(
        deleted.await.unwrap().into_inner().results[0]
            .error
            .is_none()
    );
    assert_eq!(fetch(cluster.at(3).channel(), "g").await.unwrap().len(), 1);
    let request = DeleteGroupRequest {
        group_id: "g".to_owned(),
    };
    groups(cluster.at(1).channel())
        .delete_group(request)
        .await
        .unwrap();
    let gone = fetch(cluster.at(2).channel(), "g").await.unwrap_err();
    assert_eq!(gone.reason, Some(Reason::UnknownGroup));
}

#[apply(scenario!)]
async fn group_state_survives_a_log_rewrite() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 400, 1).await;
    let text = "m".repeat(1000);
    // Send several MiB of offset commits to one coordinator.
    for iteration in 0..12 {
        let items = (0..400).map(|number| CommitItem {
            metadata: format!("{text}{iteration}"),
            ..item(&topic, number, 0)
        });
        let done = until("a commit", async || {
            commit(cluster.at(1).channel(), "g", None, items.clone().collect())
                .await
                .ok()
        })
        .await;
        assert!(done.iter().all(Option::is_none));
    }
    let trimmed = until("the log begins with an image", async || {
        for member in cluster.up() {
            let request = DescribeTopicRequest {
                topic: Some(by_name("__groups")),
            };
            let described = member.admin().describe_topic(request).await.ok()?;
            let partitions = described.into_inner().partitions;
            if let Some(entry) = partitions.iter().find(|entry| entry.log_start_offset > 0) {
                return Some(entry.partition);
            }
        }
        None
    })
    .await;
    assert!((0..16).contains(&trimmed));
    for id in 1..=3 {
        cluster.at_mut(id).crash(true).await;
    }
    cluster.start_all().await;
    let offsets = until("offsets are read", async || {
        fetch(cluster.at(2).channel(), "g").await.ok()
    })
    .await;
    assert_eq!(offsets.len(), 400);
    let described = describe(cluster.at(3).channel(), "g").await.unwrap();
    let last = |entry: &GroupPartition| entry.metadata.ends_with("m11");
    assert!(described.partitions.iter().all(last));
}

#[apply(scenario!)]
async fn assignments_follow_created_expanded_and_deleted_topics() {
    let cluster = Cluster::start(2).await;
    cluster.topic("ta", 3, 1).await;
    let mut pattern = join_hello("g", &[]);
    pattern.subscription = Some(Subscription {
        topics: Vec::new(),
        topic_pattern: Some("t[a-z]".to_owned()),
        wait_for_topics: false,
    });
    let consumer = Consumer::start(&cluster, pattern);
    await_balanced(&[&consumer], 3).await;
    cluster.topic("tb", 2, 1).await;
    cluster.topic("other", 2, 1).await;
    await_balanced(&[&consumer], 5).await;
    let request = AddPartitionsRequest {
        topic: Some(by_name("ta")),
        total: 6,
        ..AddPartitionsRequest::default()
    };
    let mut admin = cluster.at(1).admin();
    admin.add_partitions(request).await.unwrap();
    await_balanced(&[&consumer], 8).await;
    let request = DeleteTopicRequest {
        topic: Some(by_name("ta")),
        ..DeleteTopicRequest::default()
    };
    admin.delete_topic(request).await.unwrap();
    await_balanced(&[&consumer], 2).await;
}

#[apply(scenario!)]
async fn a_group_is_balanced_after_joins_leaves_and_crashes() {
    let cluster = Cluster::start(3).await;
    cluster.topic("t", 60, 1).await;
    let start = || Consumer::start(&cluster, join_hello("g", &["t"]));
    let mut consumers = Vec::from_iter((0..4).map(|_| start()));
    await_balanced(&Vec::from_iter(&consumers), 60).await;
    consumers.push(start());
    await_balanced(&Vec::from_iter(&consumers), 60).await;
    consumers.pop().unwrap().leave().await;
    await_balanced(&Vec::from_iter(&consumers), 60).await;
    drop(consumers.pop());
    await_balanced(&Vec::from_iter(&consumers), 60).await;
}

#[apply(scenario!)]
async fn the_groups_topic_grows_with_the_cluster() {
    let mut cluster = Cluster::start(1).await;
    let topic = cluster.topic("t", 1, 1).await;
    fill(&cluster, "t", 1, 10).await;
    let done = commit(cluster.at(1).channel(), "g", None, vec![item(&topic, 0, 7)]).await;
    assert_eq!(done.unwrap(), [None]);
    cluster.join(2).await;
    cluster.join(3).await;
    cluster.in_sync("__groups", 3).await;
    cluster.at_mut(1).crash(true).await;
    let offsets = until("offsets are read", async || {
        fetch(cluster.at(3).channel(), "g").await.ok()
    })
    .await;
    assert_eq!(offsets, BTreeMap::from([(0, 7)]));
}

#[apply(scenario!)]
async fn offsets_that_a_slow_clock_has_stamped_do_not_expire() {
    let mut cluster = Cluster::of(3);
    cluster.start_all().await;
    let options = timberline_client::ClientOptions::default().bootstrap(cluster.addresses());
    let client = timberline_client::Client::connect(options).await.unwrap();
    let topic = timberline_client::NewTopic::new("t", 1);
    client.admin().create_topic(topic).await.unwrap();
    let commit_all = async |cluster: &Cluster, prefix: &str| {
        for number in 0..12 {
            let (group, mut item) = (format!("{prefix}{number}"), item(&Bytes::new(), 0, 0));
            item.topic = Some(by_name("t"));
            until("an offset is committed", async || {
                let committed = commit(cluster.at(2).channel(), &group, None, vec![item.clone()]);
                committed.await.ok().filter(|errors| errors[0].is_none())
            })
            .await;
        }
    };
    commit_all(&cluster, "early").await;

    // Two clocks that disagree are no majority, so the restarted broker uses its own.
    let slow = cluster.at(3).host();
    cluster.at_mut(1).crash(false).await;
    cluster.at_mut(3).crash(false).await;
    simulation::change(slow, |host| host.clock_offset_ms = -30 * 86_400_000);
    cluster.at_mut(3).start().await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    commit_all(&cluster, "late").await;

    cluster.at_mut(3).crash(false).await;
    cluster.at_mut(1).start().await.unwrap();
    tokio::time::sleep(Duration::from_secs(70)).await;
    for number in 0..12 {
        let offsets = fetch(cluster.at(2).channel(), &format!("late{number}")).await;
        assert_eq!(offsets.unwrap(), [(0, 0)].into());
    }
}
