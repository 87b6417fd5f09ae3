//! Memory limits that the groups of a host share.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use tokio::sync::Notify;

/// A limit in bytes. It is exceeded by at most one reservation per thread, so that a reservation of
/// any size eventually succeeds.
#[derive(Debug)]
pub struct Budget {
    max: usize,
    used: AtomicUsize,
    /// Signals that `used` has fallen back to the limit.
    freed: Notify,
    /// Counts the active groups: each [`Share`] with reservations holds one clone.
    users: Arc<()>,
}

/// Reserved bytes of a [`Budget`]. Dropping the value releases them.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Budget {
    /// Creates a limit of `max` bytes.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Budget {
            max,
            used: AtomicUsize::new(0),
            freed: Notify::new(),
            users: Arc::new(()),
        })
    }

    /// Returns the reserved bytes.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Acquire)
    }

    /// Returns whether the reserved bytes are within the limit.
    pub(crate) fn has_room(&self) -> bool {
        self.used() <= self.max
    }

    /// Waits until the reserved bytes are within the limit. Another group may have exceeded it
    /// again when this returns.
    pub(crate) async fn wait_for_capacity(&self) {
        // Subscribe before the check, so that no release is missed.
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
        if bytes == 0 || used == 0 || used + bytes <= self.max {
            Some(self.reserve(bytes))
        } else {
            None
        }
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the size regardless of the limit.
    pub(crate) fn resize(&mut self, bytes: usize) {
        let budget = &self.budget;
        let old_bytes = std::mem::replace(&mut self.bytes, bytes);

        if bytes > old_bytes {
            budget.used.fetch_add(bytes - old_bytes, Ordering::AcqRel);
        } else if bytes < old_bytes {
            let released = old_bytes - bytes;
            let used_before = budget.used.fetch_sub(released, Ordering::AcqRel);
            if used_before > budget.max && used_before - released <= budget.max {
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

/// One group's access to a [`Budget`], such that groups that cannot release their bytes leave some
/// for the others.
///
/// Invariants:
/// 1. A group holds at most its own limit.
/// 2. Beyond half of the budget, each of `n` groups with reservations holds at most `1/n` of the
///    free bytes. Any `n` groups therefore leave `1/(n + 1)` of that half free, apart from their
///    first reservations.
/// 3. The first reservation of a group only has to fit, so that a command of any allowed size can
///    proceed.
pub(crate) struct Share {
    shared: Arc<Budget>,
    own: Arc<Budget>,
    /// The group's clone of `Budget::users`, which its reservations keep alive.
    user: Weak<Arc<()>>,
}

/// Reserved bytes of a [`Share`]. Dropping the value releases them.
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
        let reservation = SharedReservation {
            _bytes: [own.try_reserve(bytes)?, shared.try_reserve(bytes)?],
            _user: user
                .upgrade()
                .unwrap_or_else(|| Arc::new(Arc::clone(&shared.users))),
        };
        *user = Arc::downgrade(&reservation._user);

        // These numbers include the new reservation. The budget itself holds one handle of `users`.
        let group_bytes = own.used();
        let total_bytes = shared.used();
        let active_groups = Arc::strong_count(&shared.users) - 1;

        let fair_bytes = shared.max.saturating_sub(total_bytes) / active_groups;
        let is_fair = total_bytes <= shared.max / 2 || group_bytes <= fair_bytes;
        let is_first = group_bytes == bytes;
        if is_fair || is_first || bytes == 0 {
            Some(reservation)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One group after another reserves as much as it can, and releases nothing.
    #[test]
    fn any_number_of_stuck_groups_leaves_bytes_for_another() {
        const MAX: usize = 256 << 20;
        const COMMAND_BYTES: usize = 1 << 10;
        let budget = Budget::new(MAX);
        let mut held = Vec::new();

        for stuck in 1..=200 {
            let mut share = Share::new(&budget, MAX / 4);
            held.extend(std::iter::from_fn(|| share.try_reserve(COMMAND_BYTES)));

            // This is invariant 2 of `Share`.
            let free = MAX - budget.used();
            assert!(
                free > 0 && free + stuck * COMMAND_BYTES >= MAX / 2 / (stuck + 1),
                "{stuck} groups"
            );
            // The first two groups fit into half of the budget, so only their own limits apply.
            assert!(stuck > 2 || budget.used() == stuck * MAX / 4);
        }

        let mut other = Share::new(&budget, MAX / 4);
        assert!(other.try_reserve(MAX - budget.used()).is_some());

        drop(held);
        assert_eq!(budget.used(), 0);
        assert_eq!(Arc::strong_count(&budget.users), 1);
    }
}
