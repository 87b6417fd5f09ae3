//! The process of a node, or the task that runs it in this process.
//!
//! Invariants:
//! 1. Only the handle that started a process ends it. The process also ends with this one, however
//!    that ends: it asks the kernel for that itself ([`die_with_parent`]).
//! 2. A paused process is resumed before SIGTERM, which would stay pending otherwise.
//!
//! 3. A task ends with its handle.
//!
//! The output goes to a file outside of the node's directory, so that it survives a wipe.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use raft_rocks_server::cli::{Stop, run_until};
use raft_rocks_server::config::Settings;
use tokio::process::{Child, Command};
use tokio::sync::{oneshot, watch};

use crate::TIMEOUT;

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// The exit status of a node that has failed.
const FAILURE: i32 = 1 << 8;

/// What runs the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Program {
    /// A process of this program for each node.
    File(PathBuf),
    /// The same, but each node starts with an earlier version. The N-th node is upgraded at its N-th
    /// restart.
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
    Child(Child, Pid),
    Task {
        stop: oneshot::Sender<Stop>,
        ended: watch::Receiver<Option<ExitStatus>>,
    },
}

impl Process {
    /// Starts a process and appends its output to `log`.
    ///
    /// # Errors
    /// The process cannot be started, or the log not be opened.
    pub fn start(mut command: Command, log: &Path) -> Result<Self> {
        let open = || OpenOptions::new().create(true).append(true).open(log);
        let opened = open().and_then(|out| Ok((out, open()?)));
        let (out, err) = opened.with_context(|| format!("opening {}", log.display()))?;
        command.stdin(Stdio::null()).stdout(out).stderr(err);
        let child = command.kill_on_drop(true).spawn();
        let child = child.context("starting a node")?;
        let pid = child.id().context("the node has exited at once")?;
        let pid = Pid::from_raw(pid.try_into()?);
        Ok(Process(Kind::Child(child, pid)))
    }

    /// Runs a node in this process, and appends its last error to `log`.
    pub fn spawn(settings: Settings, log: &Path) -> Self {
        let ((stop, stopped), log) = (oneshot::channel(), log.to_owned());
        let (end, ended) = watch::channel(None);
        tokio::spawn(async move {
            let stopped = async { stopped.await.unwrap_or(Stop::Halt) };
            let status = match run_until(settings, stopped).await {
                Ok(()) => 0,
                Err(e) => {
                    let file = OpenOptions::new().create(true).append(true).open(log);
                    // The exit status remains.
                    let _ = file.and_then(|mut file| writeln!(file, "error: {e:#}"));
                    FAILURE
                }
            };
            end.send_replace(Some(ExitStatus::from_raw(status)));
        });
        Process(Kind::Task { stop, ended })
    }

    /// Returns the process id; `None` for a task.
    pub fn pid(&self) -> Option<i32> {
        match &self.0 {
            Kind::Child(_, pid) => Some(pid.as_raw()),
            Kind::Task { .. } => None,
        }
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let Kind::Child(_, pid) = &self.0 else {
            bail!("{signal} would stop all nodes of this process");
        };
        kill(*pid, signal).with_context(|| format!("sending {signal} to process {pid}"))
    }

    /// Kills the process (SIGKILL) and waits for its exit.
    ///
    /// # Errors
    /// The system call failed.
    pub async fn kill(self) -> Result<()> {
        match self.0 {
            Kind::Child(mut child, _) => child.kill().await.context("killing a node"),
            Kind::Task { stop, ended } => {
                // Fails if the node has ended.
                let _ = stop.send(Stop::Halt);
                end_of(ended).await.map(drop)
            }
        }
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
        let is_child = matches!(self.0, Kind::Child(..));
        if is_child {
            self.resume()?;
            self.signal(Signal::SIGTERM)?;
        }
        let exit = async {
            match self.0 {
                Kind::Child(mut child, _) => child.wait().await.context("waiting for a node"),
                Kind::Task { stop, ended } => {
                    // Fails if the node has ended.
                    let _ = stop.send(Stop::Shutdown);
                    end_of(ended).await
                }
            }
        };
        let exit = tokio::time::timeout(SHUTDOWN_TIMEOUT, exit).await;
        exit.with_context(|| format!("no exit {SHUTDOWN_TIMEOUT:?} after SIGTERM"))?
    }

    /// Waits until the process exits by itself.
    ///
    /// # Errors
    /// The process did not exit within [`TIMEOUT`].
    pub async fn wait(self) -> Result<ExitStatus> {
        let exit = async {
            match self.0 {
                Kind::Child(mut child, _) => child.wait().await.context("waiting for a node"),
                Kind::Task { ended, stop: _stop } => end_of(ended).await,
            }
        };
        let exit = tokio::time::timeout(TIMEOUT, exit).await;
        exit.with_context(|| format!("no exit within {TIMEOUT:?}"))?
    }

    /// Returns the exit status of a process that has exited by itself.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        match &mut self.0 {
            // An error means that the process is gone; the next request to the node shows that.
            Kind::Child(child, _) => child.try_wait().ok().flatten(),
            Kind::Task { ended, .. } => *ended.borrow(),
        }
    }
}

async fn end_of(mut ended: watch::Receiver<Option<ExitStatus>>) -> Result<ExitStatus> {
    let status = ended.wait_for(Option::is_some).await;
    let status = status.ok().and_then(|status| *status);
    status.context("a node has panicked")
}

/// Makes the kernel kill this process when its parent ends.
///
/// # Errors
/// The system call failed.
pub fn die_with_parent() -> Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).context("prctl")
}
