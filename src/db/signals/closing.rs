//! The progress of a store's close, at which waits and background work give up.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The close of a store, as its other threads see it.
///
/// Invariant: long work is skipped or cancelled by a close. The work is announced before it looks
/// for a close, and a close begins before it looks for such work, so one of them sees the other.
#[derive(Default)]
pub(crate) struct Closing {
    has_begun: AtomicBool,
    has_long_work: AtomicBool,
    is_cancelled: AtomicBool,
}

impl Closing {
    pub(crate) fn begin(&self) {
        self.has_begun.store(true, Ordering::SeqCst);
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::SeqCst)
    }

    /// Announces a rewrite or a long scan while `work` runs. `work` first has to check whether the
    /// close has begun.
    pub(crate) fn with_long_work<T>(&self, work: impl FnOnce() -> T) -> T {
        self.has_long_work.store(true, Ordering::SeqCst);
        let result = work();
        self.has_long_work.store(false, Ordering::SeqCst);
        result
    }

    pub(crate) fn has_long_work(&self) -> bool {
        self.has_long_work.load(Ordering::SeqCst)
    }

    /// Tells rewrites, and the scans that prepare them, to end early.
    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }
}

/// Sleeps for a moment, between two checks of a loop that polls background work.
pub(crate) fn sleep_briefly() {
    // Wait on a private condition variable, which is never notified. This may be a thread of the
    // application, and parking it could consume an `unpark` that the application relies on.
    Condvar::new().wait_for(&mut Mutex::new(()).lock(), Duration::from_millis(2));
}
