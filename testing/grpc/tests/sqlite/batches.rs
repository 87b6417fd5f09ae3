//! The benchmark of a transaction per batch against one per command.
#![cfg(target_os = "linux")]

use std::ffi::c_int;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_rocks_grpc::node::{Context, DataLocation, FrozenState, MachineResult, StateMachine};
use raft_rocks_grpc::testing::TestCluster;
use raft_rocks_grpc::{Consistency, Options};
use raft_rocks_testkit::{memory_dir, proc_counter, slow_syncs};
use tokio::task::JoinSet;

use crate::example::{Database, Output};
use crate::{add_note, add_user};

const RUNS: usize = 5;
const WRITERS: usize = 256;
const COMMANDS: u64 = 100_000;
const SYNC_TIME: Duration = Duration::from_millis(2);

/// Delays the syncs of SQLite like those of RocksDB, which calls `fdatasync`.
#[allow(unsafe_code, reason = "the signature is that of libc")]
#[unsafe(no_mangle)]
extern "C" fn fsync(descriptor: c_int) -> c_int {
    slow_syncs::sync_after_delay(descriptor)
}

/// The example's machine, which can also commit each command by itself.
struct Variant {
    database: Database,
    has_batches: bool,
}

impl StateMachine for Variant {
    type Output = Output;

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<Output> {
        let output = self.database.apply(command, context)?;
        if !self.has_batches {
            self.database.end_batch(context)?;
        }
        Ok(output)
    }

    fn end_batch(&mut self, context: &Context) -> MachineResult<()> {
        if self.has_batches {
            self.database.end_batch(context)?;
        }
        Ok(())
    }

    fn location(&self) -> DataLocation {
        self.database.location()
    }

    fn has_data(&self, context: &Context) -> MachineResult<bool> {
        self.database.has_data(context)
    }

    fn history_id(&self) -> Option<u64> {
        self.database.history_id()
    }

    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        self.database.check_command(command)
    }

    fn sync(&mut self, index: u64) -> MachineResult<bool> {
        self.database.sync(index)
    }

    fn freeze(&mut self, context: &Context) -> MachineResult<Option<FrozenState>> {
        self.database.freeze(context)
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context) -> MachineResult<()> {
        self.database.snapshot(out, context)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        self.database.restore(snapshot, context)
    }
}

/// Returns the bytes that this process has passed to its files and sockets.
fn written_bytes() -> f64 {
    proc_counter("/proc/self/io", "wchar:").unwrap() as f64
}

/// Returns the commands per second, and the bytes that all nodes write for each.
async fn measure(has_batches: bool) -> (f64, f64) {
    let new_machine = move |dir: &std::path::Path| Variant {
        database: Database::open(dir).unwrap(),
        has_batches,
    };
    let mut cluster = TestCluster::new_in(memory_dir(), 3, new_machine);
    for number in 1..=3 {
        let defaults = Options::new(cluster.address(number)).seeds(cluster.seeds());
        cluster.start_with(number, defaults.number(number)).await;
    }
    let mut cluster = cluster.formed().await;
    let leader = cluster.node(cluster.leader().await).clone();
    leader.propose(add_user("ada")).await.unwrap().unwrap();

    let next_note = Arc::new(AtomicU64::new(0));
    let former_bytes = written_bytes();
    let start = Instant::now();

    let mut writers = JoinSet::new();
    for _ in 0..WRITERS {
        let leader = leader.clone();
        let next_note = Arc::clone(&next_note);
        writers.spawn(async move {
            while let note @ ..COMMANDS = next_note.fetch_add(1, Ordering::Relaxed) {
                let command = add_note("ada", &format!("{note:0100}"));
                leader.propose(command).await.unwrap().unwrap();
            }
        });
    }
    writers.join_all().await;

    for node in cluster.nodes().values() {
        node.query(Consistency::Linearizable, |_, _| ())
            .await
            .unwrap();
    }
    let rate = COMMANDS as f64 / start.elapsed().as_secs_f64();
    let bytes = (written_bytes() - former_bytes) / COMMANDS as f64;

    for number in 1..=3 {
        cluster.kill(number).await;
    }
    (rate, bytes)
}

fn medians(runs: &[(f64, f64)]) -> (f64, f64) {
    let (mut rates, mut bytes): (Vec<f64>, Vec<f64>) = runs.iter().copied().unzip();
    rates.sort_by(f64::total_cmp);
    bytes.sort_by(f64::total_cmp);
    (rates[RUNS / 2], bytes[RUNS / 2])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark; run it with --release and --nocapture"]
async fn compare_batches_with_single_commands() {
    slow_syncs::delay_by(SYNC_TIME);

    let mut batched = Vec::new();
    let mut single = Vec::new();
    for _ in 0..RUNS {
        batched.push(measure(true).await);
        single.push(measure(false).await);
    }

    let (batched_rate, batched_bytes) = medians(&batched);
    let (single_rate, single_bytes) = medians(&single);
    println!("| transaction | commands per second | bytes per command |\n|---|---:|---:|");
    println!("| per batch | {batched_rate:.0} | {batched_bytes:.0} |");
    println!("| per command | {single_rate:.0} | {single_bytes:.0} |");
    println!(
        "| ratio | {:.2} | {:.3} |",
        batched_rate / single_rate,
        batched_bytes / single_bytes
    );
}
