//! The thread that returns the space of deleted entries and merges small tables.
//!
//! It carries out the [plan](plan::next_step) for the segments. Entries outside the segments, and the ends of the log of
//! group 0, return their space by a rewrite. Everything follows from the tables and the segment map, so the thread
//! needs no state that a restart would lose.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::error::Result;
use crate::rocks::db::Db;
use crate::rocks::db::reclaim::EntryTable;
use crate::rocks::db::space::Rewrite;
use crate::rocks::segments::plan::{self, Load, Step, Usage};
use crate::thread::{join, spawn};

/// The interval in which the load is measured.
const TICK: Duration = Duration::from_secs(1);

/// The least time between two rounds.
const PAUSE: Duration = Duration::from_millis(10);

/// The most bytes that a quiet store writes in a tick.
const QUIET_BYTES_MAX: u64 = 64 << 10;

/// A measurement is followed by a pause of this many times its duration, except on a nearly full disk.
const PAUSE_PER_MEASUREMENT: u32 = 20;

/// RocksDB's default size of tables, which applies outside the segments.
const TABLE_BYTES: u64 = 64 << 20;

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
        // An earlier run may have ended before its compactions.
        db.space
            .compactions
            .update_events(|events| (events.deleted_records, events.flushed) = (true, true));
        let is_rewriting = Arc::default();
        let worker = Worker {
            db: Arc::clone(&db),
            is_rewriting: Arc::clone(&is_rewriting),
            new_tables_min: db.families.table_stats().new_tables,
            last_tick: (Instant::now(), db.wal.written_bytes()),
            pause: Duration::ZERO,
            stuck: HashMap::new(),
            unsegmented: None,
            next_measurement: Instant::now(),
            rewrites: Attempts::default(),
            zero_rewrites: Attempts::default(),
            merges: Backoff::default(),
            seals: Backoff::default(),
            refills: Backoff::default(),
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
            self.db.space.cancel_compactions();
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

/// Returns whether the space has to return before a close, because the store recovers from a full disk.
fn must_finish(db: &Db) -> bool {
    db.space.lacks_reserve() || db.health.defers_compactions()
}

/// Growing pauses between attempts without effect: a reader pins the old records, or space lacks.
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
        let has_effect = has_effect
            .inspect_err(|e| log::warn!("cannot return the space of deleted records: {e}"));
        let pause = self.last_failure.map_or(TICK, |(_, pause)| 2 * pause);
        let failure = (Instant::now(), pause.min(RETRY_PAUSE_MAX));
        self.last_failure = (!matches!(has_effect, Ok(true))).then_some(failure);
    }
}

/// The attempts to free the same tables.
#[derive(Default)]
struct Attempts {
    backoff: Backoff,
    live_bytes: u64,
}

impl Attempts {
    /// The last attempt may have failed for entries that are deleted now.
    fn may_repeat(&self, usage: Usage) -> bool {
        self.backoff.is_over() || 4 * usage.live < 3 * self.live_bytes
    }

    fn record(&mut self, usage: Usage, has_effect: Result<bool>) {
        self.live_bytes = usage.live;
        self.backoff.record(has_effect);
    }
}

struct Worker {
    db: Arc<Db>,
    is_rewriting: Arc<AtomicBool>,
    /// The lowest number of tables in level 0 since the open.
    new_tables_min: u64,
    /// The end of the last tick, and the bytes written until then.
    last_tick: (Instant, u64),
    /// The pause before the next round.
    pause: Duration,
    /// The tables for which a step has failed, by name.
    stuck: HashMap<String, Attempts>,
    /// The tables outside the segments, unless a deletion has followed their measurement.
    unsegmented: Option<Usage>,
    next_measurement: Instant,
    rewrites: Attempts,
    zero_rewrites: Attempts,
    merges: Backoff,
    seals: Backoff,
    refills: Backoff,
    /// Whether a corrupt table may have been dropped since the last look for corruption.
    has_dropped: bool,
    rechecks: Backoff,
}

impl Worker {
    fn run(mut self) {
        let db = Arc::clone(&self.db);
        for log in db.old_logs.lock().drain(..) {
            log.finish(|| db.wal.written_bytes());
        }
        loop {
            let events = db.space.compactions.take_events(self.pause, TICK);
            if db.wal.check_poison().is_err() {
                return;
            }
            if events.deleted_records {
                self.unsegmented = None;
            }
            if events.deleted_entries {
                // Each attempt stops the writers, and many groups compact many times per second.
                self.refills.shorten();
            }
            if let Err(e) = db.replace_corrupt_states() {
                log::error!("cannot replace a corrupt SST file of the states: {e}");
            }
            if events.closed {
                return self.finish(events.flushed);
            }
            if events.refused_entries && self.seals.is_over() {
                self.seals.record(db.space.seal_after_refusal(&db.wal));
                // A writer is waiting, so the pauses do not grow.
                self.seals.shorten();
            }
            let load = self.load();
            self.reclaim(load);
            self.merge_small_tables();
            if self.rechecks.is_over() && std::mem::take(&mut self.has_dropped) {
                self.rechecks.record(Ok(db.health.recheck_segments()));
            }
            // The space of a deleted table is free only after its last close, and others free space too.
            if self.refills.is_over() {
                self.refills.record(Ok(db.space.restore_reserves()));
            }
            if db.health.defers_compactions() && !db.space.compactions.is_closed() {
                let tables = db.families.table_stats().new_tables;
                self.new_tables_min = self.new_tables_min.min(tables);
                db.space
                    .resume_compactions(tables >= self.new_tables_min + DEFERRED_FLUSHES_MAX);
            }
        }
    }

    /// Does the work that a close has to wait for.
    fn finish(mut self, has_new_tables: bool) {
        if must_finish(&self.db) {
            (
                self.stuck,
                self.rewrites,
                self.zero_rewrites,
                self.unsegmented,
            ) = Default::default();
            self.db.space.wait_for_deletions();
            self.reclaim(Load::Urgent);
            self.db.space.wait_for_deletions();
            self.db.space.refill_reserves();
        } else if has_new_tables {
            self.merge_small_tables();
        }
    }

    fn must_stop(&self) -> bool {
        self.db.wal.check_poison().is_err()
            || (self.db.space.compactions.is_closed() && !must_finish(&self.db))
    }

    fn load(&mut self) -> Load {
        let (since, before) = self.last_tick;
        if since.elapsed() >= TICK {
            self.last_tick = (Instant::now(), self.db.wal.written_bytes());
            if self.last_tick.1 - before <= QUIET_BYTES_MAX {
                return Load::Quiet;
            }
        }
        if self.db.space.is_nearly_full() {
            Load::Urgent
        } else {
            Load::Busy
        }
    }

    fn reclaim(&mut self, load: Load) {
        let segments = self
            .reclaim_segments(load)
            .and_then(|tables| self.rewrite_group_zero(&tables, load));
        if let Err(e) = segments.and_then(|()| self.rewrite_unsegmented(load)) {
            log::warn!("cannot measure the deleted entries: {e}");
        }
    }

    /// Carries out the plan for the tables that exist now, and returns those that are left.
    fn reclaim_segments(&mut self, load: Load) -> Result<Vec<EntryTable>> {
        let start = Instant::now();
        let mut tables = self.db.entry_tables()?;
        self.pause = (start.elapsed() * PAUSE_PER_MEASUREMENT).clamp(PAUSE, TICK);
        self.stuck
            .retain(|name, _| tables.iter().any(|table| table.name() == name));
        // Constant writes must not keep the thread from its other work.
        for _ in 0..2 * tables.len() {
            let is_ready = |table: &&EntryTable| {
                let attempts = self.stuck.get(table.name());
                table.is_settled()
                    && attempts.is_none_or(|attempts| attempts.may_repeat(table.candidate.usage))
            };
            let ready: Vec<_> = tables.iter().filter(is_ready).collect();
            let candidates: Vec<_> = ready.iter().map(|table| table.candidate).collect();
            let (position, run): (_, fn(&Db, &EntryTable) -> _) =
                match plan::next_step(&candidates, load, self.db.families.memtable_bytes_max()) {
                    Some(Step::Drop(position)) => (position, Db::drop_table),
                    Some(Step::Move(position)) => (position, Db::move_entries),
                    None => break,
                };
            let Some(table) = ready.get(position).filter(|_| !self.must_stop()) else {
                break;
            };
            match run(&self.db, table) {
                Ok(true) => (self.refills, self.has_dropped) = (Backoff::default(), true),
                failed => self
                    .stuck
                    .entry(table.name().to_owned())
                    .or_default()
                    .record(table.candidate.usage, failed),
            }
            tables = self.db.entry_tables()?;
        }
        Ok(tables)
    }

    fn rewrite_group_zero(&mut self, tables: &[EntryTable], load: Load) -> Result<()> {
        let measure = |tables: &[EntryTable]| -> Usage {
            let own = tables.iter().filter(|table| table.is_of_group_zero());
            let usages = own.map(|table| table.candidate.usage);
            // Such a table is dropped soon, unless it has to stay in level 0.
            usages
                .filter(|usage| usage.live > 0 || self.db.health.defers_compactions())
                .sum()
        };
        let usage = measure(tables);
        if usage.needs_rewrite(load, self.db.families.memtable_bytes_max())
            && self.zero_rewrites.may_repeat(usage)
        {
            let rewritten = self.cancellable(|| self.db.rewrite_group_zero(usage.live));
            let has_shrunk = measure(&self.db.entry_tables()?).dead < usage.dead / 2;
            self.zero_rewrites
                .record(usage, rewritten.map(|()| has_shrunk));
            self.refills = Backoff::default();
        }
        Ok(())
    }

    /// Measures the records outside the segments by a read of the live ones, and rewrites them if that is due.
    fn rewrite_unsegmented(&mut self, load: Load) -> Result<()> {
        let db = Arc::clone(&self.db);
        let (family, before, start) = (
            db.families.raft_family(),
            db.families.table_stats(),
            Instant::now(),
        );
        // In the store's own database no flushes of entries make RocksDB compact this family.
        let is_left_to_store = load == Load::Busy && !db.families.is_borrowed();
        let is_due = |usage: Usage| {
            usage.needs_rewrite(
                if is_left_to_store { Load::Urgent } else { load },
                TABLE_BYTES,
            )
        };
        if !is_due(Usage::of(before.bytes, 0)) || db.health.is_compaction_suspended(family) {
            return Ok(());
        }
        if self
            .unsegmented
            .is_some_and(|usage| !is_due(usage) || !self.rewrites.may_repeat(usage))
            || (start < self.next_measurement && !db.space.compactions.is_closed())
        {
            return Ok(());
        }
        let mut live = before.bytes;
        let measured = self.cancellable(|| {
            db.scan_live_bytes(b"", None)
                .map(|bytes| live = live.min(bytes))
        });
        let pauses = if load == Load::Urgent {
            1
        } else {
            PAUSE_PER_MEASUREMENT
        };
        self.next_measurement = Instant::now() + start.elapsed() * pauses;
        measured?;
        let (usage, is_current) = (
            Usage::of(before.bytes, live),
            db.families.table_stats().version == before.version,
        );
        self.unsegmented = (is_current && !before.is_flushing).then_some(usage);
        if is_current && is_due(usage) && self.rewrites.may_repeat(usage) {
            let rewritten = self.cancellable(|| {
                db.space
                    .rewrite(&db.wal, &Rewrite::of_family(family, live), || Ok(()))
            });
            let has_shrunk = db.families.table_stats().bytes < usage.live + usage.dead / 2;
            self.rewrites.record(usage, rewritten.map(|()| has_shrunk));
            self.refills = Backoff::default();
        }
        Ok(())
    }

    /// Runs work that a close may cancel.
    fn cancellable(&self, work: impl FnOnce() -> Result<()>) -> Result<()> {
        // Set before the close is looked for: a close either sees this, or is seen.
        self.is_rewriting.store(true, Ordering::SeqCst);
        let done = if self.must_stop() { Ok(()) } else { work() };
        self.is_rewriting.store(false, Ordering::SeqCst);
        done
    }

    fn merge_small_tables(&mut self) {
        let (space, wal) = (&self.db.space, &self.db.wal);
        let merge = || {
            let runs = space.small_table_runs()?;
            runs.iter()
                .try_for_each(|run| space.rewrite(wal, run, || Ok(())))?;
            Ok(runs.is_empty() || space.small_table_runs()?.len() < runs.len())
        };
        if self.merges.is_over() {
            self.merges.record(merge());
        }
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
