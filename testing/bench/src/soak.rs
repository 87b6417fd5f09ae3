//! The soak test: the resources of a store must follow its live data, not its history.
//!
//! In each round, groups are written, compacted, destroyed and replaced at random. Then all logs
//! are compacted and the writes pause, so that every round ends with the same live data.

mod plot;
mod usage;

use std::fs;

use anyhow::{Context as _, Result, ensure};
use raft_rocks::raft::eraftpb::ConfState;
use raft_rocks::{RaftStore, StoreOptions};

use self::usage::{RESOURCES, Resource, Round, TABLES_AT_REST_MIB_MAX, Usage};
use crate::args::SoakArgs;
use crate::entries::{Noise, Source};

const FAMILY: &str = "application";
const ENTRY_BYTES: usize = 4 << 10;
const BATCH_ENTRIES: usize = 32;
const BATCHES_PER_MIB: u64 = (1 << 20) / (ENTRY_BYTES * BATCH_ENTRIES) as u64;
const KEPT_ENTRIES: u64 = 4;
/// This is twice the limit of an inline snapshot, so half of the snapshots are files.
const SNAPSHOT_BYTES_MAX: usize = 128 << 10;

struct Workload {
    random: fastrand::Rng,
    noise: Noise,
    /// The id of each current group, and the source of its entries.
    logs: Vec<(u64, Source)>,
    last_id: u64,
    batches: u64,
    only_logs: bool,
}

impl Workload {
    fn new(args: &SoakArgs) -> Self {
        let noise = Noise::new(args.seed);
        let logs = (1..=args.groups).map(|id| (id, Source::new(noise.clone(), id)));
        Workload {
            random: fastrand::Rng::with_seed(args.seed),
            logs: logs.collect(),
            noise,
            last_id: args.groups,
            batches: 0,
            only_logs: args.only_logs,
        }
    }

    /// Appends to a random group, and sometimes compacts or replaces it.
    fn step(&mut self, store: &RaftStore) -> Result<()> {
        let (mut id, mut source) = self.logs.swap_remove(self.random.usize(..self.logs.len()));
        let group = store.group(id)?;
        let mut entries = Vec::new();
        let hard_state = source.hard_state();
        source.fill(&mut entries, BATCH_ENTRIES, ENTRY_BYTES);

        let mut batch = group.batch().append(&entries).set_hard_state(&hard_state);
        self.batches += 1;
        if !self.only_logs && self.batches.is_multiple_of(16 * BATCHES_PER_MIB) {
            // Tables of rising keys never overlap, so RocksDB has no reason to merge them.
            batch = batch.put(FAMILY, self.batches.to_be_bytes(), []);
        }
        batch.write()?;

        match self.random.u32(..64) {
            0 => {
                store.destroy_group(id)?;
                // Half of the new groups reuse the id of the destroyed one.
                if self.random.bool() {
                    self.last_id += 1;
                    id = self.last_id;
                }
                source = Source::new(self.noise.clone(), id);
            }
            1..=3 => self.compact(store, id)?,
            _ => {}
        }
        self.logs.push((id, source));
        Ok(())
    }

    fn compact(&mut self, store: &RaftStore, id: u64) -> Result<()> {
        let group = store.group(id)?;
        let end = group.log_range().end;
        let state = vec![7; self.random.usize(..SNAPSHOT_BYTES_MAX)];
        group.create_snapshot(end - 1, &ConfState::from(([1], [])), &state)?;
        Ok(group.compact(end - KEPT_ENTRIES)?)
    }

    /// Checks that each log can be read, and ends with its last appended entry.
    fn check_logs(&self, store: &RaftStore) -> Result<()> {
        for (id, source) in &self.logs {
            let group = store.group(*id)?;
            let entries = group.read_entries(group.log_range(), None)?;
            let last = entries.last().map_or(0, |entry| entry.index);
            ensure!(last == source.last_index(), "group {id} ends at {last}");
        }
        Ok(())
    }
}

/// Runs all rounds, draws `soak.svg`, and fails if a resource has grown.
pub fn run(args: &SoakArgs) -> Result<()> {
    fs::create_dir_all(&args.dir)?;
    fs::create_dir_all(&args.out)?;
    let dir = tempfile::tempdir_in(&args.dir)?;
    let family = if args.only_logs { None } else { Some(FAMILY) };
    let options = StoreOptions::default().with_column_families(family);
    let mut store = RaftStore::open_or_create(&dir, options.clone())?;

    let mut workload = Workload::new(args);
    let mut rounds = Vec::new();
    println!("seed {}", args.seed);
    for round in 1..=args.rounds {
        for _ in 0..args.round_mib * BATCHES_PER_MIB {
            workload.step(&store)?;
        }
        let loaded = Usage::measure(dir.path())?;

        for id in store.groups()? {
            workload.compact(&store, id)?;
        }
        // Restarts in the later rounds would hide the leaks of an open store.
        if round <= args.rounds / 3 || round == args.rounds {
            store.close()?;
            store = RaftStore::open_or_create(&dir, options.clone())?;
        }
        let at_rest = Usage::at_rest(dir.path())?;
        workload.check_logs(&store)?;

        let written_gib = (round * args.round_mib) as f64 / 1024.0;
        println!("{written_gib:.1} GiB written, at rest: {at_rest:.0?}");
        rounds.push(Round {
            written_gib,
            loaded,
            at_rest,
        });
    }

    plot::draw(&args.out.join("soak.svg"), &rounds).context("drawing soak.svg")?;

    let violations = violations(&rounds);
    ensure!(violations.is_empty(), "{}", violations.join("; "));
    println!(
        "no resource has grown; the plot is in {}",
        args.out.display()
    );
    Ok(())
}

/// Compares the last third of the rounds with the first.
fn violations(rounds: &[Round]) -> Vec<String> {
    let mut violations = Vec::new();
    let third = rounds.len().div_ceil(3);
    for resource in RESOURCES {
        let Resource { name, unit, .. } = resource;
        let values = rounds.iter().map(|round| (resource.value)(&round.at_rest));
        let early = values.clone().take(third).fold(0.0, f64::max);
        let late = values.rev().take(third).fold(0.0, f64::max);
        if late > early + resource.variation {
            violations.push(format!("{name} grew from {early:.0} to {late:.0} ({unit})"));
        }
    }

    let tables = rounds.iter().map(|round| round.at_rest.tables_mib);
    let tables = tables.fold(0.0, f64::max);
    if tables > TABLES_AT_REST_MIB_MAX {
        violations.push(format!("{tables:.0} MiB of tables remained at rest"));
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of descriptors may vary by 20. It rises by 10 in one run, and by 30 in the other.
    #[test]
    fn growth_is_a_violation_and_variation_is_not() {
        let round = |descriptors| Round {
            written_gib: 0.0,
            loaded: Usage::default(),
            at_rest: Usage {
                descriptors,
                ..Usage::default()
            },
        };

        assert!(violations(&[20.0, 35.0, 30.0].map(round)).is_empty());
        assert_eq!(violations(&[20.0, 35.0, 50.0].map(round)).len(), 1);
    }
}
