//! Invalid cluster configurations and unknown peers fail with descriptive errors.

use timberline_broker::Error;
use timberline_proto::error::Reason;
use timberline_proto::{internal as pb, v1};
use timberline_test_cluster::*;

/// The error message of a rejected start.
fn rejection(result: Result<(), Error>) -> String {
    match result {
        Err(error @ (Error::Start(_) | Error::NotLetIn(_))) => error.to_string(),
        Err(other) => panic!("refused otherwise: {other}"),
        Ok(()) => panic!("it was let in"),
    }
}

/// The result of the first start to finish. The other broker then has no peer to compare with.
async fn either(first: &mut Member, other: &mut Member) -> Result<(), Error> {
    tokio::select! {
        result = first.start() => result,
        result = other.start() => result,
    }
}

#[tokio::test]
async fn conflicting_seeds_are_reported() {
    let seeds = [free_peer(), free_peer()];
    let mut first = Member::new(1, "a", &seeds[0], &seeds);
    let mut second = Member::new(
        2,
        "b",
        &seeds[1],
        &[
            seeds[0].clone(),
            seeds[1].clone(),
            seeds[0].replace("127.0.0.1", "localhost"),
        ],
    );
    // The second broker's seed list reaches the first broker under two names.
    let message = rejection(either(&mut first, &mut second).await);
    assert!(
        message.contains("disagree") && message.contains("--seeds"),
        "{message}"
    );
}

#[tokio::test]
async fn duplicate_seed_ids_are_reported() {
    let seeds = [free_peer(), free_peer()];
    let mut first = Member::new(1, "a", &seeds[0], &seeds);
    let mut twin = Member::new(1, "b", &seeds[1], &seeds);
    twin.disk = timberline_storage::disk::FaultDisk::new(99);
    let message = rejection(either(&mut first, &mut twin).await);
    assert!(message.contains("broker id 1"), "{message}");
}

#[tokio::test]
async fn the_id_of_a_live_broker_cannot_be_reused() {
    let cluster = Cluster::start(3).await;
    let mut twin = Member::new(2, "x", &free_peer(), &cluster.seeds);
    twin.disk = timberline_storage::disk::FaultDisk::new(99);
    let message = rejection(twin.start().await);
    assert!(
        message.contains("BROKER_ID_IN_USE") && message.contains("broker 2"),
        "{message}"
    );
    // The running broker is unaffected.
    cluster.all_live().await;
    cluster.topic("t", 1, 3).await;
}

#[tokio::test]
async fn a_seed_of_another_cluster_that_starts_later_is_a_warning() {
    let (mut first, mut second) = (Cluster::start(1).await, Cluster::start(1).await);
    first.at_mut(1).stop().await;
    second.at_mut(1).stop().await;
    (first.at_mut(1).config.cluster.seeds.0).extend(second.seeds.clone());
    first.at_mut(1).start().await.unwrap();
    second.at_mut(1).start().await.unwrap();
    until("the warning", async || {
        let mut admin = first.at(1).admin();
        let info = admin.cluster_info(v1::ClusterInfoRequest::default()).await;
        format!("{info:?}")
            .contains("clusters cannot be merged")
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_broker_of_another_cluster_is_rejected() {
    let cluster = Cluster::start(3).await;
    let cluster_id = cluster.at(1).cluster_id();
    let mut other = Cluster::start(1).await;
    let id = other.at(1).cluster_id();
    other.at_mut(1).stop().await;
    // The broker has another cluster's directory but this cluster's seeds.
    let stranger = other.at_mut(1);
    stranger.config.cluster.seeds.0.clone_from(&cluster.seeds);
    let message = rejection(stranger.start().await);
    assert!(
        message.contains("WRONG_CLUSTER") && message.contains(&id) && message.contains(&cluster_id),
        "{message}"
    );
    let rejected = hello(&cluster.seeds[0], &id, 1).await.unwrap_err();
    assert_eq!(rejected.reason, Some(Reason::WrongCluster));
    assert!(rejected.message.contains(&id), "{rejected}");
    let seen = cluster.at(1).cluster_view().await.unwrap();
    assert_eq!(seen.brokers.len(), 3);
    cluster.topic("t", 1, 3).await;
}

#[tokio::test]
async fn unknown_and_impersonating_peers_are_rejected() {
    let cluster = Cluster::start(3).await;
    let id = cluster.at(1).cluster_id();
    let seed = &cluster.seeds[0];
    for (cluster_id, broker, message) in [
        ("another", 2, Reason::WrongCluster),
        ("", 2, Reason::WrongCluster),
        (&id, 2, Reason::DuplicateBroker),
        (&id, 9, Reason::UnknownBroker),
    ] {
        let rejected = hello(seed, cluster_id, broker).await.unwrap_err();
        assert_eq!(
            rejected.reason,
            Some(message),
            "{cluster_id} {broker}: {rejected}"
        );
    }
    let unspoken = exchange(seed, Vec::new()).await.unwrap_err();
    assert_eq!(unspoken.reason, Some(Reason::HandshakeRequired));
    let batch = pb::peer_message::Message::Batch(vec![0xff; 100].into());
    let unspoken = exchange(seed, vec![batch]).await.unwrap_err();
    assert_eq!(unspoken.reason, Some(Reason::HandshakeRequired));
    cluster.all_live().await;
    cluster.topic("t", 1, 3).await;
}

#[tokio::test]
async fn more_replicas_than_brokers_are_rejected() {
    let cluster = Cluster::start(3).await;
    for member in cluster.up() {
        let rejected = member.admin().create_topic(create("t", 1, 4)).await;
        let rejected = rejected.unwrap_err();
        assert_eq!(reason(&rejected), "INVALID_REPLICATION_FACTOR");
        assert!(rejected.message().contains('3'), "{}", rejected.message());
    }
    assert!(cluster.at(1).metadata_view().await.topics.is_empty());
}

#[tokio::test]
async fn swapped_data_directories_are_reported() {
    let mut cluster = Cluster::start(3).await;
    for id in [1, 2] {
        cluster.at_mut(id).stop().await;
    }
    let disk = cluster.at(1).disk.clone();
    cluster.at_mut(1).disk = cluster.at(2).disk.clone();
    cluster.at_mut(2).disk = disk;
    for (id, owner) in [(1, 2), (2, 1)] {
        match cluster.at_mut(id).start().await {
            Err(Error::WrongBroker { found, configured }) => {
                assert_eq!((found, configured), (owner, id));
            }
            other => panic!("{other:?}"),
        }
    }
}
