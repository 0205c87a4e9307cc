//! Moves partitions, and watches the cluster's own reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};
use timberline_storage::verify_directory;
use timberline_test_cluster::Cluster;

use timberline_test_cluster::rack;

use super::context::{Context, ensure, retry};
use super::retention;

pub(super) async fn move_partitions(context: &Context) {
    let (admin, mut brokers) = (&context.admin, Vec::from_iter(context.brokers()));
    while context.continues_after(0..=2000).await {
        if rand::random_ratio(1, 5) {
            super::operations::run(context).await;
        }
        let topics = admin.list_topics(true).await.unwrap_or_default();
        // A new replica of a trimmed log needs a snapshot.
        let trimmed = topics
            .iter()
            .find(|topic| topic.name == retention::TOPIC && rand::random());
        let Some(topic) = trimmed.or(topics.choose(&mut rand::rng())) else {
            continue;
        };
        let partition = rand::random_range(0..topic.partitions.len() as i32);
        brokers.shuffle(&mut rand::rng());
        if rand::random_ratio(1, 5) {
            let racks = brokers[..rand::random_range(0..3)]
                .iter()
                .copied()
                .map(rack);
            let result = admin.set_leader_racks(racks.collect()).await;
            tracing::info!(?brokers, is_ok = result.is_ok(), "listed the leader racks");
        }
        // Internal topics keep their three replicas.
        let replicas = if topic.name.starts_with("__") {
            3
        } else {
            context.replicas
        };
        let result = match rand::random_ratio(2, 3) {
            true => admin
                .move_partition(&topic.name, partition, &brokers[..replicas], false)
                .await
                .map(drop),
            false => admin
                .transfer_leader(&topic.name, partition, Some(brokers[0]))
                .await
                .map(drop),
        };
        tracing::info!(
            topic.name,
            partition,
            ?brokers,
            is_ok = result.is_ok(),
            "requested a move"
        );
    }
    retry("all moves end", async || {
        let moves = admin.list_reassignments(None).await?;
        ensure(moves.is_empty(), &moves)
    })
    .await;
}

pub(super) async fn watch_leaders(context: &Context) {
    let mut leaders = BTreeMap::new();
    while context.continues_after(0..=1000).await {
        for topic in context.admin.list_topics(false).await.unwrap_or_default() {
            for partition in topic
                .partitions
                .iter()
                .filter(|partition| partition.leader_id.is_some())
            {
                let term = (
                    topic.name.clone(),
                    partition.partition,
                    partition.leader_epoch,
                );
                assert_eq!(
                    *leaders.entry(term).or_insert(partition.leader_id),
                    partition.leader_id,
                    "INV-7: {partition:?}"
                );
            }
        }
    }
}

pub(super) async fn await_health(context: &Context, cluster: &Cluster) {
    retry("the cluster is healthy", async || {
        let health = context.admin.cluster_health().await?;
        ensure(health.problems.is_empty(), &health.problems)?;
        ensure(
            health.status.rack_loss_survivable || context.replicas == 1,
            "INV-10",
        )
    })
    .await;
    for member in cluster.members.values() {
        assert_eq!(member.broker().given_up(), None);
        retry("Kubernetes may stop another broker", async || {
            let (status, reason) = member.http("/readyz?replicas=in-sync").await;
            ensure(status == 200, reason)
        })
        .await;
    }
}

/// No fault of the workload may leave a damaged file, even one that no client has read.
pub(super) async fn verify_disk(cluster: &mut Cluster) {
    let member = cluster
        .members
        .values_mut()
        .choose(&mut rand::rng())
        .unwrap();
    member.crash(true).await;
    let report = verify_directory(
        Arc::new(member.disk.clone()),
        &member.config.storage.data_dir,
    )
    .unwrap();
    assert_eq!(report.damage, [], "broker {}", member.id);
}
