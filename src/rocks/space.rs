//! Disk space: which writes are accepted, and how the space of deleted data returns.
//!
//! [`rule`] decides on each bulk write, with the promises of [`disk`] and the sizes of [`budget`].
//! [`plan`] chooses the next SST files to reclaim, and the thread of [`reclaimer`] carries that out
//! with [`steps`] and [`rewrite`]. The [`reserve`] guards only against other programs.
//! [`application`] keeps the compactions of the application's families within the free space.

mod application;
mod budget;
pub(crate) mod compactions;
pub(crate) mod deleter;
pub(crate) mod disk;
mod plan;
pub(crate) mod reclaimer;
pub(crate) mod reserve;
pub(crate) mod rewrite;
pub(crate) mod rule;
pub(crate) mod steps;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rocksdb::properties::{CUR_SIZE_ALL_MEM_TABLES, LIVE_SST_FILES_SIZE};

use self::budget::Budget;
use self::compactions::Compactions;
use self::disk::{Disk, Promise};
use self::reserve::Reserve;
use self::rule::{BulkWrite, Purpose};
use crate::config::{
    GROUP_ZERO_COLUMN_FAMILY, RAFT_COLUMN_FAMILY, STATE_COLUMN_FAMILY, has_segments,
};
use crate::error::{Error, Reason, Result};
use crate::files::snapshot::SnapshotDir;
use crate::rocks::families::Families;
use crate::rocks::wal::Wal;

/// The bytes of writes that are accepted between two measurements of a disk with enough space.
const CREDIT_BYTES: u64 = 1 << 20;

/// The most that a compaction writes before it deletes its inputs. RocksDB splits compactions after
/// 1.6 GiB.
pub(crate) const COMPACTION_BYTES_MAX: u64 = 2 << 30;

/// The disk space of a database.
///
/// Invariants, for a store that owns its database:
/// 1. An accepted byte counts as `queued`, then as part of a memtable, and then as used space. A
///    measurement reads these in the same order, so it may count a byte twice, but misses none.
/// 2. The standing promises cover the queue, the credit, the flush of all memtables, and RocksDB's
///    compactions of the store's own families.
/// 3. Snapshot files, backups, copies and the reserve hold a promise while they are written.
pub(crate) struct Space {
    families: Arc<Families>,
    pub compactions: Arc<Compactions>,
    budget: Arc<Budget>,
    /// One for each device; none for a caller's database.
    reserves: Vec<Reserve>,
    /// The size of the accepted bulk writes that RocksDB does not have yet, plus the credit.
    queued: AtomicU64,
    /// The bytes that writes may take without a measurement.
    credit: AtomicU64,
    standing: Mutex<Standing>,
    /// The space for RocksDB's compactions of the application's families.
    for_application: Mutex<Promise>,
}

/// The results of the last measurement.
struct Standing {
    for_wal: Promise,
    for_sst_files: Promise,
    /// The part of `for_sst_files` that is not for the queue.
    stored_bytes: u64,
    /// The memtables and the queue.
    unflushed: u64,
    /// The largest SST file at the last listing, or a segment that may have been flushed since.
    largest_sst_file: u64,
    /// The last refusal of entries, unless some were accepted since.
    refused: Option<(BulkWrite, u64)>,
}

impl Standing {
    fn cover(&mut self, queued: u64) {
        self.for_wal.resize(queued);
        self.for_sst_files.resize(queued + self.stored_bytes);
    }
}

impl Space {
    pub(super) fn new(families: &Arc<Families>, wal: &Wal, reserves: Vec<Reserve>) -> Self {
        let least = rule::segment_bytes(families.memtable_bytes_max(), 0, 0);
        let budget = Budget {
            sst_disk: Disk::of(families.path()),
            wal_disk: Disk::of(wal.wals_dir().unwrap_or(families.path())),
            snapshots: Default::default(),
            segment_bytes: least.into(),
            segment_bytes_min: least,
            application_copy: AtomicU64::new(0),
            compactions: Arc::clone(&wal.compactions),
            deleter: Default::default(),
        };
        let standing = Standing {
            for_wal: budget.wal_disk.empty_promise(),
            for_sst_files: budget.sst_disk.empty_promise(),
            stored_bytes: 0,
            unflushed: 0,
            largest_sst_file: 0,
            refused: None,
        };
        Space {
            families: Arc::clone(families),
            compactions: Arc::clone(&wal.compactions),
            for_application: budget.sst_disk.empty_promise().into(),
            budget: Arc::new(budget),
            reserves,
            queued: AtomicU64::new(0),
            credit: AtomicU64::new(0),
            standing: standing.into(),
        }
    }

    /// Subjects the snapshot files to the rule, and creates the reserves. Tools do neither.
    pub(crate) fn start(&self, wal: &Wal, snapshots: &mut SnapshotDir) -> Result<()> {
        let files = snapshots.use_space(self.budget.clone());
        self.budget
            .snapshots
            .get_or_init(|| (Disk::of(snapshots.path()), files));
        self.sst_files()?;
        self.restore_reserves(wal);
        if self.reserves.iter().any(Reserve::is_missing) {
            log::warn!(
                "the store in {} has no space for its reserve; compact the logs or free disk space",
                self.families.path().display()
            );
        }
        Ok(())
    }

    /// Admits a write of this size to the database. The caller must call [`release`](Self::release)
    /// afterwards.
    ///
    /// # Errors
    /// As [`Disk::promise`] and [`Wal::check_poison`].
    #[inline]
    pub(crate) fn admit(&self, wal: &Wal, write: BulkWrite, bytes: u64) -> Result<()> {
        if self.take_credit(bytes) {
            return Ok(());
        }
        self.budget.retry(Purpose::Write(write), || {
            wal.check_poison()?;
            self.decide(write, bytes, bytes)
        })
    }

    /// Accepts a write for which its caller has [checked](Self::check) the space. If other writes
    /// have taken that space since, this one uses the margin.
    pub(crate) fn admit_checked(&self, write: BulkWrite, bytes: u64) {
        if !self.take_credit(bytes) && self.decide(write, bytes, bytes).is_err() {
            let mut standing = self.standing.lock();
            standing.cover(self.queued.fetch_add(bytes, Ordering::SeqCst) + bytes);
        }
    }

    /// Accepts the changes of a state machine, which may use all margins: their entries or snapshot
    /// are stored already. Like the writes on credit, small ones are never refused.
    #[cfg(not(any(feature = "fork-jopemachine", feature = "fork-rmqtt")))]
    pub(crate) fn admit_applied(&self, bytes: u64) -> Result<()> {
        self.admit_checked(BulkWrite::Snapshot, bytes);
        if bytes < CREDIT_BYTES || self.families.is_borrowed() {
            return Ok(());
        }

        let budget = &self.budget;
        let fits = budget.retry(Purpose::Reclaim, || {
            drop(self.measure());
            [&budget.wal_disk, &budget.sst_disk]
                .into_iter()
                .try_for_each(|disk| budget.promise(disk, Purpose::Reclaim, 0, 0).map(drop))
        });
        fits.inspect_err(|_| self.release(bytes))
    }

    #[inline]
    fn take_credit(&self, bytes: u64) -> bool {
        let take = |credit: u64| credit.checked_sub(bytes);
        self.credit
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, take)
            .is_ok()
    }

    /// Ends an accepted write, which is in a memtable now or was not written.
    #[inline]
    pub(crate) fn release(&self, bytes: u64) {
        self.queued.fetch_sub(bytes, Ordering::SeqCst);
    }

    /// Returns whether a write would be accepted now, or after a wait for the reclaimer.
    pub(crate) fn check(&self, write: BulkWrite, bytes: u64, waits: bool) -> Result<()> {
        let attempt = || match self.budget.snapshots.get() {
            Some((disk, _)) if write == BulkWrite::Snapshot => self
                .budget
                .promise(disk, Purpose::Write(write), bytes, 0)
                .map(drop),
            _ if bytes < self.credit.load(Ordering::SeqCst) => Ok(()),
            _ => self.decide(write, bytes, 0),
        };
        if waits {
            return self.budget.retry(Purpose::Write(write), attempt);
        }
        attempt().inspect_err(|_| {
            self.compactions
                .update_events(|events| events.lacks_space = true)
        })
    }

    /// Returns whether a copy of the state would hardly fit if it has grown by `new_bytes`. The rule
    /// leaves space only for the present size of the largest snapshot or of the application's
    /// families.
    pub(crate) fn may_outgrow(&self, new_bytes: u64) -> bool {
        let snapshot = self
            .budget
            .snapshots
            .get()
            .map_or(0, |(_, files)| files.largest_and_new().0);
        let state = snapshot + self.families.table_file_bytes().1;
        // On a tight disk, a large state must not be written again for every few entries.
        new_bytes >= state / 8
            && self
                .check(
                    BulkWrite::Snapshot,
                    state.saturating_add(new_bytes.saturating_mul(2)),
                    false,
                )
                .is_err()
    }

    /// Repeats the check of the entries that were refused last, or checks the smallest ones.
    pub(crate) fn check_health(&self) -> Result<()> {
        let refused = self.standing.lock().refused;
        let (write, bytes) = refused.unwrap_or((BulkWrite::Entries, 0));
        self.check(write, bytes, false)
    }

    /// Measures the disks, applies the rule to `bytes`, and adds `kept` of them to the queue.
    #[cold]
    fn decide(&self, write: BulkWrite, bytes: u64, kept: u64) -> Result<()> {
        let mut standing = self.measure();
        let with_credit = bytes.saturating_add(CREDIT_BYTES);
        let decided = match self.promise_write(&standing, BulkWrite::Proposal, with_credit) {
            Ok(promises) => Ok((promises, CREDIT_BYTES)),
            Err(_) => self
                .promise_write(&standing, write, bytes)
                .map(|promises| (promises, 0)),
        };
        if decided.is_err() || kept > 0 {
            standing.refused = decided.is_err().then_some((write, bytes));
        }
        let (_promises, credit) = decided?;
        standing.cover(self.queued.fetch_add(kept + credit, Ordering::SeqCst) + kept + credit);
        self.credit.store(credit, Ordering::SeqCst);
        Ok(())
    }

    /// Promises the space of a write in the WAL and in an SST file. The owner of a borrowed
    /// database decides on its flushes, so the store could not end a refusal there.
    fn promise_write(
        &self,
        standing: &Standing,
        write: BulkWrite,
        bytes: u64,
    ) -> Result<Vec<Promise>> {
        let (budget, purpose) = (&self.budget, Purpose::Write(write));
        let segment = self.segment_with(standing, bytes);
        let parts = if self.families.is_borrowed() {
            vec![]
        } else if budget.wal_disk.is_same(&budget.sst_disk) {
            vec![(&budget.sst_disk, bytes.saturating_mul(2))]
        } else {
            vec![(&budget.wal_disk, bytes), (&budget.sst_disk, bytes)]
        };
        parts
            .into_iter()
            .map(|(disk, bytes)| disk.promise(purpose, bytes, bytes, budget.sizes(disk, segment)))
            .collect()
    }

    /// Brings the standing promises up to date, and ends the credit.
    fn measure(&self) -> MutexGuard<'_, Standing> {
        let (mut standing, families) = (self.standing.lock(), &self.families);
        self.release(self.credit.swap(0, Ordering::SeqCst));
        let queued = self.queued.load(Ordering::SeqCst);
        let unflushed = families.uncounted_bytes() + families.memtable_bytes();
        // RocksDB merges the SST files of these families, and a new one of group 0 after a
        // truncation.
        let merged = [
            (RAFT_COLUMN_FAMILY, CUR_SIZE_ALL_MEM_TABLES),
            (RAFT_COLUMN_FAMILY, LIVE_SST_FILES_SIZE),
            (STATE_COLUMN_FAMILY, LIVE_SST_FILES_SIZE),
            (GROUP_ZERO_COLUMN_FAMILY, CUR_SIZE_ALL_MEM_TABLES),
        ];
        let merged = merged.iter().filter(|_| !families.is_borrowed());
        let merged: u64 = merged
            .filter_map(|(family, size)| families.property(family, size))
            .sum();
        standing.stored_bytes = unflushed + merged.min(COMPACTION_BYTES_MAX);
        standing.cover(queued);
        self.measure_application_copy(&self.for_application.lock());
        standing.unflushed = unflushed + queued;
        standing.largest_sst_file = self.segment_with(&standing, 0);
        self.budget
            .segment_bytes
            .store(standing.largest_sst_file, Ordering::Relaxed);
        standing
    }

    /// Returns the size of a segment once a write of `bytes` is accepted.
    fn segment_with(&self, standing: &Standing, bytes: u64) -> u64 {
        let unflushed = standing.unflushed + bytes.min(u32::MAX.into());
        rule::segment_bytes(
            self.families.memtable_bytes_max(),
            unflushed,
            standing.largest_sst_file,
        )
    }

    /// Lists the SST files of the entries, and notes the size of the largest.
    fn sst_files(&self) -> Result<Vec<rocksdb::LiveFile>> {
        let mut files = self.families.live_ssts()?;
        files.retain(|file| has_segments(&file.column_family_name));
        let largest = files.iter().map(|file| file.size as u64).max();
        self.standing.lock().largest_sst_file = largest.unwrap_or(0);
        Ok(files)
    }

    /// Returns whether the store should reclaim space early and avoid other work: the rule would
    /// refuse the proposals of one more segment, or has refused the reserve.
    pub(crate) fn is_scarce(&self) -> bool {
        let (_standing, budget) = (self.measure(), &self.budget);
        let bytes = 2 * budget.segment_bytes.load(Ordering::Relaxed);
        self.lacks_reserve()
            || budget
                .promise(&budget.sst_disk, Purpose::Optional, bytes, 0)
                .is_err()
    }

    /// Promises the space of a backup in an existing directory.
    pub(crate) fn promise_backup(&self, dir: &Path, bytes: u64) -> Result<Promise> {
        let (disk, purpose) = (Disk::of(dir), Purpose::Optional);
        self.budget.retry(purpose, || {
            self.budget.promise(&disk, purpose, bytes, bytes)
        })
    }

    /// Promises the space of a copy among the SST files. The first `wal_bytes` also go to the WAL.
    fn promise_copy(
        &self,
        wal: &Wal,
        purpose: Purpose,
        bytes: u64,
        wal_bytes: u64,
    ) -> Result<[Promise; 2]> {
        let budget = &self.budget;
        drop(self.measure());
        let promises = [
            budget.promise(&budget.wal_disk, purpose, wal_bytes, wal_bytes)?,
            budget.promise(&budget.sst_disk, purpose, bytes, bytes)?,
        ];
        // If the reserve is missing, a quota may be the cause, and only a probe reveals one.
        // Otherwise a small copy needs no probe, because it risks no more than a flush.
        if self.lacks_reserve() || bytes > self.families.memtable_bytes_max() {
            let _no_writes = wal.lock_after_flush();
            let (path, needed) = (
                self.families.path(),
                bytes + wal_bytes + rule::METADATA_BYTES,
            );
            if let Some(free) = disk::probe(path, needed) {
                let path = path.to_owned();
                return Err(Error(Reason::NoSpace { path, needed, free }));
            }
        }
        Ok(promises)
    }

    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.reserves.iter().map(Reserve::present_bytes).sum()
    }

    /// Returns whether the reserve next to the SST files is missing for lack of space.
    fn lacks_reserve(&self) -> bool {
        // A tool does not know the size of the reserve.
        let is_started = self.budget.snapshots.get().is_some();
        is_started && self.reserves.first().is_some_and(Reserve::is_missing)
    }

    /// Creates the missing reserves that the rule accepts. Returns false if a quota has refused
    /// one. Writes wait meanwhile, because the attempt can exhaust a quota for a moment.
    fn restore_reserves(&self, wal: &Wal) -> bool {
        drop(self.measure());
        let due = self
            .reserves
            .iter()
            .filter(|reserve| reserve.is_due(&self.budget));
        let failed = due.filter(|reserve| {
            let _no_writes = wal.lock_after_flush();
            !reserve.restore(&self.budget)
        });
        failed.count() == 0
    }
}
