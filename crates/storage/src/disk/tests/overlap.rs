//! Changes that are made while a sync of the fault disk runs.

use std::collections::BTreeSet;
use std::path::Path;

use super::super::{Disk, DiskFile, FaultDisk, OpenMode, SECTOR};

/// Every state in which a power loss after `history` can leave the disk: each file, with the first byte of each
/// sector. The history starts with the durable, empty file `/f`.
fn outcomes(history: impl Fn(&FaultDisk, &dyn DiskFile)) -> Vec<String> {
    let outcome = |seed| {
        let disk = FaultDisk::new(seed);
        let file = disk.open(Path::new("/f"), OpenMode::CreateNew).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        history(&disk, &*file);
        disk.power_loss();
        let files = disk.files().into_iter().map(|(path, _)| {
            let bytes = disk.raw(&path).unwrap().into_iter().step_by(SECTOR);
            format!("{}{:?}", path.display(), Vec::from_iter(bytes))
        });
        Vec::from_iter(files).join(" ")
    };
    Vec::from_iter((0..200).map(outcome).collect::<BTreeSet<_>>())
}

fn write(file: &dyn DiskFile, sector: usize, byte: u8) {
    file.write_at((sector * SECTOR) as u64, &[&[byte; SECTOR]])
        .unwrap();
}

#[test]
fn a_sync_covers_only_the_writes_before_its_start() {
    let overwritten = outcomes(|disk, file| {
        write(file, 0, 1);
        disk.sync_around("/f", || write(file, 0, 2)).unwrap();
    });
    assert_eq!(overwritten, ["/f[1]", "/f[2]"]);
    let extended = outcomes(|disk, file| {
        write(file, 0, 1);
        disk.sync_around("/f", || write(file, 1, 2)).unwrap();
    });
    assert_eq!(extended, ["/f[1, 0]", "/f[1, 2]", "/f[1]"]);
    let truncated = outcomes(|disk, file| {
        write(file, 0, 1);
        disk.sync_around("/f", || file.set_len(0).unwrap()).unwrap();
    });
    assert_eq!(truncated, ["/f[1]", "/f[]"]);
}

#[test]
fn a_sync_that_ends_late_undoes_nothing() {
    let overtaken = outcomes(|disk, file| {
        write(file, 0, 1);
        write(file, 1, 1);
        let later = || {
            write(file, 0, 2);
            file.sync().unwrap();
        };
        disk.sync_around("/f", later).unwrap();
    });
    assert_eq!(overtaken, ["/f[2, 1]"]);
    let renamed = outcomes(|disk, _| {
        let later = || {
            disk.rename(Path::new("/f"), Path::new("/g")).unwrap();
            disk.sync_dir(Path::new("/")).unwrap();
        };
        disk.sync_around("/", later).unwrap();
    });
    assert_eq!(renamed, ["/g[]"]);
}

#[test]
fn a_directory_sync_covers_only_the_entries_before_its_start() {
    let create = |disk: &FaultDisk| drop(disk.open(Path::new("/g"), OpenMode::CreateNew).unwrap());
    let created = outcomes(|disk, _| disk.sync_around("/", || create(disk)).unwrap());
    assert_eq!(created, ["/f[]", "/f[] /g[]"]);
    let removed = outcomes(|disk, _| {
        create(disk);
        disk.sync_around("/", || disk.remove_file(Path::new("/g")).unwrap())
            .unwrap();
    });
    assert_eq!(removed, ["/f[]", "/f[] /g[]"]);
    let renamed = outcomes(|disk, _| {
        disk.sync_around("/", || {
            disk.rename(Path::new("/f"), Path::new("/g")).unwrap()
        })
        .unwrap();
    });
    assert_eq!(renamed, ["/f[]", "/g[]"]);
}
