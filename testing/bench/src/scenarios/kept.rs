//! A long log that is kept: the bytes that it writes, its open, its cold reads, and its space after a compaction.

use std::path::Path;

use anyhow::{Result, ensure};
use raft_rocks_bench::disk::{self, settled};
use raft_rocks_bench::harness::{median, timed};
use raft_rocks_bench::machine::cpu_time;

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

/// Appends to `groups` in turn. The value is the written bytes per byte of data, after the background work has ended.
pub fn kept(run: &mut Run, scenario: &Scenario, groups: u64, bytes: usize) -> Result<()> {
    run.start(scenario);
    let (settle, seed) = (run.settings.settle, run.settings.seed);
    let last = run.settings.kept_bytes / groups / (BATCH * bytes) as u64 * BATCH as u64;
    let data = (last * groups * bytes as u64) as f64;
    let setup = Setup {
        groups,
        synced: false,
        prefill: false,
        file_bytes: run.settings.file_bytes,
        live_bytes: 0,
    };
    for system in scenario.participants(&run.systems) {
        let (store, dir) = (
            system.store().unwrap_or(Store::RaftRocks),
            run.logs.empty()?,
        );
        let (before, start) = (disk::bytes_written()?, cpu_time()?);
        let contender = contenders::open(store, dir.path(), setup)?;
        let sources = (0..groups).map(|group| Source::new(run.noise.clone(), group));
        append(&*contender, sources.collect(), last, bytes)?;
        settled(settle)?;
        contender.close()?;
        let (written, cpu) = (disk::bytes_written()? - before, cpu_time()? - start);

        let before = disk::bytes_read()?;
        let (contender, open) = timed(|| contenders::open(store, dir.path(), setup))?;
        let read = disk::bytes_read()? - before;
        let before = settled(settle)?;
        let mut outcome =
            Outcome::value(scenario.name, system.name(), written as f64 / data, "x", 1)
                .with_detail("cpu_s", cpu.as_secs_f64())
                .with_detail("open_ms", open.as_secs_f64() * 1e3)
                .with_detail("open_read_mib", read as f64 / MIB)
                .with_detail("cold_read_us", read_cold(&*contender, groups, last, seed)?);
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
            let reclaimed = settled(settle)? - before;
            let live = data * idle_groups / groups as f64;
            outcome = outcome
                .with_detail("disk_per_live", stored_bytes(dir.path())? as f64 / live)
                .with_detail("reclaim_written_mib", reclaimed as f64 / MIB);
        }
        run.add(outcome);
        run.progress.inc(1);
    }
    Ok(())
}

fn append(
    contender: &dyn Contender,
    mut sources: Vec<Source>,
    last: u64,
    bytes: usize,
) -> Result<()> {
    let mut entries = Vec::new();
    for _ in 0..last / BATCH as u64 {
        for (group, source) in (0..).zip(&mut sources) {
            source.fill(&mut entries, BATCH, bytes);
            contender.append(group, &mut entries, None)?;
        }
    }
    (0..sources.len() as u64).try_for_each(|group| contender.set_applied(group, last))
}

/// Returns the median time of reads at random places, in microseconds.
fn read_cold(contender: &dyn Contender, groups: u64, last: u64, seed: u64) -> Result<f64> {
    let (mut random, count) = (fastrand::Rng::with_seed(seed), READ_ENTRIES.min(last));
    let mut read = || {
        let (group, low) = (random.u64(..groups), random.u64(1..=last + 1 - count));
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
        } else if path.extension().is_none_or(|end| end != "log") && !path.ends_with("reserve") {
            bytes += path.metadata().map_or(0, |file| file.len());
        }
    }
    Ok(bytes)
}
