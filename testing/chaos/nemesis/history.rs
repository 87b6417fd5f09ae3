//! The record of one cluster's life, and its check for linearizability.

use std::collections::HashSet;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use raft_storage_conformance::linearizability::{Operation, Transition, Verdict, check_within};

use crate::plan::Fault;
use crate::protocol::{Register, Response};

/// The fewest acknowledged swaps, and the fewest reads, with which a history proves anything.
pub const SUCCESSES_MIN: usize = 50;
/// Limits the checker to a few hundred MiB.
const CONFIGURATIONS_MAX: usize = 1_000_000;
/// Stands for each value that no call has seen. The clients never write it.
const UNSEEN_VALUE: u64 = u64::MAX;

/// A client's swap or read. The times count from the beginning of the history.
#[derive(Clone)]
pub struct Call {
    pub node: u64,
    pub key: u64,
    /// The value of a swap, or `None` for a read.
    pub new_value: Option<u64>,
    /// From before the request was sent until after its response arrived, if one did.
    pub time: Range<Duration>,
    pub response: Response,
}

impl Call {
    pub fn has_succeeded(&self) -> bool {
        matches!(self.response, Response::Register(_))
    }

    /// Returns `None` for a call without effect or result. If a refused swap is applied all the
    /// same, no operation explains its value.
    fn to_operation(&self) -> Option<Operation<Access>> {
        let seen = match self.response {
            Response::Register(register) => Some(register),
            Response::Unknown if self.new_value.is_some() => None,
            _ => return None,
        };

        Some(Operation {
            key: self.key,
            action: Access {
                new_value: self.new_value,
                seen,
            },
            invoked: self.time.start.as_micros() as u64,
            returned: seen.is_some().then_some(self.time.end.as_micros() as u64),
        })
    }
}

/// The model of a call.
#[derive(Clone, PartialEq)]
struct Access {
    new_value: Option<u64>,
    /// The register before the call, or `None` if the outcome is unknown.
    seen: Option<Register>,
}

impl Transition for Access {
    type State = Register;

    fn apply(&self, register: &Register) -> Option<Register> {
        if self.seen.is_some_and(|seen| seen != *register) {
            return None;
        }

        Some(match self.new_value {
            Some(value) => Register {
                value,
                version: register.version + 1,
            },
            None => *register,
        })
    }
}

/// A fault that has struck.
pub struct Strike {
    pub fault: Fault,
    pub victims: Vec<u64>,
    pub time: Range<Duration>,
}

/// The checker's proof that no order of the calls explains their results.
#[derive(Debug, thiserror::Error)]
#[error("the calls on key {key} are not linearizable")]
pub struct Violation {
    key: u64,
}

/// The numbers of events, in one history or in many.
#[derive(Clone, Copy, Default)]
pub struct Counts {
    pub swaps: usize,
    /// The swaps that a running node has answered with an unknown outcome.
    pub unknown_swaps: u64,
    pub reads: usize,
    pub snapshots: u64,
    pub snapshot_messages: u64,
    pub compared_intervals: u64,
    pub sent_snapshots: u64,
    pub shared_batches: u64,
    pub fetches: u64,
    pub compactions: u64,
    pub interruptions: u64,
    pub wiped_volumes: u64,
    pub stops_on_full_disks: u64,
    pub verified_stores: u64,
}

pub struct History {
    start: Instant,
    pub calls: Vec<Call>,
    pub strikes: Vec<Strike>,
    pub counts: Counts,
    /// The failures of nodes and of the run, in the order of their discovery.
    pub failures: Vec<String>,
}

impl History {
    pub fn new() -> Self {
        History {
            start: Instant::now(),
            calls: Vec::new(),
            strikes: Vec::new(),
            counts: Counts::default(),
            failures: Vec::new(),
        }
    }

    pub fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// Records a call that is about to be sent, and returns its position.
    pub fn begin_call(&mut self, node: u64, key: u64, new_value: Option<u64>) -> usize {
        let now = self.now();
        self.calls.push(Call {
            node,
            key,
            new_value,
            time: now..now,
            response: Response::Unknown,
        });
        self.calls.len() - 1
    }

    pub fn end_call(&mut self, position: usize, response: Response) {
        let now = self.now();
        let Some(call) = self.calls.get_mut(position) else {
            return;
        };
        call.time.end = now;
        call.response = response;

        if call.new_value.is_some() && call.response == Response::Unknown {
            self.counts.unknown_swaps += 1;
        }
        if call.has_succeeded() {
            match call.new_value {
                Some(_) => self.counts.swaps += 1,
                None => self.counts.reads += 1,
            }
        }
    }

    /// Records the beginning of a fault, and returns its position.
    pub fn begin_strike(&mut self, fault: Fault, victims: Vec<u64>) -> usize {
        let now = self.now();
        self.strikes.push(Strike {
            fault,
            victims,
            time: now..now,
        });
        self.strikes.len() - 1
    }

    pub fn end_strike(&mut self, position: usize) {
        let now = self.now();
        if let Some(strike) = self.strikes.get_mut(position) {
            strike.time.end = now;
        }
    }

    /// Decides whether the history passes. A [`Violation`] takes precedence over other errors.
    pub fn check(&self) -> Result<()> {
        self.check_within(CONFIGURATIONS_MAX)
    }

    /// Returns the calls for the checker.
    ///
    /// Values that no call has seen are interchangeable, so they all become [`UNSEEN_VALUE`]. The
    /// checker then tries one order of their swaps with unknown outcomes, instead of each subset.
    fn operations(&self) -> Vec<Operation<Access>> {
        let mut operations = Vec::from_iter(self.calls.iter().filter_map(Call::to_operation));
        let seen = operations
            .iter()
            .filter_map(|operation| operation.action.seen);
        let seen_values: HashSet<u64> = seen.map(|register| register.value).collect();

        for operation in &mut operations {
            if let Some(value) = &mut operation.action.new_value
                && !seen_values.contains(value)
            {
                *value = UNSEEN_VALUE;
            }
        }
        operations
    }

    fn check_within(&self, configurations_max: usize) -> Result<()> {
        let verdict = check_within(&self.operations(), configurations_max);
        if let Verdict::Violated(key, _) = verdict {
            bail!(Violation { key });
        }
        if let Some(failure) = self.failures.first() {
            bail!("{failure}");
        }
        if let Verdict::Undecided(key) = verdict {
            bail!("the checker cannot decide whether the calls on key {key} are linearizable");
        }

        let Counts { swaps, reads, .. } = self.counts;
        ensure!(
            swaps.min(reads) >= SUCCESSES_MIN,
            "only {swaps} swaps and {reads} reads have succeeded"
        );
        Ok(())
    }

    /// Writes the failures, and then the faults and calls in the order of their beginnings.
    pub fn save(&self, path: &Path) -> Result<()> {
        let mut lines = Vec::new();
        for Strike {
            fault,
            victims,
            time,
        } in &self.strikes
        {
            lines.push((time, format!("FAULT {fault} {victims:?}")));
        }
        for call in &self.calls {
            let action = match call.new_value {
                Some(value) => format!("swap {value}"),
                None => "read".to_owned(),
            };
            let result = match &call.response {
                Response::Register(seen) => {
                    format!("value {}, version {}", seen.value, seen.version)
                }
                response => format!("{response:?}"),
            };
            lines.push((
                &call.time,
                format!("node {} key {} {action}: {result}", call.node, call.key),
            ));
        }
        lines.sort_by_key(|(time, _)| time.start);

        let mut file = BufWriter::new(File::create(path)?);
        for failure in &self.failures {
            writeln!(file, "FAILURE {failure}")?;
        }
        for (time, text) in lines {
            writeln!(
                file,
                "{:10.6} {:10.6} {text}",
                time.start.as_secs_f64(),
                time.end.as_secs_f64()
            )?;
        }
        Ok(file.flush()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: u64 = SUCCESSES_MIN as u64;

    fn saw(value: u64, version: u64) -> Response {
        Response::Register(Register { value, version })
    }

    /// Adds a call that overlaps no other.
    fn add(history: &mut History, new_value: Option<u64>, response: Response) {
        let position = history.begin_call(1, 0, new_value);
        history.end_call(position, response);

        let time = Duration::from_secs(position as u64);
        history.calls[position].time = time..time;
    }

    /// Returns a correct history that swaps and reads the values from 1 to `last`.
    fn history_up_to(last: u64) -> History {
        let mut history = History::new();
        for value in 1..=last {
            add(&mut history, Some(value), saw(value - 1, value - 1));
            add(&mut history, None, saw(value, value));
        }
        history
    }

    /// A swap to 1000 ends with each response, and a read then sees it applied 0, 1 or 2 times.
    #[test]
    fn response_of_a_swap_limits_how_often_it_is_applied() {
        for (response, expected) in [
            (saw(LAST, LAST), [false, true, false]),
            (Response::Refused, [true, false, false]),
            (Response::Unknown, [true, true, false]),
        ] {
            let passes = [saw(LAST, LAST), saw(1000, LAST + 1), saw(1000, LAST + 2)].map(|read| {
                let mut history = history_up_to(LAST);
                add(&mut history, Some(1000), response.clone());
                add(&mut history, None, read);
                history.check().is_ok()
            });

            assert_eq!(passes, expected, "{response:?}");
        }
    }

    /// Of 30 swaps without a response, a read proves that three were applied, or claims 31.
    #[test]
    fn many_unknown_swaps_are_decided() {
        let check = |applied| {
            let mut history = history_up_to(LAST);
            for value in 1000..1030 {
                add(&mut history, Some(value), Response::Unknown);
            }
            add(&mut history, None, saw(1015, LAST + applied));
            history.check_within(10_000)
        };

        check(3).unwrap();
        assert!(check(31).unwrap_err().is::<Violation>());
    }

    #[test]
    fn short_undecided_or_failed_history_is_neither_pass_nor_violation() {
        let mut failed = history_up_to(LAST);
        failed.failures.push("a panic".to_owned());

        for result in [
            history_up_to(LAST - 1).check(),
            history_up_to(LAST).check_within(1),
            failed.check(),
        ] {
            assert!(!result.unwrap_err().is::<Violation>());
        }
    }
}
