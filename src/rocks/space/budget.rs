//! The rule applied to the disks of one store, and the wait for space that is about to return.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::compactions::Compactions;
use super::deleter::{Deleter, Deletion};
use super::disk::{Disk, Promise};
use super::rule::{BulkWrite, Purpose, Sizes};
use crate::error::{ErrorKind, Result};
use crate::files::snapshot::{SnapshotFiles, SnapshotSpace, remove_or_warn};

/// The longest wait of a write for the reclaimer.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The part of [`Space`](super::Space) that snapshot files share. It holds no handle of RocksDB,
/// because a staged snapshot can outlive its database.
pub(crate) struct Budget {
    pub(super) sst_disk: Disk,
    pub(super) wal_disk: Disk,
    pub(super) snapshots: OnceLock<(Disk, Arc<SnapshotFiles>)>,
    /// The latest result of [`segment_bytes`](super::rule::segment_bytes).
    pub(super) segment_bytes: AtomicU64,
    /// Its result for an empty store, which applies to a disk that has only the WAL.
    pub(super) segment_bytes_min: u64,
    /// The latest value of [`Sizes::application_copy`].
    pub(super) application_copy: AtomicU64,
    pub(super) compactions: Arc<Compactions>,
    pub(super) deleter: Deleter,
}

impl Budget {
    /// Applies the rule to `bytes` on any disk, and promises `kept` of them.
    pub(super) fn promise(
        &self,
        disk: &Disk,
        purpose: Purpose,
        bytes: u64,
        kept: u64,
    ) -> Result<Promise> {
        let segment = self.segment_bytes.load(Ordering::Relaxed);
        disk.promise(purpose, bytes, kept, self.sizes(disk, segment))
    }

    /// Returns the sizes of the store's files on any disk.
    pub(super) fn sizes(&self, disk: &Disk, segment: u64) -> Sizes {
        let mut sizes = Sizes::default();
        if disk.is_same(&self.sst_disk) {
            sizes.segment = segment;
            sizes.application_copy = self.application_copy.load(Ordering::Relaxed);
        } else if disk.is_same(&self.wal_disk) {
            sizes.segment = self.segment_bytes_min;
        }
        if let Some((_, files)) = self.snapshots.get().filter(|(own, _)| own.is_same(disk)) {
            (sizes.largest_snapshot, sizes.new_snapshots) = files.largest_and_new();
        }
        sizes
    }

    /// Repeats an attempt that lacks space until the reclaimer has freed all it can. A write that
    /// follows a compaction of the log therefore succeeds, and a refusal is rarely transient.
    pub(super) fn retry<T>(&self, purpose: Purpose, attempt: impl Fn() -> Result<T>) -> Result<T> {
        // Entries wait longer than snapshots, so that they get the space of a snapshot that gives
        // up.
        let rounds = 2 + u64::from(purpose == Purpose::Write(BulkWrite::Entries));
        let ended = || self.compactions.shortage_rounds.load(Ordering::SeqCst);
        // The first round may have begun before this call.
        let (last_round, start) = (ended() + rounds, Instant::now());
        loop {
            let is_last = ended() >= last_round
                || start.elapsed() >= WAIT_MAX
                || self.compactions.is_closed();
            match attempt() {
                Err(e) if e.kind() == ErrorKind::StorageFull && !is_last => {}
                result => return result,
            }
            self.compactions
                .update_events(|events| events.lacks_space = true);
            self.compactions.pause();
        }
    }
}

impl SnapshotSpace for Budget {
    fn admit(&self, bytes: u64, write: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        let purpose = Purpose::Write(BulkWrite::Snapshot);
        let disk = self
            .snapshots
            .get()
            .map_or(&self.sst_disk, |(disk, _)| disk);
        match self.retry(purpose, || self.promise(disk, purpose, bytes, bytes)) {
            Ok(_promise) => write(),
            Err(refusal) => Err(io::Error::new(io::ErrorKind::StorageFull, refusal)),
        }
    }

    fn delete(&self, path: &Path) {
        let deletion = Deletion::prepare(path);
        remove_or_warn(path);
        self.deleter.add(deletion);
    }
}
