//! Memory budget for large requests and replies of all connections.
//!
//! Each connection may use a small amount freely. Memory beyond that is taken from a shared budget,
//! and a connection waits while it is exhausted.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Memory that each connection may use without asking.
pub const FREE_BYTES: usize = 64 << 10;

/// Granularity of the budget: a semaphore accepts at most 2^32 permits at once.
const UNIT_BYTES: usize = 1 << 10;

/// Timeout for memory that other connections use.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);

/// Memory that all connections share.
#[derive(Clone, Debug)]
pub struct Budget {
    units: Arc<Semaphore>,
    bytes: usize,
    timeout: Duration,
}

/// The part of the budget that one connection uses.
#[derive(Debug)]
pub struct Share {
    budget: Budget,
    held: Option<OwnedSemaphorePermit>,
}

impl Budget {
    pub fn new(bytes: usize) -> Self {
        let units = Arc::new(Semaphore::new(bytes / UNIT_BYTES));
        Budget {
            units,
            bytes,
            timeout: MEMORY_TIMEOUT,
        }
    }

    /// Returns whether at least half of the memory is unused.
    pub fn is_half_free(&self) -> bool {
        self.units.available_permits() * UNIT_BYTES >= self.bytes / 2
    }

    /// Creates an empty share.
    pub fn share(&self) -> Share {
        Share {
            budget: self.clone(),
            held: None,
        }
    }
}

impl Share {
    /// Grows the share to at least `bytes`; returns `false`, without a change, if the budget is
    /// exhausted.
    pub fn try_hold(&mut self, bytes: usize) -> bool {
        let Some(more) = self.missing_units(bytes) else {
            return true;
        };
        let Ok(taken) = Arc::clone(&self.budget.units).try_acquire_many_owned(more) else {
            return false;
        };

        self.add(taken);
        true
    }

    /// Like [`try_hold`](Share::try_hold), but waits for other connections to release memory.
    pub async fn hold(&mut self, bytes: usize) -> bool {
        let Some(more) = self.missing_units(bytes) else {
            return true;
        };

        let taken = Arc::clone(&self.budget.units).acquire_many_owned(more);
        match timeout(self.budget.timeout, taken).await {
            Ok(Ok(taken)) => {
                self.add(taken);
                true
            }
            _ => false,
        }
    }

    /// Returns all memory to the budget.
    pub fn release(&mut self) {
        self.held = None;
    }

    /// Returns how many more units the share needs to cover `bytes`, or `None` if it has enough.
    fn missing_units(&self, bytes: usize) -> Option<u32> {
        let wanted = if bytes <= FREE_BYTES {
            0
        } else {
            bytes.div_ceil(UNIT_BYTES)
        };
        let held = self.held.as_ref().map_or(0, |held| held.num_permits());
        if wanted <= held {
            return None;
        }
        Some(u32::try_from(wanted - held).unwrap_or(u32::MAX))
    }

    fn add(&mut self, taken: OwnedSemaphorePermit) {
        match &mut self.held {
            Some(held) => held.merge(taken),
            None => self.held = Some(taken),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hold_waits_for_released_memory() {
        let mut budget = Budget::new(1 << 20);
        budget.timeout = Duration::from_millis(20);
        let mut one = budget.share();
        let mut other = budget.share();

        // One share takes 900 of the 1,024 KiB, so the other cannot get 200.
        assert!(one.try_hold(FREE_BYTES));
        assert!(one.try_hold(900 << 10));
        assert!(one.try_hold(1 << 10), "already held");
        assert!(!other.try_hold(200 << 10));
        assert!(!other.hold(200 << 10).await, "nothing is released");
        assert!(other.hold(FREE_BYTES).await);

        // With enough time, a waiting share gets the memory that the first releases.
        budget.timeout = MEMORY_TIMEOUT;
        let mut other = budget.share();
        let waits = tokio::spawn(async move { other.hold(200 << 10).await });
        tokio::task::yield_now().await;
        one.release();
        assert!(waits.await.unwrap());
    }
}
