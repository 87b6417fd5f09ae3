//! The process under the shim. It writes to a few groups or opens the store, and reports the
//! results to a file that the shim ignores.
//!
//! The report has one line per event. Flags are 0 or 1, and each group numbers its writes from 1.
//!
//! - `ack <group> <write> <before> <after>`: a write has succeeded. The flags tell whether the
//!   fault had happened before its start, and by its return. Rounds of submitted writes set only
//!   the first.
//! - `err <group> <write> <poisoned> <variant> <message>`: a write has failed.
//! - `refused <group> <write>`: a snapshot file has failed, and the write is repeated.
//! - `churn-step`: a call of [`churn::step`] has succeeded.
//! - `open-failed <variant> <message>`: the store did not open.
//! - `read-failed <variant> <message>`: the task could not open or initialize a group.
//! - `voted <grants>` and `vote-failed <poisoned> <message>`: the result of a request for a vote.
//! - `wrong <description>`: the process itself has seen a violation.
//! - `ended`: the process has reached its end.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use raft_rocks::internal::Reason;
use raft_rocks::{Error, RaftMachineStorage, RaftStore, Result, StoreOptions, SyncMarkerPolicy};
use raft_rocks_testkit::until_blocking;

use super::vote::vote;
use crate::common::groups::Group;
use crate::common::workload::{Op, Workload};
use crate::common::{churn, hard_state};
use crate::io_shim::Thread;

/// The name of the directory of the WALs, if they are not in the store.
const WAL_DIR: &str = "logs";
pub const GROUPS: u64 = 3;
/// The most writes per group that are submitted but not yet acknowledged.
pub const UNDER_WAY_MAX: u64 = 2;
const ROUNDS: u64 = 27;
/// Every third round submits its writes; the others block.
const SUBMITTED_EVERY: u64 = 3;
/// A term after all others, for writes that must fail.
const FAR_TERM: u64 = 1 << 40;

/// The work of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    /// Random writes to all groups.
    Write,
    /// An open of the store and its groups, which creates or recovers the store.
    Open,
    /// A blocking vote.
    Vote,
    /// A submitted vote.
    SubmitVote,
    /// Writes after which segments are moved and dropped.
    Reclaim,
}

const TASKS: [Task; 5] = [
    Task::Write,
    Task::Open,
    Task::Vote,
    Task::SubmitVote,
    Task::Reclaim,
];

/// The store's settings, passed to the process as text.
#[derive(Clone, Debug)]
pub struct Setup {
    pub seed: u64,
    pub recycle_wal: bool,
    /// Whether the store uses `SyncMarkerPolicy::Strict`.
    pub strict: bool,
    /// Whether the WALs are next to the store instead of in it.
    pub has_wal_dir: bool,
}

impl Setup {
    /// Returns settings without recycled WALs, a strict sync marker or a separate WAL directory.
    pub fn plain(seed: u64) -> Setup {
        Setup {
            seed,
            recycle_wal: false,
            strict: false,
            has_wal_dir: false,
        }
    }

    /// Returns the options of the store in `root`.
    pub fn options(&self, root: &Path) -> StoreOptions {
        let mut options = StoreOptions::default();
        // So small that WALs are switched and memtables flushed all the time.
        options.memtable_bytes = Some(64 << 10);
        options.reserve_bytes = Some(256 << 10);
        options.recycle_wal = self.recycle_wal;
        options.column_families = vec!["kv".to_owned()];
        if self.strict {
            options.sync_marker = SyncMarkerPolicy::Strict;
        }
        options.wal_dir = self.has_wal_dir.then(|| root.join(WAL_DIR));
        options
    }

    pub fn groups(&self) -> Vec<Group> {
        let snapshot_files = true;
        let workload = |id: u64| Workload::new(self.seed ^ (id << 32), snapshot_files);
        (0..GROUPS).map(|id| Group::new(id, workload(id))).collect()
    }
}

/// The arguments of the process.
pub struct Job {
    pub setup: Setup,
    pub task: Task,
    /// Whether the fault has to poison the store.
    pub must_poison: bool,
    /// The directory with the store.
    pub root: PathBuf,
    /// The file that the shim creates when it injects the fault.
    pub mark: PathBuf,
    pub report: PathBuf,
}

impl Job {
    pub fn to_text(&self) -> String {
        let Setup {
            seed,
            recycle_wal,
            strict,
            has_wal_dir,
        } = self.setup;
        let flag = |on: bool| u8::from(on).to_string();
        let path = |path: &Path| path.display().to_string();
        [
            path(&self.root),
            path(&self.mark),
            path(&self.report),
            seed.to_string(),
            flag(recycle_wal),
            flag(strict),
            flag(has_wal_dir),
            (self.task as u8).to_string(),
            flag(self.must_poison),
        ]
        .join("\n")
    }

    pub fn from_text(text: &str) -> Job {
        let mut parts = text.split('\n');
        let mut part = || parts.next().unwrap();
        let root = part().into();
        let mark = part().into();
        let report = part().into();
        let mut number = || part().parse::<u64>().unwrap();
        Job {
            setup: Setup {
                seed: number(),
                recycle_wal: number() == 1,
                strict: number() == 1,
                has_wal_dir: number() == 1,
            },
            task: TASKS[number() as usize],
            must_poison: number() == 1,
            root,
            mark,
            report,
        }
    }

    pub fn run(&self) {
        let mut report = Report {
            file: File::options()
                .append(true)
                .create(true)
                .open(&self.report)
                .unwrap(),
        };

        let mut options = self.setup.options(&self.root);
        if self.task == Task::Open && self.setup.has_wal_dir {
            // The writing task used another directory, so this open also has to move the WALs.
            options.wal_dir = Some(self.root.join("moved-logs"));
        }

        match RaftStore::open_or_create(self.root.join("store"), options) {
            Err(e) => report.line(&format!("open-failed {} {e}", variant(&e))),
            Ok(store) => {
                self.use_store(&store, &mut report);
                // A poisoned store returns its error here.
                let _ = store.close();
            }
        }
        report.line("ended");
    }

    fn use_store(&self, store: &RaftStore, report: &mut Report) {
        let ended = match self.task {
            Task::Write => Writer::new(self, store, report).and_then(Writer::run),
            Task::Reclaim => {
                self.move_and_drop_segments(store, report);
                Ok(())
            }
            Task::Open => (0..GROUPS).try_for_each(|id| store.group(id).map(drop)),
            Task::Vote | Task::SubmitVote => vote(store, self.task == Task::SubmitVote)
                .map(|lines| lines.iter().for_each(|line| report.line(line))),
        };
        if let Err(e) = ended {
            report.line(&format!("read-failed {} {e}", variant(&e)));
        }
    }

    /// Reports each acknowledged step of [`churn`]. A failed write ends the task.
    fn move_and_drop_segments(&self, store: &RaftStore, report: &mut Report) {
        for _ in 0..20 {
            if churn::step(store).is_err() {
                return;
            }
            report.line("churn-step");
        }

        // Wait for two seals, two moves and two drops, or for the fault, which may prevent them.
        let has_ended =
            || churn::counts(store).iter().all(|count| *count >= 2) || self.mark.exists();
        until_blocking("moves and drops", || has_ended().then_some(()));
    }
}

/// Returns the variant's name.
fn variant(error: &Error) -> String {
    let text = format!("{:?}", error.0);
    text.split([' ', '{', '(']).next().unwrap().to_owned()
}

/// The report file, with a single write per line.
struct Report {
    file: File,
}

impl Report {
    fn line(&mut self, line: &str) {
        let line = line.replace('\n', " ");
        self.file.write_all(format!("{line}\n").as_bytes()).unwrap();
    }
}

/// The state of [`Task::Write`]. In its methods, `n` is a group, and `done` the number of a write.
struct Writer<'a> {
    job: &'a Job,
    store: &'a RaftStore,
    report: &'a mut Report,
    groups: Vec<(Group, RaftMachineStorage)>,
}

/// The store is poisoned, or the disk is still full.
struct Stop;

impl<'a> Writer<'a> {
    fn new(job: &'a Job, store: &'a RaftStore, report: &'a mut Report) -> Result<Self> {
        let groups = job.setup.groups().into_iter();
        let groups = groups.map(|group| Ok((group.clone(), store.group(group.id)?)));
        Ok(Writer {
            job,
            store,
            report,
            groups: groups.collect::<Result<_>>()?,
        })
    }

    fn run(mut self) -> Result<()> {
        for round in 1..=ROUNDS {
            let stopped = if round.is_multiple_of(SUBMITTED_EVERY) {
                self.submit_round()
            } else {
                (0..self.groups.len()).try_for_each(|n| self.write_one(n, round))
            };
            if stopped.is_err() {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether the shim has injected the fault.
    fn happened(&self) -> bool {
        self.job.mark.exists()
    }

    /// Returns whether the fault has happened before the start of `op`.
    ///
    /// The shim creates the mark file before the failing call returns, so the store may not know of
    /// the failure yet. A synced write waits for that call anyway. An unsynced write could still
    /// rightly succeed while a background thread is in the call. In that case, this function waits
    /// until the store is poisoned, so that the parent can demand that `op` fails.
    fn happened_before(&self, op: &Op) -> bool {
        let happened = self.happened();
        if happened && self.job.must_poison && !op.is_synced() {
            let thread = until_blocking("the mark", || Thread::from_mark(&self.job.mark));
            if thread == Thread::Background {
                until_blocking("the store is poisoned", || self.store.health().failure);
            }
        }
        happened
    }

    fn acknowledged(&mut self, n: usize, done: u64, before: bool, after: bool) {
        let before = u8::from(before);
        let after = u8::from(after);
        self.report
            .line(&format!("ack {n} {done} {before} {after}"));
    }

    /// Performs the next write of group `n` with a blocking call, and reports its result.
    fn write_one(&mut self, n: usize, round: u64) -> std::result::Result<(), Stop> {
        let (group, storage) = &mut self.groups[n];
        group.done += 1;
        let done = group.done;
        let op = group.workload.next();
        let storage = storage.clone();

        // Some writes to the application's family give flushes another memtable to write. The
        // report does not list them as acknowledged.
        if n == 0 && round % 4 == 1 {
            let put = storage.batch().put("kv", "key", vec![7; 500]).write();
            self.stop_on_error(n, done, put)?;
        }

        loop {
            let before = self.happened_before(&op);
            let result = op.perform(&storage);
            if result.is_ok() {
                let after = self.happened();
                self.acknowledged(n, done, before, after);
                return Ok(());
            }
            if needs_file(&op) && !self.is_poisoned() && !before {
                // The snapshot file could not be written. Nothing has changed, so the write can be
                // repeated.
                self.report.line(&format!("refused {n} {done}"));
                continue;
            }
            self.stop_on_error(n, done, result)?;
        }
    }

    /// Submits [`UNDER_WAY_MAX`] writes per group, and then awaits and reports their results.
    fn submit_round(&mut self) -> std::result::Result<(), Stop> {
        let (send, results) = mpsc::channel();
        let mut failed = None;
        let groups = self.groups.len();
        for n in (0..UNDER_WAY_MAX).flat_map(|_| 0..groups) {
            let (group, _) = &mut self.groups[n];
            group.done += 1;
            let done = group.done;
            let op = group.workload.next();
            let send = send.clone();
            let before = self.happened_before(&op);
            let storage = &self.groups[n].1;
            let on_durable = move |result| send.send((n, done, before, result)).unwrap();
            // A failed snapshot file refuses only this write, so earlier ones may still succeed.
            if let Err(e) = op.submit(storage, on_durable) {
                failed = Some((n, done, Err(e)));
                break;
            }
        }

        // Without this sender, the loop ends after the last callback.
        drop(send);
        let mut has_failed = false;
        for (n, done, before, result) in results {
            match result {
                Ok(()) if has_failed => self.report.line("wrong acknowledged after a failure"),
                Ok(()) => self.acknowledged(n, done, before, false),
                Err(e) => {
                    has_failed = true;
                    failed.get_or_insert((n, done, Err(e)));
                }
            }
        }

        match failed {
            None => Ok(()),
            Some((n, done, result)) => self.stop_on_error(n, done, result),
        }
    }

    fn is_poisoned(&self) -> bool {
        matches!(
            self.store.sync(),
            Err(Error(Reason::Poisoned { .. } | Reason::DiskFilled { .. }))
        )
    }

    /// Reports the error of a failed write, and returns `Stop` for it. If the store is poisoned,
    /// also checks that each group refuses a blocking and a submitted write.
    fn stop_on_error(
        &mut self,
        n: usize,
        done: u64,
        result: Result<()>,
    ) -> std::result::Result<(), Stop> {
        let Err(e) = result else { return Ok(()) };
        let poisoned = self.is_poisoned();
        self.report.line(&format!(
            "err {n} {done} {} {} {e}",
            u8::from(poisoned),
            variant(&e)
        ));
        if !poisoned && !matches!(e, Error(Reason::Io { .. })) {
            self.report.line(&format!("wrong not poisoned after {e}"));
        }

        if poisoned {
            for (_, storage) in &self.groups {
                let vote = hard_state(FAR_TERM, 1, 0);
                let (told, results) = mpsc::channel();
                let on_durable = move |result: Result<()>| told.send(result).unwrap();
                let waited = storage.set_hard_state(&vote);
                let submitted = storage.batch().set_hard_state(&vote).submit(on_durable);
                let all = [waited, submitted.and_then(|()| results.recv().unwrap())];
                if !all.iter().all(|r| {
                    matches!(
                        r,
                        Err(Error(Reason::Poisoned { .. } | Reason::DiskFilled { .. }))
                    )
                }) {
                    self.report
                        .line(&format!("wrong a poisoned store wrote {all:?}"));
                }
            }
        }
        Err(Stop)
    }
}

/// Returns whether the write has a snapshot of more than 64 KiB, which the store first writes to a
/// file. A failure of that file does not poison the store.
fn needs_file(op: &Op) -> bool {
    matches!(op, Op::Snapshot(_, len) | Op::Install(_, _, len) if *len > 64 << 10)
}
