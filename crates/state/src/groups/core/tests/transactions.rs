//! Transactional offset commits.

use super::world::{World, item, join, topics, tp};
use crate::groups::core::api::{CommitItem, GroupResponse, Input};
use crate::groups::core::transactions::InTransaction;
use crate::groups::error::Error;

fn pend(
    world: &mut World,
    member: Option<(&str, i64)>,
    of: InTransaction,
    items: Vec<CommitItem>,
) -> Result<(), Error> {
    let response = world.call(|call| Input::CommitInTransaction {
        call,
        group: "g".into(),
        transaction: member.map(|(id, epoch)| (id.into(), epoch)),
        of,
        items,
    });
    match response {
        GroupResponse::Items(items) => items
            .into_iter()
            .try_for_each(|result| result.map(drop).map_err(|(_, error)| error)),
        GroupResponse::Failed(error) => Err(error),
        other => panic!("{other:?}"),
    }
}

fn end(world: &mut World, of: InTransaction, commits: bool) {
    let response = world.call(|call| Input::EndTransaction {
        call,
        transaction: of,
        commits,
    });
    assert!(matches!(response, GroupResponse::Done));
}

fn pending(world: &mut World) -> usize {
    let response = world.call(|call| Input::Pending {
        call,
        group: "g".into(),
    });
    match response {
        GroupResponse::Offsets(partitions) => partitions.len(),
        other => panic!("{other:?}"),
    }
}

fn transaction(producer: i64, number: i32) -> InTransaction {
    InTransaction { producer, number }
}

#[test]
fn offsets_are_resolved_regardless_of_membership_changes() {
    let mut world = World::new(topics(1, &[("t", 1, 6)]));
    let a = world.join(join("g", "a", "t"));
    let (epoch, parts) = world.settle(&[a])[&a].clone();
    let items = |offset| parts.iter().map(|tp| item(tp, offset)).collect();
    for (number, commits) in [(1, true), (2, false)] {
        let of = transaction(7, number);
        pend(
            &mut world,
            Some(("a", epoch)),
            of,
            items(10 * i64::from(number)),
        )
        .unwrap();
        assert_eq!(pending(&mut world), 6);
        // The state is included in snapshots and restored by the next coordinator.
        world.write_snapshot(None);
        world.fail_over();
        assert_eq!(pending(&mut world), 6);
        end(&mut world, of, commits);
        end(&mut world, of, !commits);
        assert_eq!(world.core.take_aborted().len(), usize::from(!commits));
        world.fail_over();
        assert_eq!(pending(&mut world), 0);
        assert_eq!(world.fetch("g").unwrap()[&tp(1, 0)], 10);
        let late = pend(&mut world, Some(("a", epoch)), of, items(99));
        assert_eq!(late, Err(Error::TransactionOver));
    }
}

#[test]
fn the_later_written_offset_wins() {
    let mut world = World::new(topics(1, &[("t", 1, 6)]));
    let of = transaction(7, 1);
    pend(
        &mut world,
        None,
        of,
        vec![item(tp(1, 0), 5), item(tp(1, 1), 5)],
    )
    .unwrap();
    world.commit_as("g", None, vec![item(tp(1, 0), 3)]).unwrap();
    world.fail_over();
    end(&mut world, of, true);
    let offsets = world.fetch("g").unwrap();
    assert_eq!((offsets[&tp(1, 0)], offsets[&tp(1, 1)]), (3, 5));
}

#[test]
fn of_two_transactions_the_later_written_offset_wins_whichever_ends_first() {
    for first_ends_first in [true, false] {
        let mut world = World::new(topics(1, &[("t", 1, 6)]));
        // The later transaction has the lower producer ID. A snapshot must still preserve their
        // order.
        let (first, second) = (transaction(9, 1), transaction(7, 1));
        pend(&mut world, None, first, vec![item(tp(1, 0), 10)]).unwrap();
        pend(&mut world, None, second, vec![item(tp(1, 0), 20)]).unwrap();
        world.write_snapshot(None);
        world.fail_over();
        let ends = match first_ends_first {
            true => [first, second],
            false => [second, first],
        };
        end(&mut world, ends[0], true);
        let between = if first_ends_first { 10 } else { 20 };
        assert_eq!(world.fetch("g").unwrap()[&tp(1, 0)], between);
        end(&mut world, ends[1], true);
        assert_eq!(world.fetch("g").unwrap()[&tp(1, 0)], 20);
    }
}

#[test]
fn non_members_cannot_commit() {
    let mut world = World::new(topics(1, &[("t", 1, 6)]));
    let a = world.join(join("g", "a", "t"));
    let (epoch, _) = world.settle(&[a])[&a].clone();
    let rejected = pend(
        &mut world,
        Some(("b", epoch)),
        transaction(7, 1),
        vec![item(tp(1, 0), 5)],
    );
    assert!(matches!(rejected, Err(Error::Fenced(_))));
    assert_eq!(pending(&mut world), 0);
}
