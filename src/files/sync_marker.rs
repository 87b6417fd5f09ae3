//! The sync marker: a file next to the database that records how far the WAL has been synced.
//!
//! The end of a WAL does not show whether it once was longer. The store therefore
//! records what each sync covered before it acknowledges the writes. A WAL that ends earlier has
//! lost acknowledged writes; corruption behind the recorded position is a torn write.
//!
//! Invariants:
//! 1. The marker is never ahead of the WAL: it records a sequence number only after a sync that
//!    began after that write. Its pages may therefore reach the disk at any time.
//! 2. At most one slot is dirty. The store syncs it before it writes to the other one, so that a
//!    power cut cannot tear both.
//! 3. Sequence numbers and counters never fall.
//! 4. The file always has a valid slot: it is written under another name, synced and renamed.
//! 5. A failed sync is final: [`SyncMarker::check`] and [`SyncMarker::record`] report it from then
//!    on.
//!
//! Under [`SyncMarkerPolicy::Background`] a thread syncs the file [`SYNC_INTERVAL`] after the first
//! write to a slot. It holds the lock meanwhile, so that one acknowledgement per interval waits for
//! a second sync. Avoiding that would take a third slot.

pub(crate) mod slot;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::config::SyncMarkerPolicy;
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::files::fs::write_whole;
use crate::format::record::STORE_VERSION;
use crate::thread::spawn;
use slot::{FILE_LEN, RECORD_LEN, Record, Slot};

const FILE: &str = "sync-marker";
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the path of a store's sync marker.
pub(crate) fn path(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

/// Reads a store's sync marker; `None` if there is no file.
///
/// # Errors
/// [`Reason::Corruption`]: neither slot is valid. [`Reason::UnsupportedFormat`]: a newer version
/// wrote the file. [`Reason::Io`]: the file cannot be read.
pub(crate) fn read(dir: &Path) -> Result<Option<(Record, Slot)>> {
    let path = path(dir);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(Error::io("read", &path, e)),
    };
    let newest = Record::newest(&bytes).ok_or_else(|| {
        if let Some(found) = Record::newer_version(&bytes) {
            return Error(Reason::UnsupportedFormat {
                found: found.into(),
                supported: STORE_VERSION,
            });
        }
        let found = format!("{} bytes without one", bytes.len());
        let path = path.display().to_string();
        Error::corruption(
            CorruptionKind::SyncMarker,
            path,
            "at least one valid slot",
            found,
        )
    });
    newest.map(Some)
}

/// Returns whether `dir` has the marker of a build before the first release. Its store must not be
/// taken for a corrupt one, which a supervisor would replace.
pub(crate) fn is_outdated(dir: &Path) -> bool {
    let mut magic = [0; 6];
    let read = File::open(dir.join("witness")).and_then(|file| file.read_exact_at(&mut magic, 0));
    read.is_ok() && magic == *b"RRWITN"
}

/// Creates or replaces the file atomically and durably.
pub(crate) fn write_new(dir: &Path, record: &Record) -> Result<()> {
    let mut bytes = record.encode().to_vec();
    bytes.resize(FILE_LEN, 0);
    write_whole(&path(dir), ".tmp", &bytes)
}

/// The sync marker of an open store.
pub(crate) struct SyncMarker {
    shared: Arc<Shared>,
    syncer: Option<thread::JoinHandle<()>>,
}

struct Shared {
    file: File,
    path: PathBuf,
    policy: SyncMarkerPolicy,
    state: Mutex<State>,
    /// Signals that the file is dirty or the marker is being closed.
    changed: Condvar,
    /// The error of the failed sync. It is outside of the state, so that writes can check it during
    /// a sync.
    failure: OnceLock<io::Error>,
    syncs: AtomicU64,
}

struct State {
    last: Record,
    /// The slot to write to; the other one is valid and synced.
    slot: Slot,
    dirty: bool,
    stopped: bool,
}

impl SyncMarker {
    #[cfg(test)]
    pub(crate) fn create(dir: &Path, store_id: [u8; 16], policy: SyncMarkerPolicy) -> Result<Self> {
        let record = Record {
            store_id,
            ..Record::of_creation()
        };
        write_new(dir, &record)?;
        SyncMarker::open(dir, (record, Slot::First), policy)
    }

    /// Continues with the result of [`read`].
    pub(crate) fn open(dir: &Path, last: (Record, Slot), policy: SyncMarkerPolicy) -> Result<Self> {
        let path = path(dir);
        let file = File::options().write(true).open(&path);
        let file = file.map_err(|e| Error::io("open", &path, e))?;
        // A killed process may have left its last write in the page cache only.
        file.sync_data().map_err(|e| Error::io("sync", &path, e))?;
        SyncMarker::start(Shared::new(file, path, last, policy))
    }

    fn start(shared: Shared) -> Result<Self> {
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

    /// Records that a completed sync covered `sequence`: the write preceded the start of the sync.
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
        let next = Record {
            counter: state.last.counter + 1,
            sequence,
            ..state.last
        };
        shared.write(&next.encode(), state.slot)?;
        state.last = next;
        let was_dirty = std::mem::replace(&mut state.dirty, true);
        if shared.policy == SyncMarkerPolicy::Strict {
            return shared.sync(&mut state);
        }
        if !was_dirty {
            shared.changed.notify_one();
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
            Some(failure) => Err(self.shared.failed_sync(failure)),
            None => Ok(()),
        }
    }

    /// Returns the last record.
    pub(crate) fn last(&self) -> Record {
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
        let last = (Record::of_creation(), Slot::First);
        SyncMarker::start(Shared::new(file, path, last, policy))
    }

    /// Returns a marker whose writes fail.
    #[cfg(test)]
    pub(crate) fn read_only(dir: &Path, policy: SyncMarkerPolicy) -> Result<Self> {
        let record = Record::of_creation();
        write_new(dir, &record)?;
        let path = path(dir);
        let file = File::open(&path).map_err(|e| Error::io("open", &path, e))?;
        SyncMarker::start(Shared::new(file, path, (record, Slot::First), policy))
    }
}

impl Drop for SyncMarker {
    fn drop(&mut self) {
        self.shared.state.lock().stopped = true;
        self.shared.changed.notify_one();
        if let Some(thread) = self.syncer.take()
            && thread.join().is_err()
        {
            log::error!("the thread of the sync marker panicked");
        }
    }
}

impl Shared {
    fn new(
        file: File,
        path: PathBuf,
        (last, valid): (Record, Slot),
        policy: SyncMarkerPolicy,
    ) -> Self {
        Shared {
            file,
            path,
            policy,
            state: Mutex::new(State {
                last,
                slot: valid.other(),
                dirty: false,
                stopped: false,
            }),
            changed: Condvar::new(),
            failure: OnceLock::new(),
            syncs: AtomicU64::new(0),
        }
    }

    fn failed(&self, op: &'static str, source: io::Error) -> Error {
        let path = self.path.clone();
        Error(Reason::SyncMarker { op, path, source })
    }

    #[cold]
    fn failed_sync(&self, failure: &io::Error) -> Error {
        let copy = failure
            .raw_os_error()
            .map_or_else(|| failure.kind().into(), io::Error::from_raw_os_error);
        self.failed("sync", copy)
    }

    fn write(&self, record: &[u8; RECORD_LEN], slot: Slot) -> Result<()> {
        self.file
            .write_all_at(record, slot.offset() as u64)
            .map_err(|source| self.failed("write", source))
    }

    /// Makes the dirty slot durable and switches to the other one.
    fn sync(&self, state: &mut State) -> Result<()> {
        self.file
            .sync_data()
            .map_err(|source| self.failed_sync(self.failure.get_or_init(|| source)))?;
        state.dirty = false;
        state.slot = state.slot.other();
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Runs the background thread until the marker is closed or a sync fails.
    fn sync_periodically(&self) {
        let mut state = self.state.lock();
        loop {
            while !state.dirty && !state.stopped {
                self.changed.wait(&mut state);
            }
            if !state.stopped {
                // A dirty file sends no more signals: only closing wakes the thread early.
                let _ = self.changed.wait_for(&mut state, SYNC_INTERVAL);
            }
            if state.dirty
                && let Err(e) = self.sync(&mut state)
            {
                log::error!("{e}");
                return;
            }
            if state.stopped {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: [u8; 16] = [9; 16];

    fn read_slots(dir: &Path) -> Vec<u8> {
        fs::read(path(dir)).unwrap()
    }

    #[test]
    fn read_returns_last_record() {
        for policy in [SyncMarkerPolicy::Background, SyncMarkerPolicy::Strict] {
            let dir = tempfile::tempdir().unwrap();
            assert_eq!(read(dir.path()).unwrap(), None);
            let mut marker = SyncMarker::create(dir.path(), ID, policy).unwrap();
            for opened in 1..4 {
                for sequence in [opened * 10, opened * 10 + 5, opened * 10 + 3] {
                    marker.record(sequence).unwrap();
                }
                // Read before closing, as after a kill.
                let (record, _) = read(dir.path()).unwrap().unwrap();
                assert_eq!((record.store_id, record.sequence), (ID, opened * 10 + 5));
                drop(marker);
                let found = read(dir.path()).unwrap().unwrap();
                assert_eq!(found.0, record);
                marker = SyncMarker::open(dir.path(), found, policy).unwrap();
            }
        }
    }

    #[test]
    fn synced_slot_is_unchanged_until_other_slot_is_synced() {
        let dir = tempfile::tempdir().unwrap();
        drop(SyncMarker::create(dir.path(), ID, SyncMarkerPolicy::Strict).unwrap());
        let found = read(dir.path()).unwrap().unwrap();
        // Without a thread, only the test syncs the file.
        let path = path(dir.path());
        let file = File::options().write(true).open(&path).unwrap();
        let marker = SyncMarker {
            shared: Arc::new(Shared::new(file, path, found, SyncMarkerPolicy::Background)),
            syncer: None,
        };
        let mut kept = found.1;
        let mut sequence = 0;
        for _ in 0..5 {
            let before = read_slots(dir.path());
            for _ in 0..3 {
                sequence += 1;
                marker.record(sequence).unwrap();
            }
            let after = read_slots(dir.path());
            let of = |bytes: &[u8]| bytes[kept.offset()..kept.offset() + RECORD_LEN].to_vec();
            assert_eq!(of(&before), of(&after), "the synced slot changed");
            assert_eq!(read(dir.path()).unwrap().unwrap().1, kept.other());
            marker.shared.sync(&mut marker.shared.state.lock()).unwrap();
            kept = kept.other();
        }
    }

    #[test]
    fn strict_policy_syncs_each_record_once() {
        let dir = tempfile::tempdir().unwrap();
        let strict = SyncMarker::create(dir.path(), ID, SyncMarkerPolicy::Strict).unwrap();
        (1..20).for_each(|sequence| strict.record(sequence).unwrap());
        strict.record(19).unwrap();
        assert_eq!(strict.syncs(), 19);
    }

    #[test]
    fn record_reports_failed_write_and_earlier_failed_background_sync() {
        let dir = tempfile::tempdir().unwrap();
        for policy in [SyncMarkerPolicy::Background, SyncMarkerPolicy::Strict] {
            let marker = SyncMarker::read_only(dir.path(), policy).unwrap();
            assert!(matches!(
                marker.record(1),
                Err(Error(Reason::SyncMarker { op: "write", .. }))
            ));
        }
        let marker = SyncMarker::unsyncable(SyncMarkerPolicy::Background).unwrap();
        marker.record(1).unwrap();
        raft_rocks_testkit::until_blocking("the sync fails", || marker.check().err());
        assert_keeps_failing(&marker);
    }

    #[test]
    fn strict_marker_does_not_take_a_record_for_synced_after_a_failure() {
        assert_keeps_failing(&SyncMarker::unsyncable(SyncMarkerPolicy::Strict).unwrap());
    }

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

    #[test]
    fn read_reports_newer_format_without_corruption() {
        let dir = tempfile::tempdir().unwrap();
        write_new(dir.path(), &Record::of_creation()).unwrap();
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
