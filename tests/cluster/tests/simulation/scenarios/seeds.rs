//! Seeds that lose their disks, and changes of the seed list.

use std::time::Duration;

use timberline_test_cluster::*;

/// A cluster of `count` brokers with a topic, all of which list the first `seeds` as seeds.
async fn grown(seeds: i32, count: i32) -> Cluster {
    let mut cluster = Cluster::start(seeds).await;
    cluster.at_mut(1).config.cluster.bootstrap_alone = false;
    for id in seeds + 1..=count {
        let member = Member::new(id, &rack(id), &free_peer(), &cluster.seeds);
        cluster.members.insert(id, member);
    }
    cluster.start_all().await;
    cluster.topic("t", 1, 3).await;
    cluster.in_sync("t", 3).await;
    // The new brokers become voters of the metadata.
    tokio::time::sleep(Duration::from_secs(10)).await;
    cluster
}

#[apply(scenario!)]
async fn an_only_seed_that_lost_its_disk_rejoins_its_cluster() {
    let mut cluster = grown(1, 3).await;
    let load = Load::start(&cluster, "t", 0).await;
    load.await_acks(20).await;
    cluster.at_mut(1).crash(false).await;
    cluster.at_mut(1).lose_disk();
    // The others have reached their longest interval between calls.
    tokio::time::sleep(Duration::from_secs(20)).await;
    cluster.at_mut(1).start().await.unwrap();
    assert_eq!(cluster.at(1).cluster_id(), cluster.at(2).cluster_id());
    cluster.in_sync("t", 3).await;
    load.brokers.lock().clone_from(&cluster.addresses());
    transfer(&cluster, "t", 1).await;
    load.check(&cluster).await;
}

#[apply(scenario!)]
async fn changed_seeds_protect_a_broker_that_starts_while_the_others_are_down() {
    let mut cluster = grown(1, 3).await;
    let id = cluster.at(1).cluster_id();
    let all = Vec::from_iter(cluster.up().map(|one| one.config.listen.peer.to_string()));
    for broker in 1..=3 {
        cluster.at_mut(broker).stop().await;
        (cluster.at_mut(broker).config.cluster.seeds.0).clone_from(&all);
        cluster.start_all().await;
        cluster.in_sync("t", 3).await;
    }
    for broker in 1..=3 {
        cluster.at_mut(broker).stop().await;
    }
    cluster.at_mut(1).lose_disk();
    let [first, others @ ..] = &mut Vec::from_iter(cluster.members.values_mut())[..] else {
        unreachable!()
    };
    let later = async {
        tokio::time::sleep(Duration::from_secs(10)).await;
        futures::future::try_join_all(others.iter_mut().map(|member| member.start())).await
    };
    tokio::try_join!(first.start(), later).unwrap();
    assert_eq!(cluster.at(1).cluster_id(), id);
    cluster.in_sync("t", 3).await;
}

#[apply(scenario!)]
async fn an_only_seed_with_a_new_disk_waits_while_the_others_are_down() {
    let mut cluster = grown(1, 3).await;
    let id = cluster.at(1).cluster_id();
    for broker in 1..=3 {
        cluster.at_mut(broker).crash(true).await;
    }
    cluster.at_mut(1).lose_disk();
    let [first, others @ ..] = &mut Vec::from_iter(cluster.members.values_mut())[..] else {
        unreachable!()
    };
    let later = async {
        tokio::time::sleep(Duration::from_secs(20)).await;
        futures::future::try_join_all(others.iter_mut().map(|member| member.start())).await
    };
    tokio::try_join!(first.start(), later).unwrap();
    assert_eq!(cluster.at(1).cluster_id(), id);
    cluster.in_sync("t", 3).await;
}

#[apply(scenario!)]
async fn an_only_seed_creates_a_cluster_once_another_new_broker_calls() {
    let mut cluster = Cluster::of(1);
    cluster.at_mut(1).config.cluster.bootstrap_alone = false;
    let second = Member::new(2, &rack(2), &free_peer(), &cluster.seeds);
    cluster.members.insert(2, second);
    cluster.start_all().await;
    assert_eq!(cluster.at(1).cluster_id(), cluster.at(2).cluster_id());
}
