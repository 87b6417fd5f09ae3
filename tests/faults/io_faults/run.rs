//! Runs of a process under the shim, and checks of the store it leaves.

use std::os::unix::process::ExitStatusExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use raft_rocks::RaftStore;

use super::child::{GROUPS, Job, Setup, Task, UNDER_WAY_MAX};
use crate::common::groups::Group;
use crate::common::workload::Expected;
use crate::common::{copy_store, mount_logs};
use crate::io_shim::{Case, DIED, Durable, Places, Point, Shim, ShimRun, Thread};
use crate::process::test_process;
use raft_rocks_testkit::scratch;

/// The environment variable that passes a [`Job`] to the child process.
pub const CHILD: &str = "RAFT_ROCKS_IO_CHILD";
/// The most attempts at a run that times out or misses its point.
const TRIES_MAX: u32 = 3;

/// Returns whether a failure at this point must stop all acknowledgements: writes and syncs of the
/// WAL and of the sync marker. Others can fail without harm:
/// - SST files, the MANIFEST, CURRENT, OPTIONS: their data is in the WALs until they are durable,
///   and RocksDB refuses writes if it cannot continue;
/// - snapshot files: no record names them yet;
/// - the text log, IDENTITY and locks: not needed once they are open;
/// - the zeros that lengthen a WAL, and the reserve: space only;
/// - deletions: the next open repeats them;
/// - syncs of directories: RocksDB then fails the file itself.
fn is_critical(point: &Point) -> bool {
    let writes_records = point.writes() && !point.writes_zeros();
    let writes_or_syncs = writes_records || point.function.ends_with("sync");
    writes_or_syncs && matches!(point.kind.as_str(), "wal" | "marker")
}

/// Returns whether a critical call fails in a process that survives the fault.
fn must_poison(case: &Case) -> bool {
    !case.fault.ends() && is_critical(&case.point)
}

/// A finished process.
pub struct Ran {
    pub places: Places,
    durable: Durable,
    /// Selects the files that a partial power cut keeps.
    seed: u64,
    status: ExitStatus,
    pub report: Vec<String>,
    stderr: String,
}

/// Runs `task` in a child process, with the fault of `case` if there is one. The child works on a
/// copy of `base`, or else in an empty directory.
pub fn run(
    shim: &Shim,
    setup: &Setup,
    task: Task,
    base: Option<&Path>,
    case: Option<&Case>,
) -> Ran {
    let mut tries = 1;
    loop {
        let ran = run_once(shim, setup, task, base, case);
        // The shim ends a process that takes too long with SIGALRM. Try again, because the cause
        // may be a stalled machine and not a deadlock.
        let hung = ran.status.signal() == Some(libc::SIGALRM);
        if hung {
            eprintln!(
                "timed out in attempt {tries}: {:?}",
                case.map(Case::to_string)
            );
        }

        // Thread schedules differ between runs, so the next one may reach the point.
        let missed = case.is_some() && !ran.places.happened();
        if tries == TRIES_MAX || !(hung || missed) {
            return ran;
        }
        tries += 1;
    }
}

fn run_once(
    shim: &Shim,
    setup: &Setup,
    task: Task,
    base: Option<&Path>,
    case: Option<&Case>,
) -> Ran {
    let places = Places::new(scratch().unwrap());
    if let Some(base) = base {
        copy_store(base, &places.root);
        mount_logs(&places.root);
    }
    let durable = Durable::new(&places.root, places.durable());

    let job = Job {
        setup: setup.clone(),
        task,
        must_poison: case.is_some_and(must_poison),
        root: places.root.clone(),
        mark: places.mark(),
        report: places.outside.join("report"),
    };
    let mut command = test_process("io_faults::process_under_the_shim");
    command.env(CHILD, job.to_text()).stdout(Stdio::null());
    shim.preload(
        &mut command,
        &ShimRun {
            places: &places,
            case,
        },
    );

    let output = command.output().unwrap();
    let report = std::fs::read_to_string(&job.report).unwrap_or_default();
    let name = case.map(Case::to_string).unwrap_or_default();
    Ran {
        seed: setup.seed ^ u64::from(crc32c::crc32c(name.as_bytes())),
        durable,
        status: output.status,
        report: report.lines().map(str::to_owned).collect(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        places,
    }
}

/// The form in which a process leaves the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Left {
    /// All written data is left, whether synced or not.
    Kill,
    /// Only synced data is left.
    PowerCut,
    /// Half of the files keep their unsynced data.
    PowerCutInPart,
}

impl Left {
    /// All forms. The kill comes last, because its check opens and thus changes the original files,
    /// from which a partial power cut is built.
    pub const ALL: [Left; 3] = [Left::PowerCutInPart, Left::PowerCut, Left::Kill];

    pub fn name(self) -> &'static str {
        match self {
            Left::Kill => "kill",
            Left::PowerCut => "cut",
            Left::PowerCutInPart => "cut-in-part",
        }
    }
}

impl Ran {
    /// Returns a directory with the store in the form `left`. For a power cut, builds a copy.
    pub fn left(&self, left: Left) -> PathBuf {
        let to = self.places.outside.join(left.name());
        // A repeated case keeps the same files.
        let mut random = fastrand::Rng::with_seed(self.seed);
        match left {
            Left::Kill => return self.places.root.clone(),
            Left::PowerCut => self.durable.restore(&self.places.root, &to, || false),
            Left::PowerCutInPart => {
                self.durable
                    .restore(&self.places.root, &to, || random.bool());
            }
        }
        mount_logs(&to);
        to
    }

    /// Returns the words of each line of the report that begins with `word`. The module
    /// [`child`](super::child) describes the lines.
    pub fn lines<'a>(&'a self, word: &'a str) -> impl Iterator<Item = Vec<&'a str>> {
        let words = self.report.iter().map(|line| line.split(' ').collect());
        words.filter(move |words: &Vec<&str>| words[0] == word)
    }

    /// Checks the exit code, and that the report has no violation and no misleading error.
    pub fn check_end(&self, case: Option<&Case>) -> Result<(), String> {
        let dies = case.is_some_and(|case| case.fault.ends()) && self.places.happened();
        let expected = if dies { DIED } else { 0 };
        if self.status.code() != Some(expected) {
            return Err(format!("exited with {}: {}", self.status, self.stderr));
        }

        if let Some(wrong) = self.report.iter().find(|line| line.starts_with("wrong")) {
            return Err(wrong.clone());
        }

        // An I/O error must not look like corruption, which would require a new node.
        for word in ["open-failed", "read-failed"] {
            if let Some(words) = self.lines(word).next()
                && !["Io", "Rocks", "NoSpace", "SyncMarker"].contains(&words[1])
            {
                return Err(words.join(" "));
            }
        }
        Ok(())
    }

    /// Checks that nothing was acknowledged after a critical failure.
    pub fn check_silence(&self, case: &Case) -> Result<(), String> {
        if !must_poison(case) {
            return Ok(());
        }

        let thread = Thread::from_mark(&self.places.mark());
        let is_sync = case.point.function.ends_with("sync");
        // A background thread can fail after a write has succeeded, but before the child looks at
        // the mark file. The write then only seems to have ended after the fault.
        // `check_no_sync_ends_after` takes the true order from the shim's trace.
        let is_in_background = thread == Some(Thread::Background);

        // When RocksDB flushes several families, it syncs the closed WALs again
        // (docs/store/integrity.md, "Recycled WALs"). Their data is durable already, so writes
        // may succeed until RocksDB notices the failure.
        let is_of_closed_wal =
            is_sync && case.point.kind == "wal" && thread == Some(Thread::RocksDb);

        if !is_of_closed_wal && (is_sync || case.point.kind == "marker") {
            self.check_no_sync_ends_after(&case.point)?;
        }

        for words in self.lines("ack") {
            let began_after_fault = words[3] == "1";
            let ended_after_fault = words[4] == "1";
            if !is_of_closed_wal && (began_after_fault || (ended_after_fault && !is_in_background))
            {
                return Err(format!(
                    "acknowledged after the failure: {}",
                    words.join(" ")
                ));
            }
        }

        for words in self.lines("err") {
            let is_poisoned = words[3] != "0";
            if !is_poisoned {
                return Err(format!("not poisoned: {}", words.join(" ")));
            }
        }
        Ok(())
    }

    /// Checks that the sync marker is not written after the call `failed`. The store writes the
    /// marker before it acknowledges a sync, so this shows that it acknowledged no later sync.
    fn check_no_sync_ends_after(&self, failed: &Point) -> Result<(), String> {
        let points = self.places.points();
        let mut later = points.iter().skip_while(|point| *point != failed).skip(1);
        match later.find(|point| point.kind == "marker" && point.writes()) {
            Some(point) => Err(format!("recorded a sync after the failure: {point}")),
            None => Ok(()),
        }
    }

    /// Returns the last acknowledged write of each group.
    fn acknowledged(&self) -> Vec<u64> {
        let mut last = vec![0; GROUPS as usize];
        for words in self.lines("ack") {
            let group: usize = words[1].parse().unwrap();
            let done: u64 = words[2].parse().unwrap();
            last[group] = last[group].max(done);
        }
        last
    }

    /// Checks that every group holds its acknowledged writes and accepts the next one.
    pub fn check_store(&self, setup: &Setup, left: Left) -> Result<(), String> {
        let root = self.left(left);
        guarded(|| {
            let store = RaftStore::open_or_create(root.join("store"), setup.options(&root));
            let store = store.map_err(|e| format!("refused: {e}"))?;
            for (mut group, acknowledged) in setup.groups().into_iter().zip(self.acknowledged()) {
                check_group(&mut group, &store, acknowledged, left)?;
            }

            let steps = self.lines("churn-step").count() as u64;
            let is_intact = crate::common::churn::is_intact(&store, steps);
            if !is_intact.map_err(|e| format!("refused: {e}"))? {
                return Err(format!("a moved log lacks the entries of {steps} steps"));
            }

            store.close().map_err(|e| format!("close: {e}"))
        })
        .map_err(|wrong| format!("after a {}: {wrong}", left.name()))
    }
}

fn check_group(
    group: &mut Group,
    store: &RaftStore,
    acknowledged: u64,
    left: Left,
) -> Result<(), String> {
    let checked = group.check(store, acknowledged, UNDER_WAY_MAX);
    let place = checked.map_err(|e| format!("refused: {e}"))??;

    // A power cut may lose the acknowledged writes that need no sync, such as compactions.
    let needed = match left {
        Left::Kill => acknowledged,
        Left::PowerCut | Left::PowerCutInPart => place.synced,
    };
    if place.done < needed {
        return Err(format!(
            "group {}: found {} of {needed} acknowledged writes",
            group.id, place.done
        ));
    }

    let storage = store.group(group.id).map_err(|e| e.to_string())?;
    let next = group.workload.next().perform(&storage);
    next.map_err(|e| format!("group {} refuses the next write: {e}", group.id))
}

/// Returns the data of all groups after an undisturbed open.
pub fn contents(setup: &Setup, root: &Path) -> Result<Vec<Expected>, String> {
    mount_logs(root);
    guarded(|| {
        let store = RaftStore::open_or_create(root.join("store"), setup.options(root));
        let store = store.map_err(|e| format!("refused: {e}"))?;
        let group = |id| {
            let storage = store.group(id).map_err(|e| e.to_string())?;
            Ok(Expected::read_from(&storage).unwrap())
        };
        let stored = store.groups().map_err(|e| e.to_string())?;
        let others = stored.into_iter().filter(|id| *id >= GROUPS);
        (0..GROUPS).chain(others).map(group).collect()
    })
}

/// Turns a panic of `check` into an error, so that the caller can name the case that caused it.
fn guarded<T>(check: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(check)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        Err(format!("panic: {}", text.unwrap_or_default()))
    })
}
