//! Estimates the free space, so that writers stop in order of importance before the disk is
//! exhausted (ADR 0063).

use std::sync::atomic::{AtomicU64, Ordering};

use timberline_runtime::PastBug;

use super::Shared;
use super::policy::Priority;

/// The margin is 5 % of the file system, up to this size.
const MARGIN_MAX: u64 = 512 << 20;
/// One segment preallocates at most 1/N of the space above the margin.
const PREALLOCATION_DIVISOR: u64 = 64;

/// One segment of each log takes at most 1/N of the file system, down to this segment size.
const SEGMENT_DIVISOR: u64 = 4;
const SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// The size and free space of a data directory's file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskSpace {
    /// The size of the file system.
    pub total_bytes: u64,
    /// Includes the pool, which gives way on demand.
    pub free_bytes: u64,
    /// With less free space than this, clients' records are rejected.
    pub margin_bytes: u64,
}

impl DiskSpace {
    /// The margin of a file system of this size.
    pub fn margin_of(total_bytes: u64) -> u64 {
        (total_bytes / 20).min(MARGIN_MAX)
    }
}

/// The last measurement, less what has been allocated since.
#[derive(Debug, Default)]
pub(crate) struct Estimate {
    total: AtomicU64,
    free: AtomicU64,
    /// 0 if there is no limit.
    segment_bytes_max: AtomicU64,
}

impl Estimate {
    pub(crate) fn get(&self) -> DiskSpace {
        let total_bytes = self.total.load(Ordering::Relaxed);
        DiskSpace {
            total_bytes,
            free_bytes: self.free.load(Ordering::Relaxed),
            margin_bytes: match PastBug::NoTrimWhenFull.is_injected() {
                true => 0,
                false => DiskSpace::margin_of(total_bytes),
            },
        }
    }

    pub(crate) fn allocated(&self, bytes: u64) {
        let subtract = |free: u64| Some(free.saturating_sub(bytes));
        let _ = (self.free).try_update(Ordering::Relaxed, Ordering::Relaxed, subtract);
    }

    /// Limits the segment size for logs of these sizes. Retention frees only whole segments, so it
    /// could not free a disk that holds little more than one for each log.
    pub(crate) fn limit_segments(&self, mut sizes: Vec<u64>) {
        let (mut budget, mut limit) = (self.get().total_bytes / SEGMENT_DIVISOR, 0);
        if budget > 0 && sizes.iter().sum::<u64>() > budget {
            sizes.sort_unstable();
            for (at, size) in sizes.iter().enumerate() {
                let share = budget / (sizes.len() - at) as u64;
                if *size > share {
                    limit = share.max(SEGMENT_BYTES_MIN);
                    break;
                }
                budget -= size;
            }
        }
        self.segment_bytes_max.store(limit, Ordering::Relaxed);
    }

    /// The size at which a segment is rolled.
    pub(crate) fn segment_bytes(&self, configured: u64) -> u64 {
        match self.segment_bytes_max.load(Ordering::Relaxed) {
            0 => configured,
            max => configured.min(max),
        }
    }

    /// The most that a segment may allocate in advance.
    pub(crate) fn preallocation_max(&self) -> u64 {
        let space = self.get();
        match space.total_bytes {
            0 => u64::MAX,
            _ => space.free_bytes.saturating_sub(space.margin_bytes) / PREALLOCATION_DIVISOR,
        }
    }
}

impl Shared {
    /// Queries the file system. Until the first call, there is no margin.
    pub(crate) fn measure_space(&self) {
        if let Some((free, dir)) = self.least_free()
            && let Ok(total) = self.disk.total_bytes(&dir)
        {
            let free = free.saturating_add(self.pool.bytes.load(Ordering::Relaxed));
            self.space.free.store(free, Ordering::Relaxed);
            self.space.total.store(total, Ordering::Relaxed);
        }
    }

    /// Whether `bytes` fit. Queries the file system only if the estimate says that they do not.
    pub(crate) fn has_room(&self, bytes: u64, priority: Priority) -> bool {
        let fits = || priority.fits(bytes, self.space.get(), self.options.spare_bytes);
        fits() || {
            self.measure_space();
            fits()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_large_logs_shorten_segments() {
        let estimate = Estimate::default();
        estimate.total.store(40 << 30, Ordering::Relaxed);
        for (large, small, segment_mib) in [
            (1, 5_000, 256),
            (40, 0, 256),
            (160, 0, 64),
            (160, 5_120, 32),
        ] {
            estimate.limit_segments([vec![1 << 30; large], vec![1 << 20; small]].concat());
            assert_eq!(estimate.segment_bytes(256 << 20), segment_mib << 20);
        }
    }
}
