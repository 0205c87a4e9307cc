//! Whatever the writers produce for a very large log, the readers accept.

use super::*;
use crate::disk::{DiskFile, OpenMode, RealDisk};
use crate::format::footer::Footer;
use crate::format::index::SparseIndex;
use crate::format::membership::Membership;
use crate::format::position::LogPosition;
use crate::format::table::{Table, TableReplica};
use crate::{EntryPosition, FIRST_FRAME, SegmentManifest, SnapshotManifest};

fn file_with(pos: u64, bytes: &[u8]) -> Arc<dyn DiskFile> {
    let dir = tempfile::tempdir().unwrap();
    let file = RealDisk::new()
        .open(&dir.path().join("file"), OpenMode::CreateNew)
        .unwrap();
    file.write_at(pos, &[bytes]).unwrap();
    file
}

/// The quickest way to make a footer or a table large.
fn membership_of(bytes: usize) -> Membership {
    Membership {
        index: 1,
        payload: vec![0; bytes].into(),
    }
}

#[test]
fn a_footer_above_64_mib_is_read() {
    let footer = Footer {
        first: LogPosition::default(),
        last: LogPosition {
            pos: FIRST_FRAME,
            ..Default::default()
        },
        producers: Default::default(),
        index: SparseIndex::new(),
        membership: membership_of(64 << 20),
        kind: Default::default(),
    };
    let file = file_with(FIRST_FRAME, &footer.encode());
    assert!(
        Footer::extent(&*file, FIRST_FRAME, "test")
            .unwrap()
            .is_some()
    );
    assert!(Footer::read(&*file, "test").unwrap() == Some(footer));
}

#[test]
#[ignore = "slow"]
fn a_checkpoint_table_above_1_gib_is_read() {
    let disk = FaultDisk::new(1);
    let store = open(&disk).store;
    let _log = store.create_replica(spec(1), LogConfig::default()).unwrap();
    run_pending_work(&store);
    store.checkpoint_now(false).unwrap();
    let files = disk.files().into_iter();
    let mut table = files
        .filter_map(|(path, _)| {
            Table::read(&*disk.open(&path, OpenMode::ReadOnly).ok()?, true).ok()?
        })
        .find(|table| !table.replicas.is_empty())
        .unwrap();
    let row = TableReplica {
        membership: membership_of(64 << 10),
        ..table.replicas[0].clone()
    };
    table.replicas = vec![row; 16 << 10];
    let file = file_with(0, &table.encode());
    assert!(file.len().unwrap() > 1 << 30);
    assert!(Table::read(&*file, false).unwrap() == Some(table));
}

#[test]
fn a_snapshot_may_have_many_segments_and_large_footers() {
    let position = |index| EntryPosition {
        index,
        term: 1,
        ..Default::default()
    };
    let segments = (0..100_000).map(|index| SegmentManifest {
        first: position(index),
        last: position(index + 1),
        frames_end: 1 << 20,
        footer_len: 100 << 20,
        footer_crc: 0,
        kind: Default::default(),
    });
    let manifest = SnapshotManifest {
        topic: TOPIC,
        partition: 0,
        log_start: 0,
        membership_index: 1,
        membership: Bytes::from_static(b"members"),
        segments: segments.collect(),
        compaction: Default::default(),
        tier: Default::default(),
    };
    manifest.check().unwrap();
}
