//! Leader failover: acknowledged records survive, clients are redirected, and nothing is
//! duplicated.

use std::collections::BTreeSet;

use bytes::Bytes;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::*;
use timberline_test_cluster::*;

use crate::e2e::support::ProduceOutcome;

#[tokio::test]
async fn acknowledged_records_survive_a_leader_crash() {
    let mut cluster = Cluster::start_for_failover(3).await;
    cluster.topic("t", 2, 3).await;
    let load = Load::start(&cluster, "t", 0).await;
    for iteration in 0..3 {
        load.await_acks(30).await;
        let before = cluster.leader("t", 0).await;
        let dead = before.leader_id.unwrap();
        cluster.at_mut(dead).crash(iteration == 1).await;
        let after = cluster.leader("t", 0).await;
        assert!(after.leader_epoch > before.leader_epoch);
        load.await_acks(30).await;
        cluster.start_all().await;
        load.brokers.lock().clone_from(&cluster.addresses());
        cluster.in_sync("t", 3).await;
    }
    load.check(&cluster).await;
}

#[tokio::test]
async fn a_follower_redirects_streams_and_forwards_unary_calls() {
    let cluster = Cluster::start_for_failover(3).await;
    let topic = cluster.topic("t", 1, 2).await;
    let leads = cluster.leader("t", 0).await;
    let leader = leads.leader_id.unwrap();
    let mut without_replica = 0;
    let others = cluster.up().filter(|entry| entry.id != leader);
    for (count, member) in others.enumerate() {
        without_replica += usize::from(!leads.replicas.contains(&member.id));
        let mut producing = Producing::open(member.producer()).await;
        let rejected = producing.put(&topic, batch(&["x"], None)).await;
        let reported = ApiError::from_item(&rejected.error());
        assert_eq!(reported.reason, Some(Reason::NotLeader));
        let fact = |key: &str| reported.metadata.get(key).cloned().unwrap_or_default();
        assert_eq!(fact("leader_id"), leader.to_string());
        assert_eq!(fact("leader_address"), cluster.at(leader).address());
        assert_eq!(fact("leader_epoch"), leads.leader_epoch.to_string());
        // Unary calls are forwarded instead.
        let count = count as i64;
        let offset = put(member.channel(), once("t", 0, &count.to_string(), None)).await;
        assert_eq!(offset.unwrap(), count);
        let fetch = FetchOnceRequest {
            topic: Some(by_name("t")),
            offset: count,
            max_wait_ms: 10_000,
            ..Default::default()
        };
        let read = member.consumer().fetch_once(fetch).await.unwrap();
        assert_eq!(read.into_inner().records.len(), 1);
        let at = |partition| ListOffsetsItem {
            topic: Some(by_name("t")),
            partition,
            at: Some(list_offsets_item::At::Latest(true)),
        };
        let items = vec![at(0), at(7)];
        let ends = member
            .consumer()
            .list_offsets(ListOffsetsRequest { items })
            .await;
        let ends = ends.unwrap().into_inner().results;
        assert_eq!((ends[0].offset, &ends[0].error), (count + 1, &None));
        assert!(ends[1].error.is_some());
    }
    assert_eq!(without_replica, 1, "one of the three has no replica");
}

#[tokio::test]
async fn one_request_can_span_several_leaders() {
    let cluster = Cluster::start_for_failover(3).await;
    cluster.topic("t", 6, 3).await;
    let record = |number: i32| ProduceRecord {
        value: Some(number.to_string().into()),
        ..Default::default()
    };
    let request = ProduceOnceRequest {
        topic: Some(by_name("t")),
        records: (0..60).map(record).collect(),
        ..Default::default()
    };
    let response = cluster
        .at(1)
        .producer()
        .produce_once(request)
        .await
        .unwrap();
    let results = response.into_inner().results;
    let mut positions = BTreeSet::new();
    for (number, result) in results.iter().enumerate() {
        assert_eq!(result.error, None);
        positions.insert((result.partition, result.offset));
        let read = cluster.read("t", result.partition).await;
        let found = read.iter().find(|(offset, _)| *offset == result.offset);
        assert_eq!(found.unwrap().1, number.to_string());
    }
    assert_eq!(positions.len(), 60);
    let led: BTreeSet<i32> = positions.iter().map(|(partition, _)| *partition).collect();
    assert_eq!(led.len(), 6);
}

#[tokio::test]
async fn a_leader_without_followers_acknowledges_nothing_and_steps_down() {
    let mut cluster = Cluster::start_for_failover(3).await;
    cluster.topic("t", 1, 3).await;
    let leader = cluster.leader("t", 0).await.leader_id.unwrap();
    put(cluster.at(leader).channel(), once("t", 0, "kept", None))
        .await
        .unwrap();
    let others: Vec<i32> = (1..=3).filter(|id| *id != leader).collect();
    for id in &others {
        cluster.at_mut(*id).crash(false).await;
    }
    // The isolated leader never acknowledges, and eventually reports that there is no leader.
    until("it has stepped down", async || {
        let sent = put(cluster.at(leader).channel(), once("t", 0, "lost?", None)).await;
        let rejected = sent.expect_err("acknowledged without a majority");
        assert!(
            matches!(rejected.reason, Some(Reason::NoLeader | Reason::NotLeader)),
            "{rejected}"
        );
        (rejected.reason == Some(Reason::NoLeader)).then_some(())
    })
    .await;
    // The other two continue without the old leader's uncommitted records.
    cluster.at_mut(leader).crash(false).await;
    let (first, second) = {
        let mut down = cluster
            .members
            .values_mut()
            .filter(|entry| entry.id != leader);
        (down.next().unwrap(), down.next().unwrap())
    };
    let (entry, other) = tokio::join!(first.start(), second.start());
    entry.unwrap();
    other.unwrap();
    cluster.all_live().await;
    let next = cluster.leader("t", 0).await.leader_id.unwrap();
    let offset = put(cluster.at(next).channel(), once("t", 0, "new", None))
        .await
        .unwrap();
    assert_eq!(offset, 1);
    cluster.start_all().await;
    cluster.in_sync("t", 3).await;
    let read = cluster.read("t", 0).await;
    assert_eq!(read, [(0, "kept".to_owned()), (1, "new".to_owned())]);
    // The old leader serves the same records when it leads again.
    transfer(&cluster, "t", leader).await;
    assert_eq!(cluster.read("t", 0).await, read);
}

/// Produces to the current leader of `t`, which may change to the preferred leader at any time.
async fn put_at_leader(cluster: &Cluster, topic: &Bytes, batch: &Bytes) -> ProduceOutcome {
    until("a leader's answer", async || {
        let leader = cluster.leader("t", 0).await.leader_id.unwrap();
        let mut producing = Producing::open(cluster.at(leader).producer()).await;
        match producing.put(topic, batch.clone()).await {
            ProduceOutcome::Failure(_, error)
                if ["NOT_LEADER", "NO_LEADER"].contains(&&*error.reason) =>
            {
                None
            }
            response => Some(response),
        }
    })
    .await
}

#[tokio::test]
async fn a_batch_sent_again_to_the_next_leader_is_stored_once() {
    let mut cluster = Cluster::start_for_failover(3).await;
    let topic = cluster.topic("t", 1, 3).await;
    let id = cluster.at(1).new_producer().await;
    let mut sequence = 0;
    for iteration in 0..2 {
        let batches: Vec<_> = (0..5)
            .map(|n| {
                batch(
                    &[&format!("{iteration}-{n}"), "more"],
                    Some((id, 0, sequence + n * 2)),
                )
            })
            .collect();
        for entry in &batches {
            let ack = put_at_leader(&cluster, &topic, entry).await.ack();
            assert!(!ack.duplicate);
        }
        // Simulate lost responses by resending the same bytes to the next leader.
        let leader = cluster.leader("t", 0).await.leader_id.unwrap();
        cluster.at_mut(leader).crash(false).await;
        let next = cluster.leader("t", 0).await.leader_id.unwrap();
        assert_ne!(next, leader);
        for (n, entry) in batches.iter().enumerate() {
            let ack = put_at_leader(&cluster, &topic, entry).await.ack();
            let base_offset = i64::from(sequence) + n as i64 * 2;
            assert_eq!((ack.duplicate, ack.base_offset), (true, base_offset));
        }
        sequence += 10;
        // The new leader also rejects sequence gaps and older epochs.
        let gap = batch(&["gap"], Some((id, 0, sequence + 1)));
        let rejected = put_at_leader(&cluster, &topic, &gap).await.error();
        assert_eq!(rejected.reason, "OUT_OF_ORDER_SEQUENCE");
        let on = batch(&["on"], Some((id, 0, sequence)));
        let ack = put_at_leader(&cluster, &topic, &on).await.ack();
        assert_eq!(ack.base_offset, i64::from(sequence));
        sequence += 1;
        cluster.start_all().await;
        cluster.in_sync("t", 3).await;
    }
    let read = cluster.read("t", 0).await;
    assert_eq!(read.len(), sequence as usize);
    let epoch = batch(&["next epoch"], Some((id, 1, 0)));
    put_at_leader(&cluster, &topic, &epoch).await.ack();
    let newer = cluster.leader("t", 0).await.leader_id.unwrap();
    cluster.at_mut(newer).crash(false).await;
    let fenced = batch(&["older"], Some((id, 0, sequence)));
    assert_eq!(
        put_at_leader(&cluster, &topic, &fenced)
            .await
            .error()
            .reason,
        "PRODUCER_FENCED"
    );
}

#[tokio::test]
async fn streams_report_leader_changes_in_band() {
    let cluster = Cluster::start_for_failover(3).await;
    let topic = cluster.topic("t", 1, 3).await;
    // Start with the preferred leader, which regains leadership at the end.
    let first = cluster.preferred_leader("t", 0).await;
    let mut producing = Producing::open(cluster.at(first).producer()).await;
    producing.put(&topic, batch(&["a"], None)).await.ack();
    let mut fetching = Fetching::open(cluster.at(first).consumer(), 0).await;
    fetching.grant(1 << 20).await;
    fetching.assign(&topic, 0, 0, 1).await;
    assert_eq!(fetching.values(1).await, ["a"]);
    // A draining broker does not regain leadership.
    let drain = DrainBrokerRequest {
        broker_id: first,
        ..Default::default()
    };
    cluster.at(first).admin().drain_broker(drain).await.unwrap();
    let others: BTreeSet<String> = cluster.up().map(Member::address).collect();
    let names_another = |error: &ItemError| {
        let reasons = ["NOT_LEADER", "NO_LEADER"];
        assert!(reasons.contains(&error.reason.as_str()), "{error:?}");
        let address = error.metadata.get("leader_address");
        address.is_some_and(|reported| {
            others.contains(reported) && *reported != cluster.at(first).address()
        })
    };
    until("the fetch stream names the next leader", async || {
        loop {
            match fetching.next().await {
                fetch_response::Kind::Failure(failure) => {
                    if names_another(&failure.error.unwrap()) {
                        return Some(());
                    }
                    fetching.assign(&topic, 0, 1, 1).await;
                    return None;
                }
                fetch_response::Kind::Progress(_) => {}
                other => panic!("unexpected {other:?}"),
            }
        }
    })
    .await;
    // Both streams stay open and report nothing about other partitions.
    until("the produce stream names the next leader", async || {
        producing.send(&topic, 0, batch(&["b"], None)).await;
        loop {
            let next = tokio::time::timeout(TEST_TIMEOUT, producing.receiver.message());
            match next.await.unwrap().unwrap().unwrap().kind.unwrap() {
                produce_response::Kind::LeaderMoved(moved) => assert_ne!(moved.leader_id, first),
                produce_response::Kind::Failure(failure) => {
                    return names_another(&failure.error.unwrap()).then_some(());
                }
                other => panic!("unexpected {other:?}"),
            }
        }
    })
    .await;
    let undrain = UndrainBrokerRequest {
        broker_id: first,
        ..Default::default()
    };
    cluster
        .at(first)
        .admin()
        .undrain_broker(undrain)
        .await
        .unwrap();
    until("it leads again", async || {
        (cluster.leader("t", 0).await.leader_id == Some(first)).then_some(())
    })
    .await;
    let ack = producing.put(&topic, batch(&["b"], None)).await.ack();
    assert_eq!(ack.base_offset, 1);
    fetching.assign(&topic, 0, 1, 2).await;
    assert_eq!(fetching.values(1).await, ["b"]);
}

#[tokio::test]
async fn the_preferred_leaders_lead_again_when_they_are_back() {
    let mut cluster = Cluster::start_for_failover(3).await;
    cluster.topic("t", 6, 3).await;
    let preferred = async |cluster: &Cluster| {
        until("the preferred leaders lead", async || {
            for number in 0..6 {
                let seen = cluster.at(1).partition_view("t", number).await?;
                (seen.leader_id == seen.replicas.first().copied()).then_some(())?;
            }
            Some(())
        })
        .await;
    };
    preferred(&cluster).await;
    cluster.at_mut(2).crash(false).await;
    for number in 0..6 {
        assert_ne!(cluster.leader("t", number).await.leader_id, Some(2));
    }
    cluster.start_all().await;
    preferred(&cluster).await;
    let mut leaders = BTreeSet::new();
    for number in 0..6 {
        leaders.insert(cluster.leader("t", number).await.leader_id);
    }
    assert_eq!(leaders.len(), 3, "every broker leads some");
}
