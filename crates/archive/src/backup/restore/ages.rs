//! Keeps the ages of replayed records. Their new append time is that of the restore.

use futures::{StreamExt, stream};
use timberline_proto::internal as pb;
use timberline_proto::levels::TOPIC_DEFAULTS_LEVEL;
use timberline_replication::replicas::LocalReplicas;
use timberline_tier::backup::Point;

/// The number of ages for each partition, and of partitions that are read at a time.
const AGES_MAX: u32 = 16;
const CONCURRENCY: usize = 32;

/// Adds the ages of the topics that have a retention time. Without them, a partition's records age from
/// the time of the point, which only deletes them later.
pub(super) async fn add(replicas: &LocalReplicas, point: &Point, restore: &mut pb::RestoreTopics) {
    if replicas.metadata.table().feature_level() < TOPIC_DEFAULTS_LEVEL {
        return;
    }
    let topics = restore.topics.iter_mut();
    let mut reads = Vec::new();
    for restore in topics.filter_map(|topic| topic.restore.as_mut()) {
        let id = restore.origins.first().map(|origin| &origin.topic_id);
        let saved = point.info().topics.iter().find(|at| Some(&at.id) == id);
        let Some(saved) = saved.filter(|_| restore.retention_paused) else {
            continue;
        };
        for (number, partition) in (0..).zip(&mut restore.partitions) {
            if let (true, Ok(log)) = (partition.pointer.is_empty(), point.log(saved, number)) {
                reads.push(async move {
                    let ages = log.ages(AGES_MAX).await.unwrap_or_default().into_iter();
                    let ages = ages.map(|(end, appended_ms)| pb::SourceAge { end, appended_ms });
                    partition.ages = ages.collect();
                });
            }
        }
    }
    let reads = stream::iter(reads).buffer_unordered(CONCURRENCY);
    reads.collect::<()>().await;
}
