//! The RocksDB handle; only this module writes and syncs.
//!
//! Invariants:
//! 1. Every change of a record reaches RocksDB in an atomic write batch, through [`Db::write`] alone.
//! 2. Syncs are explicit, and [`Db::sync`] alone runs them.
//! 3. After a failed write or sync, no later one succeeds until the store is reopened: the handle
//!    is poisoned. The state on disk is unknown then, and the kernel may report success for a later
//!    fsync although it dropped pages (PostgreSQL's "fsyncgate", 2018).
//! 4. No write bypasses the write-ahead log, and no files are ingested. Sequence numbers in the
//!    live logs are therefore contiguous, which the checks at open verify.
//! 5. In a store's own database, a log is synced before the next one gets a record, and the sync
//!    marker records a sync before its writes are acknowledged.
//!
//! The raft records are in one column family, except for the [`states`] of a store's own database.

pub(crate) mod application;
mod backup;
mod claim;
mod close;
pub(crate) mod compaction;
pub(crate) mod damage;
mod open;
mod presence;
pub(crate) mod reader;
mod scan;
pub(crate) mod scrub;
mod state_family;
mod states;
mod suspensions;
mod wal_switch;

use std::borrow::Borrow;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raft::eraftpb::Entry;
use rocksdb::properties::{self, PropName};
use rocksdb::statistics::Ticker;
use rocksdb::{AsColumnFamilyRef, DB, FlushOptions, WriteBatch, WriteOptions};

use self::claim::FamilyClaim;
use self::state_family::States;
use self::suspensions::Suspensions;
use self::wal_switch::WalSwitch;
use crate::config::{DamageCallback, STATE_COLUMN_FAMILY};
use crate::error::{Error, Result, RocksOp};
use crate::files::fs::Lock;
use crate::files::presence::Presence;
use crate::files::reserve::Reserve;
use crate::files::sync_marker::SyncMarker;
use crate::format::compression;
use crate::format::keys;
use crate::format::record::{self, StoreFormat};
use crate::format::write_batch::{self, BatchEncoder, EncodedBatch, PutKey, PutTag};
use crate::metrics;
use crate::rocks::compactions::Compactions;
use crate::rocks::format_record;
use crate::rocks::live_logs::StaleLogs;
use crate::rocks::options::{LevelZero, database_error};

/// The most memory that is kept for joining batches: twice what the group commit merges.
const JOIN_CAPACITY_MAX: usize = 2 << 20;

/// The database type of [`RaftStore::with_db`](crate::RaftStore::with_db).
pub type Database = DB;

/// Counters since the store was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Syncs of write-ahead logs.
    pub wal_syncs: u64,
    /// Bytes written to write-ahead logs.
    pub wal_bytes: u64,
    /// Syncs of the sync marker.
    pub sync_marker_syncs: u64,
}

/// The database that all groups of a store share.
pub(crate) struct Db {
    rocks: Arc<DB>,
    column_family: String,
    put_tag: PutTag,
    /// `None` if the states are in `column_family`, too.
    states: Option<States>,
    /// The limits of `column_family`.
    level_zero: LevelZero,
    /// Whether `column_family` is known to have the prefixes of [`keys::filter_prefix`]. Otherwise each scan seeks in
    /// total order.
    has_filters: bool,
    write_options: WriteOptions,
    /// The buffer in which the writer joins batches.
    joined: Mutex<Vec<u8>>,
    poison: Poison,
    presence: Presence,
    compactions: Compactions,
    /// `None` if nothing is compacted: the database is read-only, or a tool has opened it.
    suspensions: Option<Suspensions>,
    on_damage: Option<DamageCallback>,
    /// The number of reads that have failed for damage.
    findings: AtomicU64,
    // These are `None` and empty for a caller's database.
    wal_switch: Option<WalSwitch>,
    marker: Option<SyncMarker>,
    logs_dir: Option<PathBuf>,
    /// One for each device.
    reserves: Vec<Reserve>,
    statistics: Option<rocksdb::Options>,
    /// [`StoreOptions::compress_bytes_min`](crate::StoreOptions::compress_bytes_min)
    compress_bytes_min: Option<usize>,
    /// `Some` for a caller's database.
    claim: Option<FamilyClaim>,
    /// Dropped after RocksDB has closed.
    stale_logs: StaleLogs,
    /// Protects logs in another directory from a copy of the store that was not recognised as one.
    _logs_lock: Option<Lock>,
    /// `None` for a caller's database. The last field, so that RocksDB closes before the directory
    /// is unlocked.
    _lock: Option<Lock>,
}

#[derive(Default)]
struct Poison {
    cause: OnceLock<Arc<str>>,
}

impl Poison {
    fn check(&self) -> Result<()> {
        if self.cause.get().is_some() {
            return Err(self.error());
        }
        Ok(())
    }

    fn error(&self) -> Error {
        let cause = self.cause.get().map(Arc::clone);
        Error::Poisoned {
            cause: cause.unwrap_or_else(|| "a write or sync failed".into()),
        }
    }
}

impl Db {
    /// Wraps an open database.
    pub(super) fn start(
        rocks: Arc<DB>,
        column_family: &str,
        statistics: Option<rocksdb::Options>,
    ) -> Result<Db> {
        let mut db = Db {
            put_tag: learn_put_tag(&rocks, column_family)?,
            states: None,
            level_zero: LevelZero::default(),
            has_filters: false,
            write_options: WriteOptions::default(),
            joined: Mutex::default(),
            rocks,
            column_family: column_family.to_owned(),
            poison: Poison::default(),
            presence: Presence::default(),
            compactions: Compactions::default(),
            suspensions: None,
            on_damage: None,
            findings: AtomicU64::new(0),
            wal_switch: None,
            marker: None,
            logs_dir: None,
            reserves: Vec::new(),
            statistics,
            compress_bytes_min: None,
            claim: None,
            stale_logs: StaleLogs::default(),
            _logs_lock: None,
            _lock: None,
        };
        db.states = db.find_states()?;
        Ok(db)
    }

    /// Returns the format record, `None` in an empty column family.
    pub(super) fn format(&self) -> Result<Option<StoreFormat>> {
        if let Some(bytes) = self.get(keys::FORMAT)? {
            return format_record::decode(&bytes).map(Some);
        }
        let mut other = self.states.as_ref().map(|_| "states".to_owned());
        self.scan(b"", None, |first, _| {
            other = Some(format!("a key {}", keys::display(first)));
            Ok(ControlFlow::Break(()))
        })?;
        other.map_or(Ok(None), |other| {
            let found = format!("none, but {other}");
            Err(format_record::corrupt("a format record", found))
        })
    }

    /// Writes the format record together with `changes`, and syncs.
    pub(super) fn write_format(
        &self,
        mut changes: BatchEncoder,
        format: &StoreFormat,
    ) -> Result<()> {
        self.put(&mut changes, keys::FORMAT, &record::encode_format(format))?;
        self.write(&[changes.finish()])?;
        self.sync()
    }

    /// Returns the RocksDB database.
    #[cfg(feature = "tools")]
    pub(crate) fn rocks(&self) -> &DB {
        &self.rocks
    }

    /// Closes the database and returns its lock.
    #[cfg(feature = "tools")]
    pub(in crate::rocks) fn close(mut self) -> Option<Lock> {
        self._lock.take()
    }

    /// Returns the directory of the database.
    pub(crate) fn path(&self) -> &Path {
        self.rocks.path()
    }

    /// Returns the directory of the write-ahead logs of the store's own database.
    pub(crate) fn logs_dir(&self) -> Option<&Path> {
        self.logs_dir.as_deref()
    }

    /// Returns the counters if the options enable them.
    pub(crate) fn counters(&self) -> Option<Counters> {
        self.statistics.as_ref().map(|options| Counters {
            wal_syncs: options.get_ticker_count(Ticker::WalFileSynced),
            wal_bytes: options.get_ticker_count(Ticker::WalFileBytes),
            sync_marker_syncs: self.marker.as_ref().map_or(0, SyncMarker::syncs),
        })
    }

    /// Returns an error if an earlier write or sync failed.
    pub(crate) fn check_poison(&self) -> Result<()> {
        self.poison.check()
    }

    /// Returns the error of all operations after a failure.
    pub(crate) fn poisoned(&self) -> Error {
        self.poison.error()
    }

    /// Adds a raft record to `changes`.
    pub(crate) fn put(&self, changes: &mut BatchEncoder, key: &[u8], value: &[u8]) -> Result<()> {
        let copy = |out: &mut Vec<u8>| {
            out.extend_from_slice(value);
            Ok(())
        };
        if let Some((group, meta)) = keys::state_of(key) {
            return self.put_meta(changes, group, meta, value.len(), copy);
        }
        check_len("record", value.len())?;
        changes.put(&self.put_key(key), value.len(), copy).map(drop)
    }

    /// Returns the start of a put of a raft record that is no [state](keys::state_of).
    #[inline]
    pub(crate) fn put_key(&self, key: &[u8]) -> PutKey {
        self.put_tag.with_key(key)
    }

    /// Returns whether the options say to compress the data of an entry.
    #[inline]
    pub(crate) fn compresses(&self, entry: &Entry) -> bool {
        let min = self.compress_bytes_min;
        min.is_some_and(|min| entry.data.len() >= min)
    }

    /// Compresses the data of an entry, if the options say so and it helps.
    #[inline]
    pub(crate) fn compress(&self, entry: &Entry) -> Option<Vec<u8>> {
        let data = self.compresses(entry).then_some(&entry.data)?;
        compression::compress(data)
    }

    /// Adds the deletion of a raft record to `changes`.
    pub(crate) fn delete(&self, changes: &mut BatchEncoder, key: &[u8]) -> Result<()> {
        if let Some((group, meta)) = keys::state_of(key).filter(|_| self.states.is_some()) {
            return self.delete_state(changes, group, meta);
        }
        let mut batch = WriteBatch::default();
        batch.delete_cf(&self.handle(&self.column_family)?, key);
        changes.append_deletion(batch.data());
        Ok(())
    }

    /// Adds the deletion of all raft records in `[low, high)` to `changes`.
    pub(crate) fn delete_range(
        &self,
        changes: &mut BatchEncoder,
        low: &[u8],
        high: &[u8],
    ) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.delete_range_cf(&self.handle(&self.column_family)?, low, high);
        changes.append_deletion(batch.data());
        if let Some(switch) = &self.wal_switch {
            switch.add_range_deletion();
        }
        self.delete_states_in(changes, low, high)
    }

    /// Writes all `batches` in order, atomically and without a sync.
    ///
    /// # Errors
    /// [`Error::Rocks`]: whether the changes reached the disk is unknown; the handle is
    /// poisoned. [`Error::Poisoned`]: nothing was written.
    pub(crate) fn write(&self, batches: &[impl Borrow<EncodedBatch>]) -> Result<()> {
        self.poison.check()?;
        let batch = match batches {
            [only] => WriteBatch::from_data(only.borrow().bytes()),
            all => {
                let mut joined = self.joined.lock();
                write_batch::join_bytes(all, &mut joined);
                let batch = WriteBatch::from_data(&joined);
                if joined.capacity() > JOIN_CAPACITY_MAX {
                    *joined = Vec::new();
                }
                batch
            }
        };
        let mut batches = batches.iter().map(Borrow::borrow);
        if let Some(switch) = &self.wal_switch {
            if switch.is_due() {
                // A flush needs space, too.
                self.yield_to_compaction()?;
                self.switch_wal(switch)?;
            }
            if let Some(memory) = switch.add(&batch) {
                memory.record(self.memtable_bytes(&switch.families));
            }
        }
        if self.compactions.is_running() {
            self.yield_to_compaction()?;
        }
        let written = self.rocks.write_opt(batch, &self.write_options);
        if let (Ok(()), Some(states)) = (&written, &self.states) {
            states.update(batches.clone());
        }
        // `manual_wal_flush` keeps a write in this process, whose end would lose it. The store's own
        // database has this option, and a caller's may have it.
        let written = written.and_then(|()| self.rocks.flush_wal(false));
        if batches.any(|batch: &EncodedBatch| batch.has_deletions) {
            self.update_events(|events| events.deleted = true);
        }
        // A write fails after a compaction in the background has found a damaged table.
        written.map_err(|e| self.fail(self.failed(RocksOp::Write)(e)))
    }

    /// Starts a new write-ahead log after syncing the old one; the caller is the only writer.
    /// Memtables are flushed in the background, so that RocksDB can recycle the old log.
    ///
    /// While RocksDB has fallen behind, the next write waits for it, and RocksDB may switch by itself: all earlier
    /// writes are synced. Only the states are flushed then, because they would keep all logs until they fill a memtable.
    fn switch_wal(&self, switch: &WalSwitch) -> Result<()> {
        self.sync()?;
        self.compactions.with_other_flush(|| self.flush_all(switch))
    }

    fn flush_all(&self, switch: &WalSwitch) -> Result<()> {
        if self.would_any_flush_wait() {
            let bytes = switch.bytes.load(Ordering::Relaxed);
            let flushed = switch.bytes_at_state_flush.load(Ordering::Relaxed);
            if bytes.saturating_sub(flushed) >= switch.limit()
                && !self.would_flush_wait(STATE_COLUMN_FAMILY)
                && self.start_flush(STATE_COLUMN_FAMILY)?
            {
                switch.bytes_at_state_flush.store(bytes, Ordering::Relaxed);
            }
            return Ok(());
        }
        for family in &switch.families {
            // Only the first flush starts a log, as the new one is empty.
            if !self.start_flush(family)? {
                return Ok(());
            }
        }
        switch.bytes.store(0, Ordering::Relaxed);
        switch.bytes_at_state_flush.store(0, Ordering::Relaxed);
        self.update_events(|events| events.flushed = true);
        Ok(())
    }

    /// Returns false if RocksDB cannot begin the flush now.
    fn start_flush(&self, family: &str) -> Result<bool> {
        let Some(handle) = self.rocks.cf_handle(family) else {
            return Ok(true);
        };
        let mut flush = FlushOptions::default();
        flush.set_wait(false);
        match self.rocks.flush_cf_opt(&handle, &flush) {
            Ok(()) => Ok(true),
            Err(e) if e.kind() == rocksdb::ErrorKind::TryAgain => Ok(false),
            Err(e) => Err(self.fail(self.failed(RocksOp::SwitchLog)(e))),
        }
    }

    /// Returns the size of all memtables, also of those that are being flushed.
    fn memtable_bytes(&self, families: &[String]) -> u64 {
        let handles = families
            .iter()
            .filter_map(|family| self.rocks.cf_handle(family));
        let sizes = handles.map(|handle| {
            let size = properties::CUR_SIZE_ALL_MEM_TABLES;
            let size = self.rocks.property_int_value_cf(&handle, size);
            size.ok().flatten().unwrap_or(0)
        });
        sizes.sum()
    }

    fn would_any_flush_wait(&self) -> bool {
        let families = self.families().iter();
        let mut families = families.filter(|family| !self.is_compaction_suspended(family));
        !self.defers_compactions() && families.any(|family| self.would_flush_wait(family))
    }

    /// Returns whether a flush would wait for compactions. On a full disk that wait has no end:
    /// RocksDB 11.8 repeats compactions that lack space.
    fn would_flush_wait(&self, family: &str) -> bool {
        let count = |property: &PropName| self.property(family, property).unwrap_or(0);
        // A memtable becomes a file: counted in this order, none is missed.
        let memtables = count(properties::NUM_IMMUTABLE_MEM_TABLE);
        let files = count(&properties::num_files_at_level(0));
        let limits = match family {
            _ if family == self.column_family => self.level_zero,
            STATE_COLUMN_FAMILY => LevelZero::of_states(),
            _ => LevelZero::default(),
        };
        memtables + files + 1 >= limits.tables_max
    }

    /// Makes all earlier writes durable and records the sync in the sync marker.
    ///
    /// # Errors
    /// As [`Db::write`]; [`Error::SyncMarker`].
    pub(crate) fn sync(&self) -> Result<()> {
        self.poison.check()?;
        // Read before the sync, which may miss concurrent writes.
        let covered = self.rocks.latest_sequence_number();
        let synced = self
            .rocks
            .flush_wal(true)
            .map_err(self.failed(RocksOp::Sync));
        synced
            .and_then(|()| match &self.marker {
                Some(marker) => marker.record(covered),
                None => Ok(()),
            })
            .map_err(|e| self.fail(e))
    }

    /// Creates missing reserves again if their disks have room.
    pub(crate) fn refill_reserves(&self) {
        // A manual compaction may need their space, and creates them at its end.
        if !self.compactions.is_running() {
            self.reserves.iter().for_each(Reserve::refill_if_missing);
        }
    }

    /// Keeps the first failure only: later ones follow from it.
    fn poison_with(&self, cause: Arc<str>) {
        if self.poison.cause.set(Arc::clone(&cause)).is_ok() {
            metrics::poisoned();
            if self.claim.is_some() {
                claim::bar(&self.rocks, cause);
            }
        }
    }

    fn fail(&self, error: Error) -> Error {
        self.poison_with(error.to_string().into());
        if error.is_damage() {
            // A compaction has found it, in an unknown family.
            self.suspensions.iter().for_each(Suspensions::create_file);
        }
        log::error!("the store refuses all further writes: {error}");
        error
    }

    /// Makes the next sync fail after RocksDB has accepted its writes.
    #[cfg(test)]
    pub(crate) fn break_sync_marker(&mut self, dir: &Path) {
        let policy = crate::config::SyncMarkerPolicy::Strict;
        self.marker = Some(SyncMarker::read_only(dir, policy).unwrap());
    }

    /// Poisons the handle after a panic in a write or sync.
    pub(crate) fn panicked(&self) -> Error {
        self.poison_with("a write or sync panicked, perhaps in the logger".into());
        self.poison.error()
    }

    /// Returns whether a column family holds raft records.
    fn is_raft_family(&self, family: &str) -> bool {
        let has_states = self.states.is_some() || self.claim.is_none();
        family == self.column_family || (has_states && family == STATE_COLUMN_FAMILY)
    }

    /// Returns the handle of a family of raft records. Its type depends on the feature `multi-threaded-cf` of
    /// `rocksdb`.
    fn handle(&self, family: &str) -> Result<impl AsColumnFamilyRef> {
        let handle = self.rocks.cf_handle(family);
        handle.ok_or_else(|| Error::InvalidOptions {
            field: "column_family",
            reason: format!("the store needs {family:?}, which is not open in the database"),
        })
    }

    /// Returns the handle of an application's column family.
    ///
    /// # Errors
    /// [`Error::ColumnFamily`]: the database has no such column family.
    fn application_family(&self, family: &str) -> Result<impl AsColumnFamilyRef> {
        let handle = self.rocks.cf_handle(family);
        let handle =
            handle.filter(|_| family == self.column_family || !self.is_raft_family(family));
        handle.ok_or_else(|| Error::ColumnFamily {
            family: family.to_owned(),
        })
    }

    /// Converts an error of RocksDB; damage becomes [`Error::Corruption`].
    fn failed(&self, op: RocksOp) -> impl FnOnce(rocksdb::Error) -> Error {
        database_error(op, self.rocks.path())
    }
}

/// Returns the bytes with which RocksDB begins a put into this column family.
fn learn_put_tag(rocks: &DB, column_family: &str) -> Result<PutTag> {
    const KEY: &[u8] = b"key";
    let mut batch = WriteBatch::default();
    if let Some(family) = rocks.cf_handle(column_family) {
        batch.put_cf(&family, KEY, b"");
    }
    PutTag::learn(batch.data(), KEY).ok_or_else(|| Error::InvalidOptions {
        field: "column_family",
        reason: format!(
            "this RocksDB encodes write batches for {column_family:?} in an unknown format; use the \
             RocksDB that this version of raft-rocks was released with"
        ),
    })
}

/// Refuses longer keys and values, which RocksDB's C interface silently drops from a batch.
#[inline]
pub(crate) fn check_len(what: &'static str, len: usize) -> Result<()> {
    // RocksDB appends eight bytes to keys, a sequence number.
    if u32::try_from(len).is_ok_and(|len| len <= u32::MAX - 8) {
        return Ok(());
    }
    Err(Error::TooLong { what, len })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use super::*;
    use crate::config::{RAFT_COLUMN_FAMILY, StoreOptions, SyncMarkerPolicy};
    use crate::files::fs::DATABASE_DIR;
    use crate::files::sync_marker;

    #[test]
    fn check_len_refuses_lengths_that_rocksdb_drops() {
        let check = |len: usize| check_len("key", len);
        assert!(check(u32::MAX as usize - 8).is_ok());
        let error = check(u32::MAX as usize - 7).unwrap_err();
        assert!(
            matches!(error, Error::TooLong { what: "key", .. }),
            "{error}"
        );
    }

    /// A flush waited for compactions that could not run on a full disk.
    #[test]
    fn log_is_not_switched_while_compactions_lag() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = StoreOptions::default();
        options.memtable_bytes = 1 << 10;
        let db = Db::open(dir.path(), &options).unwrap();
        let never = [("level0_file_num_compaction_trigger", "1000")];
        let handle = db.rocks.cf_handle(RAFT_COLUMN_FAMILY).unwrap();
        db.rocks.set_options_cf(&handle, &never).unwrap();
        let (sender, written) = mpsc::channel();
        thread::spawn(move || {
            for _ in 0..2 * LevelZero::default().tables_max {
                let mut changes = BatchEncoder::default();
                db.put(&mut changes, b"key", &[7; 2 << 10]).unwrap();
                db.write(&[changes.finish()]).unwrap();
            }
            sender.send(()).unwrap();
        });
        let written = written.recv_timeout(Duration::from_secs(60));
        written.expect("a write waits for a compaction");
    }

    #[test]
    fn states_keep_no_old_logs_while_compactions_lag() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::default().with_memtable_bytes(64 << 10);
        let mut db = Db::open(dir.path(), &options).unwrap();
        // As if the log had too many tables.
        db.level_zero.tables_max = 0;
        for _ in 0..40 {
            let mut changes = BatchEncoder::default();
            db.put(&mut changes, b"key", &[7; 64 << 10]).unwrap();
            db.put(&mut changes, keys::Meta::LastIndex.key(), b"")
                .unwrap();
            db.write(&[changes.finish()]).unwrap();
        }
        db.rocks.wait_for_compact(&Default::default()).unwrap();
        let logs = crate::rocks::live_logs::list(db.path()).unwrap();
        assert!(logs.len() <= 8, "{logs:?}");
    }

    /// With 12,000 range deletions in the memtable, a read took 23 ms.
    #[test]
    fn log_is_switched_after_many_range_deletions() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
        let logs = || {
            let files = std::fs::read_dir(dir.path().join(DATABASE_DIR)).unwrap();
            let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
            names.filter(|name| name.ends_with(".log")).max()
        };
        let first = logs();
        for count in 0..=WalSwitch::RANGE_DELETIONS_MAX {
            assert!(count > WalSwitch::RANGE_DELETIONS_MAX / 2 || logs() == first);
            let mut changes = BatchEncoder::default();
            db.delete_range(&mut changes, b"a", b"b").unwrap();
            db.write(&[changes.finish()]).unwrap();
        }
        assert!(logs() > first);
    }

    #[test]
    fn changes_of_a_key_are_found_in_batches_of_rocksdb() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
        let other = db.handle(STATE_COLUMN_FAMILY).unwrap();
        let may_change = |add: &dyn Fn(&mut WriteBatch)| {
            let mut batch = WriteBatch::default();
            batch.put("a", [b'k'; 300]);
            batch.delete("l");
            batch.delete_range("a", "k");
            batch.put_cf(&other, "k", "");
            batch.delete_cf(&other, "k");
            batch.delete_range_cf(&other, "a", "z");
            add(&mut batch);
            assert!(write_batch::may_change(
                &batch.data()[..batch.size_in_bytes() - 1],
                b"k"
            ));
            write_batch::may_change(batch.data(), b"k")
        };
        assert!(!may_change(&|_| {}));
        assert!(may_change(&|batch| batch.put("k", "")));
        assert!(may_change(&|batch| batch.delete("k")));
        assert!(may_change(&|batch| batch.delete_range("k", "l")));
        assert!(may_change(&|batch| batch.merge("unknown", "")));
    }

    #[test]
    fn batches_equal_those_of_rocksdb() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let rocks = DB::open_cf(&options, dir.path(), ["default", "other"]).unwrap();
        for family in ["default", "other"] {
            let tag = learn_put_tag(&rocks, family).unwrap();
            let handle = rocks.cf_handle(family).unwrap();
            let (mut changes, mut theirs) = (BatchEncoder::default(), WriteBatch::default());
            for len in [0, 1, 127, 128, 300, 70_000] {
                let (key, value) = (vec![b'k'; len / 7], vec![b'v'; len]);
                let copy = |out: &mut Vec<u8>| {
                    out.extend_from_slice(&value);
                    Ok(())
                };
                changes.put(&tag.with_key(&key), len, copy).unwrap();
                theirs.put_cf(&handle, &key, &value);
                let mut single = WriteBatch::default();
                single.delete_range_cf(&handle, b"a", b"b");
                changes.append(single.data());
                theirs.delete_range_cf(&handle, b"a", b"b");
            }
            assert_eq!(changes.finish().bytes(), theirs.data(), "{family}");
        }
    }

    /// A database that was opened for reading fails to sync, like a broken disk.
    #[test]
    fn failed_sync_is_not_recorded() {
        let dir = tempfile::tempdir().unwrap();
        drop(Db::open(dir.path(), &StoreOptions::default()).unwrap());
        let path = dir.path().join(DATABASE_DIR);
        let read_only = rocksdb::Options::default();
        let rocks = DB::open_cf_for_read_only(&read_only, path, [STATE_COLUMN_FAMILY], false);
        let mut db = Db::start(Arc::new(rocks.unwrap()), RAFT_COLUMN_FAMILY, None).unwrap();
        let other = tempfile::tempdir().unwrap();
        let policy = SyncMarkerPolicy::Strict;
        db.marker = Some(SyncMarker::create(other.path(), [0; 16], policy).unwrap());
        assert!(db.rocks.latest_sequence_number() > 0);
        assert!(matches!(
            db.sync(),
            Err(Error::Rocks {
                op: RocksOp::Sync,
                ..
            })
        ));
        let (record, _) = sync_marker::read(other.path()).unwrap().unwrap();
        assert_eq!(record.sequence, 0);
    }

    #[test]
    fn failed_write_of_sync_marker_poisons() {
        for policy in [SyncMarkerPolicy::Background, SyncMarkerPolicy::Strict] {
            let dir = tempfile::tempdir().unwrap();
            let mut db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
            db.marker = Some(SyncMarker::read_only(dir.path(), policy).unwrap());
            let error = db.sync().unwrap_err();
            assert!(
                matches!(error, Error::SyncMarker { op: "write", .. }),
                "{error}"
            );
            assert!(matches!(db.sync(), Err(Error::Poisoned { .. })));
            let nothing = BatchEncoder::default().finish();
            assert!(matches!(db.write(&[nothing]), Err(Error::Poisoned { .. })));
        }
    }
}
