//! Invalid logs: output of earlier releases, and lost, duplicated, reordered or corrupt records. A
//! bad record may affect only its own group.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::simulation::Rng;
use super::world::*;
use crate::groups::core::Replay;
use crate::groups::core::api::*;
use crate::groups::core::classic::api::GenerationRecord;
use crate::groups::error::Error;
use crate::groups::limits::{REBALANCE_MS, SESSION_MS};
use crate::groups::parts::{PartitionSet, Tp};
use crate::groups::record::{Committed, MemberRecord, Record};

fn group(group: &str, empty_since_ms: Option<i64>) -> Record {
    Record::Group {
        group: group.into(),
        epoch: 1,
        assignor: Default::default(),
        empty_since_ms,
    }
}

fn member(group: &str, id: &str) -> Record {
    Record::Member {
        group: group.into(),
        member: Box::new(MemberRecord {
            id: id.into(),
            instance: None,
            client_id: "c".into(),
            rack: "".into(),
            topics: vec!["t".to_owned()],
            pattern: None,
            session_ms: 10_000,
            rebalance_ms: 60_000,
            poll_ms: 300_000,
            epoch: 1,
        }),
    }
}

fn grant(group: &str, member: &str, of: &[Tp]) -> Record {
    Record::Grant {
        group: group.into(),
        member: member.into(),
        epoch: 2,
        added: of.iter().copied().collect(),
        removed: PartitionSet::default(),
    }
}

fn offset(group: &str, tp: Tp, offset: i64) -> Record {
    Record::Offset {
        group: group.into(),
        tp,
        committed: Committed {
            offset,
            leader_epoch: None,
            at_ms: 1_700_000_000_000,
            metadata: "".into(),
        },
    }
}

/// A coordinator that replays these records.
fn world(records: &[Record]) -> World {
    let mut world = World::new(topics(1, &[("t", 1, 4)]));
    world.log = records.iter().map(|record| record.encode(false)).collect();
    let replay = world.replay();
    world.core = replay.finish(world.now, Arc::clone(&world.topics));
    world.collect();
    world.commit();
    world
}

fn generation_record(group: &str, members: usize) -> Record {
    let member = crate::groups::core::classic::api::MemberRecord {
        id: "c".into(),
        instance: None,
        client_id: "c".into(),
        address: "".into(),
        session_ms: 10_000,
        rebalance_ms: 60_000,
        protocols: vec![("range".into(), bytes::Bytes::new())],
        topics: vec!["t".into()],
        assignment: bytes::Bytes::new(),
        held: PartitionSet::default(),
    };
    Record::Generation {
        group: group.into(),
        generation: Box::new(GenerationRecord {
            generation: 1,
            kind: "consumer".into(),
            protocol: "range".into(),
            leader: "c".into(),
            members: vec![member; members],
        }),
    }
}

/// Records as released versions wrote them: a classic group whose first generation was incomplete
/// when the broker began to assign, and offsets of a group whose only member had not joined yet.
#[test]
fn records_before_the_group_record_are_applied() {
    let mut world = world(&[
        generation_record("a", 0),
        group("a", None),
        member("a", "m"),
        offset("b", tp(1, 0), 7),
        group("c", Some(5)),
    ]);
    assert_eq!(world.core.count(), 3);
    assert_eq!(world.fetch("b").unwrap()[&tp(1, 0)], 7);
    let mut back = join("a", "x", "t");
    back.returning = Some(("m".into(), 1));
    let link = world.join(back);
    assert_eq!(world.settle(&[link])[&link].1.len(), 4);
}

#[test]
fn inconsistent_ownership_evicts_members_and_keeps_offsets() {
    for contradiction in [
        vec![grant("a", "x", &[tp(1, 3)])],
        vec![member("a", "n"), grant("a", "n", &[tp(1, 0), tp(1, 1)])],
        vec![generation_record("a", 1)],
    ] {
        let mut log = vec![group("a", None), member("a", "m")];
        log.push(grant("a", "m", &[tp(1, 0)]));
        log.push(offset("a", tp(1, 0), 7));
        log.extend(contradiction);
        let mut world = world(&log);
        let mut old = join("a", "x", "t");
        old.returning = Some(("m".into(), 2));
        let link = world.join(old);
        let messages = world.take(link);
        assert!(matches!(messages[..], [Message::End(Error::Fenced(_))]));
        // The old member may not have noticed yet, so no other member consumes until its session
        // expires.
        let link = world.join(join("a", "new", "t"));
        for _ in 0..9 {
            world.pass(1_000);
            world.heartbeat(link, None);
        }
        let messages = world.take(link);
        assert!(
            !format!("{messages:?}").contains("Assignment"),
            "{messages:?}"
        );
        assert_eq!(world.settle(&[link])[&link].1.len(), 4);
        assert_eq!(world.fetch("a").unwrap()[&tp(1, 0)], 7);
        // The records that the coordinator wrote are consistent on their own.
        world.write_snapshot(None);
        world.fail_over();
    }
}

#[test]
fn group_with_an_unreadable_record_waits_for_repair() {
    let mut world = world(&[
        group("a", Some(5)),
        offset("a", tp(1, 0), 7),
        offset("b", tp(1, 0), 8),
    ]);
    let mut newer = offset("a", tp(1, 0), 9).encode(false);
    newer[0] = 2;
    world.log.push(newer);
    let again = |world: &mut World| {
        let replay = world.replay();
        world.core = replay.finish(world.now, Arc::clone(&world.topics));
        world.collect();
        world.commit();
    };
    let repair = |world: &mut World, dry_run| {
        let response = world.call(|call| Input::Repair {
            call,
            group: "a".into(),
            dry_run,
        });
        match response {
            GroupResponse::Repaired(repair) => repair,
            other => panic!("{other:?}"),
        }
    };
    // Snapshots keep the unreadable record.
    for is_new in [true, false] {
        again(&mut world);
        assert_eq!(world.core.damaged(), ["a".into()]);
        let commit = world.commit_as("a", None, vec![item(tp(1, 0), 10)]);
        assert_eq!(commit, Err(Error::Damaged("a".to_owned())));
        assert!(matches!(world.fetch("a"), Err(Error::Damaged(_))));
        let link = world.join(join("a", "m", "t"));
        assert!(matches!(
            world.take(link)[..],
            [Message::End(Error::Damaged(_))]
        ));
        assert_eq!(world.fetch("b").is_ok(), is_new);
        // The group was unavailable during this time, so none of its state expires.
        world.pass(30 * 86_400_000);
        let expected = Repair {
            unreadable: 1,
            offsets: 1,
        };
        assert_eq!(repair(&mut world, true), expected);
        world.write_snapshot(None);
    }
    assert_eq!(repair(&mut world, false).unreadable, 1);
    assert_eq!(world.fetch("a").unwrap()[&tp(1, 0)], 7);
    assert_eq!(
        repair(&mut world, false),
        Repair {
            unreadable: 0,
            offsets: 1
        }
    );
    world.write_snapshot(None);
    world.fail_over();
    assert!(world.core.damaged().is_empty());
    assert_eq!(world.fetch("a").unwrap()[&tp(1, 0)], 7);
}

/// The persisted state of all groups except one.
fn others(world: &World, replay: Replay) -> BTreeMap<String, Record> {
    let groups = replay.finish(world.now, Arc::clone(&world.topics));
    let mut all = persisted_state(&groups);
    all.retain(|key, _| !key.starts_with('a'));
    all
}

/// Simulates two groups whose members and offsets change.
fn history(rng: &mut Rng) -> World {
    let mut world = World::new(topics(1, &[("t", 1, 4)]));
    let mut links = Vec::new();
    for at in 0..30 {
        let group = ["a", "b"][rng.below(2) as usize];
        match rng.below(4) {
            0 => links.push(world.join(join(group, &format!("m{at}"), "t"))),
            1 if !links.is_empty() => {
                let link = links.remove(rng.below(links.len() as u64) as usize);
                world.step(Input::Leave {
                    link,
                    will_return: false,
                });
            }
            2 => drop(world.commit_as(group, None, vec![item(tp(1, rng.below(4) as u32), at)])),
            _ => {
                for link in &links {
                    for message in world.take(*link) {
                        if let Message::Assignment { epoch, .. } = message {
                            world.heartbeat(*link, Some(epoch));
                        }
                    }
                }
                world.pass(50);
            }
        }
    }
    world
}

#[test]
fn corruption_of_one_group_does_not_affect_others() {
    let is_of_a = |bytes: &Vec<u8>| bytes.get(2..4) == Some(b"\x01a");
    let mut held_back = 0;
    for seed in 1..600 {
        let rng = &mut Rng(seed * 7919);
        let mut world = history(rng);
        let before = others(&world, world.replay());
        let of_a: Vec<usize> = (0..world.log.len())
            .filter(|at| is_of_a(&world.log[*at]))
            .collect();
        for _ in 0..=rng.below(2) {
            let Some(at) = of_a.get(rng.below(of_a.len().max(1) as u64) as usize) else {
                continue;
            };
            let other = of_a[rng.below(of_a.len() as u64) as usize];
            match rng.below(5) {
                0 => world.log[*at] = Record::Mark.encode(false),
                1 => world.log.swap(*at, other),
                2 => world.log[*at] = world.log[other].clone(),
                3 => {
                    let keep = 4 + rng.below(6) as usize;
                    world.log[*at].truncate(keep);
                }
                _ => {
                    let len = world.log[*at].len();
                    // Corrupt the record's kind or contents.
                    let byte = [1, 4 + rng.below(len as u64 - 4) as usize];
                    world.log[*at][byte[rng.below(2) as usize]] ^= 1 << rng.below(8);
                }
            }
        }
        assert_eq!(others(&world, world.replay()), before, "seed {seed}");
        // The affected group keeps working, after a repair if necessary.
        world.core = world.replay().finish(world.now, Arc::clone(&world.topics));
        world.collect();
        world.commit();
        held_back += world.core.damaged().len();
        for id in world.core.damaged() {
            world.call(|call| Input::Repair {
                call,
                group: id,
                dry_run: false,
            });
        }
        // Wait for the maximum session timeout.
        let mut new = join("a", "new", "t");
        (new.session_ms, new.rebalance_ms) = (*SESSION_MS.end(), *REBALANCE_MS.end());
        let link = world.join(new);
        for _ in 0..3 {
            world.settle(&[link]);
            world.pass(*SESSION_MS.end() as u64 - 1);
            world.heartbeat(link, None);
        }
        world.settle(&[link]);
        let state = world.core.list("a")[0].state;
        assert_eq!(state, GroupPhase::Stable, "seed {seed}");
        world.write_snapshot(None);
        world.fail_over();
    }
    assert!(held_back > 20, "{held_back}");
}
