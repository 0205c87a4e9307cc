//! What the applications and the faults of one run share.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use timberline_client::{
    Admin, Client, ClientOptions, ConfigChange, Error, NewTopic, Producer, ProducerOptions, Reason,
};
use timberline_storage::disk::FaultDisk;
use timberline_test_cluster::Cluster;
use timberline_test_cluster::simulation::elapsed;

use super::history::History;

/// The time within which anything must succeed, including the time with faults.
pub(super) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(240);

/// A feature of the product, or a kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Feature {
    Transactions,
    Groups,
    Handlers,
    Compaction,
    Retention,
    Queues,
    Delays,
    Tiering,
    Restores,
    Moves,
    Crashes,
    Partitions,
    WrongClock,
    SlowDisks,
    FullDisks,
    FailingStore,
}

impl Feature {
    /// Leaving some out finds more bugs, because one fault often hides the effect of another.
    pub(super) fn choose() -> Vec<Feature> {
        use Feature::*;
        let all = [
            Transactions,
            Groups,
            Handlers,
            Compaction,
            Retention,
            Queues,
            Delays,
            Tiering,
            Restores,
            Moves,
            Crashes,
            Partitions,
            WrongClock,
            SlowDisks,
            FullDisks,
            FailingStore,
        ];
        all.into_iter().filter(|_| rand::random()).collect()
    }
}

pub(super) struct Context {
    features: Vec<Feature>,
    pub(super) addresses: Vec<String>,
    pub(super) store: String,
    pub(super) client: Client,
    pub(super) admin: Admin,
    /// Each broker's disk. A crash replaces it with a copy.
    pub(super) disks: RefCell<BTreeMap<i32, FaultDisk>>,
    pub(super) histories: RefCell<BTreeMap<(&'static str, i32), &'static History>>,
    pub(super) has_faults: Cell<bool>,
    /// Makes all brokers crash at once.
    pub(super) outage: tokio::sync::Notify,
}

impl Context {
    pub(super) async fn new(cluster: &Cluster, features: Vec<Feature>) -> &'static Context {
        let client = connect(&cluster.addresses(), None).await;
        Box::leak(Box::new(Context {
            features,
            addresses: cluster.addresses(),
            store: cluster.at(1).config.tier.url.clone(),
            admin: client.admin(),
            client,
            disks: RefCell::new(
                cluster
                    .up()
                    .map(|member| (member.id, member.disk.clone()))
                    .collect(),
            ),
            histories: RefCell::default(),
            has_faults: Cell::new(true),
            outage: Default::default(),
        }))
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Whether a fault of this run can cause elections.
    pub(super) fn has_failovers(&self) -> bool {
        use Feature::{Crashes, FullDisks, Partitions, SlowDisks};
        [Crashes, Partitions, SlowDisks, FullDisks]
            .into_iter()
            .any(|fault| self.has(fault))
    }

    pub(super) fn brokers(&self) -> RangeInclusive<i32> {
        1..=self.addresses.len() as i32
    }

    /// Pauses, and returns whether the faults continue.
    pub(super) async fn continues_after(&self, ms: RangeInclusive<u64>) -> bool {
        pause(ms).await;
        self.has_faults.get()
    }

    /// Sometimes tests that what has just been confirmed is durable, with a chance of 1 in `rarity`.
    pub(super) fn confirmed(&self, rarity: u32) {
        if rand::random_ratio(1, rarity) {
            self.outage.notify_waiters();
        }
    }

    pub(super) fn history(&self, topic: &'static str, partition: i32) -> &'static History {
        let new = || &*Box::leak(Box::new(History::new(topic, partition)));
        self.histories
            .borrow_mut()
            .entry((topic, partition))
            .or_insert_with(new)
    }

    /// Creates a topic with short segments. With tiering, closed segments are evicted at once.
    pub(super) async fn create(&self, name: &str, partitions: i32, settings: &[(&str, &str)]) {
        let mut topic = NewTopic::new(name, partitions)
            .replication_factor(3)
            .config("segment.ms", "3000");
        if self.has(Feature::Tiering) {
            topic = topic
                .config("remote.storage.enable", "true")
                .config("local.retention.bytes", "0");
        }
        let topic = settings
            .iter()
            .fold(topic, |topic, (key, value)| topic.config(*key, *value));
        retry("a topic is created", async || {
            match self.admin.create_topic(topic.clone()).await {
                Err(error) if error.reason() != Some(Reason::TopicExists) => Err(error),
                _ => Ok(()),
            }
        })
        .await;
    }

    pub(super) async fn configure(&self, topic: &str, key: &str, value: &str) {
        let change = [ConfigChange::set(key, value)];
        retry("a setting changes", async || {
            self.admin.alter_config(topic, &change, false).await
        })
        .await;
    }

    /// A producer that gives up during a long fault.
    pub(super) async fn producer(&self) -> Producer {
        let options = ProducerOptions::default().delivery_timeout(Duration::from_secs(4));
        retry("a producer starts", async || {
            self.client.producer(options.clone()).await
        })
        .await
    }

    /// Waits until no broker has more than `bytes_max` in the files of a topic.
    pub(super) async fn await_size_on_disk(&self, topic: &str, bytes_max: u64) {
        let id = retry("the topic is found", async || {
            self.client.metadata(topic).await
        })
        .await
        .topic_id;
        let id = id.to_string().replace('-', "");
        retry("deleted records leave the disks", async || {
            self.disks.borrow().iter().try_for_each(|(broker, disk)| {
                let mut files = disk.files();
                files.retain(|(path, _)| path.to_string_lossy().contains(&id));
                ensure(
                    files.iter().map(|(_, len)| len).sum::<u64>() <= bytes_max,
                    (topic, broker, &files),
                )
            })
        })
        .await;
    }
}

pub(super) async fn connect(addresses: &[String], rack: Option<String>) -> Client {
    let options = ClientOptions::default()
        .bootstrap(addresses)
        .rack(rack)
        .request_timeout(Duration::from_secs(5));
    retry("a client connects", async || {
        Client::connect(options.clone()).await
    })
    .await
}

pub(super) async fn pause(ms: RangeInclusive<u64>) {
    tokio::time::sleep(Duration::from_millis(rand::random_range(ms))).await;
}

pub(super) type Attempt<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Fails an attempt with the state that it has seen.
pub(super) fn ensure(holds: bool, seen: impl std::fmt::Debug) -> Attempt {
    if holds {
        Ok(())
    } else {
        Err(format!("{seen:?}").into())
    }
}

/// Repeats an attempt until it succeeds, or panics with its last error.
pub(super) async fn retry<T, E: std::fmt::Display>(
    goal: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let began = elapsed();
    loop {
        match tokio::time::timeout(PROGRESS_TIMEOUT, attempt()).await {
            Ok(Ok(value)) => return value,
            Ok(Err(error)) if elapsed() < began + PROGRESS_TIMEOUT => {
                tracing::debug!(goal, %error, "retrying")
            }
            Ok(Err(error)) => panic!("no progress: {goal}: {error}"),
            Err(_) => panic!("no progress: {goal}: the call hangs"),
        }
        tokio::time::sleep(
            (elapsed() - began).clamp(Duration::from_millis(400), Duration::from_secs(8)) / 8,
        )
        .await;
    }
}

/// Waits briefly for a consumer's next record. No fault may cause a permanent error.
pub(super) async fn receive<T>(next: impl Future<Output = Result<T, Error>>) -> Option<T> {
    match tokio::time::timeout(Duration::from_millis(200), next)
        .await
        .ok()?
    {
        Ok(record) => Some(record),
        Err(error) => {
            assert!(error.is_retriable(), "a consumer failed: {error}");
            pause(50..=100).await;
            None
        }
    }
}
