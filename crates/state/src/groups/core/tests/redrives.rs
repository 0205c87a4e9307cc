//! Dead letters that return to a group.

use timberline_proto::internal::GroupRedriveRequest;
use timberline_proto::v1::{ReopenedRecord, ReportHandlersRequest};

use super::world::*;
use crate::groups::core::api::*;

/// Returns the reopened records of a member's partitions.
fn report(world: &mut World, member: &str, missing: Vec<ReopenedRecord>) -> Vec<ReopenedRecord> {
    let report = Box::new(ReportHandlersRequest {
        member_id: member.to_owned(),
        missing,
        ..ReportHandlersRequest::default()
    });
    match world.call(|call| Input::ReportHandlers {
        call,
        group: "g".into(),
        report,
    }) {
        GroupResponse::Reopened(records) => records,
        other => panic!("{other:?}"),
    }
}

fn next_to_redrive(world: &mut World) -> i64 {
    let request = Box::<GroupRedriveRequest>::default();
    match world.call(|call| Input::Redrive {
        call,
        group: "g".into(),
        request,
    }) {
        GroupResponse::Redriven(positions) => positions[0].offset,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_first_format_opens_and_a_missing_original_awaits_a_redrive_again() {
    let mut world = World::new(topics(1, &[("t", 1, 2), ("dead", 2, 1)]));
    let fixture = include_str!("../../../../tests/fixtures/group-redrives-v1/log.hex");
    world.log.extend(fixture.lines().skip(1).map(|line| {
        let digits = (0..line.len()).step_by(2).map(|at| &line[at..at + 2]);
        Vec::from_iter(digits.map(|at| u8::from_str_radix(at, 16).unwrap()))
    }));
    world.fail_over();
    world.write_snapshot(None);
    world.fail_over();
    let link = world.join(join("g", "a", "t"));
    world.settle(&[link]);
    assert_eq!(report(&mut world, "stranger", Vec::new()), []);
    let reopened = report(&mut world, "a", Vec::new());
    let positions = reopened
        .iter()
        .map(|record| (record.partition, record.offset));
    assert_eq!(
        (Vec::from_iter(positions), next_to_redrive(&mut world)),
        (vec![(1, 9)], 3)
    );
    assert_eq!(report(&mut world, "a", reopened), []);
    world.fail_over();
    assert_eq!(next_to_redrive(&mut world), 2);
}
