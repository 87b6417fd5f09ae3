//! The options and the result of a run.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Determines the run.
    pub seed: u64,
    /// The events per group before the faults end.
    pub events: u64,
    /// An empty directory for durable stores. Without it the stores are in memory.
    pub durable_dir: Option<PathBuf>,
    /// Whether to record a line per event.
    pub trace: bool,
}

impl Options {
    /// Returns the options of a run in memory.
    pub fn new(seed: u64) -> Self {
        Options {
            seed,
            events: 2_000,
            durable_dir: None,
            trace: false,
        }
    }
}

/// The report of a run without a violation.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The number of events.
    pub events: u64,
    /// The completed operations of clients.
    pub answered: u64,
    /// The committed entries.
    pub committed: u64,
    /// The number of each fault and each rare event.
    pub counts: BTreeMap<&'static str, u64>,
    /// The recorded lines.
    pub trace: Vec<String>,
}

/// The breach of a rule.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The seed of the run.
    pub seed: u64,
    /// The rule.
    pub rule: &'static str,
    /// The evidence.
    pub seen: String,
    /// The number of events before it.
    pub event: u64,
    /// The recorded lines.
    pub trace: Vec<String>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation {
            seed,
            rule,
            seen,
            event,
            ..
        } = self;
        write!(f, "seed {seed}, event {event}: {rule}: {seen}")
    }
}

impl std::error::Error for Violation {}
