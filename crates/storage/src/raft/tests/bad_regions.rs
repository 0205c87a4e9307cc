//! The number of disk requests that it takes to find the end of an unreadable region.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use super::snapshots::seal_all;
use super::{batch, open, run_pending_work, spec};
use crate::disk::{FaultDisk, SECTOR};
use crate::repair::check_file;
use crate::{Error, LogConfig, RaftLog, Store};

/// A log with one sealed segment, of which nothing is cached.
struct Sealed {
    disk: FaultDisk,
    log: Arc<RaftLog>,
    path: PathBuf,
    _store: Store,
}

impl Sealed {
    fn new(records: usize, record_bytes: usize) -> Sealed {
        let disk = FaultDisk::new(1);
        let store = open(&disk).store;
        let log = store.create_replica(spec(1), LogConfig::default()).unwrap();
        for n in 0..records {
            let value = format!("record-{n}-{}", "x".repeat(record_bytes));
            log.append_batch(1, &batch(&[&value], 1, None), 1).unwrap();
            run_pending_work(&store);
        }
        log.commit_to(log.last_index());
        log.close_active(log.last_index()).unwrap();
        seal_all(&store);
        store.checkpoint_now(false).unwrap();
        disk.evict_clean();
        let path = log.segments.read()[0].path.clone();
        Sealed {
            disk,
            log,
            path,
            _store: store,
        }
    }

    /// Makes the records unreadable, from the first one's header to the last one's value.
    fn fail(&self, records: Range<i64>) {
        let bytes = self.disk.raw_device(&self.path).unwrap();
        let position = |n: i64| {
            let name = format!("record-{n}-");
            let mut texts = bytes.windows(name.len());
            texts.position(|text| text == name.as_bytes()).unwrap()
        };
        let header = position(records.start) - 128;
        for sector in header / SECTOR..=position(records.end - 1) / SECTOR {
            self.disk.bad_sector(&self.path, sector as u64).unwrap();
        }
        self.disk.evict_clean();
    }

    fn is_served(&self, offset: i64) -> bool {
        let records = self.log.records();
        match records.read_blocking(&mut records.cursor(offset), 1) {
            Ok(batches) => !batches.is_empty(),
            Err(Error::Damaged { .. }) => false,
            Err(error) => panic!("{error}"),
        }
    }

    fn check(&self) -> usize {
        let file = self.log.segments().file_ids()[0];
        check_file(&self.log, file, |_| {}).unwrap().len()
    }
}

#[test]
fn a_large_region_takes_few_failed_reads_and_hides_no_record_after_it() {
    // The largest region has 3,900 sectors, and the last one ends the segment.
    for end in [21, 22, 23, 24, 37, 101, 499, 520] {
        let sealed = Sealed::new(520, 4000);
        sealed.fail(20..end);
        assert!(!sealed.is_served(20));
        let by_reader = sealed.disk.stats().read_errors;
        assert!(by_reader < 200, "{by_reader} up to {end}");
        assert!(sealed.is_served(18) && !sealed.is_served(end - 1));
        assert!((end..520).all(|offset| sealed.is_served(offset)), "{end}");

        let before = sealed.disk.stats().read_errors;
        assert_eq!(sealed.check(), 1);
        let by_check = sealed.disk.stats().read_errors - before;
        assert!(by_check < 200, "{by_check} up to {end}");
        assert!((end..520).all(|offset| sealed.is_served(offset)), "{end}");
    }
}

#[test]
fn a_record_between_small_regions_is_served() {
    let sealed = Sealed::new(20, 4000);
    sealed.fail(5..7);
    sealed.fail(10..12);
    assert!(!sealed.is_served(5) && sealed.is_served(7) && !sealed.is_served(10));
    assert_eq!(sealed.check(), 2);
    assert!(sealed.is_served(7));
}

#[test]
fn the_search_through_a_large_record_reads_each_sector_once() {
    const RECORD_BYTES: usize = 60_000;
    let sealed = Sealed::new(5, RECORD_BYTES);
    sealed.fail(2..3);
    let before = sealed.disk.stats().device_reads;
    assert_eq!(sealed.check(), 1);
    let reads = (sealed.disk.stats().device_reads - before) as usize;
    assert!((1..2 * RECORD_BYTES / SECTOR).contains(&reads), "{reads}");
}
