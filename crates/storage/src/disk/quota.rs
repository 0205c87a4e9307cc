//! Quotas. The free space that a file system reports need not show them, so one is known only by the calls that it refuses.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// For so long after a refusal the disk counts as full. Producers try again more often.
const FULL_FOR: Duration = Duration::from_secs(15);

/// When a quota refused a call last.
#[derive(Debug, Default)]
pub(super) struct Quota(Mutex<Option<Instant>>);

impl Quota {
    /// Notes a refusal by a quota and makes it that of a full disk. Other errors stay as they are.
    pub(super) fn as_full(&self, error: io::Error) -> io::Error {
        if error.kind() != ErrorKind::QuotaExceeded {
            return error;
        }
        if !self.was_met_lately() {
            tracing::warn!(%error, "disk quota exceeded; treating the disk as full");
        }
        *self.0.lock() = Some(Instant::now());
        io::Error::new(ErrorKind::StorageFull, error)
    }

    pub(super) fn was_met_lately(&self) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < FULL_FOR)
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn only_a_refusal_by_a_quota_makes_the_disk_full() {
        let quota = Quota::default();
        let told = |errno: Errno| (quota.as_full(errno.into()).kind(), quota.was_met_lately());
        assert_eq!(told(Errno::NOENT), (ErrorKind::NotFound, false));
        assert_eq!(told(Errno::DQUOT), (ErrorKind::StorageFull, true));
    }
}
