//! Disk failures: full disks, failed syncs, power loss and damage.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use timberline_broker::config::{ByteSize, Span};
use timberline_proto::v1::*;
use timberline_storage::disk::FaultDisk;

use crate::e2e::support::*;

pub(crate) async fn on(disk: &FaultDisk) -> TestBroker {
    TestBroker::on(
        Arc::new(disk.clone()),
        PathBuf::from("/data"),
        None,
        |config| {
            config.storage.journal_bytes = ByteSize(4 << 20);
            config.log.housekeeping_interval = Span(200);
        },
    )
    .await
}

#[tokio::test]
async fn a_full_disk_rejects_writes_serves_reads_and_recovers() {
    let disk = FaultDisk::new(1);
    let mut broker = on(&disk).await;
    let topic = broker.topic("t", 1, &[]).await;
    let mut producing = broker.produce().await;
    let value = "x".repeat(100_000);
    producing.put(&topic, batch(&[&value], None)).await.ack();
    let used: u64 = disk.files().iter().map(|(_, len)| len).sum();
    disk.set_capacity(Some(used + (1 << 20)));
    let (mut taken, mut full) = (1, None);
    for _ in 0..400 {
        match producing.put(&topic, batch(&[&value], None)).await {
            ProduceOutcome::Ack(_) => taken += 1,
            ProduceOutcome::Failure(_, error) => {
                full = Some(error);
                break;
            }
        }
    }
    let error = full.expect("the disk fills");
    assert_eq!(error.reason, "STORAGE_FULL");
    assert!(error.retry_after_ms.is_some());
    let mut fetching = broker.fetch().await;
    fetching.grant(1 << 30).await;
    fetching.assign(&topic, 0, 0, 1).await;
    assert_eq!(fetching.values(taken).await.len(), taken);
    let (status, text) = broker.http("/readyz").await;
    assert_eq!(status, 200);
    assert!(text.contains("the disk is full"), "{text}");

    let still_full = disk.fork(3);
    disk.set_capacity(None);
    producing.put(&topic, batch(&[&value], None)).await.ack();
    assert_eq!(fetching.values(1).await.len(), 1);

    // Operators often restart a broker that rejects writes.
    drop((producing, fetching));
    still_full.kill();
    broker.restart_on(Arc::new(still_full)).await;
    let mut fetching = broker.fetch().await;
    fetching.grant(1 << 30).await;
    fetching.assign(&topic, 0, 0, 1).await;
    assert_eq!(fetching.values(taken).await.len(), taken);
    // Make enough changes that the metadata log needs the reserved space.
    for n in 0..600 {
        let request = AlterConfigRequest {
            topic: Some(by_name("t")),
            changes: vec![ConfigChange {
                key: "retention.ms".to_owned(),
                value: Some((86_400_000 + n).to_string()),
            }],
            ..Default::default()
        };
        broker.admin().alter_config(request).await.unwrap();
    }
    let request = DeleteTopicRequest {
        topic: Some(by_name("t")),
        ..Default::default()
    };
    broker.admin().delete_topic(request).await.unwrap();
}

#[tokio::test]
async fn a_failed_sync_stops_writes_but_not_reads() {
    let disk = FaultDisk::new(2);
    let mut broker = on(&disk).await;
    let topic = broker.topic("t", 1, &[]).await;
    let mut producing = broker.produce().await;
    producing.put(&topic, batch(&["kept"], None)).await.ack();
    disk.fail_next_sync("");
    let error = producing.put(&topic, batch(&["lost"], None)).await.error();
    assert_eq!(error.reason, "STORAGE_POISONED");
    let error = producing.put(&topic, batch(&["also"], None)).await.error();
    assert_eq!(error.reason, "STORAGE_POISONED");
    let (status, message) = broker.http("/readyz").await;
    assert_eq!(status, 503, "{message}");
    assert_eq!(broker.http("/livez").await.0, 200);
    let info = broker
        .admin()
        .cluster_info(ClusterInfoRequest {})
        .await
        .unwrap()
        .into_inner();
    assert!(!info.brokers[0].writable);
    let request = CreateTopicRequest {
        name: "u".to_owned(),
        partitions: 1,
        ..Default::default()
    };
    let status = broker.admin().create_topic(request).await.unwrap_err();
    assert_eq!(reason(&status), "STORAGE_POISONED");
    let mut fetching = broker.fetch().await;
    fetching.grant(1 << 20).await;
    fetching.assign(&topic, 0, 0, 1).await;
    assert_eq!(fetching.values(1).await, ["kept"]);
    // Unacknowledged records were never readable.
    assert!(fetching.receives_no_data().await);
    drop((producing, fetching));
    let survivor = disk.fork(3);
    survivor.kill();
    broker.restart_on(Arc::new(survivor)).await;
    broker
        .produce()
        .await
        .put(&topic, batch(&["again"], None))
        .await
        .ack();
    let mut fetching = broker.fetch().await;
    fetching.grant(1 << 20).await;
    fetching.assign(&topic, 0, 0, 1).await;
    let values = fetching.values(2).await;
    assert_eq!(values[0], "kept");
}

#[tokio::test]
async fn acknowledged_records_survive_power_loss() {
    for seed in 0..6 {
        let disk = FaultDisk::new(seed);
        let mut broker = on(&disk).await;
        let topic = broker.topic("t", 1, &[]).await;
        let mut producing = broker.produce().await;
        let values: Vec<String> = (0..40)
            .map(|n| format!("{n}-{}", "x".repeat(n * 997)))
            .collect();
        for (at, value) in values.iter().enumerate() {
            producing
                .send(&topic, 0, batch(&[value], Some((9, 0, at as i32))))
                .await;
        }
        let acknowledged = 20 + seed as usize;
        for _ in 0..acknowledged {
            producing.next_response().await.ack();
        }
        // Simulate a power loss during appends and syncs.
        let left = disk.fork(seed + 100);
        left.power_loss();
        drop(producing);
        broker.restart_on(Arc::new(left)).await;
        let end = broker.offsets("t").await.1 as usize;
        assert!(end >= acknowledged, "{end} of {acknowledged} left");
        let mut fetching = broker.fetch().await;
        fetching.grant(1 << 30).await;
        fetching.assign(&topic, 0, 0, 1).await;
        assert_eq!(fetching.values(end).await, values[..end]);
        // The producer resumes at the log end, and resent records are deduplicated.
        let mut producing = broker.produce().await;
        for (at, value) in values.iter().enumerate().skip(end.saturating_sub(3)) {
            let ack = producing
                .put(&topic, batch(&[value], Some((9, 0, at as i32))))
                .await
                .ack();
            assert_eq!((ack.base_offset, ack.duplicate), (at as i64, at < end));
        }
        assert_eq!(fetching.values(values.len() - end).await, values[end..]);
    }
}

#[tokio::test]
async fn retention_by_size_deletes_old_segments() {
    let disk = FaultDisk::new(4);
    let broker = on(&disk).await;
    let topic = broker
        .topic(
            "t",
            1,
            &[("segment.bytes", "1048576"), ("retention.bytes", "2097152")],
        )
        .await;
    let mut producing = broker.produce().await;
    let value = "x".repeat(100_000);
    for _ in 0..60 {
        producing.put(&topic, batch(&[&value], None)).await.ack();
    }
    let mut start = 0;
    for _ in 0..200 {
        start = broker.offsets("t").await.0;
        if start > 0 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(start > 0, "nothing was deleted");
    let request = FetchOnceRequest {
        topic: Some(by_name("t")),
        offset: start,
        ..Default::default()
    };
    let got = broker
        .consumer()
        .fetch_once(request)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(got.records[0].offset, start);
}

#[tokio::test]
async fn a_standalone_broker_loses_only_damaged_records() {
    let values: Vec<String> = (0..40)
        .map(|n| format!("{n}-{}", "x".repeat(700)))
        .collect();
    for harm in 0..4 {
        let disk = FaultDisk::new(harm);
        let mut broker = on(&disk).await;
        let (hit, other) = (
            broker.topic("hit", 1, &[]).await,
            broker.topic("other", 1, &[]).await,
        );
        let mut producing = broker.produce().await;
        for topic in [&hit, &other] {
            for value in &values {
                producing.put(topic, batch(&[value], None)).await.ack();
            }
        }
        drop(producing);
        // Restart again so that the journal no longer has a copy of the records.
        let whole = disk.fork(harm + 100);
        whole.kill();
        broker.restart_on(Arc::new(whole.clone())).await;
        let left = whole.fork(harm + 200);
        left.kill();
        let hex: String = hit.iter().map(|byte| format!("{byte:02x}")).collect();
        let files = left.files().into_iter();
        let mut files = files.filter(|(path, _)| path.starts_with(format!("/data/logs/{hex}")));
        let (file, _) = files.next().unwrap();
        match harm {
            0 => left.overwrite_outside(&file, 9000, b"y").unwrap(),
            1 => left.overwrite_outside(&file, 8192, &[0; 4096]).unwrap(),
            2 => left.truncate_outside(&file, 10_000).unwrap(),
            _ => left.delete_outside(&file).unwrap(),
        }
        broker.restart_on(Arc::new(left)).await;
        let mut fetching = broker.fetch().await;
        fetching.grant(1 << 30).await;
        fetching.assign(&other, 0, 0, 1).await;
        assert_eq!(fetching.values(40).await, values);
        // New records are appended after the original log end.
        let mut producing = broker.produce().await;
        let ack = producing.put(&hit, batch(&["new"], None)).await.ack();
        assert_eq!(ack.base_offset, 40);
        let (mut offset, mut read) = (0, 0);
        while offset < 41 {
            let request = FetchOnceRequest {
                topic: Some(by_name("hit")),
                offset,
                ..Default::default()
            };
            offset = match broker.consumer().fetch_once(request).await {
                Ok(got) => {
                    let got = got.into_inner();
                    for record in got.records {
                        let at = record.offset as usize;
                        let written = values.get(at).map_or("new", String::as_str);
                        assert_eq!(record.value.unwrap(), written);
                        read += 1;
                    }
                    got.next_offset
                }
                Err(status) => {
                    assert_eq!(reason(&status), "DATA_DAMAGED");
                    let error = timberline_proto::error::ApiError::from_status(&status);
                    error.metadata["damaged_to"].parse().unwrap()
                }
            };
        }
        // A disk page holds six or seven records.
        let minimum = [40, 33, 11, 1][harm as usize];
        assert!(read >= minimum && read < 41, "{read} after harm {harm}");
        let mut admin = broker.admin();
        let response = admin.cluster_info(ClusterInfoRequest::default()).await;
        let response = response.unwrap().into_inner();
        assert_eq!(response.brokers[0].damaged_partitions, Some(1));
    }
}

/// Copies a stopped broker's disk, omitting files that match the predicate.
fn without(disk: &FaultDisk, is_omitted: impl Fn(&str) -> bool) -> FaultDisk {
    let left = disk.fork(77);
    left.kill();
    for (path, _) in left.files() {
        if is_omitted(path.to_str().unwrap()) {
            left.delete_outside(&path).unwrap();
        }
    }
    left
}

async fn first_values(broker: &TestBroker, name: &str) -> Vec<Vec<u8>> {
    let request = FetchOnceRequest {
        topic: Some(by_name(name)),
        ..Default::default()
    };
    let got = broker.consumer().fetch_once(request).await.unwrap();
    let records = got.into_inner().records.into_iter();
    records
        .map(|record| record.value.unwrap().to_vec())
        .collect()
}

#[tokio::test]
async fn a_standalone_broker_without_metadata_serves_its_stored_records() {
    let is_metadata = |path: &str| path.contains("/logs/00000000000000000000000000000000/");
    // The journal alone could restore all metadata.
    let holds_metadata = |path: &str| path.contains("/table.") || path.ends_with("/journal");
    let lost: [&(dyn Fn(&str) -> bool + Sync); 2] = [&is_metadata, &|path| {
        is_metadata(path) || holds_metadata(path)
    }];
    for is_omitted in lost {
        let disk = FaultDisk::new(9);
        let mut broker = on(&disk).await;
        let first = broker.topic("first", 2, &[]).await;
        let second = broker.topic("second", 1, &[]).await;
        let mut producing = broker.produce().await;
        for topic in [&first, &second] {
            producing.put(topic, batch(&["a", "b"], None)).await.ack();
        }
        drop(producing);
        broker.broker().shutdown().await.unwrap();
        broker
            .restart_on(Arc::new(without(&disk, is_omitted)))
            .await;
        for id in [&first, &second] {
            let hex: String = id.iter().map(|byte| format!("{byte:02x}")).collect();
            let name = format!("recovered-{hex}");
            assert_eq!(first_values(&broker, &name).await, [b"a", b"b"], "{name}");
            let mut producing = broker.produce().await;
            let ack = producing.put(id, batch(&["c"], None)).await.ack();
            assert_eq!(ack.base_offset, 2);
        }
        // The name is available, and the new topic reuses no number found on disk.
        let again = broker.topic("first", 3, &[]).await;
        let mut producing = broker.produce().await;
        producing.put(&again, batch(&["new"], None)).await.ack();
        drop(producing);
        broker.restart_on(Arc::new(without(&disk, |_| false))).await;
    }
}

#[tokio::test]
async fn a_standalone_broker_recovers_its_directory_identity() {
    let disk = FaultDisk::new(10);
    let mut broker = on(&disk).await;
    let topic = broker.topic("t", 1, &[]).await;
    let mut producing = broker.produce().await;
    producing.put(&topic, batch(&["a"], None)).await.ack();
    drop(producing);
    broker.broker().shutdown().await.unwrap();
    let left = without(&disk, |path| {
        path.contains("/table.") || path.ends_with("/identity")
    });
    broker.restart_on(Arc::new(left)).await;
    assert_eq!(first_values(&broker, "t").await, [b"a"]);
    let mut producing = broker.produce().await;
    let ack = producing.put(&topic, batch(&["b"], None)).await.ack();
    assert_eq!(ack.base_offset, 1);
}
