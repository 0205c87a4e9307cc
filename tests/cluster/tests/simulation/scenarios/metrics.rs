//! Brokers serve exactly the metrics in docs/reference/metrics.md, with correct values.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use timberline_broker::BrokerConfig;
use timberline_broker::config::Span;
use timberline_proto::v1::*;
use timberline_test_cluster::*;

use crate::scenarios::groups::consumer::{Consumer, find, join_hello};
use crate::scenarios::groups::{commit, coordinator, item};

const PAGES: [&str; 3] = ["/metrics", "/metrics/detailed", "/metrics/kafka"];

/// One sample: its labels in order, and its value.
#[derive(Clone, Debug, PartialEq)]
struct Sample {
    name: String,
    labels: BTreeMap<String, String>,
    value: f64,
}

/// A parsed metrics response: each metric's type by name, and the samples.
#[derive(Clone, Debug, Default)]
struct Scraped {
    types: BTreeMap<String, String>,
    samples: Vec<Sample>,
}

impl Scraped {
    fn parse(text: &str) -> Scraped {
        let mut scraped = Scraped::default();
        for line in text.lines() {
            if let Some(head) = line.strip_prefix("# TYPE ") {
                let (name, kind) = head.split_once(' ').unwrap();
                let before = scraped.types.insert(name.to_owned(), kind.to_owned());
                assert_eq!(before, None, "{name} begins twice");
            } else if !line.starts_with('#') {
                scraped.samples.push(sample(line));
            }
        }
        scraped
    }

    /// The sum of the named metric's samples that have these labels; `None` if no sample matches.
    fn sum(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let has = |sample: &&Sample| {
            let mut labels = labels.iter();
            sample.name == name
                && labels.all(|(key, value)| sample.labels.get(*key).is_some_and(|v| v == value))
        };
        let found: Vec<f64> = self.samples.iter().filter(has).map(|s| s.value).collect();
        (!found.is_empty()).then(|| found.iter().sum())
    }

    fn count(&self, name: &str) -> usize {
        self.samples
            .iter()
            .filter(|entry| entry.name == name)
            .count()
    }
}

fn sample(line: &str) -> Sample {
    let (series, value) = line.rsplit_once(' ').unwrap();
    let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
    let labels = labels.strip_suffix('}').unwrap();
    let labels = labels.split("\",").filter(|pair| !pair.is_empty());
    let labels = labels.map(|pair| {
        let (key, value) = pair.split_once("=\"").unwrap();
        (key.to_owned(), value.trim_end_matches('"').to_owned())
    });
    Sample {
        name: name.to_owned(),
        labels: labels.collect(),
        value: value.parse().unwrap(),
    }
}

async fn scrape(member: &Member, path: &str) -> Scraped {
    let (status, text) = member.http(path).await;
    assert_eq!(status, 200, "{path}: {text}");
    Scraped::parse(&text)
}

/// The sum over all running brokers; `None` if none has the metric.
async fn total(cluster: &Cluster, path: &str, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
    let mut sum = None;
    for member in cluster.up() {
        if let Some(value) = scrape(member, path).await.sum(name, labels) {
            *sum.get_or_insert(0.0) += value;
        }
    }
    sum
}

async fn eventually_equals(
    cluster: &Cluster,
    path: &str,
    name: &str,
    labels: &[(&str, &str)],
    wanted: f64,
) {
    until(&format!("{name} {labels:?} is {wanted}"), async || {
        (total(cluster, path, name, labels).await == Some(wanted)).then_some(())
    })
    .await;
}

/// A row of docs/reference/metrics.md.
#[derive(Debug)]
struct Row {
    page: String,
    kind: String,
    labels: BTreeSet<String>,
}

fn documented() -> BTreeMap<String, Row> {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/metrics.md"
    );
    let text = std::fs::read_to_string(path).unwrap();
    assert_eq!(text, timberline_broker::metrics_reference());
    let (mut page, mut rows) = (String::new(), BTreeMap::new());
    for line in text.lines() {
        if let Some(head) = line.strip_prefix("## ") {
            page = head.trim_matches('`').to_owned();
        }
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        if cells.len() == 8 && cells[1].starts_with('`') {
            let labels = cells[3].split(", ").map(|entry| entry.trim_matches('`'));
            let labels = labels.filter(|entry| !entry.is_empty()).map(str::to_owned);
            let row = Row {
                page: page.clone(),
                kind: cells[2].to_owned(),
                labels: labels.collect(),
            };
            rows.insert(cells[1].trim_matches('`').to_owned(), row);
        }
    }
    assert!(rows.len() > 60, "the page was read");
    rows
}

fn quick(config: &mut BrokerConfig) {
    config.metrics.group_interval = Span(100);
    config.canary.enabled = true;
    config.canary.interval = Span(20);
    config.canary.timeout = Span(300);
}

/// Generates activity for every metric.
async fn generate_activity(cluster: &Cluster) -> Consumer {
    let topic = cluster.topic("t", 3, 3).await;
    for number in 0..3 {
        let leader = cluster.leader("t", number).await.leader_id.unwrap();
        let to = cluster.at(leader).channel();
        put(to, once("t", number, "x", None)).await.unwrap();
    }
    assert_eq!(cluster.read("t", 0).await.len(), 1);
    let to = coordinator(cluster, "g").await;
    let to = cluster.at(to).channel();
    let items = (0..3).map(|number| item(&topic, number, 0));
    commit(to, "g", None, items.collect()).await.unwrap();
    cluster.topic("dead", 1, 1).await;
    let settings = [timberline_client::ConfigChange::set(
        timberline_client::DEAD_LETTER_TOPIC,
        "dead",
    )];
    let admin = crate::scenarios::queues::connect(cluster).await.admin();
    admin.alter_queue_config("q", &settings).await.unwrap();
    admin.enable_registry("_schemas").await.unwrap();
    admin.enable_delays("t", None).await.unwrap();
    crate::scenarios::queues::receive(cluster.at(1), "q", "t").await;
    Consumer::start(cluster, join_hello("g", &["t"]))
}

#[apply(scenario!)]
async fn exactly_the_documented_metrics_are_served() {
    let (mut cluster, store) = (Cluster::of(3), crate::run::directory());
    for member in cluster.members.values_mut() {
        quick(&mut member.config);
        member.config.tier.url = store.path().display().to_string();
    }
    cluster.start_all().await;
    let _consumer = generate_activity(&cluster).await;
    let documented = documented();
    let mut missing: BTreeSet<&String> = documented.keys().collect();
    // Only a cluster of a pair has these. See the scenarios of `standby`.
    let of_pairs = [
        "timberline_cluster_read_only",
        "timberline_standby_loss_seconds",
    ];
    missing.retain(|name| !of_pairs.contains(&name.as_str()));
    until("every metric of the page", async || {
        for member in cluster.up() {
            for page in PAGES {
                let scraped = scrape(member, page).await;
                for (name, kind) in &scraped.types {
                    let row = documented.get(name);
                    let row = row.unwrap_or_else(|| panic!("{page}: {name} is not documented"));
                    assert_eq!((row.page.as_str(), &row.kind), (page, kind), "{name}");
                    missing.remove(name);
                }
                for entry in &scraped.samples {
                    let suffixes = ["_bucket", "_sum", "_count"];
                    let mut bases = suffixes
                        .iter()
                        .filter_map(|end| entry.name.strip_suffix(end))
                        .filter(|base| scraped.types.get(*base).is_some_and(|t| t == "histogram"));
                    let name = bases.next().unwrap_or(&entry.name);
                    let mut labels: BTreeSet<String> = entry.labels.keys().cloned().collect();
                    labels.remove("le");
                    assert_eq!(documented[name].labels, labels, "{name}");
                }
            }
        }
        missing.is_empty().then_some(())
    })
    .await;
}

/// Each broker writes to all three brokers over the Kafka protocol.
#[apply(scenario!)]
async fn the_canary_can_use_the_kafka_protocol() {
    let cluster = Cluster::start_with(3, |config| {
        quick(config);
        config.canary.kafka = true;
    });
    let cluster = cluster.await;
    until("records there and back", async || {
        for member in cluster.up() {
            let scraped = scrape(member, "/metrics").await;
            let name = "timberline_canary_end_to_end_seconds_count";
            let counts = scraped.samples.iter().filter(|entry| entry.name == name);
            if counts.filter(|entry| entry.value >= 3.0).count() < 3 {
                return None;
            }
        }
        Some(())
    })
    .await;
}

#[apply(scenario!)]
async fn a_failover_is_counted_once_with_its_reason_and_its_gap() {
    let started_at = Instant::now();
    let mut cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 3).await;
    let before = cluster.preferred_leader("t", 0).await;
    cluster.in_sync("t", 3).await;
    let elections = "timberline_raft_elections_total";
    let gaps = "timberline_partition_unavailable_seconds_count";
    let [first, second]: [i32; 2] = (1..=3)
        .filter(|id| *id != before)
        .collect::<Vec<_>>()
        .try_into()
        .unwrap();
    let read = async |cluster: &Cluster, name: &str, labels: &[(&str, &str)]| {
        let mut sum = 0.0;
        for id in [first, second] {
            let scraped = scrape(cluster.at(id), "/metrics").await;
            sum += scraped.sum(name, labels).unwrap();
        }
        sum
    };
    let counted = read(&cluster, elections, &[]).await;
    let (moved, reported) = (
        read(&cluster, "timberline_raft_leader_changes_total", &[]).await,
        read(&cluster, gaps, &[]).await,
    );
    cluster.at_mut(before).crash(false).await;
    let after = cluster.leader("t", 0).await.leader_id.unwrap();
    assert_ne!(after, before);
    // The metadata Raft group may also have held an election, which another broker won.
    until("the gap is told", async || {
        let scraped = scrape(cluster.at(after), "/metrics").await;
        let local = scraped.sum("timberline_partition_unavailable_seconds_sum", &[])?;
        (local > 0.0 && read(&cluster, gaps, &[]).await > reported).then_some(())
    })
    .await;
    assert!(read(&cluster, elections, &[]).await > counted);
    assert!(read(&cluster, "timberline_raft_leader_changes_total", &[]).await > moved);
    let scraped = scrape(cluster.at(after), "/metrics").await;
    let forced = ["timeout", "connection_lost"]
        .map(|reason| scraped.sum(elections, &[("reason", reason)]).unwrap());
    assert!(forced.iter().sum::<f64>() >= 1.0, "{forced:?}");
    let sum = scraped
        .sum("timberline_partition_unavailable_seconds_sum", &[])
        .unwrap();
    let count = scraped.sum(gaps, &[]).unwrap();
    assert!(sum > 0.0);
    assert!(sum <= count * started_at.elapsed().as_secs_f64());
}

#[apply(scenario!)]
async fn transfers_and_elections_are_counted_separately() {
    let cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 3).await;
    let before = cluster.leader("t", 0).await.leader_id.unwrap();
    let to = before % 3 + 1;
    let reason = [("reason", "transfer")];
    let counted = async || {
        let scraped = scrape(cluster.at(to), "/metrics").await;
        scraped
            .sum("timberline_raft_elections_total", &reason)
            .unwrap()
    };
    let start = counted().await;
    cluster.in_sync("t", 3).await;
    transfer(&cluster, "t", to).await;
    until("the hand-over is counted", async || {
        (counted().await > start).then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn states_of_partitions_sum_up_over_the_cluster() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("t", 5, 3).await;
    cluster.in_sync("t", 3).await;
    let state = |state| [("state", state)];
    let partitions = "timberline_partitions";
    eventually_equals(&cluster, "/metrics", partitions, &state("led"), 5.0).await;
    eventually_equals(
        &cluster,
        "/metrics",
        partitions,
        &state("under_replicated"),
        0.0,
    )
    .await;
    eventually_equals(
        &cluster,
        "/metrics",
        "timberline_active_controller",
        &[],
        1.0,
    )
    .await;
    eventually_equals(
        &cluster,
        "/metrics",
        "timberline_rack_loss_survivable",
        &[],
        1.0,
    )
    .await;
    eventually_equals(
        &cluster,
        "/metrics",
        "timberline_rack_constraint_violations",
        &[],
        0.0,
    )
    .await;
    cluster.at_mut(3).crash(false).await;
    eventually_equals(&cluster, "/metrics", partitions, &state("led"), 5.0).await;
    eventually_equals(
        &cluster,
        "/metrics",
        partitions,
        &state("under_replicated"),
        5.0,
    )
    .await;
    eventually_equals(&cluster, "/metrics", partitions, &state("leaderless"), 0.0).await;
    eventually_equals(
        &cluster,
        "/metrics",
        "timberline_rack_loss_survivable",
        &[],
        0.0,
    )
    .await;
    eventually_equals(&cluster, "/metrics", "timberline_cluster_brokers", &[], 6.0).await;
    eventually_equals(
        &cluster,
        "/metrics",
        "timberline_cluster_brokers_live",
        &[],
        4.0,
    )
    .await;
    // An offline follower lags by exactly the records written meanwhile.
    let lag = "timberline_replication_lag_records";
    let away = [("broker", "3")];
    eventually_equals(&cluster, "/metrics", lag, &away, 0.0).await;
    let leader = cluster.leader("t", 0).await.leader_id.unwrap();
    for _ in 0..7 {
        let to = cluster.at(leader).channel();
        put(to, once("t", 0, "x", None)).await.unwrap();
    }
    eventually_equals(&cluster, "/metrics", lag, &away, 7.0).await;
    let per_partition = "timberline_partition_replication_lag_records";
    let labels = [("broker", "3"), ("topic", "t"), ("partition", "0")];
    eventually_equals(&cluster, "/metrics/detailed", per_partition, &labels, 7.0).await;
    cluster.start_all().await;
    cluster.in_sync("t", 3).await;
    eventually_equals(&cluster, "/metrics", lag, &away, 0.0).await;
    eventually_equals(
        &cluster,
        "/metrics",
        partitions,
        &state("under_replicated"),
        0.0,
    )
    .await;
}

#[apply(scenario!)]
async fn lag_of_groups_is_exact_and_follows_the_coordinator() {
    let mut cluster =
        Cluster::start_with(3, |config| config.metrics.group_interval = Span(100)).await;
    let topic = cluster.topic("t", 2, 3).await;
    let leader = cluster.leader("t", 0).await.leader_id.unwrap();
    let write = async |cluster: &Cluster, count: usize| {
        let mut request = once("t", 0, "x", None);
        let entry = request.records.pop().unwrap();
        request.records = vec![entry; count];
        put(cluster.at(leader).channel(), request).await.unwrap();
    };
    let early = Instant::now();
    write(&cluster, 3).await;
    tokio::time::sleep(Duration::from_millis(700)).await;
    let late = Instant::now();
    write(&cluster, 4).await;
    let commit_at = async |cluster: &Cluster, offset: i64| {
        let found = coordinator(cluster, "g").await;
        let to = cluster.at(found).channel();
        let items = vec![item(&topic, 0, offset), item(&topic, 1, 0)];
        let done = commit(to, "g", None, items).await.unwrap();
        assert!(done.iter().all(Option::is_none), "{done:?}");
    };
    let group = [("group", "g")];
    let records = "timberline_group_lag_records";
    let seconds = "timberline_group_lag_seconds";
    commit_at(&cluster, 1).await;
    eventually_equals(&cluster, "/metrics", records, &group, 6.0).await;
    // The second record is no older than the first batch.
    let age = total(&cluster, "/metrics", seconds, &group).await.unwrap();
    let oldest = early.elapsed().as_secs_f64();
    assert!((0.7..=oldest).contains(&age), "{age} of {oldest}");
    commit_at(&cluster, 4).await;
    eventually_equals(&cluster, "/metrics", records, &group, 3.0).await;
    let age = total(&cluster, "/metrics", seconds, &group).await.unwrap();
    assert!(age <= late.elapsed().as_secs_f64(), "{age}");
    // After a failover, only the new coordinator exports the series.
    let died = coordinator(&cluster, "g").await;
    cluster.in_sync("__groups", 3).await;
    cluster.in_sync("t", 3).await;
    cluster.at_mut(died).crash(false).await;
    eventually_equals(&cluster, "/metrics", records, &group, 3.0).await;
    cluster.start_all().await;
    eventually_equals(&cluster, "/metrics", records, &group, 3.0).await;
    commit_at(&cluster, 7).await;
    eventually_equals(&cluster, "/metrics", records, &group, 0.0).await;
    eventually_equals(&cluster, "/metrics", seconds, &group, 0.0).await;
    eventually_equals(
        &cluster,
        "/metrics/kafka",
        "kafka_consumergroup_lag",
        &[("consumergroup", "g")],
        0.0,
    )
    .await;
    eventually_equals(
        &cluster,
        "/metrics/kafka",
        "kafka_consumergroup_current_offset",
        &[("topic", "t")],
        7.0,
    )
    .await;
    let newest = "kafka_topic_partition_current_offset";
    eventually_equals(&cluster, "/metrics/kafka", newest, &[("topic", "t")], 7.0).await;
    eventually_equals(&cluster, "/metrics/kafka", "kafka_brokers", &[], 3.0).await;
    eventually_equals(
        &cluster,
        "/metrics/kafka",
        "kafka_topic_partitions",
        &[],
        2.0,
    )
    .await;
    eventually_equals(
        &cluster,
        "/metrics/kafka",
        "kafka_topic_partition_replicas",
        &[],
        6.0,
    )
    .await;
}

#[apply(scenario!)]
async fn members_and_rebalances_move_and_groups_beyond_the_bound_are_counted() {
    let cluster = Cluster::start_with(1, |config| {
        config.metrics.group_interval = Span(100);
        config.metrics.groups_max = 2;
    })
    .await;
    let topic = cluster.topic("t", 4, 1).await;
    let first = Consumer::start(&cluster, join_hello("a", &["t"]));
    let group = [("group", "a")];
    let members = "timberline_group_members";
    eventually_equals(&cluster, "/metrics", members, &group, 1.0).await;
    let moved = async || {
        let name = "timberline_group_rebalances_total";
        total(&cluster, "/metrics", name, &group).await.unwrap()
    };
    until("the first member has all", async || {
        (moved().await >= 1.0).then_some(())
    })
    .await;
    let before = moved().await;
    let second = Consumer::start(&cluster, join_hello("a", &["t"]));
    eventually_equals(&cluster, "/metrics", members, &group, 2.0).await;
    until("half of it moves", async || {
        (moved().await > before).then_some(())
    })
    .await;
    // Empty groups whose names sort before the active group's.
    for name in ["0", "1", "2\"\\"] {
        let to = cluster.at(1).channel();
        commit(to, name, None, vec![item(&topic, 0, 0)])
            .await
            .unwrap();
    }
    eventually_equals(&cluster, "/metrics", "timberline_groups", &[], 4.0).await;
    eventually_equals(&cluster, "/metrics", "timberline_groups_omitted", &[], 2.0).await;
    let scraped = scrape(cluster.at(1), "/metrics").await;
    assert_eq!(scraped.count(members), 2);
    // The active group has no committed offsets, so its lag is unknown.
    assert_eq!(scraped.count("timberline_group_lag_records"), 1);
    assert_eq!(scraped.sum(members, &group), Some(2.0));
    let busy = "timberline_groups_omitted_with_members";
    assert_eq!(scraped.sum(busy, &[]), Some(0.0));
    let kafka = scrape(cluster.at(1), "/metrics/kafka").await;
    assert_eq!(kafka.count("kafka_consumergroup_members"), 2);
    drop((first, second));
    assert!(find(&cluster.addresses(), "a").await.is_some());
}

#[apply(scenario!)]
async fn the_canary_observes_failovers() {
    let mut cluster = Cluster::start_with(3, quick).await;
    let trips = "timberline_canary_end_to_end_seconds_count";
    until("a canary of everybody to everybody", async || {
        for member in cluster.up() {
            let scraped = scrape(member, "/metrics").await;
            for id in 1..=3 {
                let made = scraped.sum(trips, &[("broker", &id.to_string())])?;
                (made > 3.0).then_some(())?;
            }
        }
        Some(())
    })
    .await;
    cluster.in_sync("__canary", 3).await;
    for number in 0..3 {
        cluster.preferred_leader("__canary", number).await;
    }
    let offline = 2;
    let offline_labels = [("broker", "2")];
    let missed = "timberline_canary_unavailable_seconds_total";
    let on = async |cluster: &Cluster, name: &str| {
        let mut sum = 0.0;
        for id in [1, 3] {
            let scraped = scrape(cluster.at(id), "/metrics").await;
            sum += scraped.sum(name, &offline_labels).unwrap_or(0.0);
        }
        sum
    };
    let before = on(&cluster, missed).await;
    let started_at = Instant::now();
    cluster.at_mut(offline).crash(false).await;
    until("what it led was not there for a while", async || {
        (on(&cluster, missed).await > before).then_some(())
    })
    .await;
    // Other brokers take over, so the canary continues while the broker is down.
    let made = on(&cluster, trips).await;
    until("it is there again", async || {
        (on(&cluster, trips).await > made + 10.0).then_some(())
    })
    .await;
    let counted = on(&cluster, missed).await - before;
    assert!(
        counted <= 2.0 * started_at.elapsed().as_secs_f64(),
        "{counted}"
    );
}

#[apply(scenario!)]
async fn the_canary_counts_downtime_until_a_majority_returns() {
    let mut cluster = Cluster::start_with(3, quick).await;
    let missed = "timberline_canary_unavailable_seconds_total";
    let at_home = [("broker", "1")];
    let trips = "timberline_canary_end_to_end_seconds_count";
    until("the canary flies", async || {
        let scraped = scrape(cluster.at(1), "/metrics").await;
        (scraped.sum(trips, &at_home)? > 3.0).then_some(())
    })
    .await;
    cluster.in_sync("__canary", 3).await;
    let read = async |cluster: &Cluster| {
        let scraped = scrape(cluster.at(1), "/metrics").await;
        scraped.sum(missed, &at_home).unwrap_or(0.0)
    };
    let before = read(&cluster).await;
    for id in [2, 3] {
        cluster.at_mut(id).crash(false).await;
    }
    until("a second of nothing", async || {
        (read(&cluster).await > before + 1.0).then_some(())
    })
    .await;
    cluster.start_all().await;
    until("it is back, and the counter stands", async || {
        let stood = read(&cluster).await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        (read(&cluster).await == stood).then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn burst_of_scrapes_is_served() {
    let cluster = Cluster::start(1).await;
    cluster.topic("t", 50, 1).await;
    let member = cluster.at(1);
    let storm = (0..100).map(|at| member.http(PAGES[at % PAGES.len()]));
    for (status, text) in futures::future::join_all(storm).await {
        assert_eq!(status, 200);
        assert!(text.ends_with('\n') && text.contains("# HELP "));
    }
}

/// Deleting a topic removes its metrics.
#[apply(scenario!)]
async fn deleting_a_topic_removes_its_metrics() {
    let cluster = Cluster::start_with(1, |config| config.metrics.group_interval = Span(100)).await;
    let topic = cluster.topic("t", 2, 1).await;
    let to = cluster.at(1).channel();
    commit(to, "g", None, vec![item(&topic, 0, 0)])
        .await
        .unwrap();
    let labels = [("topic", "t")];
    let name = "kafka_consumergroup_current_offset";
    eventually_equals(&cluster, "/metrics/kafka", name, &labels, 0.0).await;
    // kafka_exporter reports -1 for a partition without a committed offset.
    let lag = "kafka_consumergroup_lag";
    let other = [("topic", "t"), ("partition", "1")];
    eventually_equals(&cluster, "/metrics/kafka", lag, &other, -1.0).await;
    let request = DeleteTopicRequest {
        topic: Some(by_name("t")),
        ..Default::default()
    };
    cluster.at(1).admin().delete_topic(request).await.unwrap();
    until("nobody speaks of it", async || {
        for page in PAGES {
            let (_, text) = cluster.at(1).http(page).await;
            (!text.contains("topic=\"t\"")).then_some(())?;
        }
        Some(())
    })
    .await;
}
