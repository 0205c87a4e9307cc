//! Draining, decommissioning and removing brokers, and reassigning replicas, under producer load.

use timberline_proto::v1::*;
use timberline_test_cluster::*;

async fn drain(broker: &Member, id: i32) -> Operation {
    let request = DrainBrokerRequest {
        request_id: format!("drain {id}"),
        broker_id: id,
    };
    let begun = broker.admin().drain_broker(request).await.unwrap();
    begun.into_inner().operation.unwrap()
}

/// The number of a topic's partitions that a broker leads, once all brokers agree.
async fn led_by(cluster: &Cluster, topic: &str, partitions: i32, id: i32) -> usize {
    let mut led = 0;
    for number in 0..partitions {
        led += usize::from(cluster.leader(topic, number).await.leader_id == Some(id));
    }
    led
}

#[apply(scenario!)]
async fn drain_moves_leadership_away_and_undrain_restores_it() {
    let cluster = Cluster::start(3).await;
    cluster.topic("t", 6, 3).await;
    let load = Load::start(&cluster, "t", 0).await;
    let drained = cluster.leader("t", 0).await.leader_id.unwrap();
    let other = cluster.up().find(|entry| entry.id != drained).unwrap();
    load.await_acks(10).await;
    let operation = drain(other, drained).await;
    assert_eq!(operation.kind(), OperationKind::Drain);
    until("it leads nothing", async || {
        (led_by(&cluster, "t", 6, drained).await == 0).then_some(())
    })
    .await;
    load.await_acks(10).await;
    until("it may be stopped", async || {
        let stop = CanStopRequest { broker_id: drained };
        let stop = other.admin().can_stop(stop).await.unwrap();
        stop.into_inner().can_stop.then_some(())
    })
    .await;
    for member in cluster.up() {
        let seen = member.cluster_view().await.unwrap();
        let entry = seen.brokers.iter().find(|entry| entry.broker_id == drained);
        assert_eq!(entry.unwrap().state(), BrokerState::Draining);
    }
    let undrain = UndrainBrokerRequest {
        broker_id: drained,
        ..Default::default()
    };
    let back = cluster.at(drained).admin().undrain_broker(undrain).await;
    let back = back.unwrap().into_inner().broker.unwrap();
    assert_eq!(back.state(), BrokerState::Active);
    until("it leads again what it should", async || {
        let seen = cluster.leader("t", 0).await;
        (seen.leader_id == Some(seen.replicas[0])).then_some(())?;
        (led_by(&cluster, "t", 6, drained).await == 2).then_some(())
    })
    .await;
    load.await_acks(10).await;
    load.check(&cluster).await;
}

#[apply(scenario!)]
async fn leadership_transfers_to_the_requested_broker() {
    let cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 3).await;
    let load = Load::start(&cluster, "t", 0).await;
    for to in [2, 3, 1, 3] {
        transfer(&cluster, "t", to).await;
        load.await_acks(10).await;
    }
    load.check(&cluster).await;
    // A broker without a replica cannot become leader.
    cluster.topic("narrow", 1, 2).await;
    let seen = cluster.leader("narrow", 0).await;
    let without = (1..=3).find(|id| !seen.replicas.contains(id)).unwrap();
    let request = TransferLeaderRequest {
        topic: Some(by_name("narrow")),
        broker_id: Some(without),
        ..Default::default()
    };
    let rejected = cluster.at(without).admin().transfer_leader(request).await;
    assert_eq!(reason(&rejected.unwrap_err()), "INVALID_ARGUMENT");
    assert_eq!(cluster.leader("narrow", 0).await, seen);
}

#[apply(scenario!)]
async fn a_partition_moves_to_a_fourth_broker_and_leaves_nothing_behind() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 1, 3).await;
    let load = Load::start(&cluster, "t", 0).await;
    cluster.join(4).await;
    load.brokers.lock().clone_from(&cluster.addresses());
    load.await_acks(20).await;
    // Move a follower, then the leader, to the broker without a replica.
    for leads in [false, true] {
        let seen = cluster.leader("t", 0).await;
        let leader = seen.leader_id.unwrap();
        let new = (1..=4).find(|id| !seen.replicas.contains(id)).unwrap();
        let mut brokers = seen.replicas.clone();
        let leaving = brokers
            .iter_mut()
            .find(|id| (**id == leader) == leads)
            .unwrap();
        let old = std::mem::replace(leaving, new);
        let request = MovePartitionRequest {
            topic: Some(by_name("t")),
            brokers: brokers.clone(),
            ..Default::default()
        };
        let queried = cluster.at(old);
        let begun = queried.admin().move_partition(request).await.unwrap();
        let operation = begun.into_inner().operation.unwrap();
        let operation = ended(queried, &operation).await;
        assert_eq!(operation.state(), OperationState::Done, "{operation:?}");
        cluster.in_sync("t", 3).await;
        let seen = cluster.leader("t", 0).await;
        assert_eq!(seen.replicas, brokers);
        until("the old replica's files are gone", async || {
            (queried.files_of(&topic) == 0).then_some(())
        })
        .await;
        assert!(cluster.at(new).files_of(&topic) > 0);
        load.await_acks(20).await;
    }
    // Verify that a new replica is complete by reading from it as leader.
    transfer(&cluster, "t", 4).await;
    load.await_acks(10).await;
    load.check(&cluster).await;
}

#[apply(scenario!)]
async fn a_reassignment_completes_after_leader_and_controller_crashes() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 3).await;
    let load = Load::start(&cluster, "t", 0).await;
    cluster.join(4).await;
    load.await_acks(20).await;
    for _ in 0..3 {
        let seen = cluster.leader("t", 0).await;
        let leader = seen.leader_id.unwrap();
        let new = (1..=4).find(|id| !seen.replicas.contains(id)).unwrap();
        let mut brokers = seen.replicas.clone();
        *brokers.iter_mut().find(|id| **id != leader).unwrap() = new;
        let request = MovePartitionRequest {
            topic: Some(by_name("t")),
            brokers: brokers.clone(),
            ..Default::default()
        };
        let begun = cluster
            .at(new)
            .admin()
            .move_partition(request)
            .await
            .unwrap();
        let operation = begun.into_inner().operation.unwrap();
        // Crash at an arbitrary step of the reassignment.
        cluster.at_mut(leader).crash(false).await;
        let controller = cluster.controller().await;
        load.brokers.lock().clone_from(&cluster.addresses());
        load.await_acks(5).await;
        cluster.start_all().await;
        cluster.at_mut(controller).crash(true).await;
        cluster.start_all().await;
        load.brokers.lock().clone_from(&cluster.addresses());
        let operation = ended(cluster.at(new), &operation).await;
        assert_eq!(operation.state(), OperationState::Done, "{operation:?}");
        cluster.in_sync("t", 3).await;
        assert_eq!(cluster.leader("t", 0).await.replicas, brokers);
    }
    load.await_acks(10).await;
    load.check(&cluster).await;
}

#[apply(scenario!)]
async fn a_decommissioned_broker_ends_empty_and_can_be_removed() {
    let mut cluster = Cluster::start(3).await;
    cluster.join(4).await;
    let topic = cluster.topic("t", 8, 3).await;
    let load = Load::start(&cluster, "t", 0).await;
    load.await_acks(20).await;
    // Remove the controller, an initial broker, so that the metadata quorum must change too.
    let leaves = cluster.controller().await;
    assert!(cluster.at(leaves).files_of(&topic) > 0);
    let remove = RemoveBrokerRequest {
        broker_id: leaves,
        ..Default::default()
    };
    let other = cluster.non_controller().await;
    let rejected = cluster
        .at(other)
        .admin()
        .remove_broker(remove.clone())
        .await;
    assert_eq!(reason(&rejected.unwrap_err()), "BROKER_STATE");
    let request = DecommissionBrokerRequest {
        broker_id: leaves,
        ..Default::default()
    };
    let begun = cluster.at(other).admin().decommission_broker(request).await;
    let operation = begun.unwrap().into_inner().operation.unwrap();
    let operation = ended(cluster.at(other), &operation).await;
    assert_eq!(operation.state(), OperationState::Done, "{operation:?}");
    load.await_acks(20).await;
    for member in cluster.up() {
        until("it has no replicas", async || {
            let seen = member.cluster_view().await?.brokers;
            let entry = seen.iter().find(|entry| entry.broker_id == leaves)?;
            (entry.replicas == 0).then_some(())
        })
        .await;
    }
    until("its files are gone", async || {
        (cluster.at(leaves).files_of(&topic) == 0).then_some(())
    })
    .await;
    cluster.in_sync("t", 3).await;
    // The removed broker stops serving and does not register again, even after a restart.
    let removed = cluster.at(other).admin().remove_broker(remove).await;
    removed.unwrap();
    let mut removed_member = cluster.members.remove(&leaves).unwrap();
    let known = async || {
        for member in cluster.up() {
            let seen = member.cluster_view().await.unwrap().brokers;
            if seen.iter().any(|entry| entry.broker_id == leaves) {
                return true;
            }
        }
        false
    };
    until("nobody knows it any more", async || {
        (!known().await).then_some(())
    })
    .await;
    for _ in 0..40 {
        assert!(!known().await, "it came back by itself");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    let removed = removed_member.broker();
    tokio::time::timeout(std::time::Duration::from_secs(10), removed.wait())
        .await
        .expect("it gives up by itself");
    let message = removed.given_up().unwrap();
    assert!(message.contains("removed from the cluster"), "{message}");
    let mut client = removed_member.metadata();
    let queried = client.get_metadata(GetMetadataRequest::default()).await;
    assert!(queried.is_err(), "its clients are sent away");
    drop(removed);
    removed_member.stop().await;
    assert_stays_removed(&mut removed_member, leaves).await;
    load.brokers.lock().clone_from(&cluster.addresses());
    load.await_acks(20).await;
    // The three remaining brokers are the metadata voters and tolerate one failure.
    let controller = cluster.controller().await;
    cluster.at_mut(controller).crash(false).await;
    until("two of the three are a majority", async || {
        let any = cluster.up().next()?;
        any.admin().create_topic(create("after", 1, 2)).await.ok()
    })
    .await;
    cluster.start_all().await;
    load.brokers.lock().clone_from(&cluster.addresses());
    load.check(&cluster).await;
}

#[apply(scenario!)]
async fn a_broker_that_missed_its_removal_does_not_return() {
    let mut cluster = Cluster::start(3).await;
    cluster.join(4).await;
    let request = DecommissionBrokerRequest {
        broker_id: 4,
        ..Default::default()
    };
    let begun = cluster.at(1).admin().decommission_broker(request).await;
    ended(
        cluster.at(1),
        &begun.unwrap().into_inner().operation.unwrap(),
    )
    .await;
    let mut absent = cluster.members.remove(&4).unwrap();
    absent.stop().await;
    let request = RemoveBrokerRequest {
        broker_id: 4,
        ..Default::default()
    };
    cluster.at(1).admin().remove_broker(request).await.unwrap();
    assert_stays_removed(&mut absent, 4).await;
}

/// Startup waits only briefly for the peers. If they respond later, the broker stops then.
async fn assert_stays_removed(member: &mut Member, id: i32) {
    if let Err(rejected) = member.start().await {
        std::assert_matches!(rejected, timberline_broker::Error::Removed { broker } if broker == id);
        return;
    }
    let message = until("it gives up by itself", async || member.broker().given_up()).await;
    assert!(message.contains("removed from the cluster"), "{message}");
    member.stop().await;
}

/// The sum of a metric over its labels.
pub(super) async fn metric(member: &Member, name: &str) -> f64 {
    let (status, text) = member.http("/metrics").await;
    assert_eq!(status, 200);
    let lines = text.lines().filter(|line| line.starts_with(name));
    lines
        .map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap())
        .sum()
}

#[apply(scenario!)]
async fn metadata_quorum_is_required_for_safe_stop_and_readiness() {
    let mut cluster = Cluster::start(3).await;
    cluster.all_live().await;
    let elections = async |cluster: &Cluster| {
        let mut sum = 0.0;
        for member in cluster.up() {
            sum += metric(member, "timberline_raft_leader_changes_total").await;
        }
        sum
    };
    let before = elections(&cluster).await;
    let can_stop = async |cluster: &Cluster, queried: i32, id: i32| {
        let stop = CanStopRequest { broker_id: id };
        let response = cluster.at(queried).admin().can_stop(stop).await;
        response.unwrap().into_inner()
    };
    until("each could be stopped", async || {
        for id in 1..=3 {
            can_stop(&cluster, 1, id).await.can_stop.then_some(())?;
        }
        Some(())
    })
    .await;
    let controller = cluster.controller().await;
    let counted = metric(
        cluster.at(controller),
        "timberline_raft_leader_changes_total",
    )
    .await;
    cluster.at_mut(controller).crash(false).await;
    let left: Vec<i32> = cluster.up().map(|member| member.id).collect();
    // An election that needed the other broker's vote is counted too.
    until("the election is counted", async || {
        (elections(&cluster).await > before - counted).then_some(())
    })
    .await;
    until("neither of two can be stopped", async || {
        let verdict = can_stop(&cluster, left[0], left[1]).await;
        let risk = verdict.at_risk.first()?;
        assert_eq!((verdict.can_stop, verdict.at_risk_count), (false, 1));
        assert_eq!(risk.topic, "(the cluster's metadata)");
        // Just after the election, the leader knows only itself to be in sync.
        ((risk.left, risk.needed) == (1, 2)).then_some(())
    })
    .await;
    // The offline broker is safe to stop.
    until("the one that is away may be", async || {
        let verdict = can_stop(&cluster, left[0], controller).await;
        verdict.can_stop.then_some(())
    })
    .await;
    assert_eq!(cluster.at(left[0]).http("/readyz").await.0, 200);
    cluster.at_mut(left[1]).crash(false).await;
    until("a broker that is alone is not ready", async || {
        let (status, message) = cluster.at(left[0]).http("/readyz").await;
        (status == 503).then_some(())?;
        message.contains("no controller is known").then_some(())
    })
    .await;
    cluster.at_mut(controller).start().await.unwrap();
    until("it is ready with another", async || {
        (cluster.at(left[0]).http("/readyz").await.0 == 200).then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn shutdown_does_not_wait_without_a_successor() {
    // Waiting always takes 3 s, so one quicker shutdown is proof. Slow attempts are repeated.
    until("a shutdown without the wait", async || {
        let mut cluster = Cluster::start(3).await;
        cluster.topic("narrow", 3, 1).await;
        let leader = cluster.leader("narrow", 0).await.leader_id.unwrap();
        let begun = std::time::Instant::now();
        cluster.at_mut(leader).stop().await;
        (begun.elapsed().as_secs() < 3).then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn quarantined_replicas_are_restored_once_the_metadata_lists_them() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("t", 6, 3).await;
    cluster.in_sync("t", 3).await;
    for id in 1..=3 {
        cluster.at_mut(id).crash(true).await;
        cluster.at_mut(id).start().await.unwrap();
        cluster.in_sync("t", 3).await;
        until("all are taken up", async || {
            let name = "timberline_partitions{state=\"quarantined\"}";
            (metric(cluster.at(id), name).await == 0.0).then_some(())
        })
        .await;
    }
}
