//! The allocator of the benchmarks, which can count the bytes on the heap.
//!
//! The count covers all threads. It excludes RocksDB, which has its own allocator.

use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering};

/// The benchmark uses jemalloc, as TiKV does. Contenders with a writer thread free memory that
/// other threads have allocated, which causes lock contention in glibc's allocator.
#[cfg(not(feature = "system-allocator"))]
use tikv_jemallocator::Jemalloc as Inner;

#[cfg(feature = "system-allocator")]
use std::alloc::System as Inner;

/// Off by default, because shared counters would slow the benchmarks that measure time.
static IS_COUNTING: AtomicBool = AtomicBool::new(false);
static LIVE_BYTES: AtomicIsize = AtomicIsize::new(0);
static PEAK_BYTES: AtomicIsize = AtomicIsize::new(0);

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[expect(
    unsafe_code,
    reason = "each call goes to the inner allocator unchanged"
)]
unsafe impl GlobalAlloc for Counting {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        unsafe { Inner.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        unsafe { Inner.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count(new_size as isize - layout.size() as isize);
        unsafe { Inner.realloc(block, layout, new_size) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        unsafe { Inner.dealloc(block, layout) }
    }
}

#[inline]
fn count(change: isize) {
    if IS_COUNTING.load(Ordering::Relaxed) {
        let live_bytes = LIVE_BYTES.fetch_add(change, Ordering::Relaxed) + change;
        PEAK_BYTES.fetch_max(live_bytes, Ordering::Relaxed);
    }
}

/// Starts the count, which lasts until the process ends.
pub fn start_counting() {
    IS_COUNTING.store(true, Ordering::Relaxed);
}

/// Returns the bytes by which the heap has grown since [`start_counting`].
pub fn live_bytes() -> u64 {
    LIVE_BYTES.load(Ordering::Relaxed).max(0) as u64
}

/// Returns the highest value of [`live_bytes`] so far.
pub fn peak_bytes() -> u64 {
    PEAK_BYTES.load(Ordering::Relaxed) as u64
}
