//! Switchovers between two clusters that read any earlier version of each other's role.

use proptest::prelude::*;
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_proto::levels::HANDOVER_LEVEL;
use timberline_proto::v1::RoleState::{Primary, Standby};

use crate::metadata::role::{self, Step, handovers};
use crate::metadata::table::Table;

const IDS: [&str; 2] = ["a", "b"];

#[derive(Default)]
struct Side {
    table: Table,
    published: Vec<pb::PublishedRole>,
    verified: Option<pb::PointRef>,
}

impl Side {
    fn apply(&mut self, command: Command) {
        let command = pb::MetadataCommand {
            command: Some(command),
            ..pb::MetadataCommand::default()
        };
        self.table.apply(1, &command).unwrap();
        self.published.push(pb::PublishedRole {
            role: Some((**self.table.role()).clone()),
            verified: self.verified.filter(|_| self.is(Standby)),
            readiness: Some(pb::Readiness {
                began_ms: 0,
                problem: Some(String::new()),
            }),
            ..pb::PublishedRole::default()
        });
    }

    fn is(&self, state: timberline_proto::v1::RoleState) -> bool {
        role::mode(self.table.role()).state() == state
    }
}

fn pair() -> [Side; 2] {
    let mut sides = [Side::default(), Side::default()];
    for (at, side) in sides.iter_mut().enumerate() {
        side.apply(Command::FoundCluster(pb::FoundCluster {
            feature_level: HANDOVER_LEVEL,
            ..pb::FoundCluster::default()
        }));
        let peer = pb::RolePeer {
            cluster_id: IDS[1 - at].to_owned(),
            ..pb::RolePeer::default()
        };
        let begin = [role::register, role::follow][at];
        side.apply(Command::SetRole(begin(&side.table, peer).unwrap()));
    }
    sides
}

/// One round of a controller. It reads the peer's role as it was `age` versions ago.
fn run(sides: &mut [Side; 2], at: usize, (action, age): (u8, usize)) {
    let peer = &sides[1 - at];
    let read = peer.published[peer.published.len().saturating_sub(1 + age)].clone();
    let newest = peer.table.backup().newest().copied();
    let side = &mut sides[at];
    let own = (**side.table.role()).clone();
    let next = match action {
        0 if side.is(Primary) => role::preparing(&side.table, 0, 1).ok(),
        1 => role::give_up(&own, "cancelled"),
        _ if role::needs_last_point(&own) => {
            let point = pb::PointRef {
                number: side.table.backup().last_number() + 1,
                ..pb::PointRef::default()
            };
            side.apply(Command::AddPoint(point));
            Some(role::with_last_point(&own, point))
        }
        _ => match role::step(&own, IDS[at], Some(&read), 0) {
            Step::Change(next) => Some(*next),
            Step::Promote(_) => Some(role::promoted(
                &side.table,
                IDS[1 - at],
                side.verified.unwrap(),
            )),
            Step::Wait => None,
        },
    };
    side.verified = newest;
    side.apply(next.map_or(Command::LoginSecret(Default::default()), Command::SetRole));
}

proptest! {
    #[test]
    fn two_clusters_are_never_both_primary_and_one_becomes_it(
        rounds in prop::collection::vec((0..2_usize, (0..8_u8, prop_oneof![Just(0), 0..40_usize])), 0..200),
    ) {
        let mut sides = pair();
        for (at, round) in rounds {
            run(&mut sides, at, round);
            prop_assert!(!sides.iter().all(|side| role::mode(side.table.role()).accepts_writes()));
            prop_assert!(sides.iter().all(|side| side.table.role().saved_point.is_none()));
        }
        (0..16).for_each(|round| run(&mut sides, round % 2, (2, 0)));
        for state in [Primary, Standby] {
            prop_assert!(sides.iter().any(|side| side.is(state)));
        }
    }
}

#[test]
fn a_handover_ends_only_on_the_word_of_the_cluster_that_has_continued_from_it() {
    let mut sides = pair();
    let before = pb::PublishedRole {
        is_independent: true,
        ..sides[1].published[1].clone()
    };
    run(&mut sides, 0, (0, 0));
    (0..16).for_each(|round| run(&mut sides, round % 2, (2, 0)));
    let [former, new] = &mut sides;
    assert_eq!(former.table.backup().handovers(), [1]);
    assert!(crate::metadata::plan::pin_point(&former.table, 1, false).is_err());
    assert!(
        !handovers::is_independent(&new.table, "b"),
        "it has taken no point yet"
    );
    let mut after = new.published.last().unwrap().clone();
    for published in [None, Some(&before), Some(&after)] {
        assert_eq!(handovers::update(&former.table, "a", published), None);
    }
    after.is_independent = true;
    let update = handovers::update(&former.table, "a", Some(&after));
    assert_eq!(update.unwrap().ended_handovers, [1]);

    former.apply(Command::SetRole(role::detach(&former.table, true).unwrap()));
    let update = handovers::update(&former.table, "a", None).unwrap();
    former.apply(Command::UpdatePoints(update));
    let catalog = former.table.backup();
    assert!(catalog.handovers().is_empty() && catalog.points()[0].pinned);
}

#[test]
fn the_first_format_of_handovers_opens() {
    let fixture = include_str!("../../../tests/fixtures/handovers-v1/metadata.hex");
    let seen = super::replay(fixture, |table| {
        let restored = table.topic_named("t").map(|topic| {
            let skipped = topic.restore.as_ref().unwrap().partitions[0].skipped;
            (
                topic.id.as_bytes()[0],
                topic.objects_id().as_bytes()[0],
                skipped,
            )
        });
        let (catalog, state) = (table.backup(), role::mode(table.role()).state());
        (
            state,
            catalog.handovers().len(),
            catalog.admits_idempotent(),
            restored,
        )
    });
    let restored = Some((b't', b'o', 7));
    let expected = [
        (timberline_proto::v1::RoleState::Preparing, 0, false, None),
        (Standby, 1, false, None),
        (Primary, 1, true, restored),
        (Primary, 0, true, restored),
    ];
    assert_eq!(seen[seen.len() - 4..], expected);
}

#[test]
fn the_first_format_of_leader_racks_and_roles_opens() {
    let fixture = include_str!("../../../tests/fixtures/regions-v1/metadata.hex");
    let seen = super::replay(fixture, |table| {
        let (racks, offset) = (table.leader_racks(), table.backup().producer_id_offset());
        (
            racks.join(","),
            role::mode(table.role()).state().as_str_name(),
            offset,
        )
    });
    let expected = [
        ("a", "ROLE_STATE_FENCED", 0),
        ("b,c", "ROLE_STATE_FENCED", 0),
        ("b,c", "ROLE_STATE_STANDBY", 0),
        ("b,c", "ROLE_STATE_PRIMARY", 9),
    ];
    assert_eq!(
        seen,
        expected.map(|(racks, state, offset)| (racks.to_owned(), state, offset))
    );
}
