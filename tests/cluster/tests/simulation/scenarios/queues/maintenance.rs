//! Planned leader changes, which must not repeat running jobs.

use super::*;

#[apply(scenario!)]
async fn a_lock_and_its_key_survive_a_transfer_and_the_stop_of_the_next_leader() {
    let mut site = Site::start(3, &[("share.ordering", "key")]).await;
    let keyed = |(key, value)| ProducerRecord::keyed("t", key, value);
    site.send([("a", "a1"), ("a", "a2")].map(keyed)).await;
    let (worker, other) = (site.worker().await, site.worker().await);
    let held = next(&worker).await;
    let successor = site.leader().await % 3 + 1;
    transfer(&site.cluster, "t", successor).await;
    site.send([keyed(("b", "b1"))]).await;
    accept(&other, "b1", 1).await;
    site.cluster.at_mut(successor).stop().await;
    site.send([keyed(("c", "c1"))]).await;
    accept(&other, "c1", 1).await;
    held.accept().await.unwrap();
    accept(&other, "a2", 1).await;
}

#[apply(scenario!)]
async fn a_worker_learns_at_once_that_a_failover_has_ended_its_lock() {
    let mut site = Site::start(3, &[("share.record.lock.duration.ms", "3600000")]).await;
    site.write(&["a"]).await;
    let worker = site.worker().await;
    let held = next(&worker).await;
    let leader = site.leader().await;
    site.cluster.at_mut(leader).crash(true).await;
    let lost = timeout(TEST_TIMEOUT, held.keep_locked()).await.unwrap();
    assert_eq!(lost.reason(), Some(Reason::LockLost));
}

#[apply(scenario!)]
async fn a_lock_survives_a_move_that_replaces_every_replica() {
    let site = Site::start(3, &[]).await;
    site.cluster.topic("single", 1, 1).await;
    site.send([ProducerRecord::value("single", "a")]).await;
    let from = site.cluster.leader("single", 0).await.leader_id.unwrap();
    let receipt = receive(site.cluster.at(from), "q", "single").await.receipt;
    let to = from % 3 + 1;
    site.admin
        .move_partition("single", 0, &[to], false)
        .await
        .unwrap();
    until("the partition has moved", async || {
        (site.cluster.leader("single", 0).await.leader_id == Some(to)).then_some(())
    })
    .await;
    assert_eq!(
        acknowledge(site.cluster.at(to), &receipt, AcknowledgeType::Accept).await,
        None
    );
}

#[apply(scenario!)]
async fn a_worker_with_a_lock_of_an_earlier_leader_is_not_idle() {
    let site = Site::start(3, &[("share.delivery.count.limit", "2")]).await;
    site.write(&["running"]).await;
    let worker = site.worker().await;
    let _running = next(&worker).await;
    transfer(&site.cluster, "t", site.leader().await % 3 + 1).await;
    site.write(&["good"]).await;
    next(&worker).await.release().await.unwrap();
    drop(next(&worker).await);
    accept(&site.worker().await, "good", 2).await;
}
