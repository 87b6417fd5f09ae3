//! The coordination of manual compactions with writes; `db/compaction.rs` states its rules.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Condvar, Mutex};

/// The state that writers share with the thread that compacts.
#[derive(Default)]
pub(super) struct Compactions {
    pub events: Mutex<TableEvents>,
    pub has_events: Condvar,
    /// Whether `restraint` applies, which is all that a write reads otherwise.
    pub is_running: AtomicBool,
    pub restraint: Mutex<Restraint>,
    pub ended: Condvar,
    /// Held by a manual compaction or by a checkpoint.
    pub checkpoint: Mutex<()>,
    pub is_cancelled: AtomicBool,
    /// Whether RocksDB's own compactions are off since an open on a nearly full disk.
    pub is_deferred: AtomicBool,
    /// Such an open also switches preallocation off.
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
            is_deferred: AtomicBool::new(is_nearly_full),
            was_nearly_full: is_nearly_full,
            ..Compactions::default()
        }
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
