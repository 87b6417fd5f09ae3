//! One row of the benchmark.

use std::time::Duration;

use anyhow::Result;

use crate::run::Run;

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

pub const fn case(name: &'static str, n: u64, measure: Measure) -> Case {
    Case { name, n, measure }
}
