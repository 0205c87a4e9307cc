//! The cluster's committed state: the metadata log, the cluster metadata after each entry, and the
//! records of each partition.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use harness::rng::Rng;
use prost::Message;
use timberline_consensus::{ConfigEntry, Member};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_proto::v1::ConfigChange;
use timberline_record::{Batch, BatchBuilder, Codec, TimestampType};
use timberline_state::metadata::plan::{self, Bounds, NewTopic};
use timberline_state::metadata::table::{Table, Topic};
use timberline_state::topic::config::Defaults;
use timberline_storage::EntryKind;
use uuid::Uuid;

/// Maximum number of topics at a time.
const TOPICS_MAX: usize = 5;
/// Maximum number of partitions per topic.
const PARTITIONS_MAX: i32 = 4;

/// A topic ID and partition number.
pub(super) type PartitionKey = (Uuid, i32);

/// The entries of one partition.
pub(super) struct Records {
    /// The partition's first entry and its creation time.
    pub(super) bootstrap_entry: (Bytes, i64),
    /// The entries after the first.
    pub(super) batches: Vec<Batch>,
}

pub(super) struct Agreed {
    /// Entries of the metadata log; the first has index 1.
    pub(super) entries: Vec<(EntryKind, Bytes)>,
    /// The cluster metadata, indexed by the number of applied entries.
    pub(super) tables: Vec<Arc<Table>>,
    pub(super) records: BTreeMap<PartitionKey, Records>,
    brokers: i32,
    requests: u64,
}

pub(super) fn bounds() -> Bounds {
    Bounds {
        has_tier: false,
        topic_partitions_max: 100,
        partitions_max: 1_000,
        defaults: Defaults::default(),
    }
}

impl Agreed {
    pub(super) fn new(brokers: i32) -> Agreed {
        let members = (0..brokers).map(|broker| Member {
            node: broker as u64 + 1,
            broker,
        });
        let bootstrap = ConfigEntry::bootstrap(members.collect()).encode();
        let mut agreed = Agreed {
            entries: vec![(EntryKind::Config, bootstrap)],
            tables: vec![Arc::default(), Arc::default()],
            records: BTreeMap::new(),
            brokers,
            requests: 0,
        };
        for broker in 0..brokers {
            let registration = plan::Registration {
                settings: Default::default(),
                id: broker,
                rack: format!("rack-{}", broker % 3),
                directory: Uuid::from_u128(1 + broker as u128),
                grpc: format!("b{broker}:1"),
                peer: format!("b{broker}:2"),
                http: format!("b{broker}:3"),
                version: "1".to_owned(),
                features: (1, plan::METADATA_TRIM_LEVEL),
                boot: None,
                kafka: None,
            };
            let registered = plan::register_broker(agreed.table(), &registration, false);
            agreed.decide(registered.expect("a first registration"));
        }
        let raised = plan::raise_feature_level(agreed.table(), plan::METADATA_TRIM_LEVEL);
        agreed.decide(raised.expect("all can follow"));
        agreed
    }

    /// Records that a broker has permanently deleted replicas.
    pub(super) fn remove_tombstones(&mut self, replicas: &[u64]) -> bool {
        let planned = plan::remove_tombstones(self.table(), replicas);
        planned.map(|command| self.decide(command)).is_some()
    }

    pub(super) fn table(&self) -> &Arc<Table> {
        self.tables.last().expect("there is one of nothing")
    }

    /// Index of the last entry.
    pub(super) fn last(&self) -> u64 {
        self.entries.len() as u64
    }

    fn decide(&mut self, command: Command) {
        self.requests += 1;
        let command = pb::MetadataCommand {
            command: Some(command),
            request_id: format!("r{}", self.requests),
        };
        self.entries
            .push((EntryKind::Command, command.encode_to_vec().into()));
        let mut table = Table::clone(self.table());
        // A rejected command has no effect, as on a real broker.
        let _ = table.apply(self.last(), &command);
        for (topic, number, partition) in table.partitions() {
            let key = (topic.id, number);
            self.records.entry(key).or_insert_with(|| {
                let initial_members = partition.replicas.iter().map(|replica| Member {
                    node: replica.id,
                    broker: replica.broker,
                });
                let bootstrap = ConfigEntry::bootstrap(initial_members.collect()).encode();
                Records {
                    bootstrap_entry: (bootstrap, topic.created_at_ms),
                    batches: Vec::new(),
                }
            });
        }
        self.tables.push(Arc::new(table));
    }

    /// Makes a random metadata change. Returns false if the chosen change is not possible.
    pub(super) fn change(&mut self, rng: &mut Rng) -> bool {
        let table = Arc::clone(self.table());
        let topics: Vec<&Arc<Topic>> = {
            let mut topics: Vec<_> = table.topics().collect();
            topics.sort_by_key(|topic| topic.id);
            topics
        };
        let live: BTreeSet<i32> = (0..self.brokers).collect();
        if topics.is_empty() || topics.len() < TOPICS_MAX && rng.chance(20) {
            let config = HashMap::new();
            let id = Uuid::from_u128(u128::from(rng.next()) | 1);
            let new = NewTopic {
                assignments: &[],
                name: &format!("t{}", id.simple()),
                partitions: rng.within(1, 3) as i32,
                replication_factor: rng.within(2, 3) as i32,
                config: &config,
                live: &live,
                id,
                now_ms: self.last() as i64,
            };
            return self.planned(plan::create_topic(&table, &new, &bounds()));
        }
        let topic = rng.pick(&topics);
        let number = rng.below(topic.partitions.len() as u64) as i32;
        match rng.weighted(&[10, 30, 22, 30, 8]) {
            0 => self.planned(plan::delete_topic(topic)),
            1 => {
                let value = rng.pick(&["1000000", "5000000", "-1"]);
                let change = ConfigChange {
                    key: "retention.bytes".to_owned(),
                    value: rng.chance(80).then(|| value.to_owned()),
                };
                self.planned(plan::alter_config(
                    self.table(),
                    topic,
                    &[change],
                    &bounds(),
                ))
            }
            2 if (topic.partitions.len() as i32) < PARTITIONS_MAX => {
                let total = topic.partitions.len() as i32 + 1;
                self.planned(plan::add_partitions(
                    &table,
                    topic,
                    total,
                    &[],
                    &live,
                    &bounds(),
                ))
            }
            3 => self.move_replicas(rng, &table, topic, number),
            _ => {
                self.decide(Command::Image(table.snapshot()));
                true
            }
        }
    }

    /// Starts or ends a partition reassignment.
    fn move_replicas(&mut self, rng: &mut Rng, table: &Table, topic: &Topic, number: i32) -> bool {
        let partition = &topic.partitions[number as usize];
        let now_ms = self.last() as i64;
        if partition.reassign.is_some() {
            let voters: Vec<u64> = partition
                .target()
                .iter()
                .map(|replica| replica.id)
                .collect();
            let ended = match rng.chance(80) {
                true => {
                    let revision = partition.revision;
                    plan::finish_reassign(table, topic.id, number, &voters, revision, now_ms)
                }
                false => plan::roll_back(table, topic.id, number, now_ms),
            };
            return ended.map(|command| self.decide(command)).is_some();
        }
        let mut brokers: Vec<i32> = (0..self.brokers).collect();
        while brokers.len() > partition.replicas.len() {
            let at = rng.below(brokers.len() as u64) as usize;
            brokers.remove(at);
        }
        let request = plan::MovePartition {
            topic,
            partition: number,
            brokers: &brokers,
            operation: Uuid::from_u128(u128::from(rng.next()) | 1),
            now_ms,
        };
        self.planned(plan::move_partition(table, &request))
    }

    fn planned<E>(&mut self, command: Result<Command, E>) -> bool {
        command.map(|command| self.decide(command)).is_ok()
    }

    /// Writes a batch to a random partition.
    pub(super) fn write(&mut self, rng: &mut Rng) {
        let keys: Vec<PartitionKey> = {
            let partitions = self.table().partitions();
            let mut keys: Vec<_> = partitions
                .map(|(topic, number, _)| (topic.id, number))
                .collect();
            keys.sort_unstable();
            keys
        };
        if keys.is_empty() {
            return;
        }
        let key = rng.pick(&keys);
        let len = rng.within(10, 2_000) as usize;
        let mut builder = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
        let value = rng.bytes(len);
        builder
            .append(1, None, Some(&value), &[])
            .expect("a small record fits an empty batch");
        let batch = builder.build(None).expect("it holds a record");
        if let Some(records) = self.records.get_mut(&key) {
            records.batches.push(batch);
        }
    }
}
