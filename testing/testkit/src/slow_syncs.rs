//! Slow syncs, for stores in memory. A program has to invoke [`slow_syncs!`](crate::slow_syncs!).

use std::ffi::{c_int, c_long};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

static DELAY: Mutex<Duration> = Mutex::new(Duration::ZERO);
static DELAY_CHANGED: Condvar = Condvar::new();

/// Takes the place of the C library's `fdatasync`, with which RocksDB syncs its WAL. Only the
/// programs that invoke this get the replacement, because it would bypass an `LD_PRELOAD` shim.
#[macro_export]
macro_rules! slow_syncs {
    () => {
        #[allow(unsafe_code, reason = "the signature is that of libc")]
        #[unsafe(no_mangle)]
        extern "C" fn fdatasync(descriptor: std::ffi::c_int) -> std::ffi::c_int {
            $crate::slow_syncs::sync_after_delay(descriptor)
        }
    };
}

/// Delays each `fdatasync` of this process, also those that are waiting already. Concurrent syncs
/// overlap, as on a network volume.
pub fn delay_by(delay: Duration) {
    *DELAY.lock() = delay;
    DELAY_CHANGED.notify_all();
}

/// Waits for the delay, and returns the result of the system call.
#[expect(unsafe_code, reason = "the call has no pointer")]
pub fn sync_after_delay(descriptor: c_int) -> c_int {
    let start = Instant::now();
    let mut delay = DELAY.lock();
    while start.elapsed() < *delay {
        let end = start + *delay;
        DELAY_CHANGED.wait_until(&mut delay, end);
    }
    drop(delay);

    unsafe { libc::syscall(libc::SYS_fdatasync, c_long::from(descriptor)) as c_int }
}
