//! The execution of commands, and the values that both backends derive from their rows.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use tokio::sync::watch;

use super::command::{CommandError, Decoded, decode, encode_results};
use super::result::OperationResult;
use super::rows::{Meta, RowChanges, Rows, due_rows, parse_due_row, rows_before};
use super::transaction::Transaction;
use super::watch::Watches;

/// The time of the next purge, readable outside of the machine.
#[derive(Clone, Debug)]
pub struct NextPurge(watch::Sender<u64>);

impl NextPurge {
    /// Whether there are expired keys at `now`, in milliseconds since the epoch.
    pub fn is_due(&self, now: u64) -> bool {
        *self.0.borrow() <= now
    }

    /// Returns once a key has an expiry.
    pub async fn wait_until_scheduled(&self) {
        // The wait cannot fail, because `self` keeps a sender alive.
        let _ = self.0.subscribe().wait_for(|at| *at < u64::MAX).await;
    }
}

/// The output of a command, and the changes that the backend has to make.
#[derive(Default)]
pub(super) struct Effects {
    pub output: Vec<u8>,
    pub rows: RowChanges,
    /// The ranges `[low, high)` to delete after the changes of `rows`.
    pub obsolete_ranges: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The part of a machine that is always in memory.
///
/// Invariants:
/// 1. The effects of a command depend on the commands alone, and time is part of them. They depend
///    neither on the batches in which a node applies them, nor on its restarts.
/// 2. Each key with an expiry has exactly one row in the index of expiries, other keys have none.
///    The count is the number of value rows of the generation.
/// 3. Between two commands, the fields equal those that `load` would derive from the rows.
pub(super) struct State {
    pub meta: Meta,
    /// The earliest expiry of a key; `u64::MAX` if no key expires.
    pub next_due: u64,
    pub next_purge: NextPurge,
    pub watches: Arc<Watches>,
}

impl Default for State {
    fn default() -> Self {
        State {
            meta: Meta::default(),
            next_due: u64::MAX,
            next_purge: NextPurge(watch::Sender::new(u64::MAX)),
            watches: Arc::default(),
        }
    }
}

impl State {
    /// Sets the fields from the rows, after a start or a restore.
    pub(super) fn load(&mut self, rows: &dyn Rows) -> io::Result<()> {
        self.watches.report_all();
        self.meta = Meta::load(rows)?;

        let (low, high) = due_rows(self.meta.generation, 0, u64::MAX);
        let mut next_due = u64::MAX;
        rows.scan(&low, &high, &mut |row, _| {
            (next_due, _) = parse_due_row(row)?;
            Ok(ControlFlow::Break(()))
        })?;
        self.set_next_due(next_due);
        Ok(())
    }

    /// Executes a command. `rows` must include the effects of all earlier ones.
    pub(super) fn apply(&mut self, command: &[u8], rows: &dyn Rows) -> io::Result<Effects> {
        match decode(command) {
            Ok(command) => self.execute(command, rows),
            // Nodes of a later version apply it, so this one must stop.
            Err(e @ CommandError::Version(_)) => Err(io::Error::new(io::ErrorKind::Unsupported, e)),
            // No leader proposes such a command; it has no effect on any node.
            Err(e) => Ok(Effects {
                output: encode_results(&[OperationResult::Failed(format!("ERR {e}"))]),
                ..Effects::default()
            }),
        }
    }

    fn execute(&mut self, command: Decoded, rows: &dyn Rows) -> io::Result<Effects> {
        // The time never goes back, even if the clock of a new leader lags.
        self.meta.time = self.meta.time.max(command.stamp);

        let begin = || Transaction::new(rows, self.meta, self.next_due, &self.watches);
        let mut transaction = begin();
        let mut results = run(&mut transaction, command)?;
        if let Some(problem) = transaction.exceeded_limit() {
            transaction = begin();
            results = vec![OperationResult::Failed(problem.to_owned())];
        }
        let changed = transaction.finish()?;

        let mut obsolete_ranges = Vec::new();
        if changed.meta.generation != self.meta.generation {
            obsolete_ranges.extend(rows_before(changed.meta.generation));
        }

        self.meta = changed.meta;
        self.set_next_due(changed.next_due);
        Ok(Effects {
            output: encode_results(&results),
            rows: changed.rows,
            obsolete_ranges,
        })
    }

    fn set_next_due(&mut self, next_due: u64) {
        if self.next_due != next_due {
            self.next_due = next_due;
            self.next_purge.0.send_replace(next_due);
        }
    }
}

/// Runs the branch that the conditions choose, until it ends or exceeds a limit.
fn run(transaction: &mut Transaction<'_>, command: Decoded) -> io::Result<Vec<OperationResult>> {
    let mut results = Vec::new();
    let mut operations = command.operations;
    if let Some(conditions) = command.conditions {
        transaction.set_limits();
        if transaction.meets(&conditions)? {
            results.push(OperationResult::Done);
        } else {
            results.push(OperationResult::Skipped);
            operations = command.otherwise;
        }
    }

    for operation in operations {
        if transaction.is_exceeded() {
            break;
        }
        results.push(transaction.run(operation)?);
    }
    Ok(results)
}
