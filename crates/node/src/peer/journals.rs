//! How far the journals of other brokers have come. A copy of a directory that was made while its broker ran knows the latest start,
//! so starts do not tell it from the original. Its journal does: it ends before what the broker said was synced.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use timberline_proto::error::{ApiError, Reason};
use uuid::Uuid;

use super::Hello;

/// What one start of a directory said last.
struct Synced {
    directory: Uuid,
    boot: u64,
    boot_id: u64,
    cycle: u64,
}

/// By broker, of those that were let in. In memory only.
#[derive(Default)]
pub(crate) struct Journals(Mutex<BTreeMap<i32, Synced>>);

impl Journals {
    /// The broker that said `hello` has synced its journal up to `cycle`.
    pub(super) fn note(&self, hello: &Hello, cycle: u64) {
        let synced = Synced {
            directory: hello.directory,
            boot: hello.boot,
            boot_id: hello.boot_id,
            cycle,
        };
        self.0.lock().insert(hello.broker_id, synced);
    }

    /// Whether a start found all that the one before it had synced. Later starts are not judged: one between may have begun a new journal.
    ///
    /// # Errors
    /// `DIRECTORY_IS_OLDER`.
    pub(crate) fn check(&self, hello: &Hello) -> Result<(), ApiError> {
        let all = self.0.lock();
        let before = all.get(&hello.broker_id).filter(|known| {
            known.directory == hello.directory
                && known.boot_id != hello.boot_id
                && hello.boot <= known.boot.saturating_add(1)
        });
        match before {
            Some(known) if (1..known.cycle).contains(&hello.recovered_cycle) => {
                let why = format!(
                    "the data directory is an older copy: its journal ends with group commit {}, but its broker had synced group commit {}",
                    hello.recovered_cycle, known.cycle
                );
                Err(ApiError::new(Reason::DirectoryIsOlder, why))
            }
            _ => Ok(()),
        }
    }
}
