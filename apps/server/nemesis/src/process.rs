//! The process of a node, or the task that runs it in this process.
//!
//! Invariants:
//! 1. Only the handle that started a process ends it. The process also ends with this one, however
//!    that ends: it asks the kernel for that itself ([`die_with_parent`]).
//! 2. A paused process is resumed after SIGTERM, which would stay pending otherwise.
//! 3. A task ends with its handle.
//!
//! The output goes to a file outside of the node's directory, so that it survives a wipe.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use raft_rocks_server::cli::{Stop, run_until};
use raft_rocks_server::settings::config::Settings;
use raft_rocks_server::testing::Signal;
use raft_rocks_testkit::try_until;
use tokio::sync::{oneshot, watch};

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// The raw wait status of a node that has failed, with the exit code 1.
const FAILURE: i32 = 1 << 8;

/// What runs the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Program {
    /// A process of this program for each node.
    File(PathBuf),
    /// The same, but each node starts with an earlier version. The N-th node is upgraded at its
    /// N-th restart.
    Upgraded {
        /// The earlier version.
        from: PathBuf,
        /// The later version.
        to: PathBuf,
    },
    /// This process. Pauses and faults of the disk or the network are not possible.
    Here,
}

impl Program {
    /// Returns the file of a node's program, `None` if this process runs the node.
    pub fn file(&self, is_upgraded: bool) -> Option<&Path> {
        match self {
            Program::File(file) => Some(file),
            Program::Upgraded { from, .. } if !is_upgraded => Some(from),
            Program::Upgraded { to, .. } => Some(to),
            Program::Here => None,
        }
    }
}

/// A started process, which may have exited since.
pub struct Process(Kind);

enum Kind {
    Child(raft_rocks_server::testing::Process),
    Task {
        stop: Option<oneshot::Sender<Stop>>,
        ended: watch::Receiver<Option<ExitStatus>>,
    },
}

impl Process {
    /// Starts a process and appends its output to `log`.
    ///
    /// # Errors
    /// The process cannot be started, or the log not be opened.
    pub fn start(mut command: Command, log: &Path) -> Result<Self> {
        let child = raft_rocks_server::testing::Process::start(&mut command, log)?;
        Ok(Process(Kind::Child(child)))
    }

    /// Runs a node in this process, and appends its last error to `log`.
    pub fn spawn(settings: Settings, log: &Path) -> Self {
        let log = log.to_owned();
        let (stop, stopped) = oneshot::channel();
        let (end, ended) = watch::channel(None);

        tokio::spawn(async move {
            let stopped = async { stopped.await.unwrap_or(Stop::Halt) };
            let status = match run_until(settings, stopped).await {
                Ok(()) => 0,
                Err(e) => {
                    let file = OpenOptions::new().create(true).append(true).open(log);
                    // If the log cannot be written, the exit status still reports the failure.
                    let _ = file.and_then(|mut file| writeln!(file, "error: {e:#}"));
                    FAILURE
                }
            };
            end.send_replace(Some(ExitStatus::from_raw(status)));
        });

        let stop = Some(stop);
        Process(Kind::Task { stop, ended })
    }

    /// Returns the process id; `None` for a task.
    pub fn pid(&self) -> Option<i32> {
        match &self.0 {
            Kind::Child(child) => Some(child.pid().as_raw()),
            Kind::Task { .. } => None,
        }
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let Kind::Child(child) = &self.0 else {
            bail!("{signal} would stop all nodes of this process");
        };
        Ok(child.signal(signal)?)
    }

    /// Tells the process to end, and waits for its exit.
    async fn end(mut self, signal: Signal, how: Stop) -> Result<ExitStatus> {
        match &mut self.0 {
            Kind::Child(child) => {
                child.signal(signal)?;
                child.signal(Signal::SIGCONT)?;
            }
            Kind::Task { stop, .. } => {
                if let Some(stop) = stop.take() {
                    // The send fails only if the node has ended already.
                    let _ = stop.send(how);
                }
            }
        }
        self.wait().await
    }

    /// Kills the process (SIGKILL) and waits for its exit.
    ///
    /// # Errors
    /// As [`Process::wait`].
    pub async fn kill(self) -> Result<()> {
        self.end(Signal::SIGKILL, Stop::Halt).await.map(drop)
    }

    /// Pauses the process (SIGSTOP).
    ///
    /// # Errors
    /// The system call failed.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::SIGSTOP)
    }

    /// Resumes a paused process (SIGCONT).
    ///
    /// # Errors
    /// The system call failed.
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::SIGCONT)
    }

    /// Requests a shutdown (SIGTERM) and waits for the exit.
    ///
    /// # Errors
    /// The process did not exit in time.
    pub async fn terminate(self) -> Result<ExitStatus> {
        let exit = self.end(Signal::SIGTERM, Stop::Shutdown);
        let exit = tokio::time::timeout(SHUTDOWN_TIMEOUT, exit).await;
        exit.with_context(|| format!("no exit {SHUTDOWN_TIMEOUT:?} after SIGTERM"))?
    }

    /// Waits until the process exits by itself.
    ///
    /// # Errors
    /// The process did not exit in time.
    pub async fn wait(mut self) -> Result<ExitStatus> {
        Ok(try_until("the node exits", async || self.exit_status()).await?)
    }

    /// Returns the exit status of a process that has exited by itself.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        match &mut self.0 {
            Kind::Child(child) => child.exit_status(),
            Kind::Task { ended, .. } => *ended.borrow(),
        }
    }
}

/// Makes the kernel kill this process when its parent ends.
///
/// # Errors
/// The system call failed.
pub fn die_with_parent() -> Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).context("prctl")
}
