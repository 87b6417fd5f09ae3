//! The thread that returns the space of deleted entries and merges small tables.
//!
//! RocksDB compacts only after flushes, and flushes only after writes. This thread compacts when the
//! writes will not do it soon. It measures the tables against the stored bounds of the logs, so it
//! needs no state that a restart would lose.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::error::Result;
use crate::format::keys;
use crate::log::recovery;
use crate::rocks::compactions::TableEvents;
use crate::rocks::db::Db;
use crate::rocks::db::families::TableStats;
use crate::thread::spawn;

/// The interval in which the load is measured.
const TICK: Duration = Duration::from_secs(1);

/// The delay of a measurement on a nearly full disk, which writes can fill within a tick.
const URGENT_TICK: Duration = Duration::from_millis(10);

/// The most bytes that a quiet store writes in a tick.
const QUIET_BYTES_MAX: u64 = 64 << 10;

/// Fewer deleted bytes are not worth a flush.
const DEAD_BYTES_MIN: u64 = 4 << 20;

/// A busy store keeps fewer deleted bytes: those of four memtables, after which RocksDB compacts by default.
const BUSY_DEAD_BYTES_MIN: u64 = 256 << 20;

/// A measurement reads the bounds of all groups, and with `rocksdb` 0.23 all live records. It is therefore
/// followed by a pause of this many times its duration, but of only one on a nearly full disk.
const PAUSE_PER_MEASUREMENT: u32 = 10;

/// A rewrite that frees less than half of what it copies waits this many times the duration of the last.
const PAUSE_PER_REWRITE: u32 = 50;

/// The longest pause after compactions without effect.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);

/// The number of flushes after which deferred compactions start even without room.
const DEFERRED_FLUSHES_MAX: u64 = 4;

/// The handle of the thread. Drop it after the last write.
pub(crate) struct Reclaimer {
    db: Arc<Db>,
    /// Whether the thread may be in a compaction that takes too long for a close.
    is_reclaiming: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Reclaimer {
    pub(crate) fn start(db: Arc<Db>) -> Result<Self> {
        // An earlier run may have ended before its compactions.
        db.space
            .compactions
            .update_events(|events| (events.deleted, events.flushed) = (true, true));
        let (stats, is_reclaiming) = (db.families.table_stats(), Arc::default());
        let worker = Worker {
            db: Arc::clone(&db),
            is_reclaiming: Arc::clone(&is_reclaiming),
            new_tables_min: stats.new_tables,
            last_tick: (Instant::now(), stats),
            usage: Usage::default(),
            last_measurement: (Instant::now(), Duration::ZERO),
            next_costly_rewrite: Instant::now(),
            merges: Backoff::default(),
            reclaims: Backoff::default(),
            live_at_attempt: 0,
            refills: Backoff::default(),
        };
        let thread = Some(spawn("raft-rocks-reclaim", move || worker.run())?);
        Ok(Reclaimer {
            db,
            is_reclaiming,
            thread,
        })
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        self.db
            .space
            .compactions
            .update_events(|events| events.closed = true);
        // Other handles than this one and the thread's may still write.
        let may_cancel = Arc::strong_count(&self.db) <= 2 && !must_finish(&self.db);
        if may_cancel && self.is_reclaiming.load(Ordering::SeqCst) {
            self.db.space.cancel_compactions();
        }
        if self
            .thread
            .take()
            .is_some_and(|thread| thread.join().is_err())
        {
            log::error!("the thread that reclaims space panicked");
        }
    }
}

/// Returns whether the space has to return before a close, because the store recovers from a full disk.
fn must_finish(db: &Db) -> bool {
    db.space.lacks_reserve() || db.health.defers_compactions()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Load {
    Quiet,
    Busy,
    /// Busy on a nearly full disk.
    Urgent,
}

/// The bytes of raft records in tables.
#[derive(Clone, Copy, Default)]
struct Usage {
    live: u64,
    dead: u64,
}

impl Usage {
    /// Counts the keys outside all groups and outside the bounds of their logs as dead.
    fn measure(db: &Db) -> Result<Usage> {
        let all_groups = keys::group_floor(1)..keys::group_range(0).end;
        let Some(mut dead) = db.families.table_bytes_in(all_groups) else {
            return Usage::scan(db);
        };
        let bytes_in = |keys| db.families.table_bytes_in(keys).unwrap_or(0);
        for group in db.tables.groups()? {
            if let Some(log) = recovery::stored_range(db, group) {
                dead += bytes_in(keys::entry(group, 0)..keys::entry(group, log.start));
                dead += bytes_in(keys::entry(group, log.end)..keys::entries_end(group));
            }
            dead = dead.saturating_sub(bytes_in(keys::group_range(group)));
        }
        let live = db.families.table_stats().bytes.saturating_sub(dead);
        Ok(Usage { live, dead })
    }

    /// Reads the live records instead. Those in the memtable count too, so dead bytes up to its size can
    /// stay unnoticed until the next flush.
    fn scan(db: &Db) -> Result<Usage> {
        let (live, all) = (
            db.scan_live_bytes(b"", None)?,
            db.families.table_stats().bytes,
        );
        Ok(Usage {
            live: live.min(all),
            dead: all.saturating_sub(live),
        })
    }

    /// Returns whether the dead bytes justify a copy of the live ones.
    fn is_due(self, load: Load) -> bool {
        self.dead
            >= match load {
                Load::Quiet => DEAD_BYTES_MIN.max(self.live / 16),
                Load::Urgent => DEAD_BYTES_MIN.max(self.live / 2),
                Load::Busy => BUSY_DEAD_BYTES_MIN.max(self.live / 2),
            }
    }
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

    fn record(&mut self, has_effect: Result<bool>) {
        let has_effect = has_effect.inspect_err(|e| log::warn!("cannot compact tables: {e}"));
        let pause = self.last_failure.map_or(TICK, |(_, pause)| 2 * pause);
        let failure = (Instant::now(), pause.min(RETRY_PAUSE_MAX));
        self.last_failure = (!matches!(has_effect, Ok(true))).then_some(failure);
    }
}

struct Worker {
    db: Arc<Db>,
    is_reclaiming: Arc<AtomicBool>,
    /// The lowest [`TableStats::new_tables`] since the open.
    new_tables_min: u64,
    last_tick: (Instant, TableStats),
    /// The last measurement. Only deletions and running flushes can add dead bytes to it.
    usage: Usage,
    /// Its end and its duration.
    last_measurement: (Instant, Duration),
    next_costly_rewrite: Instant,
    merges: Backoff,
    reclaims: Backoff,
    live_at_attempt: u64,
    refills: Backoff,
}

impl Worker {
    fn run(mut self) {
        let (mut events, mut timeout) = (TableEvents::default(), TICK);
        while !events.closed && self.db.wal.check_poison().is_ok() {
            events = self.db.space.compactions.wait_for_events(events, timeout);
            if events.flushed && self.merges.is_over() {
                events.flushed = false;
                self.db
                    .space
                    .compactions
                    .update_events(|events| events.flushed = false);
                self.merges.record(self.merge_small_tables());
            }
            // Set before the events are read: a close either sees this, or is seen.
            self.is_reclaiming.store(true, Ordering::SeqCst);
            events.closed = self
                .db
                .space
                .compactions
                .wait_for_events(events, Duration::ZERO)
                .closed;
            let is_urgent = events.deleted
                && !self.db.health.are_logs_suspended()
                && self.db.space.is_nearly_full();
            if let Some(load) = self.load(is_urgent, events.closed) {
                self.reclaim(load, &mut events);
            }
            self.is_reclaiming.store(false, Ordering::SeqCst);
            // The space of a deleted table is free only after its last close, and others free space too.
            if self.refills.is_over() && !events.closed {
                self.refills.record(Ok(self.db.space.restore_reserves()));
            }
            if self.db.health.defers_compactions() && !events.closed {
                let tables = self.db.families.table_stats().new_tables;
                self.new_tables_min = self.new_tables_min.min(tables);
                self.db
                    .space
                    .resume_compactions(tables >= self.new_tables_min + DEFERRED_FLUSHES_MAX);
            }
            timeout = if is_urgent { URGENT_TICK } else { TICK };
        }
    }

    /// Returns whether there were no small tables, or are fewer now.
    fn merge_small_tables(&self) -> Result<bool> {
        let runs = self.db.space.small_table_runs()?;
        if runs.is_empty() {
            return Ok(true);
        }
        self.db
            .space
            .compactions
            .update_events(|events| events.flushed = true);
        runs.iter()
            .try_for_each(|run| self.db.space.rewrite(&self.db.wal, run))?;
        Ok(self.db.space.small_table_runs()?.len() < runs.len())
    }

    /// Returns the load if it is time to consider a compaction.
    fn load(&mut self, is_urgent: bool, is_closed: bool) -> Option<Load> {
        if is_closed {
            return must_finish(&self.db).then_some(Load::Urgent);
        }
        let (now, (since, before)) = (Instant::now(), self.last_tick);
        let (end, duration) = self.last_measurement;
        let pauses = if is_urgent { 1 } else { PAUSE_PER_MEASUREMENT };
        if now < end + URGENT_TICK.max(duration * pauses) {
            return None;
        }
        if now < since + TICK {
            return is_urgent.then_some(Load::Urgent);
        }
        let stats = self.db.families.table_stats();
        self.last_tick = (now, stats);
        let written = stats.memtable_bytes.abs_diff(before.memtable_bytes);
        if stats.version == before.version && written <= QUIET_BYTES_MAX {
            Some(Load::Quiet)
        } else if self.db.space.is_nearly_full() {
            Some(Load::Urgent)
        } else {
            (!stats.is_compacting && stats.bytes >= BUSY_DEAD_BYTES_MIN).then_some(Load::Busy)
        }
    }

    fn reclaim(&mut self, load: Load, events: &mut TableEvents) {
        let must_pay_off = load == Load::Quiet && Instant::now() < self.next_costly_rewrite;
        let load = if must_pay_off { Load::Urgent } else { load };
        let is_due = |worker: &Self| worker.usage.is_due(load) && worker.reclaims.is_over();
        if !events.deleted && !events.closed && !is_due(self) {
            return;
        }
        events.deleted = false;
        self.db
            .space
            .compactions
            .update_events(|events| events.deleted = false);
        self.measure();
        // The last attempt may have lacked the space for entries that are deleted now. A close cannot wait.
        if events.closed || self.usage.live < self.live_at_attempt / 4 * 3 {
            self.reclaims = Backoff::default();
        }
        if is_due(self) {
            let (start, before) = (Instant::now(), self.usage);
            self.live_at_attempt = before.live;
            let rewritten = self
                .db
                .space
                .rewrite(&self.db.wal, &self.db.space.rewrite_of_logs(before.live));
            self.next_costly_rewrite = start + start.elapsed() * PAUSE_PER_REWRITE;
            let has_shrunk = self.db.families.table_stats().bytes < before.live + before.dead / 2;
            if has_shrunk {
                self.refills = Backoff::default();
            }
            self.reclaims.record(rewritten.map(|()| has_shrunk));
        }
    }

    fn measure(&mut self) {
        let (start, before) = (Instant::now(), self.db.families.table_stats());
        self.usage = Usage::default();
        if before.bytes >= DEAD_BYTES_MIN && !self.db.health.are_logs_suspended() {
            match Usage::measure(&self.db) {
                Ok(usage) => self.usage = usage,
                Err(e) => log::warn!("cannot measure the deleted entries: {e}"),
            }
        }
        let is_consistent = self.db.families.table_stats().version == before.version;
        if !is_consistent {
            self.usage = Usage::default();
        }
        if !is_consistent || before.is_flushing || self.db.health.are_logs_suspended() {
            self.db
                .space
                .compactions
                .update_events(|events| events.deleted = true);
        }
        self.last_measurement = (Instant::now(), start.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_store_leaves_a_sliding_log_to_rocksdb() {
        let (live, dead) = (30 << 20, 120 << 20);
        let loads = [Load::Quiet, Load::Urgent, Load::Busy];
        let due = |usage: Usage| loads.map(|load| usage.is_due(load));
        assert_eq!(due(Usage { live, dead }), [true, true, false]);
        assert_eq!(
            due(Usage {
                live,
                dead: 2 << 30
            }),
            [true; 3]
        );
        assert_eq!(
            due(Usage {
                live: 100 << 30,
                dead
            }),
            [false; 3]
        );
    }

    #[test]
    fn pauses_grow_until_an_attempt_has_an_effect() {
        let mut backoff = Backoff::default();
        for seconds in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600] {
            backoff.record(Ok(false));
            assert_eq!(backoff.last_failure.unwrap().1.as_secs(), seconds);
        }
        assert!(!backoff.is_over());
        backoff.record(Ok(true));
        assert!(backoff.is_over());
    }
}
