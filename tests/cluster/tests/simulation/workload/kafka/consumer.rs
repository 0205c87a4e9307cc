//! Reads both partitions of a topic with random versions, sizes, racks and fetch sessions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use timberline_kafka::Code;
use timberline_kafka::messages::{fetch, list_offsets, offset_for_leader_epoch};
use timberline_record::{Batch, Limits};
use timberline_runtime::RarePath;
use timberline_test_cluster::rack;

use super::router::{Route, Router, Target};
use super::{LEADER_ERRORS, PARTITIONS, check};
use crate::workload::context::{Attempt, Context, Feature, ensure, pick};

pub(super) const LATEST: i64 = -1;
const NO_SESSION: i32 = -1;
/// A session that has announced records must deliver some within this many responses.
const EMPTY_RESPONSES_MAX: u32 = 3;

pub(super) struct Fetched {
    pub(super) partition: i32,
    pub(super) offset: i64,
    pub(super) timestamp: i64,
    pub(super) value: Option<Bytes>,
}

/// What the consumer knows of one partition.
#[derive(Clone, Copy, Default)]
struct Position {
    offset: i64,
    /// The highest offset that it has reached, and the leader epoch of the batch before that.
    reached: i64,
    leader_epoch: i32,
}

/// The requests to one broker, until one of them fails.
struct Session {
    broker: i32,
    is_follower: bool,
    version: i16,
    /// The next request, without its partitions.
    request: fetch::Request,
    partitions: BTreeMap<i32, SessionPartition>,
}

#[derive(Default)]
struct SessionPartition {
    leader_epoch: i32,
    /// The offset in the last request that named the partition.
    requested: Option<i64>,
    /// The end that the broker last reported for the consumer's isolation level.
    end: i64,
}

pub(super) struct Consumer<'a> {
    pub(super) router: Router<'a>,
    topic: &'static str,
    reads_committed: bool,
    positions: [Position; 2],
}

impl<'a> Consumer<'a> {
    pub(super) fn new(context: &'a Context, topic: &'static str, reads_committed: bool) -> Self {
        Consumer {
            router: Router::new(context),
            topic,
            reads_committed,
            positions: Default::default(),
        }
    }

    pub(super) fn position(&self, partition: i32) -> i64 {
        self.positions[partition as usize].offset
    }

    /// Returns to a random earlier offset, which may be within a batch or a transaction.
    pub(super) fn rewind(&mut self, partition: i32) {
        let offset = &mut self.positions[partition as usize].offset;
        *offset = rand::random_range(0..=*offset);
    }

    /// Ignores a leader that is older than the records that were read.
    async fn leader(&mut self, partition: i32) -> Attempt<Route> {
        let route = self
            .router
            .route(Target::Leader(self.topic, partition))
            .await?;
        let is_current = route.leader_epoch >= self.positions[partition as usize].leader_epoch;
        if !is_current {
            self.router.forget_routes();
        }
        ensure(is_current, route).map(|()| route)
    }

    /// The offset for a timestamp, or for [`LATEST`].
    pub(super) async fn list_offset(&mut self, partition: i32, timestamp: i64) -> Attempt<i64> {
        let leader = self.leader(partition).await?;
        let request = list_offsets::Request {
            replica_id: -1,
            isolation_level: self.reads_committed.into(),
            topics: vec![list_offsets::ListOffsetsTopic {
                name: self.topic.to_owned(),
                partitions: vec![list_offsets::ListOffsetsPartition {
                    partition_index: partition,
                    current_leader_epoch: leader.leader_epoch,
                    timestamp,
                }],
            }],
            timeout_ms: 0,
        };
        let read = |response: list_offsets::Response| {
            let found = &response.topics[0].partitions[0];
            check(found.error_code, LEADER_ERRORS).map(|()| found.offset)
        };
        let offset = self
            .router
            .call(Target::Broker(leader.broker), &request, 7, read)
            .await?;
        let reached = self.positions[partition as usize].reached;
        assert!(
            timestamp != LATEST || offset >= reached,
            "INV-3: {}/{partition} ends at {offset}, but was read to {reached}",
            self.topic
        );
        Ok(offset)
    }

    /// Asks whether the log was truncated, as clients do after a change of the leader.
    async fn validate(&mut self, partition: i32, leader: Route) -> Attempt {
        let position = self.positions[partition as usize];
        let request = offset_for_leader_epoch::Request {
            replica_id: -1,
            topics: vec![offset_for_leader_epoch::OffsetForLeaderTopic {
                topic: self.topic.to_owned(),
                partitions: vec![offset_for_leader_epoch::OffsetForLeaderPartition {
                    partition,
                    current_leader_epoch: leader.leader_epoch,
                    leader_epoch: position.leader_epoch,
                }],
            }],
        };
        let read = |response: offset_for_leader_epoch::Response| {
            let end = &response.topics[0].partitions[0];
            check(end.error_code, LEADER_ERRORS)?;
            assert!(
                end.end_offset >= position.reached,
                "INV-3: a client that has read to {} finds a truncation: {end:?}",
                position.reached
            );
            Ok(())
        };
        self.router
            .call(Target::Broker(leader.broker), &request, 4, read)
            .await
    }

    /// Chooses a leader, and all partitions that it leads.
    async fn begin_session(&mut self) -> Attempt<Session> {
        let broker = self.leader(pick(&PARTITIONS)).await?.broker;
        let mut partitions = BTreeMap::new();
        for partition in PARTITIONS {
            if let Ok(leader) = self.leader(partition).await
                && leader.broker == broker
            {
                let position = self.positions[partition as usize];
                if position.reached > 0 && position.leader_epoch < leader.leader_epoch {
                    self.validate(partition, leader).await?;
                }
                let state = SessionPartition {
                    leader_epoch: leader.leader_epoch,
                    ..Default::default()
                };
                partitions.insert(partition, state);
            }
        }
        let version = pick(&[4, 10, 11, 12]);
        let request = fetch::Request {
            max_wait_ms: 300,
            min_bytes: pick(&[1, 1, 3000]),
            max_bytes: pick(&[2000, 1 << 20, 1 << 20]),
            isolation_level: self.reads_committed.into(),
            session_epoch: if version >= 7 {
                pick(&[NO_SESSION, 0, 0])
            } else {
                NO_SESSION
            },
            rack_id: rack(rand::random_range(0..=*self.router.context.brokers().end())),
            ..Default::default()
        };
        Ok(Session {
            broker,
            is_follower: false,
            version,
            request,
            partitions,
        })
    }

    fn next_request(&self, session: &mut Session) -> fetch::Request {
        let is_incremental = session.request.session_epoch > 0;
        let mut partitions = Vec::new();
        for (&partition, state) in &mut session.partitions {
            let fetch_offset = self.position(partition);
            if state.requested.replace(fetch_offset) != Some(fetch_offset) || !is_incremental {
                partitions.push(fetch::FetchPartition {
                    partition,
                    current_leader_epoch: state.leader_epoch,
                    fetch_offset,
                    partition_max_bytes: pick(&[1, 1000, 10_000, 1 << 20]),
                    ..Default::default()
                });
            }
        }
        let topic = (!partitions.is_empty()).then(|| fetch::FetchTopic {
            topic: self.topic.to_owned(),
            partitions,
            ..Default::default()
        });
        fetch::Request {
            topics: Vec::from_iter(topic),
            ..session.request.clone()
        }
    }

    /// Fetches a few times from one broker, and passes the visible records to `consume`.
    pub(super) async fn poll(&mut self, mut consume: impl FnMut(Fetched)) -> Attempt {
        let mut session = self.begin_session().await?;
        let mut empty_responses = 0;
        for _ in 0..rand::random_range(1..=8) {
            let request = self.next_request(&mut session);
            let target = Target::Broker(session.broker);
            let response = self
                .router
                .call(target, &request, session.version, Ok)
                .await?;
            // The session's connection is still open, so the session must exist.
            check(response.error_code, &[])?;
            if request.session_epoch != NO_SESSION {
                session.request.session_id = response.session_id;
                session.request.session_epoch += 1;
            }
            let before = PARTITIONS.map(|partition| self.position(partition));
            let mut redirect = None;
            for data in response
                .responses
                .into_iter()
                .flat_map(|topic| topic.partitions)
            {
                let is_behind =
                    session.is_follower && data.error_code == Code::OffsetOutOfRange.number();
                ensure(!is_behind, &data)
                    .and_then(|()| check(data.error_code, LEADER_ERRORS))
                    .inspect_err(|_| self.router.forget_routes())?;
                if data.preferred_read_replica > 0 {
                    redirect = Some((data.partition_index, data.preferred_read_replica));
                    continue;
                }
                let state = session.partitions.get_mut(&data.partition_index).unwrap();
                state.end = self.read(data, &mut consume);
            }
            if let Some((partition, follower)) = redirect {
                (session.broker, session.is_follower) = (follower, true);
                session.partitions.retain(|other, state| {
                    state.end = 0;
                    *other == partition
                });
                session.request.session_id = 0;
                session.request.session_epoch = session.request.session_epoch.min(0);
            }
            let is_stalled = before == PARTITIONS.map(|partition| self.position(partition))
                && session
                    .partitions
                    .iter()
                    .any(|(number, state)| self.position(*number) < state.end);
            empty_responses = if is_stalled { empty_responses + 1 } else { 0 };
            assert!(
                empty_responses < EMPTY_RESPONSES_MAX || self.router.context.has(Feature::Tiering),
                "broker {} withholds records of {} after {before:?}",
                session.broker,
                self.topic
            );
        }
        Ok(())
    }

    /// Consumes one partition's part of a response, and returns the end that it reports.
    fn read(&mut self, data: fetch::PartitionData, consume: &mut impl FnMut(Fetched)) -> i64 {
        let (partition, topic) = (data.partition_index, self.topic);
        let position = &mut self.positions[partition as usize];
        let end = match self.reads_committed {
            true => data.last_stable_offset,
            false => data.high_watermark,
        };
        assert!(data.last_stable_offset <= data.high_watermark, "{data:?}");
        let mut aborted = data.aborted_transactions.unwrap_or_default();
        if aborted.len() > 1 {
            RarePath::SeveralAborts.reach();
        }
        let mut aborting_producers = BTreeSet::new();
        let mut bytes = Bytes::from(
            data.records
                .map_or(Vec::new(), |records| records.0.concat()),
        );
        while !bytes.is_empty() {
            let batch = Batch::split_first(&mut bytes).unwrap();
            batch.verify_crc().unwrap();
            let header = batch.header();
            assert!(
                header.base_offset <= position.offset && header.next_offset() <= end,
                "INV-2, INV-3: {topic}/{partition} is read from {} to {end}, but has {header:?}",
                position.offset
            );
            let begun =
                aborted.extract_if(.., |aborted| aborted.first_offset <= header.last_offset());
            aborting_producers.extend(begun.map(|aborted| aborted.producer_id));
            for record in batch
                .records(&Limits::default())
                .unwrap()
                .map(Result::unwrap)
            {
                if header.is_control() {
                    let is_abort = record.key.as_ref().unwrap()[2..] == [0, 0];
                    aborting_producers.retain(|id| !is_abort || *id != header.producer_id);
                } else if record.offset >= position.offset
                    && !aborting_producers.contains(&header.producer_id)
                {
                    consume(Fetched {
                        partition,
                        offset: record.offset,
                        timestamp: record.timestamp,
                        value: record.value,
                    });
                }
            }
            position.offset = position.offset.max(header.next_offset());
            if position.offset > position.reached {
                (position.reached, position.leader_epoch) = (position.offset, header.leader_epoch);
            }
        }
        end
    }
}
