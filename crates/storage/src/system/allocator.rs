//! An allocator that delegates medium-sized blocks to glibc (ADR 0039).
//!
//! Invariant: a block's size alone determines its allocator. `free_memory` decides when memory is
//! released.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ops::RangeInclusive;

/// Allocation sizes served by glibc, in bytes. mimalloc has a fast path for smaller blocks and
/// gives larger blocks dedicated pages.
const MEDIUM: RangeInclusive<usize> = 1025..=80 << 10;

/// Allocates medium-sized blocks from glibc and all others from the inner allocator. Without glibc,
/// only the inner allocator is used.
#[derive(Debug)]
pub struct SplitAllocator<A>(pub A);

#[inline]
fn is_medium(size: usize) -> bool {
    cfg!(target_env = "gnu") && MEDIUM.contains(&size)
}

/// The minimum alignment of `malloc`, in bytes.
const MALLOC_ALIGN: usize = 2 * size_of::<usize>();

/// Uses only glibc's `malloc` and `free`. `realloc` and `posix_memalign` leave small fragments in
/// the thread cache. Small blocks come from another allocator, so those fragments would never be
/// reused and would pin their pages.
struct Glibc;

impl Glibc {
    /// Enlarges an over-aligned layout, so that the block can be aligned and its offset stored
    /// before it.
    fn padded(layout: Layout) -> Option<Layout> {
        Layout::from_size_align(layout.size().checked_add(layout.align())?, MALLOC_ALIGN).ok()
    }
}

// SAFETY: all blocks come from the system allocator. A padded block's pointer is advanced by
// between `MALLOC_ALIGN` and `align` bytes, which leaves space for the requested size and for an
// aligned word before the pointer that stores the distance. `dealloc` receives the same layout, so
// it reads that word only for padded blocks.
unsafe impl GlobalAlloc for Glibc {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: see above; no size is 0.
        unsafe {
            if layout.align() <= MALLOC_ALIGN {
                return System.alloc(layout);
            }
            let whole = Glibc::padded(layout).map(|padded| System.alloc(padded));
            let Some(whole) = whole.filter(|whole| !whole.is_null()) else {
                return std::ptr::null_mut();
            };
            let distance = layout.align() - whole.addr() % layout.align();
            let block = whole.add(distance);
            block.cast::<usize>().sub(1).write(distance);
            block
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: see above.
        unsafe {
            if layout.align() <= MALLOC_ALIGN {
                System.dealloc(block, layout);
            } else if let Some(padded) = Glibc::padded(layout) {
                System.dealloc(block.sub(block.cast::<usize>().sub(1).read()), padded);
            }
        }
    }
}

// SAFETY: each call is forwarded to an allocator that upholds the contract. The choice depends only
// on the size, and callers pass exactly the allocated size, so each block is freed by the allocator
// that allocated it.
unsafe impl<A: GlobalAlloc> GlobalAlloc for SplitAllocator<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        unsafe {
            match is_medium(layout.size()) {
                true => Glibc.alloc(layout),
                false => self.0.alloc(layout),
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        unsafe {
            match is_medium(layout.size()) {
                true => Glibc.alloc_zeroed(layout),
                false => self.0.alloc_zeroed(layout),
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the block's size identifies the allocator that allocated it.
        unsafe {
            match is_medium(layout.size()) {
                true => Glibc.dealloc(block, layout),
                false => self.0.dealloc(block, layout),
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: if the inner allocator serves both sizes, it reallocates its own block.
        // Otherwise, the caller guarantees that the new size forms a valid layout; both blocks are
        // live, distinct and large enough for the copy; and a failure leaves the old block
        // untouched.
        unsafe {
            if !is_medium(layout.size()) && !is_medium(size) {
                return self.0.realloc(block, layout, size);
            }
            let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(block, layout.size().min(size));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}

/// Limits the number of glibc arenas. Must be called before threads allocate.
pub(crate) fn limit_arenas(count: usize) {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` takes no pointers and locks internally. A failure has no effect.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, count.try_into().unwrap_or(i32::MAX));
    }
    #[cfg(not(target_env = "gnu"))]
    let _ = count;
}

/// Makes glibc release free pages for all threads. Concurrent allocations may block.
pub(crate) fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` takes no pointers and locks internally.
    unsafe {
        libc::malloc_trim(0);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeMap;

    use super::*;

    /// Sizes on either side of each boundary.
    const SIZES: [usize; 6] = [1, 1024, 1025, 80 << 10, (80 << 10) + 1, 1 << 20];

    /// A test allocator that accepts only its own blocks for deallocation.
    #[derive(Default)]
    struct TrackingAllocator {
        blocks: RefCell<BTreeMap<usize, Layout>>,
        is_full: Cell<bool>,
    }

    // SAFETY: all blocks come from the system allocator.
    unsafe impl GlobalAlloc for TrackingAllocator {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            if self.is_full.get() {
                return std::ptr::null_mut();
            }
            // SAFETY: the caller upholds the same contract.
            let block = unsafe { System.alloc(layout) };
            self.blocks.borrow_mut().insert(block.addr(), layout);
            block
        }

        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            assert_eq!(self.blocks.borrow_mut().remove(&block.addr()), Some(layout));
            // SAFETY: the block was allocated above with this layout.
            unsafe { System.dealloc(block, layout) }
        }
    }

    #[test]
    fn a_block_keeps_its_bytes_and_goes_back_to_its_allocator() {
        let split = SplitAllocator(TrackingAllocator::default());
        let is_inner = |block: *mut u8| split.0.blocks.borrow().contains_key(&block.addr());
        let pairs = SIZES.iter().flat_map(|from| SIZES.map(|to| (*from, to)));
        for ((from, to), align) in
            pairs.flat_map(|pair| [1, 16, 32, 128, 4096].map(|align| (pair, align)))
        {
            let layout = |size| Layout::from_size_align(size, align).unwrap();
            let bytes: Vec<u8> = (0..from).map(|at| (at % 251) as u8).collect();
            let preserved = from.min(to);
            // SAFETY: no size is 0, and a block is used within its size while it lives.
            unsafe {
                let block = split.alloc_zeroed(layout(from));
                assert_eq!(is_inner(block), !is_medium(from));
                assert!(std::slice::from_raw_parts(block, from) == vec![0; from]);
                block.copy_from(bytes.as_ptr(), from);
                let block = split.realloc(block, layout(from), to);
                assert_eq!((is_inner(block), block.addr() % align), (!is_medium(to), 0));
                trim();
                assert!(std::slice::from_raw_parts(block, preserved) == &bytes[..preserved]);
                split.dealloc(block, layout(to));
            }
            assert!(split.0.blocks.borrow().is_empty(), "{from} to {to}");
        }
    }

    #[test]
    fn failed_reallocation_preserves_the_block() {
        let split = SplitAllocator(TrackingAllocator::default());
        let layout = Layout::new::<[u8; 2048]>();
        // SAFETY: the block is used within its size, and freed once.
        unsafe {
            let block = split.alloc(layout);
            block.write_bytes(7, layout.size());
            split.0.is_full.set(true);
            assert!(split.realloc(block, layout, 1 << 20).is_null());
            assert_eq!(block.cast::<[u8; 2048]>().read(), [7; 2048]);
            split.dealloc(block, layout);
        }
    }
}
