//! The limits that the nodes of a host share while they run. This module does no I/O.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// The counters of a host. Only its thread uses them; they are atomic so that a node is `Send`.
///
/// Invariant: at most `permits_max` permits exist, together with those that have ended since the
/// host's call began. A snapshot that blocks the host thus counts although it ends at once.
pub(crate) struct Budget {
    permits_max: usize,
    taken_permits: AtomicUsize,
    /// The part of `taken_permits` that the next call can use again.
    ended_permits: AtomicUsize,
    /// The entries and snapshots that the nodes have accepted, and have not passed to the store.
    unwritten_bytes: AtomicU64,
}

/// The right of a node to write, send or delete snapshots.
pub(crate) struct Permit(Arc<Budget>);

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.ended_permits.fetch_add(1, Ordering::Relaxed);
    }
}

impl Budget {
    pub(crate) fn new(permits_max: usize) -> Arc<Self> {
        Arc::new(Budget {
            permits_max,
            taken_permits: AtomicUsize::new(0),
            ended_permits: AtomicUsize::new(0),
            unwritten_bytes: AtomicU64::new(0),
        })
    }

    /// Begins a call of the host, in which the nodes pass all that they have accepted to the store.
    pub(crate) fn begin_call(&self) {
        let ended = self.ended_permits.swap(0, Ordering::Relaxed);
        self.taken_permits.fetch_sub(ended, Ordering::Relaxed);
        self.unwritten_bytes.store(0, Ordering::Relaxed);
    }

    pub(crate) fn take_permit(self: &Arc<Self>) -> Option<Permit> {
        if self.taken_permits.load(Ordering::Relaxed) >= self.permits_max {
            return None;
        }

        self.taken_permits.fetch_add(1, Ordering::Relaxed);
        Some(Permit(Arc::clone(self)))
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
        let _running = budget.take_permit().unwrap();
        drop(budget.take_permit().unwrap());
        assert!(budget.take_permit().is_none());

        budget.begin_call();

        let _next = budget.take_permit().unwrap();
        assert!(budget.take_permit().is_none());
    }
}
