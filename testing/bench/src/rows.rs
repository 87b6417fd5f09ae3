//! The costs of a `RowMachine` on one node with default options, next to those of a tuned RocksDB.
//!
//! Both contenders load the same rows, and then take turns with the same operations. The counters
//! are those of the process, so a turn lasts until its flushes and compactions have ended.

use std::fs;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use raft_rocks::rocksdb::{self, AsColumnFamilyRef, DB, IteratorMode, PrefixRange, WriteBatch};
use raft_rocks::{RaftMachineStorage, Row, StoreOptions};
use raft_rocks_bench::disk::bytes_passed_to_write;
use raft_rocks_bench::machine::cpu_time;
use raft_rocks_bench::statistics::median;
use raft_rocks_node::{Context, DurableNode, MachineResult, NodeConfig, Outcome, RowMachine};

const ROWS: &str = "rows";
const JOBS: &str = "jobs";
const PREFIX_LEN: usize = 8;
const KEY_LEN: usize = 16;
const VALUE_LEN: usize = 134;
const ROWS_PER_PREFIX: u64 = 10;
const QUEUE_LEN: u64 = 100;
/// The number of commands that share a sync.
const BURST: u64 = 64;
const ROUNDS: u64 = 3;

#[derive(Args)]
pub struct RowsArgs {
    /// Directory for the stores, preferably in RAM; all files are removed afterwards
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    dir: PathBuf,

    /// Thousands of rows to load; the number of operations grows with it
    #[arg(long, value_name = "N", default_value = "1000")]
    thousands: NonZeroU64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Operation {
    Put,
    Update,
    Get,
    Scan,
    Drop,
    Queue,
    /// Fills the queue before the measurements.
    Push,
}

/// The lines of the table, with the operations of a turn for each thousand rows. A turn of puts
/// fills at least one memtable at the default size, and the drops never meet a prefix twice.
const CASES: [(Operation, &str, u64); 6] = [
    (Operation::Put, "put", 500),
    (Operation::Update, "update (get and put)", 400),
    (Operation::Get, "get", 100),
    (Operation::Scan, "scan of ten rows", 50),
    (Operation::Drop, "drop of ten rows by prefix", 10),
    (Operation::Queue, "queue (pop and push)", 50),
];

/// An operation on a row. Its encoding is a byte for the operation, the key and the value.
struct Command<'a> {
    operation: Operation,
    key: &'a [u8],
    value: &'a [u8],
}

impl<'a> Command<'a> {
    /// Encodes the command with this number. Puts and drops visit each row in turn, and reads
    /// choose theirs at random.
    fn encode(operation: Operation, number: u64, rows: u64) -> Vec<u8> {
        let mut random = fastrand::Rng::with_seed(number << 8 | operation as u64);
        let key = match operation {
            Operation::Queue => u128::from(QUEUE_LEN + number),
            Operation::Push => u128::from(number),
            Operation::Put | Operation::Drop => key_of(number % rows, rows),
            Operation::Update | Operation::Get | Operation::Scan => {
                key_of(random.u64(..rows), rows)
            }
        };

        let mut bytes = Vec::with_capacity(1 + KEY_LEN + VALUE_LEN);
        bytes.push(operation as u8);
        bytes.extend(key.to_be_bytes());
        if !matches!(
            operation,
            Operation::Get | Operation::Scan | Operation::Drop
        ) {
            let mut noise = [0; VALUE_LEN / 2];
            random.fill(&mut noise);
            bytes.extend(noise);
            bytes.extend([b'x'; VALUE_LEN / 2]);
        }
        bytes
    }

    fn decode(bytes: &'a [u8]) -> Result<Self> {
        let (tag, row) = bytes.split_first().context("empty command")?;
        let (key, value) = row.split_at_checked(KEY_LEN).context("short command")?;
        let operation = CASES
            .iter()
            .map(|(operation, ..)| *operation)
            .chain([Operation::Push])
            .find(|operation| *operation as u8 == *tag)
            .context("unknown command")?;
        Ok(Command {
            operation,
            key,
            value,
        })
    }

    fn prefix(&self) -> PrefixRange<&'a [u8]> {
        PrefixRange(self.key.split_at(PREFIX_LEN).0)
    }
}

/// Returns the key of a row. Consecutive rows have different prefixes, in a scattered order.
fn key_of(row: u64, rows: u64) -> u128 {
    let prefixes = rows / ROWS_PER_PREFIX;
    let prefix = fastrand::Rng::with_seed(row % prefixes).u64(..);
    u128::from(prefix) << 64 | u128::from(row / prefixes)
}

trait Contender {
    /// Executes the commands, and makes their changes durable with one sync.
    fn execute(&mut self, commands: Vec<Vec<u8>>) -> Result<()>;

    /// Returns the number of rows in a family, and the first of them.
    fn summary(&self, family: &str) -> Result<(usize, Option<Row>)>;
}

struct Tables;

impl RowMachine for Tables {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![ROWS, JOBS]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        let command = Command::decode(command)?;
        let Command { key, value, .. } = command;
        match command.operation {
            Operation::Put => context.put(ROWS, key, value),
            Operation::Update => {
                context.get(ROWS, key)?.context("missing row")?;
                context.put(ROWS, key, value);
            }
            Operation::Drop => context.delete_range(ROWS, command.prefix()),
            Operation::Queue => {
                let oldest = context.stored()?.scan(JOBS, ..)?.next();
                context.delete(JOBS, oldest.context("empty queue")??.0);
                context.put(JOBS, key, value);
            }
            Operation::Push => context.put(JOBS, key, value),
            Operation::Get | Operation::Scan => return Err("a read was proposed".into()),
        }
        Ok(())
    }
}

fn start_node(dir: &Path) -> Result<DurableNode<Tables>> {
    let options = StoreOptions::default().with_column_families(Tables.families());
    let storage = RaftMachineStorage::create(dir, options)?;
    Ok(DurableNode::bootstrap(
        storage,
        NodeConfig::new("rows", 1),
        Tables,
        &[1],
    )?)
}

impl Contender for DurableNode<Tables> {
    fn execute(&mut self, commands: Vec<Vec<u8>>) -> Result<()> {
        for bytes in commands {
            let command = Command::decode(&bytes)?;
            let store = self.storage().store();
            match command.operation {
                Operation::Get => check_get(store.database().get(ROWS, command.key)?)?,
                Operation::Scan => check_scan(store.database().scan(ROWS, command.prefix())?)?,
                _ => {
                    self.propose(bytes)?;
                }
            }
        }

        for (_, outcome) in self.handle_readies(drop)? {
            ensure!(
                outcome == Outcome::Applied(()),
                "a command ended as {outcome:?}"
            );
        }
        Ok(())
    }

    fn summary(&self, family: &str) -> Result<(usize, Option<Row>)> {
        let database = self.storage().store().database();
        let first = database.scan(family, ..)?.next().transpose()?;
        Ok((database.scan(family, ..)?.count(), first))
    }
}

/// RocksDB without a Raft log. Its reads ignore the unwritten batch, which favours it a little.
struct Rocks {
    db: DB,
    /// The key at which the search for the oldest job begins, so that it passes no tombstones.
    cursor: Vec<u8>,
}

impl Rocks {
    fn open(dir: &Path) -> Result<Self> {
        let mut sst = rocksdb::BlockBasedOptions::default();
        sst.set_bloom_filter(10.0, false);
        sst.set_block_cache(&rocksdb::Cache::new_lru_cache(64 << 20));
        sst.set_data_block_index_type(rocksdb::DataBlockIndexType::BinaryAndHash);

        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_block_based_table_factory(&sst);
        options.set_compression_type(rocksdb::DBCompressionType::Lz4);
        options.set_write_buffer_size(64 << 20);
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(0.02);
        options.set_allow_concurrent_memtable_write(false);
        options.set_recycle_log_file_num(2);

        let families = [ROWS, JOBS].map(|name| (name, options.clone()));
        Ok(Rocks {
            db: DB::open_cf_with_opts(&options, dir, families)?,
            cursor: Vec::new(),
        })
    }
}

fn scan(
    db: &DB,
    family: &impl AsColumnFamilyRef,
    range: impl rocksdb::IterateBounds,
) -> impl Iterator<Item = Result<Row, rocksdb::Error>> {
    let mut options = rocksdb::ReadOptions::default();
    options.set_iterate_range(range);
    db.iterator_cf_opt(family, options, IteratorMode::Start)
}

impl Contender for Rocks {
    fn execute(&mut self, commands: Vec<Vec<u8>>) -> Result<()> {
        let db = &self.db;
        let rows = &db.cf_handle(ROWS).context("missing family")?;
        let jobs = &db.cf_handle(JOBS).context("missing family")?;

        let mut batch = WriteBatch::default();
        for bytes in commands {
            let command = Command::decode(&bytes)?;
            let Command { key, value, .. } = command;
            match command.operation {
                Operation::Put => batch.put_cf(rows, key, value),
                Operation::Update => {
                    check_get(db.get_cf(rows, key)?)?;
                    batch.put_cf(rows, key, value);
                }
                Operation::Get => check_get(db.get_cf(rows, key)?)?,
                Operation::Scan => check_scan(scan(db, rows, command.prefix()))?,
                Operation::Drop => {
                    let prefix = command.prefix().0;
                    batch.delete_range_cf(rows, prefix, &[prefix, &[u8::MAX]].concat());
                }
                Operation::Queue => {
                    // The queue is longer than a burst, so its oldest job is never in the batch.
                    let oldest = scan(db, jobs, self.cursor.as_slice()..).next();
                    let (oldest_key, _) = oldest.context("empty queue")??;
                    self.cursor = [&*oldest_key, &[0]].concat();
                    batch.delete_cf(jobs, oldest_key);
                    batch.put_cf(jobs, key, value);
                }
                Operation::Push => batch.put_cf(jobs, key, value),
            }
        }

        if !batch.is_empty() {
            db.write(batch)?;
            db.flush_wal(true)?;
        }
        Ok(())
    }

    fn summary(&self, family: &str) -> Result<(usize, Option<Row>)> {
        let family = &self.db.cf_handle(family).context("missing family")?;
        let first = scan(&self.db, family, ..).next().transpose()?;
        Ok((scan(&self.db, family, ..).count(), first))
    }
}

fn check_get(value: Option<Vec<u8>>) -> Result<()> {
    ensure!(value.is_some(), "a get has missed its row");
    Ok(())
}

fn check_scan<E>(rows: impl Iterator<Item = Result<Row, E>>) -> Result<()> {
    let count = rows.map_while(Result::ok).count() as u64;
    ensure!(count == ROWS_PER_PREFIX, "a scan has read {count} rows");
    Ok(())
}

/// The cost of one operation.
struct Cost {
    cpu_us: f64,
    written_bytes: f64,
}

fn take_turn(
    contender: &mut dyn Contender,
    operation: Operation,
    numbers: Range<u64>,
    rows: u64,
) -> Result<Cost> {
    let cpu_before = cpu_time()?;
    let bytes_before = bytes_passed_to_write()?;

    for first in numbers.clone().step_by(BURST as usize) {
        let burst = first..numbers.end.min(first + BURST);
        let commands = burst.map(|number| Command::encode(operation, number, rows));
        contender.execute(commands.collect())?;
    }
    wait_for_background_work()?;

    let count = (numbers.end - numbers.start) as f64;
    Ok(Cost {
        cpu_us: (cpu_time()? - cpu_before).as_secs_f64() * 1e6 / count,
        written_bytes: (bytes_passed_to_write()? - bytes_before) as f64 / count,
    })
}

/// Waits until all other threads of the process sleep, and have hardly run for a while.
fn wait_for_background_work() -> Result<()> {
    const INTERVAL: Duration = Duration::from_millis(30);

    loop {
        let before = cpu_time()?;
        std::thread::park_timeout(INTERVAL);
        let is_quiet = cpu_time()? - before < INTERVAL / 20;

        // A thread that waits for a core or the disk uses no CPU time either.
        let threads = fs::read_dir("/proc/self/task")?.flatten();
        let states =
            threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
        let awake_threads = states.filter(|state| !state.contains(") S ")).count();
        if is_quiet && awake_threads <= 1 {
            return Ok(());
        }
    }
}

fn median_cost(turns: &[Cost]) -> Cost {
    Cost {
        cpu_us: median(turns.iter().map(|cost| cost.cpu_us).collect()),
        written_bytes: median(turns.iter().map(|cost| cost.written_bytes).collect()),
    }
}

pub fn run(args: &RowsArgs) -> Result<()> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    let mut node = start_node(&dir.path().join("node"))?;
    let mut rocks = Rocks::open(&dir.path().join("rocksdb"))?;

    let rows = args.thousands.get() * 1000;
    for contender in [&mut node as &mut dyn Contender, &mut rocks] {
        take_turn(contender, Operation::Push, 0..QUEUE_LEN, rows)?;
        take_turn(contender, Operation::Put, 0..rows, rows)?;
    }

    println!(
        "| operation | CPU time of the node, us | of RocksDB, us | bytes written by the node | by RocksDB |"
    );
    println!("|---|---:|---:|---:|---:|");
    for (operation, label, per_thousand) in CASES {
        let count = args.thousands.get() * per_thousand;
        let mut node_turns = Vec::new();
        let mut rocks_turns = Vec::new();
        for round in 0..ROUNDS {
            let numbers = round * count..(round + 1) * count;
            node_turns.push(take_turn(&mut node, operation, numbers.clone(), rows)?);
            rocks_turns.push(take_turn(&mut rocks, operation, numbers, rows)?);
        }

        let ours = median_cost(&node_turns);
        let theirs = median_cost(&rocks_turns);
        println!(
            "| {label} | {:.1} | {:.1} | {:.0} | {:.0} |",
            ours.cpu_us, theirs.cpu_us, ours.written_bytes, theirs.written_bytes
        );
    }

    for family in [ROWS, JOBS] {
        ensure!(
            node.summary(family)? == rocks.summary(family)?,
            "the contenders differ in the column family {family:?}"
        );
    }
    Ok(())
}
