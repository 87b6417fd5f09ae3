//! What every foreign layout provides.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;
use raft_rocks::raft::eraftpb::Entry;
use raft_rocks::record::{ConfState, HardState, SnapshotRecord};

#[derive(Args)]
pub struct Paths {
    /// The directory to read
    pub source: PathBuf,
    /// The store's directory, which must be missing or empty
    pub store: PathBuf,
}

/// A foreign storage layout, opened for reading.
pub trait Layout {
    fn groups(&self) -> Result<Vec<Group>>;

    /// Returns the entry at an index in `[base + 1, last]` of the group.
    fn entry(&self, group: &Group, index: u64) -> Result<Entry>;
}

/// A group of a foreign layout. Its entries are `[base + 1, last]`.
pub struct Group {
    pub id: u64,
    /// The index before the first entry, and its term.
    pub base: (u64, u64),
    pub last: u64,
    pub hard_state: HardState,
    pub conf_state: ConfState,
    pub applied: u64,
    pub snapshot: Option<SnapshotRecord>,
}

impl Group {
    /// Raises the commit index to the applied index, then checks the states against the log.
    pub fn check(&mut self) -> Result<()> {
        let (id, last, applied) = (self.id, self.last, self.applied);
        let (base, base_term) = self.base;
        ensure!(
            last < u64::MAX,
            "group {id}: last index {last} is impossible"
        );
        let commit = self.hard_state.commit.max(applied);
        self.hard_state.commit = commit;
        ensure!(
            (base..=last).contains(&commit),
            "group {id}: commit index {commit} lies outside the log, {base} to {last}"
        );
        ensure!(
            applied >= base,
            "group {id}: the log starts after {base}, but only {applied} is applied: entries are \
             missing"
        );
        ensure!(
            (base == 0) == (base_term == 0),
            "group {id}: index {base} cannot have term {base_term}"
        );
        Ok(())
    }
}

/// Returns the base of a log that starts with `first` when the term before it is unknown: `first`
/// itself, which must be applied.
pub fn base_at(first: &Entry, applied: u64) -> Result<(u64, u64)> {
    ensure!(
        applied >= first.index,
        "the term of index {}, before the first entry, is unknown; the log can start after the \
         first entry only if that is applied",
        first.index - 1
    );
    Ok((first.index, first.term))
}
