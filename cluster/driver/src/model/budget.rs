//! Memory limits that the groups of a host share.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use tokio::sync::Notify;

/// A limit in bytes. It is exceeded by at most one reservation per thread, so that a reservation of
/// any size succeeds at some time.
#[derive(Debug)]
pub struct Budget {
    max: usize,
    used: AtomicUsize,
    freed: Notify,
    /// Has one more handle for each [`Share`] with reservations.
    users: Arc<()>,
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
        let (used, freed, users) = Default::default();
        Arc::new(Budget {
            max,
            used,
            freed,
            users,
        })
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

/// One group's access to a [`Budget`], such that groups that cannot release their bytes leave some for the others.
///
/// Invariants:
/// 1. A group holds at most its own limit.
/// 2. Beyond half of the budget, each of `n` groups with reservations holds at most `1/n` of the free bytes. Any `n`
///    groups therefore leave `1/(n + 1)` of that half free, apart from their first reservations.
/// 3. The first reservation of a group only has to fit, so that a command of any allowed size can proceed.
pub(crate) struct Share {
    shared: Arc<Budget>,
    own: Arc<Budget>,
    user: Weak<Arc<()>>,
}

/// Bytes of a [`Share`], until it is dropped.
pub(crate) struct SharedReservation {
    _bytes: [Reservation; 2],
    #[expect(
        clippy::redundant_allocation,
        reason = "the outer count is that of a group's reservations, the inner one that of the groups"
    )]
    _user: Arc<Arc<()>>,
}

impl Share {
    /// Creates a share of at most `max` bytes.
    pub(crate) fn new(shared: &Arc<Budget>, max: usize) -> Self {
        Share {
            shared: Arc::clone(shared),
            own: Budget::new(max),
            user: Weak::new(),
        }
    }

    /// Reserves bytes if the invariants allow it.
    pub(crate) fn try_reserve(&mut self, bytes: usize) -> Option<SharedReservation> {
        let Share { shared, own, user } = self;
        let _bytes = [own.try_reserve(bytes)?, shared.try_reserve(bytes)?];
        let new_user = || Arc::new(Arc::clone(&shared.users));
        let _user = user.upgrade().unwrap_or_else(new_user);
        *user = Arc::downgrade(&_user);
        let (held, used, users) = (
            own.used(),
            shared.used(),
            Arc::strong_count(&shared.users) - 1,
        );
        let is_fair = used <= shared.max / 2 || held <= shared.max.saturating_sub(used) / users;
        (is_fair || held == bytes || bytes == 0).then_some(SharedReservation { _bytes, _user })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_stuck_groups_leaves_bytes_for_another() {
        const MAX: usize = 256 << 20;
        let (budget, mut held) = (Budget::new(MAX), Vec::new());
        for stuck in 1..=200 {
            let mut share = Share::new(&budget, MAX / 4);
            held.extend(std::iter::from_fn(|| share.try_reserve(1 << 10)));
            let free = MAX - budget.used();
            assert!(
                free > 0 && free + (stuck << 10) >= MAX / 2 / (stuck + 1),
                "{stuck} groups"
            );
            assert!(stuck > 2 || budget.used() == stuck * MAX / 4);
        }
        let mut other = Share::new(&budget, MAX / 4);
        assert!(other.try_reserve(MAX - budget.used()).is_some());
        drop(held);
        assert_eq!((budget.used(), Arc::strong_count(&budget.users)), (0, 1));
    }
}
