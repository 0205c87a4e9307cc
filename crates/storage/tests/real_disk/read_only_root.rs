//! Tests a data directory whose ancestors cannot be synced, as on an appliance's squashfs root.

use std::path::Path;
use std::sync::Arc;

use timberline_storage::disk::{Disk, RealDisk};
use timberline_storage::{JOURNAL_BYTES_MIN, Store, StoreOptions};

#[test]
fn ancestors_without_sync_support_are_skipped() {
    let dir = tempfile::tempdir().unwrap();
    // Reach the directory through procfs, which rejects syncs in the same way as squashfs.
    let below = Path::new("/proc/self/root").join(dir.path().strip_prefix("/").unwrap());
    let disk = Arc::new(RealDisk::new());
    let rejected = disk.sync_dir(Path::new("/proc/self")).unwrap_err();
    assert_eq!(rejected.kind(), std::io::ErrorKind::InvalidInput);
    let options = StoreOptions {
        journal_bytes: JOURNAL_BYTES_MIN,
        ..StoreOptions::default()
    };
    assert!(Store::open(disk, &below, options).unwrap().report.created);
}
