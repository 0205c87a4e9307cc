//! Detects file system quotas from failed calls, because the reported free space may not reflect
//! them.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use timberline_runtime::sync::Mutex;

/// How long the disk counts as full after a quota error. Producers retry more often than this.
const FULL_FOR: Duration = Duration::from_secs(15);

/// The time of the last quota error.
#[derive(Debug, Default)]
pub(super) struct Quota(Mutex<Option<Instant>>);

impl Quota {
    /// Records a quota error and converts it to `StorageFull`. Other errors are returned unchanged.
    pub(super) fn as_full(&self, error: io::Error) -> io::Error {
        if error.kind() != ErrorKind::QuotaExceeded {
            return error;
        }
        if !self.recently_exceeded() {
            tracing::warn!(%error, "disk quota exceeded; treating the disk as full");
        }
        *self.0.lock() = Some(Instant::now());
        io::Error::new(ErrorKind::StorageFull, error)
    }

    pub(super) fn recently_exceeded(&self) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < FULL_FOR)
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn only_quota_errors_mark_the_disk_full() {
        let quota = Quota::default();
        let outcome = |errno: Errno| {
            (
                quota.as_full(errno.into()).kind(),
                quota.recently_exceeded(),
            )
        };
        assert_eq!(outcome(Errno::NOENT), (ErrorKind::NotFound, false));
        assert_eq!(outcome(Errno::DQUOT), (ErrorKind::StorageFull, true));
    }
}
