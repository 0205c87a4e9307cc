//! Tracks the journal positions of peers. A copy taken from a running broker has the latest boot
//! number, but its journal ends before the position that the broker reported as synced.

use std::collections::BTreeMap;

use timberline_proto::error::{ApiError, Reason};
use timberline_runtime::sync::Mutex;
use uuid::Uuid;

use super::Hello;

/// The last journal position that a peer reported during one run on its data directory.
struct Synced {
    directory: Uuid,
    boot: u64,
    boot_id: u64,
    group_commit: u64,
}

/// The journal positions of admitted peers, kept only in memory.
#[derive(Default)]
pub struct Journals(Mutex<BTreeMap<i32, Synced>>);

impl Journals {
    /// Records that the sender of `hello` has synced its journal up to the given group commit.
    pub(super) fn record(&self, hello: &Hello, group_commit: u64) {
        let synced = Synced {
            directory: hello.directory,
            boot: hello.boot,
            boot_id: hello.boot_id,
            group_commit,
        };
        self.0.lock().insert(hello.broker_id, synced);
    }

    /// Checks that a restarted peer recovered everything that it had synced in its previous run.
    /// Later restarts are not checked, because an intermediate run may have begun a new journal.
    ///
    /// # Errors
    /// `DIRECTORY_IS_OLDER`.
    pub fn check(&self, hello: &Hello) -> Result<(), ApiError> {
        let all = self.0.lock();
        let before = all.get(&hello.broker_id).filter(|known| {
            known.directory == hello.directory
                && known.boot_id != hello.boot_id
                && hello.boot <= known.boot.saturating_add(1)
        });
        match before {
            Some(known) if (1..known.group_commit).contains(&hello.recovered_group_commit) => {
                let message = format!(
                    "the data directory is an older copy: its journal ends with group commit {}, but its broker had synced group commit {}",
                    hello.recovered_group_commit, known.group_commit
                );
                Err(ApiError::new(Reason::DirectoryIsOlder, message))
            }
            _ => Ok(()),
        }
    }
}
