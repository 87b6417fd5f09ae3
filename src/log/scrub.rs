//! The thread that reads the store in the background, to find corruption while other nodes still
//! have the data.
//!
//! A *pass* is one round through the whole store. It reads all SST files, whose blocks RocksDB
//! checks, and then the log and the snapshot file of each open group, with the checks that a quick
//! open leaves out.
//!
//! A pass advances in *steps* of about [`STEP_BYTES`], with pauses that keep it at the configured
//! rate. An *urgent* pass leaves out these pauses. It begins on request, or when a read has found
//! corruption.
//!
//! A failed step is tried again. If it fails a second time, the pass reports the error in its
//! [`ScrubStatus`], and skips the rest of that group or column family. If it cannot tell which
//! family has failed, it skips all remaining SST files. Once corruption is confirmed, further
//! corrupt data is skipped without a second attempt.
//!
//! The thread saves its position at intervals, and when it ends because the store is closed or
//! poisoned.
//!
//! Invariants:
//! 1. Corruption is confirmed only by a second read, from the disk instead of the page cache,
//!    because faulty memory may have caused the first failure.
//! 2. When any read of the store finds corruption, an urgent pass confirms or clears it.
//! 3. The position survives a restart, so that a node that restarts often still reads all its data.
//! 4. A pass leaves newly appended data to the next pass, so it ends even if the appends are faster
//!    than its reads.
//! 5. A pass evicts each file from the caches before it reads the file.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message;

use crate::config::ScrubPolicy;
use crate::db::Db;
use crate::db::ScrubPosition;
use crate::error::{Error, Result};
use crate::files::page_cache::forget_cached_pages;
use crate::format::keys;
use crate::log::raft_log::RaftLog;
use crate::log::raft_log::corruption::LogCheck;
use crate::log::recovery;
use crate::thread::{join, spawn};

/// The name of the file in the snapshot directory that stores the position of the pass.
const POSITION_FILE: &str = "scrub-position";

/// The bytes to read between two pauses.
const STEP_BYTES: u64 = 256 << 10;

/// The minimum bytes charged for a group, so that many empty groups do not keep the thread busy.
const GROUP_BYTES_MIN: u64 = 4 << 10;

/// How often the position is saved during a pass.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// How long a resumed pass waits for the application to open the group at the saved position.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// The wait before the retry of a read that has failed without proving corruption.
const FAILURE_BACKOFF: Duration = Duration::from_secs(60);

/// How often the thread looks for corruption that other reads have found.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The least time between two log messages about routine passes, because a small store finishes one
/// pass after another.
const REPORT_INTERVAL: Duration = Duration::from_secs(600);

/// The results of the background scrub since the open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScrubStatus {
    /// The number of passes that have reached the end of the store.
    pub passes: u64,
    /// The description of corruption that a second read from the disk has confirmed, while any
    /// corruption lasts.
    pub corruption: Option<String>,
    /// The description of a read that has failed twice without proving corruption, as one of a bad
    /// sector does. The scrub leaves out the rest of that group, or of the SST files. It lasts
    /// until a pass has no such failure.
    pub failure: Option<String>,
}

impl ScrubStatus {
    /// Describes the worst result, for the log message at the end of a pass.
    fn summary(&self) -> &'static str {
        if self.corruption.is_some() {
            "the store has corruption"
        } else if self.failure.is_some() {
            "some data could not be read"
        } else {
            "no corruption found"
        }
    }
}

/// Returns the log of the first open group whose id is at least the argument.
pub(crate) type NextLog = Box<dyn Fn(u64) -> Option<Arc<RaftLog>> + Send>;

enum ScrubCommand {
    /// Starts an urgent pass from the beginning of the store.
    Start,
    Stop,
}

/// The handle of the scrub thread. Dropping it ends the thread.
pub(crate) struct Scrubber {
    commands: Sender<ScrubCommand>,
    status: Arc<Mutex<ScrubStatus>>,
    thread: Option<JoinHandle<()>>,
}

impl Scrubber {
    /// Starts the thread, or returns `None` under [`ScrubPolicy::Off`].
    pub(crate) fn start(
        db: Arc<Db>,
        snapshots: &Path,
        next_log: NextLog,
        policy: ScrubPolicy,
    ) -> Result<Option<Self>> {
        let usual_pause = match policy {
            ScrubPolicy::Off => return Ok(None),
            // Only an urgent pass interrupts this pause.
            ScrubPolicy::OnDemand => Duration::MAX,
            ScrubPolicy::Continuous { bytes_per_second } => pause_for_rate(bytes_per_second),
        };

        let worker = ScrubWorker::new(db, snapshots, next_log, usual_pause);
        let status = Arc::clone(&worker.status);

        let (commands, receiver) = mpsc::channel();
        let thread = Some(spawn("raft-rocks-scrub", move || worker.run(&receiver))?);
        Ok(Some(Scrubber {
            commands,
            status,
            thread,
        }))
    }

    /// Asks the thread to abandon its current pass, and to begin an urgent pass.
    pub(crate) fn request(&self) {
        // A failed send is ignored: the thread has ended because the store is poisoned.
        let _ = self.commands.send(ScrubCommand::Start);
    }

    pub(crate) fn status(&self) -> ScrubStatus {
        self.status.lock().clone()
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        let _ = self.commands.send(ScrubCommand::Stop);
        if let Some(thread) = self.thread.take() {
            join(thread);
        }
    }
}

/// Returns the pause after each step that results in this rate, which must be above 0.
fn pause_for_rate(bytes_per_second: u64) -> Duration {
    Duration::from_secs_f64(STEP_BYTES as f64 / bytes_per_second as f64)
}

/// The place where a pass continues; the default is its start.
#[derive(Clone, PartialEq, Message)]
struct PassPosition {
    /// The column family whose SST files are being read.
    #[prost(string, tag = "1")]
    family: String,
    /// The next key in that family.
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
    /// The group to check next, or `None` while the pass is still reading the SST files.
    #[prost(uint64, optional, tag = "3")]
    group: Option<u64>,
    /// The index of the next entry to check in that group.
    #[prost(uint64, tag = "4")]
    index: u64,
}

impl PassPosition {
    /// Returns the given position in the SST files, or the first group if no SST file is left.
    fn in_ssts(sst_position: Option<ScrubPosition>) -> PassPosition {
        let Some(ScrubPosition { family, key }) = sst_position else {
            return PassPosition::at_group(0);
        };
        PassPosition {
            family,
            key,
            ..PassPosition::default()
        }
    }

    fn at_group(group: u64) -> PassPosition {
        PassPosition {
            group: Some(group),
            ..PassPosition::default()
        }
    }
}

/// The point at which a pass stops reading a log or a column family: the end that it had when the
/// pass reached it. Later appends are left to the next pass (invariant 4).
struct Horizon {
    family: String,
    /// The group whose log is meant, or `None` for the whole family.
    group: Option<u64>,
    /// The last key that the pass has to read, or `None` if the end is unknown.
    last_key: Option<Vec<u8>>,
}

/// Returns the position after all keys of `family`. Families are read in the order of their names,
/// and the name with an appended zero byte is the next possible one.
fn after_family(family: String) -> ScrubPosition {
    ScrubPosition {
        family: family + "\0",
        key: Vec::new(),
    }
}

/// Returns the bytes that this thread has read from files, or 0 if the system does not count them
/// (`proc_pid_io(5)`).
fn bytes_read() -> u64 {
    let counts = fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
    counts
        .lines()
        .find_map(|line| line.strip_prefix("rchar: ")?.parse().ok())
        .unwrap_or(0)
}

/// Whether a pass has more to read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Continues,
    Ended,
}

/// The state of the scrub thread.
struct ScrubWorker {
    db: Arc<Db>,
    snapshots: PathBuf,
    next_log: NextLog,
    status: Arc<Mutex<ScrubStatus>>,
    position: PassPosition,
    /// The check of the group at the position, once it has begun.
    check: Option<LogCheck>,
    /// The position of this pass's last failed read, which shows whether a failure is the second
    /// one there. A successful step does not reset it, because the second read of a snapshot file
    /// takes many steps to reach the same place.
    last_failure_at: Option<PassPosition>,
    /// Whether data was skipped since the end of the last pass, because a read failed twice without
    /// proving corruption.
    has_skipped_unreadable_data: bool,
    /// The point at which this pass stops reading the current log or column family.
    horizon: Option<Horizon>,
    /// After a restart, the pass waits until this time for the application to open the group at its
    /// saved position.
    awaits_group_until: Option<Instant>,
    /// The pause after a step of [`STEP_BYTES`] that results in the configured rate.
    usual_pause: Duration,
    /// Whether this pass makes no pauses.
    is_urgent: bool,
    /// The store's count of reads that failed for corruption, as of the start of the last urgent
    /// pass. A higher count means that a read has found corruption since.
    seen_findings: u64,
    /// The time at which the end of a pass was last logged.
    pass_logged_at: Option<Instant>,
}

impl ScrubWorker {
    /// Creates a worker that resumes at the position that is saved in the directory `snapshots`.
    fn new(db: Arc<Db>, snapshots: &Path, next_log: NextLog, usual_pause: Duration) -> Self {
        // Without a valid file, the pass begins at the start.
        let saved_position = fs::read(snapshots.join(POSITION_FILE)).unwrap_or_default();
        let position = PassPosition::decode(&*saved_position).unwrap_or_default();

        // Corruption that the store knows at its open counts as confirmed. The status describes
        // only one of the corrupt families.
        let known_corruption = db.health().corruption().pop();
        let status = Arc::new(Mutex::new(ScrubStatus {
            passes: 0,
            failure: None,
            corruption: known_corruption.map(|corruption| corruption.cause),
        }));

        ScrubWorker {
            seen_findings: db.health().findings(),
            db,
            snapshots: snapshots.to_owned(),
            next_log,
            status,
            position,
            check: None,
            last_failure_at: None,
            has_skipped_unreadable_data: false,
            horizon: None,
            awaits_group_until: Some(Instant::now() + OPEN_TIMEOUT),
            usual_pause,
            is_urgent: false,
            pass_logged_at: None,
        }
    }

    /// Alternates between pauses and steps until the store is closed or poisoned.
    fn run(mut self, commands: &Receiver<ScrubCommand>) {
        let mut pause = self.usual_pause;
        let mut saved_at = Instant::now();

        loop {
            // Spend a long pause in short waits, to notice corruption that other reads find.
            let is_requested = match commands.recv_timeout(pause.min(POLL_INTERVAL)) {
                Ok(ScrubCommand::Start) => true,
                Err(RecvTimeoutError::Timeout) => false,
                Ok(ScrubCommand::Stop) | Err(RecvTimeoutError::Disconnected) => break,
            };
            pause = pause.saturating_sub(POLL_INTERVAL);

            // A request always begins a new urgent pass. Corruption that a read has found begins
            // one only if none is running, and no corruption is confirmed yet (invariant 2).
            let has_unconfirmed_finding = !self.has_confirmed_corruption()
                && self.db.health().findings() != self.seen_findings;
            if is_requested || (has_unconfirmed_finding && !self.is_urgent) {
                self.begin_urgent_pass();
            } else if !pause.is_zero() {
                continue;
            }

            if self.db.wal().check_poison().is_err() {
                // After a failed write, the records may differ from the state in memory, which a
                // check would mistake for corruption.
                break;
            }
            pause = self.step();

            if saved_at.elapsed() >= SAVE_INTERVAL {
                saved_at = Instant::now();
                self.save_position();
            }
        }

        self.save_position();
    }

    /// Abandons the current pass, and begins one without pauses at the start of the store.
    fn begin_urgent_pass(&mut self) {
        self.position = PassPosition::default();
        self.check = None;
        self.is_urgent = true;
        self.seen_findings = self.db.health().findings();
    }

    /// Reads one step, and returns the pause after it.
    fn step(&mut self) -> Duration {
        let bytes_before = bytes_read();
        match self.advance() {
            Ok(()) if self.is_urgent => Duration::ZERO,
            Ok(()) => {
                // Seeks, readahead and large entries can make a step read more than `STEP_BYTES`
                // from the disk. Lengthen the pause in proportion, to keep the configured rate.
                let bytes = bytes_read().saturating_sub(bytes_before).max(STEP_BYTES);
                let steps = bytes as f64 / STEP_BYTES as f64;
                Duration::try_from_secs_f64(self.usual_pause.as_secs_f64() * steps)
                    .unwrap_or(Duration::MAX)
            }
            Err(e) => {
                log::warn!("cannot check the store for corruption: {e}");
                FAILURE_BACKOFF
            }
        }
    }

    fn has_confirmed_corruption(&self) -> bool {
        self.status.lock().corruption.is_some()
    }

    /// Reads the next step, and ends the pass after the last one. A step that fails for the first
    /// time is retried by the next call. After a second failure, it is reported and skipped.
    ///
    /// # Errors
    /// The first failure of a read that proves no corruption. The caller waits before the retry.
    fn advance(&mut self) -> Result<()> {
        let pass = match self.read() {
            Ok(pass) => pass,
            Err(e) if e.is_corruption() => {
                let is_second_failure = self.record_failure();
                if !self.has_confirmed_corruption() && !is_second_failure {
                    // Make the second read come from the disk (invariant 1).
                    forget_cached_pages(self.db.families().path());
                    forget_cached_pages(&self.snapshots);
                    return Ok(());
                }

                self.status.lock().corruption.get_or_insert(e.evidence());
                self.move_to_next_part()
            }
            Err(e) => {
                let is_second_failure = self.record_failure();
                if !is_second_failure {
                    return Err(e);
                }

                self.has_skipped_unreadable_data = true;
                self.status.lock().failure = Some(e.to_string());
                self.move_to_next_part()
            }
        };

        if pass == Pass::Ended {
            self.end_pass();
        }
        Ok(())
    }

    /// Records a failed read at the current position. Returns whether the previous failure was at
    /// the same position.
    fn record_failure(&mut self) -> bool {
        let previous = self.last_failure_at.replace(self.position.clone());
        previous.as_ref() == Some(&self.position)
    }

    /// Reads about [`STEP_BYTES`], and returns whether the pass continues. After an error, the
    /// position is that of the failed read.
    fn read(&mut self) -> Result<Pass> {
        if self.position.group.is_some() {
            return self.read_groups();
        }

        self.read_ssts()?;
        Ok(Pass::Continues)
    }

    /// Verifies about `STEP_BYTES` of the logs and snapshots of the open groups, in the order of
    /// their ids. Returns `Pass::Ended` after the last group.
    fn read_groups(&mut self) -> Result<Pass> {
        let mut bytes = 0;
        while let Some(group) = self.position.group
            && bytes < STEP_BYTES
        {
            let check = match &mut self.check {
                Some(check) => check,
                None => {
                    // Begin the check of the next open group. After a restart, first give the
                    // application time to open the group at the saved position.
                    let log = (self.next_log)(group);
                    let is_open = log.as_ref().is_some_and(|log| log.group() == group);
                    if !is_open && self.is_awaiting_group() {
                        return Ok(Pass::Continues);
                    }
                    self.awaits_group_until = None;

                    let Some(log) = log else {
                        return Ok(Pass::Ended);
                    };
                    if log.group() != group {
                        self.position = PassPosition::at_group(log.group());
                    }
                    self.check.insert(LogCheck::new(log, self.position.index))
                }
            };

            let checked_bytes = check.advance(STEP_BYTES)?;
            self.position.index = check.next_index();

            // `None` means that the group is finished. Charge some bytes for that too, so that many
            // empty groups do not keep the thread busy.
            bytes += checked_bytes.unwrap_or(GROUP_BYTES_MIN);

            let is_group_finished = checked_bytes.is_none();
            if is_group_finished && self.move_to_next_part() == Pass::Ended {
                return Ok(Pass::Ended);
            }
        }
        Ok(Pass::Continues)
    }

    /// Returns whether the application still has time to open the group at the saved position.
    fn is_awaiting_group(&self) -> bool {
        self.awaits_group_until
            .is_some_and(|deadline| Instant::now() < deadline)
    }

    /// Reads one step of the SST files. After the last file, the position is the first group.
    fn read_ssts(&mut self) -> Result<()> {
        let PassPosition { family, key, .. } = self.position.clone();
        let mut next = self
            .db
            .health()
            .scrub(&ScrubPosition { family, key }, STEP_BYTES)?;

        // Only a pass that was resumed among the groups waits for a group to be opened.
        self.awaits_group_until = None;

        // An urgent pass skips no new keys. It is fast enough to overtake the writes, and it can
        // clear known corruption only if it has read everything.
        if !self.is_urgent {
            next = next.map(|position| self.skip_new_keys(position));
        }
        self.position = PassPosition::in_ssts(next);
        Ok(())
    }

    /// Skips the keys that were appended after the pass entered the current log or column family
    /// (invariant 4). On entering one, records its end as the [`Horizon`].
    ///
    /// Returns `next` if it lies within the horizon, and otherwise the position after that log or
    /// family.
    fn skip_new_keys(&mut self, mut next: ScrubPosition) -> ScrubPosition {
        let group = self.db.layout().log_growing_at(&next.family, &next.key);

        // Keep the horizon until the pass enters another log or family.
        let horizon = match self.horizon.take() {
            Some(horizon) if horizon.family == next.family && horizon.group == group => horizon,
            _ => self.current_horizon(&next.family, group),
        };

        if let Some(last_key) = &horizon.last_key
            && next.key > *last_key
        {
            match group {
                Some(group) => next.key = keys::entries_end(group),
                None => next = after_family(next.family),
            }
        }

        self.horizon = Some(horizon);
        next
    }

    /// Returns the current end of the log of `group`. Without a group, returns the end of the SST
    /// files of `family`.
    fn current_horizon(&self, family: &str, group: Option<u64>) -> Horizon {
        let last_key = match group {
            Some(group) => recovery::stored_range(&self.db, group)
                .map(|indexes| keys::entry(group, indexes.end)),
            None => self.db.families().last_sst_key(family),
        };
        Horizon {
            family: family.to_owned(),
            group,
            last_key,
        }
    }

    /// Moves the position past the current group, or past the column family whose read has failed.
    /// Returns whether the pass continues.
    ///
    /// The later families are still read, so that the scrub finds their corruption before a
    /// compaction does.
    fn move_to_next_part(&mut self) -> Pass {
        self.check = None;
        if let Some(group) = self.position.group {
            self.position = PassPosition::at_group(group.saturating_add(1));
            return if group < u64::MAX {
                Pass::Continues
            } else {
                Pass::Ended
            };
        }

        // A step can span several families, so the one that failed is the first corrupt family from
        // the position on. If there is none, skip all remaining SST files.
        let corrupt_families = self
            .db
            .health()
            .corruption()
            .into_iter()
            .map(|corruption| corruption.family);
        let failed_family = corrupt_families
            .filter(|family| *family >= self.position.family)
            .min();
        self.position = PassPosition::in_ssts(failed_family.map(after_family));
        Pass::Continues
    }

    /// Resets the worker for the next pass, and publishes the results of this pass in the status.
    ///
    /// The status loses its corruption if no column family or open group is known to be corrupt any
    /// more, and its failure if no unreadable data was skipped. The end of an urgent pass is always
    /// logged, and the end of a routine pass at most once per `REPORT_INTERVAL`.
    fn end_pass(&mut self) {
        let should_log = self.is_urgent
            || self
                .pass_logged_at
                .is_none_or(|time| time.elapsed() >= REPORT_INTERVAL);

        self.position = PassPosition::default();
        self.check = None;
        self.is_urgent = false;
        self.last_failure_at = None;

        // The next pass must also read the keys that were appended during this pass.
        self.horizon = None;

        let is_repaired = self.has_confirmed_corruption() && self.has_no_known_corruption();
        if is_repaired {
            log::warn!(
                "the store is intact on the disk; unless the corrupt data was deleted or \
                 replaced, check the memory of this machine"
            );
        }

        let mut status = self.status.lock();
        status.passes += 1;
        if !std::mem::take(&mut self.has_skipped_unreadable_data) {
            status.failure = None;
        }
        if is_repaired {
            status.corruption = None;
        }

        if should_log {
            let pass = status.passes;
            let outcome = status.summary();
            drop(status);

            log::debug!("finished scrub pass {pass}: {outcome}");
            self.pass_logged_at = Some(Instant::now());
        }
    }

    /// Returns whether no column family and no open group is known to be corrupt.
    fn has_no_known_corruption(&self) -> bool {
        let first_log = (self.next_log)(0);
        let log_after = |log: &Arc<RaftLog>| (self.next_log)(log.group().checked_add(1)?);
        let mut logs = std::iter::successors(first_log, log_after);

        self.db.health().corruption().is_empty() && logs.all(|log| log.corruption().is_none())
    }

    /// Tries to save the position. A failure is only logged: at worst, a restart repeats reads.
    fn save_position(&self) {
        let path = self.snapshots.join(POSITION_FILE);
        if let Err(e) = fs::write(&path, self.position.encode_to_vec()) {
            log::warn!("{}", Error::io("write", &path, e));
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::config::StoreOptions;
    use crate::db::open::apply::open_or_create;
    use crate::format::write_batch::BatchEncoder;

    /// The pauses must keep the scrub at its rate, also if steps read far more than `STEP_BYTES`.
    #[test]
    fn pauses_cover_all_bytes_that_a_pass_reads() {
        const RATE: u64 = 1 << 20;
        let dir = raft_rocks_testkit::scratch().unwrap();
        let db =
            open_or_create(dir.path(), &StoreOptions::default().with_reserve_bytes(0)).unwrap();

        // Fill 40 segments, each with one entry for each of two groups. The size of the entries
        // doubles from 1 KiB to 1 MiB, and then begins again.
        for sst in 0..40 {
            let mut changes = BatchEncoder::default();
            let mut record = vec![0; 1 << (10 + sst % 11)];
            fastrand::Rng::with_seed(sst).fill(&mut record);
            for group in 0..2 {
                db.records()
                    .put_entries(&mut changes, group, sst + 1, std::iter::once(&*record))
                    .unwrap();
            }
            db.write(&[changes.finish()]).unwrap();
            db.seal().unwrap();
        }

        // Scrub the SST files, and add up the pauses instead of making them.
        let mut worker = ScrubWorker::new(
            Arc::new(db),
            dir.path(),
            Box::new(|_| None),
            pause_for_rate(RATE),
        );
        let bytes_before = bytes_read();
        let mut pauses = Duration::ZERO;
        while worker.position.group.is_none() {
            pauses += worker.step();
        }
        let total_bytes = bytes_read() - bytes_before;
        let allowed_bytes = (pauses.as_secs_f64() * RATE as f64) as u64;

        // The entries have a little more than 12 MiB in total, and the pass must have read them.
        // The margin of 64 KiB is for the calls of `bytes_read`, which itself reads a file.
        assert!(
            (12 << 20..allowed_bytes + (64 << 10)).contains(&total_bytes),
            "{total_bytes} bytes in {pauses:?}"
        );
    }
}
