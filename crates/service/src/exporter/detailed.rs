//! `/metrics/detailed`: per-partition series, computed on request and not stored.

use std::sync::Arc;

use timberline_base::metrics::catalog::{
    HIGH_WATERMARK, LEADER_EPOCH, LEADS, LOG_START, PAIR_LAG_RECORDS, PAIR_LAG_SECONDS,
    PARTITION_LAG, PARTITION_SEGMENTS, PARTITION_SIZE, Spec,
};
use timberline_base::metrics::text::{Number, Text};
use timberline_coordinators::groups::lag::CurrentSample;
use timberline_replication::partition::Directory;
use timberline_replication::partition::Partition;
use timberline_state::topic::name::is_internal;

use super::{Exporter, replicas};

/// A hosted partition and its label values.
struct Hosted {
    topic: Arc<str>,
    number: String,
    partition: Arc<Partition>,
}

/// The hosted partitions of non-internal topics, sorted by topic name.
fn hosted(directory: &Directory) -> Vec<Hosted> {
    let mut topics = directory.topics();
    topics.retain(|topic| !is_internal(&topic.name));
    topics.sort_by(|a, b| a.name.cmp(&b.name));
    let mut all = Vec::new();
    for topic in topics {
        let name: Arc<str> = topic.name.as_str().into();
        all.extend(topic.hosted().into_iter().map(|partition| Hosted {
            topic: Arc::clone(&name),
            number: partition.number.to_string(),
            partition,
        }));
    }
    all
}

/// Renders `/metrics/detailed`. May block to read the log when followers are lagging significantly.
pub(super) fn detailed(exporter: &Exporter) -> String {
    let all = hosted(&exporter.replicas.directory);
    let mut text = Text::default();
    column(&mut text, &LOG_START, &all, |p| {
        p.log.segments().log_start()
    });
    column(&mut text, &HIGH_WATERMARK, &all, |p| {
        p.log.records().high_watermark()
    });
    column(&mut text, &PARTITION_SIZE, &all, |p| {
        p.log.segments().size_bytes()
    });
    column(&mut text, &PARTITION_SEGMENTS, &all, |p| {
        p.log.segments().count()
    });
    column(&mut text, &LEADER_EPOCH, &all, Partition::leader_epoch);
    column(&mut text, &LEADS, &all, |p| p.leader_state().is_local);
    let mut lags = text.metric(&PARTITION_LAG);
    for entry in &all {
        for (broker, records) in replicas::lags(&entry.partition) {
            lags.add(&[&entry.topic, &entry.number, &broker.to_string()], records);
        }
    }
    if let Some(found) = exporter.group_lag.latest() {
        pairs(&mut text, &found);
    }
    text.finish()
}

fn column<N: Number>(
    text: &mut Text,
    spec: &Spec,
    all: &[Hosted],
    value: impl Fn(&Partition) -> N,
) {
    let mut samples = text.metric(spec);
    for entry in all {
        samples.add(&[&entry.topic, &entry.number], value(&entry.partition));
    }
}

fn pairs(text: &mut Text, found: &CurrentSample) {
    let groups = found.groups();
    let mut samples = text.metric(&PAIR_LAG_RECORDS);
    for group in &groups {
        for pair in &group.offsets {
            if let Some(lag) = &pair.lag {
                let labels = [&*group.id, &*pair.topic, pair.number.as_str()];
                samples.add(&labels, lag.records);
            }
        }
    }
    let mut samples = text.metric(&PAIR_LAG_SECONDS);
    for group in &groups {
        for pair in &group.offsets {
            if let Some(seconds) = pair.lag.and_then(|lag| lag.seconds) {
                let labels = [&*group.id, &*pair.topic, pair.number.as_str()];
                samples.add(&labels, seconds);
            }
        }
    }
}
