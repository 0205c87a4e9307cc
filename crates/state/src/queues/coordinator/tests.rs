use pb::DeliveryState;
use timberline_record::Ages;

use super::*;

const TOPIC_ID: &[u8] = &[7; 16];
const RETENTION_MS: u64 = 60_000;

struct Coordinator {
    state: ShareGroups,
    now: Now,
    log: Vec<Vec<u8>>,
}

fn range(first: i64, count: i64, state: DeliveryState) -> pb::DeliveryRange {
    pb::DeliveryRange {
        first,
        count,
        state: state.into(),
        ..pb::DeliveryRange::default()
    }
}

fn reason(reply: &pb::QueueReply) -> Option<Reason> {
    ApiError::from_item(reply.error.as_ref()?).reason
}

impl Coordinator {
    fn new() -> Coordinator {
        Coordinator {
            state: ShareGroups::new(RETENTION_MS),
            now: Now::default(),
            log: Vec::new(),
        }
    }

    fn replaying(log: &[Vec<u8>]) -> Coordinator {
        let mut coordinator = Coordinator::new();
        log.iter()
            .for_each(|record| coordinator.state.replay(record).unwrap());
        coordinator
    }

    fn send(&mut self, create: bool, kind: Kind) -> pb::QueueReply {
        let command = pb::QueueCommand {
            group_id: "jobs".to_owned(),
            create,
            kind: Some(kind),
        };
        self.state
            .input(self.now, Input::Command(0, Box::new(command)));
        let mut output = self.state.take_output();
        self.log
            .extend(output.records.into_iter().map(|(record, _)| record));
        *output.effects.remove(0).1
    }

    fn wait(&mut self, ms: u64) {
        self.now.mono_ms += ms;
        self.now.wall_ms += ms as i64;
        self.now.ages = Ages::at(self.now.wall_ms);
        self.state.tick(self.now);
    }

    fn load(&mut self, term: u64, lease: u64) -> pb::QueueReply {
        let load = pb::LoadDelivery {
            topic_id: TOPIC_ID.into(),
            term,
            lease,
            initial: Some(pb::InitialOffset::default()),
            ..pb::LoadDelivery::default()
        };
        self.send(true, Kind::Load(load))
    }

    fn write(
        &mut self,
        lease: u64,
        sequence: u64,
        ranges: &[pb::DeliveryRange],
        locked: i64,
    ) -> pb::QueueReply {
        let write = pb::WriteDelivery {
            topic_id: TOPIC_ID.into(),
            partition: 0,
            lease,
            update: Some(pb::DeliveryUpdate {
                sequence,
                ranges: ranges.to_vec(),
                ..pb::DeliveryUpdate::default()
            }),
            status: Some(pb::LeaderStatus {
                locked,
                ..pb::LeaderStatus::default()
            }),
        };
        self.send(false, Kind::Write(write))
    }

    fn join(&mut self, id: &str, topics: Vec<String>) -> pb::QueueReply {
        let member = pb::ShareMember {
            member_id: id.to_owned(),
            topics,
            session_ms: 45_000,
            ..pb::ShareMember::default()
        };
        let heartbeat = pb::ShareHeartbeat {
            member: Some(member),
            subscribes: true,
        };
        self.send(true, Kind::Heartbeat(heartbeat))
    }

    fn reset(&mut self, start_offset: i64) -> pb::QueueReply {
        let partitions = vec![pb::DeliveryHeader {
            topic_id: TOPIC_ID.into(),
            start_offset,
            topic_partitions: 1,
            ..pb::DeliveryHeader::default()
        }];
        let topics = vec![v1::TopicPartitions {
            topic_id: TOPIC_ID.into(),
            topic: "t".to_owned(),
            partitions: Vec::new(),
        }];
        self.send(
            true,
            Kind::Reset(pb::ResetDelivery {
                partitions,
                topics,
                only_missing: false,
            }),
        )
    }

    fn describe(&mut self) -> Option<v1::DescribeQueueResponse> {
        self.send(false, Kind::Describe(false)).description
    }
}

#[test]
fn a_queue_that_reads_a_partition_never_expires() {
    let mut coordinator = Coordinator::new();
    coordinator.load(1, 1);
    coordinator.wait(10 * RETENTION_MS);
    assert!(coordinator.describe().is_some());
    let deleted = coordinator.state.unknown_topics();
    (coordinator.state).input(coordinator.now, Input::TopicsDeleted(deleted));
    coordinator.wait(SWEEP_MS);
    assert_eq!(coordinator.describe(), None);
}

#[test]
fn a_reset_waits_for_members_and_locks_and_then_fences_the_leader() {
    let mut coordinator = Coordinator::new();
    coordinator.join("a", vec!["t".to_owned()]);
    coordinator.load(1, 1);
    assert_eq!(reason(&coordinator.reset(3)), Some(Reason::GroupNotEmpty));
    coordinator.wait(45_000);
    coordinator.write(1, 1, &[range(5, 2, DeliveryState::Accepted)], 1);
    assert_eq!(reason(&coordinator.reset(3)), Some(Reason::GroupNotEmpty));
    coordinator.write(1, 2, &[], 0);
    assert_eq!(reason(&coordinator.reset(3)), None);
    assert!(coordinator.write(1, 3, &[], 0).is_fenced);
    let loaded = coordinator.load(1, 2);
    assert_eq!(
        (loaded.header.unwrap().start_offset, loaded.ranges),
        (3, vec![])
    );
}

#[test]
fn starting_missing_partitions_keeps_the_state_of_others() {
    let mut coordinator = Coordinator::new();
    coordinator.load(1, 1);
    coordinator.write(1, 1, &[range(5, 2, DeliveryState::Accepted)], 1);
    let header = |partition| pb::DeliveryHeader {
        topic_id: TOPIC_ID.into(),
        partition,
        start_offset: 3,
        ..pb::DeliveryHeader::default()
    };
    let reset = pb::ResetDelivery {
        partitions: vec![header(0), header(1)],
        topics: Vec::new(),
        only_missing: true,
    };
    assert_eq!(reason(&coordinator.send(true, Kind::Reset(reset))), None);
    let partitions = coordinator.describe().unwrap().partitions.into_iter();
    assert_eq!(
        Vec::from_iter(partitions.map(|at| (at.start_offset, at.finished_ahead))),
        [(0, 2), (3, 0)]
    );
    assert!(!coordinator.write(1, 2, &[], 0).is_fenced);
}

#[test]
fn a_stored_lock_counts_until_it_expires_without_a_leader() {
    let mut coordinator = Coordinator::new();
    coordinator.load(1, 1);
    let mut lock = range(0, 2, DeliveryState::Available);
    (lock.lock_token, lock.retry_at_ms, lock.delay_ms) = (Some(9), 30_000, 30_000);
    coordinator.write(1, 1, &[lock], 2);
    let mut successor = Coordinator::replaying(&coordinator.log);
    successor.wait(29_999);
    assert_eq!(successor.describe().unwrap().partitions[0].locked, 2);
    assert_eq!(reason(&successor.reset(3)), Some(Reason::GroupNotEmpty));
    successor.wait(1);
    assert_eq!(reason(&successor.reset(3)), None);
}

#[test]
fn lost_records_of_the_log_cause_redelivery() {
    let mut coordinator = Coordinator::new();
    coordinator.load(1, 1);
    let dead = range(1, 1, DeliveryState::Dead);
    coordinator.write(
        1,
        1,
        &[dead.clone(), range(5, 2, DeliveryState::Accepted)],
        0,
    );
    let mut successor = Coordinator::replaying(&coordinator.log);
    successor.state.replay_loss();
    assert!(successor.write(1, 2, &[], 0).is_fenced);
    assert_eq!(successor.load(1, 2).ranges, [dead]);
}

#[test]
fn a_restore_removes_the_members_of_the_source_cluster() {
    let mut coordinator = Coordinator::new();
    coordinator.join("a", vec!["t".to_owned()]);
    coordinator.state.replay_restore(0);
    assert_eq!(coordinator.describe().unwrap().workers, 0);
    assert_eq!(coordinator.state.memory_bytes(), 0);
}

#[test]
fn large_subscriptions_are_counted_and_rejected_while_memory_is_short() {
    let mut coordinator = Coordinator::new();
    let topics: Vec<_> = (0..5_000).map(|number| number.to_string()).collect();
    assert_eq!(reason(&coordinator.join("a", topics.clone())), None);
    assert!(coordinator.state.memory_bytes() > 5_000 * size_of::<String>());
    coordinator.state.lacks_memory = true;
    assert_eq!(
        reason(&coordinator.join("b", topics)),
        Some(Reason::GroupFull)
    );
    assert_eq!(reason(&coordinator.join("c", vec!["t".to_owned()])), None);
    coordinator.wait(45_000);
    assert_eq!(coordinator.state.memory_bytes(), 0);
}

impl Coordinator {
    /// Makes `t` the only topic, and returns the queue's partitions with their start offsets.
    fn set_topic(&mut self, id: u8, partitions: usize) -> Vec<(u8, i32, i64)> {
        let mut topics = Topics::new(self.state.topics.revision + 1);
        topics.insert(crate::groups::topics::TopicView {
            id: TopicId(u128::from_be_bytes([id; 16])),
            name: "t".into(),
            internal: false,
            is_hidden: false,
            racks: vec![Box::default(); partitions],
        });
        self.state.topics = Arc::new(topics);
        let deleted = self.state.unknown_topics();
        self.state.input(self.now, Input::TopicsDeleted(deleted));
        let partitions = self.describe().unwrap().partitions.into_iter();
        (partitions.map(|at| (at.topic_id[0], at.partition, at.start_offset))).collect()
    }
}

#[test]
fn added_partitions_and_recreated_topics_start_at_zero_without_a_worker() {
    for remembers in [true, false] {
        let mut coordinator = Coordinator::new();
        coordinator.state.remembers_topics = remembers;
        coordinator.reset(5);
        assert_eq!(coordinator.set_topic(7, 2), [(7, 0, 5), (7, 1, 0)]);
        let mut successor = Coordinator::replaying(&coordinator.log);
        let expected = [(8, 0, 0)].repeat(remembers.into());
        assert_eq!(successor.set_topic(8, 1), expected);
    }
}

#[test]
fn a_restored_partition_that_no_leader_has_loaded_predates_its_restored_log() {
    let mut coordinator = Coordinator::new();
    coordinator.reset(0);
    coordinator.state.replay_restore(0);
    assert_eq!(coordinator.load(9, 1).header.unwrap().written_term, 1);
}

#[test]
fn a_topic_whose_progress_was_deleted_is_not_followed() {
    let mut coordinator = Coordinator::new();
    coordinator.state.remembers_topics = true;
    coordinator.reset(5);
    coordinator.set_topic(7, 1);
    let topic_ids = vec![TOPIC_ID.into()];
    coordinator.send(false, Kind::Delete(pb::DeleteShareGroup { topic_ids }));
    assert_eq!(coordinator.set_topic(7, 2), []);
    assert_eq!(coordinator.set_topic(8, 1), []);
}

#[test]
fn one_redrive_runs_at_a_time() {
    use pb::redrive_lease::Action::{Acquire, Release, Renew};
    let mut coordinator = Coordinator::new();
    for (wait_ms, id, action, succeeds) in [
        (0, 1, Acquire, true),
        (0, 2, Acquire, false),
        (0, 2, Release, true),
        (0, 1, Renew, true),
        (15_000, 2, Acquire, true),
        (0, 2, Release, true),
        (0, 1, Renew, false),
    ] {
        coordinator.wait(wait_ms);
        let lease = pb::RedriveLease {
            id,
            action: action.into(),
        };
        let reply = coordinator.send(true, Kind::RedriveLease(lease));
        assert_eq!(reply.error.is_none(), succeeds, "{id} {action:?}");
    }
}

#[test]
fn the_second_format_of_the_log_opens() {
    let log = messages(include_str!("../../../tests/fixtures/queues-v2/log.hex"));
    let mut snapshot = Vec::new();
    (Coordinator::replaying(&log).state).snapshot(&mut |record| snapshot.push(record));
    for records in [log, snapshot] {
        let mut coordinator = Coordinator::replaying(&records);
        assert_eq!(
            Vec::from_iter(&coordinator.state.groups["jobs"].subscribed),
            ["t"]
        );
        let described = coordinator.describe().unwrap();
        assert_eq!(
            described.redriven[0].handled,
            [v1::OffsetRange { from: 4, to: 6 }]
        );
        let partition = &described.partitions[0];
        assert_eq!(
            (partition.totals.unwrap().discarded, partition.retrying),
            (1, 0)
        );
        let locks = |coordinator: &mut Coordinator| {
            let ranges = coordinator.load(9, 9).ranges.into_iter();
            Vec::from_iter(ranges.map(|at| {
                (
                    at.lock_token,
                    at.retry_at_ms,
                    at.is_suspect && at.was_closed,
                )
            }))
        };
        let mut expected = [
            (Some(77), 1_800_000_030_000, false),
            (None, 0, true),
            (None, 0, false),
        ];
        assert_eq!(locks(&mut coordinator), expected);
        coordinator.state.replay_restore(0);
        expected[0] = (None, 0, false);
        assert_eq!(locks(&mut coordinator), expected);
    }
}

/// Decodes a fixture with one hexadecimal message on each line.
fn messages(fixture: &str) -> Vec<Vec<u8>> {
    let byte = |digits| u8::from_str_radix(std::str::from_utf8(digits).unwrap(), 16).unwrap();
    let lines = fixture.lines().filter(|line| !line.starts_with('#'));
    lines
        .map(|line| line.as_bytes().chunks(2).map(byte).collect())
        .collect()
}

#[test]
fn the_first_format_of_the_log_opens() {
    let log = messages(include_str!("../../../tests/fixtures/queues-v1/log.hex"));
    let mut coordinator = Coordinator::replaying(&log);
    let described = coordinator.describe().unwrap();
    assert_eq!(coordinator.state.groups.len(), 1);
    assert_eq!(
        (described.group_epoch, described.redriven[0].offset),
        (3, 9)
    );
    let [member] = &described.members[..] else {
        panic!("{:?}", described.members);
    };
    assert_eq!(
        (member.member_id.as_str(), &member.topics[..]),
        ("a", &["t".to_owned()][..])
    );
    assert_eq!(described.partitions.len(), 1);
    let totals = v1::QueueTotals {
        accepted: 3,
        dead_lettered: 1,
        dropped: 1,
        lost: 2,
        skipped: 1,
        discarded: 0,
    };
    assert_eq!(described.partitions[0].totals, Some(totals));
    assert!(coordinator.load(3, 1).is_fenced);
    let loaded = coordinator.load(4, 1);
    let header = loaded.header.unwrap();
    assert_eq!((header.start_offset, header.written_term), (2, 4));
    let forwarding = header.forwarding.unwrap();
    assert_eq!(
        (
            forwarding.producer_id,
            forwarding.sequence,
            forwarding.offsets
        ),
        (77, 5, vec![3])
    );
    let retry = pb::DeliveryRange {
        deliveries: 2,
        retry_at_ms: 1_800_000_001_000,
        delay_ms: 1_000,
        ..range(2, 1, DeliveryState::Available)
    };
    let dead = pb::DeliveryRange {
        deliveries: 1,
        reason: "invalid".to_owned(),
        ..range(3, 1, DeliveryState::Dead)
    };
    assert_eq!(
        loaded.ranges,
        [retry, dead, range(4, 6, DeliveryState::Finished)]
    );
}

#[test]
fn the_first_format_of_group_settings_opens() {
    let fixture = include_str!("../../../tests/fixtures/queues-v1/metadata.hex");
    let mut table = crate::metadata::table::Table::default();
    for (index, command) in (1..).zip(messages(fixture)) {
        let command = pb::MetadataCommand::decode(command.as_slice()).unwrap();
        table.apply(index, &command).unwrap();
    }
    assert_eq!(
        table.group_config("audit").settings.backoff_ms,
        [1_000, 5_000]
    );
    let config = table.group_config("jobs");
    assert_eq!(config.settings.dead_letter_topic.as_deref(), Some("dead"));
    assert_eq!(
        (config.user.as_str(), config.host.as_str()),
        ("alice", "192.0.2.1")
    );
    assert!(table.group_config("mail").settings.is_ordered);
}
