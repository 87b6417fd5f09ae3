//! Runs the independent cases of a long test on all processors.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Calls `run` once for each case, on one thread per processor. The cases begin in their order.
///
/// # Panics
/// If `run` has panicked, once the other threads have ended.
pub fn for_each_in_parallel<T: Sync>(cases: &[T], run: impl Fn(&T) + Sync) {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let next = AtomicUsize::new(0);
    let work = || {
        while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
            run(case);
        }
    };

    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(work);
        }
    });
}
