//! Consumer groups with a damaged or inconsistent coordinator log.

use std::path::Path;
use std::sync::Arc;

use timberline_proto::v1::group_service_client::GroupServiceClient;
use timberline_proto::v1::*;
use timberline_record::{Batch, Limits};
use timberline_storage::disk::{FaultDisk, RealDisk};
use timberline_storage::{Error, RaftLog, Store, StoreOptions};
use tonic::transport::Channel;

use super::disk::on;
use super::support::{TestBroker, batch, by_name};

async fn commit(groups: &mut GroupServiceClient<Channel>, group: &str, offset: i64) {
    let request = CommitRequest {
        group_id: group.to_owned(),
        items: vec![CommitItem {
            topic: Some(by_name("t")),
            offset,
            anywhere: true,
            ..CommitItem::default()
        }],
        ..CommitRequest::default()
    };
    let response = groups.commit(request).await.unwrap().into_inner();
    assert_eq!(response.results[0].error, None);
}

async fn committed(groups: &mut GroupServiceClient<Channel>, group: &str) -> Option<i64> {
    let request = FetchOffsetsRequest {
        settled: false,
        group_id: group.to_owned(),
        ..FetchOffsetsRequest::default()
    };
    let response = groups.fetch_offsets(request).await.unwrap().into_inner();
    response.offsets[0].offset
}

/// Whether a log has records of this group.
fn contains_group(log: &Arc<RaftLog>, group: &str) -> bool {
    let mut cursor = log.records().cursor(log.segments().log_start());
    while cursor.offset() < log.records().high_watermark() {
        for batch in log.records().read_blocking(&mut cursor, 1 << 20).unwrap() {
            let batch = Batch::parse(batch).unwrap();
            for record in batch.records(&Limits::stored()).unwrap() {
                let value = record.unwrap().value.unwrap_or_default();
                if value
                    .windows(group.len())
                    .any(|part| part == group.as_bytes())
                {
                    return true;
                }
            }
        }
    }
    false
}

/// Appends a record to a group's log, as its coordinator would.
fn write(dir: &Path, group: &str, record: &str) {
    let options = StoreOptions {
        journal_bytes: 4 << 20,
        ..StoreOptions::default()
    };
    let opened = loop {
        match Store::open(Arc::new(RealDisk::new()), dir, options.clone()) {
            Err(Error::Locked { .. }) => std::thread::sleep(std::time::Duration::from_millis(10)),
            opened => break opened.unwrap(),
        }
    };
    let store = opened.store;
    let log = opened
        .logs
        .into_iter()
        .find(|log| contains_group(log, group));
    let log = log.expect("the group's log");
    let batch = Batch::parse(batch(&[record], None)).unwrap();
    log.append_batch(log.last_term(), &batch, 0).unwrap();
    loop {
        let work = store.begin_group_commit(false);
        if work.is_empty() {
            break;
        }
        for direct in work.direct {
            store.run_direct(&direct).unwrap();
            store.finish_direct(direct);
        }
        if let Some(group_commit) = work.group_commit {
            store.run_group_commit(&group_commit).unwrap();
            store.finish_group_commit(group_commit);
        }
    }
    drop(log);
    store.close().unwrap();
}

#[tokio::test]
async fn an_unreadable_record_disables_its_group_until_repair() {
    let mut broker = TestBroker::start().await;
    broker.topic("t", 1, &[]).await;
    let mut groups = GroupServiceClient::new(broker.channel.clone());
    for n in 0..40 {
        commit(&mut groups, &format!("other-{n}"), n).await;
    }
    commit(&mut groups, "damaged", 7).await;
    // A record of an unknown version.
    let record = "\x02\x05\x07damaged and so on";
    broker
        .restart_after(|dir| write(dir, "damaged", record))
        .await;

    let damaged = async |broker: &TestBroker| {
        let info = broker.admin().cluster_info(ClusterInfoRequest {}).await;
        let info = info.unwrap().into_inner();
        assert!(info.brokers[0].unreadable_group_partitions.is_empty());
        info.brokers[0].damaged_groups.clone()
    };
    let mut groups = GroupServiceClient::new(broker.channel.clone());
    let list = ListGroupsRequest::default();
    let listed = groups.list_groups(list.clone()).await.unwrap().into_inner();
    assert_eq!((listed.groups.len(), listed.errors.len()), (41, 0));
    assert_eq!(listed.groups[0].state(), GroupState::Damaged);
    for n in 0..40 {
        let found = committed(&mut groups, &format!("other-{n}")).await;
        assert_eq!(found, Some(n));
    }
    assert_eq!(damaged(&broker).await, ["damaged"]);
    let (_, metrics) = broker.http("/metrics").await;
    assert!(metrics.contains("\ntimberline_groups_damaged 1\n"));
    // For `tests/operations/deploy/faults.py`.
    if let Some(path) = std::env::var_os("RECORD_METRICS") {
        let lines = metrics
            .lines()
            .filter(|line| line.contains("timberline_group") && !line.starts_with("# HELP"));
        std::fs::write(
            path,
            String::from_iter(lines.map(|line| format!("{line}\n"))),
        )
        .unwrap();
    }
    assert!(metrics.contains("\ntimberline_group_log_inconsistencies_total 1\n"));

    for (validate_only, unread_records) in [(true, 1), (false, 1), (true, 0)] {
        let request = RepairGroupRequest {
            group_id: "damaged".to_owned(),
            validate_only,
        };
        let repair = groups.repair_group(request).await.unwrap().into_inner();
        assert_eq!((repair.unread_records, repair.offsets), (unread_records, 1));
    }
    assert_eq!(committed(&mut groups, "damaged").await, Some(7));
    // The log is now consistent.
    broker.restart().await;
    let mut groups = GroupServiceClient::new(broker.channel.clone());
    assert_eq!(
        groups
            .list_groups(list)
            .await
            .unwrap()
            .into_inner()
            .groups
            .len(),
        41
    );
    assert!(damaged(&broker).await.is_empty());
    assert_eq!(committed(&mut groups, "damaged").await, Some(7));
}

/// No replica has the lost records, but the remaining ones let the coordinator start.
#[tokio::test]
async fn coordinators_of_a_standalone_broker_start_despite_disk_damage() {
    let disk = FaultDisk::new(5);
    let mut broker = on(&disk).await;
    let topic = broker.topic("t", 1, &[]).await;
    let mut groups = GroupServiceClient::new(broker.channel.clone());
    for n in 0..200 {
        commit(&mut groups, &format!("a-group-with-a-long-name-{n}"), n).await;
    }
    // Restart twice so that the journal no longer has a copy of the records.
    let whole = disk.fork(6);
    whole.kill();
    broker.restart_on(Arc::new(whole.clone())).await;
    let left = whole.fork(7);
    left.kill();
    let hex: String = topic.iter().map(|byte| format!("{byte:02x}")).collect();
    let is_other = |path: &str| path.contains(&hex) || path.contains(&"0".repeat(32));
    let mut harmed = 0;
    for (path, len) in left.files() {
        let name = path.to_str().unwrap();
        if name.starts_with("/data/logs/") && !is_other(name) && len > 8_200 {
            left.overwrite_outside(&path, 8_192, &[7; 100]).unwrap();
            harmed += 1;
        }
    }
    assert!(harmed > 0);
    broker.restart_on(Arc::new(left)).await;
    let mut groups = GroupServiceClient::new(broker.channel.clone());
    let listed = groups.list_groups(ListGroupsRequest::default()).await;
    let listed = listed.unwrap().into_inner();
    assert_eq!(listed.errors, []);
    assert!(listed.groups.len() > 100, "{}", listed.groups.len());
    commit(&mut groups, "new", 1).await;
}
