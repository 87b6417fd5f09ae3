//! Compares the ways in which replicas reach the same index.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::PathBuf;

use raft_rocks::{FsyncPolicy, RaftMachineStorage, StoreOptions};

use super::MachineTester;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::machine::context::{Context, WriteMode};
use crate::machine::{self, DataLocation, MachineResult, StateMachine, answers, into_node_result};
use crate::random::random_id;

/// The most commands after which the check restarts and restores. Each costs several runs.
const INTERRUPTIONS_MAX: usize = 32;

impl<M: StateMachine<Output: PartialEq + Debug>> MachineTester<M> {
    /// Checks that all replicas of a machine agree, however they have reached an index.
    ///
    /// `new_machine` returns a machine in its initial state, with a new database if its data is
    /// external. `view` returns everything that a client could read from it, in a form that can be
    /// compared. The check applies `commands` in one run, and compares the outputs, the views and
    /// all rows in the machine's column families with those of:
    /// - a second run, which finds an `apply` that is not deterministic;
    /// - runs with longer batches, which find a dependence on their
    ///   [ends](StateMachine::end_batch);
    /// - a restart with data in the store, which finds a missing [`reload`](StateMachine::reload);
    /// - a restore over the initial state, which finds an incomplete snapshot;
    /// - a restore over older states, which finds a restore that keeps old data;
    /// - a restore of a frozen state that is written after the remaining commands.
    ///
    /// Restarts and restores follow each command, or 32 evenly spread ones. Pass a few dozen
    /// commands of all kinds, including deletions. A [`RowMachine`](crate::RowMachine) gets a
    /// store in the system's temporary directory.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] names the first difference and its likely cause, or a method
    /// that a [start requires](crate::DurableNode::check_machine). Other errors are those of the
    /// machine and of the store.
    pub fn check<V: PartialEq + Debug>(
        new_machine: impl Fn() -> M,
        commands: &[impl AsRef<[u8]>],
        view: impl Fn(&M, &Context<'_>) -> MachineResult<V>,
    ) -> Result<()> {
        let sample = new_machine();
        let families = sample.row_families().unwrap_or_default();
        if sample.location() == DataLocation::Store && families.is_empty() {
            let reason = "its column families are unknown; use MachineTester::check_with_families";
            return Err(Error::invalid("machine", reason));
        }

        MachineTester::check_with_families(&families, new_machine, commands, view)
    }

    /// Runs [`check`](Self::check) for a machine that keeps its data in these column families, and
    /// writes its own snapshots.
    ///
    /// # Errors
    /// As `check`.
    pub fn check_with_families<V: PartialEq + Debug>(
        families: &[&str],
        new_machine: impl Fn() -> M,
        commands: &[impl AsRef<[u8]>],
        view: impl Fn(&M, &Context<'_>) -> MachineResult<V>,
    ) -> Result<()> {
        let dir = ScratchDir::new()?;
        let mut check = Check {
            new_machine: &new_machine,
            view: &view,
            commands: commands.iter().map(AsRef::as_ref).collect(),
            storage: dir.create_store(families)?,
            outputs: Vec::new(),
            views: Vec::new(),
            rows: Vec::new(),
        };

        check.check_methods()?;
        check.record_first_run()?;
        let second_run = check.new_run()?;
        check.finish_and_compare(second_run, "a second run", DETERMINISM)?;

        for batch_len in [2, 3, 7, commands.len().max(1)] {
            let run = format!("a run with batches of {batch_len} commands");
            check.compare_in_batches(check.new_run()?, batch_len, &run, BATCHES)?;
        }

        // Interrupt a run after every `stride` commands, and after the last one.
        let stride = commands.len().div_ceil(INTERRUPTIONS_MAX);
        let mut count = 0;
        while count < commands.len() {
            count = commands.len().min(count + stride);
            check.restart_after(count)?;

            // Restore over the initial state, over one halfway, and over a recent one.
            let older_counts = BTreeSet::from([0, count / 2, count.saturating_sub(stride)]);
            check.restore_after(count, older_counts)?;
            check.freeze_after(count)?;
        }
        Ok(())
    }
}

/// The remedy for a machine whose second run differs from its first.
const DETERMINISM: &str =
    "let apply and the view depend on no clock, random number or order of a HashMap";

/// The remedy for a machine whose results differ with its batches.
const BATCHES: &str = "let apply see the earlier commands of its batch, and let end_batch only \
                       make their changes visible to others";

/// A path in the system's temporary directory, whose contents the drop deletes.
struct ScratchDir(PathBuf);

impl ScratchDir {
    fn new() -> Result<Self> {
        let name = format!("raft-rocks-check-{:x}", u128::from_be_bytes(random_id()?));
        Ok(ScratchDir(std::env::temp_dir().join(name)))
    }

    /// Creates a store, unless the machine has no families.
    fn create_store(&self, families: &[&str]) -> Result<Option<RaftMachineStorage>> {
        if families.is_empty() {
            return Ok(None);
        }

        let options = StoreOptions::default()
            .with_column_families(families.to_vec())
            .with_fsync(FsyncPolicy::Never)
            .with_reserve_bytes(0);
        Ok(Some(RaftMachineStorage::create(&self.0, options)?))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // The directory does not exist if the machine has needed no store.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// The values of rows by their column family and key.
type Rows = BTreeMap<(String, Vec<u8>), Vec<u8>>;

/// Describes the first row that is different, missing or additional.
fn row_difference(found: &Rows, expected: &Rows) -> Option<String> {
    let all_rows = found.keys().chain(expected.keys());
    let row = all_rows
        .filter(|row| found.get(row) != expected.get(row))
        .min()?;

    let (family, key) = row;
    let value_in = |rows: &Rows| rows.get(row).map_or("absent".into(), |value| quote(value));
    Some(format!(
        "the row {} of the column family {family:?} is {} instead of {}",
        quote(key),
        value_in(found),
        value_in(expected)
    ))
}

fn quote(bytes: &[u8]) -> String {
    format!("\"{}\"", bytes.escape_ascii())
}

/// The results of the first run, with which all others are compared.
///
/// Invariant: the runs share the store, so each ends before the next begins. The index of a run's
/// tester is the number of commands that it has applied.
struct Check<'a, M: StateMachine, V> {
    new_machine: &'a dyn Fn() -> M,
    view: &'a dyn Fn(&M, &Context<'_>) -> MachineResult<V>,
    commands: Vec<&'a [u8]>,
    storage: Option<RaftMachineStorage>,
    outputs: Vec<M::Output>,
    /// The views before the first command and after each one.
    views: Vec<V>,
    /// The rows at the time of each view.
    rows: Vec<Rows>,
}

impl<M: StateMachine<Output: PartialEq + Debug>, V: PartialEq + Debug> Check<'_, M, V> {
    /// Starts a new machine at index `count`. The store must already have the rows that result from
    /// the first `count` commands.
    fn start_at(&self, count: usize) -> Result<MachineTester<M>> {
        let mut tester = MachineTester::new((self.new_machine)());
        tester.storage = self.storage.clone();
        tester.index = count as u64;
        tester.start()?;
        Ok(tester)
    }

    /// Begins a run with a new machine and an empty store.
    fn new_run(&self) -> Result<MachineTester<M>> {
        if let Some(storage) = &self.storage {
            let mut batch = storage.batch();
            for family in &storage.store().options().column_families {
                batch = batch.delete_range(family, ..);
            }
            batch.write_unsynced()?;
        }

        self.start_at(0)
    }

    /// Begins a new run, and applies the first `count` commands.
    fn run_to(&self, count: usize) -> Result<MachineTester<M>> {
        let mut tester = self.new_run()?;
        for command in self.commands.iter().take(count) {
            tester.apply(command)?;
        }
        Ok(tester)
    }

    /// Returns the result of the caller's function `view` for the tester's machine.
    fn view_of(&self, tester: &mut MachineTester<M>) -> Result<V> {
        tester.call(WriteMode::Refused, |machine, context| {
            into_node_result(
                (self.view)(machine, context),
                "return its view",
                context.index(),
            )
        })
    }

    fn read_rows(&self) -> Result<Rows> {
        let mut rows = Rows::new();
        let Some(storage) = &self.storage else {
            return Ok(rows);
        };

        let reader = storage.store().database();
        for family in &storage.store().options().column_families {
            for row in reader.scan(family, ..)? {
                let (key, value) = row?;
                rows.insert((family.clone(), key.into()), value.into());
            }
        }
        Ok(rows)
    }

    /// Refuses a machine that no node would start.
    fn check_methods(&self) -> Result<()> {
        let mut tester = self.new_run()?;
        tester.call(WriteMode::Refused, |machine, context| {
            answers::check(machine, context)
        })
    }

    /// Applies all commands, and records the results that the other runs must match.
    fn record_first_run(&mut self) -> Result<()> {
        let mut tester = self.new_run()?;
        self.views.push(self.view_of(&mut tester)?);
        self.rows.push(self.read_rows()?);
        for command in &self.commands {
            self.outputs.push(tester.apply(command)?);
            self.views.push(self.view_of(&mut tester)?);
            self.rows.push(self.read_rows()?);
        }
        Ok(())
    }

    /// Applies the commands that the tester has not applied yet, and fails at the first view, row
    /// or output that differs from the first run. `run` and `remedy` are texts for that error.
    fn finish_and_compare(&self, tester: MachineTester<M>, run: &str, remedy: &str) -> Result<()> {
        self.compare_in_batches(tester, 1, run, remedy)
    }

    /// Does the same with batches of this length. The views and rows count only between them.
    fn compare_in_batches(
        &self,
        mut tester: MachineTester<M>,
        batch_len: usize,
        run: &str,
        remedy: &str,
    ) -> Result<()> {
        let differs =
            |difference| Error::invalid("machine", format!("in {run}, {difference}; {remedy}"));

        let remaining = self
            .commands
            .get(tester.index as usize..)
            .unwrap_or_default();
        let mut batches = remaining.chunks(batch_len);
        loop {
            if let Some(difference) = self.state_difference(&mut tester)? {
                return Err(differs(difference));
            }
            let Some(batch) = batches.next() else {
                return Ok(());
            };

            let expected = (1..).zip(&self.outputs).skip(tester.index as usize);
            for (output, (number, expected)) in tester.apply_batch(batch)?.iter().zip(expected) {
                if output != expected {
                    return Err(differs(format!(
                        "the output of command {number} is {output:?} instead of {expected:?}"
                    )));
                }
            }
        }
    }

    /// Describes how the tester's view or rows differ from those of the first run at its index.
    fn state_difference(&self, tester: &mut MachineTester<M>) -> Result<Option<String>> {
        let count = tester.index as usize;
        let Some((expected, rows)) = self.views.get(count).zip(self.rows.get(count)) else {
            return Ok(None);
        };

        let view = self.view_of(tester)?;
        if view != *expected {
            return Ok(Some(format!(
                "the view after command {count} is {view:?} instead of {expected:?}"
            )));
        }

        let difference = row_difference(&self.read_rows()?, rows);
        Ok(difference.map(|difference| format!("after command {count}, {difference}")))
    }

    /// Checks a restart with data in the store. With data in memory, a restart is a restore.
    fn restart_after(&self, count: usize) -> Result<()> {
        // This run leaves its rows in the store, on which a new machine then starts.
        if self.run_to(count)?.machine.location() != DataLocation::Store {
            return Ok(());
        }

        let run = format!("a run with a restart after command {count}");
        self.finish_and_compare(
            self.start_at(count)?,
            &run,
            "rebuild all values in memory in reload",
        )
    }

    /// Checks that the snapshot of `count` commands can be restored over the state after each of
    /// the `older_counts`.
    fn restore_after(&self, count: usize, older_counts: BTreeSet<usize>) -> Result<()> {
        let mut snapshot = Vec::new();
        self.run_to(count)?
            .call(WriteMode::Refused, |machine, context| {
                machine::snapshot(machine, &mut snapshot, context)
            })?;

        for older_count in older_counts {
            let mut tester = self.run_to(older_count)?;
            tester.restore_at(count as u64, &snapshot)?;

            let run = format!(
                "a run that restores the snapshot of {count} commands over the state of {older_count}"
            );
            let remedy = match older_count {
                0 => "let snapshot and restore cover the whole state",
                _ => "let restore and reload discard all former data",
            };
            self.finish_and_compare(tester, &run, remedy)?;
        }
        Ok(())
    }

    /// Checks that later commands do not change a frozen state.
    fn freeze_after(&self, count: usize) -> Result<()> {
        let mut source = self.run_to(count)?;
        let Some(state) = source.call(WriteMode::Refused, |machine, context| {
            machine::freeze(machine, context)
        })?
        else {
            return Ok(());
        };
        for command in self.commands.iter().skip(count) {
            source.apply(command)?;
        }

        let mut snapshot = Vec::new();
        machine::write_frozen(state, &mut snapshot, count as u64)?;
        drop(source);

        let mut tester = self.new_run()?;
        tester.restore_at(count as u64, &snapshot)?;
        let run = format!("a run that restores the state frozen after command {count}");
        self.finish_and_compare(
            tester,
            &run,
            "let freeze capture the whole state, and share nothing that apply changes",
        )
    }
}
