//! System calls and thread switches of the nodes, counted by Linux's perf.

use std::io::{self, Read as _, Write as _};
use std::process::{Command, Stdio};

use anyhow::Result;
use serde::Serialize;

use raft_rocks_testkit::cluster::Program;

const SWITCHES: &str = "context-switches";
const CALLS: &str = "raw_syscalls:sys_enter";
const SYNCS: [&str; 2] = ["syscalls:sys_enter_fdatasync", "syscalls:sys_enter_fsync"];

/// What all nodes together did for one put.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Activity {
    pub switches: f64,
    pub system_calls: f64,
    pub syncs: f64,
}

/// Runs `load`, which returns the number of its puts, and counts what the nodes do for them.
/// Returns `None` if perf is not installed or not permitted.
pub fn count(nodes: &[&Program], load: impl FnOnce() -> Result<usize>) -> Result<Option<Activity>> {
    let ids = nodes.iter().map(|node| Ok(node.pid()?.to_string()));
    let ids = ids.collect::<Result<Vec<_>>>()?;
    let events = [&[SWITCHES, CALLS][..], &SYNCS].concat().join(",");
    let started = Command::new("perf")
        .args(["stat", "--field-separator", ",", "--event", &events])
        // perf counts for as long as `cat` runs, which is until its input ends.
        .args(["--pid", &ids.join(","), "--", "cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut perf = match started {
        Ok(perf) => perf,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e.into()),
    };

    // When `cat` echoes a byte, perf has begun to count.
    let has_begun = match (&mut perf.stdin, &mut perf.stdout) {
        (Some(to), Some(from)) => to.write_all(b".").is_ok() && from.read_exact(&mut [0]).is_ok(),
        _ => false,
    };
    let puts = if has_begun { load() } else { Ok(0) };
    let output = perf.wait_with_output()?;
    let counted = String::from_utf8_lossy(&output.stderr);
    Ok(per_put(&counted, puts?))
}

/// Parses perf's table, whose lines start with a number, its unit and the event.
fn per_put(counted: &str, puts: usize) -> Option<Activity> {
    let count_per_put = |event: &str| {
        let mut rows = counted.lines().map(|line| line.split(','));
        let mut row = rows.find(|row| row.clone().nth(2) == Some(event))?;
        let count: f64 = row.next()?.parse().ok()?;
        (puts > 0).then(|| count / puts as f64)
    };
    Some(Activity {
        switches: count_per_put(SWITCHES)?,
        system_calls: count_per_put(CALLS)?,
        syncs: SYNCS.into_iter().map(count_per_put).sum::<Option<f64>>()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_divided_by_the_puts() {
        let table = "300,,context-switches,1,100.00,9,K/sec\n\
                     1000,,raw_syscalls:sys_enter,1,100.00,,\n\
                     250,,syscalls:sys_enter_fdatasync,1,100.00,,\n\
                     50,,syscalls:sys_enter_fsync,1,100.00,,\n";
        let expected = Activity {
            switches: 3.0,
            system_calls: 10.0,
            syncs: 3.0,
        };
        assert_eq!(per_put(table, 100), Some(expected));
        assert_eq!(per_put(table, 0), None);
        assert_eq!(per_put("<not supported>,,context-switches,,,,", 1), None);
    }
}
