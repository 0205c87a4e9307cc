//! Damage on one broker's disk is repaired from its peers without data loss.

use std::path::{Path, PathBuf};
use std::time::Duration;

use timberline_broker::config::ByteSize;
use timberline_proto::error::Reason;
use timberline_proto::v1::*;
use timberline_storage::disk::FaultDisk;
use timberline_test_cluster::*;

use super::unclean_recovery::{read, write};

const RECORDS: usize = 40;

fn value(n: usize) -> String {
    format!("{n}-{}", "x".repeat(700))
}

/// The segments of a partition, the largest last.
pub(super) fn segments(disk: &FaultDisk, topic: &[u8], number: i32) -> Vec<PathBuf> {
    let hex: String = topic.iter().map(|byte| format!("{byte:02x}")).collect();
    let begin = format!("{number:05}-");
    let mut files = disk.files();
    files.retain(|(path, _)| {
        let name = path.file_name().unwrap().to_str().unwrap();
        path.starts_with(Path::new("/data/logs").join(&hex))
            && name.starts_with(&begin)
            && name.ends_with(".seg")
    });
    files.sort_by_key(|(_, len)| *len);
    files.into_iter().map(|(path, _)| path).collect()
}

/// Waits until all of a broker's replicas are undamaged and active.
pub(super) async fn await_repaired(member: &Member) {
    until("the broker is whole", async || {
        let (_, page) = member.http("/metrics").await;
        let none = |state: &str| {
            let line = format!("timberline_partitions{{state=\"{state}\"}} 0");
            page.lines().any(|entry| entry == line)
        };
        (none("damaged") && none("waiting")).then_some(())
    })
    .await;
}

#[apply(scenario!)]
async fn a_damaged_replica_is_repaired_without_affecting_readers() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 4, 3).await;
    for number in 0..4 {
        let leader = cluster.leader("t", number).await.leader_id.unwrap();
        for n in 0..RECORDS {
            let request = once("t", number, &value(n), None);
            put(cluster.at(leader).channel(), request).await.unwrap();
        }
    }
    let hit = cluster.leader("t", 0).await.leader_id.unwrap();
    cluster.at_mut(hit).stop().await;
    let disk = &cluster.at(hit).disk;
    let file = |number| segments(disk, &topic, number).pop().unwrap();
    let byte = disk.raw(&file(0)).unwrap()[9000];
    disk.overwrite_outside(&file(0), 9000, &[byte ^ 4]).unwrap();
    disk.overwrite_outside(&file(1), 8192, &[0; 4096]).unwrap();
    disk.truncate_outside(&file(2), 10_000).unwrap();
    disk.delete_outside(&file(3)).unwrap();
    cluster.start_all().await;
    let all: Vec<(i64, String)> = (0..RECORDS).map(|n| (n as i64, value(n))).collect();
    for number in 0..4 {
        until("it leads again", async || {
            let request = TransferLeaderRequest {
                topic: Some(by_name("t")),
                partition: number,
                broker_id: Some(hit),
                ..Default::default()
            };
            let moved = cluster.at(hit).admin().transfer_leader(request).await;
            moved.ok()
        })
        .await;
        assert_eq!(cluster.read("t", number).await, all);
    }
    await_repaired(cluster.at(hit)).await;
    cluster.in_sync("t", 3).await;
}

/// Simulates a cleanup job. With a low open file limit, the leader has closed most sealed segments.
#[apply(scenario!)]
async fn deleted_sealed_segments_of_a_leader_are_restored_without_a_restart() {
    let cluster = Cluster::start_with(3, |config| {
        config.log.segment_bytes = ByteSize(1 << 20);
        config.storage.open_files_max = 16;
    })
    .await;
    let topic = cluster.topic("t", 1, 3).await;
    let hit = cluster.at(cluster.preferred_leader("t", 0).await);
    let large = "x".repeat(600_000);
    for _ in 0..24 {
        put(hit.channel(), once("t", 0, &large, None))
            .await
            .unwrap();
    }
    let mut oldest = segments(&hit.disk, &topic, 0);
    oldest.sort();
    // Sealing a segment releases its page-aligned preallocation.
    let is_sealed = |path: &PathBuf| !hit.disk.raw(path).unwrap().len().is_multiple_of(4096);
    until("most are sealed", async || {
        oldest[..22].iter().all(is_sealed).then_some(())
    })
    .await;
    oldest.truncate(3);
    for path in &oldest {
        hit.disk.delete_outside(path).unwrap();
    }

    let read = cluster.read("t", 0).await;
    assert!(read.len() == 24 && read.iter().all(|(_, value)| *value == large));
    until("they are there again", async || {
        let files = segments(&hit.disk, &topic, 0);
        oldest.iter().all(|path| files.contains(path)).then_some(())
    })
    .await;
    await_repaired(hit).await;
    assert_eq!(hit.http("/readyz").await.0, 200);
}

#[apply(scenario!)]
async fn a_damaged_metadata_log_is_repaired_from_peers() {
    let mut cluster = Cluster::start(3).await;
    for n in 0..20 {
        cluster.topic(&format!("t{n}"), 1, 3).await;
    }
    let hit = cluster.non_controller().await;
    cluster.at_mut(hit).crash(false).await;
    let disk = &cluster.at(hit).disk;
    let log = segments(disk, &[0; 16], 0).pop().unwrap();
    disk.overwrite_outside(&log, 4096, &[0; 1024]).unwrap();
    cluster.start_all().await;
    until("it knows everything", async || {
        (cluster.at(hit).metadata_view().await.topics.len() >= 20).then_some(())
    })
    .await;
    await_repaired(cluster.at(hit)).await;
    cluster.in_sync("t19", 3).await;
}

#[apply(scenario!)]
async fn a_replica_that_lost_its_tail_is_repaired_and_rejoins_the_quorum() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 1, 3).await;
    let leader = cluster.preferred_leader("t", 0).await;
    // The journal holds copies of small batches, but not of this one.
    let large = "x".repeat(600_000);
    for value in ["small", large.as_str()] {
        let request = once("t", 0, value, None);
        put(cluster.at(leader).channel(), request).await.unwrap();
    }
    cluster.in_sync("t", 3).await;
    let hit = leader % 3 + 1;
    cluster.at_mut(hit).crash(false).await;
    let disk = &cluster.at(hit).disk;
    let file = segments(disk, &topic, 0).pop().unwrap();
    disk.overwrite_outside(&file, 0, &[0; 8192]).unwrap();
    cluster.start_all().await;
    await_repaired(cluster.at(hit)).await;
    // Acknowledgements now depend on the repaired replica.
    cluster.in_sync("t", 3).await;
    let other = hit % 3 + 1;
    cluster.at_mut(other).crash(false).await;
    until("it goes on", async || {
        let leader = cluster.leader("t", 0).await.leader_id?;
        let request = once("t", 0, "more", None);
        put(cluster.at(leader).channel(), request).await.ok()
    })
    .await;
    let read = cluster.read("t", 0).await;
    assert_eq!(read[..2], [(0, "small".to_owned()), (1, large)]);
}

/// The data directory was copied from a crashed broker and may predate the broker's registration.
/// The broker learns of the registration from a majority.
#[apply(scenario!)]
async fn a_copy_that_predates_registration_does_not_vote() {
    let mut cluster = Cluster::start(5).await;
    cluster.topic("t", 1, 3).await;
    cluster.in_sync("t", 3).await;
    let replicas = cluster.at(1).partition_view("t", 0).await.unwrap().replicas;
    let [copied, lagging, whole] = replicas[..] else {
        panic!("{replicas:?}")
    };
    cluster.at_mut(copied).crash(false).await;
    let copy = cluster.at(copied).disk.fork(7);
    cluster.at_mut(copied).start().await.unwrap();
    cluster.in_sync("t", 3).await;
    until("its second start is registered", async || {
        let known = cluster.at(whole).cluster_view().await?;
        let mut brokers = known.brokers.iter();
        brokers
            .any(|entry| entry.broker_id == copied && entry.starts == 2)
            .then_some(())
    })
    .await;
    cluster.at_mut(lagging).crash(false).await;
    let leader = cluster.preferred_leader("t", 0).await;
    for n in 0..10 {
        let request = once("t", 0, &value(n), None);
        put(cluster.at(leader).channel(), request).await.unwrap();
    }
    cluster.at_mut(copied).crash(false).await;
    cluster.at_mut(whole).crash(false).await;
    cluster.at_mut(copied).disk = copy;
    cluster.at_mut(lagging).start().await.unwrap();
    cluster.at_mut(copied).start().await.unwrap();
    // Allow time for an election, which must not happen.
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.at_mut(whole).start().await.unwrap();
    let all: Vec<(i64, String)> = (0..10).map(|n| (n as i64, value(n))).collect();
    assert_eq!(cluster.read("t", 0).await, all);
}

/// No other replica exists to determine which records the restored directory lacks.
#[apply(scenario!)]
async fn an_older_copy_of_an_only_replica_is_read_and_not_written_to() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 1).await;
    let only = cluster.preferred_leader("t", 0).await;
    let all: Vec<(i64, String)> = (0..10).map(|n| (n as i64, value(n))).collect();
    for (_, value) in &all {
        let request = once("t", 0, value, None);
        put(cluster.at(only).channel(), request).await.unwrap();
    }
    cluster.at_mut(only).crash(false).await;
    let copy = cluster.at(only).disk.fork(7);
    cluster.at_mut(only).start().await.unwrap();
    let other = cluster.up().find(|entry| entry.id != only).unwrap().id;
    until("its second start is registered", async || {
        let known = cluster.at(other).cluster_view().await?;
        let mut brokers = known.brokers.iter();
        brokers
            .any(|entry| entry.broker_id == only && entry.starts == 2)
            .then_some(())
    })
    .await;
    cluster.at_mut(only).crash(false).await;
    cluster.at_mut(only).disk = copy;
    cluster.at_mut(only).start().await.unwrap();
    assert_eq!(cluster.read("t", 0).await, all);
    let rejected = put(cluster.at(only).channel(), once("t", 0, "more", None)).await;
    let reason = rejected.unwrap_err().reason;
    assert_eq!(reason, Some(Reason::StoragePoisoned));
}

/// A machine was cloned while its broker was running, and now the original and the clone both run.
#[apply(scenario!)]
async fn a_broker_does_not_start_while_another_runs_from_a_copy_of_its_directory() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 3).await;
    cluster.in_sync("t", 3).await;
    let leader = cluster.preferred_leader("t", 0).await;
    let original = cluster.at(leader);
    let disk = original.disk.fork(7);
    disk.kill();
    let mut copy = Member::new(leader, &rack(leader), &free_peer(), &cluster.seeds);
    copy.disk = disk.clone();
    let rejected = copy.start().await;
    let error = rejected.expect_err("it is refused").to_string();
    assert!(error.contains("is already running"), "{error}");
    let request = once("t", 0, &value(0), None);
    put(cluster.at(leader).channel(), request).await.unwrap();
    assert_eq!(cluster.preferred_leader("t", 0).await, leader);
    // Once the original stops, the copy replaces it and must catch up.
    cluster.at_mut(leader).crash(false).await;
    disk.kill();
    cluster.at_mut(leader).disk = disk;
    cluster.at_mut(leader).start().await.unwrap();
    cluster.in_sync("t", 3).await;
    assert_eq!(cluster.read("t", 0).await, [(0, value(0))]);
}

async fn put_some(cluster: &Cluster, range: std::ops::Range<usize>) {
    let leader = cluster.preferred_leader("t", 0).await;
    for n in range {
        let request = once("t", 0, &value(n), None);
        put(cluster.at(leader).channel(), request).await.unwrap();
    }
}

/// Two of three brokers form a majority without the newest records: one was offline, and the other
/// was restored from an older copy.
#[apply(scenario!)]
async fn vote_from_a_restored_directory_does_not_lose_acknowledged_records() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 3).await;
    put_some(&cluster, 0..10).await;
    cluster.in_sync("t", 3).await;
    for id in 1..=3 {
        cluster.at_mut(id).stop().await;
    }
    let copy = cluster.at(1).disk.fork(7);
    cluster.start_all().await;
    cluster.in_sync("t", 3).await;
    until("each start is registered", async || {
        let known = cluster.at(2).cluster_view().await?;
        known
            .brokers
            .iter()
            .all(|entry| entry.starts == 2)
            .then_some(())
    })
    .await;
    cluster.at_mut(2).crash(false).await;
    put_some(&cluster, 10..20).await;
    cluster.at_mut(1).crash(false).await;
    cluster.at_mut(3).crash(false).await;
    cluster.at_mut(1).disk = copy;
    // Allow the two brokers several seconds to hold an election.
    let two = cluster.members.values_mut().filter(|entry| entry.id < 3);
    for started in futures::future::join_all(two.map(Member::start)).await {
        started.unwrap();
    }
    cluster.start_all().await;
    let all: Vec<(i64, String)> = (0..20).map(|n| (n as i64, value(n))).collect();
    assert_eq!(cluster.read("t", 0).await, all);
    await_repaired(cluster.at(1)).await;
    cluster.in_sync("t", 3).await;
}

/// The restored directory has the latest boot number, so only its journal reveals that it is out of
/// date.
#[apply(scenario!)]
async fn vote_from_a_restored_live_snapshot_does_not_lose_acknowledged_records() {
    let mut cluster = Cluster::start(5).await;
    cluster.topic("t", 1, 3).await;
    put_some(&cluster, 0..10).await;
    cluster.in_sync("t", 3).await;
    let leader = cluster.preferred_leader("t", 0).await;
    let mut followers = cluster.leader("t", 0).await.in_sync;
    followers.retain(|id| *id != leader);
    let (restored, away) = (followers[0], followers[1]);
    let copy = cluster.at(restored).disk.fork(7);
    cluster.at_mut(away).crash(false).await;
    put_some(&cluster, 10..20).await;
    // Let heartbeats reach the two remaining brokers.
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.at_mut(leader).crash(false).await;
    cluster.at_mut(restored).crash(false).await;
    cluster.at_mut(restored).disk = copy;
    let two = cluster
        .members
        .values_mut()
        .filter(|entry| followers.contains(&entry.id));
    for started in futures::future::join_all(two.map(Member::start)).await {
        started.unwrap();
    }
    // Allow time for an election.
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.start_all().await;
    let all: Vec<(i64, String)> = (0..20).map(|n| (n as i64, value(n))).collect();
    assert_eq!(cluster.read("t", 0).await, all);
    cluster.in_sync("t", 3).await;
}

#[apply(scenario!)]
async fn a_move_waits_for_damage_on_all_replicas_until_it_is_trimmed() {
    use timberline_client::v1::TrimPartition;
    use timberline_client::{Client, ClientOptions};

    let mut cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 1, 3).await;
    put_some(&cluster, 0..RECORDS).await;
    for member in cluster.members.values_mut() {
        let file = segments(&member.disk, &topic, 0).pop().unwrap();
        let find = || {
            member
                .disk
                .raw(&file)
                .unwrap()
                .windows(4)
                .position(|bytes| bytes == b"10-x")
        };
        let at = until("the record", async || find()).await;
        member.stop().await;
        member
            .disk
            .overwrite_outside(&file, at as u64, b"?")
            .unwrap();
    }
    cluster.start_all().await;
    cluster.join(4).await;
    let options = ClientOptions::default().bootstrap(cluster.addresses());
    let admin = Client::connect(options).await.unwrap().admin();
    let moving = admin
        .move_partition("t", 0, &[4, 2, 3], false)
        .await
        .unwrap()
        .unwrap();
    until("the reason", async || {
        let message = admin.operation(&moving.operation_id).await.ok()?.message;
        message.contains("damaged").then_some(())
    })
    .await;
    let damaged = [TrimPartition {
        partition: 0,
        before_offset: Some(11),
    }];
    admin.trim("t", &damaged, false).await.unwrap();
    let read = until("the records on the new broker", async || {
        let request = FetchOnceRequest {
            topic: Some(by_name("t")),
            offset: 11,
            ..Default::default()
        };
        (cluster.leader("t", 0).await.leader_id == Some(4)).then_some(())?;
        cluster.at(4).consumer().fetch_once(request).await.ok()
    });
    let read = read.await.into_inner().records.into_iter();
    assert_eq!(
        Vec::from_iter(read.map(|record| record.value.unwrap())),
        Vec::from_iter((11..RECORDS).map(value))
    );
}

/// No entries of its peers fit between the frames that surround the damage.
#[apply(scenario!)]
async fn damage_among_entries_that_were_never_committed_is_repaired() {
    let mut cluster = Cluster::start(3).await;
    let topic = cluster.topic("t", 1, 3).await;
    let hit = cluster.preferred_leader("t", 0).await;
    let mut written = write(&cluster, "t", 0..1).await;
    cluster.in_sync("t", 3).await;
    for other in [hit % 3 + 1, (hit + 1) % 3 + 1] {
        cluster.at_mut(other).crash(false).await;
    }
    for n in 0..RECORDS {
        tokio::spawn(put(
            cluster.at(hit).channel(),
            once("t", 0, &value(n), None),
        ));
    }
    tokio::time::sleep(Duration::from_millis(200)).await;
    cluster.at_mut(hit).crash(false).await;
    let disk = &cluster.at(hit).disk;
    let file = segments(disk, &topic, 0).pop().unwrap();
    assert!(disk.raw(&file).unwrap()[16_384..20_480].contains(&b'x'));
    disk.overwrite_outside(&file, 8192, &[0; 4096]).unwrap();
    disk.delete_outside(Path::new("/data/journal")).unwrap();

    cluster.start_all_but(hit).await;
    written.extend(write(&cluster, "t", 1..RECORDS).await);
    cluster.start_all().await;
    await_repaired(cluster.at(hit)).await;
    cluster.in_sync("t", 3).await;
    transfer(&cluster, "t", hit).await;
    assert_eq!(read(&cluster, "t").await, written);
}
