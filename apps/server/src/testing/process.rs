//! Child processes, such as the nodes of a cluster.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

pub use nix::sys::signal::Signal;
use nix::unistd::Pid;
use raft_rocks_testkit::until_blocking;

/// Returns a command without the caller's `RAFT_ROCKS_` variables, which the server reads as
/// options.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("RAFT_ROCKS_") {
            command.env_remove(name);
        }
    }
    command
}

/// A started process, which may have exited since. The drop kills it, and prints its output during
/// a panic.
pub struct Process {
    child: raft_rocks_testkit::Process,
    log: PathBuf,
    /// The length of the log before this process.
    log_start: usize,
}

impl Process {
    /// Starts a process and appends its output to the file `log`.
    ///
    /// # Errors
    /// The log cannot be opened, or the program not be started.
    pub fn start(command: &mut Command, log: &Path) -> io::Result<Self> {
        if let Some(dir) = log.parent() {
            fs::create_dir_all(dir)?;
        }
        let file = File::options().create(true).append(true).open(log)?;
        let log_start = file.metadata()?.len() as usize;

        command.stdin(Stdio::null()).stdout(file.try_clone()?);
        let child = raft_rocks_testkit::Process::start(command.stderr(file)).map_err(|e| {
            io::Error::new(
                e.kind(),
                format!("starting {:?}: {e}", command.get_program()),
            )
        })?;
        Ok(Process {
            child,
            log: log.to_owned(),
            log_start,
        })
    }

    /// Returns the process id.
    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id().cast_signed())
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// The process has exited.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        self.child.signal(signal)
    }

    /// Kills the process (SIGKILL) and waits for its exit.
    pub fn kill(&mut self) {
        // Both fail only if the process is gone.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Returns the exit status of a process that has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.exit_status().ok().flatten()
    }

    /// Waits until the process exits by itself.
    ///
    /// # Panics
    /// It did not within [`DEADLINE`](raft_rocks_testkit::DEADLINE).
    pub fn wait(&mut self) -> ExitStatus {
        until_blocking("the end of the process", || self.exit_status())
    }

    /// Returns the output so far.
    pub fn log(&self) -> String {
        let bytes = fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(bytes.get(self.log_start..).unwrap_or_default()).into_owned()
    }

    /// Returns the output so far, after that of earlier processes with the same log.
    fn log_of_all_starts(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Waits until the output contains `text`.
    ///
    /// # Panics
    /// It did not within [`DEADLINE`](raft_rocks_testkit::DEADLINE).
    pub fn wait_for_text(&self, text: &str) {
        until_blocking(&format!("{text:?} in {}", self.log.display()), || {
            self.log().contains(text).then_some(())
        });
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.log.display(), self.log_of_all_starts());
        }
    }
}
