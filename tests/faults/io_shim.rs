//! Runs processes under an `LD_PRELOAD` shim (`shim.c`). It counts file system calls, injects a
//! fault at one of them, and records what a power cut would leave.

mod durable;
mod imports;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;

use raft_rocks_testkit::environment::skip;
use tempfile::TempDir;

pub use durable::Durable;
pub use imports::unknown_to;

const SOURCES: [(&str, &str); 2] = [
    ("shim.c", include_str!("io_shim/shim.c")),
    ("durable.c", include_str!("io_shim/durable.c")),
];
/// The exit code of a process that dies at its point.
pub const DIED: i32 = 77;

/// The effect of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The call fails once.
    Eio,
    /// The call fails once; a write first writes half of its data.
    Enospc,
    /// This and all later calls that need space fail.
    Full,
    /// The process dies before the call.
    Die,
    /// The process dies within a write.
    Short,
}

impl Fault {
    pub const ALL: [Fault; 5] = [
        Fault::Eio,
        Fault::Enospc,
        Fault::Full,
        Fault::Die,
        Fault::Short,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Fault::Eio => "eio",
            Fault::Enospc => "enospc",
            Fault::Full => "full",
            Fault::Die => "die",
            Fault::Short => "short",
        }
    }

    /// Returns whether the process dies.
    pub fn ends(self) -> bool {
        matches!(self, Fault::Die | Fault::Short)
    }
}

/// An I/O point, which is one call of a run. `fdatasync:wal:17` is the 17th `fdatasync` of a WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Point {
    pub function: String,
    /// The kind of file, as `kind_of` in `shim.c` names it.
    pub kind: String,
    pub number: u32,
}

impl Point {
    /// Returns whether the call writes bytes, and so can be interrupted.
    pub fn writes(&self) -> bool {
        self.function.contains("write")
    }

    /// Returns whether the call appends zeros to a WAL, ahead of its records.
    pub fn writes_zeros(&self) -> bool {
        self.function == "write-zeros"
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.function, self.kind, self.number)
    }
}

/// A point with its fault, such as `fdatasync:wal:17:eio`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Case {
    pub point: Point,
    pub fault: Fault,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.point, self.fault.name())
    }
}

impl FromStr for Case {
    type Err = String;

    fn from_str(text: &str) -> Result<Case, String> {
        let parts: Vec<&str> = text.split(':').collect();
        let [function, kind, number, fault] = parts[..] else {
            return Err(format!("{text}: expected a case like fdatasync:wal:17:eio"));
        };
        let fault = Fault::ALL.into_iter().find(|known| known.name() == fault);
        Ok(Case {
            point: Point {
                function: function.to_owned(),
                kind: kind.to_owned(),
                number: number.parse().map_err(|e| format!("{text}: {e}"))?,
            },
            fault: fault.ok_or_else(|| format!("{text}: unknown fault"))?,
        })
    }
}

/// Returns all possible faults at each of `points`.
pub fn cases(points: &[Point]) -> Vec<Case> {
    let faults = |point: &Point| {
        let writes = point.writes();
        let possible = Fault::ALL.into_iter();
        possible.filter(move |fault| *fault != Fault::Short || writes)
    };
    let of = |point: &Point| {
        let point = point.clone();
        faults(&point).map(move |fault| Case {
            point: point.clone(),
            fault,
        })
    };
    points.iter().flat_map(of).collect()
}

/// The kind of thread that a fault has hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Thread {
    /// A caller, or a thread that writes or syncs for callers.
    Foreground,
    /// A thread of the store for which no caller waits.
    Background,
    /// A thread that flushes or compacts.
    RocksDb,
}

impl Thread {
    /// Classifies the thread whose name the shim has written to the file [`Places::mark`]. Returns
    /// `None` until the name is there.
    pub fn from_mark(mark: &Path) -> Option<Thread> {
        // Linux truncates names to 15 bytes, here those of the reclaimer and the sync marker's
        // thread.
        match std::fs::read_to_string(mark).ok()?.as_str() {
            "" => None,
            "raft-rocks-recl" | "raft-rocks-mark" => Some(Thread::Background),
            name if name.starts_with("rocksdb:") => Some(Thread::RocksDb),
            _ => Some(Thread::Foreground),
        }
    }
}

/// Compiles the shim, or reports the test as skipped and returns `None`.
pub fn shim() -> Option<Shim> {
    match Shim::compile() {
        Ok(shim) => Some(shim),
        Err(why) => {
            skip("failing I/O needs cc", &why);
            None
        }
    }
}

/// The compiled shim.
pub struct Shim {
    dir: TempDir,
}

impl Shim {
    /// Compiles the shim into a temporary directory.
    ///
    /// # Errors
    ///
    /// Names what the machine lacks.
    pub fn compile() -> Result<Shim, String> {
        let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
        for (name, text) in SOURCES {
            std::fs::write(dir.path().join(name), text).map_err(|e| e.to_string())?;
        }
        let source = dir.path().join("shim.c");
        let shim = Shim { dir };

        let mut cc = Command::new("cc");
        cc.args(["-std=gnu11", "-O1", "-Wall", "-Werror", "-shared", "-fPIC"]);
        cc.arg("-o").arg(shim.library()).arg(source);
        let output = cc
            .args(["-ldl", "-pthread"])
            .output()
            .map_err(|e| format!("cc: {e}"))?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        Ok(shim)
    }

    pub fn library(&self) -> PathBuf {
        self.dir.path().join("shim.so")
    }

    /// Sets the environment of `command` so that it will run under the shim.
    pub fn preload(&self, command: &mut Command, run: &ShimRun<'_>) {
        let Places { root, outside, .. } = run.places;
        command
            .env("LD_PRELOAD", self.library())
            .env("IO_SHIM_ROOT", root)
            .env("IO_SHIM_DURABLE", run.places.durable())
            .env("IO_SHIM_TRACE", outside.join("trace"))
            .env("IO_SHIM_MARK", run.places.mark())
            .env("IO_SHIM_SECONDS", "100");
        if let Some(case) = run.case {
            command
                .env("IO_SHIM_AT", case.point.to_string())
                .env("IO_SHIM_FAULT", case.fault.name());
        }
    }
}

/// The directories of a process under the shim.
pub struct Places {
    /// Observed by the shim.
    pub root: PathBuf,
    /// Ignored by the shim.
    pub outside: PathBuf,
    _dir: TempDir,
}

impl Places {
    pub fn new(dir: TempDir) -> Places {
        let root = dir.path().join("root");
        let outside = dir.path().join("outside");
        for dir in [&root, &outside, &outside.join("durable")] {
            std::fs::create_dir(dir).unwrap();
        }
        Places {
            root,
            outside,
            _dir: dir,
        }
    }

    /// The directory where the shim records what is durable.
    pub fn durable(&self) -> PathBuf {
        self.outside.join("durable")
    }

    /// The path of a file that exists once the fault has happened.
    pub fn mark(&self) -> PathBuf {
        self.outside.join("mark")
    }

    /// Returns whether the process has reached the point of its fault.
    pub fn happened(&self) -> bool {
        self.mark().exists()
    }

    /// Returns the points of the run, in order.
    pub fn points(&self) -> Vec<Point> {
        let trace = std::fs::read_to_string(self.outside.join("trace")).unwrap_or_default();
        let mut counts = BTreeMap::new();
        let number = |line: &str| {
            let count = counts.entry(line.to_owned()).or_insert(0);
            *count += 1;
            let (function, kind) = line.split_once(':').unwrap();
            Point {
                function: function.to_owned(),
                kind: kind.to_owned(),
                number: *count,
            }
        };
        trace.lines().map(number).collect()
    }

    /// Keeps the directories for inspection.
    pub fn keep(self) -> PathBuf {
        self._dir.keep()
    }
}

/// A run under the shim.
pub struct ShimRun<'a> {
    pub places: &'a Places,
    pub case: Option<&'a Case>,
}
