//! Observes a node between its calls, and stops it there.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::rc::Rc;

use raft_rocks::RaftMachineStorage;

use super::history::History;
use crate::common::{logging, sync_marker_file, wal_files_in};

/// The content of the sync marker, and the newest WAL with its length after the sync that it records.
type Synced = (Vec<u8>, PathBuf, u64);

struct Stopped;

/// An open store. Its node passes a stop point at each message, at each change of its data, and at
/// each log line of `DurableNode`, which separate its writes. Without a history, it has no such points.
pub struct Probe {
    pub storage: RaftMachineStorage,
    history: Option<Rc<RefCell<History>>>,
    /// The last entry that the history has got from this store.
    reported: Cell<u64>,
    synced: Cell<Option<Synced>>,
    /// The number of stop points that the running node still passes.
    points_left: Cell<Option<u32>>,
}

impl Probe {
    pub fn new(storage: RaftMachineStorage, history: Option<Rc<RefCell<History>>>) -> Rc<Self> {
        let (reported, synced, points_left) = Default::default();
        Rc::new(Probe {
            storage,
            history,
            reported,
            synced,
            points_left,
        })
    }

    /// Runs calls of the node, and counts `points` down. Returns `None` if the node has stopped.
    pub fn stoppable<T>(
        self: &Rc<Self>,
        points: &mut Option<u32>,
        calls: impl FnOnce() -> T,
    ) -> Option<T> {
        if self.history.is_none() {
            return Some(calls());
        }

        let probe = Rc::downgrade(self);
        logging::listen(move |record| {
            if ["raft_rocks::node::ready", "raft_rocks::node::state"].contains(&record.target()) {
                probe.upgrade().unwrap().stop_point(0);
            }
        });

        self.points_left.set(*points);
        let result = catch_unwind(AssertUnwindSafe(calls));
        *points = self.points_left.take();
        match result {
            Err(panic) if !panic.is::<Stopped>() => resume_unwind(panic),
            result => result.ok(),
        }
    }

    /// Reports the entries up to `committed` or the stored commit index, and may stop the node.
    pub fn stop_point(&self, committed: u64) {
        let Some(history) = &self.history else {
            return;
        };

        // The previous call may have synced, and the next one may append to the WAL.
        self.synced();
        let first = self.storage.log_range().start.max(self.reported.get() + 1);
        let last = committed.max(self.storage.hard_state().commit);
        if first <= last {
            for entry in self.storage.read_entries(first..last + 1, None).unwrap() {
                history.borrow_mut().on_committed(&entry);
            }
            self.reported.set(last);
        }

        if let Some(left) = self.points_left.take() {
            let left = left.checked_sub(1);
            self.points_left
                .set(left.or_else(|| resume_unwind(Box::new(Stopped))));
        }
    }

    /// Returns the WAL of the last sync, and the length that a power cut leaves of it at least.
    pub fn synced(&self) -> (PathBuf, u64) {
        let database = self.storage.store().database();
        // The statistics of the group commit lack the syncs that precede the drop of a segment.
        let marker = std::fs::read(sync_marker_file(database.path().parent().unwrap())).unwrap();
        let known = self.synced.take().filter(|known| known.0 == marker);
        let (marker, wal, len) = known.unwrap_or_else(|| {
            let wal = wal_files_in(database.path()).pop().unwrap();
            // If the WAL was replaced just now, all of it is in an SST file.
            let len = wal.metadata().map_or(u64::MAX, |file| file.len());
            (marker, wal, len)
        });
        self.synced.set(Some((marker, wal.clone(), len)));
        (wal, len)
    }
}
