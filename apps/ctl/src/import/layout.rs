//! The interface of a foreign layout, and the options and checks that all layouts share.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use prost::Message as _;
use protobuf::Message as _;
use raft_rocks::internal::record::{ConfState, HardState, SnapshotRecord};
use raft_rocks::raft::eraftpb::{self, Entry};

use crate::directory::check_destination;
use crate::exit::Failure;

/// The remedy for a source that cannot be imported.
pub const REPLACE: &str = "replace the node instead of importing it (docs/store/migration.md)";

#[derive(Args)]
pub struct Paths {
    /// The directory to read
    pub source: PathBuf,
    /// The store's directory, which must be missing or empty
    pub store: PathBuf,
}

impl Paths {
    /// Refuses a destination of another user, or one whose creation would change the source.
    pub fn check(&self) -> Result<()> {
        check_destination(&self.store)?;

        let store = std::path::absolute(&self.store)?;
        let existing_parent = store.ancestors().find_map(|dir| dir.canonicalize().ok());
        if let Some(parent) = existing_parent
            && let Ok(source) = self.source.canonicalize()
        {
            ensure!(
                !parent.starts_with(source),
                "{} is inside the source; name a directory outside of it",
                self.store.display()
            );
        }
        Ok(())
    }
}

#[derive(Args)]
pub struct TornTail {
    /// Leave out an incomplete write at the end of the newest file. Use this only if the node was killed or lost
    /// power: after a clean stop such an end is corruption, and contained acknowledged writes
    #[arg(long)]
    accept_torn_tail: bool,
}

impl TornTail {
    /// Reports that only the first `kept` of the `len` bytes of a file are imported, or refuses
    /// that.
    pub fn accept(&self, path: &Path, kept: u64, len: u64) -> Result<()> {
        let tail = format!(
            "the last {} of {len} bytes of {}",
            len - kept,
            path.display()
        );
        ensure!(
            self.accept_torn_tail,
            "{tail} are no complete write; if the node was killed or lost power, add --accept-torn-tail; \
             otherwise the file is corrupt: {REPLACE}"
        );
        eprintln!("raft-rocks-ctl: dropped {tail}");
        Ok(())
    }
}

/// Opens the file that a running source locks, without changing it. A copy may lack it.
pub fn open_lock(dir: &Path) -> Result<Option<File>> {
    let path = dir.join("LOCK");
    match File::open(&path) {
        Ok(file) => Ok(Some(file)),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e).with_context(|| format!("opening {}", path.display())),
    }
}

/// Returns the error for a source whose lock another process holds.
pub fn in_use(dir: &Path) -> anyhow::Error {
    let dir = dir.display();
    Failure::in_use(format!(
        "{dir} is in use, so its node can still vote; stop the node first"
    ))
}

/// Decodes a hard state that encodes back to `bytes`. Protobuf alone accepts many other messages.
pub fn decode_hard_state(bytes: &[u8]) -> Option<HardState> {
    let state = HardState::decode(bytes).ok()?;
    (state.encode_to_vec() == bytes).then_some(state)
}

/// Decodes a configuration that encodes back to `bytes` with one of raft's codecs: only prost packs
/// lists.
pub fn decode_conf_state(bytes: &[u8]) -> Option<ConfState> {
    let state = ConfState::decode(bytes).ok()?;
    let unpacked = eraftpb::ConfState::from(&state).write_to_bytes().ok()?;
    (state.encode_to_vec() == bytes || unpacked == bytes).then_some(state)
}

/// A foreign storage layout, opened for reading.
pub trait Layout {
    fn groups(&self) -> Result<Vec<Group>>;

    /// Returns the entry at an index in [`Group::log_range`].
    fn entry(&self, group: &Group, index: u64) -> Result<Entry>;
}

/// The index before the first entry of a log, and its term. Both are 0 if nothing is compacted.
#[derive(Clone, Copy)]
pub struct Base {
    pub index: u64,
    pub term: u64,
}

/// A group of a foreign layout.
pub struct Group {
    pub id: u64,
    pub base: Base,
    pub last: u64,
    pub hard_state: HardState,
    pub conf_state: ConfState,
    pub applied: u64,
    pub snapshot: Option<SnapshotRecord>,
}

impl Group {
    /// Returns the indexes of the entries.
    pub fn log_range(&self) -> Range<u64> {
        self.base.index + 1..self.last + 1
    }

    /// Raises the commit index to the applied index, then checks the states against the log.
    pub fn raise_commit_and_check(&mut self) -> Result<()> {
        let Group {
            id, last, applied, ..
        } = *self;
        let base = self.base.index;
        let base_term = self.base.term;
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
        self.check_members()
    }

    fn check_members(&self) -> Result<()> {
        let id = self.id;
        let conf = &self.conf_state;
        let members = || conf.voters.iter().chain(&conf.learners);
        let distinct: BTreeSet<_> = members().filter(|member| **member != 0).collect();
        // A node that has applied nothing may not know its members yet.
        let has_voters = !conf.voters.is_empty() || self.applied == 0;
        ensure!(
            has_voters && distinct.len() == members().count(),
            "group {id}: the voters {:?} and the learners {:?} are no configuration",
            conf.voters,
            conf.learners
        );

        // These are the invariants of `confchange::Changer` in raft-rs, which refuses to start
        // without them.
        let outgoing = &conf.voters_outgoing;
        let may_be_outgoing = |id: &u64| *id != 0 && !conf.learners.contains(id);
        let is_demoted = |id: &u64| outgoing.contains(id) && !distinct.contains(id);
        ensure!(
            outgoing.iter().all(may_be_outgoing)
                && conf.learners_next.iter().all(is_demoted)
                && !(conf.auto_leave && outgoing.is_empty()),
            "group {id}: the outgoing voters {outgoing:?} contradict the learners, learners_next or auto_leave"
        );
        Ok(())
    }
}

/// Returns the base of a log that starts with `first` when the term before it is unknown: `first`
/// itself, which must be applied.
pub fn base_at(first: &Entry, applied: u64) -> Result<Base> {
    ensure!(
        applied >= first.index,
        "the term of index {}, before the first entry, is unknown; the log can start after the \
         first entry only if that is applied",
        first.index - 1
    );
    Ok(Base {
        index: first.index,
        term: first.term,
    })
}
