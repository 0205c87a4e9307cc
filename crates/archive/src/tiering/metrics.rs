//! Tiered storage metrics. Each partition is counted by its leader.

use std::sync::atomic::Ordering;

use timberline_base::metrics::catalog::{
    TIER_AVAILABLE, TIER_BYTES, TIER_CACHE_BYTES, TIER_CACHE_HITS, TIER_CACHE_MISSES,
    TIER_CONFLICT, TIER_DAMAGED, TIER_DOWNLOADED, TIER_FAILING_DELETIONS, TIER_FAILING_UPLOADS,
    TIER_LAG_BYTES, TIER_LAG_SECONDS, TIER_REQUEST_ERRORS, TIER_REQUESTS, TIER_SEGMENTS,
    TIER_UPLOADED,
};
use timberline_base::metrics::text::Text;
use timberline_replication::replicas::LocalReplicas;
use timberline_tier::Operation;

pub fn write(replicas: &LocalReplicas, text: &mut Text) {
    let tier = &replicas.tier;
    let mut led = Vec::new();
    for topic in replicas.directory.topics() {
        if tier.store.is_some() || topic.config.load().tiering.is_enabled {
            let hosted = topic.hosted().into_iter();
            let leaders = hosted.filter(|partition| partition.leader_state().is_local);
            led.extend(leaders.filter_map(|partition| tier.usage(&topic, &partition)));
        }
    }
    // A broker that lacks `tier.url` but leads tiered partitions must raise the alerts too.
    if tier.store.is_none() && led.is_empty() {
        return;
    }
    let sum =
        |field: fn(&timberline_proto::v1::TierStatus) -> i64| led.iter().map(field).sum::<i64>();
    text.unlabeled(&TIER_BYTES, sum(|status| status.remote_bytes));
    text.unlabeled(&TIER_SEGMENTS, sum(|status| status.remote_segments));
    text.unlabeled(&TIER_LAG_BYTES, sum(|status| status.pending_bytes));
    let longest_ms = led.iter().map(|status| status.pending_ms).max();
    text.unlabeled(&TIER_LAG_SECONDS, longest_ms.unwrap_or(0) as f64 / 1000.0);
    text.unlabeled(&TIER_DAMAGED, sum(|status| status.damaged.into()));
    let Some(store) = &tier.store else {
        return text.unlabeled(&TIER_AVAILABLE, false);
    };
    text.unlabeled(&TIER_AVAILABLE, store.is_available());
    text.unlabeled(&TIER_CONFLICT, store.is_contested.load(Ordering::Relaxed));
    text.unlabeled(&TIER_FAILING_UPLOADS, tier.failing_uploads().len());
    text.unlabeled(&TIER_FAILING_DELETIONS, tier.failing_deletions().len());
    let (stats, cache) = (store.service.stats(), store.cache.stats());
    let mut requests = text.metric(&TIER_REQUESTS);
    for operation in Operation::ALL {
        requests.add(&[operation.name()], stats.requests(operation).0);
    }
    let mut errors = text.metric(&TIER_REQUEST_ERRORS);
    for operation in Operation::ALL {
        errors.add(&[operation.name()], stats.requests(operation).1);
    }
    text.unlabeled(&TIER_UPLOADED, stats.uploaded_bytes());
    text.unlabeled(&TIER_DOWNLOADED, stats.downloaded_bytes());
    text.unlabeled(&TIER_CACHE_BYTES, cache.bytes);
    text.unlabeled(&TIER_CACHE_HITS, cache.hits);
    text.unlabeled(&TIER_CACHE_MISSES, cache.misses);
}
