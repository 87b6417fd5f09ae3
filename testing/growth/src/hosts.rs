//! `make hosts`: the costs of many groups on one thread, for a `Host` and for the two alternatives.
//!
//! Each group has a replica in each of three stores, which pass their messages on without a
//! transport. The first replica leads. A round of the load proposes one command in each group, which
//! puts one row.

mod load;
mod lone;
mod memory;
mod plain;
mod shared;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::{Args, value_parser};
use raft_rocks::{RaftStore, Stats};
use raft_rocks_testkit::report;
use raft_rocks_testkit::results::Results;

use self::load::{COMMANDS, Contender, VOTERS, options};
use self::lone::LoneNodes;
use self::plain::PlainLoop;
use self::shared::Hosts;
use crate::clock;

const SETTING: &str = "Three replicas of each group in one thread, without a transport. Times are \
                       the CPU time of all threads. Syncs are those of one store.";

/// Three election timeouts, so that the work which is due once in each of them counts.
const IDLE_TICKS: u32 = 60;

#[derive(Args)]
pub struct Arguments {
    /// The numbers of groups
    #[arg(long, value_delimiter = ',', default_value = "16,256,1000", value_parser = value_parser!(u64).range(1..))]
    groups: Vec<u64>,

    /// Runs of each contender, in turns
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,

    /// Directory for the stores; all files are removed afterwards
    #[arg(long, value_name = "DIR", default_value = "target/bench/data")]
    dir: PathBuf,

    /// Directory for the report
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    out: PathBuf,

    /// Only print the peak memory of a process with one host
    #[arg(long, hide = true)]
    memory: bool,
}

type Figures = Vec<(&'static str, f64)>;

pub fn run(arguments: &Arguments) -> Result<()> {
    let dir = &arguments.dir;
    fs::create_dir_all(dir)?;
    if arguments.memory {
        return memory::print_peak(dir, &arguments.groups);
    }

    let mut results = Results {
        setting: SETTING.to_owned(),
        ..Results::default()
    };
    print!("{}", report::introduction(&results));

    for &groups in &arguments.groups {
        let [mut hosts, mut plain, mut lone] = [Vec::new(), Vec::new(), Vec::new()];
        for _ in 0..arguments.rounds {
            let mut figures = measure::<Hosts>(dir, groups, COMMANDS)?;
            figures.push((
                "peak memory of one host, MiB",
                memory::peak_mib(dir, groups)?,
            ));
            hosts.push(figures);
            plain.push(measure::<PlainLoop>(dir, groups, COMMANDS)?);
            lone.push(measure::<LoneNodes>(dir, groups, COMMANDS)?);
        }

        let table = format!("{groups} groups");
        results.add_runs(&table, "Host", &hosts);
        results.add_runs(&table, "RawNodes with a StoreBatch", &plain);
        results.add_runs(&table, "DurableNodes", &lone);
        print!("{}", report::table(&results, &table));
    }

    fs::create_dir_all(&arguments.out)?;
    Ok(report::write(&results, &arguments.out, "hosts")?)
}

/// Runs a contender on new stores below `parent`, with at least this many commands.
fn measure<C: Contender>(parent: &Path, groups: u64, commands: u64) -> Result<Figures> {
    let dir = tempfile::tempdir_in(parent)?;
    let path_of = |id: u64| dir.path().join(id.to_string());
    let stores = VOTERS.map(|id| RaftStore::create(path_of(id), options()));
    let stores = stores.into_iter().collect::<Result<Vec<_>, _>>()?;
    let total = |count: fn(Stats) -> u64| {
        let counts = stores.iter().map(|store| count(store.stats()));
        counts.sum::<u64>() as f64
    };

    let mut contender = C::create(&stores, groups)?;
    let creation_syncs = total(|stats| stats.wal_syncs) / VOTERS.len() as f64;

    let rounds = u32::try_from(commands.div_ceil(groups))?;
    let batches_before = total(|stats| stats.batches);
    let round_time = clock::mean(rounds, |_| {
        ensure!(contender.propose()? == groups, "a command was not applied");
        Ok(())
    })?;
    let batches_per_round = (total(|stats| stats.batches) - batches_before) / f64::from(rounds);

    let tick_time = clock::mean(IDLE_TICKS, |_| contender.tick())?;

    drop((contender, stores));
    let store = RaftStore::open(path_of(1), options())?;
    C::restart(&store, groups)?;

    let groups = groups as f64;
    let nodes = groups * VOTERS.len() as f64;
    Ok(vec![
        ("writes to RocksDB per command", batches_per_round / groups),
        (
            "time per command, us",
            round_time.as_secs_f64() * 1e6 / groups,
        ),
        (
            "idle tick of a node, us",
            tick_time.as_secs_f64() * 1e6 / nodes,
        ),
        (
            "syncs to create the groups and elect their leaders",
            creation_syncs,
        ),
        ("syncs to restart them", store.stats().wal_syncs as f64),
    ])
}

#[cfg(test)]
mod tests {
    use raft_rocks_testkit::memory_dir;

    use super::*;

    #[test]
    fn each_contender_applies_all_commands() {
        let dir = memory_dir();

        let results = [
            measure::<Hosts>(&dir, 4, 12),
            measure::<PlainLoop>(&dir, 4, 12),
            measure::<LoneNodes>(&dir, 4, 12),
        ];

        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }
}
