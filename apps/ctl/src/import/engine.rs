//! A raft-engine directory, as TiKV and others write it.
//!
//! raft-engine stores entries and application-defined keys, so the user gives the states or their
//! keys.
//!
//! The library (0.4.2) also forgets compactions. A purge moves old entries to a second sequence of
//! files, and later deletes the file with the command that compacted them. The next open returns
//! these entries again, even if a leader had replaced them. Therefore:
//!
//! 1. The user gives the truncated entry, and no entry up to it is imported.
//! 2. If the real log has an entry after the truncated one, all entries after it are right: the
//!    write of that entry is not purged, and replaces the suffix again at each open.
//! 3. If the real log is empty, the library may return replaced entries after the truncated one.
//!    Unless the source has the truncated entry with the given term, its later entries need proof
//!    ([`RaftEngine::last_index`]).

mod files;
mod states;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::panic::{self, AssertUnwindSafe};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use protobuf::Message as _;
use protobuf::well_known_types::Empty;
use raft_engine::{Config, Engine, MessageExt, RecoveryMode};
use raft_rocks::raft::eraftpb::Entry;
use tempfile::TempDir;

use self::files::FileArgs;
use self::states::{Region, StateArgs, States};
use super::layout::{Base, Group, Layout, Paths, REPLACE};
use super::write;
use crate::args::Common;
use crate::exit::Exit;

#[derive(Args)]
pub struct EngineArgs {
    #[command(flatten)]
    paths: Paths,

    #[command(flatten)]
    states: StateArgs,

    #[command(flatten)]
    files: FileArgs,
}

pub fn import(common: &Common, args: &EngineArgs) -> Result<Exit> {
    args.paths.check()?;
    write::import(|| RaftEngine::open(args, common), &args.paths.store)
}

/// An open copy of the directory: raft-engine writes to every directory that it opens.
struct RaftEngine<'a> {
    engine: Engine,
    states: &'a StateArgs,
    /// The id and the given values of the region for each group id.
    regions: BTreeMap<u64, (u64, Region)>,
    _scratch: TempDir,
    _locks: Vec<File>,
}

/// Reads any message without decoding its fields: raft's entries implement raft-engine's traits
/// only under one of raft's two codecs.
struct AnyEntry;

thread_local! {
    /// The index that is being read. The library asserts that the message has it.
    static READING: Cell<u64> = const { Cell::new(0) };
}

impl MessageExt for AnyEntry {
    type Entry = Empty;

    fn index(_: &Empty) -> u64 {
        READING.get()
    }
}

impl RaftEngine<'_> {
    fn open<'a>(args: &'a EngineArgs, common: &Common) -> Result<RaftEngine<'a>> {
        let scratch = common.create_scratch()?;
        let locks = files::copy(&args.paths.source, &args.files, scratch.path())?;
        let config = Config {
            dir: scratch.path().to_string_lossy().into_owned(),
            recovery_mode: RecoveryMode::AbsoluteConsistency,
            ..Config::default()
        };
        let engine =
            without_panic(|| Engine::open(config)).context("opening a copy of the source")?;

        let mut found = engine.raft_groups();
        found.retain(|region| has_data(&engine, *region));
        found.sort_unstable();

        let mut regions = BTreeMap::new();
        for (id, region) in args.states.regions(&found)? {
            ensure!(
                found.binary_search(&id).is_ok() || region.last_index.is_some(),
                "no region {id}; the source has {found:?}; if the region has no keys and is compacted to its \
                 end, confirm that with --last-index"
            );
            regions.insert(region.group.unwrap_or(id), (id, region));
        }

        Ok(RaftEngine {
            engine,
            states: &args.states,
            regions,
            _scratch: scratch,
            _locks: locks,
        })
    }

    /// Describes `region` of the source as the group `id`, with the values that the user has given.
    fn group(&self, id: u64, region: u64, given: &Region) -> Result<Group> {
        let states = self
            .states
            .states(given, |key| self.engine.get(region, key))?;
        let mut group = Group {
            id,
            base: states.truncated,
            last: self.last_index(region, &states, given.last_index)?,
            hard_state: states.hard_state,
            conf_state: states.conf_state,
            applied: states.applied,
            snapshot: None,
        };
        group.raise_commit_and_check()?;
        Ok(group)
    }

    /// Returns the last index of the real log, and checks that the source has the entries up to it.
    /// `given` is the value of `--last-index`.
    fn last_index(&self, region: u64, states: &States, given: Option<u64>) -> Result<u64> {
        let Base { index, term } = states.truncated;
        let last = self.engine.last_index(region).unwrap_or(0).max(index);
        let stored_term = self.term(region, index)?;

        // The user says that the log is empty. The later entries of the source can be replaced ones
        // only if the source lacks the real truncated entry.
        if (1..last).contains(&index) && given == Some(index) && stored_term != Some(term) {
            eprintln!(
                "raft-rocks-ctl: region {region}: left out the replaced entries up to {last}"
            );
            return Ok(index);
        }
        if let Some(given) = given
            && given != last
        {
            bail!(
                "the log ends at {last}, not at {given}; correct --last-index, or name the directory with the \
                 newest files with --spill-dir"
            );
        }

        if last == index {
            // No later entry can confirm the truncated one, on which the node's votes depend.
            let is_plausible = match stored_term {
                Some(stored_term) => stored_term == term,
                None => index <= states.hard_state.commit,
            };
            ensure!(
                is_plausible || given.is_some(),
                "the source does not confirm entry {index} of term {term}; correct --truncated-index and \
                 --truncated-term, or give --last-index {index} if the application's log ends there"
            );
            return Ok(last);
        }

        self.check_first_entry(region, states, stored_term, given)?;
        Ok(last)
    }

    /// Checks that the entry after the truncated one exists and belongs to the real log.
    /// `stored_term` is the term that the source has at the truncated index.
    fn check_first_entry(
        &self,
        region: u64,
        states: &States,
        stored_term: Option<u64>,
        given_last: Option<u64>,
    ) -> Result<()> {
        let Base { index, term } = states.truncated;
        let first = self.engine.first_index(region).unwrap_or(0);
        let next_term = self.term(region, index + 1)?.with_context(|| {
            format!(
                "the entries [{}, {first}) are missing; if they are applied, give index and term of the last \
                 applied entry as --truncated-index and --truncated-term",
                index + 1
            )
        })?;

        let found = match stored_term {
            Some(stored_term) if stored_term == term => return Ok(()),
            Some(stored_term) => format!("entry {index} has term {stored_term}"),
            None if index == 0 => return Ok(()),
            None => format!("entry {} has term {next_term}", index + 1),
        };

        // The leader of a term writes one sequence of entries. An entry with the term of a replaced
        // predecessor is thus replaced too, and one with the truncated term is real.
        let is_replaced = next_term < term || Some(next_term) == stored_term;
        let is_committed = states.hard_state.commit.max(states.applied) > index;
        let is_proven = next_term == term || given_last.is_some() || is_committed;
        ensure!(
            is_proven && !is_replaced,
            "{found} in the source, but the truncated term is {term}; if --truncated-term is right, the entries \
             after {index} may be replaced ones: give the application's --last-index, which is {index} if its \
             log is empty"
        );
        Ok(())
    }

    fn term(&self, region: u64, index: u64) -> Result<Option<u64>> {
        Ok(self.read(region, index)?.map(|entry| entry.term))
    }

    fn read(&self, region: u64, index: u64) -> Result<Option<Entry>> {
        READING.set(index);
        let read = without_panic(|| self.engine.get_entry::<AnyEntry>(region, index));
        let Some(message) = read.with_context(|| format!("reading entry {index}"))? else {
            return Ok(None);
        };

        match Entry::parse_from_bytes(&message.write_to_bytes()?) {
            Ok(entry) if entry.index == index => Ok(Some(entry)),
            _ => bail!("entry {index} is no eraftpb.Entry; {REPLACE}"),
        }
    }
}

impl Layout for RaftEngine<'_> {
    fn groups(&self) -> Result<Vec<Group>> {
        let groups = self.regions.iter().map(|(id, (region, given))| {
            let group = self.group(*id, *region, given);
            group.with_context(|| format!("region {region}"))
        });
        groups.collect()
    }

    fn entry(&self, group: &Group, index: u64) -> Result<Entry> {
        let (region, _) = self.regions.get(&group.id).context("unknown group")?;
        let entry = self.read(*region, index);
        let entry =
            entry.and_then(|entry| entry.with_context(|| format!("entry {index} is missing")));
        entry.with_context(|| format!("region {region}"))
    }
}

/// Returns whether a region has an entry or a key. The library also lists those that only a command
/// names.
fn has_data(engine: &Engine, region: u64) -> bool {
    let mut has_key = false;
    let reverse = false;
    let scanned = engine.scan_raw_messages(region, None, None, reverse, |_, _| {
        has_key = true;
        // One key is enough, so the scan stops here.
        false
    });
    has_key || scanned.is_err() || engine.last_index(region).is_some()
}

/// Calls the library, and turns a panic into an error. The library panics if batches with valid
/// checksums contradict each other or their headers.
fn without_panic<T>(call: impl FnOnce() -> raft_engine::Result<T>) -> Result<T> {
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));
    let result = panic::catch_unwind(AssertUnwindSafe(call));
    panic::set_hook(hook);

    match result {
        Ok(result) => Ok(result?),
        Err(_) => Err(anyhow!("the files contradict each other; {REPLACE}")),
    }
}
