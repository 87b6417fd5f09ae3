//! Process kills and power cuts. A child process writes to a log, with several appends under way,
//! and reports its acknowledged writes. Afterwards the log must contain these, and perhaps some of
//! the next ones. The same code tests both versions of openraft, and logs that alternate between
//! them.
//!
//! `RAFT_ROCKS_CRASH_ROUNDS` sets the number of kills (15), `RAFT_ROCKS_CUT_ROUNDS` that of power
//! cuts (5), and `RAFT_ROCKS_SEED` repeats a run.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::task::Poll;

use fastrand::Rng;
use log::{Entry, Leader, Log, LogId, State};
use process::{test_name, test_process};
use raft_rocks_openraft::raft_rocks::StoreOptions;
use raft_rocks_testkit::Process;
use raft_rocks_testkit::disk::{Disk, FileSystem};
use raft_rocks_testkit::environment::{seed, skip, var};
use tempfile::TempDir;

mod log;
#[path = "../../../../tests/common/process.rs"]
mod process;
mod released_fixtures;
mod v0_10;
mod v0_9;

raft_rocks_testkit::private_mounts!();

const CHILD_DIR: &str = "RAFT_ROCKS_CRASH_CHILD_DIR";
const CHILD_SEED: &str = "RAFT_ROCKS_CRASH_CHILD_SEED";
const CHILD_DONE: &str = "RAFT_ROCKS_CRASH_CHILD_DONE";
const CHILD_VERSION: &str = "RAFT_ROCKS_CRASH_CHILD_VERSION";
const UNDER_WAY_MAX: usize = 8;
/// The most writes after the last acknowledged one: appends, and commits between them.
const UNREPORTED_MAX: u64 = 30;
const CRASHES_PER_STORE: u64 = 20;
const DISK_BYTES: u64 = 320 << 20;

/// A version of openraft.
#[derive(Clone, Copy, Debug)]
enum Version {
    Nine,
    Ten,
}

enum Op {
    Append(Vec<Entry>),
    Truncate { kept: Option<LogId>, first: LogId },
    Purge(LogId),
    Vote(Leader),
    Commit(LogId),
}

/// A seeded sequence of writes, with the expected state after each.
struct Workload {
    random: Rng,
    leader: Leader,
    expected: State,
}

impl Workload {
    fn new(seed: u64) -> Workload {
        Workload {
            random: Rng::with_seed(seed),
            leader: (0, 0),
            expected: State::default(),
        }
    }

    fn skip(&mut self, writes: u64) {
        (0..writes).for_each(|_| drop(self.next()));
    }

    fn next(&mut self) -> Op {
        let committed = self.expected.committed;
        let entries = &self.expected.entries;
        let uncommitted = entries.iter().map(|(id, _)| *id);
        let uncommitted: Vec<_> = uncommitted.filter(|id| Some(*id) > committed).collect();
        let op = match self.random.u8(..20) {
            0..4 => match self.random.choice(&uncommitted) {
                Some(first) => self.truncation(*first),
                None => self.next_vote(),
            },
            4..8 => match self.random.choice(&uncommitted) {
                Some(upto) => Op::Commit(*upto),
                None => self.next_vote(),
            },
            8 => match committed {
                Some(committed) => Op::Purge(committed),
                None => self.next_vote(),
            },
            9 => self.next_snapshot(),
            10 => self.next_vote(),
            _ => self.next_append(),
        };
        self.expect(&op);
        op
    }

    fn next_index(&self) -> u64 {
        self.expected.last.map_or(0, |(_, index)| index + 1)
    }

    fn truncation(&self, first: LogId) -> Op {
        let ids = self.expected.entries.iter().map(|(id, _)| *id);
        let kept = ids.filter(|id| *id < first).max().or(self.expected.purged);
        Op::Truncate { kept, first }
    }

    /// Elects a leader in the same or the next term.
    fn next_vote(&mut self) -> Op {
        let (term, node) = self.leader;
        self.leader = match self.random.bool() {
            true => (term, node + 1),
            false => (term + 1, self.random.u64(..3)),
        };
        Op::Vote(self.leader)
    }

    /// Returns the purge after the state machine has installed a snapshot.
    fn next_snapshot(&mut self) -> Op {
        let index = self.next_index() + self.random.u64(..50);
        Op::Purge((self.leader, index))
    }

    fn next_append(&mut self) -> Op {
        let from = self.next_index();
        let entries = from..from + self.random.u64(1..8);
        let entries = entries.map(|index| {
            let value = self.random.alphanumeric();
            let value = value.to_string().repeat(self.random.usize(..2000));
            ((self.leader, index), format!("{index} {value}"))
        });
        Op::Append(entries.collect())
    }

    fn expect(&mut self, op: &Op) {
        let expected = &mut self.expected;
        match op {
            Op::Append(entries) => expected.entries.extend_from_slice(entries),
            Op::Truncate { first, .. } => {
                expected.entries.retain(|(id, _)| id < first);
                // The next leader can have the same term.
                self.leader.1 += 1;
            }
            Op::Purge(upto) => {
                expected.entries.retain(|(id, _)| id > upto);
                expected.purged = Some(*upto);
                expected.committed = expected.committed.filter(|id| id > upto);
            }
            Op::Vote(vote) => expected.vote = Some(*vote),
            Op::Commit(upto) => expected.committed = Some(*upto),
        }
        let last = expected.entries.last().map(|(id, _)| *id);
        expected.last = last.or(expected.purged);
    }
}

fn open<L: Log>(dir: &Path) -> L {
    // The memtable is so small that kills also hit flushes and switches of the WAL.
    let options = StoreOptions::default().with_memtable_bytes(64 << 10);
    L::open(dir, options)
}

/// Reports that all writes up to this one are acknowledged.
fn report(done: u64) {
    // The line is a single write, so that it is either complete or missing.
    let mut out = std::io::stdout().lock();
    out.write_all(format!("acknowledged {done}\n").as_bytes())
        .unwrap();
    out.flush().unwrap();
}

async fn child<L: Log>(dir: &Path) {
    let mut workload = Workload::new(var(CHILD_SEED).unwrap());
    let mut done: u64 = var(CHILD_DONE).unwrap();
    workload.skip(done);
    let mut log = open::<L>(dir);

    let mut under_way = VecDeque::new();
    loop {
        let op = workload.next();
        done += 1;
        match op {
            Op::Append(entries) => {
                let mut log = log.clone();
                let mut append = Box::pin(async move {
                    log.append(entries).await;
                    report(done);
                });

                // The first poll submits the entries.
                let polled = poll_fn(|context| Poll::Ready(append.as_mut().poll(context))).await;
                if polled.is_pending() {
                    under_way.push_back(append);
                }

                if under_way.len() > UNDER_WAY_MAX
                    && let Some(first) = under_way.pop_front()
                {
                    first.await;
                }
                continue;
            }

            // A commit has no acknowledgement of its own.
            Op::Commit(upto) => {
                log.commit(upto).await;
                continue;
            }
            Op::Truncate { kept, first } => log.truncate(kept, first).await,
            // A purge becomes durable with the next reported write.
            Op::Purge(upto) => {
                log.purge(upto).await;
                continue;
            }
            Op::Vote(leader) => log.vote(leader).await,
        }
        report(done);
    }
}

fn number_in(line: &str) -> Option<u64> {
    line.split("acknowledged ").nth(1)?.parse().ok()
}

/// What a child has acknowledged.
struct Acknowledged {
    /// The last write that the child reported before the crash.
    before: u64,
    /// The last write that it reported at all. A running sync can succeed on a disk without power.
    after: u64,
}

/// A directory in which a child writes.
enum Place {
    Directory(TempDir),
    /// Loses its power when the child ends.
    Disk(Disk),
}

impl Place {
    fn dir(&self) -> PathBuf {
        match self {
            Place::Directory(dir) => dir.path().to_owned(),
            Place::Disk(disk) => disk.store(),
        }
    }

    /// Starts a child after `done` writes, and ends it after some reports.
    fn crash(&mut self, mut command: Command, done: u64, random: &mut Rng) -> Acknowledged {
        command
            .env(CHILD_DIR, self.dir())
            .env(CHILD_DONE, done.to_string())
            .stderr(Stdio::null());
        let (mut child, lines) = Process::with_lines(&mut command).unwrap();

        let mut numbers = lines.filter_map(|line| number_in(&line.ok()?));
        let reports = random.usize(1..60);
        let reported: Vec<u64> = numbers.by_ref().take(reports).collect();
        assert_eq!(reported.len(), reports, "the child exited");

        if let Place::Disk(disk) = self {
            disk.write_back_some(random, true).unwrap();
            disk.cut().unwrap();
        }
        child.kill().unwrap();
        child.wait().unwrap();

        let before = reported.into_iter().fold(done, u64::max);
        let after = numbers.fold(before, u64::max);
        match self {
            Place::Directory(_) => Acknowledged {
                before: after,
                after,
            },
            Place::Disk(disk) => {
                disk.remount().unwrap();
                Acknowledged { before, after }
            }
        }
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(future)
}

/// Crashes logs in new places, and compares them with the expected states. After each crash the
/// next of `versions` reads and continues the log. In a child process, writes until the crash.
fn crash_many(
    test: &str,
    versions: &[Version],
    crashes: u64,
    new: impl Fn() -> Result<Place, String>,
) {
    if let Some(dir) = var::<PathBuf>(CHILD_DIR) {
        return match versions[var::<usize>(CHILD_VERSION).unwrap()] {
            Version::Nine => block_on(child::<v0_9::Storage>(&dir)),
            Version::Ten => block_on(child::<v0_10::Storage>(&dir)),
        };
    }

    let mut random = Rng::with_seed(seed());
    let mut total = 0;
    let mut further = 0;
    for store in 0..u64::div_ceil(crashes, CRASHES_PER_STORE) {
        let mut place = match new() {
            Ok(place) => place,
            Err(e) => return skip("power cuts need root and loop devices", &e),
        };

        let seed = random.u64(..);
        let mut workload = Workload::new(seed);
        let mut done = 0;
        for crash in 0..CRASHES_PER_STORE.min(crashes - store * CRASHES_PER_STORE) {
            let version = crash as usize % versions.len();
            let mut child = test_process(test);
            child.env(CHILD_SEED, seed.to_string());
            child.env(CHILD_VERSION, version.to_string());
            let acknowledged = place.crash(child, done, &mut random);

            let found = match versions[(version + 1) % versions.len()] {
                Version::Nine => block_on(open::<v0_9::Storage>(&place.dir()).state()),
                Version::Ten => block_on(open::<v0_10::Storage>(&place.dir()).state()),
            };

            // The log must have the state after the last acknowledged write, or after a later one.
            workload.skip(acknowledged.before - done);
            total += acknowledged.before - done;
            done = acknowledged.before;
            while found != workload.expected {
                assert!(
                    done < acknowledged.after + UNREPORTED_MAX,
                    "store {store}, crash {crash}: no state after write {} is {found:?}",
                    acknowledged.before
                );
                workload.next();
                done += 1;
                further += 1;
            }
        }
    }
    eprintln!(
        "{crashes} crashes, {total} writes acknowledged, none lost; {further} later ones were found"
    );
}

fn kill(test: &str, versions: &[Version]) {
    let kills = var("RAFT_ROCKS_CRASH_ROUNDS").unwrap_or(15);
    let place = || Ok(Place::Directory(tempfile::tempdir().unwrap()));
    crash_many(test, versions, kills, place);
}

fn cut_power(test: &str, versions: &[Version]) {
    let cuts = var("RAFT_ROCKS_CUT_ROUNDS").unwrap_or(5);
    let place = || Disk::with_power_switch(FileSystem::Ext4, DISK_BYTES).map(Place::Disk);
    crash_many(test, versions, cuts, place);
}

#[test]
fn acknowledged_writes_of_0_9_survive_a_kill() {
    kill(test_name!(), &[Version::Nine]);
}

#[test]
fn acknowledged_writes_of_0_10_survive_a_kill() {
    kill(test_name!(), &[Version::Ten]);
}

#[test]
fn acknowledged_writes_survive_a_kill_and_a_change_of_version() {
    kill(test_name!(), &[Version::Nine, Version::Ten]);
}

#[test]
fn acknowledged_writes_of_0_9_survive_a_power_cut() {
    cut_power(test_name!(), &[Version::Nine]);
}

#[test]
fn acknowledged_writes_of_0_10_survive_a_power_cut() {
    cut_power(test_name!(), &[Version::Ten]);
}
