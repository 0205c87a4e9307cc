//! Records round-trip, and invalid bytes are rejected.

use super::codec::Malformed;
use super::*;

fn tp(topic: u128, partition: u32) -> Tp {
    Tp {
        topic: TopicId(topic),
        partition,
    }
}

fn samples() -> Vec<Record> {
    let group: Arc<str> = "billing".into();
    let member: Arc<str> = "m-1".into();
    vec![
        Record::Group {
            group: group.clone(),
            epoch: 7,
            assignor: Assignor::RackAware,
            empty_since_ms: Some(1_700_000_000_000),
        },
        Record::Member {
            group: group.clone(),
            member: Box::new(MemberRecord {
                id: member.clone(),
                instance: Some("host-3".into()),
                client_id: "c".into(),
                rack: "a".into(),
                topics: vec!["orders".to_owned(), "ä".to_owned()],
                pattern: Some("x.*".to_owned()),
                session_ms: 10_000,
                rebalance_ms: 60_000,
                poll_ms: 300_000,
                epoch: i64::MAX,
            }),
        },
        Record::MemberRemoved {
            group: group.clone(),
            member: member.clone(),
        },
        Record::Grant {
            group: group.clone(),
            member: member.clone(),
            epoch: -1,
            added: [tp(1, 0), tp(1, 899), tp(u128::MAX, 3)]
                .into_iter()
                .collect(),
            removed: PartitionSet::default(),
        },
        Record::Offset {
            group: group.clone(),
            tp: tp(9, 3),
            committed: Committed {
                offset: i64::MAX,
                leader_epoch: Some(-1),
                at_ms: i64::MIN,
                metadata: "here".into(),
            },
        },
        Record::OffsetDeleted {
            group: group.clone(),
            topic: TopicId(3),
            partition: Some(8),
        },
        Record::GroupDeleted {
            group: group.clone(),
        },
        Record::Revision(u64::MAX),
        Record::Mark,
        Record::SnapshotBegin,
        Record::SnapshotEnd,
        Record::Generation {
            group: group.clone(),
            generation: Box::new(GenerationRecord {
                generation: 9,
                kind: "consumer".into(),
                protocol: "range".into(),
                leader: member.clone(),
                members: vec![crate::groups::core::classic::api::MemberRecord {
                    id: member.clone(),
                    instance: None,
                    client_id: "c".into(),
                    address: "127.0.0.1".into(),
                    session_ms: 1,
                    rebalance_ms: 2,
                    protocols: vec![("range".into(), bytes::Bytes::from_static(b"\x00\xff"))],
                    topics: vec!["orders".into()],
                    assignment: bytes::Bytes::from_static(b"all"),
                    held: [tp(1, 2)].into_iter().collect(),
                }],
            }),
        },
    ]
}

#[test]
fn records_round_trip() {
    for record in samples().into_iter().chain(in_transactions()) {
        for in_snapshot in [false, true] {
            let bytes = record.encode(in_snapshot);
            assert_eq!(Record::decode(&bytes), Ok((record.clone(), in_snapshot)));
        }
    }
}

/// The records that transactions write.
fn in_transactions() -> Vec<Record> {
    let of = InTransaction {
        producer: 1 << 40,
        number: 300,
    };
    vec![
        Record::PendingOffset {
            transaction: "billing".into(),
            of,
            tp: tp(3, 8),
            committed: Committed {
                offset: 5,
                leader_epoch: Some(2),
                metadata: "here".into(),
                at_ms: 1,
            },
        },
        Record::TransactionEnded {
            transaction: of,
            commits: true,
            at_ms: -2,
        },
    ]
}

#[test]
fn the_encoding_of_transactions_stays() {
    let all: Vec<u8> = in_transactions()
        .iter()
        .flat_map(|record| record.encode(false))
        .collect();
    let hex: String = all.iter().map(|byte| format!("{byte:02x}")).collect();
    let golden = "010d0762696c6c696e67808080808040d80400000000000000000000000000000003080a0104020468657265\
        010e808080808040d8040103";
    assert_eq!(hex, golden);
}

/// The original version 1 encoding. Existing logs must always remain readable.
#[test]
fn the_encoding_of_version_1_stays() {
    let all: Vec<u8> = samples()
        .iter()
        .flat_map(|record| record.encode(false))
        .collect();
    let hex: String = all.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, GOLDEN);
}

const GOLDEN: &str = "\
    01010762696c6c696e670e020180a0abfef96201020762696c6c696e67036d2d310106686f73742d330163016102066f\
    726465727302c3a40103782e2aa09c01c0a907c0cf24feffffffffffffffff0101030762696c6c696e67036d2d310104\
    0762696c6c696e67036d2d3101020000000000000000000000000000000102008307ffffffffffffffffffffffffffff\
    ffff01030001050762696c6c696e670000000000000000000000000000000903feffffffffffffffff010101ffffffff\
    ffffffffff01046865726501060762696c6c696e6700000000000000000000000000000003011001070762696c6c696e\
    670108ffffffffffffffffff010109010a010b010c0762696c6c696e671208636f6e73756d65720572616e6765036d2d3101036d2d31000163093132372e302e302e310204010572616e67650200ff01066f726465727303616c6c01000000000000000000000000000000010102";

#[test]
fn truncated_and_corrupt_records_never_panic() {
    for record in samples().into_iter().chain(in_transactions()) {
        let bytes = record.encode(false);
        for len in 0..bytes.len() {
            assert!(
                Record::decode(&bytes[..len]).is_err(),
                "{record:?} at {len}"
            );
        }
        for at in 0..bytes.len() {
            for bit in 0..8 {
                let mut twisted = bytes.clone();
                twisted[at] ^= 1 << bit;
                // Decoding must terminate, whatever the result.
                let _ = Record::decode(&twisted);
            }
        }
    }
    // A count that exceeds the remaining bytes.
    let huge = [1, 4, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0x0f];
    assert_eq!(Record::decode(&huge), Err(Malformed::Short));
    assert_eq!(Record::decode(&[2, 9]), Err(Malformed::Version(2)));
    assert_eq!(Record::decode(&[1, 99]), Err(Malformed::Kind(99)));
}
