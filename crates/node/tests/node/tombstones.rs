//! The costs and results of scans and deleted ranges in the families of a `RowMachine`.
//!
//! `RAFT_ROCKS_ROW_COMMANDS` is the number of the random commands.

use std::collections::BTreeMap;
use std::ops::Range;

use fastrand::Rng;
use raft_rocks::rocksdb::{PerfContext, PerfMetric};
use raft_rocks::{DatabaseReader, Row, StoreOptions, rocksdb};
use raft_rocks_node::{Context, MachineResult, RowMachine};
use raft_rocks_testkit::environment::var;
use raft_rocks_testkit::{Effort, brief_and_thorough, until_blocking};

use crate::harness::Cluster;

const ROWS: &str = "rows";

/// A family that the machine reads, but does not own.
const LOCAL: &str = "local";

/// A machine that passes the number in each command to a function.
struct Script<T>(fn(u64, &mut Context) -> T);

impl<T> RowMachine for Script<T> {
    type Output = T;

    fn families(&self) -> Vec<&str> {
        vec![ROWS]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<T> {
        Ok(self.0(u64::from_be_bytes(command.try_into()?), context))
    }
}

/// Returns a sole voter with the default options.
fn sole_voter<T>(script: fn(u64, &mut Context) -> T) -> Cluster<Script<T>> {
    let mut cluster = Cluster::with_families(&[]);
    cluster.setup.options = StoreOptions::default().with_column_families([ROWS, LOCAL]);
    cluster.bootstrap_with(1, || Script(script));
    cluster
}

/// Applies a command for each number, and returns their outputs.
fn run<T>(cluster: &mut Cluster<Script<T>>, numbers: Range<u64>) -> Vec<T> {
    let mut requests = Vec::new();
    for number in numbers {
        requests.push(
            cluster
                .leading_node()
                .propose(number.to_be_bytes())
                .unwrap(),
        );
        if number % 50 == 0 {
            cluster.settle();
        }
    }
    cluster.settle();

    let output_of = |request| cluster.take_output(request);
    requests.into_iter().map(output_of).collect()
}

fn count<T>(metric: PerfMetric, work: impl FnOnce() -> T) -> u64 {
    let mut counters = PerfContext::default();
    counters.reset();
    work();
    counters.metric(metric)
}

fn count_tombstones<T>(work: impl FnOnce() -> T) -> u64 {
    count(PerfMetric::InternalDeleteSkippedCount, work)
}

fn key(queue: u64, position: u64) -> Vec<u8> {
    [queue.to_be_bytes(), position.to_be_bytes()].concat()
}

fn keys_of(queue: u64) -> Range<Vec<u8>> {
    key(queue, 0)..key(queue + 1, 0)
}

fn delete_all(context: &mut Context, rows: impl Iterator<Item = raft_rocks::Result<Row>>) {
    for row in rows {
        context.delete(ROWS, row.unwrap().0);
    }
}

/// Runs 2,000 commands, and checks that the next ones pass few tombstones. Most of these are due to
/// a debug assertion.
#[track_caller]
fn assert_stays_cheap(script: fn(u64, &mut Context)) {
    let mut cluster = sole_voter(script);
    run(&mut cluster, 0..2000);

    let per_command = count_tombstones(|| run(&mut cluster, 2000..2500)) / 500;
    assert!(per_command < 120, "{per_command} tombstones per command");
    assert!(cluster.rows(1, ROWS).len() <= 500);
}

#[test]
fn queue_passes_few_tombstones_at_either_end() {
    assert_stays_cheap(|number, context| {
        let jobs = context.stored().unwrap().scan(ROWS, ..).unwrap();
        delete_all(context, jobs.take(usize::from(number >= 100)));
        context.put(ROWS, key(0, number), "job");
    });
    assert_stays_cheap(|number, context| {
        let jobs = context.stored().unwrap().scan_reverse(ROWS, ..).unwrap();
        delete_all(context, jobs.take(usize::from(number >= 100)));
        context.put(ROWS, key(0, u64::MAX - number), "job");
    });
}

/// Each put falls into a range that a scan has found empty.
#[test]
fn stack_that_runs_empty_passes_few_tombstones() {
    assert_stays_cheap(|number, context| {
        let jobs = context.stored().unwrap().scan_reverse(ROWS, ..).unwrap();
        delete_all(context, jobs.take(1));
        if number % 2 == 0 {
            context.put(ROWS, key(0, number), "job");
        }
    });
}

#[test]
fn queue_behind_jobs_that_stay_passes_few_tombstones() {
    assert_stays_cheap(|number, context| {
        let jobs = context.stored().unwrap().scan(ROWS, ..).unwrap();
        delete_all(context, jobs.skip(3).take(1));
        context.put(ROWS, key(0, number), "job");
    });
}

#[test]
fn hundreds_of_queues_in_one_family_pass_few_tombstones() {
    assert_stays_cheap(|number, context| {
        let queue = number % 300;
        let stored = context.stored().unwrap();
        delete_all(context, stored.scan(ROWS, keys_of(queue)).unwrap().take(1));
        context.put(ROWS, key(queue, 1000 + number), "job");

        // Give each queue a history.
        if number == queue {
            (0..200).for_each(|position| context.delete(ROWS, key(queue, position)));
        }
    });
}

#[test]
fn trimming_of_a_window_passes_few_tombstones() {
    assert_stays_cheap(|number, context| {
        context.stored().unwrap();
        context.put(ROWS, key(0, number + 100), "sample");
        context.delete_range(ROWS, ..key(0, number));
    });
}

#[test]
fn short_ranges_write_no_sst_file_and_a_long_one_no_tombstone_per_row() {
    let mut cluster = sole_voter(|number, context| match number {
        0..2000 => (0..10).for_each(|row| context.put(ROWS, key(number, row), "row")),
        2000..3500 => context.delete_range(ROWS, keys_of(number - 2000)),
        _ => context.delete_range(ROWS, key(1500, 0)..),
    });

    run(&mut cluster, 0..3500);
    assert_eq!(cluster.rows(1, ROWS).len(), 5000);
    let usage = cluster.node(1).storage().store().disk_usage().unwrap();
    assert_eq!(usage.application_bytes, 0);

    run(&mut cluster, 3500..3501);
    let tombstones = count_tombstones(|| assert_eq!(cluster.rows(1, ROWS), []));
    assert_eq!(tombstones, 15_000);
}

#[test]
fn scans_outside_of_apply_cause_a_compaction_while_the_node_is_not_called() {
    let mut cluster = sole_voter(|number, context| {
        context.put(ROWS, key(0, number + 100), "job");
        context.delete(ROWS, key(0, number));
    });
    run(&mut cluster, 0..5000);
    let scan = || count_tombstones(|| assert_eq!(cluster.rows(1, ROWS).len(), 100));
    assert_eq!(scan(), 5000);

    until_blocking("the tombstones are gone", || (scan() == 0).then_some(()));
}

#[test]
fn scans_over_a_long_deleted_range_cause_a_compaction() {
    let mut cluster = sole_voter(|number, context| match number {
        0 => (0..5001).for_each(|row| context.put(ROWS, key(0, row), "row")),
        _ => context.delete_range(ROWS, ..key(0, 5000)),
    });
    run(&mut cluster, 0..2);
    let scan = || {
        count(PerfMetric::NextOnMemtableCount, || {
            assert_eq!(cluster.rows(1, ROWS).len(), 1)
        })
    };
    assert!(scan() >= 5000);

    until_blocking("the deleted rows are gone", || (scan() == 0).then_some(()));
}

#[test]
fn scan_of_a_family_with_other_writers_sees_their_rows() {
    let mut cluster = sole_voter(|_, context| {
        let stored = context.stored().unwrap();
        stored.scan(LOCAL, ..).unwrap().count()
    });
    let storage = cluster.node(1).storage().clone();
    let deletions = (0..100).fold(storage.batch(), |batch, row| {
        batch.delete(LOCAL, key(0, row))
    });
    deletions.write().unwrap();
    assert_eq!(run(&mut cluster, 0..1), [0]);

    storage.batch().put(LOCAL, key(0, 50), "").write().unwrap();
    assert_eq!(run(&mut cluster, 1..2), [1]);
}

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// A range with optional ends.
#[derive(Clone)]
struct Bounds(Option<Vec<u8>>, Option<Vec<u8>>);

impl rocksdb::IterateBounds for Bounds {
    fn into_bounds(self) -> (Option<Vec<u8>>, Option<Vec<u8>>) {
        (self.0, self.1)
    }
}

impl Bounds {
    /// Draws a range, which is mostly short, and sometimes open or reversed.
    fn draw(rng: &mut Rng, len_max: u16) -> Self {
        let first = rng.u16(..KEYS);
        let last = (first + rng.u16(..len_max)).saturating_sub(2);
        let start = (rng.u16(..KEYS) > len_max / 4).then(|| draw_key(rng, first));
        let end = (rng.u16(..KEYS) > len_max / 4).then(|| draw_key(rng, last));
        Bounds(start, end)
    }

    fn select(&self, model: &BTreeMap<Vec<u8>, Vec<u8>>) -> Rows {
        model
            .range(self.0.clone().unwrap_or_default()..)
            .take_while(|(key, _)| self.1.as_ref().is_none_or(|end| *key < end))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }
}

/// The number of the first two bytes of random keys.
const KEYS: u16 = 600;

/// Returns the key with this number or its direct successor. The lowest key is empty.
fn draw_key(rng: &mut Rng, number: u16) -> Vec<u8> {
    let mut key = number.to_be_bytes().to_vec();
    let len = if number == 0 { 0 } else { 2 };
    key.resize(len + rng.usize(..2), 0);
    key
}

/// A random command. It deletes the rows of its scan and its range, and then puts rows.
struct Command {
    scan: Option<Bounds>,
    is_reverse: bool,
    rows_max: usize,
    deletes_rows: bool,
    deleted_range: Option<Bounds>,
    puts: Rows,
}

impl Command {
    fn draw(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed);
        let is_burst = rng.u16(..500) == 0;
        let put_count = if is_burst { 600 } else { rng.usize(..3) };
        let mut puts = Vec::new();
        for _ in 0..put_count {
            let number = rng.u16(..KEYS);
            puts.push((draw_key(rng, number), seed.to_be_bytes().to_vec()));
        }

        let range_len_max = if rng.u8(..20) == 0 { KEYS } else { 30 };
        Command {
            scan: rng.bool().then(|| Bounds::draw(rng, KEYS)),
            is_reverse: rng.bool(),
            rows_max: 1 << rng.u8(..4),
            deletes_rows: rng.bool(),
            deleted_range: (rng.u8(..4) == 0).then(|| Bounds::draw(rng, range_len_max)),
            puts,
        }
    }

    fn read(&self, reader: &DatabaseReader, bounds: Bounds) -> Rows {
        let rows: Box<dyn Iterator<Item = _>> = if self.is_reverse {
            Box::new(reader.scan_reverse(ROWS, bounds).unwrap())
        } else {
            Box::new(reader.scan(ROWS, bounds).unwrap())
        };
        let rows = rows.take(self.rows_max).map(Result::unwrap);
        rows.map(|(key, value)| (key.into(), value.into()))
            .collect()
    }

    fn apply(self, context: &mut Context) -> Rows {
        let read = |bounds| self.read(context.stored().unwrap(), bounds);
        let rows = self.scan.clone().map(read).unwrap_or_default();

        for (key, _) in rows.iter().filter(|_| self.deletes_rows) {
            context.delete(ROWS, key.clone());
        }
        if let Some(range) = self.deleted_range {
            context.delete_range(ROWS, range);
        }
        for (key, value) in self.puts {
            context.put(ROWS, key, value);
        }
        rows
    }

    fn apply_to_model(self, model: &mut BTreeMap<Vec<u8>, Vec<u8>>) -> Rows {
        let select = |bounds: Bounds| bounds.select(model);
        let mut rows = self.scan.map(select).unwrap_or_default();
        if self.is_reverse {
            rows.reverse();
        }
        rows.truncate(self.rows_max);

        let mut deleted = self.deleted_range.map(select).unwrap_or_default();
        if self.deletes_rows {
            deleted.extend(rows.clone());
        }
        for (key, _) in deleted {
            model.remove(&key);
        }
        model.extend(self.puts);
        rows
    }
}

/// Node 2 is a learner. It restores a snapshot after each round that it has missed, without a
/// restart, which would clear its cache.
fn random_commands_match_a_map_across_restarts_and_restores(effort: Effort) {
    const ROUND_LEN: u64 = 500;
    let seed = var("RAFT_ROCKS_SEED").unwrap_or_else(|| fastrand::u64(..u64::MAX / 2));

    // The seventh round has the first restart.
    let rounds = effort.choose(7, 20);
    let commands = var("RAFT_ROCKS_ROW_COMMANDS").unwrap_or(rounds * ROUND_LEN);
    println!("RAFT_ROCKS_SEED={seed}");

    let machine = || Script(|seed, context| Command::draw(seed).apply(context));
    let mut cluster = Cluster::with_families(&[ROWS]);
    cluster.setup.config.kept_entries = Some(0);
    cluster.bootstrap_with(1, machine);
    cluster.join_with(2, machine());
    let mut model = BTreeMap::new();

    for round in 0..commands / ROUND_LEN {
        let absent = (round % 4 == 1).then(|| cluster.member(2).running.take().unwrap());
        if absent.is_some() {
            cluster.wait_seconds(17);
        }
        if round % 7 == 6 {
            cluster.restart_with(1, machine());
            cluster.wait_seconds(3);
        }

        let first = seed + round * ROUND_LEN;
        let outputs = run(&mut cluster, first..first + ROUND_LEN);
        for (number, rows) in (first..).zip(outputs) {
            assert_eq!(rows, Command::draw(number).apply_to_model(&mut model));
        }

        if let Some(node) = absent {
            cluster.wait_seconds(17);
            cluster.take_traffic(2);
            cluster.member(2).running = Some(node);
            cluster.wait_seconds(2);
            assert!(
                cluster.take_traffic(2).snapshot_bytes > 0,
                "no restore in round {round}"
            );
        }
        cluster.wait_seconds(1);

        let expected = model.clone().into_iter();
        let expected = Vec::from_iter(expected.map(|(key, value)| (key.into(), value.into())));
        assert_eq!(cluster.rows(1, ROWS), expected);
        assert_eq!(cluster.rows(2, ROWS), expected);
        assert!(cluster.node(1).status().differences.is_empty());
    }
}
brief_and_thorough!(random_commands_match_a_map_across_restarts_and_restores);
