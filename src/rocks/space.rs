//! Disk space: which writes are accepted, and how the space of deleted data returns.
//!
//! A write that runs out of space poisons the store, and freeing space can itself need some. The
//! store therefore refuses large writes while there is still enough space to free more.
//!
//! # Terms
//! - A *bulk write* contains entries or a snapshot. Votes and other small writes are not checked.
//! - A *promise* sets free space aside for bytes that are accepted, but not on the disk yet. It is
//!   only a number in memory ([`disk`]).
//! - The *admission rule* accepts a write if the free space covers all promises, the write, and a
//!   *margin* for the work that frees space on a full disk ([`rule`]). [`budget`] supplies its
//!   inputs.
//! - The *window* is a number of bytes that are reserved in advance. Writes use it up without
//!   measuring the disk.
//! - The *standing* promises are those that a store holds as long as it is open: for its queued
//!   writes, the next flush and RocksDB's compactions.
//! - The *reserve file* is no reservation, but a real file that is deleted to free space in an
//!   emergency ([`reserve`]).
//! - *Dead* bytes belong to deleted or replaced records that are still in an SST file.
//! - A *copy* writes live data again, so that its old SST files can be deleted. It is either a move
//!   ([`steps`]) or a [`rewrite`].
//!
//! # Normal path
//! A writer calls [`Space::admit`] before it queues a bulk write, and [`Space::release`] once
//! RocksDB has the write. In the background, the [`reclaimer`] frees dead bytes in the order that
//! [`plan`] chooses. [`application`] keeps the compactions of the application's families within the
//! free space.
//!
//! # Failures
//! A write that does not fit wakes the reclaimer, and is refused if it still does not fit after a
//! few seconds at most. The rule cannot stop other programs from filling the disk. The reserve file
//! exists for that case.

mod application;
mod budget;
pub(crate) mod compactions;
mod copy;
pub(crate) mod deleter;
pub(crate) mod disk;
mod plan;
pub(crate) mod reclaimer;
pub(crate) mod reserve;
pub(crate) mod rewrite;
pub(crate) mod rule;
pub(crate) mod steps;
pub(crate) mod tombstones;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rocksdb::properties::{CUR_SIZE_ALL_MEM_TABLES, LIVE_SST_FILES_SIZE};

use self::budget::Budget;
use self::compactions::Compactions;
use self::copy::ApplicationCopy;
use self::disk::{Disk, Probe, Promise};
use self::reserve::Reserve;
pub(crate) use self::rule::COMPACTION_BYTES_MAX;
use self::rule::{BulkWrite, Purpose};
use self::tombstones::TombstoneCosts;
use crate::config::{
    GROUP_ZERO_COLUMN_FAMILY, RAFT_COLUMN_FAMILY, STATE_COLUMN_FAMILY, has_segments,
};
use crate::error::{Error, Reason, Result};
use crate::files::snapshot::SnapshotDir;
use crate::rocks::families::Families;
use crate::rocks::wal::Wal;

/// The bytes of writes that are accepted between two measurements of a disk with enough space.
const CREDIT_BYTES: u64 = 1 << 20;

/// The disk space of a database.
///
/// Invariants, for a store that owns its database:
/// 1. An accepted byte counts as `queued`, then as part of a memtable, and then as used disk space.
///    A measurement reads these three sizes in the same order, so it may count a byte twice, but
///    misses none.
/// 2. The standing promises cover the queue, the credit, the flush of all memtables, and RocksDB's
///    compactions of the store's own families.
/// 3. Snapshot files, backups, copies and the reserve hold a promise while they are written.
pub(crate) struct Space {
    families: Arc<Families>,
    pub compactions: Arc<Compactions>,
    pub tombstone_costs: TombstoneCosts,
    budget: Arc<Budget>,
    /// The reserve next to the SST files, and then that of a separate WAL directory. A borrowed
    /// database has no reserves.
    reserves: Vec<Reserve>,
    /// The size of the accepted bulk writes that RocksDB does not have yet, plus the credit.
    queued: AtomicU64,
    /// The bytes that writes may take without a measurement.
    credit: AtomicU64,
    standing: Mutex<StandingPromises>,
    /// The space for RocksDB's compactions of the application's families.
    for_application: Mutex<ApplicationCopy>,
    /// Held while [`Space::decide`] runs, and while the rewrite of an application's family reserves
    /// its space. In that short time, the output of the rewrite counts up to three times: in the
    /// margin, as a promise, and as the file that probes for a quota. A decision made then could
    /// refuse a write that fits.
    ///
    /// Take this lock before the writer's lock of the WAL, and before the two locks above.
    rewrite_start: Mutex<()>,
}

/// The promises that a store holds as long as it is open, and the last measurement, from which
/// their sizes follow.
struct StandingPromises {
    for_wal: Promise,
    for_sst_files: Promise,
    /// The part of `for_sst_files` that covers the flush of the memtables and RocksDB's
    /// compactions. The rest covers the queued writes.
    background_bytes: u64,
    /// The size of the memtables and the queued writes.
    unflushed_bytes: u64,
    /// The size of the largest SST file at the last listing, or of a larger segment that may have
    /// been flushed since.
    largest_sst_file: u64,
    /// The kind and size of the last refused write, unless a later decision has admitted a write.
    last_refusal: Option<(BulkWrite, u64)>,
}

/// The effect that a caller wants from a successful [`Space::decide`].
#[derive(Clone, Copy)]
enum Request {
    /// The write counts as queued from now on.
    Admit,
    /// The caller only asks whether the write would fit.
    Check,
}

/// The space of a running move or rewrite.
struct CopyPromises {
    for_wal: Promise,
    for_sst_files: Promise,
}

impl StandingPromises {
    /// Resizes the promises for queued writes of this size, which go to the WAL and later to an SST
    /// file.
    fn cover(&mut self, queued_bytes: u64) {
        self.for_wal.resize(queued_bytes);
        self.for_sst_files
            .resize(queued_bytes + self.background_bytes);
    }
}

impl Space {
    /// Creates the accounting with empty reservations. [`start`](Self::start) completes it.
    pub(super) fn new(families: &Arc<Families>, wal: &Wal, reserves: Vec<Reserve>) -> Self {
        let segment_bytes_min = rule::segment_bytes_min(families.memtable_bytes_max());
        let budget = Budget {
            sst_disk: Disk::of(families.path()),
            wal_disk: Disk::of(wal.wals_dir().unwrap_or(families.path())),
            snapshots: Default::default(),
            segment_bytes: segment_bytes_min.into(),
            segment_bytes_min,
            application_copy: AtomicU64::new(0),
            compactions: Arc::clone(&wal.compactions),
            deleter: Default::default(),
        };

        let standing = StandingPromises {
            for_wal: budget.wal_disk.empty_promise(),
            for_sst_files: budget.sst_disk.empty_promise(),
            background_bytes: 0,
            unflushed_bytes: 0,
            largest_sst_file: 0,
            last_refusal: None,
        };

        Space {
            families: Arc::clone(families),
            compactions: Arc::clone(&wal.compactions),
            rewrite_start: Mutex::default(),
            for_application: ApplicationCopy::new(budget.sst_disk.empty_promise()).into(),
            budget: Arc::new(budget),
            reserves,
            tombstone_costs: TombstoneCosts::default(),
            queued: AtomicU64::new(0),
            credit: AtomicU64::new(0),
            standing: standing.into(),
        }
    }

    /// Makes writes of snapshot files obey the rule, and creates the reserves. This is not called
    /// if a tool has opened the database.
    pub(crate) fn start(&self, wal: &Wal, snapshots: &mut SnapshotDir) -> Result<()> {
        let files = snapshots.use_space(self.budget.clone());
        self.budget
            .snapshots
            .get_or_init(|| (Disk::of(snapshots.path()), files));

        // The listing records the size of the largest SST file, on which the margins depend.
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
            self.decide(write, bytes, Request::Admit)
        })
    }

    /// Admits a write without ever refusing it, because its caller has [checked](Self::check) the
    /// space before. If other writes have taken that space since, this one uses the margin.
    pub(crate) fn admit_checked(&self, write: BulkWrite, bytes: u64) {
        // Either call counts the write as queued if it succeeds. If both refuse, count it here.
        if !self.take_credit(bytes) && self.decide(write, bytes, Request::Admit).is_err() {
            let mut standing = self.standing.lock();
            let queued_before = self.queued.fetch_add(bytes, Ordering::SeqCst);
            standing.cover(queued_before + bytes);
        }
    }

    /// Accepts the changes of a state machine. They may use up the margin, because the entries or
    /// the snapshot that they result from are already stored. Changes below [`CREDIT_BYTES`] are
    /// never refused.
    #[cfg(not(any(feature = "fork-jopemachine", feature = "fork-rmqtt")))]
    pub(crate) fn admit_applied(&self, bytes: u64) -> Result<()> {
        // Count the changes as a snapshot, which is the kind of write with the smallest margin.
        self.admit_checked(BulkWrite::Snapshot, bytes);
        if bytes < CREDIT_BYTES || self.families.is_borrowed() {
            return Ok(());
        }

        // The promises now include `bytes`. Test that they all fit, with the purpose that needs no
        // margin.
        let budget = &self.budget;
        let further_bytes = 0;
        let result = budget.retry(Purpose::Reclaim, || {
            self.refresh();
            budget.check(&budget.wal_disk, Purpose::Reclaim, further_bytes)?;
            budget.check(&budget.sst_disk, Purpose::Reclaim, further_bytes)
        });

        if result.is_err() {
            self.release(bytes);
        }
        result
    }

    /// Subtracts `bytes` from the credit. Returns false, without a change, if the credit is too
    /// small.
    #[inline]
    fn take_credit(&self, bytes: u64) -> bool {
        let take = |credit: u64| credit.checked_sub(bytes);
        self.credit
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, take)
            .is_ok()
    }

    /// Stops counting an admitted write as queued, because it is in a memtable now or was
    /// abandoned.
    #[inline]
    pub(crate) fn release(&self, bytes: u64) {
        self.queued.fetch_sub(bytes, Ordering::SeqCst);
    }

    /// Checks that a write would be accepted, without admitting it. A lack of space wakes the
    /// reclaimer. The check does not wait for it.
    pub(crate) fn check(&self, write: BulkWrite, bytes: u64) -> Result<()> {
        self.check_once(write, bytes)
            .inspect_err(|_| self.compactions.report_shortage())
    }

    /// Waits until a write would be accepted, without admitting it. Fails if the reclaimer cannot
    /// free enough space within a few seconds.
    pub(crate) fn wait_until_fits(&self, write: BulkWrite, bytes: u64) -> Result<()> {
        self.budget
            .retry(Purpose::Write(write), || self.check_once(write, bytes))
    }

    /// Checks that a write fits on its disks now. A snapshot is checked against the disk of the
    /// snapshot files, and entries against the disks of the database.
    fn check_once(&self, write: BulkWrite, bytes: u64) -> Result<()> {
        if write == BulkWrite::Snapshot
            && let Some((snapshot_disk, _)) = self.budget.snapshots.get()
        {
            return self
                .budget
                .check(snapshot_disk, Purpose::Write(write), bytes);
        }

        if bytes < self.credit.load(Ordering::SeqCst) {
            return Ok(());
        }
        self.decide(write, bytes, Request::Check)
    }

    /// Returns whether a write would be accepted. Unlike [`check`](Self::check), this method does
    /// not wake the reclaimer if space is lacking.
    pub(crate) fn would_accept(&self, write: BulkWrite, bytes: u64) -> bool {
        self.promise_write(&self.measure(), write, bytes).is_ok()
    }

    /// Returns whether a state machine that has grown by `new_bytes` may soon be too large for a
    /// snapshot: it would not fit after the same growth again. The rule does not prevent this,
    /// because its margin covers only the present size of the largest snapshot or of the
    /// application's families.
    pub(crate) fn may_outgrow(&self, new_bytes: u64) -> bool {
        let snapshot_bytes = match self.budget.snapshots.get() {
            Some((_, files)) => files.usage().largest_current_bytes,
            None => 0,
        };
        let state_bytes = snapshot_bytes + self.families.application_sst_bytes();

        // The caller reacts with a snapshot. Ignore small growth, or a large state on an almost
        // full disk would be written again after every few entries.
        if new_bytes < state_bytes / 8 {
            return false;
        }

        let future_bytes = state_bytes.saturating_add(new_bytes.saturating_mul(2));
        self.check(BulkWrite::Snapshot, future_bytes).is_err()
    }

    /// Checks that the last refused write would fit now. Without such a write, checks that entries
    /// are accepted at all.
    pub(crate) fn check_health(&self) -> Result<()> {
        let last_refusal = self.standing.lock().last_refusal;
        let (write, bytes) = last_refusal.unwrap_or((BulkWrite::Entries, 0));
        self.check(write, bytes)
    }

    /// Waits until the last refused write fits, or the reclaimer has done what it can for it.
    pub(crate) fn wait_for_reclaiming(&self) {
        let last_refusal = self.standing.lock().last_refusal;
        if let Some((write, bytes)) = last_refusal {
            // Only the wait matters. If the write still does not fit, its retry reports that.
            let _ = self.wait_until_fits(write, bytes);
        }
    }

    /// Measures the disks, and applies the rule to a write of `bytes`. If there is enough space,
    /// also opens a new window, so that the next writes need no measurement.
    #[cold]
    fn decide(&self, write: BulkWrite, bytes: u64, request: Request) -> Result<()> {
        let bytes_to_queue = match request {
            Request::Admit => bytes,
            Request::Check => 0,
        };

        let _no_rewrite_starts = self.rewrite_start.lock();
        let mut standing = self.measure();

        // Any kind of write may use the window, so a new window needs the largest margin, that of a
        // proposal. If that fails, the write may still fit without a window.
        let with_credit = bytes.saturating_add(CREDIT_BYTES);
        let mut credit = CREDIT_BYTES;
        let mut decision = self.promise_write(&standing, BulkWrite::Proposal, with_credit);
        if decision.is_err() {
            credit = 0;
            decision = self.promise_write(&standing, write, bytes);
        }

        // `check_health` tests the last refused write again, until some write is really admitted.
        if decision.is_err() {
            standing.last_refusal = Some((write, bytes));
        } else if bytes_to_queue > 0 {
            standing.last_refusal = None;
        }

        // These promises hold the space until the standing promises have grown to cover it.
        let _promises = decision?;
        let added_bytes = bytes_to_queue + credit;
        let queued_before = self.queued.fetch_add(added_bytes, Ordering::SeqCst);
        standing.cover(queued_before + added_bytes);
        self.credit.store(credit, Ordering::SeqCst);
        Ok(())
    }

    /// Promises the space that a write takes in the WAL and later in an SST file.
    ///
    /// Always succeeds in a borrowed database. Its owner decides when it is flushed, so the store
    /// could not free the space that a refused write waits for.
    fn promise_write(
        &self,
        standing: &StandingPromises,
        write: BulkWrite,
        bytes: u64,
    ) -> Result<Vec<Promise>> {
        let budget = &self.budget;
        let purpose = Purpose::Write(write);
        let segment = self.segment_bytes_after(standing, bytes);

        let bytes_by_disk = if self.families.is_borrowed() {
            vec![]
        } else if budget.wal_disk.is_same(&budget.sst_disk) {
            vec![(&budget.sst_disk, bytes.saturating_mul(2))]
        } else {
            vec![(&budget.wal_disk, bytes), (&budget.sst_disk, bytes)]
        };
        bytes_by_disk
            .into_iter()
            .map(|(disk, bytes)| disk.promise(purpose, bytes, bytes, budget.sizes(disk, segment)))
            .collect()
    }

    /// Makes a new [measurement](Self::measure) without keeping its lock.
    fn refresh(&self) {
        drop(self.measure());
    }

    /// Brings the standing promises and the inputs of the rule up to date, and closes the window.
    /// No other thread can measure until the returned guard is dropped.
    fn measure(&self) -> MutexGuard<'_, StandingPromises> {
        let mut standing = self.standing.lock();
        let unused_window = self.credit.swap(0, Ordering::SeqCst);
        self.release(unused_window);

        // Read the queue before the memtables (invariant 1).
        let queued_bytes = self.queued.load(Ordering::SeqCst);
        let memtable_bytes = self.families.uncounted_bytes() + self.families.memtable_bytes();
        standing.background_bytes = memtable_bytes + self.own_compaction_bytes();
        standing.cover(queued_bytes);
        self.measure_application_copy(&mut self.for_application.lock());

        standing.unflushed_bytes = memtable_bytes + queued_bytes;
        let further_bytes = 0;
        standing.largest_sst_file = self.segment_bytes_after(&standing, further_bytes);
        self.budget
            .segment_bytes
            .store(standing.largest_sst_file, Ordering::Relaxed);
        standing
    }

    /// Returns the space that RocksDB may need to compact the store's families. A compaction writes
    /// at most as much as it reads, so this adds up the possible inputs.
    fn own_compaction_bytes(&self) -> u64 {
        if self.families.is_borrowed() {
            return 0;
        }

        let size = |family, property| self.families.property(family, property).unwrap_or(0);

        // RocksDB merges all SST files of the raft family. The memtables count too, because their
        // flush adds such a file.
        let raft_bytes = size(RAFT_COLUMN_FAMILY, CUR_SIZE_ALL_MEM_TABLES)
            + size(RAFT_COLUMN_FAMILY, LIVE_SST_FILES_SIZE);

        // RocksDB also merges the states. Their memtable mostly holds new versions of the same few
        // records, which do not enlarge the output.
        let state_bytes = size(STATE_COLUMN_FAMILY, LIVE_SST_FILES_SIZE);

        // The existing SST files of group 0 need no merge. The file that its memtable becomes does
        // need one if a truncation of the log has made it overlap an older file.
        let group_zero_bytes = size(GROUP_ZERO_COLUMN_FAMILY, CUR_SIZE_ALL_MEM_TABLES);

        // A larger compaction runs in parts, and deletes its inputs after each part.
        (raft_bytes + state_bytes + group_zero_bytes).min(COMPACTION_BYTES_MAX)
    }

    /// Returns the segment size on which the margins are based once a write of `bytes` is accepted.
    fn segment_bytes_after(&self, standing: &StandingPromises, bytes: u64) -> u64 {
        // A caller can ask about any size. The limit keeps the sums of the rule from overflowing.
        let unflushed = standing.unflushed_bytes + bytes.min(u32::MAX.into());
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
        let _standing = self.measure();
        let budget = &self.budget;

        // Entries take their size twice: in the WAL and in an SST file.
        let bytes = 2 * budget.segment_bytes.load(Ordering::Relaxed);
        self.lacks_reserve()
            || budget
                .check(&budget.sst_disk, Purpose::Optional, bytes)
                .is_err()
    }

    /// Frees the space of deleted files at once, or as soon as their last reader closes them.
    pub(crate) fn release_deleted_files(&self) {
        self.budget.deleter.release();
    }

    /// Stops accounting for the rewrite of an application's family, which has ended.
    fn end_application_rewrite(&self) {
        self.set_application_rewrite(0);
    }

    /// Accounts for a running rewrite of an application's family, whose output has up to `bytes`.
    fn set_application_rewrite(&self, bytes: u64) {
        let mut running = self.for_application.lock();
        running.rewrite_bytes = bytes;
        self.measure_application_copy(&mut running);
    }

    /// Promises the space of a backup in an existing directory.
    pub(crate) fn promise_backup(&self, dir: &Path, bytes: u64) -> Result<Promise> {
        let disk = Disk::of(dir);
        let purpose = Purpose::Optional;
        self.budget
            .retry(purpose, || self.budget.promise(&disk, purpose, bytes))
    }

    /// Reserves the space for a compaction, which writes `bytes` to SST files and nothing to the
    /// WAL.
    fn promise_compaction(&self, wal: &Wal, purpose: Purpose, bytes: u64) -> Result<CopyPromises> {
        let wal_bytes = 0;
        self.promise_copy(wal, purpose, bytes, wal_bytes)
    }

    /// Reserves the space for a move or a compaction that writes `bytes` to SST files and
    /// `wal_bytes` to the WAL.
    fn promise_copy(
        &self,
        wal: &Wal,
        purpose: Purpose,
        bytes: u64,
        wal_bytes: u64,
    ) -> Result<CopyPromises> {
        let budget = &self.budget;
        self.refresh();
        let promises = CopyPromises {
            for_wal: budget.promise(&budget.wal_disk, purpose, wal_bytes)?,
            for_sst_files: budget.promise(&budget.sst_disk, purpose, bytes)?,
        };

        // The free space that the file system reports ignores quotas, so try to allocate the bytes.
        // Writes wait meanwhile, because this probe can exhaust a quota. A small copy risks no more
        // than a flush and skips the probe, unless a missing reserve hints at a quota.
        if self.lacks_reserve() || bytes > self.families.memtable_bytes_max() {
            let _no_writes = wal.lock_after_flush();
            let path = self.families.path();
            let needed = bytes + wal_bytes + rule::METADATA_BYTES;
            if let Probe::TooFull { free } = disk::probe(path, needed) {
                let path = path.to_owned();
                return Err(Error(Reason::NoSpace { path, needed, free }));
            }
        }
        Ok(promises)
    }

    /// Returns the disk space that the reserve files take now.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.reserves.iter().map(Reserve::present_bytes).sum()
    }

    /// Returns whether the reserve next to the SST files does not have its configured size, usually
    /// for lack of space.
    fn lacks_reserve(&self) -> bool {
        // Ignore the reserve if a tool has opened the database, because a tool does not know the
        // configured size.
        let is_started = self.budget.snapshots.get().is_some();
        is_started && self.reserves.first().is_some_and(Reserve::is_missing)
    }

    /// Creates the missing reserves that the rule accepts. Returns false if an attempt has failed,
    /// for example at a quota. Writes wait meanwhile, because an attempt can exhaust a quota for a
    /// moment.
    fn restore_reserves(&self, wal: &Wal) -> bool {
        self.refresh();

        let mut has_succeeded = true;
        for reserve in &self.reserves {
            if reserve.should_restore(&self.budget) {
                let _no_writes = wal.lock_after_flush();
                has_succeeded &= reserve.restore(&self.budget);
            }
        }
        has_succeeded
    }
}
