//! The thread that returns the space of deleted entries and merges small SST files.
//!
//! It carries out the [plan](plan::next_step). Everything follows from the SST files and the
//! segment map, so the thread needs no state that a restart would lose.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rocksdb::WaitForCompactOptions;
use rocksdb::properties::LIVE_SST_FILES_SIZE;

use super::COMPACTION_BYTES_MAX;
use super::plan::{self, Candidate, Load, Method, Usage};
use super::rewrite::Rewrite;
use super::rule::{METADATA_BYTES, Purpose};
use super::steps::EntrySst;
use crate::config::GROUP_ZERO_COLUMN_FAMILY;
use crate::error::{Error, Reason, Result};
use crate::files::fs::{files_len, free_bytes, sync_dir};
use crate::rocks::db::Db;
use crate::rocks::segments::map::Span;
use crate::thread::{join, spawn};

/// The interval in which the load is measured.
const TICK: Duration = Duration::from_secs(1);

/// The least time between two rounds.
const PAUSE: Duration = Duration::from_millis(10);

/// The most bytes that a quiet store writes in a tick.
const QUIET_BYTES_MAX: u64 = 64 << 10;

/// A measurement is followed by a pause of this many times its duration.
const PAUSE_PER_MEASUREMENT: u32 = 20;

/// The most WALs of a store, with those that wait for reuse.
const WALS_MAX: usize = 4;

/// The longest pause after attempts without effect.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);

/// The number of flushes after which deferred compactions start even without space.
const DEFERRED_FLUSHES_MAX: u64 = 4;

/// The handle of the thread. Drop it after the last write.
pub(crate) struct Reclaimer {
    db: Arc<Db>,
    /// Whether the thread may be in a rewrite, which takes too long for a close.
    is_rewriting: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Reclaimer {
    pub(crate) fn start(db: Arc<Db>) -> Result<Self> {
        db.space.budget.deleter.add(db.old_wals.lock().drain(..));
        // An earlier run may have ended before its compactions.
        db.space
            .compactions
            .update_events(|events| (events.deleted_records, events.flushed) = (true, true));
        let is_rewriting = Arc::default();
        let worker = Worker {
            db: Arc::clone(&db),
            is_rewriting: Arc::clone(&is_rewriting),
            new_ssts_min: db.families.sst_stats().new_ssts,
            last_tick: (Instant::now(), db.wal.written_bytes()),
            pause: Duration::ZERO,
            stuck: HashMap::new(),
            records: None,
            application: HashMap::new(),
            sealed_at_bytes: None,
            next_measurement: Instant::now(),
            merges: Backoff::default(),
            seals: Backoff::default(),
            probes: Backoff::default(),
            has_dropped: false,
            rechecks: Backoff::default(),
        };
        let thread = Some(spawn("raft-rocks-reclaim", move || worker.run())?);
        Ok(Reclaimer {
            db,
            is_rewriting,
            thread,
        })
    }

    /// Ends the thread. A rewrite is cancelled if no write can follow.
    pub(crate) fn stop(&mut self, have_writes_ended: bool) {
        self.db
            .space
            .compactions
            .update_events(|events| events.closed = true);
        if have_writes_ended && !must_finish(&self.db) && self.is_rewriting.load(Ordering::SeqCst) {
            self.db.cancel_rewrite();
        }
        self.thread.take().into_iter().for_each(join);
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        // Other handles than this one and the thread's may still write.
        self.stop(Arc::strong_count(&self.db) <= 2);
    }
}

/// Returns whether the space has to return before a close, because the store recovers from a full
/// disk.
fn must_finish(db: &Db) -> bool {
    db.space.lacks_reserve() || db.health.defers_compactions()
}

/// Growing pauses between attempts without effect: a reader pins the old records, an entry is
/// corrupt, or a quota is reached.
#[derive(Default)]
struct Backoff {
    last_failure: Option<(Instant, Duration)>,
}

impl Backoff {
    fn is_over(&self) -> bool {
        self.last_failure
            .is_none_or(|(at, pause)| at.elapsed() >= pause)
    }

    /// Returns to the shortest pause.
    fn shorten(&mut self) {
        self.last_failure = self.last_failure.map(|(at, _)| (at, TICK));
    }

    fn record(&mut self, has_effect: Result<bool>) {
        match &has_effect {
            // A refusal by the rule costs nothing, and space can return at any moment.
            Err(Error(Reason::NoSpaceForWrite { .. })) => return,
            Err(e) => log::warn!("cannot return the space of deleted records: {e}"),
            Ok(_) => {}
        }
        let pause = self.last_failure.map_or(TICK, |(_, pause)| 2 * pause);
        let failure = (Instant::now(), pause.min(RETRY_PAUSE_MAX));
        self.last_failure = (!matches!(has_effect, Ok(true))).then_some(failure);
    }
}

/// A candidate of the plan, with its SST file unless it is a whole family.
struct Target {
    candidate: Candidate,
    table: Option<EntrySst>,
    /// The name of the family, if it is one of the application.
    family: Option<String>,
}

/// Identifies a target by its method, its SST file or family, and the magnitude of its live bytes.
/// A target that has shrunk counts as new, because the entries that made an attempt fail may be
/// deleted now.
type TargetKey = (Method, Option<String>, u32);

impl Target {
    fn new(method: Method, usage: Usage, table: Option<EntrySst>) -> Self {
        let candidate = Candidate { usage, method };
        Target {
            candidate,
            table,
            family: None,
        }
    }

    fn key(&self) -> TargetKey {
        let Candidate { usage, method } = self.candidate;
        let name = self.table.as_ref().map(|table| table.file.name.clone());
        (
            method,
            name.or_else(|| self.family.clone()),
            usage.live.leading_zeros(),
        )
    }
}

struct Worker {
    db: Arc<Db>,
    is_rewriting: Arc<AtomicBool>,
    /// The lowest number of SST files in level 0 since the open.
    new_ssts_min: u64,
    /// The end of the last tick, and the bytes written until then.
    last_tick: (Instant, u64),
    /// The pause before the next round.
    pause: Duration,
    stuck: HashMap<TargetKey, Backoff>,
    /// The records outside the segments, unless a deletion has followed their measurement.
    records: Option<Usage>,
    next_measurement: Instant,
    /// The last measurement of each family of the application.
    application: HashMap<String, Usage>,
    /// The written bytes after the last seals that have left the WALs long.
    sealed_at_bytes: Option<u64>,
    merges: Backoff,
    seals: Backoff,
    /// Paces the attempts that stop the writers to probe a quota.
    probes: Backoff,
    /// Whether a corrupt SST file may have been dropped since the last look for corruption.
    has_dropped: bool,
    rechecks: Backoff,
}

impl Worker {
    fn run(mut self) {
        let db = Arc::clone(&self.db);
        let compactions = &db.space.compactions;
        loop {
            let events = compactions.take_events(self.pause, TICK);
            if db.wal.check_poison().is_err() {
                return;
            }
            self.records.take_if(|_| events.deleted_records);
            if events.deleted_entries {
                self.probes.shorten();
            }
            if let Err(e) = db.replace_corrupt_states() {
                log::error!("cannot replace a corrupt SST file of the states: {e}");
            }
            if events.closed {
                return self.finish(events.flushed);
            }
            let load = self.load(events.lacks_space);
            db.plan_application_compactions();
            if events.lacks_space {
                let tables = self.stuck.iter_mut().filter(|(key, _)| key.1.is_some());
                tables.for_each(|(_, backoff)| backoff.shorten());
                if let Err(e) = self.flush() {
                    log::warn!("cannot flush the memtables: {e}");
                }
                self.reclaim_all(load);
                compactions.shortage_rounds.fetch_add(1, Ordering::SeqCst);
            } else {
                self.reclaim(load);
                self.merge_small_ssts();
            }
            if self.rechecks.is_over() && std::mem::take(&mut self.has_dropped) {
                self.rechecks.record(Ok(db.health.recheck_segments()));
            }
            if self.probes.is_over() {
                let is_restored = db.space.restore_reserves(&db.wal);
                let resumed = self.resume_compactions();
                self.probes.record(resumed.map(|()| is_restored));
            }
        }
    }

    /// Does the work that a close has to wait for.
    fn finish(mut self, has_new_ssts: bool) {
        if must_finish(&self.db) {
            (self.stuck, self.next_measurement) = (HashMap::new(), Instant::now());
            self.reclaim_all(Load::Urgent);
            self.db.space.restore_reserves(&self.db.wal);
        } else if has_new_ssts {
            self.merge_small_ssts();
        }
    }

    fn must_stop(&self) -> bool {
        self.db.wal.check_poison().is_err()
            || (self.db.space.compactions.is_closed() && !must_finish(&self.db))
    }

    fn load(&mut self, lacks_space: bool) -> Load {
        let is_scarce = self.db.space.is_scarce() || lacks_space;
        if is_scarce {
            self.db.space.budget.deleter.release();
        }
        let (since, before) = self.last_tick;
        if since.elapsed() >= TICK {
            self.last_tick = (Instant::now(), self.db.wal.written_bytes());
            if self.last_tick.1 - before <= QUIET_BYTES_MAX {
                return Load::Quiet;
            }
        }
        if lacks_space && !self.db.families.is_borrowed() {
            Load::Refused
        } else if is_scarce {
            Load::Urgent
        } else {
            Load::Busy
        }
    }

    /// Seals segments until the WALs are short. No segment fills up while entries are refused, and
    /// only its flush ends the promise for deleted entries. A recycled WAL shrinks when it is
    /// closed again.
    fn flush(&mut self) -> Result<()> {
        let db = &*self.db;
        let (Some(dir), Some(_no_checkpoint)) = (
            db.wal.wals_dir(),
            db.space.compactions.checkpoint.try_lock(),
        ) else {
            return Ok(());
        };
        let short = db
            .space
            .budget
            .segment_bytes
            .load(Ordering::Relaxed)
            .min(db.families.memtable_bytes_max())
            / 8;
        let may_retry =
            self.seals.is_over() && self.sealed_at_bytes != Some(db.wal.written_bytes());
        for _ in 0..WALS_MAX {
            let is_due = db.wal.unsealed_bytes() >= short
                || (may_retry && files_len(dir, "log")? >= 8 * short);
            // Another program may have taken the promised space.
            if !is_due
                || free_bytes(dir) < METADATA_BYTES / 4
                || free_bytes(db.families.path()) < db.families.measure_flush() + METADATA_BYTES
            {
                return Ok(());
            }
            db.start_new_wal()?;
        }
        self.seals
            .record(files_len(dir, "log").map(|len| len < 8 * short));
        self.seals.shorten();
        self.sealed_at_bytes = Some(db.wal.written_bytes());
        Ok(())
    }

    /// Carries out the plan, and waits until the file system shows the result.
    fn reclaim_all(&mut self, load: Load) {
        let mut wait = WaitForCompactOptions::default();
        wait.set_timeout(TICK.as_micros() as u64);
        // New SST files have to leave level 0 first. RocksDB deletes files after it has reported
        // the end of their compaction. Those of the application may outlast the timeout.
        let _ = self.db.families.rocks.wait_for_compact(&wait);
        self.db.plan_application_compactions();
        if self.reclaim(load) {
            let _ = self.db.families.rocks.wait_for_compact(&wait);
        }
        self.db.space.budget.deleter.release();
        if let Err(e) = sync_dir(self.db.families.path()) {
            log::warn!("{e}");
        }
        drop(self.db.space.measure());
    }

    /// Carries out the plan for the SST files that exist now. Returns whether a step had an effect.
    fn reclaim(&mut self, load: Load) -> bool {
        let reclaimed = self.try_reclaim(load);
        reclaimed
            .inspect_err(|e| log::warn!("cannot measure the deleted entries: {e}"))
            .unwrap_or(false)
    }

    fn try_reclaim(&mut self, load: Load) -> Result<bool> {
        let (db, start) = (Arc::clone(&self.db), Instant::now());
        let mut targets = self.entry_targets()?;
        self.pause = (start.elapsed() * PAUSE_PER_MEASUREMENT).clamp(PAUSE, TICK);
        targets.extend(self.application_targets());
        self.stuck
            .retain(|key, _| key.1.is_none() || targets.iter().any(|target| target.key() == *key));
        targets.extend(self.record_target(load));
        let mut has_effect = false;
        // Constant writes must not keep the thread from its other work.
        for _ in 0..2 * targets.len() {
            targets.retain(|target| self.is_ready(target));
            let candidates: Vec<_> = targets.iter().map(|target| target.candidate).collect();
            let step = plan::next_step(&candidates, load, self.segment_bytes());
            let Some(target) = step
                .filter(|_| !self.must_stop())
                .map(|at| targets.remove(at))
            else {
                break;
            };
            // After a long wait, the measurements would be out of date.
            let Some(no_checkpoint) = db.space.compactions.checkpoint.try_lock_for(10 * PAUSE)
            else {
                break;
            };
            let result = self.execute(&target);
            drop(no_checkpoint);
            if matches!(result, Ok(true)) {
                (has_effect, self.has_dropped) = (true, true);
                self.stuck.remove(&target.key());
                targets.retain(|target| {
                    matches!(
                        target.candidate.method,
                        Method::RewriteRecords | Method::RewriteApplication
                    )
                });
                targets.extend(self.entry_targets()?);
                self.wait_for_deleter(load);
            } else {
                self.stuck.entry(target.key()).or_default().record(result);
            }
        }
        Ok(has_effect)
    }

    /// Keeps the drops after a large compaction to the pace of the deleter, unless their space is
    /// needed.
    fn wait_for_deleter(&self, load: Load) {
        let (space, start) = (&self.db.space, Instant::now());
        if load == Load::Refused || space.is_scarce() {
            space.budget.deleter.release();
        }
        while space.budget.deleter.has_backlog() && !self.must_stop() && start.elapsed() < TICK {
            space.compactions.pause();
        }
    }

    fn is_ready(&self, target: &Target) -> bool {
        self.stuck.get(&target.key()).is_none_or(Backoff::is_over)
    }

    /// Returns the unit of the plan. In a caller's database, a busy store leaves twice as much to
    /// RocksDB, which compacts after four flushes by default.
    fn segment_bytes(&self) -> u64 {
        self.db.families.memtable_bytes_max() << u8::from(self.db.families.is_borrowed())
    }

    /// Returns whether the step had its effect.
    fn execute(&self, target: &Target) -> Result<bool> {
        let (db, Candidate { usage, method }) = (&self.db, target.candidate);
        let rewrite =
            |family| self.cancellable(|| db.rewrite(&Rewrite::of_family(family, usage.live)));
        match (method, &target.table) {
            (Method::Drop, Some(table)) => db.drop_sst(table),
            (_, Some(table)) => db.move_entries(table),
            (Method::RewriteGroupZero, None) => {
                rewrite(GROUP_ZERO_COLUMN_FAMILY)?;
                let after = self.entry_targets()?.pop();
                Ok(after.is_some_and(|zero| zero.candidate.usage.dead < usage.dead / 2))
            }
            (_, None) => {
                let family = target
                    .family
                    .as_deref()
                    .unwrap_or(db.families.raft_family());
                rewrite(family)?;
                Ok(self.sst_bytes(family) < usage.live + usage.dead / 2)
            }
        }
    }

    /// Returns the SST files that can be dropped or moved, and last the other ones of group 0.
    fn entry_targets(&self) -> Result<Vec<Target>> {
        let (mut targets, mut zero) = (Vec::new(), Usage::default());
        for table in self.db.entry_ssts()? {
            // RocksDB drops no SST file from level 0, which it soon leaves unless compactions are
            // deferred.
            let (usage, is_settled) = (table.usage, table.file.level > 0);
            match table.span {
                _ if is_settled && usage.live == 0 => {
                    targets.push(Target::new(Method::Drop, usage, Some(table)))
                }
                Span::Segments(_) if is_settled => {
                    targets.push(Target::new(Method::Move, usage, Some(table)))
                }
                Span::GroupZero(_) if usage.live > 0 || self.db.health.defers_compactions() => {
                    zero.dead += usage.dead
                }
                _ => {}
            }
        }
        if zero.dead > 0 {
            // The rewrite also copies the entries of the memtable.
            zero.live = self.db.entry_bytes(0, 0..u64::MAX)?;
        }
        targets.push(Target::new(Method::RewriteGroupZero, zero, None));
        Ok(targets)
    }

    /// Measures the records outside the segments by a read of the live ones, if a rewrite may be
    /// due.
    fn record_target(&mut self, load: Load) -> Option<Target> {
        let (db, start) = (Arc::clone(&self.db), Instant::now());
        let before = db.families.sst_stats();
        let target = |usage| Target::new(Method::RewriteRecords, usage, None);
        // A flush may have replaced records.
        self.records
            .take_if(|old| load == Load::Refused && old.live + old.dead != before.bytes);
        let guess = target(self.records.unwrap_or(Usage::of(before.bytes, 0)));
        plan::next_step(&[guess.candidate], load, self.segment_bytes())?;
        if (start < self.next_measurement && (load != Load::Refused || self.records.is_some()))
            || !self.is_ready(&guess)
            || db.health.is_compaction_suspended(db.families.raft_family())
        {
            return None;
        }
        let mut live = before.bytes;
        let measured = self.cancellable(|| {
            db.scan_live_bytes(b"", None)
                .map(|bytes| live = live.min(bytes))
        });
        let pauses = if matches!(load, Load::Urgent | Load::Refused) {
            1
        } else {
            PAUSE_PER_MEASUREMENT
        };
        self.next_measurement = Instant::now() + start.elapsed() * pauses;
        measured
            .inspect_err(|e| log::warn!("cannot measure the deleted records: {e}"))
            .ok()?;
        let is_current = db.families.sst_stats().version == before.version;
        let usage = is_current.then_some(Usage::of(before.bytes, live));
        self.records = usage.filter(|_| !before.is_flushing);
        usage.map(target)
    }

    /// Returns the families of the application if their space is needed, and RocksDB does not
    /// compact them now. Their measurement reads all live data, so it is repeated only after a flush.
    fn application_targets(&mut self) -> Vec<Target> {
        let db = Arc::clone(&self.db);
        let mut targets = Vec::new();
        for family in db.families.of_application() {
            // A measurement would keep the files that a caller's rewrite replaces.
            let Some(_no_rewrite) = db.space.compactions.checkpoint.try_lock() else {
                break;
            };
            let is_due = db.health.defers_compactions_of(family)
                || (db.space.is_scarce() && !db.space.is_compacting_application());
            if !is_due || db.health.is_compaction_suspended(family) {
                continue;
            }

            let bytes = self.sst_bytes(family);
            let known = self.application.get(family).copied();
            let usage = match known {
                Some(usage) if usage.live + usage.dead == bytes => usage,
                _ => self.measure(family, bytes),
            };
            self.application.insert(family.clone(), usage);
            targets.push(Target {
                family: Some(family.clone()),
                ..Target::new(Method::RewriteApplication, usage, None)
            });
        }
        targets
    }

    /// Reads a family whose SST files have this size. After a failure, all of it counts as live.
    fn measure(&self, family: &str, sst_bytes: u64) -> Usage {
        let mut live = sst_bytes;
        let measured = self.cancellable(|| {
            live = live.min(self.db.scan_live_bytes_in(family, b"", None)?);
            Ok(())
        });
        if let Err(e) = measured {
            log::warn!("cannot measure the deleted data of {family:?}: {e}");
        }
        Usage::of(sst_bytes, live)
    }

    fn sst_bytes(&self, family: &str) -> u64 {
        self.db
            .families
            .property(family, LIVE_SST_FILES_SIZE)
            .unwrap_or(0)
    }

    /// Runs work that a close may cancel.
    fn cancellable(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        // Set the flag before checking for a close, so that at least one of the two threads notices
        // the other.
        self.is_rewriting.store(true, Ordering::SeqCst);
        let done = if self.must_stop() { Ok(()) } else { work() };
        self.is_rewriting.store(false, Ordering::SeqCst);
        done
    }

    fn merge_small_ssts(&mut self) {
        let db = &self.db;
        let merge = || {
            let runs = db.small_sst_runs()?;
            runs.iter().try_for_each(|run| db.rewrite(run))?;
            Ok(runs.is_empty() || db.small_sst_runs()?.len() < runs.len())
        };
        if self.merges.is_over()
            && let Some(_no_checkpoint) = db.space.compactions.checkpoint.try_lock()
        {
            self.merges.record(merge());
        }
    }

    /// Starts RocksDB's deferred compactions once their output fits, or if they are overdue.
    fn resume_compactions(&mut self) -> Result<()> {
        let db = &self.db;
        if !db.health.defers_compactions() {
            return Ok(());
        }
        let tables = db.families.sst_stats().new_ssts;
        self.new_ssts_min = self.new_ssts_min.min(tables);
        if tables < self.new_ssts_min + DEFERRED_FLUSHES_MAX {
            let output = db.families.merged_sst_bytes().min(COMPACTION_BYTES_MAX);
            drop(
                db.space
                    .promise_copy(&db.wal, Purpose::Reclaim, 2 * output, 0)?,
            );
        }
        db.health.enable_unsuspended();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_until_an_attempt_has_an_effect() {
        let mut backoff = Backoff::default();
        for seconds in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600] {
            backoff.record(Ok(false));
            assert_eq!(backoff.last_failure.unwrap().1.as_secs(), seconds);
        }
        assert!(!backoff.is_over());
        backoff.shorten();
        assert_eq!(backoff.last_failure.unwrap().1, TICK);
        backoff.record(Ok(true));
        assert!(backoff.is_over());
    }
}
