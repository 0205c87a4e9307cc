//! A store with missing files opens with the remaining data and reports which logs may have lost
//! their tails.

use std::path::PathBuf;

use crate::regressions::Bench;
use crate::sim::DIR;

/// Test cases: the files to delete, and whether the end of each log is still known after a clean
/// and after an unclean shutdown.
const LOST: &[(&[&str], bool, bool)] = &[
    (&["table.0"], true, true),
    (&["table.1"], true, true),
    (&["identity"], true, true),
    (&["journal"], true, false),
    (&["identity", "journal"], true, false),
    (&["table.0", "table.1"], false, false),
    (&["table.0", "table.1", "journal"], false, false),
];

fn path(name: &str) -> PathBuf {
    PathBuf::from(format!("{DIR}/{name}"))
}

/// A store with several segments, some sealed, and entries after its last checkpoint.
fn bench(alone: bool, clean: bool) -> (Bench, (u64, u64, i64)) {
    let mut bench = Bench::new(11);
    bench.options.alone = alone;
    bench.append_data(1, 20);
    bench.run_pending_work();
    bench.log().commit_to(15);
    bench.seal_all();
    bench.checkpoint();
    bench.checkpoint();
    bench.append_data(2, 10);
    bench.run_pending_work();
    // Leave journal records for truncated segments.
    bench.log().truncate_after(22).expect("not committed");
    bench.append_data(3, 10);
    bench.run_pending_work();
    let log = bench.log();
    assert!(log.segments().count() > 2);
    let end = (
        log.last_index(),
        log.last_chain(),
        log.segments().end_offset(),
    );
    drop(log);
    if clean {
        bench.store().close().expect("the disk is whole");
    }
    bench.stop(true);
    (bench, end)
}

#[test]
fn a_directory_opens_without_some_of_its_files() {
    for &(names, known_if_clean, known) in LOST {
        for (alone, clean) in [(false, false), (false, true), (true, false), (true, true)] {
            let (mut bench, end) = bench(alone, clean);
            for name in names {
                bench.disk.delete_outside(&path(name)).unwrap();
            }
            let case = format!("{names:?}, alone {alone}, clean {clean}");
            let opened = bench.try_open().unwrap_or_else(|e| panic!("{case}: {e}"));
            let known = if clean { known_if_clean } else { known };
            assert_eq!(opened.report.ends_lost, !known, "{case}");
            assert_eq!(opened.store.poisoned(), None);
            let log = opened.logs[0].clone();
            let found = (
                log.last_index(),
                log.last_chain(),
                log.segments().end_offset(),
            );
            assert_eq!(found, end, "{case}: {:?}", opened.report);
            // Other replicas may have more entries.
            assert_eq!(log.broken().is_some(), !known && !alone, "{case}");
            assert!(log.segments().quarantined().is_empty(), "{case}");
            drop((opened, log));
            bench.stop(true);
            // The recovered state is now persistent.
            let opened = bench.try_open().unwrap();
            assert!(!opened.report.ends_lost, "{case}");
            assert_eq!(opened.report.damage, Vec::<String>::new(), "{case}");
            assert_eq!(opened.logs[0].broken().is_some(), !known && !alone);
            if known || alone {
                bench.take(opened);
                bench.append(4, 2);
                bench.run_pending_work();
                assert_eq!(bench.log().last_index(), end.0 + 2);
            }
        }
    }
}

#[test]
fn interrupted_recovery_still_reports_the_loss() {
    for names in [&["journal"][..], &["table.0", "table.1"]] {
        for ops in 0..40 {
            let (mut bench, end) = bench(false, false);
            for name in names {
                bench.disk.delete_outside(&path(name)).unwrap();
            }
            bench.disk.crash_after(ops);
            drop(bench.try_open());
            let kill = ops % 2 == 0;
            bench.stop(kill);
            let opened = bench.try_open().unwrap();
            let log = &opened.logs[0];
            assert!(log.broken().is_some(), "{names:?}, {ops}");
            // A power loss discards data that was only in the page cache.
            assert!(log.last_index() == end.0 || !kill, "{names:?}, {ops}");
        }
    }
}
