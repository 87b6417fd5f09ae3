//! One node with default options, and its clients.

mod rows;
mod system;

use std::sync::Arc;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_rocks_grpc::{Consistency, Node, Options};
use raft_rocks_testkit::slow_syncs;
use raft_rocks_testkit::statistics::percentile;
use serde_json::json;
use tokio::runtime::{Builder, Handle};

use self::rows::{FAMILY, Values};
use crate::Result;
use crate::load::{Clients, Costs, Indexes, Measurement, Order, Settings, Usage, WORK_TIME};

/// With this many keys, the rows take 16 MiB.
const KEYS: u64 = 1 << 17;
const WORKER_THREADS: usize = 2;
/// A node has settled when it writes less than `QUIET_BYTES` in this time.
const QUIET_TIME: Duration = Duration::from_secs(1);
const QUIET_BYTES: u64 = 100_000;

slow_syncs!();

/// Runs the node until its input ends.
pub fn serve(settings: Settings) -> Result<()> {
    slow_syncs::delay_by(settings.load.sync_delay());
    let runtime = Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .enable_all()
        .build()?;
    let host = Arc::new(Host {
        node: runtime.block_on(start(&settings))?,
        command_bytes: settings.row_bytes(),
        results: Mutex::default(),
    });

    let node = &host.node;
    let sizes = settings.sizes;
    for line in std::io::stdin().lines() {
        let answer = match serde_json::from_str(&line?)? {
            Order::StartClients => {
                host.start_clients(settings.load.clients(sizes), runtime.handle());
                continue;
            }
            Order::Measure(time) => json!(host.measure(time)?),
            Order::Fill => json!(runtime.block_on(rows::fill(node, sizes))?),
            Order::Overwrite => json!(runtime.block_on(rows::overwrite(node, sizes))?),
            Order::Read => json!(runtime.block_on(rows::read(node))?),
            Order::HashRows => json!(runtime.block_on(rows::hash(node))?),
            Order::ShowIndexes => json!(indexes(node)?),
            Order::Settle => json!(settle()?),
        };
        println!("{answer}");
    }
    Ok(())
}

fn indexes(node: &Node<Values>) -> Result<Indexes> {
    let status = node.status().raft.ok_or("the node is no member")?;
    Ok(Indexes {
        first: status.first_index,
        last: status.last_index,
        commit: status.commit_index,
        applied: status.applied_index,
    })
}

/// Waits until the process hardly writes, and returns its usage.
fn settle() -> Result<Usage> {
    loop {
        let before = system::usage()?;
        sleep(QUIET_TIME);

        let usage = system::usage()?;
        if usage.written_bytes - before.written_bytes < QUIET_BYTES {
            system::reset_peak_memory()?;
            return Ok(usage);
        }
    }
}

/// Starts the node, and prints its address. Prints whether it leads once it has all voters.
async fn start(settings: &Settings) -> Result<Node<Values>> {
    let options = Options::new(&settings.address)
        .number(settings.number)
        .seeds(&settings.seed);
    let is_new = !settings.dir.exists();
    let node = Node::start(&settings.dir, Values::new(settings), options).await?;
    if is_new && settings.seed.is_none() {
        node.init().await?;
    }
    println!("{}", json!(node.status().address));

    let voters = settings.voters() as usize;
    let patient = node.with_timeout(WORK_TIME);
    let forming =
        patient.wait_for(|status| status.voters().len() >= voters && status.leader.is_some());
    println!("{}", forming.await?.leading_term.is_some());
    Ok(node)
}

/// A node, and the results of its clients since the start of the measurement.
struct Host {
    node: Node<Values>,
    command_bytes: usize,
    results: Mutex<Results>,
}

#[derive(Default)]
struct Results {
    /// The latency of each successful request, in seconds.
    latencies: Vec<f64>,
    last_success: Option<Instant>,
    longest_pause: Duration,
    failures: u64,
    wrong_outputs: u64,
}

impl Results {
    fn add_success(&mut self, begin: Instant) {
        self.latencies.push(begin.elapsed().as_secs_f64());
        self.end_pause();
    }

    fn end_pause(&mut self) {
        let now = Instant::now();
        if let Some(last) = self.last_success.replace(now) {
            self.longest_pause = self.longest_pause.max(now - last);
        }
    }
}

impl Host {
    fn start_clients(self: &Arc<Self>, clients: Clients, runtime: &Handle) {
        match clients {
            Clients::Writers(count) => {
                for _ in 0..count {
                    runtime.spawn(Arc::clone(self).keep_writing());
                }
            }
            Clients::Readers(count) => {
                for _ in 0..count {
                    runtime.spawn(Arc::clone(self).keep_reading());
                }
            }
            Clients::Arrivals { per_second } => {
                // The timers of tokio are too coarse for this pace.
                let host = Arc::clone(self);
                let runtime = runtime.clone();
                thread::spawn(move || host.write_at_random_times(per_second, &runtime));
            }
        }
    }

    async fn keep_writing(self: Arc<Self>) {
        loop {
            self.write(Instant::now()).await;
        }
    }

    /// Starts commands as a Poisson process. Each latency counts from the planned time.
    fn write_at_random_times(self: Arc<Self>, per_second: f64, runtime: &Handle) {
        let mut due = Instant::now();
        loop {
            due += Duration::from_secs_f64(-(1.0 - fastrand::f64()).ln() / per_second);
            sleep(due.saturating_duration_since(Instant::now()));

            let host = Arc::clone(&self);
            runtime.spawn(async move { host.write(due).await });
        }
    }

    async fn write(&self, begin: Instant) {
        let key = fastrand::u64(..KEYS);
        let mut command = vec![0; self.command_bytes];
        let (key_bytes, value) = command.split_at_mut(size_of::<u64>());
        key_bytes.copy_from_slice(&key.to_be_bytes());
        fastrand::fill(value);

        let result = self.node.propose(command).await;

        let mut results = self.results.lock();
        match result {
            Ok(output) if output == key => results.add_success(begin),
            Ok(_) => results.wrong_outputs += 1,
            Err(_) => results.failures += 1,
        }
    }

    async fn keep_reading(self: Arc<Self>) {
        loop {
            let begin = Instant::now();
            let key = fastrand::u64(..KEYS).to_be_bytes();
            let query = self.node.query(Consistency::Linearizable, move |_, rows| {
                rows.get(FAMILY, key)
            });

            match query.await {
                Ok(Ok(_)) => self.results.lock().add_success(begin),
                _ => self.results.lock().failures += 1,
            }
        }
    }

    /// Returns the results and the costs of this process during the next `time`.
    fn measure(&self, time: Duration) -> Result<Measurement> {
        let before = system::costs()?;
        let begin = Instant::now();
        *self.results.lock() = Results {
            last_success: Some(begin),
            ..Results::default()
        };

        sleep(time);

        let mut results = std::mem::take(&mut *self.results.lock());
        results.end_pause();
        let time = begin.elapsed();
        let after = system::costs()?;

        results.latencies.sort_unstable_by(f64::total_cmp);
        let latency_at = |percent| Duration::from_secs_f64(percentile(&results.latencies, percent));
        Ok(Measurement {
            time,
            successes: results.latencies.len() as u64,
            failures: results.failures,
            wrong_outputs: results.wrong_outputs,
            p50: latency_at(50),
            p99: latency_at(99),
            pause: results.longest_pause,
            costs: Costs {
                cpu_time: after.cpu_time - before.cpu_time,
                // The packets of a closed socket no longer count.
                packets: after.packets.saturating_sub(before.packets),
            },
        })
    }
}
