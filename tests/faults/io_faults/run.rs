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

pub const CHILD: &str = "RAFT_ROCKS_IO_CHILD";
const TRIES_MAX: u32 = 3;

/// Returns whether a failure at this point must stop all acknowledgements: writes and syncs of the
/// log and of the sync marker. Others can fail without harm:
/// - tables, the MANIFEST, CURRENT, OPTIONS: their data is in the logs until they are durable, and
///   RocksDB refuses writes if it cannot continue;
/// - snapshot files: no record names them yet;
/// - the text log, IDENTITY and locks: not needed once they are open;
/// - preallocation and the reserve: space only;
/// - deletions: the next open repeats them;
/// - syncs of directories: RocksDB then fails the file itself.
fn is_critical(point: &Point) -> bool {
    let writes_or_syncs = point.writes() || point.function.ends_with("sync");
    let writes_or_syncs = writes_or_syncs || point.function == "fdatasync";
    writes_or_syncs && matches!(point.kind.as_str(), "wal" | "marker")
}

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

/// Runs `task` on a copy of `base`, or in an empty directory.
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
        // A stalled machine looks like a process that hangs.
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
    Kill,
    /// Only synced data is left.
    PowerCut,
    /// Half of the files keep their unsynced data.
    PowerCutInPart,
}

impl Left {
    /// The kill comes last, because its check opens the original files.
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
    /// Returns the directory with the store.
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

    pub fn lines<'a>(&'a self, word: &'a str) -> impl Iterator<Item = Vec<&'a str>> {
        let words = self.report.iter().map(|line| line.split(' ').collect());
        words.filter(move |words: &Vec<&str>| words[0] == word)
    }

    /// Checks how the process ended.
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
        // Such a failure can fall between the end of a write and the caller's look at the mark, so only the trace
        // shows the order.
        let is_beside = thread == Some(Thread::Background);
        // A flush of several families syncs closed logs, whose data was synced before
        // (docs/internals/integrity.md, "Recycled logs"). RocksDB refuses writes as soon as it notices the
        // failure.
        let of_closed_log = is_sync && case.point.kind == "wal" && thread == Some(Thread::RocksDb);

        if !of_closed_log && (is_sync || case.point.kind == "marker") {
            self.check_no_sync_ends_after(&case.point)?;
        }

        for words in self.lines("ack") {
            let before = words[3] == "1";
            let after = words[4] == "1";
            if !of_closed_log && (before || (after && !is_beside)) {
                return Err(format!(
                    "acknowledged after the failure: {}",
                    words.join(" ")
                ));
            }
        }

        for words in self.lines("err") {
            if words[3] == "0" {
                return Err(format!("not poisoned: {}", words.join(" ")));
            }
        }
        Ok(())
    }

    /// Checks that the sync marker is not written after `failed`. Each acknowledgement of a sync needs such a write.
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
            let (group, done): (usize, u64) =
                (words[1].parse().unwrap(), words[2].parse().unwrap());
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
            if !crate::common::churn::is_intact(&store).map_err(|e| format!("refused: {e}"))? {
                return Err("a moved log has other entries".to_owned());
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

fn guarded<T>(check: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(check)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        Err(format!("panic: {}", text.unwrap_or_default()))
    })
}
