//! Processes of nodes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use nix::time::ClockId;
use nix::unistd::Pid;
use raft_rocks_testkit::{free_address, try_until};

/// Lines to print of the log of a failed node.
const TAIL_LINES: usize = 10;

/// A process; the drop kills it.
pub struct Node {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Node {
    /// Starts a program with its log in `dir`.
    pub fn start(mut command: Command, dir: &Path, name: String) -> Result<Node> {
        fs::create_dir_all(dir)?;
        let log = dir.join(format!("{name}.log"));
        let file = File::create(&log)?;
        command
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file);
        let program = command.get_program().to_string_lossy().into_owned();
        let child = command
            .spawn()
            .with_context(|| format!("starting {program}"))?;
        Ok(Node { name, child, log })
    }

    /// Returns the id of its process.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the CPU time of all its threads.
    pub fn cpu_time(&self) -> Result<Duration> {
        let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(self.id().try_into()?))?;
        Ok(clock.now()?.into())
    }

    /// Returns an error with the end of the log if the process has exited.
    pub fn check(&mut self) -> Result<()> {
        let Some(status) = self.child.try_wait()? else {
            return Ok(());
        };
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        let shown = lines.len().saturating_sub(TAIL_LINES);
        let end = lines.get(shown..).unwrap_or_default().join("\n");
        bail!("{} has exited ({status}):\n{end}", self.name)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // An error means that the process has exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Polls until the condition holds. Fails if a node exits or the time is up.
pub async fn until(
    condition: &str,
    nodes: &mut [Node],
    mut poll: impl AsyncFnMut() -> Result<bool>,
) -> Result<()> {
    let mut last_error = None;
    let polled = try_until(condition, async || {
        match poll().await {
            Ok(true) => return Some(Ok(())),
            Ok(false) => last_error = None,
            Err(e) => last_error = Some(e),
        }
        nodes.iter_mut().try_for_each(Node::check).err().map(Err)
    });
    match (polled.await, last_error) {
        (Ok(ended), _) => ended,
        (Err(timed_out), None) => Err(timed_out.into()),
        (Err(timed_out), Some(e)) => Err(e.context(timed_out)),
    }
}

/// Returns free addresses.
pub fn free_addresses(count: usize) -> Result<Vec<String>> {
    let free = (0..count).map(|_| Ok(free_address()?.to_string()));
    free.collect()
}
