//! The rounds of the reclaimer: the order of its work, and the execution of the plan.

use std::time::{Duration, Instant};

use rocksdb::WaitForCompactOptions;

use super::backoff::{PAUSE_PER_MEASUREMENT, TICK};
use super::load::{LoadMeter, SpaceState};
use super::plan;
use super::plan::{Load, Method};
use super::raft_family::RaftFamily;
use super::recovery::{AfterFullDisk, CorruptionRecheck};
use super::rewrite::Rewriter;
use super::rows::RowMeasurements;
use super::stop::must_finish;
use super::stop::must_stop;
use super::target::{Failures, Target};
use super::tombstones::{Purges, TombstoneCosts};
use crate::db::signals::closing::sleep_briefly;
use crate::db::signals::mailbox::Events;
use crate::db::subsystems::Subsystems;
use crate::error::Result;
use crate::files::changes::sync_dir;

/// The least time between two rounds.
const ROUND_PAUSE_MIN: Duration = Duration::from_millis(10);

/// The longest time that a step waits for a backup to release the checkpoint lock.
const CHECKPOINT_WAIT_MAX: Duration = Duration::from_millis(100);

/// The time between two measurements of the store's capacity, each of which lists all its files.
const CAPACITY_INTERVAL: Duration = Duration::from_secs(10);

/// The work on the files that only the store writes: the SST files of entries and states, and the
/// WALs. A borrowed database has no such files.
pub(crate) trait EntryFiles<'a> {
    /// Writes the records of corrupt SST files again, where they are known. Runs before each round
    /// and before the close.
    fn replace_corrupt_ssts(&self) {}

    /// Returns the targets among the SST files of entries.
    fn entry_targets(&self) -> Result<Vec<Target<'a>>> {
        Ok(Vec::new())
    }

    /// Frees the space of the memtables and the WALs for a write that does not fit.
    fn shrink_wals(&mut self) -> Result<()> {
        Ok(())
    }

    fn merge_small_ssts(&mut self) {}
}

pub(crate) struct NoEntryFiles;

impl EntryFiles<'_> for NoEntryFiles {}

/// The state of the reclaimer's thread.
pub(crate) struct Rounds<'a, C> {
    db: &'a dyn Rewriter,
    subsystems: &'a Subsystems,
    entry_files: C,
    /// The pause before the next round.
    pause: Duration,
    load: LoadMeter,
    failures: Failures,
    raft_family: RaftFamily,
    rows: RowMeasurements,
    purges: Purges<'a>,
    recheck: CorruptionRecheck,
    after_full_disk: AfterFullDisk,
    capacity_due_at: Instant,
}

impl<'a, C: EntryFiles<'a>> Rounds<'a, C> {
    pub(crate) fn new(
        db: &'a dyn Rewriter,
        entry_files: C,
        tombstones: &'a TombstoneCosts,
    ) -> Self {
        let subsystems = db.subsystems();
        Rounds {
            db,
            subsystems,
            entry_files,
            pause: Duration::ZERO,
            load: LoadMeter::new(subsystems),
            failures: Failures::default(),
            raft_family: RaftFamily::new(),
            rows: RowMeasurements::default(),
            purges: Purges::new(tombstones),
            recheck: CorruptionRecheck::default(),
            after_full_disk: AfterFullDisk::new(subsystems),
            capacity_due_at: Instant::now(),
        }
    }

    /// Runs rounds until the store is closed or poisoned.
    pub(crate) fn run(mut self) {
        loop {
            let events = self.subsystems.mailbox.take(self.pause, TICK);
            if self.subsystems.wal.check_poison().is_err() {
                return;
            }

            if events.deleted_records {
                self.raft_family.forget_usage();
            }
            if events.deleted_entries {
                self.after_full_disk.retry_soon();
            }

            self.entry_files.replace_corrupt_ssts();
            if events.closed {
                return self.finish(events);
            }
            self.run_round(events);
        }
    }

    fn run_round(&mut self, events: Events) {
        let subsystems = self.subsystems;
        let is_scarce = subsystems.space.is_scarce();
        if events.lacks_space {
            self.reclaim_for_refused_write();
        } else if is_scarce {
            subsystems.space.release_deleted_files();
            self.reclaim_as_usual(SpaceState::Scarce);
        } else {
            self.reclaim_as_usual(SpaceState::Enough);
        }

        self.recheck.read_if_due(subsystems);
        self.after_full_disk.resume(subsystems);

        if subsystems.space.is_recent_in_use() && Instant::now() >= self.capacity_due_at {
            subsystems.space.update_capacity();
            self.capacity_due_at = Instant::now() + CAPACITY_INTERVAL;
        }
    }

    /// Frees the space that is worth its cost under the present load, and merges small SST files.
    fn reclaim_as_usual(&mut self, space: SpaceState) {
        let load = self.load.measure(self.subsystems, space);
        self.subsystems.space.plan_application_compactions();

        self.reclaim(load);
        self.entry_files.merge_small_ssts();
        self.purges.purge_if_due(self.db);
    }

    /// Frees as much space as possible for a write that does not fit.
    fn reclaim_for_refused_write(&mut self) {
        let subsystems = self.subsystems;
        subsystems.space.release_deleted_files();
        let load = self.load.measure(subsystems, SpaceState::Lacking);
        subsystems.space.plan_application_compactions();

        self.failures.retry_named_soon();
        if let Err(e) = self.entry_files.shrink_wals() {
            log::warn!("cannot flush the memtables: {e}");
        }
        self.reclaim_all(load);
        subsystems.mailbox.count_round_for_space();
    }

    /// Does the work that a close has to wait for. After a full disk, reclaims space and tries to
    /// restore the reserve files. Otherwise only merges small SST files, and only if a flush has
    /// added files since the last round.
    fn finish(mut self, events: Events) {
        if must_finish(self.subsystems) {
            // This is the last chance, so ignore all back-offs and the pause between measurements.
            self.failures = Failures::default();
            self.raft_family.end_pause();

            self.reclaim_all(Load::Urgent);
            self.subsystems.space.restore_reserve_files();
        } else if events.flushed {
            self.entry_files.merge_small_ssts();
        }
    }

    /// Carries out the plan, and waits until the file system shows the result.
    fn reclaim_all(&mut self, load: Load) {
        let subsystems = self.subsystems;
        let mut wait = WaitForCompactOptions::default();
        wait.set_timeout(TICK.as_micros() as u64);

        // Wait for RocksDB, because a new SST file cannot be dropped until it has left level 0.
        // Ignore a timeout, which a long compaction of the application's families can cause.
        let _ = subsystems.families.rocks.wait_for_compact(&wait);
        subsystems.space.plan_application_compactions();

        if self.reclaim(load) {
            // RocksDB deletes the inputs of a compaction only after it has reported its end.
            let _ = subsystems.families.rocks.wait_for_compact(&wait);
        }

        subsystems.space.release_deleted_files();
        // Some file systems release the space of deleted files only at a sync of the directory.
        if let Err(e) = sync_dir(subsystems.families.path()) {
            log::warn!("{e}");
        }
        subsystems.space.refresh();
    }

    /// Carries out the plan for the SST files that exist now. Returns whether a step had an effect.
    fn reclaim(&mut self, load: Load) -> bool {
        self.try_reclaim(load).unwrap_or_else(|e| {
            log::warn!("cannot measure the deleted entries: {e}");
            false
        })
    }

    /// Lists the targets, and reclaims them one by one for as long as the plan chooses one. Returns
    /// whether a step had an effect. A failed step only starts the back-off of its target, so an
    /// error means that the targets could not be listed.
    fn try_reclaim(&mut self, load: Load) -> Result<bool> {
        let mut targets = self.list_targets(load)?;

        let mut has_any_effect = false;
        // A target needs at most two steps, a move and a drop. Without this limit, constant writes
        // could supply new targets forever and keep the thread from its other work.
        for _ in 0..2 * targets.len() {
            let Some(target) = self.take_next(&mut targets, load) else {
                break;
            };

            // End the round if a backup holds the lock for long, because the measurements of the
            // targets would be out of date afterwards.
            let Some(no_checkpoint) = self
                .subsystems
                .checkpoint_lock
                .try_lock_for(CHECKPOINT_WAIT_MAX)
            else {
                break;
            };
            let result = (target.step)();
            drop(no_checkpoint);

            let has_effect = matches!(result, Ok(true));
            self.failures.record(&target, result);
            if has_effect {
                has_any_effect = true;
                self.recheck.note_deleted_ssts();
                self.relist_entry_targets(&mut targets)?;
                self.wait_for_deleter(load);
            }
        }
        Ok(has_any_effect)
    }

    /// Lists all targets, and forgets the failures of former targets. Also sets the pause before
    /// the next round, in proportion to the time that the listing of the entries' SST files took.
    fn list_targets(&mut self, load: Load) -> Result<Vec<Target<'a>>> {
        let start = Instant::now();
        let mut targets = self.entry_files.entry_targets()?;
        self.pause = (start.elapsed() * PAUSE_PER_MEASUREMENT).clamp(ROUND_PAUSE_MIN, TICK);

        targets.extend(self.rows.targets(self.db));
        self.failures.forget_former(&targets);
        targets.extend(self.raft_family.measure(self.db, load, &self.failures));
        Ok(targets)
    }

    /// Removes the target that the plan chooses, unless the thread has to stop. Also removes those
    /// in a back-off.
    fn take_next(&self, targets: &mut Vec<Target<'a>>, load: Load) -> Option<Target<'a>> {
        targets.retain(|target| self.failures.is_ready(target));
        let candidates: Vec<_> = targets.iter().map(|target| target.candidate).collect();

        let position = plan::next_step(&candidates, load, self.db.segment_bytes())?;
        if must_stop(self.subsystems) {
            return None;
        }
        Some(targets.remove(position))
    }

    /// Lists the SST files of entries again, since a step may have changed them. Keeps the other
    /// targets, whose measurement needs a scan.
    fn relist_entry_targets(&self, targets: &mut Vec<Target<'a>>) -> Result<()> {
        targets.retain(|target| {
            matches!(
                target.candidate.method,
                Method::RewriteRecords | Method::RewriteApplication
            )
        });
        targets.extend(self.entry_files.entry_targets()?);
        Ok(())
    }

    /// Waits for at most a tick while the deleter has a backlog, so that the many drops after a
    /// large compaction of a log do not overflow its queue. If space is needed, the deleter frees
    /// its files at once instead.
    fn wait_for_deleter(&self, load: Load) {
        let space = &self.subsystems.space;
        let start = Instant::now();
        if load == Load::Refused || space.is_scarce() {
            space.release_deleted_files();
        }

        while space.deleter().has_backlog() && !must_stop(self.subsystems) && start.elapsed() < TICK
        {
            sleep_briefly();
        }
    }
}
