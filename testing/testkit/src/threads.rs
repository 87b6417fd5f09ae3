//! Threads that work next to a test, and end with it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

/// Repeats `step` on another thread until `work` has returned or panicked.
pub fn repeat_during<T>(
    interval: Duration,
    mut step: impl FnMut() + Send,
    work: impl FnOnce() -> T,
) -> T {
    thread::scope(|scope| {
        let (_working, end) = mpsc::channel::<()>();
        scope.spawn(move || {
            while end.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                step();
            }
        });
        work()
    })
}

/// Asserts that few runs of `step`, which another thread repeats without a pause, end during one
/// `call`. A quarter of the calls may take longer, because the system can suspend the caller.
///
/// # Panics
/// The loop starves `call`.
#[track_caller]
pub fn assert_not_starved(mut step: impl FnMut() + Send, mut call: impl FnMut()) {
    const CALLS: usize = 20;
    /// The loop gives up after this many steps, so a starved call ends too.
    const STEPS_MAX: u64 = 30;
    /// A thread yields seven times before it queues for a lock of parking_lot, and on a busy
    /// machine a step can pass each time.
    const FAIR_STEPS_MAX: u64 = 12;

    let mut count_once = || {
        let steps = AtomicU64::new(0);
        let has_returned = AtomicBool::new(false);
        thread::scope(|scope| {
            let looping = scope.spawn(|| {
                while !has_returned.load(Ordering::Relaxed)
                    && steps.load(Ordering::Relaxed) < STEPS_MAX
                {
                    step();
                    steps.fetch_add(1, Ordering::Relaxed);
                }
            });
            let _stop = StopOnDrop(&has_returned);
            while steps.load(Ordering::Relaxed) == 0 && !looping.is_finished() {
                thread::park_timeout(Duration::from_millis(1));
            }

            let before = steps.load(Ordering::Relaxed);
            call();
            steps.load(Ordering::Relaxed) - before
        })
    };

    let counts = Vec::from_iter((0..CALLS).map(|_| count_once()));
    let starved_calls = counts
        .iter()
        .filter(|steps| **steps > FAIR_STEPS_MAX)
        .count();
    eprintln!("steps that have passed each call: {counts:?}");
    assert!(starved_calls <= CALLS / 4, "the loop starves the call");
}

/// Sets the flag that stops some threads even after a panic, when their scope would otherwise wait
/// for them forever.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
