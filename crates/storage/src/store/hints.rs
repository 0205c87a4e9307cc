//! Persists the reference time for age calculations. After a restart, it is the only time known not
//! to be in the future.
//!
//! The one-sector file is overwritten in place and never synced. If it is missing or torn, the
//! newest time in the logs is used.

use std::path::PathBuf;

use crate::Ages;
use crate::disk::OpenMode;
use crate::error::{Error, Result};
use crate::format::codec::{Put, Reader, versioned_crc};
use crate::store::Store;

/// The file name in the data directory.
const FILE: &str = "time";
const MAGIC: &[u8; 8] = b"TBLTIMES";
const VERSION: u32 = 1;
const LEN: usize = 32;

impl Store {
    fn time_file(&self) -> PathBuf {
        self.shared().dir.join(FILE)
    }

    /// Returns the last saved time, or `None` if it is unreadable.
    pub fn saved_ages(&self) -> Option<Ages> {
        let disk = &self.shared().disk;
        let file = disk.open(&self.time_file(), OpenMode::ReadOnly).ok()?;
        let mut bytes = [0; LEN];
        let read = file.read_at(0, &mut bytes).ok()?;
        decode(bytes.get(..read)?)
    }

    /// Queues the time to be saved by the maintenance thread.
    pub fn save_ages(&self, ages: Ages) {
        self.scheduler().queue.lock().save = Some(ages);
        self.scheduler().wake_maintenance.notify_one();
    }

    /// Writes the time queued by [`Store::save_ages`]. Blocking; runs on the maintenance thread.
    pub fn write_ages(&self) {
        let ages = self.scheduler().queue.lock().save.take();
        if let Some(Err(error)) = ages.map(|ages| self.write(&ages)) {
            tracing::debug!(%error, "could not save the reference time");
        }
    }

    fn write(&self, ages: &Ages) -> Result<()> {
        let path = self.time_file();
        let io = || Error::io(format!("writing {}", path.display()));
        let file = self.shared().disk.open(&path, OpenMode::CreateOrOpen);
        file.map_err(io())?
            .write_at(0, &[&encode(ages)])
            .map_err(io())
    }
}

fn encode(ages: &Ages) -> Vec<u8> {
    let mut fields = Vec::with_capacity(LEN);
    fields.i64(ages.now_ms);
    fields.i64(ages.since_ms);
    let mut out = Vec::with_capacity(LEN);
    out.raw(MAGIC);
    out.u32(VERSION);
    out.u32(versioned_crc(VERSION, &fields));
    out.raw(&fields);
    out
}

fn decode(bytes: &[u8]) -> Option<Ages> {
    let mut reader = Reader::new(bytes);
    let magic = reader.raw(8).ok()?;
    let (version, crc) = (reader.u32().ok()?, reader.u32().ok()?);
    let is_known_format = magic == MAGIC && version == VERSION;
    if !is_known_format || versioned_crc(VERSION, bytes.get(16..LEN)?) != crc {
        return None;
    }
    Some(Ages {
        now_ms: reader.i64().ok()?,
        since_ms: reader.i64().ok()?,
    })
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
        let good = encode(&Ages::at(7));
        for at in 0..LEN {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!(decode(&bad), None, "{at}");
            assert_eq!(decode(&good[..at]), None, "{at}");
        }
    }
}
