//! Limits of memory for queues and calls.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The bytes that each item counts in addition to its data, so that tiny items are bounded too.
const ITEM_OVERHEAD_BYTES: usize = 512;

/// A number of bytes that items share. An item that is larger than the budget reserves all of it,
/// so it is admitted only while no other item has a reservation.
#[derive(Debug)]
pub(crate) struct Budget {
    free: Arc<Semaphore>,
    bytes: u32,
}

/// Returns its bytes to the budget when it is dropped.
pub(crate) struct Reservation {
    _permit: Option<OwnedSemaphorePermit>,
}

impl Budget {
    pub(crate) fn new(bytes: u32) -> Self {
        let free = Arc::new(Semaphore::new(bytes as usize));
        Budget { free, bytes }
    }

    /// Waits until an item fits. Callers are served in their order.
    pub(crate) async fn reserve(&self, len: usize) -> Reservation {
        // Only a closed semaphore fails, and this one is never closed.
        let permit = Arc::clone(&self.free)
            .acquire_many_owned(self.cost(len))
            .await;
        Reservation {
            _permit: permit.ok(),
        }
    }

    pub(crate) fn try_reserve(&self, len: usize) -> Option<Reservation> {
        let permit = Arc::clone(&self.free)
            .try_acquire_many_owned(self.cost(len))
            .ok()?;
        Some(Reservation {
            _permit: Some(permit),
        })
    }

    /// Reserves the whole budget: waits until all earlier reservations are dropped, and blocks
    /// later reservations until the result is dropped.
    pub(crate) async fn reserve_all(&self) -> Reservation {
        self.reserve(usize::MAX).await
    }

    /// Returns the bytes that an item of `len` bytes reserves, which are at most the whole budget.
    fn cost(&self, len: usize) -> u32 {
        let bytes = u32::try_from(len.saturating_add(ITEM_OVERHEAD_BYTES));
        bytes.unwrap_or(u32::MAX).min(self.bytes)
    }
}
