//! A long log that is kept: the bytes that it writes, its open, its cold reads, and its space after
//! a compaction.

use std::path::Path;

use anyhow::{Result, ensure};
use raft_rocks_bench::disk::{self, settled};
use raft_rocks_bench::harness::timed;
use raft_rocks_bench::machine::cpu_time;
use raft_rocks_bench::statistics::median;

use super::run::{Run, Scenario};
use crate::contenders::{self, Contender, Setup, Store};
use crate::entries::Source;
use crate::outcome::Outcome;

const BATCH: usize = 16;
const READ_ENTRIES: u64 = 1_000;
const READS: usize = 200;
/// One group in this many keeps its log when the others are compacted.
const IDLE_ONE_IN: usize = 16;
const MIB: f64 = (1 << 20) as f64;

/// Appends to `groups` in turn. The value is the written bytes per byte of data, after the
/// background work has ended.
pub fn kept(run: &mut Run, scenario: &Scenario, groups: u64, entry_bytes: usize) -> Result<()> {
    run.start(scenario);
    let settle = run.settings.settle;
    let seed = run.settings.seed;
    let appends_per_group = run.settings.kept_bytes / groups / (BATCH * entry_bytes) as u64;
    let last = appends_per_group * BATCH as u64;
    let data_bytes = (last * groups * entry_bytes as u64) as f64;
    let setup = Setup {
        groups,
        synced: false,
        prefill: false,
        file_bytes: run.settings.file_bytes,
        live_bytes: 0,
    };

    for system in scenario.participants(&run.systems) {
        let store = system.store().unwrap_or(Store::RaftRocks);
        let dir = run.logs.empty()?;

        // Write the logs, and close the store.
        let written_before = disk::bytes_written()?;
        let cpu_before = cpu_time()?;
        let contender = contenders::open(store, dir.path(), setup)?;
        let sources = (0..groups).map(|group| Source::new(run.noise.clone(), group));
        append(&*contender, sources.collect(), last, entry_bytes)?;
        settled(settle)?;
        contender.close()?;
        let written = disk::bytes_written()? - written_before;
        let cpu = cpu_time()? - cpu_before;

        // Reopen the store, and read from it.
        let read_before = disk::bytes_read()?;
        let (contender, open) = timed(|| contenders::open(store, dir.path(), setup))?;
        let read = disk::bytes_read()? - read_before;
        let written_before_compaction = settled(settle)?;
        let per_byte = written as f64 / data_bytes;
        let mut outcome = Outcome::value(scenario.name, system.name(), per_byte, "x", 1)
            .with_detail("cpu_s", cpu.as_secs_f64())
            .with_detail("open_ms", open.as_secs_f64() * 1e3)
            .with_detail("open_read_mib", read as f64 / MIB)
            .with_detail("cold_read_us", read_cold(&*contender, groups, last, seed)?);

        // Compact most logs completely, and measure the space that remains in use.
        if groups > 1 {
            let mut idle_groups = 0.0;
            for group in 0..groups {
                if (group as usize).is_multiple_of(IDLE_ONE_IN) {
                    idle_groups += 1.0;
                } else {
                    contender.compact(group, last + 1)?;
                }
            }
            contender.purge()?;

            let reclaim_written = settled(settle)? - written_before_compaction;
            let live = data_bytes * idle_groups / groups as f64;
            outcome = outcome
                .with_detail("disk_per_live", stored_bytes(dir.path())? as f64 / live)
                .with_detail("reclaim_written_mib", reclaim_written as f64 / MIB);
        }

        run.add(outcome);
        run.progress.inc(1);
    }
    Ok(())
}

/// Appends to the groups in turn until each log ends at `last`, and marks all entries as applied.
fn append(
    contender: &dyn Contender,
    mut sources: Vec<Source>,
    last: u64,
    entry_bytes: usize,
) -> Result<()> {
    let mut entries = Vec::new();
    for _ in 0..last / BATCH as u64 {
        for (group, source) in (0..).zip(&mut sources) {
            source.fill(&mut entries, BATCH, entry_bytes);
            contender.append(group, &mut entries, None)?;
        }
    }
    (0..sources.len() as u64).try_for_each(|group| contender.set_applied(group, last))
}

/// Returns the median time of reads at random places, in microseconds.
fn read_cold(contender: &dyn Contender, groups: u64, last: u64, seed: u64) -> Result<f64> {
    let mut random = fastrand::Rng::with_seed(seed);
    let count = READ_ENTRIES.min(last);
    let mut read = || {
        let group = random.u64(..groups);
        let low = random.u64(1..=last + 1 - count);
        let (entries, time) = timed(|| contender.fetch(group, low, low + count, None))?;
        ensure!(entries.len() as u64 == count, "a read lacks entries");
        Ok(time.as_secs_f64() * 1e6)
    };
    Ok(median((0..READS).map(|_| read()).collect::<Result<_>>()?))
}

/// Returns the length of all files but RocksDB's WALs and the reserve.
fn stored_bytes(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for file in std::fs::read_dir(dir)? {
        let path = file?.path();
        if path.is_dir() {
            bytes += stored_bytes(&path)?;
        } else if path.extension().is_none_or(|extension| extension != "log")
            && !path.ends_with("reserve")
        {
            bytes += path.metadata().map_or(0, |file| file.len());
        }
    }
    Ok(bytes)
}
