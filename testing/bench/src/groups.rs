//! The CPU time to open and to destroy many groups, each with a snapshot file.

use std::fs;
use std::path::Path;

use anyhow::Result;
use raft_rocks::raft::eraftpb::ConfState;
use raft_rocks::{RaftStore, StoreOptions};
use raft_rocks_bench::machine::cpu_time;

use crate::args::GroupsArgs;
use crate::entries::{Noise, Source};

/// Prints a table with a row for each number of groups.
pub fn run(args: &GroupsArgs) -> Result<()> {
    fs::create_dir_all(&args.dir)?;
    println!("| groups | open, CPU seconds | destroy, CPU seconds |\n|---|---|---|");

    for &count in &args.groups {
        let dir = tempfile::tempdir_in(&args.dir)?;
        create(dir.path(), count)?;

        let start = cpu_time()?;
        let store = RaftStore::open_or_create(dir.path(), StoreOptions::default())?;
        for id in store.groups()? {
            store.group(id)?;
        }
        let opened = cpu_time()?;

        (1..=count).try_for_each(|id| store.destroy_group(id))?;
        let destroyed = cpu_time()?;

        let open = (opened - start).as_secs_f64();
        let destroy = (destroyed - opened).as_secs_f64();
        println!("| {count} | {open:.3} | {destroy:.3} |");
    }
    Ok(())
}

/// Creates a closed store of `count` groups, each with ten entries and a snapshot file.
fn create(dir: &Path, count: u64) -> Result<()> {
    let mut options = StoreOptions::default();
    options.snapshot_inline_bytes_max = 0;
    let store = RaftStore::open_or_create(dir, options)?;

    let mut entries = Vec::new();
    Source::new(Noise::new(1), 0).fill(&mut entries, 10, 256);
    let groups: Result<Vec<_>, _> = (1..=count).map(|id| store.group(id)).collect();
    for group in groups? {
        group.append(&entries)?;
        group.create_snapshot(5, &ConfState::from(([1], [])), b"state")?;
    }
    Ok(store.close()?)
}
