//! The coordination of manual compactions with writes; `db/space.rs` states its rules.

use std::sync::atomic::{AtomicBool, Ordering};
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
}

/// The events that can make a compaction worthwhile, and the end of the store.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TableEvents {
    pub deleted: bool,
    pub flushed: bool,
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
        *self.0.restraint.lock() = Restraint::default();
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

    /// Records an event for [`Compactions::wait_for_events`].
    pub(crate) fn update_events(&self, update: impl FnOnce(&mut TableEvents)) {
        let mut events = self.events.lock();
        let before = *events;
        update(&mut events);
        if *events != before {
            self.has_events.notify_one();
        }
    }

    /// Waits until the events differ from `known`, or for the timeout, and returns them.
    pub(crate) fn wait_for_events(&self, known: TableEvents, timeout: Duration) -> TableEvents {
        let mut events = self.events.lock();
        let is_known = |events: &mut TableEvents| *events == known;
        self.has_events
            .wait_while_for(&mut events, is_known, timeout);
        *events
    }

    pub(super) fn is_running(&self) -> bool {
        self.is_running.load(Ordering::SeqCst)
    }

    /// Restrains writes until the result is dropped.
    pub(super) fn start(&self, free_bytes_min: Option<u64>) -> Running<'_> {
        self.restraint.lock().free_bytes_min = free_bytes_min;
        self.is_running.store(true, Ordering::SeqCst);
        Running(self)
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
