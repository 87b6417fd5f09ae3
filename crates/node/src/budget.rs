//! The limits that the nodes of a host share while they run. This module does no I/O.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// The counters of a host. Only its thread uses them; they are synchronised so that a node is `Send`.
pub(crate) struct Budget {
    permits: Mutex<Permits>,
    /// The entries and snapshots that the nodes have accepted, and have not passed to the store.
    unwritten_bytes: AtomicU64,
}

/// Invariants:
/// 1. The free, the ended and the existing permits add up to the host's limit.
/// 2. A node gets a permit only if one remains for each node that has waited longer.
#[derive(Default)]
struct Permits {
    free: usize,
    /// The permits that have ended since the host's call began, and that only the next call can use
    /// again. A snapshot that blocks the host thus counts although it ends at once.
    ended: usize,
    /// The numbers of the existing tickets.
    queue: BTreeSet<u64>,
}

/// A node's place in the queue for a [`Permit`].
pub(crate) struct Ticket {
    budget: Arc<Budget>,
    number: u64,
}

impl Ticket {
    /// Exchanges the ticket for a permit, or returns it if the node has to wait.
    pub(crate) fn redeem(self) -> Result<Permit, Ticket> {
        let mut permits = self.budget.permits.lock();
        let free = permits.free;
        let earlier = permits.queue.range(..self.number).take(free).count();
        if earlier == free {
            drop(permits);
            return Err(self);
        }

        permits.free -= 1;
        Ok(Permit(Arc::clone(&self.budget)))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.budget.permits.lock().queue.remove(&self.number);
    }
}

/// The right of a node to write, send or delete snapshots.
pub(crate) struct Permit(Arc<Budget>);

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.permits.lock().ended += 1;
    }
}

impl Budget {
    pub(crate) fn new(permits_max: usize) -> Arc<Self> {
        let permits = Permits {
            free: permits_max,
            ..Permits::default()
        };
        Arc::new(Budget {
            permits: Mutex::new(permits),
            unwritten_bytes: AtomicU64::new(0),
        })
    }

    /// Begins a call of the host, in which the nodes pass all that they have accepted to the store.
    pub(crate) fn begin_call(&self) {
        let mut permits = self.permits.lock();
        permits.free += std::mem::take(&mut permits.ended);
        self.unwritten_bytes.store(0, Ordering::Relaxed);
    }

    /// Returns the place at the end of the queue.
    pub(crate) fn take_ticket(self: &Arc<Self>) -> Ticket {
        let queue = &mut self.permits.lock().queue;
        let number = queue.last().map_or(0, |last| last + 1);
        queue.insert(number);

        Ticket {
            budget: Arc::clone(self),
            number,
        }
    }

    pub(crate) fn unwritten_bytes(&self) -> u64 {
        self.unwritten_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn add_unwritten(&self, bytes: u64) {
        self.unwritten_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// Returns the size to which the longest logs have to be cut, so that all together take at most
/// `bytes_max`. Returns `None` if they do so already.
///
/// With logs of 1, 2, 10 and 20 bytes and a limit of 13, the two short ones stay as they are. That
/// leaves 10 bytes for the other two, so the result is 5.
pub(crate) fn log_limit(mut log_bytes: Vec<u64>, bytes_max: u64) -> Option<u64> {
    if log_bytes.iter().sum::<u64>() <= bytes_max {
        return None;
    }

    log_bytes.sort_unstable();
    let mut remaining_bytes = bytes_max;
    let mut remaining_logs = log_bytes.len() as u64;
    for bytes in log_bytes {
        let equal_share = remaining_bytes / remaining_logs;
        if bytes > equal_share {
            return Some(equal_share);
        }
        remaining_bytes -= bytes;
        remaining_logs -= 1;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_logs_leave_their_share_to_the_long_ones() {
        assert_eq!(log_limit(vec![20, 1, 10, 2], 13), Some(5));
        assert_eq!(log_limit(vec![20, 1, 10, 2], 32), Some(19));
        assert_eq!(log_limit(vec![20, 1, 10, 2], 33), None);
        assert_eq!(log_limit(vec![0, 7], 0), Some(0));
    }

    #[test]
    fn ended_permit_returns_only_with_the_next_call() {
        let budget = Budget::new(2);
        let take_permit = || budget.take_ticket().redeem().ok();
        let _running = take_permit().unwrap();
        drop(take_permit().unwrap());
        assert!(take_permit().is_none());

        budget.begin_call();

        let _next = take_permit().unwrap();
        assert!(take_permit().is_none());
    }

    #[test]
    fn free_permit_waits_for_the_earlier_ticket_until_that_is_dropped() {
        let budget = Budget::new(1);
        let (earlier, later) = (budget.take_ticket(), budget.take_ticket());

        let later = later.redeem().err().unwrap();
        drop(earlier);

        assert!(later.redeem().is_ok());
    }
}
