//! The log as scripts: commands, and after `---` the resulting state. Errors are shown as
//! variants with their fields.
//!
//! `UPDATE_GOLDENFILES=1 cargo test --test engine log_scripts::` writes the expected results.

use std::error::Error;
use std::fmt::Write as _;
use std::str::FromStr;

use goldenscript::{Block, Command, Context, Runner};
use raft_rocks::{RaftMachineStorage, keys};
use raft_rocks_testkit::Records;

use crate::common::{conf_state, entry, hard_state, snapshot, unsynced};

/// The place of an entry, as `index@term`.
struct Position {
    index: u64,
    term: u64,
}

impl FromStr for Position {
    type Err = Box<dyn Error>;

    fn from_str(text: &str) -> Result<Position, Self::Err> {
        let (index, term) = text.split_once('@').ok_or("expected index@term")?;
        Ok(Position {
            index: index.parse()?,
            term: term.parse()?,
        })
    }
}

#[derive(Command)]
enum Step {
    /// Appends entries: `append 1@1 2@1`.
    Append(Vec<Position>),
    /// Removes the entries from an index on.
    Truncate(u64),
    /// Stores a hard state: `hard_state term=2 vote=1 commit=3`.
    HardState {
        #[arg(key)]
        term: u64,
        #[arg(key)]
        vote: u64,
        #[arg(key)]
        commit: u64,
    },
    /// Records the applied index, and commits up to it.
    Apply(u64),
    /// Creates a snapshot of the applied state at an index.
    Snapshot(u64),
    /// Compacts the log to its new first index.
    Compact(u64),
    /// Installs a snapshot of the leader: `install 10@3`.
    Install(Position),
    /// Closes the store and opens it again.
    Reopen,
    /// Shows a term, also that of the compacted entry before the log.
    Term(u64),
    /// Shows all keys of the database.
    Keys,
}

struct Log {
    /// `None` only while it is reopened.
    storage: Option<RaftMachineStorage>,
    dir: tempfile::TempDir,
}

impl Log {
    fn new() -> Log {
        let dir = raft_rocks_testkit::scratch().unwrap();
        let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
        let storage = Some(storage);
        Log { storage, dir }
    }

    fn storage(&self) -> &RaftMachineStorage {
        self.storage.as_ref().unwrap()
    }

    fn perform(&mut self, step: &Step) -> raft_rocks::Result<String> {
        let storage = self.storage();
        let mut output = String::new();

        match step {
            Step::Append(positions) => {
                let entries = positions.iter().map(|at| entry(at.index, at.term, "data"));
                storage.append(&entries.collect::<Vec<_>>())?;
            }
            Step::Truncate(from) => storage.batch().truncate(*from).write()?,
            Step::HardState { term, vote, commit } => {
                storage.set_hard_state(&hard_state(*term, *vote, *commit))?;
            }
            Step::Apply(index) => storage.set_applied(*index)?,
            Step::Snapshot(index) => {
                storage.create_snapshot(*index, &conf_state(&[1, 2, 3]), b"state")?;
            }
            Step::Compact(to) => storage.compact(*to)?,
            Step::Install(at) => {
                storage.apply_snapshot(&snapshot(at.index, at.term, &[1, 2, 3], "state"))?;
            }
            Step::Reopen => {
                self.storage = None;
                let reopened = RaftMachineStorage::open_or_create(self.dir.path(), unsynced())?;
                self.storage = Some(reopened);
            }
            Step::Term(index) => output = format!("term {}\n", storage.term_at(*index)?),
            Step::Keys => {
                for (key, _) in Records(storage.store().raw_database()).all().unwrap() {
                    output += &format!("{}\n", keys::display(&key));
                }
            }
        }
        Ok(output)
    }
}

impl Runner for Log {
    type Command = Step;

    fn run(&mut self, step: &Step, _: &Context) -> Result<String, Box<dyn Error>> {
        self.perform(step)
            .map_err(|error| format!("{:?}", error.0).into())
    }

    /// Shows the state after each block.
    fn end_block(&mut self, _: &Block) -> Result<String, Box<dyn Error>> {
        let storage = self.storage();
        let range = storage.log_range();
        let mut output = format!("log [{}, {}):", range.start, range.end);
        for entry in storage.read_entries(range, None)? {
            write!(output, " {}@{}", entry.index, entry.term)?;
        }

        let state = storage.hard_state();
        let applied = storage.applied_index();
        writeln!(
            output,
            "\nterm {}, vote {}, commit {}, applied {applied}",
            state.term, state.vote, state.commit
        )?;
        if let Some(snapshot) = storage.snapshot_metadata() {
            writeln!(output, "snapshot {}@{}", snapshot.index, snapshot.term)?;
        }
        Ok(output)
    }
}

fn run(script: &str) {
    let path = format!("tests/engine/log_scripts/{script}");
    goldenscript::run(&mut Log::new(), path).unwrap();
}

#[test]
fn append_extends_the_log_without_gaps() {
    run("append");
}

#[test]
fn conflicting_entries_truncate_the_log() {
    run("conflict");
}

#[test]
fn truncation_removes_the_uncommitted_end() {
    run("truncate");
}

#[test]
fn compaction_keeps_what_followers_need() {
    run("compact");
}

#[test]
fn installed_snapshot_replaces_the_log() {
    run("install");
}
