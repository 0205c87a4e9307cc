//! From where on a file's bytes may be served from its map without a look at them.
//!
//! These are the bytes that this process wrote, less those whose pages it has let go: a reader gets them by a cold read, on a thread that
//! may wait for the disk. Once anybody has asked, the position stays, so what a reader was told holds while it reads.

use std::sync::atomic::{AtomicU64, Ordering};

/// Marks a position that somebody has asked for.
const ASKED: u64 = 1 << 63;

/// A position in a file that rises until it is first asked for.
#[derive(Debug)]
pub(crate) struct TrustedFrom(AtomicU64);

impl TrustedFrom {
    pub(crate) fn new(pos: u64) -> TrustedFrom {
        TrustedFrom(AtomicU64::new(pos.min(!ASKED)))
    }

    /// The position, which is final from here on.
    pub(crate) fn get(&self) -> u64 {
        match self.0.load(Ordering::Acquire) {
            pos if pos & ASKED != 0 => pos & !ASKED,
            _ => self.0.fetch_or(ASKED, Ordering::AcqRel) & !ASKED,
        }
    }

    /// Moves it up. False: it is there already, or final.
    pub(crate) fn raise(&self, to: u64) -> bool {
        let raised = |pos| (pos & ASKED == 0 && pos < to).then_some(to);
        self.0
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, raised)
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_rises_until_somebody_asks() {
        let from = TrustedFrom::new(512);
        assert!(!from.raise(512));
        assert!(from.raise(4096));
        assert_eq!(from.get(), 4096);
        assert!(!from.raise(8192));
        assert_eq!(from.get(), 4096);
    }
}
