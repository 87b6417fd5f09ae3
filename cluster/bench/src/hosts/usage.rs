//! The resources of processes, from Linux's `/proc`.

use std::collections::HashSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::time::ClockId;
use nix::unistd::Pid;

/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";

/// The sums over some processes.
#[derive(Clone, Copy, Default)]
pub struct Usage {
    pub threads: u64,
    /// Listening TCP sockets.
    pub ports: u64,
    /// Resident memory without mapped files.
    pub memory_kib: u64,
    pub cpu: Duration,
}

impl Usage {
    pub fn of(processes: &[Pid]) -> Result<Usage> {
        let mut usage = Usage::default();
        for pid in processes {
            usage.cpu += Duration::from(ClockId::pid_cpu_clock_id(*pid)?.now()?);
        }

        let listeners = listeners()?;
        for pid in processes {
            let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
            usage.threads += field(&status, "Threads:")?;
            usage.memory_kib += field(&status, "RssAnon:")?;
            for file in fs::read_dir(format!("/proc/{pid}/fd"))? {
                // The file may have been closed meanwhile.
                let target = fs::read_link(file?.path()).unwrap_or_default();
                usage.ports += u64::from(listeners.contains(&*target.to_string_lossy()));
            }
        }
        Ok(usage)
    }
}

fn field(status: &str, name: &str) -> Result<u64> {
    let mut words = status.split_whitespace().skip_while(|word| *word != name);
    let value = words.nth(1).with_context(|| format!("no field {name}"))?;
    Ok(value.parse()?)
}

/// Returns the listening sockets of this machine, named as in `/proc/*/fd`.
fn listeners() -> Result<HashSet<String>> {
    let listener = |line: &str| {
        let mut columns = line.split_whitespace();
        let state = columns.nth(3)?;
        let inode = columns.nth(5)?;
        (state == LISTEN).then(|| format!("socket:[{inode}]"))
    };
    let table = fs::read_to_string("/proc/net/tcp")?;
    Ok(table.lines().filter_map(listener).collect())
}
