//! Observes a node between its calls, and stops it there.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use raft_rocks::RaftMachineStorage;

use super::disk;
use super::history::History;
use crate::common::{copy_live, logging, sync_marker_file, wal_files, wal_files_in};

/// The modules whose log lines are stop points, each with its file.
const STOP_MODULES: [(&str, &str); 5] = [
    ("raft_rocks_node::membership", "src/membership.rs"),
    ("raft_rocks_node::ready", "src/ready.rs"),
    (
        "raft_rocks_node::snapshot::producer",
        "src/snapshot/producer.rs",
    ),
    (
        "raft_rocks_node::state::compaction",
        "src/state/compaction.rs",
    ),
    (IMPORT_MODULE, "../../src/storage/owned_families/import.rs"),
];

/// The module of the store that logs each write of a `RowMachine`'s restore.
pub const IMPORT_MODULE: &str = "raft_rocks::storage::owned_families::import";

/// The last observed sync: the content of the sync marker, the newest WAL at that time, and the
/// length of that WAL.
type Synced = (Vec<u8>, PathBuf, u64);

/// The payload of the panic that stops a node at a stop point.
struct Stopped;

/// An open store, with the means to stop its node in the middle of a call.
///
/// A *stop point* is a moment at which the test can stop the node by a panic. The node passes one
/// at each message that it sends, at each change of its data, and at the log lines that
/// `DurableNode` emits between its writes. A cluster without a history has no stop points.
pub struct Probe {
    pub storage: RaftMachineStorage,
    history: Option<Rc<RefCell<History>>>,
    /// The last entry that the history has got from this store.
    reported: Cell<u64>,
    synced: Cell<Option<Synced>>,
    /// The number of stop points that the running node still passes.
    points_left: Cell<Option<u32>>,
    /// Whether the node has stopped. It turns a stop within `apply` into an error.
    has_stopped: Cell<bool>,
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
            has_stopped: Cell::new(false),
        })
    }

    /// Runs `calls`, in which the node passes at most `points` stop points and stops at the next.
    /// Subtracts the passed ones from `points`. Returns `None` if the node has stopped.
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
            let is_source = |(module, _): &(&str, &str)| *module == record.target();
            if STOP_MODULES.iter().any(is_source) {
                probe.upgrade().unwrap().stop_point(0);
            }
        });

        self.points_left.set(*points);
        let result = catch_unwind(AssertUnwindSafe(calls));
        logging::listen(|_| {});
        *points = self.points_left.take();
        let has_stopped = self.has_stopped.take();
        match result {
            Err(panic) if !panic.is::<Stopped>() => resume_unwind(panic),
            _ if has_stopped => None,
            result => result.ok(),
        }
    }

    /// Reports the newly committed entries to the history, and stops the node if it has no stop
    /// points left. `committed` is an index that the caller knows to be committed, or 0 to rely on
    /// the stored commit index alone.
    pub fn stop_point(&self, committed: u64) {
        let Some(history) = &self.history else {
            return;
        };

        disk::wait_until_written(&self.storage);

        // If the node has just synced, record the WAL's length before the next write adds to it.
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
            if left == 0 {
                self.has_stopped.set(true);
                resume_unwind(Box::new(Stopped));
            }
            self.points_left.set(Some(left - 1));
        }
    }

    /// Copies the store in `dir` to `image`, as a crash would leave it. `cut` gets the unsynced range
    /// of the WAL, and may return its new length. Returns whether it has.
    pub fn write_crash_image(
        &self,
        dir: &Path,
        image: &Path,
        cut: impl FnOnce(Range<u64>) -> Option<u64>,
    ) -> bool {
        disk::wait_until_written(&self.storage);
        copy_live(self.storage.store(), dir, image);

        let (synced_wal, synced) = self.synced();
        let wal = wal_files(image).pop().unwrap();
        let len = wal.metadata().unwrap().len();
        let has_unsynced_writes = synced_wal.file_name() == wal.file_name() && synced < len;
        if has_unsynced_writes && let Some(new_len) = cut(synced..len) {
            let wal = File::options().write(true).open(wal).unwrap();
            wal.set_len(new_len).unwrap();
            return true;
        }
        false
    }

    /// Returns the WAL of the last sync, and the length of its part that survives any power cut.
    pub fn synced(&self) -> (PathBuf, u64) {
        let database = self.storage.store().database();

        // A changed sync marker reveals a new sync. The statistics of the group commit would not
        // do, because they lack the syncs that precede the drop of a segment.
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

/// A log target is the path of its module, so a move of the file would silently remove stop points.
#[test]
fn each_module_with_stop_points_has_log_lines() {
    let package = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    for (module, file) in STOP_MODULES {
        let source = std::fs::read_to_string(package.join(file)).unwrap_or_default();

        assert!(source.contains(" log::"), "{module} has no log line");
    }
}
