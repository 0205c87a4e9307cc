//! Bounds on the size of schemas and on the work for one payload or comparison.

use crate::error::{Result, fail};

/// Maximum size of one schema.
pub const SCHEMA_BYTES_MAX: usize = 1 << 20;
/// Maximum size of a schema with everything that it references.
pub(crate) const TOTAL_BYTES_MAX: usize = 8 << 20;
/// Maximum number of direct and indirect references.
pub(crate) const REFERENCES_MAX: usize = 256;
/// Maximum nesting of a schema or payload.
pub(crate) const NESTING_MAX: usize = 64;
/// Maximum recursion through references, which is deeper than the nesting of any one text.
pub(crate) const RECURSION_MAX: usize = 200;
/// Maximum length of a qualified name. Each member of a namespace has a copy of it.
pub(crate) const NAME_BYTES_MAX: usize = 1024;
/// Maximum size of a decoded or encoded payload.
pub(crate) const OUTPUT_BYTES_MAX: usize = 16 << 20;
/// Maximum number of incompatibilities that are reported.
pub(crate) const PROBLEMS_MAX: usize = 10;
pub(crate) const STEPS_MAX: usize = 1_000_000;

/// The steps that an operation may still take.
pub(crate) struct Budget {
    left: usize,
    total: usize,
}

impl Budget {
    pub(crate) fn full() -> Budget {
        Budget {
            left: STEPS_MAX,
            total: STEPS_MAX,
        }
    }

    /// Grows with the payload, so that a batch of small ones is bounded too.
    pub(crate) fn for_payload(payload: &[u8]) -> Budget {
        let total = STEPS_MAX.min(2_000 + 200 * payload.len());
        Budget { left: total, total }
    }

    #[inline]
    pub(crate) fn spend(&mut self, steps: usize) -> Result<()> {
        self.left = self.left.saturating_sub(steps);
        if self.left == 0 {
            fail!("the limit of {} steps is exceeded", self.total);
        }
        Ok(())
    }
}

/// Returns the next depth.
#[inline]
pub(crate) fn descend(depth: usize, max: usize) -> Result<usize> {
    if depth >= max {
        fail!("nested more than {max} levels deep");
    }
    Ok(depth + 1)
}

pub(crate) fn check_output(bytes: usize) -> Result<()> {
    if bytes > OUTPUT_BYTES_MAX {
        fail!("the result exceeds {OUTPUT_BYTES_MAX} bytes");
    }
    Ok(())
}
