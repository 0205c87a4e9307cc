//! The position from which a segment can be served from its map without verification.
//!
//! It covers the bytes that this process wrote, excluding evicted pages, which require a blocking
//! cold read. The position is frozen when first read, so it stays valid for that reader.

use std::sync::atomic::{AtomicU64, Ordering};

/// The bit that marks the position as read and frozen.
const FROZEN: u64 = 1 << 63;

/// A file position that can advance until it is first read.
#[derive(Debug)]
pub(crate) struct TrustedFrom(AtomicU64);

impl TrustedFrom {
    pub(crate) fn new(pos: u64) -> TrustedFrom {
        TrustedFrom(AtomicU64::new(pos.min(!FROZEN)))
    }

    /// Returns the position and freezes it.
    pub(crate) fn get(&self) -> u64 {
        match self.0.load(Ordering::Acquire) {
            pos if pos & FROZEN != 0 => pos & !FROZEN,
            _ => self.0.fetch_or(FROZEN, Ordering::AcqRel) & !FROZEN,
        }
    }

    /// Advances the position. Returns false if it is frozen or already at least `to`.
    pub(crate) fn raise(&self, to: u64) -> bool {
        let raised = |pos| (pos & FROZEN == 0 && pos < to).then_some(to);
        self.0
            .try_update(Ordering::AcqRel, Ordering::Acquire, raised)
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_advances_until_first_read() {
        let from = TrustedFrom::new(512);
        assert!(!from.raise(512));
        assert!(from.raise(4096));
        assert_eq!(from.get(), 4096);
        assert!(!from.raise(8192));
        assert_eq!(from.get(), 4096);
    }
}
