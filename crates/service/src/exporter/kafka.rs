//! `/metrics/kafka`: the names and labels of kafka_exporter, for existing dashboards.
//!
//! A partition is reported by its leader, a group by its coordinator and the cluster by its
//! controller.

use std::collections::{BTreeMap, BTreeSet};

use timberline_base::metrics::catalog::{
    K_BROKERS, K_CURRENT, K_GROUP_OFFSET, K_GROUP_OFFSET_SUM, K_IN_SYNC, K_LAG, K_LAG_SUM,
    K_LEADER, K_MEMBERS, K_OLDEST, K_PARTITIONS, K_PREFERRED, K_REPLICAS, K_UNDER, Spec,
};
use timberline_base::metrics::text::{Number, Text};
use timberline_config::BrokerConfig;
use timberline_coordinators::groups::lag::{CurrentSample, GroupMetrics};
use timberline_replication::leadership::Topology;
use timberline_replication::metadata::frontend::Frontend;
use timberline_replication::replicas::LocalReplicas;
use timberline_state::topic::name::is_internal;

use super::Exporter;

/// A partition that this broker leads.
struct LedPartition {
    topic: String,
    number: String,
    oldest: i64,
    current: i64,
    preferred: bool,
    in_sync: usize,
    replicas: usize,
    fully_replicated: bool,
}

/// Renders `/metrics/kafka`.
pub(super) fn kafka(exporter: &Exporter) -> String {
    let mut text = Text::default();
    if exporter.replicas.metadata.is_controller() {
        cluster(
            &exporter.replicas.metadata,
            &exporter.replicas.topology,
            &mut text,
        );
    }
    let led = led(&exporter.replicas);
    let me = exporter.replicas.topology.me();
    column(&mut text, &K_CURRENT, &led, |entry| entry.current);
    column(&mut text, &K_OLDEST, &led, |entry| entry.oldest);
    column(&mut text, &K_LEADER, &led, |_| me);
    column(&mut text, &K_PREFERRED, &led, |entry| entry.preferred);
    column(&mut text, &K_IN_SYNC, &led, |entry| entry.in_sync);
    column(&mut text, &K_REPLICAS, &led, |entry| entry.replicas);
    column(&mut text, &K_UNDER, &led, |entry| !entry.fully_replicated);
    if let Some(found) = exporter.group_lag.latest() {
        groups(
            &exporter.config,
            &exporter.replicas.metadata,
            &mut text,
            &found,
        );
    }
    text.finish()
}

fn cluster(metadata: &Frontend, topology: &Topology, text: &mut Text) {
    let live = topology.live_brokers();
    let table = metadata.table();
    let connected = table.brokers().keys().filter(|id| live.contains(id));
    text.unlabeled(&K_BROKERS, connected.count());
    let mut samples = text.metric(&K_PARTITIONS);
    for topic in table.topics().filter(|topic| !is_internal(&topic.name)) {
        samples.add(&[&topic.name], topic.partitions.len());
    }
}

fn led(replicas: &LocalReplicas) -> Vec<LedPartition> {
    let me = replicas.topology.me();
    let table = replicas.metadata.table();
    let mut led = Vec::new();
    for (topic, number, partition) in table.partitions() {
        if is_internal(&topic.name) {
            continue;
        }
        let hosted = replicas.directory.by_id(topic.id);
        let hosted = hosted.and_then(|topic| topic.local_partition(number));
        // A leader does not know the end offset until it has committed in its term.
        let Some(hosted) = hosted.filter(|hosted| hosted.leader_state().committed_in_term) else {
            continue;
        };
        let in_sync = hosted.in_sync();
        let replicas = partition.replicas.iter();
        let whole = replicas.filter(|entry| !entry.lost && in_sync.contains(&entry.broker));
        let whole = whole.count();
        led.push(LedPartition {
            topic: topic.name.clone(),
            number: number.to_string(),
            oldest: hosted.log.segments().log_start(),
            current: hosted.log.records().high_watermark(),
            preferred: partition.replicas.first().is_some_and(|r| r.broker == me),
            in_sync: whole,
            replicas: partition.replicas.len(),
            fully_replicated: whole == partition.replicas.len(),
        });
    }
    led
}

fn column<N: Number>(
    text: &mut Text,
    spec: &Spec,
    led: &[LedPartition],
    value: impl Fn(&LedPartition) -> N,
) {
    let mut samples = text.metric(spec);
    for entry in led {
        samples.add(&[&entry.number, &entry.topic], value(entry));
    }
}

fn groups(config: &BrokerConfig, metadata: &Frontend, text: &mut Text, found: &CurrentSample) {
    let groups = found.groups();
    let partitions = partitions(metadata);
    let offsets: usize = groups.iter().map(|group| group.offsets.len()).sum();
    let mut remaining = config.metrics.group_partitions_max.saturating_sub(offsets);
    let mut samples = text.metric(&K_GROUP_OFFSET);
    for group in &groups {
        for pair in &group.offsets {
            samples.add(&[&group.id, &pair.number, &pair.topic], pair.committed);
        }
    }
    let mut samples = text.metric(&K_GROUP_OFFSET_SUM);
    for group in &groups {
        for (topic, sum) in sums(group, |pair| Some(pair.committed)) {
            samples.add(&[&group.id, topic], sum);
        }
    }
    let mut samples = text.metric(&K_LAG);
    for group in &groups {
        for pair in &group.offsets {
            if let Some(lag) = &pair.lag {
                samples.add(&[&group.id, &pair.number, &pair.topic], lag.records);
            }
        }
        for (topic, number) in uncommitted(group, &partitions).take(remaining) {
            remaining -= 1;
            samples.add(&[&group.id, &number.to_string(), topic], -1i64);
        }
    }
    let mut samples = text.metric(&K_LAG_SUM);
    for group in &groups {
        for (topic, sum) in sums(group, |pair| pair.lag.as_ref().map(|lag| lag.records)) {
            samples.add(&[&group.id, topic], sum);
        }
    }
    let mut samples = text.metric(&K_MEMBERS);
    for group in &groups {
        samples.add(&[&group.id], group.members);
    }
}

/// How many partitions each topic has.
fn partitions(metadata: &Frontend) -> BTreeMap<String, usize> {
    let table = metadata.table();
    let topics = table.topics();
    topics
        .map(|topic| (topic.name.clone(), topic.partitions.len()))
        .collect()
}

/// Partitions without a committed offset, in topics where the group has committed offsets for other
/// partitions.
fn uncommitted<'a>(
    group: &'a GroupMetrics,
    partitions: &'a BTreeMap<String, usize>,
) -> impl Iterator<Item = (&'a str, usize)> {
    let mut committed: BTreeMap<&str, BTreeSet<usize>> = BTreeMap::new();
    for pair in &group.offsets {
        let numbers = committed.entry(&pair.topic).or_default();
        numbers.extend(pair.number.parse::<usize>());
    }
    committed.into_iter().flat_map(move |(topic, committed)| {
        let count = partitions.get(topic).copied().unwrap_or(0);
        let rest = (0..count).filter(move |number| !committed.contains(number));
        rest.map(move |number| (topic, number))
    })
}

/// Per-topic sums, for topics in which every partition has a value.
fn sums(
    group: &GroupMetrics,
    value: impl Fn(&timberline_coordinators::groups::lag::PartitionOffset) -> Option<i64>,
) -> impl Iterator<Item = (&str, i64)> {
    let mut sums: BTreeMap<&str, Option<i64>> = BTreeMap::new();
    for pair in &group.offsets {
        let sum = sums.entry(&pair.topic).or_insert(Some(0));
        *sum = sum.zip(value(pair)).map(|(a, b)| a.saturating_add(b));
    }
    sums.into_iter()
        .filter_map(|(topic, sum)| Some((topic, sum?)))
}
