//! Measures the heap that one thread allocates. RocksDB's own memory is not included.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    static LIVE: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[expect(
    unsafe_code,
    reason = "each call goes to the system's allocator unchanged"
)]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count_allocation(layout);
        unsafe { System.alloc(layout) }
    }

    // The default would write the zeros, and the tests of the limits allocate GiBs of them.
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count_allocation(layout);
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        LIVE.set(LIVE.get() - layout.size() as isize);
        unsafe { System.dealloc(block, layout) }
    }
}

fn count_allocation(layout: Layout) {
    LIVE.set(LIVE.get() + layout.size() as isize);
    PEAK.set(PEAK.get().max(LIVE.get()));
}

/// Returns the most bytes by which the heap has grown during `calls`.
pub fn peak_bytes(calls: impl FnOnce()) -> u64 {
    LIVE.set(0);
    PEAK.set(0);
    calls();
    PEAK.get() as u64
}
