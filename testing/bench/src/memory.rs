//! The memory of a store in three cases in which it could grow with the data.
//!
//! This process writes the store of a case. A new process then opens and measures it, so that no
//! figure includes memory that an allocator has kept from earlier work.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use raft_rocks::raft::eraftpb::Entry;
use raft_rocks::raft::{self, GetEntriesContext, RawNode, Storage as _, StorageError};
use raft_rocks::{
    FsyncPolicy, RaftMachineStorage, RaftStore, StateIndex, StoreOptions, raft_config,
};

use crate::{child, heap};

const NODE_ID: u64 = 1;

const COMMANDS: u64 = 40_000;
const COMMAND_LEN: usize = 16 << 10;
const COMMANDS_PER_WRITE: u64 = 100;

const FAMILY: &str = "rows";
/// The number of rows, which have 400 MiB together.
const ROWS: u64 = 102_400;
const KEY_LEN: usize = 1 << 10;
const VALUE_LEN: usize = 3 << 10;
const ROWS_PER_WRITE: u64 = 1000;

const GROUPS: u64 = 100;
const LEADER_CHANGES: u64 = 3;
const MESSAGE_BYTES: u64 = 1 << 20;
/// The commands in each group's log, which fill more than a message.
const MISSED_COMMANDS: u64 = 80;
const FETCH_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args)]
pub struct MemoryArgs {
    /// Directory for the stores, which need 1 GiB; all files are removed afterwards
    #[arg(long, value_name = "DIR", default_value = "target/bench/data")]
    dir: PathBuf,

    /// Cases to measure
    #[arg(long, value_delimiter = ',', default_value = "restart,indexes,fetches")]
    cases: Vec<Case>,

    /// Number of commands, rows and groups, as a percentage of the full load
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    percent: u64,
}

/// Arguments of the process that measures one case.
#[derive(Args)]
pub struct RunArgs {
    case: Case,
    dir: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum Case {
    /// The guide's loop restarts with 40,000 committed commands of 16 KiB
    Restart,
    /// A store opens with 400 MiB of rows whose keys have 1 KiB and a common prefix
    Indexes,
    /// 100 groups change their leader three times while they fetch entries for a follower
    Fetches,
}

/// Prints a table with a row for each case.
pub fn run(args: &MemoryArgs) -> Result<()> {
    std::fs::create_dir_all(&args.dir)?;
    println!("| case | figure | MiB |");
    println!("|---|---|---:|");

    let scaled = |count: u64| count * args.percent / 100;
    for case in &args.cases {
        let dir = tempfile::tempdir_in(&args.dir)?;
        let options = case.options().with_fsync(FsyncPolicy::Never);
        let store = RaftStore::create(&dir, options)?;
        match case {
            Case::Restart => write_log(&store.group(0)?, scaled(COMMANDS))?,
            Case::Indexes => write_rows(&store.group(0)?, scaled(ROWS))?,
            Case::Fetches => {
                for id in 0..scaled(GROUPS) {
                    write_log(&store.group(id)?, MISSED_COMMANDS)?;
                }
            }
        }
        store.close()?;

        let name = case.to_possible_value().context("a case has no name")?;
        let status = Command::new(std::env::current_exe()?)
            .args(["memory-run", name.get_name()])
            .arg(dir.path())
            .stdin(Stdio::null())
            .status()?;
        ensure!(status.success(), "the case {} failed", name.get_name());
    }
    Ok(())
}

/// Measures one case on the store that [`run`] has written, and prints its row of the table.
pub fn measure(args: &RunArgs) -> Result<()> {
    let dir = &args.dir;
    let (label, bytes) = match args.case {
        Case::Restart => ("restart | peak of the heap", measure_restart(dir)?),
        Case::Indexes => ("indexes | resident after the open", measure_open(dir)?),
        Case::Fetches => ("fetches | heap with empty logs", measure_fetches(dir)?),
    };

    println!("| {label} | {:.1} |", bytes as f64 / f64::from(1 << 20));
    Ok(())
}

impl Case {
    fn options(self) -> StoreOptions {
        match self {
            Case::Indexes => StoreOptions::default().with_column_families([FAMILY]),
            Case::Restart | Case::Fetches => StoreOptions::default(),
        }
    }
}

/// Founds a group with one voter, and appends committed commands of term 1 that are not applied.
fn write_log(storage: &RaftMachineStorage, count: u64) -> Result<()> {
    storage.bootstrap((vec![NODE_ID], []), b"")?;

    let first = storage.log_range().end;
    let end = first + count;
    for low in (first..end).step_by(COMMANDS_PER_WRITE as usize) {
        storage.append(&commands(low..end.min(low + COMMANDS_PER_WRITE)))?;
    }
    Ok(storage.set_commit(end - 1)?)
}

fn commands(indexes: Range<u64>) -> Vec<Entry> {
    let command = |index| {
        let mut entry = Entry::default();
        entry.index = index;
        entry.term = 1;
        entry.data = vec![7; COMMAND_LEN].into();
        entry
    };
    indexes.map(command).collect()
}

/// Writes rows whose keys differ only in their last bytes, like the paths in a deep directory.
fn write_rows(storage: &RaftMachineStorage, count: u64) -> Result<()> {
    let mut random = fastrand::Rng::with_seed(1);
    let mut value = [0; VALUE_LEN];

    for first in (0..count).step_by(ROWS_PER_WRITE as usize) {
        let mut batch = storage.batch();
        for row in first..count.min(first + ROWS_PER_WRITE) {
            random.fill(&mut value);
            batch = batch.put(FAMILY, key_of(row), value);
        }
        batch.write()?;
    }
    Ok(())
}

fn key_of(row: u64) -> String {
    format!("{row:/>KEY_LEN$}")
}

/// Returns the peak of the heap while a node starts and applies its log.
fn measure_restart(dir: &Path) -> Result<u64> {
    heap::start_counting();
    let storage = RaftMachineStorage::open(dir, Case::Restart.options())?;
    let commit = storage.hard_state().commit;
    let mut raw = start_node(storage)?;

    // This is the loop of the guide, for a node without peers and a machine without a state.
    let mut applied = 0;
    while raw.has_ready() {
        let mut ready = raw.ready();
        raw.store().write_ready(&ready)?;

        let mut committed = ready.take_committed_entries();
        committed.extend(raw.advance_append(ready).take_committed_entries());
        if let Some(last) = committed.last() {
            applied = last.index;
        }
        raw.advance_apply();
    }

    ensure!(applied == commit, "applied {applied} of {commit} entries");
    Ok(heap::peak_bytes())
}

/// Starts a node as the guide does, with the state of the stored snapshot.
fn start_node(storage: RaftMachineStorage) -> Result<RawNode<RaftMachineStorage>> {
    let snapshot = storage.snapshot_metadata().context("missing snapshot")?;
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let state = StateIndex::Memory(snapshot.index);
    Ok(storage.start_node(&raft_config(NODE_ID), state, &logger)?)
}

/// Returns the resident memory that an open adds. Unlike the heap, it includes RocksDB's memory.
fn measure_open(dir: &Path) -> Result<u64> {
    let kib_before = child::anonymous_resident()?;
    let store = RaftStore::open(dir, Case::Indexes.options())?;
    let kib_after = child::anonymous_resident()?;

    let row = store.database().get(FAMILY, key_of(0))?;
    ensure!(row.is_some(), "the first row is missing");
    Ok(kib_after.saturating_sub(kib_before) << 10)
}

/// Returns the heap that remains after fetches whose results no leader has taken.
fn measure_fetches(dir: &Path) -> Result<u64> {
    heap::start_counting();
    let store = RaftStore::open(dir, Case::Fetches.options())?;
    let (sender, fetched) = mpsc::channel();
    let on_fetched = Arc::new(move |context| sender.send(context).unwrap_or_default());

    let mut groups = Vec::new();
    for id in store.groups()? {
        let group = store.group(id)?;
        group.set_async_fetch(Some(on_fetched.clone()))?;
        groups.push(group);
    }

    // In each term, the follower needs the entries from another index on.
    for change in 0..LEADER_CHANGES {
        for group in &groups {
            start_fetch(group, group.log_range().start + change)?;
        }
        for _ in &groups {
            fetched.recv_timeout(FETCH_TIMEOUT)?;
        }
        for group in &groups {
            begin_next_term(group)?;
        }
    }

    for group in &groups {
        let end = group.log_range().end;
        group.create_snapshot(end - 1, &group.conf_state(), b"")?;
        group.compact(end)?;
        ensure!(group.log_range().is_empty(), "a log is not empty");
    }
    Ok(heap::live_bytes())
}

/// Reads the uncached entries from `low` on, as a leader does for a follower.
fn start_fetch(group: &RaftMachineStorage, low: u64) -> Result<()> {
    let can_async = true;
    let context = GetEntriesContext::empty(can_async);
    let read = group.entries(low, group.log_range().end, Some(MESSAGE_BYTES), context);

    let deferred = raft::Error::Store(StorageError::LogTemporarilyUnavailable);
    ensure!(read.err() == Some(deferred), "a read was not deferred");
    Ok(())
}

fn begin_next_term(group: &RaftMachineStorage) -> Result<()> {
    let mut hard_state = group.hard_state();
    hard_state.term += 1;
    Ok(group.set_hard_state(&hard_state)?)
}
