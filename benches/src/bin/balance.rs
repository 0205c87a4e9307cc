//! Plans the balancing of 60 brokers in three racks with 100,002 replicas of skewed sizes.
#![allow(clippy::print_stdout, reason = "the figures are the output")]

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_state::metadata::balance::balance;
use timberline_state::metadata::plan;
use timberline_state::metadata::space::{Disk, Load, Usage};
use timberline_state::metadata::table::{Table, id_bytes};
use uuid::Uuid;

const BROKERS: i32 = 60;
const RACKS: i32 = 3;
const PARTITIONS: i32 = 33_334;
const TOPIC: Uuid = Uuid::max();
const TIB: u64 = 1 << 40;

fn apply(table: &mut Table, command: Command) -> Result<()> {
    let command = pb::MetadataCommand {
        request_id: String::new(),
        command: Some(command),
    };
    table
        .apply(1, &command)
        .map(drop)
        .map_err(|error| anyhow!("{error:?}"))
}

/// Every broker has the same number of replicas.
fn cluster() -> Result<Table> {
    let mut table = Table::default();
    for broker_id in 0..BROKERS {
        let broker = pb::RegisterBroker {
            broker_id,
            rack: (broker_id % RACKS).to_string(),
            directory_id: id_bytes(Uuid::new_v4()),
            ..Default::default()
        };
        apply(&mut table, Command::RegisterBroker(broker))?;
    }
    let replica = |number: i32| pb::Replica {
        replica_id: number as u64 + 1,
        broker_id: number % BROKERS,
        lost: false,
    };
    let partitions = (0..PARTITIONS).map(|partition| pb::Partition {
        partition,
        replicas: (partition * RACKS..(partition + 1) * RACKS)
            .map(replica)
            .collect(),
        ..Default::default()
    });
    let topic = pb::CreateTopic {
        name: "t".to_owned(),
        topic_id: id_bytes(TOPIC),
        partitions: partitions.collect(),
        replication_factor: RACKS,
        ..Default::default()
    };
    apply(&mut table, Command::CreateTopic(topic))?;
    Ok(table)
}

/// A quarter of the disks have 16 TiB, and the others 8.
fn usage(table: &Table, sizes: &[u64]) -> Result<Usage> {
    let mut usage = Usage::default();
    for id in 0..BROKERS {
        let total = if id % 4 == 0 { 16 * TIB } else { 8 * TIB };
        usage.disks.insert(
            id,
            Disk {
                total,
                free: total,
                ..Disk::default()
            },
        );
    }
    for ((_, number, partition), &bytes) in table.partitions().zip(sizes) {
        // The partitions retain a week.
        usage.partitions.insert(
            (TOPIC, number),
            Load {
                bytes,
                rate: bytes / 604_800,
            },
        );
        for replica in &partition.replicas {
            let disk = usage.disks.entry(replica.broker).or_default();
            disk.free = disk.free.checked_sub(bytes).context("a disk overflows")?;
            disk.replicas.insert(replica.id, bytes);
        }
    }
    Ok(usage)
}

/// The largest difference within a rack in points, and the least bytes that must move to bring every
/// rack within `points`.
fn imbalance(usage: &Usage, points: f64) -> (f64, f64) {
    let (mut widest, mut necessary) = (0f64, 0.0);
    for rack in 0..RACKS {
        let disks = usage.disks.iter().filter(|(id, _)| *id % RACKS == rack);
        let disks = Vec::from_iter(disks.map(|(_, disk)| {
            (
                100.0 - 100.0 * disk.free as f64 / disk.total as f64,
                disk.total as f64 / 100.0,
            )
        }));
        let used = || disks.iter().map(|(used, _)| *used);
        widest = widest.max(used().fold(0.0, f64::max) - used().fold(100.0, f64::min));
        let to_reach = |low: f64| {
            let above = disks
                .iter()
                .map(|(used, point)| (used - low - points).max(0.0) * point);
            let below = disks
                .iter()
                .map(|(used, point)| (low - used).max(0.0) * point);
            above.sum::<f64>().max(below.sum())
        };
        necessary += (0..10_000)
            .map(|low| to_reach(f64::from(low) / 100.0))
            .fold(f64::MAX, f64::min);
    }
    (widest, necessary)
}

fn main() -> Result<()> {
    let (mut table, mut rng) = (cluster()?, SmallRng::seed_from_u64(1));
    // Log-uniform from 1 MiB to 16 GiB, and 2.5 times that on a third of the brokers.
    let sizes = Vec::from_iter((0..PARTITIONS).map(|number| {
        let factor = if number % 20 < 7 { 2.5 } else { 1.0 };
        (factor * rng.random_range(20.0..34.0f64).exp2()) as u64
    }));
    let (live, before) = (BTreeSet::from_iter(0..BROKERS), usage(&table, &sizes)?);
    let (mut moves, mut bytes, mut slowest) = (0, 0, Duration::ZERO);
    let after = loop {
        let (usage, started) = (usage(&table, &sizes)?, Instant::now());
        let planned = balance(&table, &live, &usage);
        slowest = slowest.max(started.elapsed());
        if planned.is_empty() {
            break usage;
        }
        for one in planned {
            let begin = plan::replace(&table, &one, None).context("an invalid move")?;
            apply(&mut table, begin)?;
            let partition = table
                .topic(TOPIC)
                .and_then(|topic| topic.partition(one.partition));
            let voters = Vec::from_iter(
                partition
                    .iter()
                    .flat_map(|at| at.target())
                    .map(|replica| replica.id),
            );
            let finish = plan::finish_reassign(&table, TOPIC, one.partition, &voters, 0, 0);
            apply(&mut table, finish.context("no reassignment")?)?;
            (moves, bytes) = (moves + 1, bytes + sizes[one.partition as usize]);
        }
    };
    let ((initial, for_ten), (reached, _)) = (imbalance(&before, 10.0), imbalance(&after, 0.0));
    println!("difference within a rack: {initial:.1} points before, {reached:.1} after");
    println!("{moves} moves of {:.1} TiB", bytes as f64 / TIB as f64);
    println!(
        "{:.2} times the least for that result",
        bytes as f64 / imbalance(&before, reached).1
    );
    println!(
        "{:.2} times the least for 10 points",
        bytes as f64 / for_ten
    );
    println!("slowest plan: {slowest:.2?}");
    Ok(())
}
