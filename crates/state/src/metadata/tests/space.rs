//! Placement on disks of limited size.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use timberline_proto::internal::{self as pb, metadata_command::Command};

use super::cluster::{Cluster, Liveness};
use super::placement::cluster;
use crate::metadata::balance::balance;
use crate::metadata::space::{Disk, Load, describe_shortages};
use crate::metadata::table::{BrokerState, id_bytes};
use crate::metadata::{growth, moves, plan};

const GIB: u64 = 1 << 30;

/// The brokers' reports. The sizes of disks and partitions in GiB, and the write rates in MiB/s,
/// repeat as often as needed.
pub(super) fn reported(c: &Cluster, disks: &[u64], loads: &[(u64, u64)]) -> Liveness {
    let mut all = c.all_live();
    for (id, size) in all.live.iter().zip(disks.iter().cycle()) {
        let disk = Disk {
            total: size * GIB,
            free: size * GIB,
            margin: GIB / 2,
            ..Disk::default()
        };
        all.usage.disks.insert(*id, disk);
    }
    for ((topic, number, partition), (size, rate)) in c.table.partitions().zip(loads.iter().cycle())
    {
        let load = Load {
            bytes: size * GIB,
            rate: rate << 20,
        };
        all.usage.partitions.insert((topic.id, number), load);
        for replica in partition.replicas.iter().filter(|replica| !replica.lost) {
            let disk = all.usage.disks.get_mut(&replica.broker).unwrap();
            disk.free = disk
                .free
                .checked_sub(load.bytes)
                .expect("the disk holds its replicas");
            disk.replicas.insert(replica.id, load.bytes);
        }
    }
    all
}

fn percent_used(all: &Liveness) -> Vec<f64> {
    let disks = all.usage.disks.values();
    disks
        .map(|disk| 100.0 * (disk.total - disk.free) as f64 / disk.total as f64)
        .collect()
}

/// Runs only the admitted moves of each plan, as the controller does.
fn settle(c: &mut Cluster, disks: &[u64], loads: &[(u64, u64)]) -> Liveness {
    for _ in 0..200 {
        let all = reported(c, disks, loads);
        let plan = moves::admit(
            &c.table,
            &all.live,
            &balance(&c.table, &all.live, &all.usage),
        );
        if plan.is_empty() {
            return all;
        }
        c.carry_out(&plan);
        let used = percent_used(&reported(c, disks, loads));
        assert!(
            plan.iter().all(|one| used[one.to as usize - 1] <= 85.01),
            "{used:?}"
        );
        assert_eq!(moves::violations(&c.table), []);
    }
    panic!("balancing does not converge");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn balancing_converges_and_evens_out_each_rack(
        racks in prop::collection::vec(1usize..4, 3..5),
        disks in prop::collection::vec(1200u64..2400, 1..7),
        loads in prop::collection::vec((0u64..20, 0u64..9), 2..7),
    ) {
        let mut c = cluster(&racks);
        c.topic("t", 60, 3);
        let used = percent_used(&settle(&mut c, &disks, &loads));
        let brokers = || c.table.brokers().values().zip(&used);
        for (one, own) in brokers() {
            let mut rack = brokers().filter(|(other, _)| other.rack == one.rack);
            prop_assert!(rack.all(|(_, other)| own - other <= 10.0), "{used:?}");
        }
    }

    #[test]
    fn repairs_leave_headroom_as_forecast_even_with_old_reports(
        disks in prop::collection::vec(130u64..260, 6),
        loads in prop::collection::vec((5u64..13, 0u64..1), 1..5),
        lost in 1i32..7,
    ) {
        let mut c = cluster(&[2, 2, 2]);
        c.topic("t", 20, 3);
        let mut all = reported(&c, &disks, &loads);
        let forecast = moves::repair_room(&c.table, all.view()).unwrap();
        all.kill(lost);
        let moved = c.heal(&all);
        let used = percent_used(&reported(&c, &disks, &loads));
        prop_assert!(moved.iter().all(|one| used[one.to as usize - 1] <= 85.01), "{used:?}");
        prop_assert_eq!(moves::violations(&c.table), vec![]);
        let shortages = moves::repairs(&c.table, all.view()).shortages;
        prop_assert_eq!(shortages.len(), c.table.replicas_on(lost));
        let missing: u64 = shortages.values().map(|(_, shortage)| shortage.bytes).sum();
        prop_assert_eq!(forecast.missing_bytes.get(&lost).copied().unwrap_or(0), missing as i64);
    }
}

#[test]
fn traffic_is_balanced_where_the_disks_allow() {
    let mut c = cluster(&[2]);
    let topic = c.topic("t", 8, 1);
    let busy_on_first = |c: &Cluster| {
        [0, 2, 4, 6]
            .iter()
            .filter(|number| c.brokers(topic, **number) == [1])
            .count()
    };
    assert_eq!(busy_on_first(&c), 4);
    settle(&mut c, &[1000], &[(1, 10), (1, 0)]);
    assert_eq!((busy_on_first(&c), c.table.replicas_on(1)), (2, 4));
}

#[test]
fn decommissioning_waits_for_room_in_the_rack() {
    let mut c = cluster(&[2, 2, 2]);
    c.topic("t", 4, 3);
    c.set_state(1, BrokerState::Decommissioning);
    let disks = Vec::from_iter(
        c.table
            .brokers()
            .values()
            .map(|at| if at.rack == "r0" { 100 } else { 1000 }),
    );
    let repairs = moves::repairs(&c.table, reported(&c, &disks, &[(40, 0)]).view());
    assert_eq!(repairs.moves, []);
    let text = describe_shortages(repairs.shortages.values().map(|(_, shortage)| shortage));
    assert_eq!(
        text.unwrap(),
        "no disk has room for 2 replica(s): rack r0 needs 95 GiB more"
    );
}

#[test]
fn a_replaced_disk_may_get_as_full_as_it_was() {
    let mut c = cluster(&[1, 1, 1]);
    c.topic("t", 9, 3);
    c.register(1, "r0", 2);
    assert_eq!(c.heal(&reported(&c, &[95], &[(10, 0)])).len(), 9);
}

#[test]
fn a_move_is_rolled_back_when_its_destination_fills() {
    let mut c = Cluster::new(&[""; 4]);
    let topic = c.topic("t", 1, 3);
    let mut all = reported(&c, &[100], &[(50, 0)]);
    all.kill(1);
    c.apply(plan::replace(&c.table, &c.due(&all)[0], None).unwrap())
        .unwrap();
    assert_eq!(moves::overflowing(&c.table, &all.usage), []);
    all.usage.disks.get_mut(&4).unwrap().free = 50 * GIB;
    assert_eq!(moves::overflowing(&c.table, &all.usage), [(topic, 0, 4)]);
}

#[test]
fn new_partitions_avoid_crowded_disks_but_keep_their_racks() {
    let mut c = Cluster::new(&["a", "b", "c"]);
    c.topic("t", 1, 3);
    c.register(4, "a", 1);
    let all = reported(&c, &[100], &[(90, 0)]);
    let chosen = |factor| {
        all.usage
            .for_new_partitions(&c.table, all.live.clone(), factor)
    };
    assert_eq!((chosen(3), chosen(1)), ([2, 3, 4].into(), [4].into()));
}

#[test]
fn new_partitions_avoid_disks_that_other_files_fill_unless_all_are_alike() {
    let c = Cluster::new(&[""; 5]);
    let mut all = reported(&c, &[100], &[(0, 0)]);
    for (filled, expected) in [(4..=5, 1..=3), (1..=3, 1..=5)] {
        filled.for_each(|id| all.usage.disks.get_mut(&id).unwrap().free = 7 * GIB);
        assert_eq!(
            all.usage.for_new_partitions(&c.table, all.live.clone(), 3),
            expected.collect()
        );
    }
}

#[test]
fn balancing_does_not_swap_the_levels_of_two_disks() {
    let mut c = cluster(&[2]);
    c.topic("t", 5, 1);
    let all = reported(&c, &[1000, 1020], &[(100, 0)]);
    assert_eq!(balance(&c.table, &all.live, &all.usage), []);
}

#[test]
fn a_stuck_replica_is_discarded_only_if_the_others_are_in_sync_and_it_would_fit_again() {
    let mut c = cluster(&[1, 1, 1]);
    let topic = c.topic("t", 1, 3);
    let stuck = c.partition(topic, 0).hosted_on(3).next().unwrap().id;
    for (size, in_sync, is_due) in [
        (60, &[1, 2][..], true),
        (60, &[1], false),
        (60, &[1, 2, 3], false),
        (90, &[1, 2], false),
    ] {
        let mut all = reported(&c, &[100], &[(size, 0)]);
        all.usage.stuck.insert(stuck);
        let found = moves::discardable(&c.table, all.view(), |_, _| in_sync.to_vec());
        assert_eq!(
            found,
            is_due.then_some((topic, 0, stuck)),
            "{size} {in_sync:?}"
        );
    }
}

#[test]
fn a_drained_broker_keeps_its_replicas_while_it_is_down() {
    let mut c = Cluster::new(&[""; 4]);
    c.topic("t", 4, 3);
    let mut all = c.all_live();
    all.kill(1);
    c.set_state(1, BrokerState::Draining);
    assert_eq!(c.due(&all), []);
    c.set_state(1, BrokerState::Active);
    assert_eq!(c.heal(&all).len(), 3);
}

#[test]
fn new_topics_grow_into_the_replacements_of_abandoned_brokers() {
    let mut c = cluster(&[1, 1, 1]);
    let mut image = c.table.snapshot();
    image
        .lost_directories
        .extend([1, 2].map(|broker_id| pb::LostDirectory {
            broker_id,
            directory_id: id_bytes(c.table.brokers()[&broker_id].directory),
        }));
    c.apply(Command::Image(image)).unwrap();
    let topic = c.topic("t", 1, 0);
    assert_eq!(c.brokers(topic, 0), [3]);
    c.register(1, "r0", 2);
    c.register(2, "r1", 2);
    let all = c.all_live();
    assert_eq!(
        growth::growth(&c.table, &all.live, &all.usage).0[0].brokers,
        [1, 2]
    );
}
