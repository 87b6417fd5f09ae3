//! Slow syncs. An image in memory syncs so fast that a power cut rarely finds a write that is
//! submitted on a majority, but not durable yet.

use std::time::{Duration, Instant};

use nix::libc::{SYS_fdatasync, c_int, c_long, syscall};
use parking_lot::{Condvar, Mutex};

static DELAY: Mutex<Duration> = Mutex::new(Duration::ZERO);
static DELAY_CHANGED: Condvar = Condvar::new();

/// Delays each `fdatasync` of this process, also those that are waiting already.
pub fn delay_by(delay: Duration) {
    *DELAY.lock() = delay;
    DELAY_CHANGED.notify_all();
}

/// Takes the place of the C library's function, with which RocksDB syncs its WAL.
#[expect(
    unsafe_code,
    reason = "the signature is that of libc, and has no pointer"
)]
#[unsafe(no_mangle)]
extern "C" fn fdatasync(descriptor: c_int) -> c_int {
    let start = Instant::now();
    let mut delay = DELAY.lock();
    while start.elapsed() < *delay {
        let end = start + *delay;
        DELAY_CHANGED.wait_until(&mut delay, end);
    }
    drop(delay);

    unsafe { syscall(SYS_fdatasync, c_long::from(descriptor)) as c_int }
}
