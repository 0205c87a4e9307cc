//! Example tests, one behavior each.

use timberline_record::Ages;

use super::world::*;
use crate::groups::assign::Assignor;
use crate::groups::core::api::*;
use crate::groups::error::Error;
use crate::groups::parts::PartitionSet;
use crate::groups::subscription::Subscription;

fn world() -> World {
    World::new(topics(1, &[("t", 1, 6), ("u", 2, 2), ("__groups", 3, 16)]))
}

fn ended(messages: &[Message]) -> Option<&Error> {
    messages.iter().find_map(|message| match message {
        Message::End(error) => Some(error),
        _ => None,
    })
}

#[test]
fn only_moved_partitions_pause_and_are_revoked_first() {
    let mut world = world();
    let a = world.join(join("g", "a", "t"));
    let held = world.settle(&[a]);
    assert_eq!(held[&a].1.len(), 6);
    let b = world.join(join("g", "b", "t"));
    world.pass(100);
    let messages = world.take(a);
    let Some(Message::Assignment {
        epoch,
        partitions: parts,
        ..
    }) = messages.last()
    else {
        panic!("{messages:?}");
    };
    assert_eq!(parts.len(), 3);
    // Until `a` releases its partitions, `b` gets none, even after more heartbeats.
    world.heartbeat(a, Some(held[&a].0));
    world.pass(1000);
    for message in world.take(b) {
        if let Message::Assignment {
            epoch,
            partitions: parts,
            ..
        } = message
        {
            assert!(parts.is_empty());
            world.heartbeat(b, Some(epoch));
        }
    }
    world.pass(1000);
    assert_eq!(world.take(b), [Message::Heartbeat]);
    world.heartbeat(a, Some(*epoch));
    let held = world.settle(&[a, b]);
    assert_eq!(held[&b].1.len(), 3);
    assert!(held[&b].1.and(parts).is_empty());
    // A graceful leave releases the partitions immediately.
    world.step(Input::Leave {
        link: b,
        will_return: false,
    });
    assert!(world.take(b).contains(&Message::Left));
    world.pass(30);
    let messages = world.take(a);
    let Some(Message::Assignment {
        partitions: parts,
        starts,
        ..
    }) = messages.last()
    else {
        panic!("{messages:?}");
    };
    assert_eq!((parts.len(), starts.len()), (6, 3));
}

#[test]
fn responses_require_commit_and_leadership() {
    let mut world = world();
    let link = world.fresh();
    let mine = Box::new(join("g", "a", "t"));
    world.input(Input::Join { link, join: mine });
    assert!(world.delivered.is_empty());
    world.fail_over();
    world.commit();
    assert!(world.delivered.is_empty());
    // The new coordinator does not know the member.
    let mut returning = join("g", "x", "t");
    returning.returning = Some(("a".into(), 1));
    let link = world.join(returning);
    assert!(matches!(ended(&world.take(link)), Some(Error::Fenced(_))));
}

#[test]
fn member_resumes_after_a_failover() {
    let mut world = world();
    let a = world.join(join("g", "a", "t"));
    let b = world.join(join("g", "b", "t"));
    let held = world.settle(&[a, b]);
    let before = &held[&a];
    let first = before.1.iter().next().unwrap();
    let commit = world.commit_as("g", Some(("a", before.0)), vec![item(first, 7)]);
    assert_eq!(commit, Ok(vec![None]));
    world.write_snapshot(None);
    world.fail_over();
    let mut back = join("g", "x", "t");
    back.returning = Some(("a".into(), before.0));
    back.owned = before.1.clone();
    let link = world.join(back);
    let messages = world.take(link);
    let Some(Message::Assignment {
        epoch,
        partitions: parts,
        starts,
    }) = messages.last()
    else {
        panic!("{messages:?}");
    };
    assert_eq!((*epoch, parts, starts.len()), (before.0, &before.1, 0));
    assert_eq!(world.fetch("g").unwrap()[&first], 7);
    // The absent member is evicted when its session expires, and `a` gets the rest.
    world.heartbeat(link, Some(*epoch));
    world.pass(9_000);
    world.heartbeat(link, Some(*epoch));
    world.pass(2_000);
    assert_eq!(world.settle(&[link])[&link].1.len(), 6);
}

#[test]
fn retried_join_keeps_the_member_id() {
    let mut world = world();
    world.join(join("g", "a", "t"));
    // The response is lost twice: first when the stream breaks, then when the coordinator fails.
    world.join(join("g", "a", "t"));
    world.fail_over();
    let a = world.join(join("g", "a", "t"));
    // There is no other member to wait for.
    assert_eq!(world.settle(&[a])[&a].1.len(), 6);
    let b = world.join(join("g", "b", "t"));
    assert_eq!(world.settle(&[a, b])[&b].1.len(), 3);
}

#[test]
fn commit_requires_ownership_at_the_given_epoch() {
    let mut world = world();
    let a = world.join(join("g", "a", "t"));
    let (epoch, _) = world.settle(&[a])[&a].clone();
    let mine = |offset| vec![item(tp(1, 0), offset)];
    assert_eq!(
        world.commit_as("g", Some(("a", epoch)), mine(10)),
        Ok(vec![None])
    );
    let stale = Some(Error::CommitBehind { committed: 10 });
    assert_eq!(
        world.commit_as("g", Some(("a", epoch)), mine(9)),
        Ok(vec![stale])
    );
    let mut back = item(tp(1, 0), 9);
    back.rewind = true;
    assert_eq!(
        world.commit_as("g", Some(("a", epoch)), vec![back]),
        Ok(vec![None])
    );
    assert_eq!(
        world.commit_as("g", Some(("a", epoch - 1)), mine(11)),
        Ok(vec![Some(Error::NotAssigned)])
    );
    for member in [("a", epoch + 1), ("b", epoch)] {
        let rejected = world.commit_as("g", Some(member), mine(11));
        assert!(matches!(rejected, Err(Error::Fenced(_))));
    }
    assert_eq!(
        world.commit_as("g", None, mine(11)),
        Err(Error::NotEmpty(1))
    );
    let items = vec![item(tp(1, 6), 1), item(tp(9, 0), 1), item(tp(1, 1), -1)];
    let errors = world.commit_as("g", Some(("a", epoch)), items).unwrap();
    assert!(matches!(errors[0], Some(Error::UnknownPartition { .. })));
    assert!(matches!(errors[1], Some(Error::UnknownTopic(_))));
    assert!(matches!(errors[2], Some(Error::Invalid { .. })));
    // A partition that moved to another member and back cannot be committed with the earlier epoch.
    let b = world.join(join("g", "b", "t"));
    let held = world.settle(&[a, b]);
    let moved = held[&b].1.iter().next().unwrap();
    let gone = vec![item(moved, 5)];
    assert_eq!(
        world.commit_as("g", Some(("a", held[&a].0)), gone.clone()),
        Ok(vec![Some(Error::NotAssigned)])
    );
    world.step(Input::Leave {
        link: b,
        will_return: false,
    });
    let held = world.settle(&[a]);
    assert_eq!(
        world.commit_as("g", Some(("a", epoch)), gone.clone()),
        Ok(vec![Some(Error::NotAssigned)])
    );
    assert_eq!(
        world.commit_as("g", Some(("a", held[&a].0)), gone),
        Ok(vec![None])
    );
}

#[test]
fn a_static_member_replaces_its_predecessor() {
    let mut world = world();
    let fixed = |id: &str| {
        let mut join = join("g", id, "t");
        join.instance = Some("i".into());
        join
    };
    let a = world.join(fixed("a"));
    let other = world.join(join("g", "o", "t"));
    let before = world.settle(&[a, other])[&a].clone();
    let b = world.join(fixed("b"));
    assert_eq!(ended(&world.take(a)), Some(&Error::InstanceFenced));
    let messages = world.take(b);
    let Some(Message::Assignment {
        partitions: parts,
        starts,
        ..
    }) = messages.last()
    else {
        panic!("{messages:?}");
    };
    assert_eq!((parts, starts.len()), (&before.1, 3));
    assert!(
        world
            .take(other)
            .iter()
            .all(|one| *one == Message::Heartbeat)
    );
    let partition = before.1.iter().next().unwrap();
    let late = world.commit_as("g", Some(("a", before.0)), vec![item(partition, 1)]);
    assert!(matches!(late, Err(Error::Fenced(_))));
    // The member leaves temporarily, so its partitions are not reassigned.
    world.settle(&[b, other]);
    world.step(Input::Leave {
        link: b,
        will_return: true,
    });
    world.pass(1000);
    assert!(
        world
            .take(other)
            .iter()
            .all(|one| *one == Message::Heartbeat)
    );
    world.fail_over();
    let c = world.join(fixed("c"));
    assert!(world.settle(&[c])[&c].1 == before.1);
}

#[test]
fn unresponsive_slow_or_stuck_members_are_evicted() {
    let mut world = world();
    let a = world.join(join("g", "a", "t"));
    world.settle(&[a]);
    world.pass(10_000);
    assert_eq!(
        ended(&world.take(a)),
        Some(&Error::Fenced("its session expired"))
    );
    // The member receives no further messages.
    world.heartbeat(a, None);
    assert!(world.take(a).is_empty());

    let mut slow = join("g", "b", "t");
    slow.rebalance_ms = 1_000;
    let b = world.join(slow);
    world.settle(&[b]);
    let c = world.join(join("g", "c", "t"));
    world.pass(100);
    world.pass(1_000);
    assert!(
        matches!(ended(&world.take(b)), Some(Error::Fenced(reason)) if reason.contains("release"))
    );
    // The member's partitions are not reassigned while it may be unaware of its removal.
    assert!(world.settle(&[c])[&c].1.is_empty());
    for _ in 0..3 {
        world.settle(&[c]);
    }
    world.pass(3_000);
    assert_eq!(world.settle(&[c])[&c].1.len(), 6);

    world.step(Input::Heartbeat {
        link: c,
        applied: None,
        since_poll_ms: 300_001,
    });
    assert!(matches!(
        ended(&world.take(c)),
        Some(Error::PollTimeout { .. })
    ));
}

#[test]
fn invalid_joins_are_rejected_and_leave_no_state() {
    let mut world = world();
    let reject = |world: &mut World, change: &dyn Fn(&mut Join)| {
        let mut wrong = join("g", "wrong", "t");
        change(&mut wrong);
        let link = world.join(wrong);
        let messages = world.take(link);
        ended(&messages)
            .cloned()
            .unwrap_or_else(|| panic!("{messages:?}"))
    };
    let invalid =
        |error: Error, field: &str| matches!(error, Error::Invalid { field: f, .. } if f == field);
    assert!(invalid(
        reject(&mut world, &|j| j.group = "".into()),
        "group_id"
    ));
    assert!(invalid(
        reject(&mut world, &|j| j.group = "a\nb".into()),
        "group_id"
    ));
    assert!(invalid(
        reject(&mut world, &|j| j.instance = Some("x".repeat(250).into())),
        "instance_id"
    ));
    assert!(invalid(
        reject(&mut world, &|j| j.session_ms = 1),
        "session_timeout_ms"
    ));
    assert!(invalid(
        reject(&mut world, &|j| j.session_ms = -1),
        "session_timeout_ms"
    ));
    assert!(invalid(
        reject(&mut world, &|j| j.rebalance_ms = i64::MAX),
        "rebalance_timeout_ms"
    ));
    assert!(invalid(
        reject(&mut world, &|j| j.poll_ms = i64::MIN),
        "max_poll_interval_ms"
    ));
    let to = |topic: &str| Subscription::new(vec![topic.to_owned()], None).unwrap();
    assert_eq!(
        reject(&mut world, &|j| j.subscription = to("nope")),
        Error::UnknownTopicNamed("nope".to_owned())
    );
    assert!(invalid(
        reject(&mut world, &|j| j.subscription = to("__groups")),
        "subscription.topics"
    ));
    assert_eq!(world.core.count(), 0);
    assert!(world.log.is_empty());
    let unknown = world.call(|call| Input::Describe {
        call,
        group: "g".into(),
    });
    assert!(matches!(
        unknown,
        GroupResponse::Failed(Error::UnknownGroup(_))
    ));

    let a = world.join(join("g", "a", "t"));
    world.settle(&[a]);
    assert_eq!(
        reject(&mut world, &|j| j.assignor = Some(Assignor::Range)),
        Error::InconsistentAssignor("sticky")
    );
    let full = std::sync::Arc::new(crate::groups::limits::Settings {
        members_max: 1,
        ..Default::default()
    });
    world.settings = full;
    world.fail_over();
    std::assert_matches!(reject(&mut world, &|_| ()), Error::Full { limit: 1, .. });
}

#[test]
fn topics_are_created_expanded_and_deleted() {
    let mut world = world();
    let mut all = join("g", "a", "t");
    all.subscription = Subscription::new(vec![], Some(".*".to_owned())).unwrap();
    let a = world.join(all);
    assert_eq!(world.settle(&[a])[&a].1.len(), 8);
    let grown = topics(2, &[("t", 1, 8), ("u", 2, 2), ("v", 4, 5)]);
    world.step(Input::Topics(grown.clone()));
    world.topics = grown;
    let (epoch, parts) = world.settle(&[a])[&a].clone();
    assert_eq!(parts.len(), 15);
    let items = vec![item(tp(1, 7), 3), item(tp(4, 0), 4)];
    assert_eq!(
        world.commit_as("g", Some(("a", epoch)), items),
        Ok(vec![None, None])
    );
    // A topic that is recreated with the same name is a different topic.
    let renewed = topics(3, &[("t", 5, 8), ("v", 4, 5)]);
    world.step(Input::Topics(renewed.clone()));
    world.topics = renewed;
    let (_, parts) = world.settle(&[a])[&a].clone();
    assert!(parts.iter().all(|one| one.topic.0 == 5 || one.topic.0 == 4));
    assert_eq!(parts.len(), 13);
    assert_eq!(world.fetch("g").unwrap().len(), 1);
    world.fail_over();
    world.commit();
    assert_eq!(world.fetch("g").unwrap().len(), 1);
}

#[test]
fn offsets_are_moved_deleted_and_expire() {
    let mut world = world();
    let items = vec![item(tp(1, 0), 10), item(tp(2, 0), 20)];
    assert_eq!(world.commit_as("g", None, items), Ok(vec![None, None]));
    let response = world.call(|call| Input::Reset {
        call,
        group: "g".into(),
        offsets: vec![(tp(1, 0), 3)],
    });
    assert!(matches!(response, GroupResponse::Items(items) if items[0].is_ok()));
    assert_eq!(world.fetch("g").unwrap()[&tp(1, 0)], 3);
    let a = world.join(join("g", "a", "t"));
    world.settle(&[a]);
    let selection =
        || OffsetSelection::Selected(vec![(tp(1, 0).topic, None), (tp(2, 0).topic, None)]);
    let response = world.call(|call| Input::DeleteOffsets {
        call,
        group: "g".into(),
        selection: selection(),
    });
    let GroupResponse::Items(results) = response else {
        panic!("{response:?}");
    };
    assert!(results[0].is_err() && results[1].is_ok());
    let rejected = world.call(|call| Input::DeleteGroup {
        call,
        group: "g".into(),
    });
    assert!(matches!(
        rejected,
        GroupResponse::Failed(Error::NotEmpty(1))
    ));
    world.step(Input::Leave {
        link: a,
        will_return: false,
    });
    let day = 86_400_000;
    world.pass(6 * day);
    assert_eq!(world.fetch("g").unwrap().len(), 1);
    world.pass(day);
    assert!(matches!(world.fetch("g"), Err(Error::UnknownGroup(_))));
    world.fail_over();
    assert_eq!(world.core.count(), 0);
}

#[test]
fn expired_groups_release_memory() {
    let mut world = world();
    for number in 0..200 {
        let group = format!("once-{number}");
        let committed = world.commit_as(&group, None, vec![item(tp(1, 0), 10)]);
        assert_eq!(committed, Ok(vec![None]));
    }
    assert!(world.core.groups.capacity() >= 200);
    world.pass(8 * 86_400_000);
    assert_eq!((world.core.count(), world.core.groups.capacity()), (0, 0));
}

#[test]
fn a_wrong_clock_neither_causes_nor_prevents_expiry() {
    const DAY: u64 = 86_400_000;
    let mut world = world();
    let year = 365 * DAY as i64;
    world.now.wall_ms += year;
    let items = vec![item(tp(1, 0), 10)];
    world.commit_as("ahead", None, items).unwrap();
    world.now.wall_ms -= year;
    world.pass(6 * DAY);
    let items = vec![item(tp(1, 0), 10)];
    world.commit_as("right", None, items).unwrap();
    // All clocks jump, and ages are measured from the new time.
    let jumped = world.now.wall_ms + year;
    world.now.wall_ms = jumped;
    world.now.ages = Ages {
        now_ms: jumped,
        since_ms: jumped,
    };
    world.pass(6 * DAY);
    assert_eq!(world.fetch("right").unwrap().len(), 1);
    assert_eq!(world.fetch("ahead").unwrap().len(), 1);
    world.pass(2 * DAY);
    assert!(world.fetch("right").is_err());
    assert!(world.fetch("ahead").is_err());
}

#[test]
fn partial_snapshot_is_ignored() {
    let mut world = world();
    let a = world.join(join("g", "a", "t"));
    let (epoch, parts) = world.settle(&[a])[&a].clone();
    let items = parts.iter().map(|tp| item(tp, 5)).collect();
    world.commit_as("g", Some(("a", epoch)), items).unwrap();
    for keep in 0..12 {
        world.write_snapshot(Some(keep));
        let offset = 6 + keep as i64;
        world
            .commit_as("g", Some(("a", epoch)), vec![item(tp(1, 0), offset)])
            .unwrap();
        world.fail_over();
        world.commit();
        let offsets = world.fetch("g").unwrap();
        assert_eq!((offsets.len(), offsets[&tp(1, 0)]), (6, offset));
    }
}

#[test]
fn a_read_writes_nothing() {
    let mut world = world();
    world
        .commit_as("g", None, vec![item(tp(1, 0), 10)])
        .unwrap();
    let before = world.log.len();
    let call = world.fresh();
    world.input(Input::Fetch {
        call,
        group: "g".into(),
        selection: OffsetSelection::All,
    });
    world.commit();
    assert!(world.responses.contains_key(&call));
    assert_eq!(world.log.len(), before);
}

/// Voting allows a group's assignor to be changed one member at a time.
#[test]
fn the_assignor_that_most_members_want_is_taken() {
    let mut world = world();
    let want = |id: &str, assignor| {
        let mut join = join("g", id, "t");
        (join.votes, join.assignor) = (true, Some(assignor));
        join
    };
    for (id, wanted, taken) in [
        ("a", Assignor::Sticky, Assignor::Sticky),
        ("b", Assignor::Range, Assignor::Sticky),
        ("c", Assignor::Range, Assignor::Range),
    ] {
        world.join(want(id, wanted));
        world.pass(30);
        let response = world.call(|call| Input::List {
            call,
            prefix: String::new(),
        });
        assert!(
            matches!(&response, GroupResponse::Groups(groups) if groups[0].assignor == taken),
            "{id}: {response:?}"
        );
    }
}

#[test]
fn group_state_reflects_current_activity() {
    let mut world = world();
    let state = |world: &mut World| {
        let response = world.call(|call| Input::List {
            call,
            prefix: String::new(),
        });
        match response {
            GroupResponse::Groups(groups) => groups[0].state,
            other => panic!("{other:?}"),
        }
    };
    let a = world.join(join("g", "a", "t"));
    assert_eq!(state(&mut world), GroupPhase::Reconciling);
    world.settle(&[a]);
    assert_eq!(state(&mut world), GroupPhase::Stable);
    world.step(Input::Disconnected { link: a });
    world.pass(20_000);
    assert_eq!(state(&mut world), GroupPhase::Empty);
    assert!(PartitionSet::default().is_empty());
}

/// The coordinator crashed after writing a partition's revocation, but before notifying the member.
#[test]
fn member_that_missed_a_revocation_keeps_its_other_partitions() {
    let mut world = World::new(topics(1, &[("t", 1, 3)]));
    let one = world.join(join("g", "m1", "t"));
    let (epoch, parts) = world.settle(&[one])[&one].clone();
    assert_eq!(parts.len(), 3);
    world.join(join("g", "m2", "t"));
    world.pass(1_000);
    let messages = world.take(one);
    let newer =
        |message: &Message| matches!(message, Message::Assignment { epoch: at, .. } if *at > epoch);
    assert!(messages.iter().any(newer), "{messages:?}");
    world.crash(|appended| appended);
    let again = world.fresh();
    let resume = Box::new(Resume {
        group: "g".into(),
        member: "m1".into(),
        epoch: Some(epoch),
        address: "".into(),
        owned: None,
    });
    world.step(Input::Resume {
        link: again,
        resume,
    });
    assert_eq!(world.settle(&[again])[&again].1.len(), 2);
}
