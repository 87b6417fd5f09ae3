//! Disk space: which writes are accepted.
//!
//! A write that runs out of space poisons the store, and freeing space can itself need some. The
//! store therefore refuses large writes while there is still enough space to free more.
//!
//! # Terms
//! - A *bulk write* contains entries or a snapshot. Votes and other small writes are not checked.
//!   The application's *data*, its rows and metadata, is checked from [`LARGE_DATA_BYTES`] on.
//! - A *reservation* sets free space aside for bytes that are accepted, but not on the disk yet. It
//!   is only a number in memory ([`disk`]).
//! - The *admission rule* accepts a write if the free space covers all reservations, the write, and
//!   a *margin* for the work that frees space on a full disk ([`rule`]). [`gate`] supplies its
//!   inputs.
//! - The *window* is a number of bytes that are reserved in advance. Writes use it up without
//!   measuring the disk.
//! - The *permanent* reservations are those that a store holds as long as it is open: for its
//!   queued writes, the next flush and RocksDB's compactions.
//! - The *reserve file* is no reservation, but a real file that is deleted to free space in an
//!   emergency ([`reserve`]).
//! - *Dead* bytes belong to deleted or replaced records that are still in an SST file.
//! - A *copy* writes live data again, so that its old SST files can be deleted. It is either a
//!   move or a rewrite.
//!
//! # Normal path
//! A writer calls [`Space::admit`] before it queues a bulk write, and [`Space::release`] once
//! RocksDB has the write. In the background, the [reclaimer](super::reclaim) frees dead bytes.
//! [`application`] keeps the compactions of the application's families within the free space.
//! Each measurement leaves its result in [`recent`].
//!
//! # Failures
//! A write that does not fit wakes the reclaimer, and is refused if it still does not fit after a
//! few seconds at most. The admission rule cannot stop other programs from filling the disk. The
//! reserve file exists for that case.

mod application;
pub(crate) mod background;
mod copy;
pub(crate) mod deleter;
pub(crate) mod disk;
pub(crate) mod files;
mod gate;
mod measurements;
pub(crate) mod recent;
pub(crate) mod reserve;
pub(crate) mod rule;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{FairMutex, FairMutexGuard};

use self::background::BackgroundWork;
use self::copy::ApplicationCopy;
use self::deleter::Deleter;
use self::disk::{Disk, Reservation};
use self::gate::Gate;
use self::recent::Recent;
use self::reserve::ReserveFile;
use self::rule::{BulkWrite, Purpose};
use crate::config::has_segments;
use crate::db::flushes::Flushes;
use crate::db::health::SstHealth;
use crate::db::rocks::families::Families;
use crate::db::signals::closing::{Closing, sleep_briefly};
use crate::db::signals::mailbox::Mailbox;
use crate::db::wal::Wal;
use crate::error::{Error, Reason, Result};
use crate::files::probe::{Probe, probe};
use crate::snapshots::SnapshotDir;

/// The bytes of writes that are accepted between two measurements of a disk with enough space.
const WINDOW_BYTES: u64 = 1 << 20;

/// The size from which the rows and the metadata of a write are refused if they do not fit. Smaller
/// ones are never refused, so that a log can still be applied and compacted on a full disk.
pub(crate) const LARGE_DATA_BYTES: u64 = 1 << 20;

/// The disk space of a database.
///
/// Invariants, for a store that owns its database:
/// 1. An accepted byte counts as `queued`, then as part of a memtable, and then as used disk space.
///    A measurement reads these three sizes in the same order, so it may count a byte twice, but
///    misses none.
/// 2. The permanent reservations cover the queue, the window, the flush of all memtables, and
///    RocksDB's compactions of the store's families.
/// 3. Snapshot files, backups, copies and the reserve file hold a reservation while they are
///    written.
pub(crate) struct Space {
    families: Arc<Families>,
    health: Arc<SstHealth>,
    wal: Arc<Wal>,
    flushes: Arc<Flushes>,
    background: Box<dyn BackgroundWork>,
    gate: Arc<Gate>,
    /// The directory of the WALs, unless they belong to the application.
    wal_dir: Option<PathBuf>,
    recent: Recent,
    /// The reserve file next to the SST files, and then that of a separate WAL directory. A
    /// borrowed database has no reserve files.
    reserve_files: Vec<ReserveFile>,
    /// The size of the accepted bulk writes that RocksDB does not have yet, plus the window.
    queued: AtomicU64,
    /// The bytes that writes may take without a measurement.
    window: AtomicU64,
    /// This lock and the next two are fair, because a loop of writes measures the disk under them.
    permanent: FairMutex<PermanentReservations>,
    /// The space for RocksDB's compactions of the application's families.
    for_application: FairMutex<ApplicationCopy>,
    /// Held while [`Space::decide`] runs, and while the rewrite of an application's family reserves
    /// its space. In that short time, the output of the rewrite counts up to three times: in the
    /// margin, as a reservation, and as the file that probes for a quota. A decision made then
    /// could refuse a write that fits.
    ///
    /// Take this lock before the writer's lock of the WAL, and before the two locks above.
    decision_lock: FairMutex<()>,
}

/// The reservations that a store holds as long as it is open, and the last measurement, from which
/// their sizes follow.
struct PermanentReservations {
    for_wal: Reservation,
    for_sst_files: Reservation,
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
pub(crate) struct CopyReservations {
    pub for_wal: Reservation,
    pub for_sst_files: Reservation,
}

/// The parts of a database that its [`Space`] measures, waits for or wakes.
pub(crate) struct Sources<'a> {
    pub families: &'a Arc<Families>,
    pub health: &'a Arc<SstHealth>,
    pub wal: &'a Arc<Wal>,
    pub wal_dir: Option<&'a Path>,
    pub flushes: &'a Arc<Flushes>,
    pub mailbox: &'a Arc<Mailbox>,
    pub closing: &'a Arc<Closing>,
}

impl PermanentReservations {
    /// Resizes the reservations for queued writes of this size, which go to the WAL and later to an
    /// SST file.
    fn cover(&mut self, queued_bytes: u64) {
        self.for_wal.resize(queued_bytes);
        self.for_sst_files
            .resize(queued_bytes + self.background_bytes);
    }
}

impl Space {
    /// Creates the accounting with empty reservations. [`start`](Self::start) completes it.
    pub(in crate::db) fn new(
        sources: Sources<'_>,
        background: Box<dyn BackgroundWork>,
        reserve_files: Vec<ReserveFile>,
    ) -> Self {
        let families = sources.families;
        let segment_bytes_min = rule::segment_bytes_min(families.memtable_bytes_max());
        let gate = Gate {
            sst_disk: Disk::of(families.path()),
            wal_disk: Disk::of(sources.wal_dir.unwrap_or(families.path())),
            snapshots: Default::default(),
            segment_bytes: segment_bytes_min.into(),
            segment_bytes_min,
            application_copy: AtomicU64::new(0),
            mailbox: Arc::clone(sources.mailbox),
            closing: Arc::clone(sources.closing),
            deleter: Default::default(),
        };

        let permanent = PermanentReservations {
            for_wal: gate.wal_disk.empty_reservation(),
            for_sst_files: gate.sst_disk.empty_reservation(),
            background_bytes: 0,
            unflushed_bytes: 0,
            largest_sst_file: 0,
            last_refusal: None,
        };

        Space {
            families: Arc::clone(families),
            health: Arc::clone(sources.health),
            wal: Arc::clone(sources.wal),
            flushes: Arc::clone(sources.flushes),
            background,
            decision_lock: FairMutex::default(),
            for_application: ApplicationCopy::new(gate.sst_disk.empty_reservation()).into(),
            gate: Arc::new(gate),
            wal_dir: sources.wal_dir.map(Path::to_owned),
            recent: Recent::default(),
            reserve_files,
            queued: AtomicU64::new(0),
            window: AtomicU64::new(0),
            permanent: permanent.into(),
        }
    }

    /// Makes writes of snapshot files obey the admission rule, takes the first measurement, and
    /// creates the reserve files. A reserve file that does not fit only causes a warning. This is
    /// not called if a tool has opened the database.
    pub(in crate::db) fn start(&self, snapshots: &mut SnapshotDir) -> Result<()> {
        let files = snapshots.use_space(self.gate.clone());
        self.gate
            .snapshots
            .get_or_init(|| (Disk::of(snapshots.path()), files));

        // The listing records the size of the largest SST file, on which the margins depend.
        self.sst_files()?;

        self.restore_reserve_files();
        if self.reserve_files.iter().any(ReserveFile::has_wrong_size) {
            log::warn!(
                "the store in {} has no space for its reserve file; compact the logs or free disk space",
                self.families.path().display()
            );
        }

        // The reserve files have taken space since the last measurement.
        self.refresh();
        Ok(())
    }

    /// Admits a write of this size to the database, and waits a few seconds for the reclaimer if it
    /// does not fit. After a success, the caller must call [`release`](Self::release) once RocksDB
    /// has the write.
    ///
    /// # Errors
    /// As [`Disk::reserve`] and [`Wal::check_poison`].
    #[inline]
    pub(crate) fn admit(&self, write: BulkWrite, bytes: u64) -> Result<()> {
        if self.take_from_window(bytes) {
            return Ok(());
        }

        self.gate.retry(Purpose::Write(write), || {
            self.wal.check_poison()?;
            self.decide(write, bytes, Request::Admit)
        })
    }

    /// Admits a write without ever refusing it, because its caller has [checked](Self::check) the
    /// space before. If other writes have taken that space since, this one uses the margin.
    pub(crate) fn admit_unchecked(&self, write: BulkWrite, bytes: u64) {
        // Either call counts the write as queued if it succeeds. If both refuse, count it here.
        if !self.take_from_window(bytes) && self.decide(write, bytes, Request::Admit).is_err() {
            self.count_as_queued(&mut self.permanent.lock(), bytes);
        }
    }

    /// Adds `bytes` to the queued writes, and takes them from the space for further ones.
    fn count_as_queued(&self, permanent: &mut PermanentReservations, bytes: u64) {
        let queued_before = self.queued.fetch_add(bytes, Ordering::SeqCst);
        permanent.cover(queued_before + bytes);

        // Only the holder of `permanent` changes this value.
        let proposal_bytes = &self.recent.proposal_bytes;
        let remaining_bytes = proposal_bytes.load(Ordering::Relaxed).saturating_sub(bytes);
        proposal_bytes.store(remaining_bytes, Ordering::Relaxed);
    }

    /// Admits rows and metadata of the application without ever refusing them. From
    /// [`LARGE_DATA_BYTES`] on, the caller has to [check](Self::check_admitted) that they fit.
    pub(crate) fn admit_data(&self, bytes: u64) {
        // Count the data as a snapshot, whose margin keeps no space for a further snapshot or copy.
        self.admit_unchecked(BulkWrite::Snapshot, bytes);
    }

    /// Checks that all admitted writes fit on the disks. They may use up the margin, because the
    /// entries or the snapshot that the application's data results from are already stored. A lack
    /// of space wakes the reclaimer. The check does not wait for it.
    ///
    /// # Errors
    /// As [`Disk::reserve`] and [`Wal::check_poison`].
    #[cold]
    pub(crate) fn check_admitted(&self) -> Result<()> {
        self.wal.check_poison()?;
        self.refresh();

        // The reservations include the queued writes and their flush, but not the compaction that
        // copies them afterwards.
        let gate = &self.gate;
        let queued_bytes = self.queued.load(Ordering::SeqCst);
        let further_sst_bytes =
            queued_bytes + self.background.unreserved_bytes(self.segment_bytes());
        let further_wal_bytes = 0;

        gate.check(&gate.sst_disk, Purpose::Reclaim, further_sst_bytes)
            .and_then(|()| gate.check(&gate.wal_disk, Purpose::Reclaim, further_wal_bytes))
            .inspect_err(|_| self.gate.mailbox.request_space())
    }

    /// Waits until all admitted writes [fit](Self::check_admitted). Fails if the reclaimer cannot
    /// free enough space within a few seconds.
    pub(crate) fn wait_until_admitted_fit(&self) -> Result<()> {
        self.gate.retry(Purpose::Reclaim, || self.check_admitted())
    }

    /// Subtracts `bytes` from the window. Returns false, without a change, if the window is too
    /// small.
    #[inline]
    fn take_from_window(&self, bytes: u64) -> bool {
        let take = |window: u64| window.checked_sub(bytes);
        self.window
            .try_update(Ordering::SeqCst, Ordering::SeqCst, take)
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
            .inspect_err(|_| self.gate.mailbox.request_space())
    }

    /// Waits until a write would be accepted, without admitting it. Fails if the reclaimer cannot
    /// free enough space within a few seconds.
    pub(crate) fn wait_until_fits(&self, write: BulkWrite, bytes: u64) -> Result<()> {
        self.gate
            .retry(Purpose::Write(write), || self.check_once(write, bytes))
    }

    /// Checks that a write fits on its disks now. A snapshot is checked against the disk of the
    /// snapshot files, and entries against the disks of the database.
    fn check_once(&self, write: BulkWrite, bytes: u64) -> Result<()> {
        if let Some(disk) = self.disk_of_snapshot(write) {
            return self.gate.check(disk, Purpose::Write(write), bytes);
        }

        if bytes < self.window.load(Ordering::SeqCst) {
            return Ok(());
        }
        self.decide(write, bytes, Request::Check)
    }

    /// Returns whether a write would be accepted. Unlike [`check`](Self::check), this method
    /// neither wakes the reclaimer nor remembers a refusal.
    pub(crate) fn would_accept(&self, write: BulkWrite, bytes: u64) -> bool {
        if let Some(disk) = self.disk_of_snapshot(write) {
            return self.gate.check(disk, Purpose::Write(write), bytes).is_ok();
        }

        let permanent = self.update_reservations();
        self.reserve_for_write(&permanent, write, bytes).is_ok()
    }

    /// Returns the disk of the snapshot files if `write` is a snapshot.
    fn disk_of_snapshot(&self, write: BulkWrite) -> Option<&Disk> {
        match self.gate.snapshots.get() {
            Some((disk, _)) if write == BulkWrite::Snapshot => Some(disk),
            _ => None,
        }
    }

    /// Begins to free the space of all earlier deletions, and returns the round of the reclaimer
    /// that completes this work.
    pub(crate) fn begin_reclaim(&self) -> u64 {
        /// The first round may have begun before the deletions.
        const ROUNDS: u64 = 2;

        // The store counts a snapshot towards the margin that it keeps free. After the deletion of
        // one, even fewer writes fit until the space of its file returns.
        self.release_deleted_files();

        let last_round = self.gate.mailbox.rounds_for_space() + ROUNDS;
        self.gate.mailbox.request_space();
        last_round
    }

    /// Returns whether the reclaimer has finished `round`. Otherwise asks for the next round,
    /// because only requested ones count.
    pub(crate) fn poll_reclaim(&self, round: u64) -> bool {
        if self.gate.mailbox.rounds_for_space() < round {
            self.gate.mailbox.request_space();
            return false;
        }
        !self.is_compacting_application()
    }

    /// Checks that the last refused write would fit now. Without such a write, checks that entries
    /// are accepted at all.
    pub(crate) fn check_last_refusal(&self) -> Result<()> {
        let last_refusal = self.permanent.lock().last_refusal;
        let (write, bytes) = last_refusal.unwrap_or((BulkWrite::Entries, 0));
        self.check(write, bytes)
    }

    /// Waits for the rounds that earlier refusals have asked of the reclaimer. Then waits until the
    /// last refused write fits, or the reclaimer has done what it can for it.
    pub(crate) fn wait_for_reclaiming(&self) {
        // A smaller write that is admitted clears `last_refusal`, while its round is still due.
        let mailbox = &self.gate.mailbox;
        let last_round = mailbox.requested_rounds_for_space();
        while mailbox.rounds_for_space() < last_round && self.wal.check_poison().is_ok() {
            sleep_briefly();
        }

        // Release the space of an ended compaction now, as the next round would.
        self.plan_application_compactions();

        let last_refusal = self.permanent.lock().last_refusal;
        if let Some((write, bytes)) = last_refusal {
            // Only the wait matters. If the write still does not fit, its retry reports that.
            let _ = self.wait_until_fits(write, bytes);
        }
    }

    /// Measures the disks, and applies the admission rule to a write of `bytes`. A refusal is
    /// returned as an error, and remembered in `last_refusal`. With `Request::Admit`, an accepted
    /// write counts as queued. If there is enough space, also opens a new window, so that the next
    /// writes need no measurement.
    #[cold]
    fn decide(&self, write: BulkWrite, bytes: u64, request: Request) -> Result<()> {
        let bytes_to_queue = match request {
            Request::Admit => bytes,
            Request::Check => 0,
        };

        let _deciding = self.decision_lock.lock();
        let mut permanent = self.update_reservations();

        // Any kind of write may use the window, so a new window needs the largest margin, that of a
        // proposal. If that fails, the write may still fit without a window.
        let with_window = bytes.saturating_add(WINDOW_BYTES);
        let mut window = WINDOW_BYTES;
        let mut decision = self.reserve_for_write(&permanent, BulkWrite::Proposal, with_window);
        if decision.is_err() {
            window = 0;
            decision = self.reserve_for_write(&permanent, write, bytes);
        }

        // `check_last_refusal` tests the last refused write again, until some write is really admitted.
        if decision.is_err() {
            permanent.last_refusal = Some((write, bytes));
        } else if bytes_to_queue > 0 {
            permanent.last_refusal = None;
        }

        // These reservations hold the space until the permanent reservations have grown to cover
        // it.
        let _reservations = decision?;
        self.count_as_queued(&mut permanent, bytes_to_queue + window);
        self.window.store(window, Ordering::SeqCst);
        Ok(())
    }

    /// Reserves the space that a write takes in the WAL and later in an SST file.
    ///
    /// Always succeeds unless the store [refuses entries](Self::refuses_entries).
    fn reserve_for_write(
        &self,
        permanent: &PermanentReservations,
        write: BulkWrite,
        bytes: u64,
    ) -> Result<Vec<Reservation>> {
        let gate = &self.gate;
        let purpose = Purpose::Write(write);
        let segment = self.segment_bytes_after(permanent, bytes);

        let mut reservations = Vec::new();
        for (disk, copies) in self.disks_of_entries() {
            let bytes = bytes.saturating_mul(copies);
            reservations.push(disk.reserve(purpose, bytes, bytes, gate.sizes(disk, segment))?);
        }
        Ok(reservations)
    }

    /// Returns the disks on which entries have to fit, each with the number of its copies of them.
    fn disks_of_entries(&self) -> Vec<(&Disk, u64)> {
        let gate = &self.gate;
        if !self.refuses_entries() {
            vec![]
        } else if gate.wal_disk.is_same(&gate.sst_disk) {
            vec![(&gate.sst_disk, 2)]
        } else {
            vec![(&gate.wal_disk, 1), (&gate.sst_disk, 1)]
        }
    }

    /// Makes a new [measurement](Self::update_reservations) without keeping its lock.
    pub(in crate::db) fn refresh(&self) {
        drop(self.update_reservations());
    }

    /// Brings the permanent reservations and the inputs of the admission rule up to date, and
    /// closes the window. No other thread can measure until the returned guard is dropped.
    fn update_reservations(&self) -> FairMutexGuard<'_, PermanentReservations> {
        let mut permanent = self.permanent.lock();

        // The window counts as queued, so its unused part has to be subtracted there too.
        let unused_window = self.window.swap(0, Ordering::SeqCst);
        self.release(unused_window);

        // Read the queue before the memtables (invariant 1).
        let queued_bytes = self.queued.load(Ordering::SeqCst);
        let memtable_bytes = self.families.uncounted_bytes() + self.families.memtable_bytes();
        permanent.background_bytes = memtable_bytes + self.background.compaction_bytes();
        permanent.cover(queued_bytes);
        self.measure_application_copy(&mut self.for_application.lock());

        // The unflushed data may become the largest SST file before the files are listed again, so
        // count it as such a file already.
        permanent.unflushed_bytes = memtable_bytes + queued_bytes;
        let further_bytes = 0;
        permanent.largest_sst_file = self.segment_bytes_after(&permanent, further_bytes);
        self.gate
            .segment_bytes
            .store(permanent.largest_sst_file, Ordering::Relaxed);

        self.update_proposal_bytes(&permanent);
        permanent
    }

    /// Returns the segment size on which the margins are based once a write of `bytes` is accepted.
    fn segment_bytes_after(&self, permanent: &PermanentReservations, bytes: u64) -> u64 {
        // A caller can ask about any size. The limit keeps the sums of the admission rule from
        // overflowing.
        let unflushed = permanent.unflushed_bytes + bytes.min(u32::MAX.into());
        rule::segment_bytes(
            self.families.memtable_bytes_max(),
            unflushed,
            permanent.largest_sst_file,
        )
    }

    /// Lists the SST files of the entries with their plain sizes. Also stores the size of the
    /// largest in `largest_sst_file`, from which the next measurement derives the margins.
    pub(in crate::db) fn sst_files(&self) -> Result<Vec<rocksdb::LiveFile>> {
        let mut files = self.families.plain_ssts()?;
        files.retain(|file| has_segments(&file.column_family_name));

        let largest = files.iter().map(|file| file.size as u64).max();
        self.permanent.lock().largest_sst_file = largest.unwrap_or(0);
        Ok(files)
    }

    /// Measures the disk, and returns whether the store should reclaim space early and avoid other
    /// work. That is so if the reserve file is missing, or if the admission rule would refuse
    /// proposals of the size of one more segment.
    pub(in crate::db) fn is_scarce(&self) -> bool {
        let _permanent = self.update_reservations();
        let gate = &self.gate;

        // Entries take their size twice: in the WAL and in an SST file. `Purpose::Optional` has the
        // same margin as a proposal.
        let bytes = 2 * gate.segment_bytes.load(Ordering::Relaxed);
        self.lacks_reserve_file()
            || gate
                .check(&gate.sst_disk, Purpose::Optional, bytes)
                .is_err()
    }

    /// Returns whether writes that do not fit are refused, and wait for the reclaimer.
    pub(in crate::db) fn refuses_entries(&self) -> bool {
        self.background.can_make_room()
    }

    /// Returns the segment size on which the margins were last based.
    pub(in crate::db) fn segment_bytes(&self) -> u64 {
        self.gate.segment_bytes.load(Ordering::Relaxed)
    }

    /// Returns the queue of the large deleted files whose space is freed in the background.
    pub(in crate::db) fn deleter(&self) -> &Deleter {
        &self.gate.deleter
    }

    /// Deletes the reserve file next to the SST files, unless more than `bytes` are free there.
    pub(in crate::db) fn release_reserve_for(&self, bytes: u64) -> Result<()> {
        match self.reserve_files.first() {
            Some(reserve_file) => reserve_file.release_for(bytes),
            None => Ok(()),
        }
    }

    /// Frees the space of deleted files at once, or as soon as their last reader closes them.
    pub(in crate::db) fn release_deleted_files(&self) {
        self.gate.deleter.release();
    }

    /// Reserves the space of a backup in an existing directory. It may use the margin, because a
    /// full disk is a good reason for a backup. The space for votes and for an open remains.
    pub(crate) fn reserve_for_backup(&self, dir: &Path, bytes: u64) -> Result<Reservation> {
        let disk = Disk::of(dir);
        let purpose = Purpose::Reclaim;
        let reserve = || self.gate.reserve(&disk, purpose, bytes);
        if disk.is_same(&self.gate.sst_disk) || disk.is_same(&self.gate.wal_disk) {
            return self.gate.retry(purpose, reserve);
        }

        // No compaction frees space on another disk, so neither wait for one nor advise it.
        reserve().map_err(|error| match error.0 {
            Reason::NoSpaceForWrite { path, needed, free } => {
                let evidence = format!("{free} bytes are free there, but it may need {needed}");
                let full = std::io::Error::new(std::io::ErrorKind::StorageFull, evidence);
                Error::io("write the backup to", &path, full)
            }
            _ => error,
        })
    }

    /// Reserves the space for a compaction, which writes `bytes` to SST files and nothing to the
    /// WAL.
    pub(in crate::db) fn reserve_for_compaction(
        &self,
        purpose: Purpose,
        bytes: u64,
    ) -> Result<CopyReservations> {
        let wal_bytes = 0;
        self.reserve_for_copy(purpose, bytes, wal_bytes)
    }

    /// Checks that an optional compaction with `bytes` of output cannot cause the refusal of a
    /// proposal. Its output counts twice while it runs: as a reservation, and as the file that it
    /// writes or that probes for a quota.
    pub(in crate::db) fn check_optional_compaction(&self, bytes: u64) -> Result<()> {
        self.refresh();
        let gate = &self.gate;
        let peak_bytes = 2 * bytes + rule::METADATA_BYTES;
        gate.check(&gate.sst_disk, Purpose::Optional, peak_bytes)
    }

    /// Reserves the space for a move of `bytes` of entries. They are written twice: to the WAL, and
    /// by the next flush to an SST file.
    pub(in crate::db) fn reserve_for_move(
        &self,
        purpose: Purpose,
        bytes: u64,
    ) -> Result<CopyReservations> {
        let wal_bytes = bytes;
        self.reserve_for_copy(purpose, bytes, wal_bytes)
    }

    /// Reserves the space for a move or a compaction that writes `bytes` to SST files and
    /// `wal_bytes` to the WAL.
    fn reserve_for_copy(
        &self,
        purpose: Purpose,
        bytes: u64,
        wal_bytes: u64,
    ) -> Result<CopyReservations> {
        let gate = &self.gate;
        self.refresh();
        let reservations = CopyReservations {
            for_wal: gate.reserve(&gate.wal_disk, purpose, wal_bytes)?,
            for_sst_files: gate.reserve(&gate.sst_disk, purpose, bytes)?,
        };

        // The free space that the file system reports ignores quotas, so try to allocate the bytes.
        // Writes wait meanwhile, because this probe can exhaust a quota. A small copy risks no more
        // than a flush and skips the probe, unless a missing reserve file hints at a quota.
        if self.lacks_reserve_file() || bytes > self.families.memtable_bytes_max() {
            let _no_writes = self.flushes.lock_after_flush();
            let path = self.families.path();
            let needed = bytes + wal_bytes + rule::METADATA_BYTES;
            if let Probe::TooFull { free } = probe(path, needed) {
                let path = path.to_owned();
                return Err(Error(Reason::NoSpace { path, needed, free }));
            }
        }
        Ok(reservations)
    }

    /// Returns the disk space that the reserve files take now.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.reserve_files
            .iter()
            .map(ReserveFile::present_bytes)
            .sum()
    }

    /// Returns whether the reserve file next to the SST files does not have its configured size,
    /// usually for lack of space.
    pub(in crate::db) fn lacks_reserve_file(&self) -> bool {
        // Only `start` sets `gate.snapshots`, and a tool does not call it. Ignore the reserve
        // file in that case, because a tool does not know the configured size.
        let is_started = self.gate.snapshots.get().is_some();
        is_started
            && self
                .reserve_files
                .first()
                .is_some_and(ReserveFile::has_wrong_size)
    }

    /// Creates the missing reserve files that the admission rule accepts. Returns false if an
    /// attempt has failed, for example at a quota. Writes wait meanwhile, because an attempt can
    /// exhaust a quota for a moment.
    pub(in crate::db) fn restore_reserve_files(&self) -> bool {
        self.refresh();

        let mut has_succeeded = true;
        for reserve_file in &self.reserve_files {
            if reserve_file.should_restore(&self.gate) {
                let _no_writes = self.flushes.lock_after_flush();
                has_succeeded &= reserve_file.restore(&self.gate);
            }
        }
        has_succeeded
    }
}
