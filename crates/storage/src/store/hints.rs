//! Small files whose loss is harmless. Each has one sector, is overwritten in place and never synced.
//!
//! - `time`: the reference time for age calculations. After a restart, it is the only time known not
//!   to be in the future. Without it, the newest time in the logs is used.
//! - `scan`: the last segment that the background scan checked. Without it, the scan starts over.

use crate::Ages;
use crate::disk::OpenMode;
use crate::format::codec::{Put, Reader, versioned_crc};
use crate::ids::FileId;
use crate::store::Store;

const VERSION: u32 = 1;
const TIME: Hint<2> = Hint {
    name: "time",
    magic: b"TBLTIMES",
};
const SCAN: Hint<1> = Hint {
    name: "scan",
    magic: b"TBLSCANS",
};

/// A file with `N` numbers.
struct Hint<const N: usize> {
    name: &'static str,
    magic: &'static [u8; 8],
}

impl Store {
    /// Returns the last saved time, or `None` if it is unreadable.
    pub fn saved_ages(&self) -> Option<Ages> {
        TIME.read(self)
            .map(|[now_ms, since_ms]| Ages { now_ms, since_ms })
    }

    /// Queues the time to be saved by the maintenance thread.
    pub fn save_ages(&self, ages: Ages) {
        self.scheduler().queue.lock().save = Some(ages);
        self.scheduler().wake_maintenance.notify_one();
    }

    /// Writes the time queued by [`Store::save_ages`]. Blocking; runs on the maintenance thread.
    pub fn write_ages(&self) {
        let ages = self.scheduler().queue.lock().save.take();
        if let Some(ages) = ages {
            TIME.write(self, [ages.now_ms, ages.since_ms]);
        }
    }

    /// The last segment that the background scan checked, if that is known. Blocking.
    pub fn scan_position(&self) -> Option<FileId> {
        SCAN.read(self).map(|[id]| FileId(id as u64))
    }

    /// Saves [`Store::scan_position`]. Blocking.
    pub fn save_scan_position(&self, file: FileId) {
        SCAN.write(self, [file.0 as i64]);
    }
}

impl<const N: usize> Hint<N> {
    fn read(&self, store: &Store) -> Option<[i64; N]> {
        let file = store
            .shared()
            .disk
            .open(&store.dir().join(self.name), OpenMode::ReadOnly)
            .ok()?;
        let mut bytes = vec![0; 16 + 8 * N];
        let read = file.read_at(0, &mut bytes).ok()?;
        self.decode(bytes.get(..read)?)
    }

    fn write(&self, store: &Store, values: [i64; N]) {
        let file = store
            .shared()
            .disk
            .open(&store.dir().join(self.name), OpenMode::CreateOrOpen);
        if let Err(error) = file.and_then(|file| file.write_at(0, &[&self.encode(values)])) {
            tracing::debug!(%error, file = self.name, "could not write an optional file");
        }
    }

    fn encode(&self, values: [i64; N]) -> Vec<u8> {
        let fields = values.map(i64::to_le_bytes).concat();
        let mut out = self.magic.to_vec();
        out.u32(VERSION);
        out.u32(versioned_crc(VERSION, &fields));
        out.raw(&fields);
        out
    }

    fn decode(&self, bytes: &[u8]) -> Option<[i64; N]> {
        let (mut reader, mut values) = (Reader::new(bytes.get(16..)?), [0; N]);
        for value in &mut values {
            *value = reader.i64().ok()?;
        }
        (self.encode(values) == bytes).then_some(values)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::disk::{Disk, FaultDisk};
    use crate::{Opened, StoreOptions};

    fn open(disk: &FaultDisk) -> Opened {
        let disk = Arc::new(disk.clone()) as Arc<dyn Disk>;
        Store::open(disk, Path::new("/data"), StoreOptions::default()).unwrap()
    }

    #[test]
    fn saved_time_survives_restart_and_corruption_is_ignored() {
        let disk = FaultDisk::new(60);
        let opened = open(&disk);
        assert_eq!(opened.store.saved_ages(), None);
        for now_ms in [5, 7] {
            let ages = Ages {
                now_ms,
                since_ms: i64::MIN,
            };
            opened.store.save_ages(ages);
            opened.store.write_ages();
            assert_eq!(opened.store.saved_ages(), Some(ages));
        }
        drop(opened);
        let opened = open(&disk);
        assert_eq!(opened.store.saved_ages(), Some(Ages::at(7)));
        let good = TIME.encode([7, 0]);
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!(TIME.decode(&bad), None, "{at}");
            assert_eq!(TIME.decode(&good[..at]), None, "{at}");
        }
    }
}
