//! A check: one promise of a storage, as a function over any store.

use std::any::Any;
use std::error::Error;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A rule that raft-rs 0.7 imposes on its storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The number of the rule, which the names of its checks contain.
    pub number: u32,
    /// The rule in one sentence.
    pub title: &'static str,
}

/// The reason why a check failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure(pub(crate) String);

impl Failure {
    pub(crate) fn new(found: impl Into<String>) -> Self {
        Failure(found.into())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for Failure {}

/// The result of a check.
pub(crate) type Checked<T = ()> = Result<T, Failure>;

/// A check of one promise.
#[derive(Clone, Copy, Debug)]
pub struct Check {
    pub(crate) name: &'static str,
    pub(crate) rule: Rule,
    pub(crate) reason: &'static str,
    pub(crate) run: fn() -> Checked,
}

impl Check {
    /// Returns the name of the check and its test: `rule_<number>_<behaviour>`.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the rule of the check.
    pub fn rule(&self) -> Rule {
        self.rule
    }

    /// Returns what goes wrong in raft-rs if a store fails the check.
    pub fn reason(&self) -> &'static str {
        self.reason
    }

    /// Runs the check on a new store.
    ///
    /// # Errors
    /// The store breaks the rule, or panics. The text names the rule, the evidence, and the
    /// consequence.
    pub fn run(&self) -> Result<(), Failure> {
        let found = match catch_unwind(AssertUnwindSafe(self.run)) {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(failure)) => failure.0,
            Err(payload) => format!("the store panicked: {}", panic_text(payload.as_ref())),
        };
        Err(Failure(format!(
            "rule {} is broken: {}\n  check:  {}\n  found:  {found}\n  reason: {}",
            self.rule.number, self.rule.title, self.name, self.reason
        )))
    }
}

fn panic_text(payload: &(dyn Any + Send)) -> &str {
    let text = payload.downcast_ref::<&str>().copied();
    let text = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("(no message)")
}
