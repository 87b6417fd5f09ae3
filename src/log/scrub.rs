//! The thread that reads the store in the background, to find corruption while other nodes still
//! have the data.
//!
//! A pass reads all SST files, whose blocks RocksDB checks, and then the log and the snapshot file
//! of each open group, with the checks that a quick open leaves out.
//!
//! Invariants:
//! 1. Corruption is confirmed only by a second read, from the disk instead of the page cache: the
//!    first may have met a fault of the memory.
//! 2. Corruption that any read has found starts a pass without pauses, which confirms it or clears
//!    it.
//! 3. The position survives a restart, so that a node that restarts often still reads all its data.
//! 4. A pass leaves later appends to the next one, so it ends even if they are faster than its
//!    reads.
//! 5. A pass evicts each file from the caches before it reads the file.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message;

use crate::error::{Error, Result};
use crate::files::fs::forget_cached_pages;
use crate::format::keys::{self, Key};
use crate::log::raft_log::RaftLog;
use crate::log::raft_log::corruption::LogCheck;
use crate::log::recovery;
use crate::rocks::db::Db;
use crate::rocks::health::scrub::ScrubPosition;
use crate::thread::{join, spawn};

/// The file with the position, next to the snapshot files.
const POSITION_FILE: &str = "scrub-position";

/// The bytes to read between two pauses.
const STEP_BYTES: u64 = 256 << 10;

/// The minimum bytes charged for a group, so that many empty groups do not keep the thread busy.
const GROUP_BYTES_MIN: u64 = 4 << 10;

const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The time that an application may take to open its groups.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause after a read has failed without corruption.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);

/// How often the thread looks for corruption that other reads have found.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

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

/// Returns the open group with the lowest id from this one on.
pub(crate) type NextLog = Box<dyn Fn(u64) -> Option<Arc<RaftLog>> + Send>;

enum Command {
    Start,
    Stop,
}

/// The handle of the thread, which the drop ends.
pub(crate) struct Scrubber {
    commands: Sender<Command>,
    status: Arc<Mutex<ScrubStatus>>,
    thread: Option<JoinHandle<()>>,
}

impl Scrubber {
    /// Reads `rate` bytes per second; 0: only on request, or after a read has found corruption.
    pub(crate) fn start(
        db: Arc<Db>,
        snapshots: &Path,
        next_log: NextLog,
        rate: u64,
    ) -> Result<Self> {
        let worker = Worker::new(db, snapshots, next_log, rate);
        let status = Arc::clone(&worker.status);
        let (commands, received) = mpsc::channel();
        let thread = Some(spawn("raft-rocks-scrub", move || worker.run(&received))?);
        Ok(Scrubber {
            commands,
            status,
            thread,
        })
    }

    /// Starts a pass without pauses.
    pub(crate) fn request(&self) {
        // The thread has ended if the store is poisoned.
        let _ = self.commands.send(Command::Start);
    }

    pub(crate) fn status(&self) -> ScrubStatus {
        self.status.lock().clone()
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        let _ = self.commands.send(Command::Stop);
        self.thread.take().into_iter().for_each(join);
    }
}

/// The place where a pass continues; the default is its start.
#[derive(Clone, PartialEq, Message)]
struct Position {
    #[prost(string, tag = "1")]
    family: String,
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
    /// The next group, once the SST files are read.
    #[prost(uint64, optional, tag = "3")]
    group: Option<u64>,
    /// Its next entry.
    #[prost(uint64, tag = "4")]
    index: u64,
}

impl Position {
    fn in_ssts(tables: Option<ScrubPosition>) -> Position {
        let Some(ScrubPosition { family, key }) = tables else {
            return Position::at_group(0);
        };
        Position {
            family,
            key,
            ..Position::default()
        }
    }

    fn at_group(group: u64) -> Position {
        Position {
            group: Some(group),
            ..Position::default()
        }
    }
}

/// The end of a log or of a column family when the pass reached it (invariant 4).
struct Horizon {
    family: String,
    group: Option<u64>,
    last_key: Option<Vec<u8>>,
}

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

struct Worker {
    db: Arc<Db>,
    snapshots: PathBuf,
    next_log: NextLog,
    status: Arc<Mutex<ScrubStatus>>,
    position: Position,
    /// The check of the group at the position, once it has begun.
    check: Option<LogCheck>,
    /// The position of this pass's last failed read. The second read of a snapshot file takes many
    /// steps.
    suspect: Option<Position>,
    /// Whether this pass has left out a part after a failure.
    has_failed: bool,
    horizon: Option<Horizon>,
    /// After a restart, the pass waits until this time for the application to open the group at its
    /// saved position.
    awaits_group_until: Option<Instant>,
    usual_pause: Duration,
    /// Whether this pass makes no pauses.
    is_urgent: bool,
    /// [`Health::findings`] at the start of the last such pass.
    findings: u64,
}

impl Worker {
    fn new(db: Arc<Db>, snapshots: &Path, next_log: NextLog, rate: u64) -> Self {
        // Without a valid file, the pass begins at the start.
        let saved = fs::read(snapshots.join(POSITION_FILE)).unwrap_or_default();
        let status = Arc::new(Mutex::new(ScrubStatus {
            passes: 0,
            failure: None,
            corruption: db
                .health
                .corruption()
                .pop()
                .map(|corruption| corruption.cause),
        }));
        Worker {
            findings: db.health.findings(),
            db,
            snapshots: snapshots.to_owned(),
            next_log,
            status,
            position: Position::decode(&*saved).unwrap_or_default(),
            check: None,
            suspect: None,
            has_failed: false,
            horizon: None,
            awaits_group_until: Some(Instant::now() + OPEN_TIMEOUT),
            usual_pause: match rate {
                0 => Duration::MAX,
                _ => Duration::from_secs_f64(STEP_BYTES as f64 / rate as f64),
            },
            is_urgent: false,
        }
    }

    fn run(mut self, commands: &Receiver<Command>) {
        let (mut pause, mut saved_at) = (self.usual_pause, Instant::now());
        loop {
            let is_requested = match commands.recv_timeout(pause.min(POLL_INTERVAL)) {
                Ok(Command::Start) => true,
                Err(RecvTimeoutError::Timeout) => false,
                Ok(Command::Stop) | Err(RecvTimeoutError::Disconnected) => break,
            };
            pause = pause.saturating_sub(POLL_INTERVAL);
            let is_unconfirmed = !self.is_confirmed() && self.db.health.findings() != self.findings;
            if is_requested || (is_unconfirmed && !self.is_urgent) {
                (self.position, self.check) = (Position::default(), None);
                (self.is_urgent, self.findings) = (true, self.db.health.findings());
            } else if !pause.is_zero() {
                continue;
            }
            if self.db.wal.check_poison().is_err() {
                // The records may differ from the state in memory now.
                break;
            }
            pause = self.step();
            if saved_at.elapsed() >= SAVE_INTERVAL {
                saved_at = Instant::now();
                self.save();
            }
        }
        self.save();
    }

    /// Reads one step, and returns the pause after it.
    fn step(&mut self) -> Duration {
        let before = bytes_read();
        match self.advance() {
            Ok(()) if self.is_urgent => Duration::ZERO,
            Ok(()) => {
                // Seeks, readahead and large entries make a step read more than its records.
                let steps =
                    bytes_read().saturating_sub(before).max(STEP_BYTES) as f64 / STEP_BYTES as f64;
                Duration::try_from_secs_f64(self.usual_pause.as_secs_f64() * steps)
                    .unwrap_or(Duration::MAX)
            }
            Err(e) => {
                log::warn!("cannot check the store for corruption: {e}");
                FAILURE_PAUSE
            }
        }
    }

    fn is_confirmed(&self) -> bool {
        self.status.lock().corruption.is_some()
    }

    /// Reads the next step, and confirms or skips its corruption.
    fn advance(&mut self) -> Result<()> {
        let has_more = match self.read() {
            Err(e) if e.is_corruption() => {
                let suspect = self.suspect.replace(self.position.clone());
                if !self.is_confirmed() && suspect != self.suspect {
                    forget_cached_pages(self.db.families.path());
                    forget_cached_pages(&self.snapshots);
                    return Ok(());
                }
                self.status.lock().corruption.get_or_insert(e.evidence());
                self.skip()
            }
            Err(e) if self.suspect.replace(self.position.clone()) == self.suspect => {
                self.has_failed = true;
                self.status.lock().failure = Some(e.to_string());
                self.skip()
            }
            read => read?,
        };
        if !has_more {
            self.end_pass();
        }
        Ok(())
    }

    /// Reads about [`STEP_BYTES`], and returns whether the pass goes on. After an error, the
    /// position is that of the failed read.
    fn read(&mut self) -> Result<bool> {
        let mut bytes = 0;
        while let Some(group) = self.position.group {
            if bytes >= STEP_BYTES {
                return Ok(true);
            }
            let check = match &mut self.check {
                Some(check) => check,
                None => {
                    let log = (self.next_log)(group);
                    let is_open = log.as_ref().is_some_and(|log| log.group() == group);
                    let is_awaited = |until: &Instant| !is_open && Instant::now() < *until;
                    self.awaits_group_until = self.awaits_group_until.filter(is_awaited);
                    let (Some(log), None) = (log, self.awaits_group_until) else {
                        return Ok(self.awaits_group_until.is_some());
                    };
                    if log.group() != group {
                        self.position = Position::at_group(log.group());
                    }
                    self.check.insert(LogCheck::new(log, self.position.index))
                }
            };
            let read = check.advance(STEP_BYTES)?;
            self.position.index = check.next_index();
            bytes += read.unwrap_or(GROUP_BYTES_MIN);
            if read.is_none() && !self.skip() {
                return Ok(false);
            }
        }
        let Position { family, key, .. } = self.position.clone();
        let next = self
            .db
            .health
            .scrub(&ScrubPosition { family, key }, STEP_BYTES)?;
        self.awaits_group_until = None;
        // A pass without pauses overtakes the writes, and clears corruption only if it leaves out
        // nothing.
        self.position = Position::in_ssts(match next {
            Some(next) if !self.is_urgent => Some(self.skip_new_keys(next)),
            next => next,
        });
        Ok(true)
    }

    /// Moves a position past the keys that were appended since the pass has reached their log or
    /// family.
    fn skip_new_keys(&mut self, mut next: ScrubPosition) -> ScrubPosition {
        let group = match keys::parse(&next.key) {
            Some(Key::Entry(group, _)) if next.family == self.db.families.raft_family() => {
                Some(group)
            }
            _ => None,
        };
        let known = self.horizon.take();
        let known = known.filter(|of| (&of.family, of.group) == (&next.family, group));
        let horizon = known.unwrap_or_else(|| {
            let end = |group| {
                recovery::stored_range(&self.db, group).map(|log| keys::entry(group, log.end))
            };
            Horizon {
                family: next.family.clone(),
                group,
                last_key: group.map_or_else(|| self.db.families.last_sst_key(&next.family), end),
            }
        });
        if horizon
            .last_key
            .as_ref()
            .is_some_and(|last| next.key > *last)
        {
            match group {
                Some(group) => next.key = keys::entries_end(group),
                None => next = after_family(next.family),
            }
        }
        self.horizon = Some(horizon);
        next
    }

    /// Skips to the next group or column family, and returns whether the pass continues. The
    /// remaining families are still read, so that the scrub finds their corruption before a
    /// compaction does.
    fn skip(&mut self) -> bool {
        self.check = None;
        if let Some(group) = self.position.group {
            self.position = Position::at_group(group.saturating_add(1));
            return group < u64::MAX;
        }
        let corrupt = self
            .db
            .health
            .corruption()
            .into_iter()
            .map(|corruption| corruption.family);
        let family = corrupt.filter(|of| *of >= self.position.family).min();
        self.position = Position::in_ssts(family.map(after_family));
        true
    }

    fn end_pass(&mut self) {
        (self.position, self.check, self.is_urgent) = (Position::default(), None, false);
        (self.suspect, self.horizon) = (None, None);
        let after = |log: &Arc<RaftLog>| (self.next_log)(log.group().checked_add(1)?);
        let mut logs = std::iter::successors((self.next_log)(0), after);
        let is_repaired = self.is_confirmed()
            && self.db.health.corruption().is_empty()
            && logs.all(|log| log.corruption().is_none());
        if is_repaired {
            log::warn!(
                "the store is intact on the disk; unless the corrupt data was deleted or replaced, check the memory of this machine"
            );
        }
        let mut status = self.status.lock();
        status.passes += 1;
        if !std::mem::take(&mut self.has_failed) {
            status.failure = None;
        }
        status.corruption.take_if(|_| is_repaired);
    }

    fn save(&self) {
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
    use crate::format::write_batch::BatchEncoder;

    #[test]
    fn pauses_cover_all_bytes_that_a_pass_reads() {
        const RATE: u64 = 1 << 20;
        let dir = raft_rocks_testkit::scratch().unwrap();
        let db = Db::open(dir.path(), &StoreOptions::default().with_reserve_bytes(0)).unwrap();
        for table in 0..40 {
            let (mut changes, record) = (BatchEncoder::default(), vec![7; 1 << (10 + table % 11)]);
            for group in 0..2 {
                db.records
                    .put_entries(&mut changes, group, table + 1, std::iter::once(&*record))
                    .unwrap();
            }
            db.write(&[changes.finish()]).unwrap();
            db.wal.seal().unwrap();
        }
        let mut worker = Worker::new(Arc::new(db), dir.path(), Box::new(|_| None), RATE);
        let (before, mut pauses) = (bytes_read(), Duration::ZERO);
        while worker.position.group.is_none() {
            pauses += worker.step();
        }
        let (read, allowed) = (
            bytes_read() - before,
            (pauses.as_secs_f64() * RATE as f64) as u64,
        );
        // The reads of the counter itself are counted too.
        assert!(
            (12 << 20..allowed + (64 << 10)).contains(&read),
            "{read} bytes in {pauses:?}"
        );
    }
}
