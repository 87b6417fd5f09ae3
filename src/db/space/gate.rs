//! Applies the [admission rule](super::rule) to the disks of one store, and waits for space that
//! the reclaimer is about to free. The [parent module](super) defines the terms.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::deleter::{Deleter, Deletion};
use super::disk::{Disk, Reservation};
use super::rule::{BulkWrite, Purpose, Sizes};
use crate::db::signals::closing::{Closing, sleep_briefly};
use crate::db::signals::mailbox::Mailbox;
use crate::error::{ErrorKind, Result};
use crate::fork;
use crate::snapshots::{SnapshotFiles, SnapshotSpace, remove_or_warn};

/// The longest wait of a write for the reclaimer.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The inputs of the admission rule. [`Space`](super::Space) shares them with the writers of
/// snapshot files. This type holds no handle of RocksDB, because a staged snapshot can outlive its
/// database.
pub(crate) struct Gate {
    pub(crate) sst_disk: Disk,
    pub(crate) wal_disk: Disk,
    /// The disk of the snapshot files, and their sizes. Set by
    /// [`Space::start`](super::Space::start).
    pub(crate) snapshots: OnceLock<(Disk, Arc<SnapshotFiles>)>,
    /// The latest result of [`segment_bytes`](super::rule::segment_bytes).
    pub(crate) segment_bytes: AtomicU64,
    /// The segment size of an empty store. It sets the margin on a disk that has the WAL, but no
    /// SST files.
    pub(crate) segment_bytes_min: u64,
    /// The latest value of [`Sizes::application_copy`].
    pub(crate) application_copy: AtomicU64,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) closing: Arc<Closing>,
    pub(crate) deleter: Deleter,
}

impl Gate {
    /// Reserves `bytes` on `disk`, if the admission rule accepts them.
    pub(crate) fn reserve(&self, disk: &Disk, purpose: Purpose, bytes: u64) -> Result<Reservation> {
        self.reserve_part(disk, purpose, bytes, bytes)
    }

    /// Checks that the admission rule would accept `bytes` on `disk`, and reserves nothing.
    pub(crate) fn check(&self, disk: &Disk, purpose: Purpose, bytes: u64) -> Result<()> {
        let bytes_to_hold = 0;
        self.reserve_part(disk, purpose, bytes, bytes_to_hold)
            .map(drop)
    }

    /// Checks that the admission rule accepts `bytes` on `disk`, and reserves only `bytes_to_hold`
    /// of them. The margin follows from the sizes of the last measurement.
    pub(crate) fn reserve_part(
        &self,
        disk: &Disk,
        purpose: Purpose,
        bytes: u64,
        bytes_to_hold: u64,
    ) -> Result<Reservation> {
        let segment = self.segment_bytes.load(Ordering::Relaxed);
        disk.reserve(purpose, bytes, bytes_to_hold, self.sizes(disk, segment))
    }

    /// Returns the sizes that determine the margins on `disk`, if a segment has `segment` bytes.
    /// Files on other disks do not count.
    pub(crate) fn sizes(&self, disk: &Disk, segment: u64) -> Sizes {
        let mut sizes = Sizes::default();
        if disk.is_same(&self.sst_disk) {
            sizes.segment = segment;
            sizes.application_copy = self.application_copy.load(Ordering::Relaxed);
        } else if disk.is_same(&self.wal_disk) {
            sizes.segment = self.segment_bytes_min;
        }

        if let Some((snapshot_disk, files)) = self.snapshots.get()
            && snapshot_disk.is_same(disk)
        {
            let usage = files.usage();
            sizes.largest_snapshot = usage.largest_current_bytes;
            sizes.new_snapshots = usage.new_bytes;
        }
        sizes
    }

    /// Calls `attempt` until it no longer fails for lack of space, and wakes the reclaimer after
    /// each such failure. Returns the last error once the reclaimer has freed all it can,
    /// `WAIT_MAX` has passed, or the store closes.
    ///
    /// A write that follows a compaction of the log therefore succeeds, and a refusal is rarely
    /// transient.
    pub(crate) fn retry<T>(&self, purpose: Purpose, attempt: impl Fn() -> Result<T>) -> Result<T> {
        // Wait for two rounds of the reclaimer, because the first may have begun before this call.
        // Entries wait for a third round: a snapshot that waits at the same time gives up after
        // two, and the entries can then use the space of its partial file.
        let rounds = match purpose {
            Purpose::Write(BulkWrite::Entries) => 3,
            _ => 2,
        };
        let last_round = self.mailbox.rounds_for_space() + rounds;
        let start = Instant::now();

        loop {
            let is_last_attempt = self.mailbox.rounds_for_space() >= last_round
                || start.elapsed() >= WAIT_MAX
                || self.closing.has_begun();
            match attempt() {
                Err(e) if e.kind() == ErrorKind::StorageFull && !is_last_attempt => {}
                result => return result,
            }

            self.mailbox.request_space();
            sleep_briefly();
        }
    }
}

impl SnapshotSpace for Gate {
    fn admit(&self, bytes: u64, write: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        let purpose = Purpose::Write(BulkWrite::Snapshot);
        let disk = match self.snapshots.get() {
            Some((snapshot_disk, _)) => snapshot_disk,
            None => &self.sst_disk,
        };

        match self.retry(purpose, || self.reserve(disk, purpose, bytes)) {
            Ok(_reservation) => write(),
            Err(refusal) => Err(io::Error::new(io::ErrorKind::StorageFull, refusal)),
        }
    }

    fn delete(&self, path: &Path) {
        // A staged snapshot that a child drops still belongs to the parent.
        if fork::is_child() {
            return;
        }

        // Keep a large file open across its deletion, so that the deleter can free it later.
        let deletion = Deletion::prepare(path);
        remove_or_warn(path);
        self.deleter.add(deletion);
    }
}
