//! A flush that RocksDB may start at any moment, such as that of a manual compaction.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rocksdb::properties;

use crate::db::rocks::families::Families;

/// The announcement of such a flush. It starts a new WAL without a sync of the old one, so each
/// write until then first syncs the earlier writes.
///
/// Invariant: at most one flush is awaited at a time, because its cause holds the checkpoint lock.
pub(crate) struct AwaitedFlush {
    families: Arc<Families>,
    /// Whether an [`Announcement`] exists. While this is false, writes need not lock `end`.
    is_announced: AtomicBool,
    /// `None` while no flush is awaited.
    end: Mutex<Option<End>>,
}

/// The event that ends the wait before its [`Announcement`] is dropped.
enum End {
    /// The family's active memtable has fewer records than these, which only a flush can cause.
    FewerRecords { family: String, records: u64 },
    /// None, because the flush cannot be recognised.
    Unknown,
}

/// A guard that ends the wait when it is dropped, also after a panic.
pub(crate) struct Announcement<'a>(&'a AwaitedFlush);

impl Drop for Announcement<'_> {
    fn drop(&mut self) {
        *self.0.end.lock() = None;
        self.0.is_announced.store(false, Ordering::SeqCst);
    }
}

impl AwaitedFlush {
    pub(crate) fn new(families: &Arc<Families>) -> Self {
        AwaitedFlush {
            families: Arc::clone(families),
            is_announced: AtomicBool::new(false),
            end: Mutex::default(),
        }
    }

    /// Announces one flush of `family`.
    pub(crate) fn announce(&self, family: &str) -> Announcement<'_> {
        self.is_announced.store(true, Ordering::SeqCst);
        let mut end = self.end.lock();
        *end = Some(match self.active_records(family) {
            Some(records) => End::FewerRecords {
                family: family.to_owned(),
                records,
            },
            None => End::Unknown,
        });
        Announcement(self)
    }

    /// Returns whether the next write may go to a new WAL. After the flush, this is true once more.
    #[inline]
    pub(crate) fn may_precede_next_write(&self) -> bool {
        self.is_announced.load(Ordering::SeqCst) && self.poll()
    }

    /// Returns whether a flush was awaited, and ends the wait if it has happened.
    #[cold]
    fn poll(&self) -> bool {
        let mut end = self.end.lock();
        let was_awaited = end.is_some();
        if let Some(End::FewerRecords { family, records }) = &*end
            && self
                .active_records(family)
                .is_some_and(|now| now < *records)
        {
            *end = None;
        }
        was_awaited
    }

    /// Runs `flush`, with which the store itself empties a memtable. The awaited flush can no
    /// longer be recognised by that, so its wait lasts as long as its announcement.
    pub(crate) fn with_other_flush<T>(&self, flush: impl FnOnce() -> T) -> T {
        let mut end = self.end.lock();
        if end.is_some() {
            *end = Some(End::Unknown);
        }
        flush()
    }

    fn active_records(&self, family: &str) -> Option<u64> {
        self.families
            .property(family, properties::NUM_ENTRIES_ACTIVE_MEM_TABLE)
    }
}
