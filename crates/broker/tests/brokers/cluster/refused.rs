//! Invalid cluster configurations and unknown peers fail with descriptive errors.

use timberline_broker::Error;
use timberline_proto::error::Reason;
use timberline_proto::internal as pb;

use crate::cluster::support::*;

/// The error message of a rejected start.
fn rejection(result: Result<(), Error>) -> String {
    match result {
        Err(error @ (Error::Start(_) | Error::NotLetIn(_))) => error.to_string(),
        Err(other) => panic!("refused otherwise: {other}"),
        Ok(()) => panic!("it was let in"),
    }
}

/// The result of the first start to finish. The other broker then has no peer to compare with.
async fn either(one: &mut Member, other: &mut Member) -> Result<(), Error> {
    tokio::select! {
        result = one.start() => result,
        result = other.start() => result,
    }
}

#[tokio::test]
async fn conflicting_seeds_are_reported() {
    let seeds = [free_peer(), free_peer()];
    let mut one = Member::new(1, "a", &seeds[0], &seeds);
    let mut two = Member::new(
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
    let why = rejection(either(&mut one, &mut two).await);
    assert!(why.contains("disagree") && why.contains("--seeds"), "{why}");
}

#[tokio::test]
async fn duplicate_seed_ids_are_reported() {
    let seeds = [free_peer(), free_peer()];
    let mut one = Member::new(1, "a", &seeds[0], &seeds);
    let mut twin = Member::new(1, "b", &seeds[1], &seeds);
    twin.disk = timberline_storage::disk::FaultDisk::new(99);
    let why = rejection(either(&mut one, &mut twin).await);
    assert!(why.contains("broker id 1"), "{why}");
}

#[tokio::test]
async fn an_id_that_lives_is_not_given_twice() {
    let cluster = Cluster::start(3).await;
    let mut twin = Member::new(2, "x", &free_peer(), &cluster.seeds);
    twin.disk = timberline_storage::disk::FaultDisk::new(99);
    let why = rejection(twin.start().await);
    assert!(
        why.contains("BROKER_ID_IN_USE") && why.contains("broker 2"),
        "{why}"
    );
    // The running broker is unaffected.
    cluster.all_live().await;
    cluster.topic("t", 1, 3).await;
}

#[tokio::test]
async fn a_broker_of_another_cluster_is_refused() {
    let cluster = Cluster::start(3).await;
    let here = cluster.at(1).cluster_id();
    let mut other = Cluster::start(1).await;
    let id = other.at(1).cluster_id();
    other.at_mut(1).stop().await;
    // The broker has another cluster's directory but this cluster's seeds.
    let stranger = other.at_mut(1);
    stranger.config.cluster.seeds.0.clone_from(&cluster.seeds);
    let why = rejection(stranger.start().await);
    assert!(
        why.contains("WRONG_CLUSTER") && why.contains(&id) && why.contains(&here),
        "{why}"
    );
    let refused = hello(&cluster.seeds[0], &id, 1).await.unwrap_err();
    assert_eq!(refused.reason, Some(Reason::WrongCluster));
    assert!(refused.message.contains(&id), "{refused}");
    let seen = cluster.at(1).sees_cluster().await.unwrap();
    assert_eq!(seen.brokers.len(), 3);
    cluster.topic("t", 1, 3).await;
}

#[tokio::test]
async fn strangers_and_impostors_are_not_listened_to() {
    let cluster = Cluster::start(3).await;
    let id = cluster.at(1).cluster_id();
    let seed = &cluster.seeds[0];
    for (cluster_id, broker, why) in [
        ("another", 2, Reason::WrongCluster),
        ("", 2, Reason::WrongCluster),
        (&id, 2, Reason::DuplicateBroker),
        (&id, 9, Reason::UnknownBroker),
    ] {
        let refused = hello(seed, cluster_id, broker).await.unwrap_err();
        assert_eq!(
            refused.reason,
            Some(why),
            "{cluster_id} {broker}: {refused}"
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
async fn more_replicas_than_brokers_are_refused() {
    let cluster = Cluster::start(3).await;
    for member in cluster.up() {
        let refused = member.admin().create_topic(create("t", 1, 4)).await;
        let refused = refused.unwrap_err();
        assert_eq!(reason(&refused), "INVALID_REPLICATION_FACTOR");
        assert!(refused.message().contains('3'), "{}", refused.message());
    }
    assert!(cluster.at(1).sees().await.topics.is_empty());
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
