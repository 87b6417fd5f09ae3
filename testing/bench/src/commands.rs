//! The cost of a replicated command on three `DurableNode`s with default options, which run in one
//! thread and encode their messages.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use raft_rocks::{RaftMachineStorage, StoreOptions};
use raft_rocks_bench::machine::cpu_time;
use raft_rocks_bench::statistics::median;
use raft_rocks_node::{
    Context, DataLocation, DurableNode, Envelope, MachineResult, NodeConfig, Outcome, StateMachine,
};

const FAMILY: &str = "map";
const KEYS: u64 = 100_000;
const COMMAND_LEN: usize = 100;

#[derive(Args)]
pub struct CommandsArgs {
    /// Directory for the stores, preferably in RAM; all files are removed afterwards
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    dir: PathBuf,

    /// Locations of the machine's data
    #[arg(long, value_delimiter = ',', default_value = "memory,store")]
    data: Vec<Data>,

    /// Commands that are proposed before each call of `handle_readies`
    #[arg(long, value_name = "N", default_value = "64")]
    burst: NonZeroUsize,

    /// Bursts per round
    #[arg(long, value_name = "N", default_value = "2000")]
    bursts: NonZeroUsize,

    /// Rounds, of which the table shows the medians
    #[arg(long, value_name = "N", default_value = "5")]
    rounds: NonZeroUsize,

    /// Sets this option of raft-rs, so that a commit waits for the next entries or heartbeat
    #[arg(long)]
    skip_bcast_commit: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Data {
    Memory,
    Store,
}

/// A state machine whose commands each set a key, and return whether it existed.
struct Map {
    data: Data,
    rows: HashMap<Vec<u8>, Vec<u8>>,
}

impl StateMachine for Map {
    type Output = bool;

    fn location(&self) -> DataLocation {
        match self.data {
            Data::Memory => DataLocation::Memory,
            Data::Store => DataLocation::Store,
        }
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<bool> {
        let (key, value) = command.split_at(size_of::<u64>());
        if self.data == Data::Memory {
            return Ok(self.rows.insert(key.into(), value.into()).is_some());
        }

        let existed = context.get(FAMILY, key)?.is_some();
        context.put(FAMILY, key, value);
        Ok(existed)
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        for (key, value) in &self.rows {
            out.write_all(key)?;
            out.write_all(value)?;
        }
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        // The snapshot at index 1 is the empty one of the bootstrap.
        if context.index() > 1 {
            return Err("no node lags in this load".into());
        }
        Ok(())
    }
}

/// The costs of one command.
struct Costs {
    cpu_micros: f64,
    messages: f64,
    leader_writes: f64,
}

/// Prints a table with a row for each location of the data.
pub fn run(args: &CommandsArgs) -> Result<()> {
    std::fs::create_dir_all(&args.dir)?;
    println!("| per command | CPU time, us | messages | RocksDB writes of the leader |");
    println!("|---|---:|---:|---:|");

    for &data in &args.data {
        let rounds = (0..args.rounds.get()).map(|_| measure(args, data));
        let rounds: Vec<Costs> = rounds.collect::<Result<_>>()?;
        let typical = |cost: fn(&Costs) -> f64| median(rounds.iter().map(cost).collect());
        println!(
            "| {data:?} | {:.1} | {:.2} | {:.2} |",
            typical(|costs| costs.cpu_micros),
            typical(|costs| costs.messages),
            typical(|costs| costs.leader_writes),
        );
    }
    Ok(())
}

fn measure(args: &CommandsArgs, data: Data) -> Result<Costs> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    let start = |id| start(args, data, dir.path(), id);
    let mut nodes = [start(1)?, start(2)?, start(3)?];
    nodes[0].campaign();
    settle(&mut nodes, 0)?;

    let mut random = fastrand::Rng::with_seed(1);
    let mut messages = 0;
    let writes_before = nodes[0].storage().store().stats().batches;
    let cpu_before = cpu_time()?;
    for _ in 0..args.bursts.get() {
        for _ in 0..args.burst.get() {
            let mut command = random.u64(..KEYS).to_be_bytes().to_vec();
            command.resize(COMMAND_LEN, 7);
            nodes[0].propose(command)?;
        }
        messages += settle(&mut nodes, args.burst.get())?;
    }

    let commands = (args.bursts.get() * args.burst.get()) as f64;
    let writes = nodes[0].storage().store().stats().batches - writes_before;
    Ok(Costs {
        cpu_micros: (cpu_time()? - cpu_before).as_secs_f64() * 1e6 / commands,
        messages: messages as f64 / commands,
        leader_writes: writes as f64 / commands,
    })
}

fn start(args: &CommandsArgs, data: Data, dir: &Path, id: u64) -> Result<DurableNode<Map>> {
    let options = match data {
        Data::Memory => StoreOptions::default(),
        Data::Store => StoreOptions::default().with_column_families([FAMILY]),
    };
    let storage = RaftMachineStorage::create(dir.join(id.to_string()), options)?;

    let mut config = NodeConfig::new("commands", id);
    config.raft.skip_bcast_commit = args.skip_bcast_commit;
    let machine = Map {
        data,
        rows: HashMap::new(),
    };
    Ok(DurableNode::bootstrap(
        storage,
        config,
        machine,
        &[1, 2, 3],
    )?)
}

/// Exchanges all messages and returns their number. Fails unless `commands` are applied meanwhile.
fn settle(nodes: &mut [DurableNode<Map>; 3], commands: usize) -> Result<usize> {
    let mut messages = 0;
    let mut applied = 0;
    loop {
        let mut sent = Vec::new();
        for node in &mut *nodes {
            for (_, outcome) in node.handle_readies(|envelope| sent.push(envelope.to_bytes()))? {
                applied += usize::from(matches!(outcome, Outcome::Applied(_)));
            }
        }
        if sent.is_empty() {
            ensure!(
                applied == commands,
                "{applied} of {commands} commands were applied"
            );
            return Ok(messages);
        }

        messages += sent.len();
        for bytes in sent {
            let envelope = Envelope::from_bytes(&bytes?)?;
            if let Some(node) = nodes.get_mut(envelope.to() as usize - 1) {
                node.step(envelope)?;
            }
        }
    }
}
