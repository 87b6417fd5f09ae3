//! The queue of the group commit under many thread schedules: the crate's source, with shuttle's
//! locks and a journal in memory that can fail.
//!
//! `RAFT_ROCKS_SHUTTLE_SCHEDULES` sets the schedules per case (3,000), and `RAFT_ROCKS_SEED`
//! repeats them. A failure also prints its schedule.
//!
//! Each test passes one list of writes per thread to `explore`, which checks the invariants that
//! `queue.rs` lists. The number in each write is its size in bytes.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

#[path = "../../src/attempts.rs"]
mod attempts;
#[path = "../../src/commit/completion.rs"]
mod completion;
#[path = "../../src/commit/gathering.rs"]
mod gathering;
#[path = "../../src/commit/journal.rs"]
mod journal;
#[allow(dead_code, reason = "the crate uses all of it")]
#[path = "../../src/commit/queue.rs"]
mod queue;
#[path = "../../src/commit/request.rs"]
mod request;
#[path = "../../src/commit/state.rs"]
mod state;
mod sync;
#[path = "../../src/commit/waiters.rs"]
mod waiters;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use journal::{Backlog, Journal};
use queue::{CommitQueue, Limits};
use raft_rocks_testkit::environment::var;
use request::{Caller, Request};
use shuttle::scheduler::{PctScheduler, RandomScheduler};
use shuttle::{Config, Runner, thread};
use waiters::Size;

/// The capacity of the queue.
const BYTES_MAX: usize = 100;

/// Identifies a write by the number of its thread, and its position in that thread's script.
type Id = (usize, usize);

#[derive(Clone, Debug, PartialEq)]
enum Failure {
    /// The error of the write or sync that has failed.
    Cause,
    /// The error of all further requests after that failure.
    Refusal,
}

/// A journal in memory. Its writes and syncs are numbered from 1, and the one with the number
/// `fails_at` fails.
struct Memory {
    scripts: Scripts,
    state: sync::Mutex<Disk>,
    /// Stands for the lock of a Raft group to which several threads write.
    group: sync::Mutex<()>,
    fails_at: usize,
}

#[derive(Default)]
struct Disk {
    written: Vec<Id>,
    /// The number of writes at the start of `written` that a sync has covered.
    durable: usize,
    operations: usize,
    writing: bool,
    syncing: bool,
    now: Duration,
}

impl Memory {
    /// Counts a write or a sync, and fails it if its number is `fails_at`.
    fn count_operation(&self, disk: &mut Disk) -> Result<(), Failure> {
        disk.operations += 1;
        if disk.operations == self.fails_at {
            return Err(Failure::Cause);
        }
        Ok(())
    }
}

impl Journal for Arc<Memory> {
    type Changes = Id;
    type Error = Failure;

    fn write(&self, changes: &[Id]) -> Result<(), Failure> {
        let mut disk = self.state.lock();
        assert!(!std::mem::replace(&mut disk.writing, true), "two writers");
        drop(disk);

        thread::yield_now();

        let mut disk = self.state.lock();
        disk.writing = false;
        self.count_operation(&mut disk)?;
        disk.written.extend(changes);
        Ok(())
    }

    fn sync(&self) -> Result<(), Failure> {
        let mut disk = self.state.lock();
        assert!(!std::mem::replace(&mut disk.syncing, true), "two syncers");
        let covered = disk.written.len();
        drop(disk);

        thread::yield_now();

        let mut disk = self.state.lock();
        disk.syncing = false;
        self.count_operation(&mut disk)?;
        disk.durable = covered;
        Ok(())
    }

    fn refusal(&self) -> Failure {
        Failure::Refusal
    }

    /// Each reading advances the clock, so that a wait spins once, sleeps once, and ends.
    fn now(&self) -> Duration {
        let mut disk = self.state.lock();
        disk.now += Duration::from_micros(30);
        disk.now
    }

    fn sync_time(&self) -> Duration {
        Duration::from_micros(240)
    }

    /// Checks the queue's capacity. Only a single oversized write and the unbounded writes may
    /// exceed it.
    fn backlog_is(&self, backlog: Backlog) {
        let mut bounded = BYTES_MAX;
        let mut unbounded = 0;
        for write in self.scripts.iter().flatten() {
            match write.way {
                Way::Unbounded => unbounded += write.bytes,
                _ => bounded = bounded.max(write.bytes),
            }
        }
        assert!(backlog.bytes <= bounded + unbounded, "{backlog:?}");
    }
}

/// The way in which a thread passes a write to the queue.
#[derive(Clone, Copy)]
enum Way {
    /// Leaves the write in the queue, for a later one or for the close.
    Defer,
    /// Defers the write, and then writes the whole queue.
    DeferAndWriteAll,
    /// Blocks until the write has its result.
    Commit,
    /// Queues the write with a callback for its result.
    Submit,
    /// Submits the write without waiting for queue capacity.
    Unbounded,
    /// Submits the write. Then reserves capacity again and releases it unused, like a writer whose
    /// batch is refused after its wait.
    SubmitAndRelease,
    /// Submits the write, and waits until it is in the journal.
    SubmitAndWait,
}

/// The writes of each thread.
type Scripts = Arc<Vec<Vec<Write>>>;

#[derive(Clone, Copy)]
struct Write {
    way: Way,
    sync: bool,
    bytes: usize,
    /// Whether it locks [`Memory::group`]; otherwise it has a group of its own.
    shares_group: bool,
}

/// Returns a write of `bytes` whose acknowledgement has to wait for a sync.
const fn synced(way: Way, bytes: usize) -> Write {
    Write {
        way,
        sync: true,
        bytes,
        shares_group: false,
    }
}

const fn unsynced(way: Way, bytes: usize) -> Write {
    Write {
        sync: false,
        ..synced(way, bytes)
    }
}

const fn synced_in_shared_group(way: Way, bytes: usize) -> Write {
    Write {
        shares_group: true,
        ..synced(way, bytes)
    }
}

/// Results of writes, in the order of their acknowledgement.
type Ends = sync::Mutex<Vec<(Id, Result<(), Failure>)>>;

/// The results and tickets that the queue has returned.
struct Answers {
    /// The results that callbacks have received, for all threads together.
    callbacks: Ends,
    /// All results, by the thread that made the write.
    threads: Vec<Ends>,
    tickets: sync::Mutex<Vec<(u64, Id)>>,
}

/// Checks that an acknowledged write is in the journal, and that it and all earlier writes are
/// durable if they asked for a sync.
fn check_answer(memory: &Memory, id: Id, write: Write, result: &Result<(), Failure>) {
    let disk = memory.state.lock();
    let place = disk.written.iter().position(|written| *written == id);
    if result.is_ok() {
        let place = place.expect("acknowledged without being written");
        assert!(
            !write.sync || place < disk.durable,
            "{id:?} acknowledged before a sync covered it"
        );
        for (place, before) in disk.written.iter().enumerate().take(place) {
            let needs_sync = memory.scripts[before.0][before.1].sync;
            assert!(
                !needs_sync || place < disk.durable,
                "{id:?} acknowledged before the earlier {before:?}"
            );
        }
    }
}

/// Checks `written`, the result of `wait_written(ticket)`. If it is true, this request and all
/// earlier ones must be in the journal. Otherwise the journal must have failed.
fn check_written(memory: &Memory, answers: &Answers, ticket: u64, written: bool) {
    let disk = memory.state.lock();
    let failed = memory.fails_at != 0 && disk.operations >= memory.fails_at;
    assert!(written || failed, "the wait ended without a failure");
    for (other_ticket, id) in answers.tickets.lock().iter() {
        let is_there = disk.written.contains(id);
        assert!(
            !written || *other_ticket > ticket || is_there,
            "{id:?} is not written"
        );
    }
}

/// Runs `scripts` on a thread each, next to the committer. The operation with the
/// number `fails_at` fails; 0 for none.
fn run(scripts: &Scripts, fails_at: usize) {
    let memory = Arc::new(Memory {
        scripts: Arc::clone(scripts),
        state: sync::Mutex::new(Disk::default()),
        group: sync::Mutex::new(()),
        fails_at,
    });
    let limits = Limits {
        bytes_max: BYTES_MAX,
        merge_bytes_max: 60,
    };
    let queue = Arc::new(CommitQueue::new(Arc::clone(&memory), limits));
    let answers = Arc::new(Answers {
        callbacks: sync::Mutex::new(Vec::new()),
        threads: scripts
            .iter()
            .map(|_| sync::Mutex::new(Vec::new()))
            .collect(),
        tickets: sync::Mutex::new(Vec::new()),
    });

    let committer = thread::spawn({
        let queue = Arc::clone(&queue);
        move || queue.run_committer()
    });

    let submitters: Vec<_> = (0..scripts.len())
        .map(|at| {
            let queue = Arc::clone(&queue);
            let memory = Arc::clone(&memory);
            let answers = Arc::clone(&answers);
            let scripts = Arc::clone(scripts);
            thread::spawn(move || {
                for (number, write) in scripts[at].iter().enumerate() {
                    play(&queue, &memory, &answers, (at, number), *write);
                }
            })
        })
        .collect();

    submitters.into_iter().for_each(|t| t.join().unwrap());
    queue.close();
    let closed = committer.join().unwrap();

    check_end(scripts, &memory, &answers, closed);
    assert_eq!(
        queue.backlog(),
        Backlog::default(),
        "the queue is not empty"
    );
}

/// Passes one write to the queue, and checks and records its result.
fn play(
    queue: &CommitQueue<Arc<Memory>>,
    memory: &Arc<Memory>,
    answers: &Arc<Answers>,
    id: Id,
    write: Write,
) {
    let request = Request {
        changes: Some(id),
        size: Size {
            bytes: write.bytes,
            is_bounded: !matches!(write.way, Way::Unbounded),
        },
        entries: 1,
        sync: write.sync,
        caller: match write.way {
            Way::SubmitAndWait => Caller::Writes,
            Way::Defer | Way::DeferAndWriteAll => Caller::Defers,
            _ => Caller::Waits,
        },
    };
    let size = request.size;
    let answered = {
        let memory = Arc::clone(memory);
        let answers = Arc::clone(answers);
        move |result: Result<(), Failure>| {
            check_answer(&memory, id, write, &result);
            answers.threads[id.0].lock().push((id, result.clone()));
            result
        }
    };

    let own = sync::Mutex::new(());
    let group = if write.shares_group {
        &memory.group
    } else {
        &own
    };

    // Reserve capacity before locking the group, in the same order as the store.
    if let Err(refused) = queue.reserve(size) {
        return drop(answered(Err(refused)));
    }
    let locked = group.lock();

    match write.way {
        Way::Commit => {
            let result = queue.commit(request).map(|_| ());
            let _ = answered(result);
        }
        _ => {
            let all = Arc::clone(answers);
            let told = answered.clone();
            let refused = answered;
            let callback = move |result| {
                let result = told(result);
                all.callbacks.lock().push((id, result));
            };
            match queue.enqueue(request, Box::new(callback)) {
                Ok(ticket) => {
                    answers.tickets.lock().push((ticket, id));
                    if matches!(write.way, Way::SubmitAndWait) {
                        let written = queue.wait_written(ticket);
                        check_written(memory, answers, ticket, written);
                    }
                    if matches!(write.way, Way::DeferAndWriteAll) {
                        check_written(memory, answers, ticket, queue.wait_all_written());
                    }
                }
                Err((refusal, _)) => drop(refused(Err(refusal))),
            }
            drop(locked);
            if matches!(write.way, Way::SubmitAndRelease) && queue.reserve(size).is_ok() {
                queue.release(size);
            }
        }
    }
}

/// Checks the number and order of all results after the close. `closed` is the result of the
/// committer's last sync.
fn check_end(scripts: &Scripts, memory: &Memory, answers: &Answers, closed: Result<(), Failure>) {
    let disk = memory.state.lock();
    for (at, script) in scripts.iter().enumerate() {
        let mut answered: Vec<usize> = answers.threads[at].lock().iter().map(|a| a.0.1).collect();
        answered.sort_unstable();
        let all: Vec<usize> = (0..script.len()).collect();
        assert_eq!(answered, all, "one result per write");
        let of_thread = disk.written.iter().filter(|id| id.0 == at).map(|id| id.1);
        assert!(of_thread.is_sorted(), "written in the order of submission");
    }

    let callbacks = answers.callbacks.lock();
    let tickets = answers.tickets.lock();
    let tickets: HashMap<Id, u64> = tickets.iter().map(|(ticket, id)| (*id, *ticket)).collect();
    for (before, after) in callbacks.iter().zip(callbacks.iter().skip(1)) {
        assert!(tickets[&before.0] < tickets[&after.0], "callbacks in order");
        assert!(before.1.is_ok() || after.1.is_err(), "Ok after a failure");
    }

    let failed = memory.fails_at != 0 && disk.operations >= memory.fails_at;
    let all = answers.threads.iter().flat_map(|t| t.lock().clone());
    let causes = all.filter(|a| a.1 == Err(Failure::Cause)).count();
    if failed {
        let at_close = usize::from(closed.is_err());
        assert_eq!(causes + at_close, 1, "exactly one write gets the cause");
    } else {
        assert_eq!(
            disk.durable,
            disk.written.len(),
            "unsynced writes after close"
        );
        assert_eq!(causes, 0);
    }
}

/// Runs one thread per script under many schedules: first without a failure, and then with a
/// failure of each of the first six writes or syncs of the journal.
fn explore(scripts: Vec<Vec<Write>>) {
    let scripts = Arc::new(scripts);
    let schedules = var("RAFT_ROCKS_SHUTTLE_SCHEDULES").unwrap_or(3_000);
    let seed = var("RAFT_ROCKS_SEED").unwrap_or(20_261_121);
    println!("RAFT_ROCKS_SEED={seed}, {schedules} schedules");

    for fails_at in 0..=6 {
        // The seven values of `fails_at` share the schedules, and each scheduler gets half.
        let share = schedules / 7;
        let random = RandomScheduler::new_from_seed(seed, share / 2 + 1);
        let theirs = Arc::clone(&scripts);
        Runner::new(random, Config::new()).run(move || run(&theirs, fails_at));

        // PCT (probabilistic concurrency testing) looks for bugs that need a few events in a
        // certain order, here up to four.
        let chosen = PctScheduler::new_from_seed(seed, 4, share / 2 + 1);
        let theirs = Arc::clone(&scripts);
        Runner::new(chosen, Config::new()).run(move || run(&theirs, fails_at));
    }
}

use Way::{Commit, Defer, DeferAndWriteAll, Submit, SubmitAndRelease, SubmitAndWait, Unbounded};

/// Three threads make blocking writes, with and without a sync. The queue never fills.
#[test]
fn concurrent_blocking_writes_keep_the_invariants() {
    explore(vec![
        vec![synced(Commit, 10), synced(Commit, 10)],
        vec![synced(Commit, 10), unsynced(Commit, 10)],
        vec![unsynced(Commit, 10), synced(Commit, 10)],
    ]);
}

/// Two threads submit writes with callbacks, while another makes blocking writes. The seven writes
/// of 10 bytes never fill the queue.
#[test]
fn submitted_and_blocking_writes_keep_the_invariants() {
    explore(vec![
        vec![synced(Submit, 10), unsynced(Submit, 10), synced(Submit, 10)],
        vec![synced(Commit, 10), unsynced(Commit, 10)],
        vec![unsynced(Submit, 10), synced(Submit, 10)],
    ]);
}

/// The writers have to wait for the queue's 100 bytes. One write takes all of them, and one is
/// larger than the whole queue.
#[test]
fn full_queue_keeps_the_invariants() {
    explore(vec![
        vec![synced(Submit, 60), synced(Submit, 60), unsynced(Submit, 30)],
        vec![synced(Submit, 150), synced(Commit, 60)],
        vec![synced(Commit, 60), unsynced(Submit, 100)],
    ]);
}

/// Some callers wait only until their write is in the journal. They may write it themselves while
/// the sync of another request runs.
#[test]
fn unsynced_and_synced_writes_keep_the_invariants() {
    explore(vec![
        vec![
            synced(Submit, 10),
            unsynced(SubmitAndWait, 10),
            synced(Submit, 10),
        ],
        vec![unsynced(SubmitAndWait, 60), unsynced(SubmitAndWait, 60)],
        vec![synced(Commit, 10), synced(SubmitAndWait, 10)],
    ]);
}

/// Deferred writes hold capacity for which their own thread and others wait. Some are still
/// deferred at the close.
#[test]
fn deferred_writes_keep_the_invariants() {
    explore(vec![
        vec![synced(Defer, 60), unsynced(Defer, 60), synced(Defer, 10)],
        vec![unsynced(Defer, 10), synced(DeferAndWriteAll, 60)],
        vec![synced(Commit, 60), synced(Defer, 10)],
    ]);
}

/// Unbounded submissions push the queue beyond its 100 bytes, while other writers wait for
/// capacity.
#[test]
fn writes_beyond_the_limit_keep_the_invariants() {
    explore(vec![
        vec![synced(Unbounded, 90), synced(Unbounded, 90)],
        vec![synced(Submit, 60), unsynced(Submit, 150)],
        vec![unsynced(SubmitAndWait, 150), synced(Commit, 60)],
    ]);
}

/// Any two of these writes exceed the queue's 100 bytes. Some writers also reserve capacity and
/// release it unused.
#[test]
fn writers_of_every_kind_keep_the_limit() {
    explore(vec![
        vec![synced(SubmitAndRelease, 60), synced(Commit, 60)],
        vec![unsynced(SubmitAndWait, 60), synced(Submit, 60)],
        vec![unsynced(Commit, 60), unsynced(SubmitAndRelease, 60)],
    ]);
}

/// Three of four threads need the lock of the same Raft group in addition to queue capacity.
/// Shuttle fails the test if a schedule leaves all threads blocked.
#[test]
fn writers_that_wait_for_room_and_for_one_group_do_not_deadlock() {
    explore(vec![
        vec![
            synced_in_shared_group(Submit, 150),
            synced_in_shared_group(Unbounded, 90),
        ],
        vec![
            synced_in_shared_group(Commit, 60),
            synced_in_shared_group(Submit, 30),
        ],
        vec![synced(Submit, 60), synced(Commit, 150)],
        vec![synced(Unbounded, 30), synced_in_shared_group(Commit, 10)],
    ]);
}
