//! Slow syncs. An image in memory syncs so fast that a power cut rarely finds a write that is
//! submitted on a majority, but not durable yet.

use std::time::Duration;

use nix::libc::{SYS_fdatasync, c_int, c_long, syscall};
use parking_lot::Mutex;

static DELAY: Mutex<Duration> = Mutex::new(Duration::ZERO);

/// Delays each later `fdatasync` of this process.
pub fn delay_by(delay: Duration) {
    *DELAY.lock() = delay;
}

/// Takes the place of the C library's function, with which RocksDB syncs its WAL.
#[expect(
    unsafe_code,
    reason = "the signature is that of libc, and has no pointer"
)]
#[expect(clippy::disallowed_methods, reason = "the time is a part of the fault")]
#[unsafe(no_mangle)]
extern "C" fn fdatasync(descriptor: c_int) -> c_int {
    let delay = *DELAY.lock();
    std::thread::sleep(delay);
    unsafe { syscall(SYS_fdatasync, c_long::from(descriptor)) as c_int }
}
