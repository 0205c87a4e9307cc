//! Queues on brokers and disks that fail.

use futures::{StreamExt, stream};
use timberline_state::queues;
use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::scenarios::damage::{await_repaired, segments};

#[apply(scenario!)]
async fn failover_keeps_confirmed_acknowledgements_and_fails_others() {
    let mut site = Site::start(3, &[]).await;
    site.write(&["held", "accepted", "last"]).await;
    let worker = site.worker().await;
    let held = next(&worker).await;
    accept(&worker, "accepted", 1).await;
    let leader = site.leader().await;
    site.cluster.at_mut(leader).crash(true).await;
    assert_eq!(
        held.accept().await.unwrap_err().reason(),
        Some(Reason::LockLost)
    );
    accept(&worker, "held", 1).await;
    accept(&worker, "last", 1).await;
    assert_eq!(
        progress(&site.admin, |queue| queue.lag == Some(0))
            .await
            .totals()
            .accepted,
        3
    );
}

#[apply(scenario!)]
async fn key_order_and_retry_times_survive_failover() {
    let mut site = Site::start(3, &[("share.ordering", "key")]).await;
    let keyed = |(key, value)| ProducerRecord::keyed("t", key, value);
    site.send([("a", "a1"), ("a", "a2"), ("b", "b1"), ("b", "b2")].map(keyed))
        .await;
    let worker = site.worker().await;
    next(&worker)
        .await
        .retry_in(Duration::from_hours(1))
        .await
        .unwrap();
    next(&worker)
        .await
        .retry_in(Duration::from_secs(1))
        .await
        .unwrap();
    let leader = site.leader().await;
    site.cluster.at_mut(leader).crash(true).await;
    accept(&worker, "b1", 2).await;
    accept(&worker, "b2", 1).await;
    site.send([keyed(("c", "c1"))]).await;
    accept(&worker, "c1", 1).await;
    let queue = progress(&site.admin, |queue| queue.limit == "key_order").await;
    assert_eq!((queue.retrying, queue.lag), (1, Some(2)));
}

#[apply(scenario!)]
async fn stopping_a_broker_does_not_fail_the_attempts_in_progress() {
    let mut site = Site::start(1, &[("share.delivery.count.limit", "1")]).await;
    site.write(&["a"]).await;
    let worker = site.worker().await;
    let _held = next(&worker).await;
    let receipt = {
        site.write(&["b"]).await;
        receive(site.cluster.at(1), "q", "t").await.receipt
    };
    site.cluster.at_mut(1).stop().await;
    site.cluster.start_all().await;
    site.client = connect(&site.cluster).await;
    assert_eq!(
        acknowledge(site.cluster.at(1), &receipt, AcknowledgeType::Accept).await,
        None
    );
    let queue = progress(&site.client.admin(), |queue| queue.totals().accepted == 1).await;
    assert_eq!((queue.totals().dropped, queue.lag), (0, Some(1)));
}

#[apply(scenario!)]
async fn offsets_reused_after_unclean_recovery_are_delivered() {
    timberline_test_cluster::simulation::suspend_promises();
    let mut site = Site::start(5, &[]).await;
    site.write(&["kept"]).await;
    let worker = site.worker().await;
    accept(&worker, "kept", 1).await;
    // The queue's coordinator must survive, so the topic moves to brokers of which only the
    // survivor has a replica of the coordinator's partition.
    let view = async |topic, number| {
        site.cluster
            .at(1)
            .partition_view(topic, number)
            .await
            .unwrap()
    };
    let number = (xxh3_64(b"q") % queues::PARTITIONS as u64) as i32;
    let coordinator = view(queues::TOPIC, number).await.replicas;
    let lost = Vec::from_iter((1..=5).filter(|id| !coordinator.contains(id)));
    let survivor = coordinator[0];
    let hosts = [lost[0], lost[1], survivor];
    let moved = site.admin.move_partition("t", 0, &hosts, false).await;
    // The partition may have been placed there already.
    let moved =
        moved.or_else(
            |error| match error.to_string().contains("already on those brokers") {
                true => Ok(None),
                false => Err(error),
            },
        );
    if let Some(operation) = moved.unwrap() {
        until("the partition has moved", async || {
            let operation = site.admin.operation(&operation.operation_id).await.ok()?;
            operation.ended_at_ms
        })
        .await;
    }
    site.cluster.in_sync("t", 3).await;
    site.cluster.at_mut(survivor).stop().await;
    site.write(&["lost"]).await;
    accept(&worker, "lost", 1).await;
    for id in &lost {
        site.cluster.at_mut(*id).crash(true).await;
    }
    site.cluster.at_mut(survivor).start().await.unwrap();
    let request = v1::ForceRecoverPartitionRequest {
        topic: Some(by_name("t")),
        lost,
        ..Default::default()
    };
    let recovered = until("the partition is recovered", async || {
        let mut admin = site.cluster.at(survivor).admin();
        admin.force_recover_partition(request.clone()).await.ok()
    });
    assert_eq!(recovered.await.into_inner().end_offset, 1);
    site.client = connect(&site.cluster).await;
    site.write(&["reused"]).await;
    // Neither the lag nor a restore point may wait for a worker to notice.
    progress(&site.client.admin(), |queue| queue.lag == Some(1)).await;
    accept(&site.worker().await, "reused", 1).await;
}

#[apply(scenario!)]
async fn a_leader_that_cannot_store_its_locks_revokes_them_without_credit() {
    use v1::consume_request::Kind;
    let site = Site::start_with(3, &[], |config| {
        config.cluster.bootstrap_level = timberline_client::QUEUE_OPERATIONS_LEVEL - 1;
        config.shutdown.drain_timeout = timberline_broker::config::Span(500);
    })
    .await;
    site.write(&["a"]).await;
    let leader = site.leader().await;
    let hello = v1::ConsumeHello {
        hello: Some(timberline_test_cluster::streams::hello()),
        group_id: "q".to_owned(),
        topics: vec!["t".to_owned()],
        worker_id: String::new(),
    };
    let requests =
        [Kind::Hello(hello), Kind::Credit(1)].map(|kind| v1::ConsumeRequest { kind: Some(kind) });
    let mut service = QueueServiceClient::new(site.cluster.at(leader).channel());
    let opened = service.consume(stream::iter(requests).chain(stream::pending()));
    let mut responses = opened.await.unwrap().into_inner();
    let mut response = async || {
        timeout(TEST_TIMEOUT, responses.message())
            .await
            .unwrap()
            .unwrap()
            .unwrap()
    };
    assert_eq!(response().await, v1::ConsumeResponse::default());
    assert_eq!(response().await.records.len(), 1);
    transfer(&site.cluster, "t", leader % 3 + 1).await;
    let revoked = response().await.revoked.remove(0);
    assert_eq!((revoked.topic.as_str(), revoked.partitions), ("t", vec![0]));
}

#[apply(scenario!)]
async fn a_record_damaged_at_the_running_leader_is_repaired_and_delivered() {
    let site = Site::start(3, &[]).await;
    site.write(&["first", "NEEDLE", "last"]).await;
    let leader = site.cluster.at(site.leader().await);
    let topic = site.admin.describe_topic("t").await.unwrap();
    let path = segments(&leader.disk, &topic.topic().id().0, 0)
        .pop()
        .unwrap();
    let at = until("the record is in the segment", async || {
        let bytes = leader.disk.raw(&path).unwrap();
        bytes.windows(6).position(|window| window == b"NEEDLE")
    });
    let at = at.await as u64;
    // The scan that follows a broker's start must not be what finds the damage.
    tokio::time::sleep(Duration::from_secs(3)).await;
    leader.disk.overwrite_outside(&path, at, b"X").unwrap();
    let worker = site.worker().await;
    let mut values = std::collections::BTreeSet::new();
    while values.len() < 3 {
        let record = next(&worker).await;
        let value = record.value.clone().unwrap();
        // The repair moves the leadership, which may fail an acknowledgement.
        if record.accept().await.is_ok() {
            values.insert(value);
        }
    }
    assert_eq!(Vec::from_iter(values), ["NEEDLE", "first", "last"]);
    await_repaired(leader).await;
}
