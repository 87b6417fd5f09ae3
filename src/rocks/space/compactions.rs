//! The state that writers share with the reclaimer.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The events for the reclaimer, and the demands of its rewrites on writes.
#[derive(Default)]
pub(crate) struct Compactions {
    events: Mutex<SstEvents>,
    has_events: Condvar,
    /// Whether `awaited_flush` applies. While this is false, writes need not lock that field.
    is_running: AtomicBool,
    /// The family that RocksDB may still flush, and the records in its memtable before. A lower
    /// number proves the flush.
    pub awaited_flush: Mutex<Option<(String, u64)>>,
    /// Held by each step of the reclaimer, or by a checkpoint.
    pub checkpoint: Mutex<()>,
    pub is_cancelled: AtomicBool,
    /// The number of rounds that the reclaimer has completed for writes that lacked space.
    pub shortage_rounds: AtomicU64,
    /// The number of SST files that were dropped since the open, and of those whose entries were
    /// moved.
    pub drops: AtomicU64,
    pub moves: AtomicU64,
}

/// The events that can make a compaction worthwhile, and the end of the store.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SstEvents {
    /// Entries in segments were deleted or replaced.
    pub deleted_entries: bool,
    /// Other raft records were deleted.
    pub deleted_records: bool,
    pub flushed: bool,
    /// The rule has refused a write.
    pub lacks_space: bool,
    pub closed: bool,
}

/// Ends the wait for a flush, also after a panic.
pub(crate) struct Running<'a>(&'a Compactions);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        *self.0.awaited_flush.lock() = None;
        self.0.is_running.store(false, Ordering::SeqCst);
    }
}

impl Compactions {
    /// Records an event for [`Compactions::take_events`].
    pub(crate) fn update_events(&self, update: impl FnOnce(&mut SstEvents)) {
        let mut events = self.events.lock();
        let before = *events;
        update(&mut events);
        if *events != before {
            self.has_events.notify_one();
        }
    }

    /// Sleeps for `pause`, and then waits for an event until `timeout` has passed in total. Returns
    /// the events since the last call. Only the close of the store interrupts the pause.
    pub(crate) fn take_events(&self, pause: Duration, timeout: Duration) -> SstEvents {
        let (mut events, none) = (self.events.lock(), SstEvents::default());
        self.has_events
            .wait_while_for(&mut events, |events| !events.closed, pause);
        self.has_events.wait_while_for(
            &mut events,
            |events| *events == none,
            timeout.saturating_sub(pause),
        );
        let closed = events.closed;
        std::mem::replace(&mut events, SstEvents { closed, ..none })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.events.lock().closed
    }

    /// Waits for a moment, between two looks at RocksDB's background work.
    pub(crate) fn pause(&self) {
        // Parking the thread would consume a wake-up that is meant for the application.
        Condvar::new().wait_for(&mut self.events.lock(), Duration::from_millis(2));
    }

    pub(crate) fn is_running(&self) -> bool {
        self.is_running.load(Ordering::SeqCst)
    }

    /// Makes writes look at `awaited_flush` until the result is dropped.
    pub(crate) fn start(&self) -> Running<'_> {
        self.is_running.store(true, Ordering::SeqCst);
        Running(self)
    }

    /// Runs a flush of the store, which must not be taken for that of the compaction.
    pub(crate) fn with_other_flush<T>(&self, flush: impl FnOnce() -> T) -> T {
        let mut awaited = self.awaited_flush.lock();
        if let Some((_, records)) = &mut *awaited {
            *records = 0;
        }
        flush()
    }
}
