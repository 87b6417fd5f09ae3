//! The thread that poisons a store whose files have disappeared, and warns about slow writes.
//!
//! This needs its own thread, because the other background threads are optional, or can spend
//! minutes in one compaction.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::db::Db;
use crate::db::{CallTimer, SLOW_CALL};
use crate::error::Result;
use crate::thread::{join, spawn};

/// The time between two checks.
const INTERVAL: Duration = Duration::from_millis(500);

/// The shortest time between two warnings of one kind.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The duration from which a call is reported before it has ended.
const HANGING_CALL: Duration = Duration::from_secs(1);

/// Returns the text of a warning if there is a reason for it.
type Check = fn(&Db) -> Option<String>;

const CHECKS: [Check; 5] = [
    |db| hanging_call("sync", &db.wal().sync_timer),
    |db| hanging_call("write", &db.wal().write_timer),
    |db| slow_calls("syncs", &db.wal().sync_timer),
    |db| slow_calls("writes", &db.wal().write_timer),
    delayed_writes,
];

/// The handle of the watchdog thread. Dropping it ends the thread.
pub(crate) struct Watchdog {
    /// The thread ends when the sender is dropped.
    running: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Watchdog {
    pub(crate) fn start(db: Arc<Db>) -> Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let thread = spawn("raft-rocks-watch", move || watch(&db, &stopped))?;

        let running = Some((stop, thread));
        Ok(Watchdog { running })
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            join(thread);
        }
    }
}

/// Runs all checks at each [`INTERVAL`], until the sender of `stopped` is dropped or the files of
/// the store have disappeared.
fn watch(db: &Db, stopped: &mpsc::Receiver<()>) {
    let mut checks = CHECKS.map(|check| (check, RateLimit::default()));
    while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
        for (check, limit) in &mut checks {
            if let Some(warning) = limit.run(Instant::now(), || check(db)) {
                log::warn!("{}: {warning}", db.families().path().display());
            }
        }

        // `check_presence` poisons the store if its files are gone, so nothing is left to watch.
        if db.check_presence().is_err() {
            break;
        }
    }
}

/// Returns a warning if the running write or sync has taken [`HANGING_CALL`] or longer.
fn hanging_call(call: &str, timer: &CallTimer) -> Option<String> {
    let duration = timer.running_for();
    if duration < HANGING_CALL {
        return None;
    }

    Some(format!(
        "a {call} of the WAL has been running for {} ms; check the disk and its load",
        duration.as_millis()
    ))
}

/// Returns a warning if writes or syncs were slow since the last check, and resets their count.
fn slow_calls(calls: &str, timer: &CallTimer) -> Option<String> {
    let slow = timer.take_slow_calls();
    if slow.count == 0 {
        return None;
    }

    Some(format!(
        "{calls} of the WAL took up to {} ms, and {} of them at least {} ms; check the disk and \
         its load",
        slow.longest.as_millis(),
        slow.count,
        SLOW_CALL.as_millis()
    ))
}

/// Returns a warning if RocksDB throttles writes. It spreads the delay over many writes, so
/// [`slow_calls`] may not notice it.
fn delayed_writes(db: &Db) -> Option<String> {
    let bytes_per_second = db.families().delayed_write_rate()?;
    Some(format!(
        "RocksDB limits writes to {} KiB/s, because its compactions or flushes lag; write less, \
         or use a faster disk",
        bytes_per_second >> 10
    ))
}

/// Suspends a check for [`WARNING_INTERVAL`] after each of its warnings.
#[derive(Default)]
struct RateLimit {
    suspended_until: Option<Instant>,
}

impl RateLimit {
    /// Runs `check` unless it is suspended, and returns its warning.
    fn run(&mut self, now: Instant, check: impl FnOnce() -> Option<String>) -> Option<String> {
        if self.suspended_until.is_some_and(|end| now < end) {
            return None;
        }

        let warning = check()?;
        self.suspended_until = Some(now + WARNING_INTERVAL);
        Some(warning)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_problem_is_reported_at_once_and_then_each_minute() {
        let start = Instant::now();
        let mut limit = RateLimit::default();

        let warned = (0..150).filter(|&second| {
            let now = start + Duration::from_secs(second);
            limit
                .run(now, || (second >= 10).then(String::new))
                .is_some()
        });
        assert_eq!(Vec::from_iter(warned), [10, 70, 130]);
    }
}
