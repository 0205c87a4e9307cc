//! Every API round-trips in every version, and invalid bytes fail quickly with bounded memory.

use bytes::Bytes;
use proptest::prelude::*;
use rand::prelude::IndexedRandom;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use timberline_kafka::messages::*;
use timberline_kafka::wire::{Error, Input, Output, Wire};
use timberline_kafka::{Api, Head, Records, Request, consumer, frame};

/// Type-erased operations on one API.
struct Call {
    api: Api,
    /// Decodes arbitrary bytes as a request and as a response.
    read: fn(Bytes, i16) -> (bool, bool),
    /// Round-trips a default message.
    round_trip: fn(i16),
    /// Decodes arbitrary bytes as a request and round-trips it. Returns its encoding, or `None` if
    /// it is invalid.
    reencode: fn(Bytes, i16) -> Option<Bytes>,
}

fn read<R: Request>(bytes: Bytes, version: i16) -> (bool, bool) {
    let flexible = R::API.is_flexible(version);
    let request = R::read(&mut Input::new(bytes.clone(), version, flexible));
    let response = R::Response::read(&mut Input::new(bytes, version, flexible));
    (request.is_ok(), response.is_ok())
}

fn round_trip<R: Request + Default + PartialEq + std::fmt::Debug>(version: i16) {
    let sent = frame::request(&R::default(), version, 7, "me").concat();
    assert_eq!(sent[..4], (sent.len() as u32 - 4).to_be_bytes());
    let (head, message) =
        Head::read(Bytes::from(sent).slice(4..), |_| Some(R::API)).expect("a header");
    assert_eq!(
        (head.key, head.version, head.correlation_id),
        (R::API.key, version, 7)
    );
    assert_eq!(head.client_id.as_deref(), Some("me"));
    let flexible = R::API.is_flexible(version);
    let mut input = Input::new(message, version, flexible);
    let read = R::read(&mut input).expect("a message");
    assert_eq!(input.left(), 0, "{} {version}", R::API.name);
    let mut output = Output::new(version, flexible);
    read.write(&mut output);
    R::default().write(&mut output);
    let twice = output.finish().concat();
    assert_eq!(twice[..twice.len() / 2], twice[twice.len() / 2..]);
}

fn reencode<R: Request + PartialEq + std::fmt::Debug>(bytes: Bytes, version: i16) -> Option<Bytes> {
    let flexible = R::API.is_flexible(version);
    let read = R::read(&mut Input::new(bytes, version, flexible)).ok()?;
    let mut output = Output::new(version, flexible);
    read.write(&mut output);
    let written = Bytes::from(output.finish().concat());
    let twice = R::read(&mut Input::new(written.clone(), version, flexible));
    assert_eq!(twice.as_ref(), Ok(&read), "{} {version}", R::API.name);
    Some(written)
}

macro_rules! calls {
    ($($module:ident)*) => {
        &[$(Call {
            api: $module::API,
            read: read::<$module::Request>,
            round_trip: round_trip::<$module::Request>,
            reencode: reencode::<$module::Request>,
        },)*]
    };
}

const CALLS: &[Call] = calls! {
    produce fetch list_offsets offset_for_leader_epoch init_producer_id delete_records describe_producers
    api_versions metadata describe_cluster describe_topic_partitions find_coordinator
    join_group sync_group heartbeat leave_group consumer_group_heartbeat offset_commit offset_fetch offset_delete list_groups
    describe_groups consumer_group_describe delete_groups
    create_topics delete_topics create_partitions describe_configs alter_configs incremental_alter_configs list_config_resources
    describe_acls create_acls delete_acls
    describe_log_dirs alter_replica_log_dirs alter_partition_reassignments list_partition_reassignments elect_leaders describe_quorum
};

#[test]
fn every_api_round_trips_in_every_version() {
    for call in CALLS {
        for version in call.api.versions.0..=call.api.versions.1 {
            (call.round_trip)(version);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]
    #[test]
    fn any_bytes_end_in_a_message_or_an_error(
        bytes in proptest::collection::vec(prop_oneof![Just(0u8), Just(1), Just(0xff), any::<u8>()], 0..200),
        call in 0..CALLS.len(),
        version in any::<i16>(),
    ) {
        let call = &CALLS[call];
        let (low, high) = call.api.versions;
        (call.read)(bytes.into(), low + version.rem_euclid(high - low + 1));
    }
}

fn env(name: &str, default: u64) -> u64 {
    let value = std::env::var(name).ok();
    value.map_or(default, |value| value.parse().expect(name))
}

/// Corrupts a bit or a length, or removes, duplicates or splices in a range of bytes.
fn mutate(bytes: &mut Vec<u8>, other: &[u8], rng: &mut SmallRng) {
    let at = rng.random_range(0..=bytes.len());
    let end = rng.random_range(at..=bytes.len().min(at + 16));
    match rng.random_range(0..6) {
        0 if at < bytes.len() => bytes[at] ^= 1 << rng.random_range(0..8),
        1 if at < bytes.len() => bytes[at] = [0, 1, 2, 0x7f, 0x80, 0xff][rng.random_range(0..6)],
        2 => drop(bytes.drain(at..end)),
        3 => drop(bytes.splice(at..at, bytes[at..end].to_vec())),
        4 => {
            let from = rng.random_range(0..=other.len());
            let upto = rng.random_range(from..=other.len().min(from + 32));
            bytes.splice(at..at, other[from..upto].iter().copied());
        }
        _ => bytes.insert(at, rng.random_range(0..4)),
    }
}

/// Mutates requests repeatedly, keeping those that still decode. Set
/// `FUZZ_ROUNDS=100000000 FUZZ_SEED=2` for a longer, different run.
#[test]
fn mutated_requests_are_rejected_or_round_trip() {
    const CORPUS_MAX: usize = 64;
    const BYTES_MAX: usize = 4096;
    let mut rng = SmallRng::seed_from_u64(env("FUZZ_SEED", 1));
    let mut corpus: Vec<Vec<(i16, Bytes)>> = CALLS.iter().map(|_| Vec::new()).collect();
    let mut read = 0;
    for _ in 0..env("FUZZ_ROUNDS", 300_000) {
        let at = rng.random_range(0..CALLS.len());
        let (call, known) = (&CALLS[at], &corpus[at]);
        let (low, high) = call.api.versions;
        let (version, mut bytes) = match known.choose(&mut rng) {
            Some((version, bytes)) => (*version, bytes.to_vec()),
            None => (rng.random_range(low..=high), vec![0; 64]),
        };
        let other = known.choose(&mut rng);
        let other = other.map(|(_, bytes)| bytes.clone()).unwrap_or_default();
        for _ in 0..rng.random_range(1..5) {
            mutate(&mut bytes, &other, &mut rng);
        }
        if let Some(bytes) = (call.reencode)(bytes.into(), version) {
            read += 1;
            if bytes.len() > BYTES_MAX {
                continue;
            }
            match corpus[at].len() < CORPUS_MAX {
                true => corpus[at].push((version, bytes)),
                false => corpus[at][rng.random_range(0..CORPUS_MAX)] = (version, bytes),
            }
        }
    }
    assert!(read > 0, "no request was read");
}

#[test]
fn false_counts_and_lengths_are_rejected_cheaply() {
    let read = |bytes: &[u8], version| {
        let flexible = metadata::API.is_flexible(version);
        let bytes = Bytes::copy_from_slice(bytes);
        metadata::Request::read(&mut Input::new(bytes, version, flexible)).unwrap_err()
    };
    let count = i32::MAX as usize;
    assert_eq!(
        read(&[0x7f, 0xff, 0xff, 0xff], 1),
        Error::Count { count, left: 0 }
    );
    assert_eq!(read(&[0x80, 0, 0, 0], 1), Error::Missing);
    assert_eq!(read(&[0xff, 0xff, 0xff, 0xff, 0x7f], 9), Error::Number);
    assert_eq!(read(&[0, 0, 0, 1, 0, 9, b'a'], 1), Error::Short(8));
    // The element count fits in the remaining bytes, but the decoded elements would need a hundred
    // times as much memory.
    let mut many = vec![0x00, 0x0f, 0x42, 0x41];
    many.resize(1_100_000, 0);
    assert_eq!(read(&many, 1), Error::Parts);
}

#[test]
fn records_are_decoded_and_encoded_without_copying() {
    let batch = Bytes::from(vec![7u8; 5_000]);
    let partition = produce::PartitionProduceData {
        index: 3,
        records: Some(batch.clone()),
    };
    let topic = produce::TopicProduceData {
        name: "t".to_owned(),
        partition_data: vec![partition],
        ..Default::default()
    };
    let request = produce::Request {
        acks: -1,
        topic_data: vec![topic],
        ..Default::default()
    };
    for version in [3, 9, 12] {
        let pieces = frame::request(&request, version, 1, "");
        assert!(pieces.iter().any(|piece| piece.as_ptr() == batch.as_ptr()));
        let sent = Bytes::from(pieces.concat());
        let (_, message) = Head::read(sent.slice(4..), |_| Some(produce::API)).unwrap();
        let read: produce::Request = frame::read_request(message, version).unwrap();
        assert_eq!(read, request);
        let records = read.topic_data[0].partition_data[0]
            .records
            .clone()
            .unwrap();
        assert!(sent.as_ptr_range().contains(&records.as_ptr()));
    }
    let data = fetch::PartitionData {
        records: Some(Records(vec![batch.clone(), batch.clone()])),
        current_leader: fetch::LeaderIdAndEpoch {
            leader_id: 2,
            leader_epoch: 5,
        },
        ..Default::default()
    };
    let of_topic = fetch::FetchableTopicResponse {
        partitions: vec![data],
        ..Default::default()
    };
    let response = fetch::Response {
        responses: vec![of_topic],
        ..Default::default()
    };
    let pieces = frame::response::<fetch::Request>(&response, 12, 9);
    assert_eq!(
        pieces
            .iter()
            .filter(|piece| piece.as_ptr() == batch.as_ptr())
            .count(),
        2
    );
    let frame = Bytes::from(pieces.concat()).slice(4..);
    let (id, read) = frame::read_response::<fetch::Request>(frame, 12).unwrap();
    let read = &read.responses[0].partitions[0];
    assert_eq!((id, read.current_leader.leader_id), (9, 2));
    assert_eq!(read.records.as_ref().unwrap().0.concat().len(), 10_000);
}

#[test]
fn a_subscription_of_a_later_version_is_read() {
    let wanted = consumer::Subscription {
        topics: vec!["a".into()],
        generation_id: 4,
        ..Default::default()
    };
    let mut bytes = consumer::write(&wanted).to_vec();
    assert_eq!(
        consumer::read::<consumer::Subscription>(bytes.clone().into()),
        Ok(wanted.clone())
    );
    bytes[1] = 9;
    bytes.extend([1, 2, 3]);
    assert_eq!(
        consumer::read::<consumer::Subscription>(bytes.into()),
        Ok(wanted)
    );
}
