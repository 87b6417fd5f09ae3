//! The state that writers share with the reclaimer.
//!
//! Writers wake the reclaimer with [`SstEvents`]. In the other direction, a rewrite announces that
//! RocksDB may flush at any moment. That flush starts a new WAL without a sync of the old WAL, so
//! until it has happened, each write first syncs the earlier writes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The events that wake the reclaimer, and the state of its work that other threads need.
#[derive(Default)]
pub(crate) struct Compactions {
    events: Mutex<SstEvents>,
    has_events: Condvar,
    /// Whether `awaited_flush` applies. While this is false, writes need not lock that field.
    is_running: AtomicBool,
    /// While this is set, each write first syncs the earlier writes.
    pub awaited_flush: Mutex<Option<AwaitedFlush>>,
    /// Keeps the checkpoint of a backup from overlapping a drop, a move or a rewrite.
    pub checkpoint: Mutex<()>,
    /// Whether the close of the store has cancelled rewrites and the scans that prepare them.
    pub is_cancelled: AtomicBool,
    /// The number of rounds that the reclaimer has completed for writes that lacked space.
    pub rounds_for_refused_writes: AtomicU64,
    /// The number of SST files that were dropped since the open.
    pub drops: AtomicU64,
    /// The number of SST files whose live entries were moved since the open.
    pub moves: AtomicU64,
}

/// A flush that RocksDB may start at any moment.
pub(crate) struct AwaitedFlush {
    pub family: String,
    /// The number of records in the family's active memtable when the wait began. Once the memtable
    /// has fewer records, the flush has happened. `None` if the flush cannot be recognised in this
    /// way, so that the wait lasts until the [`RunningCompaction`] is dropped.
    pub records_before: Option<u64>,
}

/// The events that can make a compaction worthwhile, and the end of the store.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SstEvents {
    /// Entries in segments were deleted or replaced.
    pub deleted_entries: bool,
    /// Other raft records were deleted.
    pub deleted_records: bool,
    /// A flush has begun, so there will be new SST files.
    pub flushed: bool,
    /// The admission rule has refused a write.
    pub lacks_space: bool,
    /// The store is closing. Unlike the other events, this one is never cleared.
    pub closed: bool,
}

/// A guard that clears [`Compactions::awaited_flush`] when it is dropped, also after a panic.
pub(crate) struct RunningCompaction<'a>(&'a Compactions);

impl Drop for RunningCompaction<'_> {
    fn drop(&mut self) {
        *self.0.awaited_flush.lock() = None;
        self.0.is_running.store(false, Ordering::SeqCst);
    }
}

impl Compactions {
    /// Lets `update` set events, and wakes the reclaimer in [`Compactions::take_events`] if any of
    /// them is new.
    pub(crate) fn update_events(&self, update: impl FnOnce(&mut SstEvents)) {
        let mut events = self.events.lock();
        let before = *events;
        update(&mut events);
        if *events != before {
            self.has_events.notify_one();
        }
    }

    /// Asks the reclaimer to free all the space that it can, because a write does not fit.
    pub(super) fn request_space(&self) {
        self.update_events(|events| events.lacks_space = true);
    }

    /// Sleeps for `pause`, and then waits for an event until `timeout` has passed in total. Returns
    /// the events since the last call. Only the close of the store interrupts the pause.
    pub(crate) fn take_events(&self, pause: Duration, timeout: Duration) -> SstEvents {
        let mut events = self.events.lock();
        let no_events = SstEvents::default();

        self.has_events
            .wait_while_for(&mut events, |events| !events.closed, pause);
        self.has_events.wait_while_for(
            &mut events,
            |events| *events == no_events,
            timeout.saturating_sub(pause),
        );

        // Clear all events except the close, which later calls have to see too.
        let closed = events.closed;
        std::mem::replace(
            &mut events,
            SstEvents {
                closed,
                ..no_events
            },
        )
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.events.lock().closed
    }

    /// Sleeps for a moment, between two checks of a loop that polls background work.
    pub(crate) fn sleep_briefly(&self) {
        // Wait on a private condition variable, which is never notified. `events` only serves as
        // the mutex that such a wait requires. This may be a thread of the application, and parking
        // it could consume an `unpark` that the application relies on.
        Condvar::new().wait_for(&mut self.events.lock(), Duration::from_millis(2));
    }

    /// Returns whether a guard from `start` exists, so that writes have to check `awaited_flush`.
    pub(crate) fn is_running(&self) -> bool {
        self.is_running.load(Ordering::SeqCst)
    }

    /// Makes writes look at `awaited_flush` until the result is dropped.
    pub(crate) fn start(&self) -> RunningCompaction<'_> {
        self.is_running.store(true, Ordering::SeqCst);
        RunningCompaction(self)
    }

    /// Runs a flush that the store itself starts.
    ///
    /// Writers recognise a compaction's flush by a memtable with fewer records than the count in
    /// `awaited_flush`. A flush that the store starts empties the memtable too, and would end their
    /// syncs too early. This function therefore discards the count, so that writers keep syncing
    /// until the compaction ends.
    pub(crate) fn with_other_flush<T>(&self, flush: impl FnOnce() -> T) -> T {
        let mut awaited = self.awaited_flush.lock();
        if let Some(awaited) = &mut *awaited {
            awaited.records_before = None;
        }
        flush()
    }
}
