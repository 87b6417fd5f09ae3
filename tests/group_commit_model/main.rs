//! The queue of the group commit under many thread schedules: the crate's source, with shuttle's
//! locks and a journal in memory that can fail.
//!
//! `RAFT_ROCKS_SHUTTLE_SCHEDULES` sets the schedules per case (3,000), and `RAFT_ROCKS_SEED`
//! repeats them. A failure also prints its schedule.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

#[path = "../../src/log/group_commit/completion.rs"]
mod completion;
#[allow(dead_code, reason = "the crate uses all of it")]
#[path = "../../src/log/group_commit/queue.rs"]
mod queue;
mod sync;
#[path = "../../src/log/group_commit/waiters.rs"]
mod waiters;

use std::collections::HashMap;
use std::sync::Arc;

use queue::{CommitQueue, Journal, Limits, Request};
use raft_rocks_testkit::environment::var;
use shuttle::scheduler::{PctScheduler, RandomScheduler};
use shuttle::{Config, Runner, thread};
use waiters::Size;

const BYTES_MAX: usize = 100;

/// The number of a thread, and of its write.
type Id = (usize, usize);

#[derive(Clone, Debug, PartialEq)]
enum Failure {
    Cause,
    Refusal,
}

/// A journal in memory. The operation with the number `fails_at` fails.
struct Memory {
    scripts: Scripts,
    state: sync::Mutex<Disk>,
    group: sync::Mutex<()>,
    fails_at: usize,
}

#[derive(Default)]
struct Disk {
    written: Vec<Id>,
    durable: usize,
    operations: usize,
    writing: bool,
    syncing: bool,
}

impl Memory {
    fn begin(&self, disk: &mut Disk) -> Result<(), Failure> {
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
        self.begin(&mut disk)?;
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
        self.begin(&mut disk)?;
        disk.durable = covered;
        Ok(())
    }

    fn refusal(&self) -> Failure {
        Failure::Refusal
    }

    /// Then either thread may write the requests that arrive during a sync.
    fn outlasts_sync(&self, _requests: usize) -> bool {
        true
    }

    fn pause(&self, round: u32) -> bool {
        thread::yield_now();
        round < 1
    }

    fn backlog_is(&self, backlog: queue::Backlog) {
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

#[derive(Clone, Copy)]
enum Way {
    Commit,
    Submit,
    /// Submits the write without waiting for room.
    Unbounded,
    /// Submits the write, then returns the room of another one, as if that were refused after its wait.
    Release,
    /// Submits the write, and waits until it is in the journal.
    Attend,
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

const fn write(way: Way, sync: bool, bytes: usize) -> Write {
    Write {
        way,
        sync,
        bytes,
        shares_group: false,
    }
}

const fn shared(way: Way, bytes: usize) -> Write {
    Write {
        shares_group: true,
        ..write(way, true, bytes)
    }
}

/// Results of writes, in the order of their acknowledgement.
type Ends = sync::Mutex<Vec<(Id, Result<(), Failure>)>>;

struct Answers {
    callbacks: Ends,
    threads: Vec<Ends>,
    tickets: sync::Mutex<Vec<(u64, Id)>>,
}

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

/// Checks that a written request and all earlier ones are in the journal.
fn check_written(memory: &Memory, answers: &Answers, ticket: u64, written: bool) {
    let disk = memory.state.lock();
    let failed = memory.fails_at != 0 && disk.operations >= memory.fails_at;
    assert!(written || failed, "the wait ended without a failure");
    for (of, id) in answers.tickets.lock().iter() {
        let is_there = disk.written.contains(id);
        assert!(
            !written || *of > ticket || is_there,
            "{id:?} is not written"
        );
    }
}

/// Runs `scripts` on a thread each, next to the two threads of the store. The operation with the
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

    let overlap = thread::spawn({
        let queue = Arc::clone(&queue);
        move || queue.run_overlap()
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
    overlap.join().unwrap();
    let closed = committer.join().unwrap();

    check_end(scripts, &memory, &answers, closed);
    assert_eq!(
        queue.backlog(),
        queue::Backlog::default(),
        "the queue is not empty"
    );
}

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
        sync: write.sync,
        caller_writes: matches!(write.way, Way::Attend),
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

    // The order of `RaftLog::begin`.
    if let Err(refused) = queue.reserve(size) {
        return drop(answered(Err(refused)));
    }
    let locked = group.lock();

    match write.way {
        Way::Commit => {
            let result = queue.commit(request).map(|_| ());
            let _ = answered(result);
        }
        Way::Submit | Way::Unbounded | Way::Release | Way::Attend => {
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
                    if matches!(write.way, Way::Attend) {
                        let written = queue.wait_written(ticket);
                        check_written(memory, answers, ticket, written);
                    }
                }
                Err((refusal, _)) => drop(refused(Err(refusal))),
            }
            drop(locked);
            if matches!(write.way, Way::Release) && queue.reserve(size).is_ok() {
                queue.release(size);
            }
        }
    }
}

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
    let tickets: HashMap<Id, u64> = tickets.iter().map(|(of, id)| (*id, *of)).collect();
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

/// Runs each case without a failure, and with each of the first operations failing.
fn explore(scripts: Vec<Vec<Write>>) {
    let scripts = Arc::new(scripts);
    let schedules = var("RAFT_ROCKS_SHUTTLE_SCHEDULES").unwrap_or(3_000);
    let seed = var("RAFT_ROCKS_SEED").unwrap_or(20_261_121);
    println!("RAFT_ROCKS_SEED={seed}, {schedules} schedules");

    for fails_at in 0..=6 {
        let share = schedules / 7;
        let random = RandomScheduler::new_from_seed(seed, share / 2 + 1);
        let theirs = Arc::clone(&scripts);
        Runner::new(random, Config::new()).run(move || run(&theirs, fails_at));

        let chosen = PctScheduler::new_from_seed(seed, 4, share / 2 + 1);
        let theirs = Arc::clone(&scripts);
        Runner::new(chosen, Config::new()).run(move || run(&theirs, fails_at));
    }
}

use Way::{Attend, Commit, Release, Submit, Unbounded};

#[test]
fn concurrent_blocking_writes_keep_the_invariants() {
    explore(vec![
        vec![write(Commit, true, 10), write(Commit, true, 10)],
        vec![write(Commit, true, 10), write(Commit, false, 10)],
        vec![write(Commit, false, 10), write(Commit, true, 10)],
    ]);
}

#[test]
fn submitted_and_blocking_writes_keep_the_invariants() {
    explore(vec![
        vec![
            write(Submit, true, 10),
            write(Submit, false, 10),
            write(Submit, true, 10),
        ],
        vec![write(Commit, true, 10), write(Commit, false, 10)],
        vec![write(Submit, false, 10), write(Submit, true, 10)],
    ]);
}

#[test]
fn full_queue_keeps_the_invariants() {
    explore(vec![
        vec![
            write(Submit, true, 60),
            write(Submit, true, 60),
            write(Submit, false, 30),
        ],
        vec![write(Submit, true, 150), write(Commit, true, 60)],
        vec![write(Commit, true, 60), write(Submit, false, 100)],
    ]);
}

#[test]
fn unsynced_and_synced_writes_keep_the_invariants() {
    explore(vec![
        vec![
            write(Submit, true, 10),
            write(Attend, false, 10),
            write(Submit, true, 10),
        ],
        vec![write(Attend, false, 60), write(Attend, false, 60)],
        vec![write(Commit, true, 10), write(Attend, true, 10)],
    ]);
}

/// Unbounded submissions push the queue beyond its 100 bytes, while other writers wait for
/// capacity.
#[test]
fn writes_beyond_the_limit_keep_the_invariants() {
    explore(vec![
        vec![write(Unbounded, true, 90), write(Unbounded, true, 90)],
        vec![write(Submit, true, 60), write(Submit, false, 150)],
        vec![write(Attend, false, 150), write(Commit, true, 60)],
    ]);
}

/// Any two of these writes exceed the queue's 100 bytes. Some writers also reserve capacity and
/// release it unused.
#[test]
fn writers_of_every_kind_keep_the_limit() {
    explore(vec![
        vec![write(Release, true, 60), write(Commit, true, 60)],
        vec![write(Attend, false, 60), write(Submit, true, 60)],
        vec![write(Commit, false, 60), write(Release, false, 60)],
    ]);
}

#[test]
fn writers_that_wait_for_room_and_for_one_group_do_not_deadlock() {
    explore(vec![
        vec![shared(Submit, 150), shared(Unbounded, 90)],
        vec![shared(Commit, 60), shared(Submit, 30)],
        vec![write(Submit, true, 60), write(Commit, true, 150)],
        vec![write(Unbounded, true, 30), shared(Commit, 10)],
    ]);
}
