//! A minimal Kafka client for the source cluster.

mod configuration;
mod connection;
mod group_list;
mod login;
mod probe;
pub(crate) mod records;
mod token;

use std::collections::{BTreeMap, HashMap};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use timberline_kafka::messages::{
    describe_acls, describe_client_quotas, describe_producers, describe_share_group_offsets,
    describe_user_scram_credentials, fetch, find_coordinator, list_offsets, list_transactions,
    metadata, offset_fetch,
};

use timberline_record::Record;

use crate::Error;

pub use connection::Connection;
pub use login::{Access, Login};
pub use records::{DecodedBatch, committed};
pub use token::{Token, TokenSource};

/// Supported API versions. Some managed services offer only those of Kafka 1.
mod version {
    use std::ops::RangeInclusive;

    pub(super) const METADATA: RangeInclusive<i16> = 4..=12;
    pub(super) const FETCH: RangeInclusive<i16> = 4..=12;
    pub(super) const LIST_OFFSETS: RangeInclusive<i16> = 2..=5;
    pub(super) const DESCRIBE_CONFIGS: RangeInclusive<i16> = 1..=4;
    pub(super) const LIST_GROUPS: RangeInclusive<i16> = 0..=5;
    pub(super) const FIND_COORDINATOR: RangeInclusive<i16> = 0..=3;
    pub(super) const OFFSET_FETCH: RangeInclusive<i16> = 2..=7;
    pub(super) const SHARE_OFFSETS: RangeInclusive<i16> = 0..=0;
    pub(super) const DESCRIBE_ACLS: RangeInclusive<i16> = 1..=3;
    /// Describing quotas requires Kafka 2.6, and describing users requires Kafka 2.7.
    pub(super) const DESCRIBE_QUOTAS: RangeInclusive<i16> = 0..=1;
    pub(super) const DESCRIBE_USERS: RangeInclusive<i16> = 0..=0;
    /// Describing producers and listing transactions requires Kafka 3.0.
    pub(super) const TRANSACTIONS: RangeInclusive<i16> = 0..=0;
}

/// The broker ID used until the real one is known.
const UNKNOWN_BROKER: i32 = -1;
/// The wildcard in ACL filters.
const ANY: i8 = 1;
/// The isolation level that excludes records of open and aborted transactions.
const READ_COMMITTED: i8 = 1;
/// Fetch size limits, per request and per partition.
const FETCH_BYTES: i32 = 16 << 20;
const PARTITION_BYTES: i32 = 4 << 20;
const WAIT_MS: i32 = 500;

/// The source cluster's metadata.
pub(crate) struct SourceMetadata {
    pub(crate) cluster: String,
    pub(crate) topics: BTreeMap<Arc<str>, Topic>,
}

pub(crate) struct Topic {
    /// The topic ID; 0 before Kafka 2.8.
    pub(crate) id: u128,
    /// Whether this is an internal topic.
    pub(crate) is_internal: bool,
    /// Leader IDs by partition; negative if there is no leader.
    pub(crate) leaders: Vec<i32>,
}

impl SourceMetadata {
    pub(crate) fn has(&self, topic: &str, partition: i32) -> bool {
        let topic = self.topics.get(topic);
        topic.is_some_and(|topic| (0..topic.leaders.len() as i32).contains(&partition))
    }

    pub(crate) fn leader(&self, topic: &str, partition: i32) -> i32 {
        let topic = self.topics.get(topic);
        let leader = topic.and_then(|topic| topic.leaders.get(partition as usize));
        leader.copied().unwrap_or(UNKNOWN_BROKER)
    }
}

pub(crate) struct Source {
    bootstrap: Vec<String>,
    addresses: BTreeMap<i32, String>,
    connections: HashMap<i32, Connection>,
    access: Access,
}

impl Source {
    pub(crate) fn new(bootstrap: Vec<String>, access: Access) -> Source {
        Source {
            bootstrap,
            addresses: BTreeMap::new(),
            connections: HashMap::new(),
            access,
        }
    }

    /// Fetches metadata from the first broker that responds.
    pub(crate) async fn fetch_metadata(&mut self) -> Result<SourceMetadata, Error> {
        let request = metadata::Request {
            topics: None,
            allow_auto_topic_creation: false,
            ..metadata::Request::default()
        };
        let known = self.addresses.iter().map(|(id, at)| (*id, at.clone()));
        let named = self.bootstrap.iter().map(|at| (UNKNOWN_BROKER, at.clone()));
        let mut last = Error::Unreachable {
            address: self.bootstrap.join(","),
            cause: "no address".to_owned(),
        };
        for (id, address) in known.chain(named).collect::<Vec<_>>() {
            let connection = match self.connections.remove(&id).filter(Connection::is_fresh) {
                Some(connection) => Ok(connection),
                None => login::open(id, &address, &self.access).await,
            };
            let query = async {
                let mut connection = connection?;
                let response = connection.request(&request, version::METADATA).await?;
                Ok((connection, response))
            };
            match query.await {
                Ok((connection, response)) => {
                    self.return_connection(connection);
                    return Ok(self.apply_metadata(response));
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    fn apply_metadata(&mut self, response: metadata::Response) -> SourceMetadata {
        let address = |item: &metadata::MetadataResponseBroker| {
            (item.node_id, format!("{}:{}", item.host, item.port))
        };
        let addresses: BTreeMap<_, _> = response.brokers.iter().map(address).collect();
        self.connections
            .retain(|id, _| self.addresses.get(id) == addresses.get(id));
        self.addresses = addresses;
        let topic = |item: metadata::MetadataResponseTopic| {
            let mut partitions = item.partitions;
            partitions.sort_by_key(|partition| partition.partition_index);
            let topic = Topic {
                id: item.topic_id.as_u128(),
                is_internal: item.is_internal,
                leaders: partitions.iter().map(|item| item.leader_id).collect(),
            };
            item.name.map(|name| (Arc::from(name), topic))
        };
        SourceMetadata {
            cluster: response.cluster_id.unwrap_or_default(),
            topics: response.topics.into_iter().filter_map(topic).collect(),
        }
    }

    /// Takes a connection to each reachable broker. The caller returns them after use.
    pub(crate) async fn connections(
        &mut self,
        brokers: impl Iterator<Item = i32>,
    ) -> HashMap<i32, Connection> {
        let mut found = HashMap::new();
        for id in brokers {
            match self.take_connection(id).await {
                Ok(connection) => {
                    found.insert(id, connection);
                }
                Err(error) => tracing::debug!(%error, id, "no connection"),
            }
        }
        found
    }

    async fn take_connection(&mut self, broker: i32) -> Result<Connection, Error> {
        if let Some(connection) = self
            .connections
            .remove(&broker)
            .filter(Connection::is_fresh)
        {
            return Ok(connection);
        }
        match self.addresses.get(&broker) {
            Some(address) => login::open(broker, address, &self.access).await,
            None if broker == UNKNOWN_BROKER => Err(Error::Unreachable {
                address: "the source".to_owned(),
                cause: "the partition has no leader".to_owned(),
            }),
            None => Err(Error::Unreachable {
                address: format!("broker {broker}"),
                cause: "its address is not known".to_owned(),
            }),
        }
    }

    pub(crate) fn return_connection(&mut self, connection: Connection) {
        if connection.broker != UNKNOWN_BROKER {
            self.connections.insert(connection.broker, connection);
        }
    }

    /// Returns each partition's offset range, omitting partitions whose lookup fails.
    pub(crate) async fn ranges(&mut self, name: &str, topic: &Topic) -> Vec<(i32, Range<i64>)> {
        let mut found = Vec::new();
        for (number, leader) in topic.leaders.iter().enumerate() {
            let number = number as i32;
            match self.range(name, number, *leader).await {
                Ok(range) => found.push((number, range)),
                Err(error) => tracing::debug!(name, number, %error, "could not list offsets"),
            }
        }
        found
    }

    /// Returns a partition's start and end offsets.
    pub(crate) async fn range(
        &mut self,
        topic: &str,
        partition: i32,
        leader: i32,
    ) -> Result<Range<i64>, Error> {
        let mut connection = self.take_connection(leader).await?;
        let position = (topic, partition);
        let first = offset_of(&mut connection, position, End::First).await?;
        let last = offset_of(&mut connection, position, End::Last).await?;
        self.return_connection(connection);
        Ok(first..last)
    }

    /// Returns a partition's high watermark.
    pub(crate) async fn high_watermark(
        &mut self,
        position: (&str, i32),
        leader: i32,
    ) -> Result<i64, Error> {
        let mut connection = self.take_connection(leader).await?;
        let end = offset_of(&mut connection, position, End::HighWatermark).await?;
        self.return_connection(connection);
        Ok(end)
    }

    /// Fetches committed batches of one partition from an offset.
    pub(crate) async fn read(
        &mut self,
        leader: i32,
        position: (Arc<str>, i32, i64),
    ) -> Result<Vec<DecodedBatch>, Error> {
        Ok(committed(self.fetch_one(leader, position).await?))
    }

    async fn fetch_one(
        &mut self,
        leader: i32,
        position: (Arc<str>, i32, i64),
    ) -> Result<fetch::PartitionData, Error> {
        let mut connection = self.take_connection(leader).await?;
        let response = fetch_from(&mut connection, vec![position]).await?;
        self.return_connection(connection);
        let data = response
            .responses
            .into_iter()
            .flat_map(|topic| topic.partitions)
            .next()
            .unwrap_or_default();
        check("the fetch request", data.error_code)?;
        Ok(data)
    }

    /// The size of the batches at these offsets, as stored. Stops counting at `enough`.
    pub(crate) async fn size(
        &mut self,
        leader: i32,
        (topic, partition): (&Arc<str>, i32),
        mut offsets: Range<i64>,
        enough: u64,
    ) -> Result<u64, Error> {
        let mut bytes = 0;
        while !offsets.is_empty() && bytes < enough {
            let position = (Arc::clone(topic), partition, offsets.start);
            let (size, next) = records::extent(&self.fetch_one(leader, position).await?);
            if next <= offsets.start {
                break;
            }
            (bytes, offsets.start) = (bytes + size, next);
        }
        Ok(bytes)
    }

    /// The ID of a partition's oldest open transaction, if the source reveals it.
    pub(crate) async fn open_transaction(
        &mut self,
        (topic, partition): (&str, i32),
        leader: i32,
    ) -> Option<String> {
        let topics = vec![describe_producers::TopicRequest {
            name: topic.to_owned(),
            partition_indexes: vec![partition],
        }];
        let mut response = self
            .send_request(
                leader,
                &describe_producers::Request { topics },
                version::TRANSACTIONS,
            )
            .await
            .ok()?;
        let producers = response
            .topics
            .pop()?
            .partitions
            .pop()?
            .active_producers
            .into_iter();
        let oldest = producers
            .filter(|producer| producer.current_txn_start_offset >= 0)
            .min_by_key(|producer| producer.current_txn_start_offset)?;
        let request = list_transactions::Request {
            producer_id_filters: vec![oldest.producer_id],
            ..Default::default()
        };
        for broker in self.addresses.keys().copied().collect::<Vec<_>>() {
            let mut listed = self
                .send_request(broker, &request, version::TRANSACTIONS)
                .await
                .ok()?;
            if let Some(transaction) = listed.transaction_states.pop() {
                return Some(transaction.transactional_id);
            }
        }
        None
    }

    /// The record at an offset, if there is one.
    pub(crate) async fn record(
        &mut self,
        leader: i32,
        position: (Arc<str>, i32, i64),
    ) -> Result<Option<Record>, Error> {
        let offset = position.2;
        let parts = match self.read(leader, position).await {
            Err(Error::Rejected { .. }) => Vec::new(),
            parts => parts?,
        };
        let mut records = parts
            .into_iter()
            .filter_map(|part| part.records.ok())
            .flatten();
        Ok(records.find(|item| item.offset == offset))
    }

    async fn send_request<R: timberline_kafka::Request>(
        &mut self,
        broker: i32,
        request: &R,
        known: RangeInclusive<i16>,
    ) -> Result<R::Response, Error> {
        let mut connection = self.take_connection(broker).await?;
        let response = connection.request(request, known).await?;
        self.return_connection(connection);
        Ok(response)
    }

    /// Fetches all ACLs.
    pub(crate) async fn acls(&mut self) -> Result<Vec<describe_acls::DescribeAclsResource>, Error> {
        let request = describe_acls::Request {
            resource_type_filter: ANY,
            pattern_type_filter: ANY,
            operation: ANY,
            permission_type: ANY,
            ..describe_acls::Request::default()
        };
        let any = self.any_broker()?;
        let response = self
            .send_request(any, &request, version::DESCRIBE_ACLS)
            .await?;
        check("the request for ACLs", response.error_code)?;
        Ok(response.resources)
    }

    /// Fetches all user and client quotas.
    pub(crate) async fn quotas(&mut self) -> Result<Vec<describe_client_quotas::EntryData>, Error> {
        let request = describe_client_quotas::Request::default();
        let any = self.any_broker()?;
        let response = self
            .send_request(any, &request, version::DESCRIBE_QUOTAS)
            .await?;
        check("the request for quotas", response.error_code)?;
        Ok(response.entries.unwrap_or_default())
    }

    /// Returns the names of all users with SCRAM credentials.
    pub(crate) async fn users(&mut self) -> Result<Vec<String>, Error> {
        let request = describe_user_scram_credentials::Request::default();
        let any = self.any_broker()?;
        let response = self
            .send_request(any, &request, version::DESCRIBE_USERS)
            .await?;
        check("the request for users", response.error_code)?;
        Ok(response.results.into_iter().map(|item| item.user).collect())
    }

    fn any_broker(&self) -> Result<i32, Error> {
        let any = self.connections.keys().chain(self.addresses.keys()).next();
        any.copied().ok_or_else(|| Error::Unreachable {
            address: self.bootstrap.join(","),
            cause: "the metadata lists no brokers".to_owned(),
        })
    }

    async fn coordinator(&mut self, group: &str) -> Result<i32, Error> {
        let request = find_coordinator::Request {
            key: group.to_owned(),
            ..find_coordinator::Request::default()
        };
        let any = self.any_broker()?;
        let response = self
            .send_request(any, &request, version::FIND_COORDINATOR)
            .await?;
        check("the request for a group's coordinator", response.error_code)?;
        Ok(response.node_id)
    }

    /// Fetches the start offsets or the committed offsets of a group, depending on its type.
    pub(crate) async fn positions(&mut self, group: &Group) -> Result<Vec<Committed>, Error> {
        match group.is_share_group {
            true => self.start_offsets(&group.name).await,
            false => self.offsets(&group.name).await,
        }
    }

    /// Fetches a share group's start offsets. An unknown one is negative.
    pub(crate) async fn start_offsets(&mut self, group: &str) -> Result<Vec<Committed>, Error> {
        let coordinator = self.coordinator(group).await?;
        let request = describe_share_group_offsets::Request {
            groups: vec![describe_share_group_offsets::RequestGroup {
                group_id: group.to_owned(),
                topics: None,
            }],
        };
        let response = self
            .send_request(coordinator, &request, version::SHARE_OFFSETS)
            .await?;
        let response = response.groups.into_iter().next().unwrap_or_default();
        let request = "the request for a share group's offsets";
        check(request, response.error_code)?;
        let mut offsets = Vec::new();
        for topic in response.topics {
            let name: Arc<str> = topic.topic_name.into();
            for partition in topic.partitions {
                check(request, partition.error_code)?;
                offsets.push(Committed {
                    topic: Arc::clone(&name),
                    partition: partition.partition_index,
                    offset: partition.start_offset,
                    metadata: String::new(),
                });
            }
        }
        Ok(offsets)
    }

    /// Fetches a group's committed offsets.
    pub(crate) async fn offsets(&mut self, group: &str) -> Result<Vec<Committed>, Error> {
        let coordinator = self.coordinator(group).await?;
        let request = offset_fetch::Request {
            group_id: group.to_owned(),
            topics: None,
            ..offset_fetch::Request::default()
        };
        let response = self
            .send_request(coordinator, &request, version::OFFSET_FETCH)
            .await?;
        check("the request for a group's offsets", response.error_code)?;
        let offsets = response.topics.into_iter().flat_map(|topic| {
            let name: Arc<str> = topic.name.into();
            let found = topic.partitions.into_iter();
            found.map(move |item| Committed {
                topic: Arc::clone(&name),
                partition: item.partition_index,
                offset: item.committed_offset,
                metadata: item.metadata.unwrap_or_default(),
            })
        });
        Ok(offsets.filter(|item| item.offset >= 0).collect())
    }
}

/// A consumer group.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(crate) name: String,
    /// Whether this is a share group, which has start offsets instead of committed ones.
    pub(crate) is_share_group: bool,
}

/// A group's committed offset in one partition.
#[derive(Clone, Debug)]
pub(crate) struct Committed {
    pub(crate) topic: Arc<str>,
    pub(crate) partition: i32,
    /// The next offset to consume.
    pub(crate) offset: i64,
    /// Metadata stored with the commit.
    pub(crate) metadata: String,
}

fn check(request: &'static str, code: i16) -> Result<(), Error> {
    match code {
        0 => Ok(()),
        _ => Err(Error::rejected(request, code)),
    }
}

/// Which end of a partition to look up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The log start offset.
    First,
    /// The last stable offset.
    Last,
    /// The offset after the last record, including those of open transactions.
    HighWatermark,
}

/// Requests an offset from a partition's leader.
pub(crate) async fn offset_of(
    leader: &mut Connection,
    (topic, partition): (&str, i32),
    end: End,
) -> Result<i64, Error> {
    let query = list_offsets::ListOffsetsPartition {
        partition_index: partition,
        timestamp: match end {
            End::First => -2,
            End::Last | End::HighWatermark => -1,
        },
        ..Default::default()
    };
    let request = list_offsets::Request {
        replica_id: -1,
        isolation_level: if end == End::HighWatermark {
            0
        } else {
            READ_COMMITTED
        },
        topics: vec![list_offsets::ListOffsetsTopic {
            name: topic.to_owned(),
            partitions: vec![query],
        }],
        ..list_offsets::Request::default()
    };
    let response = leader.request(&request, version::LIST_OFFSETS).await?;
    let mut response = response
        .topics
        .into_iter()
        .flat_map(|topic| topic.partitions);
    let response = response.next().unwrap_or_default();
    check("the request for a partition's offsets", response.error_code)?;
    Ok(response.offset)
}

/// Fetches partitions from one leader. The first partition with data always gets at least one
/// batch.
pub(crate) async fn fetch_from(
    leader: &mut Connection,
    wanted: Vec<(Arc<str>, i32, i64)>,
) -> Result<fetch::Response, Error> {
    let response = leader
        .request(&fetch_request(wanted), version::FETCH)
        .await?;
    check("the fetch request", response.error_code)?;
    Ok(response)
}

fn fetch_request(wanted: Vec<(Arc<str>, i32, i64)>) -> fetch::Request {
    let item = |(topic, partition, offset): (Arc<str>, i32, i64)| fetch::FetchTopic {
        topic: topic.to_string(),
        partitions: vec![fetch::FetchPartition {
            partition,
            fetch_offset: offset,
            partition_max_bytes: PARTITION_BYTES,
            ..Default::default()
        }],
        ..Default::default()
    };
    fetch::Request {
        max_wait_ms: WAIT_MS,
        min_bytes: 1,
        max_bytes: FETCH_BYTES,
        isolation_level: READ_COMMITTED,
        topics: wanted.into_iter().map(item).collect(),
        ..fetch::Request::default()
    }
}
