//! Clients that append and read. All contenders have the same clients, whose own cost is
//! negligible.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier, OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use parking_lot::{Condvar, Mutex};
use raft_rocks::raft::eraftpb::Entry;
use raft_rocks_bench::harness::{Samples, join};

use crate::contenders::{Append, Contender, Done, System};
use crate::entries::{Noise, Source};

/// Entries that remain after a compaction; a log is compacted at twice their number or more.
const KEPT: u64 = 10_000;

/// The initial capacity for the latencies of a turn.
const LATENCIES_CAPACITY: usize = 1 << 12;

/// The threads of the clients. Each group has one append in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Model {
    /// A blocking thread per group.
    Threads,
    /// One thread for all groups, which submits the next append of a group when the last one is
    /// durable, as the poller of a raftstore does.
    Poller,
    /// One thread that writes the appends of all groups as one batch.
    Rounds,
}

impl Model {
    /// Returns the model of a system; `None` if it does not take part with this number of groups.
    pub fn of(system: System, groups: usize) -> Option<Model> {
        match (system, groups) {
            (System::RaftRocksThreads | System::RaftEngineWriterThreads, 1) => None,
            (System::RaftRocksBatch | System::RaftEngineBatch | System::RocksdbUntunedBatch, 1)
            | (System::RaftRocksQuick, _) => None,
            (
                System::RaftRocksBatch
                | System::RaftEngineBatch
                | System::RocksdbUntunedBatch
                | System::RocksdbTuned,
                2..,
            ) => Some(Model::Rounds),
            (System::RawAppend | System::RawOverwrite, 2..) => None,
            (System::RaftRocks | System::RaftRocksPlain | System::RaftEngineWriter, 2..) => {
                Some(Model::Poller)
            }
            _ => Some(Model::Threads),
        }
    }
}

/// The size of appends.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Entries per append.
    pub batch: usize,
    /// Data bytes per entry.
    pub bytes: usize,
    /// Number of groups that append concurrently.
    pub groups: usize,
    /// Whether each append has a hard state with a new commit index, as most Readies have.
    pub hard_state: bool,
}

impl Shape {
    /// Describes appends without hard states.
    pub const fn new(batch: usize, bytes: usize, groups: usize) -> Self {
        Shape {
            batch,
            bytes,
            groups,
            hard_state: false,
        }
    }

    /// Describes appends with a new commit index, as in the Readies of a follower.
    pub const fn ready(batch: usize, bytes: usize, groups: usize) -> Self {
        Shape {
            hard_state: true,
            ..Shape::new(batch, bytes, groups)
        }
    }
}

/// The result of a turn.
#[derive(Debug, Default)]
pub struct Burst {
    /// Latency of each append until its client knew that it was durable, in nanoseconds.
    pub latencies: Vec<u64>,
    /// Time from the first call until the last append was durable.
    pub elapsed: Duration,
}

impl Burst {
    /// Adds this turn of appends of `shape` to the samples.
    pub fn add_to(self, samples: &mut Samples, shape: Shape) {
        let entries = (self.latencies.len() * shape.batch) as f64;
        let per_s = entries / self.elapsed.as_secs_f64();
        let nanos = self.latencies.into_iter().map(|nanos| nanos as f64);
        samples.add(nanos, Some(per_s));
    }
}

/// The client of one group.
pub struct Client {
    group: u64,
    source: Source,
    entries: Vec<Entry>,
    first_index: u64,
    work: Duration,
}

impl Client {
    /// Creates the client of an empty log.
    pub fn new(group: u64, noise: &Noise) -> Self {
        Client {
            group,
            source: Source::new(noise.clone(), group),
            entries: Vec::new(),
            first_index: 1,
            work: Duration::ZERO,
        }
    }

    /// Continues a log that ends at `last`.
    pub fn after(mut self, last: u64) -> Self {
        self.source = self.source.after(last);
        self
    }

    /// Spends `work` of CPU time before each append, which does not count in its latency.
    pub fn with_work(mut self, work: Duration) -> Self {
        self.work = work;
        self
    }

    fn do_work(&self) {
        if self.work.is_zero() {
            return;
        }

        let start = Instant::now();
        while start.elapsed() < self.work {
            std::hint::spin_loop();
        }
    }

    /// Appends once and returns the latency.
    pub fn append(&mut self, contender: &dyn Contender, shape: Shape) -> Result<Duration> {
        self.do_work();

        let hard_state = shape.hard_state.then(|| self.source.hard_state());
        self.source
            .fill(&mut self.entries, shape.batch, shape.bytes);

        let start = Instant::now();
        contender.append(self.group, &mut self.entries, hard_state.as_ref())?;
        Ok(start.elapsed())
    }

    /// Returns the contents of the next append.
    pub fn next(&mut self, shape: Shape) -> Append {
        self.do_work();

        let hard_state = shape.hard_state.then(|| self.source.hard_state());
        let mut entries = Vec::with_capacity(shape.batch);
        self.source.fill(&mut entries, shape.batch, shape.bytes);
        (self.group, entries, hard_state)
    }

    /// Compacts the log if it is long.
    pub fn compact(&mut self, contender: &dyn Contender) -> Result<()> {
        self.compact_to(contender, KEPT)
    }

    /// Compacts the log to `kept` entries if it has more than twice as many.
    pub fn compact_to(&mut self, contender: &dyn Contender, kept: u64) -> Result<()> {
        let last = self.source.last_index();
        if last >= self.first_index + 2 * kept {
            self.first_index = last + 1 - kept;
            contender.set_applied(self.group, last)?;
            contender.compact(self.group, self.first_index)?;
        }
        Ok(())
    }
}

/// Runs a turn with the first `shape.groups` clients.
pub fn burst(
    contender: &dyn Contender,
    model: Model,
    clients: &mut [Client],
    shape: Shape,
    duration: Duration,
) -> Result<Burst> {
    let clients = clients.get_mut(..shape.groups).context("too few clients")?;
    match (model, clients) {
        (Model::Threads, [client]) => append_for(contender, client, shape, duration),
        (Model::Threads, clients) => run_threads(contender, clients, shape, duration),
        (Model::Poller, clients) => run_poller(contender, clients, shape, duration),
        (Model::Rounds, clients) => run_rounds(contender, clients, shape, duration),
    }
}

fn append_for(
    contender: &dyn Contender,
    client: &mut Client,
    shape: Shape,
    duration: Duration,
) -> Result<Burst> {
    let mut latencies = Vec::with_capacity(LATENCIES_CAPACITY);
    let start = Instant::now();
    while start.elapsed() < duration {
        let latency = client.append(contender, shape)?;
        latencies.push(latency.as_nanos() as u64);
    }
    Ok(Burst {
        latencies,
        elapsed: start.elapsed(),
    })
}

/// Runs a turn of [`Model::Threads`]. Its time counts from the start of the first thread.
fn run_threads(
    contender: &dyn Contender,
    clients: &mut [Client],
    shape: Shape,
    duration: Duration,
) -> Result<Burst> {
    let ready = Barrier::new(clients.len());
    let started = OnceLock::new();
    let run = |client: &mut Client| {
        ready.wait();
        let start = *started.get_or_init(Instant::now);
        let mut burst = append_for(contender, client, shape, duration)?;
        burst.elapsed = start.elapsed();
        Ok(burst)
    };

    let bursts: Vec<Result<Burst>> = thread::scope(|scope| {
        let threads: Vec<_> = clients
            .iter_mut()
            .map(|client| scope.spawn(|| run(client)))
            .collect();
        threads.into_iter().map(join).collect()
    });

    let mut all = Burst::default();
    for burst in bursts {
        let burst = burst?;
        all.latencies.extend(burst.latencies);
        all.elapsed = all.elapsed.max(burst.elapsed);
    }
    Ok(all)
}

/// Submits appends of different groups, as one batch if the system has batches, and waits for all.
/// Sleeps instead of polling, which would count as work.
pub fn submit_round(contender: &dyn Contender, system: System, appends: Vec<Append>) -> Result<()> {
    // The model is the same for any number of groups above one.
    if Model::of(system, 2) == Some(Model::Rounds) {
        return contender.append_all(&appends);
    }

    let (sender, last_result) = mpsc::sync_channel::<Result<()>>(1);
    let last: Done = Box::new(move |result| drop(sender.send(result)));
    // Only the last callback matters: completions come in order, and none succeeds after a failure.
    let callbacks = std::iter::repeat_with(|| Box::new(drop) as Done);
    let callbacks = callbacks.take(appends.len() - 1).chain([last]);

    for ((group, entries, hard_state), done) in appends.into_iter().zip(callbacks) {
        contender.submit(group, entries, hard_state, done)?;
    }
    last_result.recv()?
}

/// A usual `max_size_per_msg`. With the default of raft-rs, which is 0, a message has one entry.
pub const MESSAGE_BYTES: u64 = 1 << 20;

/// Reads entries as a leader does for a follower: it asks for all, and gets those of one message.
///
/// This function is not inlined, because `scripts/instructions` counts the instructions of its
/// calls.
#[inline(never)]
pub fn catch_up(
    contender: &dyn Contender,
    group: u64,
    mut lacking: Range<u64>,
    message_bytes: u64,
) -> Result<()> {
    while !lacking.is_empty() {
        let entries = contender.fetch(group, lacking.start, lacking.end, Some(message_bytes))?;
        let first = entries.first().map(|entry| entry.index);
        ensure!(
            first == Some(lacking.start),
            "a read of {lacking:?} began at {first:?}"
        );
        lacking.start += entries.len() as u64;
    }
    Ok(())
}

/// A completed append.
struct Completed {
    client: usize,
    latency: Duration,
    result: Result<()>,
}

/// The queue of completed appends.
///
/// Completions usually come in groups. A poller that sleeps after each one causes a context switch
/// per completion, which would dominate the measurement. So the poller yields for a moment before
/// it sleeps, as one with other work would.
#[derive(Default)]
struct Completions {
    arrived: Mutex<Vec<Completed>>,
    /// The length of `arrived`, which the poller reads without the lock.
    count: AtomicUsize,
    wake: Condvar,
}

/// Time to wait for further completions before the sleep.
const YIELD_TIME: Duration = Duration::from_micros(50);
/// No append takes this long, unless a contender loses its completion.
const TIMEOUT: Duration = Duration::from_secs(60);

impl Completions {
    fn push(&self, completed: Completed) {
        let mut arrived = self.arrived.lock();
        arrived.push(completed);
        self.count.store(arrived.len(), Ordering::Release);
        // This call is cheap while the poller is awake.
        self.wake.notify_one();
    }

    /// Waits for completions and replaces the contents of `into` with them.
    fn take(&self, into: &mut Vec<Completed>) -> Result<()> {
        into.clear();
        let since = Instant::now();
        while self.count.load(Ordering::Acquire) == 0 && since.elapsed() < YIELD_TIME {
            thread::yield_now();
        }

        let mut arrived = self.arrived.lock();
        while arrived.is_empty() {
            let waited = self.wake.wait_for(&mut arrived, TIMEOUT);
            ensure!(
                !waited.timed_out() || !arrived.is_empty(),
                "no append completed within {TIMEOUT:?}"
            );
        }

        std::mem::swap(&mut *arrived, into);
        self.count.store(0, Ordering::Release);
        Ok(())
    }
}

/// Runs a turn of [`Model::Poller`].
fn run_poller(
    contender: &dyn Contender,
    clients: &mut [Client],
    shape: Shape,
    duration: Duration,
) -> Result<Burst> {
    let completions = Arc::new(Completions::default());
    let mut in_flight = 0;
    let mut latencies = Vec::with_capacity(LATENCIES_CAPACITY);

    let start = Instant::now();
    for number in 0..clients.len() {
        submit(contender, clients, number, shape, &completions)?;
        in_flight += 1;
    }

    let mut arrived = Vec::new();
    while in_flight > 0 {
        completions.take(&mut arrived)?;
        for done in arrived.drain(..) {
            done.result?;
            in_flight -= 1;
            latencies.push(done.latency.as_nanos() as u64);
            if start.elapsed() < duration {
                submit(contender, clients, done.client, shape, &completions)?;
                in_flight += 1;
            }
        }
    }

    Ok(Burst {
        latencies,
        elapsed: start.elapsed(),
    })
}

/// Runs a turn of [`Model::Rounds`]. The latency of each append is that of its round.
fn run_rounds(
    contender: &dyn Contender,
    clients: &mut [Client],
    shape: Shape,
    duration: Duration,
) -> Result<Burst> {
    let mut latencies = Vec::with_capacity(LATENCIES_CAPACITY);
    let start = Instant::now();
    while start.elapsed() < duration {
        let round_start = Instant::now();
        let appends: Vec<Append> = clients
            .iter_mut()
            .map(|client| client.next(shape))
            .collect();
        contender.append_all(&appends)?;
        let nanos = round_start.elapsed().as_nanos() as u64;
        latencies.extend(std::iter::repeat_n(nanos, appends.len()));
    }

    Ok(Burst {
        latencies,
        elapsed: start.elapsed(),
    })
}

/// Submits the next append of the client with this number.
fn submit(
    contender: &dyn Contender,
    clients: &mut [Client],
    number: usize,
    shape: Shape,
    completions: &Arc<Completions>,
) -> Result<()> {
    let client = clients.get_mut(number).context("unknown client")?;
    let (group, entries, hard_state) = client.next(shape);
    let done = completion(completions, number, Instant::now());
    contender.submit(group, entries, hard_state, done)
}

/// Returns the callback that queues the result and the latency of an append.
fn completion(completions: &Arc<Completions>, client: usize, start: Instant) -> Done {
    let completions = Arc::clone(completions);
    Box::new(move |result| {
        completions.push(Completed {
            client,
            latency: start.elapsed(),
            result,
        });
    })
}
