//! The sync marker: a file next to the database that records how far the WAL has been synced.
//!
//! The end of a WAL does not show whether the WAL once was longer. Before the store acknowledges
//! synced writes, it therefore records the last of RocksDB's sequence numbers that the sync
//! covered. At the next open, a WAL that ends before that number has lost acknowledged writes,
//! whereas invalid bytes after it are taken for a torn write.
//!
//! The file has two [slots](slot). One holds a synced record, and [`SyncMarker::record`] overwrites
//! the other, which is then *dirty*. Each sync of the file swaps their roles.
//!
//! - Under [`SyncMarkerPolicy::Strict`], each new record is synced at once.
//! - Under [`SyncMarkerPolicy::Background`], a thread syncs the file [`SYNC_INTERVAL`] after a slot
//!   became dirty, and when the marker is dropped. The thread holds the marker's lock during the
//!   sync, because neither slot may be written then. One acknowledgement per interval can thus wait
//!   for this sync in addition to that of the WAL. Avoiding the wait would take a third slot.
//!
//! Invariants:
//! 1. The marker is never ahead of the WAL: it records the sequence number of a write only after a
//!    sync of the WAL that began after that write. The kernel may therefore write the marker to the
//!    disk at any time.
//! 2. At most one slot is dirty. The store syncs it before it writes to the other one, so that a
//!    power cut cannot tear both.
//! 3. Sequence numbers and counters never fall.
//! 4. The file always has a valid slot, because a new file is written under another name, synced
//!    and then renamed.
//! 5. A failed sync is final: [`SyncMarker::check`] and [`SyncMarker::record`] report it from then
//!    on.

pub(crate) mod slot;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::config::SyncMarkerPolicy;
use crate::error::{CorruptionKind, Error, Reason, Result, copy_io_error};
use crate::files::changes::write_whole;
use crate::format::record::STORE_VERSION;
use crate::thread::spawn;
use slot::{FILE_LEN, MarkerRecord, RECORD_LEN, Slot};

const FILE: &str = "sync-marker";
/// The time for which a slot stays dirty before the background thread syncs it.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the path of a store's sync marker.
pub(crate) fn path(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

/// Returns the newest record of a store's sync marker and its slot, or `None` if there is no file.
///
/// # Errors
/// [`Reason::Corruption`]: neither slot is valid. [`Reason::UnsupportedFormat`]: a newer version
/// wrote the file. [`Reason::Io`]: the file cannot be read.
pub(crate) fn read(dir: &Path) -> Result<Option<(MarkerRecord, Slot)>> {
    read_file(&path(dir))
}

/// Reads the marker at `path`, as [`read`] does.
pub(super) fn read_file(path: &Path) -> Result<Option<(MarkerRecord, Slot)>> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(Error::io("read", path, e)),
    };

    if let Some(newest) = MarkerRecord::newest(&bytes) {
        return Ok(Some(newest));
    }

    // Neither slot is valid in this format. That is corruption, unless the format is a newer one.
    if let Some(version) = MarkerRecord::newer_version(&bytes) {
        return Err(Error(Reason::UnsupportedFormat {
            found: version.into(),
            supported: STORE_VERSION,
        }));
    }
    Err(Error::corruption(
        CorruptionKind::SyncMarker,
        path.display().to_string(),
        "at least one valid slot",
        format!("{} bytes without one", bytes.len()),
    ))
}

/// Creates or replaces the marker atomically and durably, with `record` in its first slot.
pub(crate) fn write_new(dir: &Path, record: &MarkerRecord) -> Result<()> {
    write_new_file(&path(dir), record)
}

/// Creates or replaces the marker at `path`, as [`write_new`] does.
pub(super) fn write_new_file(path: &Path, record: &MarkerRecord) -> Result<()> {
    let mut bytes = record.encode().to_vec();
    bytes.resize(FILE_LEN, 0);
    write_whole(path, ".tmp", &bytes)
}

/// The sync marker of an open store.
pub(crate) struct SyncMarker {
    shared: Arc<MarkerFile>,
    /// The thread that syncs the file under [`SyncMarkerPolicy::Background`].
    syncer: Option<thread::JoinHandle<()>>,
}

/// The open file and its state, which a [`SyncMarker`] shares with its background thread.
struct MarkerFile {
    file: File,
    path: PathBuf,
    policy: SyncMarkerPolicy,
    state: Mutex<MarkerState>,
    /// Signals that the file is dirty or the marker is being closed.
    changed: Condvar,
    /// The error of the first failed sync. It is outside of `state`, so that [`SyncMarker::check`]
    /// does not wait for the lock, which is held during a sync.
    failure: OnceLock<io::Error>,
    /// The number of successful syncs.
    syncs: AtomicU64,
}

struct MarkerState {
    /// The newest record in the file, which may not be synced yet.
    last: MarkerRecord,
    /// The slot to write to; the other one is valid and synced.
    slot: Slot,
    /// Whether `slot` was written since the last sync.
    is_dirty: bool,
    /// Tells the background thread to sync a dirty slot and exit.
    is_closing: bool,
}

impl SyncMarker {
    #[cfg(test)]
    pub(crate) fn create(dir: &Path, store_id: [u8; 16], policy: SyncMarkerPolicy) -> Result<Self> {
        let record = MarkerRecord {
            store_id,
            ..MarkerRecord::of_creation()
        };
        write_new(dir, &record)?;
        SyncMarker::open(dir, (record, Slot::First), policy)
    }

    /// Opens an existing marker for writing. `last` is the result of [`read`].
    pub(crate) fn open(
        dir: &Path,
        last: (MarkerRecord, Slot),
        policy: SyncMarkerPolicy,
    ) -> Result<Self> {
        SyncMarker::open_file(path(dir), last, policy)
    }

    /// Opens the marker at `path`, as [`SyncMarker::open`] does.
    pub(super) fn open_file(
        path: PathBuf,
        last: (MarkerRecord, Slot),
        policy: SyncMarkerPolicy,
    ) -> Result<Self> {
        let file = File::options().write(true).open(&path);
        let file = file.map_err(|e| Error::io("open", &path, e))?;

        // A killed process may have left its last record in the page cache only. Sync that slot
        // before the other one is overwritten (invariant 2).
        file.sync_data().map_err(|e| Error::io("sync", &path, e))?;

        SyncMarker::start(MarkerFile::new(file, path, last, policy))
    }

    /// Returns the marker, and starts its background thread if the policy needs one.
    fn start(shared: MarkerFile) -> Result<Self> {
        let shared = Arc::new(shared);
        let syncer = if shared.policy == SyncMarkerPolicy::Background {
            let shared = Arc::clone(&shared);
            Some(spawn("raft-rocks-marker", move || {
                shared.sync_periodically()
            })?)
        } else {
            None
        };

        Ok(SyncMarker { shared, syncer })
    }

    /// Records that the WAL is durable up to the sequence number `sequence`, unless the marker has
    /// reached that number already. Syncs the file under the `Strict` policy, and otherwise leaves
    /// the sync to the background thread.
    ///
    /// The caller must have completed a sync of the WAL that began after that write (invariant 1).
    ///
    /// # Errors
    /// [`Reason::SyncMarker`]: the store must not acknowledge anything from now on.
    pub(crate) fn record(&self, sequence: u64) -> Result<()> {
        let shared = &*self.shared;
        let mut state = shared.state.lock();
        self.check()?;
        if sequence <= state.last.sequence {
            return Ok(());
        }

        let next = MarkerRecord {
            counter: state.last.counter + 1,
            sequence,
            ..state.last
        };
        shared.write(&next.encode(), state.slot)?;
        state.last = next;

        let was_dirty = std::mem::replace(&mut state.is_dirty, true);
        if shared.policy == SyncMarkerPolicy::Strict {
            // The condition variable needs a plain mutex, so let a waiting reader in explicitly.
            let synced = shared.sync(&mut state);
            MutexGuard::unlock_fair(state);
            return synced;
        }
        if !was_dirty {
            shared.changed.notify_one();
        }
        Ok(())
    }

    /// Durably gives both slots the newest format version, because an older release would use any
    /// slot of its own. This overwrites the file, and so needs no disk space.
    ///
    /// # Errors
    /// As [`SyncMarker::record`].
    pub(crate) fn upgrade(&self) -> Result<()> {
        let shared = &*self.shared;
        let mut state = shared.state.lock();
        self.check()?;

        // Each sync directs the next write to the other slot.
        for _ in [Slot::First, Slot::Second] {
            let next = MarkerRecord {
                version: slot::VERSION,
                counter: state.last.counter + 1,
                ..state.last
            };
            shared.write(&next.encode(), state.slot)?;
            state.last = next;
            shared.sync(&mut state)?;
        }
        Ok(())
    }

    /// Checks that no sync has failed. Does not wait for a running one.
    ///
    /// # Errors
    /// As [`SyncMarker::record`].
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        match self.shared.failure.get() {
            Some(failure) => Err(self.shared.sync_error(failure)),
            None => Ok(()),
        }
    }

    /// Returns the last record.
    pub(crate) fn last(&self) -> MarkerRecord {
        self.shared.state.lock().last
    }

    /// Returns the number of syncs of the file.
    pub(crate) fn syncs(&self) -> u64 {
        self.shared.syncs.load(Ordering::Relaxed)
    }

    /// Returns a marker whose writes succeed and whose syncs fail.
    #[cfg(test)]
    pub(crate) fn unsyncable(policy: SyncMarkerPolicy) -> Result<Self> {
        let path = PathBuf::from("/dev/null");
        let file = File::create(&path).map_err(|e| Error::io("open", &path, e))?;
        let last = (MarkerRecord::of_creation(), Slot::First);
        SyncMarker::start(MarkerFile::new(file, path, last, policy))
    }

    /// Returns a marker whose writes fail.
    #[cfg(test)]
    pub(crate) fn read_only(dir: &Path, policy: SyncMarkerPolicy) -> Result<Self> {
        let record = MarkerRecord::of_creation();
        write_new(dir, &record)?;
        let path = path(dir);
        let file = File::open(&path).map_err(|e| Error::io("open", &path, e))?;
        SyncMarker::start(MarkerFile::new(file, path, (record, Slot::First), policy))
    }
}

impl Drop for SyncMarker {
    fn drop(&mut self) {
        // The background thread syncs a dirty slot before it exits.
        self.shared.state.lock().is_closing = true;
        self.shared.changed.notify_one();

        if let Some(thread) = self.syncer.take()
            && thread.join().is_err()
        {
            log::error!("the thread of the sync marker panicked");
        }
    }
}

impl MarkerFile {
    /// Wraps the open file, whose newest record `last` is durable in `synced_slot`. The next record
    /// goes to the other slot.
    fn new(
        file: File,
        path: PathBuf,
        (last, synced_slot): (MarkerRecord, Slot),
        policy: SyncMarkerPolicy,
    ) -> Self {
        MarkerFile {
            file,
            path,
            policy,
            state: Mutex::new(MarkerState {
                last,
                slot: synced_slot.other(),
                is_dirty: false,
                is_closing: false,
            }),
            changed: Condvar::new(),
            failure: OnceLock::new(),
            syncs: AtomicU64::new(0),
        }
    }

    fn error(&self, op: &'static str, source: io::Error) -> Error {
        let path = self.path.clone();
        Error(Reason::SyncMarker { op, path, source })
    }

    /// Returns an error with a copy of `failure`, which is rebuilt because `io::Error` cannot be
    /// cloned.
    #[cold]
    fn sync_error(&self, failure: &io::Error) -> Error {
        self.error("sync", copy_io_error(failure))
    }

    fn write(&self, record: &[u8; RECORD_LEN], slot: Slot) -> Result<()> {
        self.file
            .write_all_at(record, slot.offset() as u64)
            .map_err(|source| self.error("write", source))
    }

    /// Makes the dirty slot durable, and directs further writes to the other slot. A failure is
    /// stored, so that all later calls of `check` and `record` fail too (invariant 5).
    fn sync(&self, state: &mut MarkerState) -> Result<()> {
        if let Err(source) = self.file.sync_data() {
            let failure = self.failure.get_or_init(|| source);
            return Err(self.sync_error(failure));
        }

        state.is_dirty = false;
        state.slot = state.slot.other();
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Runs the background thread until the marker is closed or a sync fails.
    fn sync_periodically(&self) {
        let mut state = self.state.lock();
        loop {
            while !state.is_dirty && !state.is_closing {
                self.changed.wait(&mut state);
            }

            if !state.is_closing {
                // Let more records share the sync. `record` signals only when the slot becomes
                // dirty, so only the close of the marker ends this wait early.
                let _ = self.changed.wait_for(&mut state, SYNC_INTERVAL);
            }

            if state.is_dirty
                && let Err(e) = self.sync(&mut state)
            {
                log::error!("{e}");
                return;
            }
            if state.is_closing {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE_ID: [u8; 16] = [9; 16];

    fn read_slots(dir: &Path) -> Vec<u8> {
        fs::read(path(dir)).unwrap()
    }

    /// Each round records three sequence numbers, of which the last is out of order and must be
    /// ignored, and then reopens the marker.
    #[test]
    fn read_returns_last_record() {
        for policy in [SyncMarkerPolicy::Background, SyncMarkerPolicy::Strict] {
            let dir = tempfile::tempdir().unwrap();
            assert_eq!(read(dir.path()).unwrap(), None);
            let mut marker = SyncMarker::create(dir.path(), STORE_ID, policy).unwrap();

            for round in 1..4 {
                for sequence in [round * 10, round * 10 + 5, round * 10 + 3] {
                    marker.record(sequence).unwrap();
                }

                // Read before closing, as after a kill.
                let (record, _) = read(dir.path()).unwrap().unwrap();
                assert_eq!(record.store_id, STORE_ID);
                assert_eq!(record.sequence, round * 10 + 5);

                drop(marker);
                let (after_close, slot) = read(dir.path()).unwrap().unwrap();
                assert_eq!(after_close, record);
                marker = SyncMarker::open(dir.path(), (after_close, slot), policy).unwrap();
            }
        }
    }

    /// Each round writes three records, which must all go to the unsynced slot (invariant 2). A
    /// sync then swaps the roles of the slots for the next round.
    #[test]
    fn synced_slot_is_unchanged_until_other_slot_is_synced() {
        let dir = tempfile::tempdir().unwrap();
        drop(SyncMarker::create(dir.path(), STORE_ID, SyncMarkerPolicy::Strict).unwrap());
        let newest = read(dir.path()).unwrap().unwrap();

        // Build the marker without its background thread, so that only the test syncs the file.
        let path = path(dir.path());
        let file = File::options().write(true).open(&path).unwrap();
        let marker = SyncMarker {
            shared: Arc::new(MarkerFile::new(
                file,
                path,
                newest,
                SyncMarkerPolicy::Background,
            )),
            syncer: None,
        };

        let (_, mut synced_slot) = newest;
        let mut sequence = 0;
        for _ in 0..5 {
            let before = read_slots(dir.path());
            for _ in 0..3 {
                sequence += 1;
                marker.record(sequence).unwrap();
            }

            let after = read_slots(dir.path());
            let place = synced_slot.offset()..synced_slot.offset() + RECORD_LEN;
            assert_eq!(
                before[place.clone()],
                after[place],
                "the synced slot changed"
            );
            let (_, newest_slot) = read(dir.path()).unwrap().unwrap();
            assert_eq!(newest_slot, synced_slot.other());

            marker.shared.sync(&mut marker.shared.state.lock()).unwrap();
            synced_slot = synced_slot.other();
        }
    }

    #[test]
    fn strict_policy_syncs_each_record_once() {
        let dir = tempfile::tempdir().unwrap();
        let strict = SyncMarker::create(dir.path(), STORE_ID, SyncMarkerPolicy::Strict).unwrap();

        let last_sequence = 19;
        for sequence in 1..=last_sequence {
            strict.record(sequence).unwrap();
        }
        // A repeated sequence number needs no sync.
        strict.record(last_sequence).unwrap();

        assert_eq!(strict.syncs(), last_sequence);
    }

    #[test]
    fn record_reports_failed_write_and_earlier_failed_background_sync() {
        let dir = tempfile::tempdir().unwrap();
        for policy in [SyncMarkerPolicy::Background, SyncMarkerPolicy::Strict] {
            // A failed write is reported by the same call, under both policies.
            let marker = SyncMarker::read_only(dir.path(), policy).unwrap();
            assert!(matches!(
                marker.record(1),
                Err(Error(Reason::SyncMarker { op: "write", .. }))
            ));
        }

        // A background sync fails only after `record` has returned, so later calls report it.
        let marker = SyncMarker::unsyncable(SyncMarkerPolicy::Background).unwrap();
        marker.record(1).unwrap();
        raft_rocks_testkit::until_blocking("the sync fails", || marker.check().err());
        assert_keeps_failing(&marker);
    }

    /// The first call writes sequence number 1 and fails to sync it. A second call with the same
    /// number must fail too, although the number is already recorded.
    #[test]
    fn strict_marker_does_not_take_a_record_for_synced_after_a_failure() {
        assert_keeps_failing(&SyncMarker::unsyncable(SyncMarkerPolicy::Strict).unwrap());
    }

    /// Asserts that `record` reports a failed sync, for a repeated sequence number and a new one.
    fn assert_keeps_failing(marker: &SyncMarker) {
        for sequence in [1, 1, 2] {
            assert!(matches!(
                marker.record(sequence),
                Err(Error(Reason::SyncMarker { op: "sync", .. }))
            ));
        }
    }

    #[test]
    fn read_refuses_file_without_valid_slot() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(path(dir.path()), vec![0; FILE_LEN]).unwrap();

        let error = read(dir.path()).unwrap_err();
        assert!(
            matches!(
                error,
                Error(Reason::Corruption {
                    kind: CorruptionKind::SyncMarker,
                    ..
                })
            ),
            "{error}"
        );
    }

    /// A marker of the future version 9 has no slot that this version can decode. The error must
    /// name that version instead of reporting corruption.
    #[test]
    fn read_reports_newer_format_without_corruption() {
        let dir = tempfile::tempdir().unwrap();
        write_new(dir.path(), &MarkerRecord::of_creation()).unwrap();
        let mut bytes = fs::read(path(dir.path())).unwrap();
        bytes[slot::VERSION_OFFSET] = 9;
        fs::write(path(dir.path()), bytes).unwrap();

        let error = read(dir.path()).unwrap_err();
        assert!(
            matches!(error, Error(Reason::UnsupportedFormat { found: 9, .. })),
            "{error}"
        );
    }
}
