//! Memory limits that the groups of a host share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

/// A limit in bytes. It is exceeded by at most one reservation per thread, so that a reservation of
/// any size succeeds at some time.
#[derive(Debug)]
pub struct Budget {
    max: usize,
    used: AtomicUsize,
    freed: Notify,
}

/// A part of a [`Budget`], until it is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Budget {
    /// Creates a limit of `max` bytes.
    pub fn new(max: usize) -> Arc<Self> {
        let (used, freed) = Default::default();
        Arc::new(Budget { max, used, freed })
    }

    /// Returns the reserved bytes.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Acquire)
    }

    pub(crate) fn has_room(&self) -> bool {
        self.used() <= self.max
    }

    /// Waits until [`has_room`](Self::has_room), or until it was so for a moment.
    pub(crate) async fn room(&self) {
        let freed = self.freed.notified();
        if !self.has_room() {
            freed.await;
        }
    }

    /// Reserves bytes regardless of the limit.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: usize) -> Reservation {
        self.used.fetch_add(bytes, Ordering::AcqRel);
        let budget = Arc::clone(self);
        Reservation { budget, bytes }
    }

    /// Reserves bytes if they fit, or if nothing else is reserved.
    pub(crate) fn try_reserve(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        let used = self.used();
        (bytes == 0 || used == 0 || used + bytes <= self.max).then(|| self.reserve(bytes))
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the size regardless of the limit.
    pub(crate) fn resize(&mut self, bytes: usize) {
        let (budget, old) = (&self.budget, std::mem::replace(&mut self.bytes, bytes));
        if bytes > old {
            budget.used.fetch_add(bytes - old, Ordering::AcqRel);
        } else if bytes < old {
            let before = budget.used.fetch_sub(old - bytes, Ordering::AcqRel);
            if before > budget.max && before - (old - bytes) <= budget.max {
                budget.freed.notify_waiters();
            }
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
