//! The memory of a process with one host, whose groups have a single voter.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use raft_rocks::RaftStore;
use raft_rocks_testkit::proc_counter;

use super::load::{COMMANDS, Contender, options};
use super::shared::Hosts;

/// Runs the load in a new process, and returns its peak of resident memory.
pub fn peak_mib(dir: &Path, groups: u64) -> Result<f64> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["hosts", "--memory", "--groups", &groups.to_string()]);
    let output = command.arg("--dir").arg(dir).output()?;

    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "the measurement of memory has failed: {errors}"
    );
    let peak_kib: f64 = String::from_utf8(output.stdout)?.trim().parse()?;
    Ok(peak_kib / 1024.0)
}

/// Runs the load in this process, and prints its peak of resident memory in KiB.
pub fn print_peak(parent: &Path, group_counts: &[u64]) -> Result<()> {
    for &groups in group_counts {
        let dir = tempfile::tempdir_in(parent)?;
        let mut host = Hosts::create(&[RaftStore::create(&dir, options())?], groups)?;
        for _ in 0..COMMANDS.div_ceil(groups) {
            host.propose()?;
            host.tick()?;
        }
    }

    println!("{}", proc_counter("/proc/self/status", "VmHWM:")?);
    Ok(())
}
