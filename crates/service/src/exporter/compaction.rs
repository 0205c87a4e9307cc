//! Compaction metrics, aggregated over all local replicas.

use timberline_base::metrics::catalog::{
    COMPACTION_BYTES, COMPACTION_DIRTY, COMPACTION_FAILURES, COMPACTION_PASSES, COMPACTION_PENDING,
    COMPACTION_SAVED,
};
use timberline_base::metrics::text::Text;
use timberline_replication::replicas::LocalReplicas;
use timberline_storage::StoreStats;

pub(super) fn write(replicas: &LocalReplicas, stats: &StoreStats, text: &mut Text) {
    let (mut dirty, mut saved, mut pending) = (0, 0, 0);
    for topic in replicas.directory.topics() {
        for status in topic
            .hosted()
            .iter()
            .filter_map(|partition| replicas.compaction_status(&topic, partition))
        {
            dirty += status.dirty_bytes;
            saved += status.saved_bytes;
            pending += u64::from(status.pending);
        }
    }
    text.unlabeled(&COMPACTION_DIRTY, dirty);
    text.unlabeled(&COMPACTION_SAVED, saved);
    text.unlabeled(&COMPACTION_PENDING, pending);
    text.unlabeled(&COMPACTION_BYTES, stats.compaction_bytes);
    text.unlabeled(&COMPACTION_PASSES, stats.compaction_passes);
    text.unlabeled(&COMPACTION_FAILURES, stats.compaction_failures);
}
