//! The results of a run.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::json;

use crate::fault::Kind;
use crate::history::Recorder;

/// Numbers and violations of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Completed histories.
    pub histories: u64,
    /// Duration in seconds.
    pub seconds: u64,
    /// Lost acknowledged writes.
    pub lost: usize,
    /// Keys that are not linearizable.
    pub nonlinearizable: usize,
    /// Keys whose check was too expensive.
    pub undecided: usize,
    /// Reads of keys that had expired or should have existed.
    pub expiry: usize,
    /// Keys that were compared between the replicas, by backend.
    pub compared_keys: BTreeMap<&'static str, usize>,
    /// Differences between the replicas.
    pub differences: usize,
    /// Findings, each with the command that repeats it.
    pub violations: Vec<String>,
    /// Injections of each fault, with and without effect.
    pub faults: BTreeMap<Kind, (u64, u64)>,
    acknowledged: u64,
    unknown: u64,
    not_executed: u64,
    errors: BTreeMap<String, u64>,
    /// Reads that found a key with an expiry, and that did not.
    expiry_reads: (usize, usize),
}

impl Report {
    /// Creates an empty report for these faults.
    pub fn new(seed: u64, kinds: &[Kind]) -> Self {
        Report {
            seed,
            faults: kinds.iter().map(|kind| (*kind, (0, 0))).collect(),
            ..Report::default()
        }
    }

    /// Counts an injected fault.
    pub fn count(&mut self, kind: Kind, had_effect: bool) {
        let (effective, ineffective) = self.faults.entry(kind).or_default();
        if had_effect {
            *effective += 1;
        } else {
            *ineffective += 1;
        }
    }

    /// Adds a completed history.
    pub fn add(&mut self, recorder: &Recorder) {
        let counts = recorder.counts();
        self.histories += 1;
        self.acknowledged += counts.acknowledged;
        self.unknown += counts.unknown;
        self.not_executed += counts.not_executed;
        let (found, absent) = recorder.expiring.reads();
        self.expiry_reads.0 += found;
        self.expiry_reads.1 += absent;
        for (error, count) in counts.errors {
            *self.errors.entry(error).or_default() += count;
        }
    }

    /// Returns the faults that never had an effect.
    pub fn missing(&self) -> Vec<Kind> {
        // A run with fewer histories than kinds of faults need not contain them all.
        if self.histories < self.faults.len() as u64 {
            return Vec::new();
        }

        let faults = self.faults.iter();
        let missing = faults.filter(|(_, (effective, _))| *effective == 0);
        missing.map(|(kind, _)| *kind).collect()
    }

    /// Returns whether there are no violations and no missing faults.
    pub fn is_clean(&self) -> bool {
        self.violations.is_empty() && self.missing().is_empty()
    }

    /// Prints the report.
    pub fn print(&self) {
        for (kind, (effective, ineffective)) in &self.faults {
            let ineffective = match ineffective {
                0 => String::new(),
                count => format!("  (not counted: {count} without effect)"),
            };
            println!("{:16} {effective:>6}{ineffective}", kind.name());
        }
        for (error, count) in &self.errors {
            println!("{count:>8} x {error}");
        }

        println!(
            "keys compared between the replicas: {:?}, {} differences",
            self.compared_keys, self.differences
        );

        let (found, absent) = self.expiry_reads;
        println!(
            "keys that expire: found by {found} reads and not by {absent}, {} of them wrong",
            self.expiry
        );
        println!(
            "{} histories in {} s: {} operations acknowledged, {} unknown, {} not executed; {} \
             lost, {} keys not linearizable, {} undecided; {} violations",
            self.histories,
            self.seconds,
            self.acknowledged,
            self.unknown,
            self.not_executed,
            self.lost,
            self.nonlinearizable,
            self.undecided,
            self.violations.len()
        );

        for kind in self.missing() {
            println!("{} never had an effect in this run", kind.name());
        }
    }

    /// Writes the report as JSON.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, to: &Path) -> Result<()> {
        let faults = self.faults.iter();
        let faults: BTreeMap<_, _> = faults
            .map(|(kind, (effective, _))| (kind.name(), effective))
            .collect();
        let report = json!({
            "seed": self.seed,
            "histories": self.histories,
            "seconds": self.seconds,
            "faults": faults,
            "acknowledged": self.acknowledged,
            "unknown": self.unknown,
            "not_executed": self.not_executed,
            "errors": self.errors,
            "lost": self.lost,
            "nonlinearizable": self.nonlinearizable,
            "undecided": self.undecided,
            "expiry": self.expiry,
            "compared_keys": self.compared_keys,
            "differences": self.differences,
            "violations": self.violations,
        });
        let text = serde_json::to_string_pretty(&report)? + "\n";
        std::fs::write(to, text).with_context(|| format!("writing {}", to.display()))?;
        println!("{}", to.display());
        Ok(())
    }
}
