//! Faults of a node's disk and clock: a preloaded library (`shim.c`, compiled with `cc`),
//! controlled through a file of six numbers.
//!
//! Invariants:
//! 1. The file is outside of the node's directory and outlives the process: a fault also holds
//!    after a restart, until it is removed.
//! 2. The shim counts its interventions in that file, so that a fault without effect is detected.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::errno::Errno;

const SOURCE: &str = include_str!("shim.c");

/// The number of fields of `struct control` in `shim.c`.
const FIELDS: u64 = 6;

// These are the positions of the fields that set faults. `Counter` has those of the others.
const SYNC_DELAY_US: u64 = 0;
const WRITE_ERROR: u64 = 1;
const CLOCK_MS: u64 = 2;

/// The compiled library.
#[derive(Clone)]
pub struct Shim {
    library: PathBuf,
}

impl Shim {
    /// Compiles the library into `dir`.
    ///
    /// # Errors
    /// `cc` is missing or fails.
    pub fn compile(dir: &Path) -> Result<Self> {
        let source = dir.join("shim.c");
        let library = dir.join("shim.so");
        std::fs::write(&source, SOURCE).context("writing shim.c")?;

        let mut cc = Command::new("cc");
        cc.args(["-std=gnu11", "-O1", "-Wall", "-Werror", "-shared", "-fPIC"]);
        cc.arg("-o").arg(&library).arg(&source).arg("-ldl");
        let output = cc.output().context("running cc to compile the shim")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "compiling the shim failed: {errors}"
        );
        Ok(Shim { library })
    }

    /// Preloads the library into `command`; `root` is the directory that disk faults affect.
    pub fn preload(&self, command: &mut Command, root: &Path, control: &Control) {
        command.env("LD_PRELOAD", &self.library);
        command.env("NEMESIS_ROOT", root);
        command.env("NEMESIS_CONTROL", &control.path);
    }
}

/// The control file of one node.
pub struct Control {
    file: File,
    path: PathBuf,
}

/// A counter of interventions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counter {
    /// Delayed syncs.
    DelayedSyncs = 3,
    /// Writes and allocations refused for lack of space.
    RefusedWrites = 4,
    /// Readings of a shifted clock.
    ClockReadings = 5,
}

#[expect(
    clippy::host_endian_bytes,
    reason = "two processes of one machine share the memory"
)]
impl Control {
    /// Creates a control file without faults.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn create(path: PathBuf) -> Result<Self> {
        let mut options = OpenOptions::new();
        options.create(true).truncate(true).read(true).write(true);
        let file = options.open(&path).context("creating a control file")?;
        file.set_len(8 * FIELDS)
            .context("creating a control file")?;
        Ok(Control { file, path })
    }

    fn set(&self, field: u64, value: i64) -> Result<()> {
        let written = self.file.write_all_at(&value.to_ne_bytes(), 8 * field);
        written.context("writing a control file")
    }

    /// Delays every sync by this time.
    ///
    /// # Errors
    /// The control file cannot be accessed.
    pub fn delay_syncs(&self, by: Duration) -> Result<()> {
        self.set(
            SYNC_DELAY_US,
            i64::try_from(by.as_micros()).unwrap_or(i64::MAX),
        )
    }

    /// Makes all writes and allocations fail with this error, or ends that.
    ///
    /// # Errors
    /// The control file cannot be accessed.
    pub fn refuse_writes(&self, error: Option<Errno>) -> Result<()> {
        self.set(WRITE_ERROR, error.map_or(0, |error| error as i64))
    }

    /// Shifts the time of day.
    ///
    /// # Errors
    /// The control file cannot be accessed.
    pub fn shift_clock(&self, ms: i64) -> Result<()> {
        self.set(CLOCK_MS, ms)
    }

    /// Removes all faults.
    ///
    /// # Errors
    /// The control file cannot be accessed.
    pub fn heal(&self) -> Result<()> {
        [SYNC_DELAY_US, WRITE_ERROR, CLOCK_MS]
            .into_iter()
            .try_for_each(|field| self.set(field, 0))
    }

    /// Returns the value of a counter.
    ///
    /// # Errors
    /// The control file cannot be accessed.
    pub fn count(&self, counter: Counter) -> io::Result<i64> {
        let mut bytes = [0; 8];
        self.file.read_exact_at(&mut bytes, 8 * counter as u64)?;
        Ok(i64::from_ne_bytes(bytes))
    }
}
