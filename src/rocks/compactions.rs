//! The coordination of manual compactions with writes; `db/space.rs` states its rules.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The state that writers share with the thread that compacts.
#[derive(Default)]
pub(crate) struct Compactions {
    events: Mutex<TableEvents>,
    has_events: Condvar,
    /// Whether `restraint` applies, which is all that a write reads otherwise.
    pub is_running: AtomicBool,
    pub(super) restraint: Mutex<Restraint>,
    pub ended: Condvar,
    /// Held by a manual compaction or by a checkpoint.
    pub checkpoint: Mutex<()>,
    pub is_cancelled: AtomicBool,
    /// Whether the disk was nearly full at the open. No version of RocksDB preallocates files then.
    pub was_nearly_full: bool,
    /// The number of tables that were dropped since the open, and of those whose entries were moved.
    pub drops: AtomicU64,
    pub moves: AtomicU64,
}

/// The events that can make a compaction worthwhile, and the end of the store.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TableEvents {
    /// Entries in segments have died.
    pub deleted_entries: bool,
    /// Other raft records were deleted.
    pub deleted_records: bool,
    pub flushed: bool,
    /// Entries were refused for lack of space.
    pub refused_entries: bool,
    pub closed: bool,
}

/// The demands of a manual compaction on writes.
#[derive(Default)]
pub(super) struct Restraint {
    /// Writes wait while fewer bytes are free.
    pub free_bytes_min: Option<u64>,
    /// The family that RocksDB may still flush, and the records in its memtable before. A lower
    /// number proves the flush.
    pub awaited_flush: Option<(String, u64)>,
}

/// Ends the restraint, also after a panic.
pub(super) struct Running<'a>(&'a Compactions);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut restraint = self.0.restraint.lock();
        *restraint = Restraint::default();
        self.0.is_running.store(false, Ordering::SeqCst);
        self.0.ended.notify_all();
    }
}

impl Compactions {
    pub(super) fn new(is_nearly_full: bool) -> Self {
        Compactions {
            was_nearly_full: is_nearly_full,
            ..Compactions::default()
        }
    }

    /// Records an event for [`Compactions::take_events`].
    pub(crate) fn update_events(&self, update: impl FnOnce(&mut TableEvents)) {
        let mut events = self.events.lock();
        let before = *events;
        update(&mut events);
        if *events != before {
            self.has_events.notify_one();
        }
    }

    /// Waits for the `pause` and then for an event, in all for the `timeout`, and returns the events since the last call.
    /// Only the close ends the pause.
    pub(crate) fn take_events(&self, pause: Duration, timeout: Duration) -> TableEvents {
        let (mut events, none) = (self.events.lock(), TableEvents::default());
        self.has_events
            .wait_while_for(&mut events, |events| !events.closed, pause);
        self.has_events.wait_while_for(
            &mut events,
            |events| *events == none,
            timeout.saturating_sub(pause),
        );
        let closed = events.closed;
        std::mem::replace(&mut events, TableEvents { closed, ..none })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.events.lock().closed
    }

    /// Waits for a moment, between two looks at RocksDB's background work.
    pub(super) fn pause(&self) {
        self.ended
            .wait_for(&mut self.restraint.lock(), Duration::from_millis(2));
    }

    pub(super) fn is_running(&self) -> bool {
        self.is_running.load(Ordering::SeqCst)
    }

    /// Restrains writes until the result is dropped.
    pub(super) fn start(&self, free_bytes_min: Option<u64>) -> Running<'_> {
        let mut restraint = self.restraint.lock();
        restraint.free_bytes_min = free_bytes_min;
        self.is_running.store(true, Ordering::SeqCst);
        Running(self)
    }

    /// Waits until no restraint applies, and runs `measure` before the next one starts.
    pub(super) fn while_idle<T>(&self, measure: impl FnOnce() -> T) -> T {
        let mut restraint = self.restraint.lock();
        self.ended.wait_while(&mut restraint, |_| self.is_running());
        measure()
    }

    /// Runs a flush of the store, which must not be taken for that of the compaction.
    pub(super) fn with_other_flush<T>(&self, flush: impl FnOnce() -> T) -> T {
        let mut restraint = self.restraint.lock();
        if let Some((_, records)) = &mut restraint.awaited_flush {
            *records = 0;
        }
        flush()
    }
}
