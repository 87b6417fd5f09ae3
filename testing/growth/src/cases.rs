//! The tables of cases.

mod groups;
mod log;
mod node;
mod openraft;
mod rows;
mod snapshots;

use std::time::Duration;

use anyhow::Result;

use crate::run::Run;

/// The name and the cases of each table.
pub const TABLES: [(&str, &[Case]); 6] = [
    ("log", log::CASES),
    ("snapshots and backups", snapshots::CASES),
    ("rows and metadata", rows::CASES),
    ("groups", groups::CASES),
    ("node", node::CASES),
    ("openraft", openraft::CASES),
];

/// Sets a run up, and returns the time of the call in question.
type Measure = fn(&Run) -> Result<Duration>;

/// A call whose cost may depend on a size.
pub struct Case {
    /// The call, and the meaning of N.
    pub name: &'static str,
    /// The usual value of N.
    pub n: u64,
    pub measure: Measure,
}

const fn case(name: &'static str, n: u64, measure: Measure) -> Case {
    Case { name, n, measure }
}
