//! The thread that returns the space of deleted entries and merges small SST files.
//!
//! # Normal path
//! The thread works in *rounds*. A round begins after a deletion or a flush, and at least once per
//! [`TICK`]. It lists the *targets*, which are the SST files and families that may have dead bytes,
//! and reclaims those that the [plan](plan::next_step) chooses. Then it merges small SST files,
//! purges the [tombstones](super::tombstones) that slow scans down, and restores a missing reserve
//! file. The targets follow from the SST files and the segment map, so a restart loses no work.
//!
//! If a write lacks space, the round also flushes the memtables, and waits until the file system
//! reports the freed space. Waiting writes count these rounds to know when to give up.
//!
//! The [parent module](super) defines dead bytes, reservations and the reserve file. [`Method`]
//! lists the steps: drops, moves and rewrites. RocksDB's compactions are *deferred* after an open
//! with little free space, and *suspended* in a corrupt family ([`health`](crate::db::health)).
//!
//! # Failures
//! A step that fails or frees nothing is retried after a [`Backoff`], while other
//! targets proceed. The thread ends when the store is poisoned.
//!
//! # Close
//! A close cancels a running rewrite and joins the thread. Only a store that still suffers from a
//! full disk first reclaims what it can ([`must_finish`]).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rocksdb::WaitForCompactOptions;

use super::COMPACTION_BYTES_MAX;
use super::plan::{self, Candidate, Load, Method, Usage};
use super::rewrite::Rewrite;
use super::rule::{BulkWrite, METADATA_BYTES, Purpose};
use super::steps::EntrySst;
use crate::config::GROUP_ZERO_COLUMN_FAMILY;
use crate::db::door::Db;
use crate::db::segments::map::Span;
use crate::error::{Error, Reason, Result};
use crate::files::changes::sync_dir;
use crate::files::free_space::free_bytes;
use crate::files::listing::files_len;
use crate::thread::{join, spawn};

/// The interval in which the load is measured.
const TICK: Duration = Duration::from_secs(1);

/// The least time between two rounds.
const ROUND_PAUSE_MIN: Duration = Duration::from_millis(10);

/// The longest time that a step waits for a backup to release the checkpoint lock.
const CHECKPOINT_WAIT_MAX: Duration = Duration::from_millis(100);

/// The most bytes that a quiet store writes in a tick.
const QUIET_BYTES_MAX: u64 = 64 << 10;

/// A measurement is followed by a pause of this many times its duration, which limits the share of
/// time that the thread spends measuring.
const PAUSE_PER_MEASUREMENT: u32 = 20;

/// The most WAL files of a store, including those that RocksDB keeps for recycling.
const WALS_MAX: usize = 4;

/// The longest pause after attempts without effect.
const BACKOFF_MAX: Duration = Duration::from_secs(600);

/// The number of flushes after which deferred compactions start even without space.
const DEFERRED_FLUSHES_MAX: u64 = 4;

/// The handle of the thread. Drop it after the last write.
pub(crate) struct Reclaimer {
    db: Arc<Db>,
    /// Whether the thread may be in a rewrite or a long scan, which a close should cancel.
    is_rewriting: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Reclaimer {
    /// Starts the thread, and lets the deleter free the space of the WALs that the open has
    /// deleted.
    pub(crate) fn start(db: Arc<Db>) -> Result<Self> {
        db.space.gate.deleter.add(db.old_wals.lock().drain(..));

        // The store may have been closed with work left, so make the first round look for it.
        db.space.compactions.update_events(|events| {
            events.deleted_records = true;
            events.flushed = true;
        });

        let is_rewriting = Arc::default();
        let worker = ReclaimWorker {
            db: Arc::clone(&db),
            is_rewriting: Arc::clone(&is_rewriting),
            level_zero_ssts_min: db.families.sst_stats().level_zero_ssts,
            last_tick: Instant::now(),
            written_at_last_tick: db.wal.written_bytes(),
            pause: Duration::ZERO,
            failed_targets: HashMap::new(),
            record_usage: None,
            application_usage: HashMap::new(),
            sealed_at_bytes: None,
            next_measurement: Instant::now(),
            next_purge: Instant::now(),
            merge_backoff: Backoff::default(),
            seal_backoff: Backoff::default(),
            probe_backoff: Backoff::default(),
            needs_recheck: false,
            recheck_backoff: Backoff::default(),
        };

        let thread = Some(spawn("raft-rocks-reclaim", move || worker.run())?);
        Ok(Reclaimer {
            db,
            is_rewriting,
            thread,
        })
    }

    /// Ends the thread and waits for it. A running rewrite is cancelled only if
    /// `have_writes_ended`, because that also stops the flushes that later writes would need. It is
    /// never cancelled while the store is recovering from a full disk (`must_finish`).
    pub(crate) fn stop(&mut self, have_writes_ended: bool) {
        self.db
            .space
            .compactions
            .update_events(|events| events.closed = true);
        if have_writes_ended && !must_finish(&self.db) && self.is_rewriting.load(Ordering::SeqCst) {
            self.db.cancel_rewrite();
        }

        if let Some(thread) = self.thread.take() {
            join(thread);
        }
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        // This value and the thread each hold a reference. Any further holder may still write.
        let have_writes_ended = Arc::strong_count(&self.db) <= 2;
        self.stop(have_writes_ended);
    }
}

/// Returns whether a close has to wait until the dead bytes are reclaimed. That is so after a full
/// disk, as long as the reserve file is not restored or RocksDB's compactions are deferred.
fn must_finish(db: &Db) -> bool {
    db.space.lacks_reserve_file() || db.health.defers_compactions()
}

/// Doubles the pause between attempts that have no effect, for example because a reader pins the
/// old records, an entry is corrupt, or a quota is reached.
#[derive(Default)]
struct Backoff {
    last_failure: Option<FailedAttempt>,
}

#[derive(Clone, Copy)]
struct FailedAttempt {
    time: Instant,
    /// The pause before the next attempt.
    pause: Duration,
}

impl Backoff {
    /// Returns whether the next attempt may begin.
    fn is_over(&self) -> bool {
        self.last_failure
            .is_none_or(|failure| failure.time.elapsed() >= failure.pause)
    }

    /// Resets the current pause to the shortest one.
    fn shorten(&mut self) {
        if let Some(failure) = &mut self.last_failure {
            failure.pause = TICK;
        }
    }

    /// Records the result of an attempt. An effect ends the back-off. An attempt without effect
    /// lengthens it, and so does an error, which is also logged. A refusal by the admission rule
    /// changes nothing.
    fn record(&mut self, has_effect: Result<bool>) {
        match has_effect {
            Ok(true) => self.last_failure = None,
            Ok(false) => self.lengthen(),
            // Do not back off: a refusal by the admission rule is cheap, and space can return at
            // any moment.
            Err(Error(Reason::NoSpaceForWrite { .. })) => {}
            Err(e) => {
                log::warn!("cannot return the space of deleted records: {e}");
                self.lengthen();
            }
        }
    }

    /// Records a failed attempt. The first pause is one [`TICK`], and each further one is twice as
    /// long.
    fn lengthen(&mut self) {
        let pause = match self.last_failure {
            Some(failure) => (2 * failure.pause).min(BACKOFF_MAX),
            None => TICK,
        };
        let time = Instant::now();
        self.last_failure = Some(FailedAttempt { time, pause });
    }
}

/// A candidate of the plan, with the SST file or family that it stands for.
struct ReclaimTarget {
    candidate: Candidate,
    /// The file to drop or move; `None` for the rewrite of a whole family.
    sst: Option<EntrySst>,
    /// The name of the family, if it is one of the application.
    family: Option<String>,
}

/// A measurement of a family whose SST files may be compressed.
#[derive(Clone, Copy)]
struct RowUsage {
    /// An estimate, which assumes that live and dead rows compress equally well.
    usage: Usage,
    /// The most bytes that a rewrite writes, even if the live rows compress worse than estimated.
    copy_bytes_max: u64,
}

impl RowUsage {
    /// Returns a measurement with which the plan leaves the family alone.
    fn all_live(sst_bytes: u64) -> Self {
        RowUsage {
            usage: Usage::of(sst_bytes, sst_bytes),
            copy_bytes_max: sst_bytes,
        }
    }
}

/// Identifies a target across rounds.
#[derive(PartialEq, Eq, Hash)]
struct TargetKey {
    method: Method,
    /// The name of the SST file or of the application's family. The other targets exist only once,
    /// so their method identifies them.
    name: Option<String>,
    /// The order of magnitude of the live bytes, as their number of leading zero bits. A target
    /// that has shrunk to half thus counts as new, because the entries that made an attempt fail
    /// may be deleted now.
    live_magnitude: u32,
}

impl TargetKey {
    fn is_sst_or_application_family(&self) -> bool {
        self.name.is_some()
    }
}

impl ReclaimTarget {
    /// Creates a target in one of the store's families. `sst` is `None` for a rewrite.
    fn new(method: Method, usage: Usage, sst: Option<EntrySst>) -> Self {
        let candidate = Candidate { usage, method };
        ReclaimTarget {
            candidate,
            sst,
            family: None,
        }
    }

    /// Returns the key under which the failures of this target are remembered.
    fn key(&self) -> TargetKey {
        let Candidate { usage, method } = self.candidate;
        let name = match &self.sst {
            Some(sst) => Some(sst.file.name.clone()),
            None => self.family.clone(),
        };
        TargetKey {
            method,
            name,
            live_magnitude: usage.live.leading_zeros(),
        }
    }
}

/// The state of the reclaimer's thread.
struct ReclaimWorker {
    db: Arc<Db>,
    is_rewriting: Arc<AtomicBool>,
    /// The lowest number of SST files in level 0 since the open. While compactions are deferred,
    /// each file above this number stands for a flush.
    level_zero_ssts_min: u64,
    /// The time at which the load was last measured.
    last_tick: Instant,
    /// The bytes that the store had written to WALs at that time.
    written_at_last_tick: u64,
    /// The pause before the next round.
    pause: Duration,
    /// The targets whose last attempt failed or had no effect.
    failed_targets: HashMap<TargetKey, Backoff>,
    /// The last measurement of the records outside the segments; `None` if it is out of date.
    record_usage: Option<Usage>,
    /// The earliest time at which those records are measured again.
    next_measurement: Instant,
    /// The last measurement of each family of the application.
    application_usage: HashMap<String, RowUsage>,
    /// The bytes that the store had written when [`Self::shrink_wals`] last sealed [`WALS_MAX`]
    /// segments in a row. Another series of seals is tried only after further writes.
    sealed_at_bytes: Option<u64>,
    /// The earliest time for the next rewrite that scans have caused.
    next_purge: Instant,
    /// Paces the merges of small SST files.
    merge_backoff: Backoff,
    /// Paces the seals that only serve to shrink recycled WALs.
    seal_backoff: Backoff,
    /// Paces the attempts that stop the writers to probe a quota.
    probe_backoff: Backoff,
    /// Whether a step has had an effect since the last `recheck_corruption`, and so may have
    /// deleted a corrupt SST file.
    needs_recheck: bool,
    /// Paces the reads that test whether a drop has removed the corruption.
    recheck_backoff: Backoff,
}

impl ReclaimWorker {
    /// Runs rounds until the store is closed or poisoned.
    fn run(mut self) {
        let db = Arc::clone(&self.db);
        let compactions = &db.space.compactions;
        loop {
            let events = compactions.take_events(self.pause, TICK);
            if db.wal.check_poison().is_err() {
                return;
            }

            if events.deleted_records {
                self.record_usage = None;
            }
            if events.deleted_entries {
                // The deletion may free the space that the last probe has lacked.
                self.probe_backoff.shorten();
            }

            if let Err(e) = db.replace_corrupt_states() {
                log::error!("cannot replace a corrupt SST file of the states: {e}");
            }
            if events.closed {
                return self.finish(events.flushed);
            }

            let load = self.measure_load(events.lacks_space);
            db.plan_application_compactions();
            if events.lacks_space {
                self.reclaim_for_refused_write(load);
                compactions
                    .rounds_for_refused_writes
                    .fetch_add(1, Ordering::SeqCst);
            } else {
                self.reclaim(load);
                self.merge_small_ssts();
                self.purge_tombstones();
            }

            self.recheck_corruption();
            self.resume_after_full_disk();
        }
    }

    /// Reads the corrupt families of segments again if SST files were deleted since the last such
    /// read. The corrupt file may have been among them.
    fn recheck_corruption(&mut self) {
        if self.recheck_backoff.is_over() && self.needs_recheck {
            self.needs_recheck = false;
            let are_intact = self.db.health.recheck_segments();
            self.recheck_backoff.record(Ok(are_intact));
        }
    }

    /// Restores the reserve files and starts RocksDB's deferred compactions, as far as the free
    /// space allows. Both can stop the writers to probe for a quota, so they share a back-off.
    fn resume_after_full_disk(&mut self) {
        if self.probe_backoff.is_over() {
            let is_restored = self.db.space.restore_reserve_files(&self.db.wal);
            let result = self.resume_compactions();
            self.probe_backoff.record(result.map(|()| is_restored));
        }
    }

    /// Frees as much space as possible for a write that does not fit.
    fn reclaim_for_refused_write(&mut self, load: Load) {
        // Retry failed SST files and families of the application soon.
        for (key, backoff) in &mut self.failed_targets {
            if key.is_sst_or_application_family() {
                backoff.shorten();
            }
        }

        if let Err(e) = self.shrink_wals() {
            log::warn!("cannot flush the memtables: {e}");
        }
        self.reclaim_all(load);
    }

    /// Does the work that a close has to wait for. After a full disk, reclaims space and tries to
    /// restore the reserve files. Otherwise only merges small SST files, and only if a flush has
    /// added files since the last round (`has_new_ssts`).
    fn finish(mut self, has_new_ssts: bool) {
        if must_finish(&self.db) {
            // This is the last chance, so ignore all back-offs and the pause between measurements.
            self.failed_targets = HashMap::new();
            self.next_measurement = Instant::now();

            self.reclaim_all(Load::Urgent);
            self.db.space.restore_reserve_files(&self.db.wal);
        } else if has_new_ssts {
            self.merge_small_ssts();
        }
    }

    /// Returns whether the store is poisoned, or is closing and need not wait for more space.
    fn must_stop(&self) -> bool {
        self.db.wal.check_poison().is_err()
            || (self.db.space.compactions.is_closed() && !must_finish(&self.db))
    }

    /// Classifies the load for the plan; `lacks_space` says that a write was refused. If space is
    /// scarce, also makes the deleter free its files at once.
    ///
    /// The written bytes are compared only once per `TICK`. Only that call can return `Quiet`,
    /// which takes precedence over all other loads.
    fn measure_load(&mut self, lacks_space: bool) -> Load {
        let is_scarce = self.db.space.is_scarce() || lacks_space;
        if is_scarce {
            self.db.space.release_deleted_files();
        }

        if self.last_tick.elapsed() >= TICK {
            let written_before = self.written_at_last_tick;
            self.last_tick = Instant::now();
            self.written_at_last_tick = self.db.wal.written_bytes();
            if self.written_at_last_tick - written_before <= QUIET_BYTES_MAX {
                return Load::Quiet;
            }
        }

        // A borrowed database never refuses entries, so it has no use for the costliest steps.
        if lacks_space && !self.db.families.is_borrowed() {
            Load::Refused
        } else if is_scarce {
            Load::Urgent
        } else {
            Load::Busy
        }
    }

    /// Seals segments until the memtables are almost empty and the WAL files are small, but at most
    /// `WALS_MAX` times. Does nothing in a borrowed database or while another thread holds the
    /// checkpoint lock, and stops if a flush would not fit.
    ///
    /// Space stays reserved for the whole memtables, including their deleted entries, until they
    /// are flushed. No flush happens by itself while entries are refused. Several seals may be
    /// needed, because a recycled WAL keeps its old size until it has been used and closed again.
    fn shrink_wals(&mut self) -> Result<()> {
        let db = &*self.db;
        let Some(dir) = db.wal.wals_dir() else {
            return Ok(());
        };
        let Some(_no_checkpoint) = db.space.compactions.checkpoint.try_lock() else {
            return Ok(());
        };

        // The memtables count as almost empty below an eighth of a segment, and the WAL files as
        // small below a whole segment.
        let segment_bytes = db.space.gate.segment_bytes.load(Ordering::Relaxed);
        let unsealed_limit = segment_bytes.min(db.families.memtable_bytes_max()) / 8;
        let wal_files_limit = 8 * unsealed_limit;

        // Seals may fail to shrink the WAL files. To avoid sealing without end, their size causes
        // another series of seals only after a pause and further writes.
        let may_retry =
            self.seal_backoff.is_over() && self.sealed_at_bytes != Some(db.wal.written_bytes());

        for _ in 0..WALS_MAX {
            let needs_seal = db.wal.unsealed_bytes() >= unsealed_limit
                || (may_retry && files_len(dir, "log")? >= wal_files_limit);
            if !needs_seal {
                return Ok(());
            }

            // The space of the flush is reserved, but another program may have taken it.
            let flush_fits = free_bytes(dir) >= METADATA_BYTES / 4
                && free_bytes(db.families.path()) >= db.families.measure_flush() + METADATA_BYTES;
            if !flush_fits {
                return Ok(());
            }
            db.start_new_wal()?;
        }

        // If the files are still large, try again after one tick and further writes.
        let have_shrunk = files_len(dir, "log").map(|len| len < wal_files_limit);
        self.seal_backoff.record(have_shrunk);
        self.seal_backoff.shorten();
        self.sealed_at_bytes = Some(db.wal.written_bytes());
        Ok(())
    }

    /// Carries out the plan, and waits until the file system shows the result.
    fn reclaim_all(&mut self, load: Load) {
        let mut wait = WaitForCompactOptions::default();
        wait.set_timeout(TICK.as_micros() as u64);

        // Wait for RocksDB, because a new SST file cannot be dropped until it has left level 0.
        // Ignore a timeout, which a long compaction of the application's families can cause.
        let _ = self.db.families.rocks.wait_for_compact(&wait);
        self.db.plan_application_compactions();

        if self.reclaim(load) {
            // RocksDB deletes the inputs of a compaction only after it has reported its end.
            let _ = self.db.families.rocks.wait_for_compact(&wait);
        }

        self.db.space.release_deleted_files();
        // Some file systems release the space of deleted files only at a sync of the directory.
        if let Err(e) = sync_dir(self.db.families.path()) {
            log::warn!("{e}");
        }
        self.db.space.refresh();
    }

    /// Carries out the plan for the SST files that exist now. Returns whether a step had an effect.
    fn reclaim(&mut self, load: Load) -> bool {
        self.try_reclaim(load).unwrap_or_else(|e| {
            log::warn!("cannot measure the deleted entries: {e}");
            false
        })
    }

    /// Lists all targets, and forgets the failures of former targets. Also sets the pause before
    /// the next round, in proportion to the time that the listing of the entries' SST files took.
    fn list_targets(&mut self, load: Load) -> Result<Vec<ReclaimTarget>> {
        let start = Instant::now();
        let mut targets = self.entry_targets()?;
        self.pause = (start.elapsed() * PAUSE_PER_MEASUREMENT).clamp(ROUND_PAUSE_MIN, TICK);
        targets.extend(self.application_targets());

        // Forget the failures of SST files and families that are no longer targets.
        self.failed_targets.retain(|key, _| {
            !key.is_sst_or_application_family() || targets.iter().any(|target| target.key() == *key)
        });

        targets.extend(self.raft_family_target(load));
        Ok(targets)
    }

    /// Lists the targets, and reclaims them one by one for as long as the plan chooses one. Returns
    /// whether a step had an effect. A failed step only starts the back-off of its target, so an
    /// error means that the targets could not be listed.
    fn try_reclaim(&mut self, load: Load) -> Result<bool> {
        let db = Arc::clone(&self.db);
        let mut targets = self.list_targets(load)?;

        let mut has_effect = false;
        // A target needs at most two steps, a move and a drop. Without this limit, constant writes
        // could supply new targets forever and keep the thread from its other work.
        for _ in 0..2 * targets.len() {
            targets.retain(|target| self.is_ready(target));
            let candidates: Vec<_> = targets.iter().map(|target| target.candidate).collect();
            let Some(position) = plan::next_step(&candidates, load, self.segment_bytes()) else {
                break;
            };
            if self.must_stop() {
                break;
            }
            let target = targets.remove(position);

            // End the round if a backup holds the lock for long, because the measurements of the
            // targets would be out of date afterwards.
            let checkpoint = &db.space.compactions.checkpoint;
            let Some(no_checkpoint) = checkpoint.try_lock_for(CHECKPOINT_WAIT_MAX) else {
                break;
            };
            let result = self.execute(&target);
            drop(no_checkpoint);

            if matches!(result, Ok(true)) {
                has_effect = true;
                // The step may have deleted a corrupt SST file.
                self.needs_recheck = true;
                self.failed_targets.remove(&target.key());

                // List the SST files of entries again, since the step may have changed them. Keep
                // the other targets, whose measurement needs a scan.
                targets.retain(|target| {
                    matches!(
                        target.candidate.method,
                        Method::RewriteRecords | Method::RewriteApplication
                    )
                });
                targets.extend(self.entry_targets()?);
                self.wait_for_deleter(load);
            } else {
                self.failed_targets
                    .entry(target.key())
                    .or_default()
                    .record(result);
            }
        }
        Ok(has_effect)
    }

    /// Waits for at most a tick while the deleter has a backlog, so that the many drops after a
    /// large compaction of a log do not overflow its queue. If space is needed, the deleter frees
    /// its files at once instead.
    fn wait_for_deleter(&self, load: Load) {
        let space = &self.db.space;
        let start = Instant::now();
        if load == Load::Refused || space.is_scarce() {
            space.release_deleted_files();
        }

        while space.gate.deleter.has_backlog() && !self.must_stop() && start.elapsed() < TICK {
            space.compactions.sleep_briefly();
        }
    }

    /// Returns false during the back-off after a failed attempt on this target.
    fn is_ready(&self, target: &ReclaimTarget) -> bool {
        self.failed_targets
            .get(&target.key())
            .is_none_or(Backoff::is_over)
    }

    /// Returns the segment size by which the plan scales its limits.
    ///
    /// A busy store tolerates two segments of dead bytes. The size is doubled in a borrowed
    /// database, because RocksDB by default compacts it after four flushes anyway.
    fn segment_bytes(&self) -> u64 {
        let memtable_bytes = self.db.families.memtable_bytes_max();
        if self.db.families.is_borrowed() {
            2 * memtable_bytes
        } else {
            memtable_bytes
        }
    }

    /// Drops, moves or rewrites a target, and returns whether that had an effect. A rewrite counts
    /// only if it has freed more than half of the dead bytes.
    fn execute(&self, target: &ReclaimTarget) -> Result<bool> {
        let db = &self.db;
        let Candidate { usage, method } = target.candidate;
        let rewrite = |family: &str| {
            // For a family of the application, `usage.live` is only an estimate, so reserve the
            // upper bound from its measurement. The store's families have no such measurement.
            let rows = self.application_usage.get(family);
            let copy_bytes = rows.map_or(usage.live, |rows| rows.copy_bytes_max);
            self.cancellable(|| db.rewrite(&Rewrite::of_family(family, copy_bytes)))
        };

        match (method, &target.sst) {
            (Method::Drop, Some(sst)) => db.drop_sst(sst),
            (_, Some(sst)) => db.move_entries(sst),
            (Method::RewriteGroupZero, None) => {
                rewrite(GROUP_ZERO_COLUMN_FAMILY)?;
                // Measure again. The target of group 0 is always the last one.
                let group_zero = self.entry_targets()?.pop();
                Ok(group_zero.is_some_and(|target| target.candidate.usage.dead < usage.dead / 2))
            }
            // This is `RewriteApplication`, which names its family, or `RewriteRecords`.
            (_, None) => {
                let family = target
                    .family
                    .as_deref()
                    .unwrap_or(db.families.raft_family());
                rewrite(family)?;
                Ok(db.families.file_bytes(family) < usage.live + usage.dead / 2)
            }
        }
    }

    /// Returns a target for each SST file that can be dropped or moved. The last target is always
    /// the rewrite of group 0, which stands for the other files of that group.
    fn entry_targets(&self) -> Result<Vec<ReclaimTarget>> {
        let mut targets = Vec::new();
        let mut group_zero = Usage::default();

        for sst in self.db.entry_ssts()? {
            // RocksDB cannot drop an SST file from level 0. It soon moves the file to another
            // level, unless its compactions are deferred.
            let has_left_level_zero = sst.file.level > 0;
            let usage = sst.usage;
            match sst.span {
                _ if has_left_level_zero && usage.live == 0 => {
                    targets.push(ReclaimTarget::new(Method::Drop, usage, Some(sst)))
                }
                Span::Segments(_) if has_left_level_zero => {
                    targets.push(ReclaimTarget::new(Method::Move, usage, Some(sst)))
                }
                // The dead bytes of any other file of group 0 count towards the rewrite. The
                // exception is a file in level 0 without live entries: unless compactions are
                // deferred, it will soon leave that level and can be dropped then.
                Span::GroupZero(_) if usage.live > 0 || self.db.health.defers_compactions() => {
                    group_zero.dead += usage.dead
                }
                _ => {}
            }
        }

        if group_zero.dead > 0 {
            // Count the whole log, because the rewrite also copies the entries of the memtable.
            let group = 0;
            group_zero.live = self.db.entry_bytes(group, 0..u64::MAX)?;
        }
        targets.push(ReclaimTarget::new(
            Method::RewriteGroupZero,
            group_zero,
            None,
        ));
        Ok(targets)
    }

    /// Measures the raft family, which holds the records outside the segments, and returns the
    /// target for its rewrite. Updates `record_usage` and `next_measurement`.
    ///
    /// Returns `None` without a scan if a rewrite is unlikely to be worthwhile, if a pause or
    /// back-off has not ended, or if the family is corrupt. Also returns `None` if the scan fails
    /// or is outdated.
    fn raft_family_target(&mut self, load: Load) -> Option<ReclaimTarget> {
        let start = Instant::now();
        let stats = self.db.families.sst_stats();
        let target = |usage| ReclaimTarget::new(Method::RewriteRecords, usage, None);

        // Overwritten records cause no event. While a write waits for space, distrust the last
        // measurement if the size of the SST files has changed since.
        if load == Load::Refused {
            self.record_usage
                .take_if(|usage| usage.total() != stats.bytes);
        }

        // A measurement reads all live records, so first ask the plan with a guess: the last
        // measurement, or else that all bytes are dead.
        let all_dead = Usage {
            live: 0,
            dead: stats.bytes,
        };
        let guess = target(self.record_usage.unwrap_or(all_dead));
        let may_be_worthwhile =
            plan::next_step(&[guess.candidate], load, self.segment_bytes()).is_some();
        if !may_be_worthwhile {
            return None;
        }

        let write_awaits_measurement = load == Load::Refused && self.record_usage.is_none();
        let is_too_early = start < self.next_measurement && !write_awaits_measurement;
        let family = self.db.families.raft_family();
        if is_too_early || !self.is_ready(&guess) || self.db.health.is_compaction_suspended(family)
        {
            return None;
        }

        let measurement = self.scan_usage(family, stats.bytes);
        let pause_factor = match load {
            Load::Urgent | Load::Refused => 1,
            Load::Quiet | Load::Busy => PAUSE_PER_MEASUREMENT,
        };
        self.next_measurement = Instant::now() + start.elapsed() * pause_factor;
        let usage = measurement
            .inspect_err(|e| log::warn!("cannot measure the deleted records: {e}"))
            .ok()?;

        // The result is useless if a flush or a compaction has changed the files during the scan.
        // If a flush is about to change them, the result serves for this round only.
        self.record_usage = None;
        if self.db.families.sst_stats().version != stats.version {
            return None;
        }
        if !stats.is_flushing {
            self.record_usage = Some(usage);
        }
        Some(target(usage))
    }

    /// Returns a target for each intact family of the application whose space is needed: either its
    /// compactions are deferred, or space is scarce and no compaction of these families is under
    /// way.
    ///
    /// A measurement reads all live data. It is therefore kept in `application_usage`, and repeated
    /// only when the size of the family's SST files has changed.
    fn application_targets(&mut self) -> Vec<ReclaimTarget> {
        let db = Arc::clone(&self.db);
        let mut targets = Vec::new();
        for family in db.families.of_application() {
            // Do not measure while the application runs a rewrite, which holds the checkpoint lock.
            // The scan would keep the replaced SST files on the disk.
            let Some(_no_rewrite) = db.space.compactions.checkpoint.try_lock() else {
                break;
            };

            let needs_space = db.health.defers_compactions_of(family)
                || (db.space.is_scarce() && !db.space.is_compacting_application());
            if !needs_space || db.health.is_compaction_suspended(family) {
                continue;
            }

            let bytes = db.families.file_bytes(family);
            let rows = match self.application_usage.get(family) {
                Some(rows) if rows.usage.total() == bytes => *rows,
                _ => self.scan_rows(family, bytes).unwrap_or_else(|e| {
                    log::warn!("cannot measure the deleted data of {family:?}: {e}");
                    RowUsage::all_live(bytes)
                }),
            };

            self.application_usage.insert(family.clone(), rows);
            targets.push(ReclaimTarget {
                family: Some(family.clone()),
                ..ReclaimTarget::new(Method::RewriteApplication, rows.usage, None)
            });
        }
        targets
    }

    /// Measures a family of the application, whose compressed SST files have `sst_bytes`.
    ///
    /// A scan sees the *raw* rows, without their compression. It therefore finds the live share of
    /// the raw bytes, and the same share of `sst_bytes` counts as live.
    fn scan_rows(&self, family: &str, sst_bytes: u64) -> Result<RowUsage> {
        let families = &self.db.families;
        // Use the size of the files if the raw size is unknown, or compression has saved nothing.
        let raw_bytes = families.raw_sst_bytes(family).unwrap_or(0).max(sst_bytes);
        let raw_live_bytes = self.scan_usage(family, raw_bytes)?.live;

        let live_share = raw_live_bytes as f64 / raw_bytes.max(1) as f64;
        Ok(RowUsage {
            usage: Usage::of(sst_bytes, (sst_bytes as f64 * live_share) as u64),
            copy_bytes_max: raw_live_bytes.min(families.family_bytes(family)),
        })
    }

    /// Reads a family to find out how many of its `sst_bytes` are live. If a close cancels the
    /// scan, all bytes count as live.
    fn scan_usage(&self, family: &str, sst_bytes: u64) -> Result<Usage> {
        let mut live_bytes = sst_bytes;
        self.cancellable(|| {
            // The scan returns an upper bound, which also includes the rows in memtables.
            live_bytes = live_bytes.min(self.db.scan_live_bytes_of_family(family)?);
            Ok(())
        })?;
        Ok(Usage::of(sst_bytes, live_bytes))
    }

    /// Runs work that a close may cancel. Returns `Ok` without running it if the thread has to stop
    /// already.
    fn cancellable(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        // Set the flag before checking for a close. `Reclaimer::stop` uses the opposite order, so
        // either this thread skips the work, or the closing thread cancels it.
        self.is_rewriting.store(true, Ordering::SeqCst);
        let result = if self.must_stop() { Ok(()) } else { work() };
        self.is_rewriting.store(false, Ordering::SeqCst);
        result
    }

    /// Merges each run of small SST files. Backs off if that does not reduce the number of runs.
    /// Does nothing during that back-off, or while another thread holds the checkpoint lock.
    fn merge_small_ssts(&mut self) {
        let db = &self.db;
        let merge = || {
            let runs = db.small_sst_runs()?;
            for run in &runs {
                db.rewrite(run)?;
            }
            Ok(runs.is_empty() || db.small_sst_runs()?.len() < runs.len())
        };

        if self.merge_backoff.is_over()
            && let Some(_no_checkpoint) = db.space.compactions.checkpoint.try_lock()
        {
            self.merge_backoff.record(merge());
        }
    }

    /// Rewrites a family whose tombstones slow its scans down.
    ///
    /// The thread frees no other space meanwhile. The rewrite therefore starts only while
    /// proposals, which need the most free space, are accepted. The next one waits for at least as
    /// long as this one took.
    fn purge_tombstones(&mut self) {
        let db = &self.db;
        let costs = &db.space.tombstone_costs;
        let proposal_bytes = 0;
        let accepts_proposals = || db.space.would_accept(BulkWrite::Proposal, proposal_bytes);
        let start = Instant::now();

        if start >= self.next_purge
            && let Some(family) = costs.due_family(&db.families)
            && accepts_proposals()
            && let Some(_no_checkpoint) = db.space.compactions.checkpoint.try_lock()
        {
            let rewrite = Rewrite::of_family(family, db.families.family_bytes(family));
            if let Err(e) = self.cancellable(|| db.rewrite(&rewrite)) {
                log::warn!("cannot remove the tombstones of {family:?}: {e}");
            }

            costs.reset(family);
            self.next_purge = Instant::now() + start.elapsed().max(TICK);
        }
    }

    /// Starts RocksDB's deferred compactions if the disk has space for twice their output. After
    /// `DEFERRED_FLUSHES_MAX` flushes, starts them regardless of the space. Until then, returns the
    /// lack of space as an error.
    fn resume_compactions(&mut self) -> Result<()> {
        let db = &self.db;
        if !db.health.defers_compactions() {
            return Ok(());
        }

        // Without compactions, each flush adds a file to level 0. The growth of that level thus
        // counts the flushes.
        let level_zero_ssts = db.families.sst_stats().level_zero_ssts;
        self.level_zero_ssts_min = self.level_zero_ssts_min.min(level_zero_ssts);
        let is_overdue = level_zero_ssts >= self.level_zero_ssts_min + DEFERRED_FLUSHES_MAX;
        if !is_overdue {
            // The reservation only serves as a check: its error leaves the compactions deferred.
            let output = db.families.merged_sst_bytes().min(COMPACTION_BYTES_MAX);
            let reservations =
                db.space
                    .reserve_for_compaction(&db.wal, Purpose::Reclaim, 2 * output)?;
            drop(reservations);
        }

        db.health.end_deferral();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pause begins at `TICK` (1 s), and doubles up to `BACKOFF_MAX` (600 s).
    #[test]
    fn pauses_grow_until_an_attempt_has_an_effect() {
        let mut backoff = Backoff::default();
        let without_effect = || Ok(false);
        let with_effect = Ok(true);
        for seconds in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600] {
            backoff.record(without_effect());
            assert_eq!(backoff.last_failure.unwrap().pause.as_secs(), seconds);
        }
        assert!(!backoff.is_over());

        backoff.shorten();
        assert_eq!(backoff.last_failure.unwrap().pause, TICK);

        backoff.record(with_effect);
        assert!(backoff.is_over());
    }
}
