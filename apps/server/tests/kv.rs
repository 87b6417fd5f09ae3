//! The key-value machine against a simple model: random operations in batches of random size, on
//! both backends, with snapshots, interrupted restores and restarts.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::ops::ControlFlow;

use bytes::Bytes;
use fastrand::Rng;
use raft_rocks::node::{
    Context, DataLocation, DurableNode, FrozenState, MachineResult, MachineTester, NodeConfig,
    Outcome, StateMachine,
};
use raft_rocks::{FsyncPolicy, RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_server::kv::{
    ClusterClock, Condition, Entry, ExpireIf, Expiry, FAMILY, Machine, OnlyIf, Operation,
    OperationResult, VALUE_BYTES_MAX, Version, View, decode_results, encode, encode_transaction,
};
use raft_rocks_testkit::environment::seed;
use tempfile::TempDir;

const NO_INTEGER: &str = "ERR value is not an integer or out of range";
const OVERFLOW: &str = "ERR increment or decrement would overflow";
/// The bytes that a stored value has in addition to its data.
const OVERHEAD_BYTES: i64 = 17;

/// The simplest implementation of the expected behaviour.
#[derive(Clone, Debug, Default)]
struct Model {
    time: u64,
    /// The value of each key, and the time of its expiry.
    keys: BTreeMap<Vec<u8>, (Vec<u8>, Option<u64>)>,
}

impl Model {
    fn live(&self, key: &[u8]) -> Option<(Vec<u8>, Option<u64>)> {
        let (value, expiry) = self.keys.get(key)?.clone();
        let is_live = expiry.is_none_or(|at| at > self.time);
        is_live.then_some((value, expiry))
    }

    fn put(&mut self, key: &[u8], value: &[u8], expiry: Option<u64>) {
        self.keys.insert(key.to_vec(), (value.to_vec(), expiry));
        if expiry.is_some_and(|at| at <= self.time) {
            self.keys.remove(key);
        }
    }

    /// Returns the time at which a key expires. `old` is that time before the operation.
    fn expiry_time(&self, expiry: Expiry, old: Option<u64>) -> Option<u64> {
        match expiry {
            Expiry::Never => None,
            Expiry::Keep => old,
            Expiry::In(ms) => Some((self.time as i64 + ms).max(1) as u64),
            Expiry::At(at) => Some(at.max(1) as u64),
        }
    }

    fn run(&mut self, operation: &Operation) -> OperationResult {
        match operation {
            Operation::Set {
                key,
                value,
                expiry,
                only_if,
                return_old,
            } => {
                let old = self.live(key);
                let is_set = match only_if {
                    OnlyIf::Always => true,
                    OnlyIf::Absent => old.is_none(),
                    OnlyIf::Present => old.is_some(),
                };
                if is_set {
                    let at = self.expiry_time(*expiry, old.as_ref().and_then(|old| old.1));
                    self.put(key, value, at);
                }
                match (return_old, is_set) {
                    (true, _) => OperationResult::Value(old.map(|old| old.0.into())),
                    (false, true) => OperationResult::Done,
                    (false, false) => OperationResult::Skipped,
                }
            }
            Operation::Delete(keys) => {
                let mut deleted = 0;
                for key in keys {
                    deleted += i64::from(self.live(key).is_some());
                    self.keys.remove(&key[..]);
                }
                OperationResult::Integer(deleted)
            }
            Operation::SetMany(pairs) => {
                for (key, value) in pairs {
                    self.put(key, value, None);
                }
                OperationResult::Done
            }
            Operation::Increment { key, by } => {
                let (value, expiry) = self.live(key).unwrap_or((b"0".to_vec(), None));
                // Only the canonical form is a number: neither 04 nor -0 is.
                let number = String::from_utf8(value).ok().and_then(|text| {
                    let number: i64 = text.parse().ok()?;
                    (number.to_string() == text).then_some(number)
                });
                let Some(number) = number else {
                    return OperationResult::Failed(NO_INTEGER.to_owned());
                };
                match number.checked_add(*by) {
                    None => OperationResult::Failed(OVERFLOW.to_owned()),
                    Some(sum) => {
                        self.put(key, sum.to_string().as_bytes(), expiry);
                        OperationResult::Integer(sum)
                    }
                }
            }
            Operation::Append { key, value } => {
                let (mut whole, expiry) = self.live(key).unwrap_or_default();
                whole.extend_from_slice(value);
                self.put(key, &whole, expiry);
                OperationResult::Integer(whole.len() as i64)
            }
            Operation::Expire { key, expiry } => match self.live(key) {
                None => OperationResult::Integer(0),
                Some((value, old)) => {
                    let at = self.expiry_time(*expiry, old);
                    self.put(key, &value, at);
                    OperationResult::Integer(1)
                }
            },
            Operation::Persist(key) => match self.live(key) {
                Some((value, Some(_))) => {
                    self.put(key, &value, None);
                    OperationResult::Integer(1)
                }
                _ => OperationResult::Integer(0),
            },
            Operation::Clear => {
                self.keys.clear();
                OperationResult::Done
            }
            Operation::Purge => {
                let before = self.keys.len();
                let time = self.time;
                self.keys
                    .retain(|_, (_, expiry)| expiry.is_none_or(|at| at > time));
                OperationResult::Integer((before - self.keys.len()) as i64)
            }
            Operation::Get(keys) => {
                let values = keys.iter().map(|key| Some(self.live(key)?.0.into()));
                OperationResult::Values(values.collect())
            }
            Operation::Exists(keys) => {
                let live = keys.iter().filter(|key| self.live(key).is_some());
                OperationResult::Integer(live.count() as i64)
            }
            Operation::View { key, view } => self.view(key, *view),
            Operation::Count => OperationResult::Integer(self.keys.len() as i64),
            Operation::Take(key) => {
                let old = self.live(key);
                if old.is_some() {
                    self.keys.remove(&key[..]);
                }
                OperationResult::Value(old.map(|old| old.0.into()))
            }
            Operation::GetAndExpire { key, expiry } => {
                let value = self.view(key, View::Value);
                self.run(&Operation::Expire {
                    key: key.clone(),
                    expiry: *expiry,
                });
                value
            }
            Operation::ExpireIf {
                key,
                expiry,
                only_if,
            } => {
                let Some((_, old)) = self.live(key) else {
                    return OperationResult::Integer(0);
                };
                // A key without an expiry counts as expiring later than all others.
                let new = self.expiry_time(*expiry, old).unwrap_or(u64::MAX);
                let old = old.unwrap_or(u64::MAX);
                let holds = match only_if {
                    ExpireIf::Never => old == u64::MAX,
                    ExpireIf::Expires => old != u64::MAX,
                    ExpireIf::Later => new > old,
                    ExpireIf::Earlier => new < old,
                    ExpireIf::ExpiresAndEarlier => old != u64::MAX && new < old,
                };
                if !holds {
                    return OperationResult::Integer(0);
                }
                self.run(&Operation::Expire {
                    key: key.clone(),
                    expiry: *expiry,
                })
            }
            Operation::SetManyAbsent(pairs) => {
                if pairs.iter().any(|(key, _)| self.live(key).is_some()) {
                    return OperationResult::Skipped;
                }
                self.run(&Operation::SetMany(pairs.clone()))
            }
            // Sums of decimals are tested where they are computed.
            Operation::IncrementDecimal { .. } => unreachable!(),
            Operation::SetRange { key, offset, value } => {
                let (mut whole, expiry) = self.live(key).unwrap_or_default();
                if !value.is_empty() {
                    for (at, byte) in (*offset as usize..).zip(value) {
                        whole.resize(whole.len().max(at + 1), 0);
                        whole[at] = *byte;
                    }
                    self.put(key, &whole, expiry);
                }
                OperationResult::Integer(whole.len() as i64)
            }
            Operation::SetBit { key, offset, bit } => {
                let old = self.view(key, View::Bit(*offset));
                let (mut whole, expiry) = self.live(key).unwrap_or_default();
                let at = *offset as usize / 8;
                whole.resize(whole.len().max(at + 1), 0);
                let mut bits = format!("{:08b}", whole[at]).into_bytes();
                bits[*offset as usize % 8] = b'0' + u8::from(*bit);
                whole[at] = u8::from_str_radix(std::str::from_utf8(&bits).unwrap(), 2).unwrap();
                self.put(key, &whole, expiry);
                old
            }
            Operation::Copy { from, to, replaces } => match self.live(from) {
                Some((value, expiry)) if *replaces || self.live(to).is_none() => {
                    self.put(to, &value, expiry);
                    OperationResult::Done
                }
                _ => OperationResult::Skipped,
            },
            Operation::Rename { from, to, replaces } => {
                let Some((value, expiry)) = self.live(from) else {
                    return OperationResult::Failed("ERR no such key".to_owned());
                };
                if !replaces && self.live(to).is_some() {
                    return OperationResult::Skipped;
                }
                self.keys.remove(&from[..]);
                self.put(to, &value, expiry);
                OperationResult::Done
            }
        }
    }

    fn view(&self, key: &[u8], view: View) -> OperationResult {
        let live = self.live(key);
        let (value, expiry) = live.clone().unwrap_or_default();
        // Redis returns -2 for a missing key, and -1 for a key without an expiry.
        let at = |at: u64| match (&live, expiry) {
            (None, _) => -2,
            (_, None) => -1,
            _ => at as i64,
        };

        OperationResult::Integer(match view {
            View::Value => return OperationResult::Value(live.map(|live| live.0.into())),
            View::Range { start, end } => {
                let from_start = |at: i64| match at {
                    ..0 => (at + value.len() as i64).max(0) as usize,
                    _ => at as usize,
                };
                // As in Redis, also if both positions are before the start of the value.
                let length = if end < start && start < 0 {
                    0
                } else {
                    from_start(end) + 1
                };
                let part = value.iter().take(length).skip(from_start(start));
                return OperationResult::Value(Some(part.copied().collect()));
            }
            View::Bit(offset) => {
                let byte = value.get(offset as usize / 8).copied().unwrap_or(0);
                let bits = format!("{byte:08b}");
                i64::from(bits.as_bytes()[offset as usize % 8] == b'1')
            }
            View::Version => {
                let version = self.version(key).map(|version| version.to_string());
                let bytes = version.map(|text| u128::from_str_radix(&text, 16).unwrap());
                let bytes = bytes.map(|number| number.to_be_bytes().to_vec().into());
                return OperationResult::Value(bytes);
            }
            View::Length => value.len() as i64,
            View::Exists => live.is_some().into(),
            View::StoredBytes => live.map_or(0, |live| live.0.len() as i64 + OVERHEAD_BYTES),
            View::TimeToLive => at(expiry.unwrap_or(0).saturating_sub(self.time)),
            View::Expiry => at(expiry.unwrap_or(0)),
        })
    }

    fn version(&self, key: &[u8]) -> Option<Version> {
        let (data, expiry) = self.live(key)?;
        Some(Entry { data, expiry }.version())
    }
}

fn key(rng: &mut Rng) -> Bytes {
    // Includes the empty key, prefixes of other keys, and the highest byte.
    let all: [&[u8]; 9] = [
        b"",
        b"a",
        b"aa",
        b"b",
        b"c",
        b"\xff",
        b"\xff\xff",
        b"\0",
        b"n",
    ];
    Bytes::from_static(all[rng.usize(..all.len())])
}

fn value(rng: &mut Rng) -> Bytes {
    match rng.u8(..4) {
        0 => Bytes::from(rng.i64(-5..5).to_string()),
        1 => Bytes::from(i64::MAX.to_string()),
        2 => Bytes::from_static(b""),
        _ => Bytes::from(vec![rng.u8(..); rng.usize(..40)]),
    }
}

fn expiry(rng: &mut Rng, time: u64) -> Expiry {
    match rng.u8(..4) {
        0 => Expiry::Never,
        1 => Expiry::Keep,
        2 => Expiry::In(rng.i64(-5..60)),
        _ => Expiry::At(time as i64 + rng.i64(-5..60)),
    }
}

fn view(rng: &mut Rng) -> View {
    match rng.u8(..9) {
        0 => View::Value,
        7 => View::Version,
        1 => View::Range {
            start: rng.i64(-5..20),
            end: rng.i64(-5..20),
        },
        2 => View::Bit(rng.u64(..400)),
        3 => View::Length,
        4 => View::Exists,
        5 => View::StoredBytes,
        6 => View::TimeToLive,
        _ => View::Expiry,
    }
}

fn operation(rng: &mut Rng, time: u64) -> Operation {
    match rng.u8(..52) {
        0..10 => Operation::Set {
            key: key(rng),
            value: value(rng),
            expiry: expiry(rng, time),
            only_if: [OnlyIf::Always, OnlyIf::Absent, OnlyIf::Present][rng.usize(..3)],
            return_old: rng.bool(),
        },
        10..13 => Operation::Delete((0..rng.usize(..4)).map(|_| key(rng)).collect()),
        13..15 => {
            let pairs = (0..rng.usize(..4)).map(|_| (key(rng), value(rng)));
            Operation::SetMany(pairs.collect())
        }
        15..19 => Operation::Increment {
            key: key(rng),
            by: rng.i64(-3..3),
        },
        19..22 => Operation::Append {
            key: key(rng),
            value: value(rng),
        },
        22..26 => Operation::Expire {
            key: key(rng),
            expiry: expiry(rng, time),
        },
        26..28 => Operation::Persist(key(rng)),
        28 => Operation::Purge,
        30 => Operation::Get((0..rng.usize(..4)).map(|_| key(rng)).collect()),
        31 => Operation::Exists((0..rng.usize(..4)).map(|_| key(rng)).collect()),
        32..36 => Operation::View {
            key: key(rng),
            view: view(rng),
        },
        36 => Operation::Count,
        37 => Operation::Take(key(rng)),
        38..40 => Operation::GetAndExpire {
            key: key(rng),
            expiry: expiry(rng, time),
        },
        40..43 => Operation::ExpireIf {
            key: key(rng),
            expiry: expiry(rng, time),
            only_if: [
                ExpireIf::Never,
                ExpireIf::Expires,
                ExpireIf::Later,
                ExpireIf::Earlier,
                ExpireIf::ExpiresAndEarlier,
            ][rng.usize(..5)],
        },
        43 => {
            let pairs = (0..rng.usize(..4)).map(|_| (key(rng), value(rng)));
            Operation::SetManyAbsent(pairs.collect())
        }
        44..47 => Operation::SetRange {
            key: key(rng),
            offset: rng.u64(..50),
            value: value(rng),
        },
        47..49 => Operation::SetBit {
            key: key(rng),
            offset: rng.u64(..400),
            bit: rng.bool(),
        },
        49 => Operation::Rename {
            from: key(rng),
            to: key(rng),
            replaces: rng.bool(),
        },
        50 => Operation::Copy {
            from: key(rng),
            to: key(rng),
            replaces: rng.bool(),
        },
        _ => match rng.u8(..4) {
            0 => Operation::Clear,
            _ => Operation::Purge,
        },
    }
}

/// Returns a condition that mostly holds.
fn condition(rng: &mut Rng, model: &Model) -> Condition {
    let key = key(rng);
    let mut version = model.version(&key);
    if rng.u8(..4) == 0 {
        // The condition names another value, another expiry, or an absent key.
        let (data, expiry) = model.live(&key).unwrap_or_default();
        version = match rng.u8(..3) {
            0 => Some(
                Entry {
                    data: [&data[..], b"1"].concat(),
                    expiry,
                }
                .version(),
            ),
            1 => Some(
                Entry {
                    data,
                    expiry: Some(expiry.unwrap_or(0) + 1),
                }
                .version(),
            ),
            _ => None,
        };
    }
    Condition { key, version }
}

/// Sets the time stamp of an encoded command, as a leader does.
fn stamped(mut command: Vec<u8>, stamp: u64) -> Vec<u8> {
    command[1..9].copy_from_slice(&stamp.to_le_bytes());
    command
}

const BACKENDS: [fn() -> Machine; 2] = [Machine::in_memory, Machine::in_store];

fn open_store(dir: &TempDir) -> RaftMachineStorage {
    let mut options = StoreOptions::default();
    options.fsync = FsyncPolicy::Never;
    options.reserve_bytes = Some(0);
    options.memtable_bytes = Some(64 << 10);
    options.column_families = vec![FAMILY.to_owned()];
    RaftMachineStorage::open_or_create(dir, options).unwrap()
}

/// A machine on the only node of a cluster.
struct Bench {
    node: DurableNode<Machine>,
    dir: TempDir,
}

impl Bench {
    fn new(machine: Machine) -> Self {
        let dir = raft_rocks_testkit::scratch().unwrap();
        let node =
            DurableNode::bootstrap(open_store(&dir), NodeConfig::new("kv", 1), machine, &[1]);
        Bench {
            node: node.unwrap(),
            dir,
        }
    }

    fn memory() -> Self {
        Bench::new(Machine::in_memory())
    }

    fn restart(self, machine: Machine) -> Self {
        let Bench { node, dir } = self;
        drop(node);

        let mut node =
            DurableNode::restart(open_store(&dir), NodeConfig::new("kv", 1), machine).unwrap();
        node.handle_readies(drop).unwrap();
        Bench { node, dir }
    }

    fn rows(&self) -> Vec<impl PartialEq + std::fmt::Debug + use<>> {
        let database = self.node.storage().store().database();
        database
            .scan(FAMILY, ..)
            .unwrap()
            .map(Result::unwrap)
            .collect()
    }
}

impl Subject for Bench {
    fn machine(&self) -> &Machine {
        self.node.machine()
    }

    fn store(&self) -> &RaftStore {
        self.node.storage().store()
    }

    /// Applies the commands as one batch.
    fn apply(&mut self, commands: &[Vec<u8>]) -> Vec<Vec<OperationResult>> {
        for command in commands {
            self.node.propose(command.clone()).unwrap();
        }

        let outcomes = self.node.handle_readies(drop).unwrap();
        let results = outcomes.into_iter().map(|(_, outcome)| match outcome {
            Outcome::Applied(output) => decode_results(&output).unwrap(),
            other => panic!("{other:?}"),
        });
        results.collect()
    }
}

/// A machine without a node, so that a test chooses its snapshots.
struct Replica {
    tester: MachineTester<Machine>,
    storage: RaftMachineStorage,
    _dir: TempDir,
}

impl Replica {
    fn new(machine: Machine) -> Self {
        let dir = raft_rocks_testkit::scratch().unwrap();
        let storage = open_store(&dir);
        Replica {
            tester: MachineTester::with_storage(machine, storage.clone()),
            storage,
            _dir: dir,
        }
    }
}

impl Subject for Replica {
    fn machine(&self) -> &Machine {
        self.tester.machine()
    }

    fn store(&self) -> &RaftStore {
        self.storage.store()
    }

    fn apply(&mut self, commands: &[Vec<u8>]) -> Vec<Vec<OperationResult>> {
        let outputs = commands
            .iter()
            .map(|command| self.tester.apply(command).unwrap());
        outputs
            .map(|output| decode_results(&output).unwrap())
            .collect()
    }
}

/// A machine that can be compared with the model.
trait Subject {
    fn machine(&self) -> &Machine;

    fn store(&self) -> &RaftStore;

    fn apply(&mut self, commands: &[Vec<u8>]) -> Vec<Vec<OperationResult>>;

    fn check(&self, model: &Model) {
        let machine = self.machine().reader(self.store());
        assert_eq!(machine.time(), model.time);
        assert_eq!(machine.len(), model.keys.len() as u64);

        let mut keys = Vec::new();
        let push = &mut |key: &[u8]| {
            keys.push(key.to_vec());
            ControlFlow::Continue(())
        };
        machine.keys().scan(None, push).unwrap();
        let live = model.keys.keys().filter(|key| model.live(key).is_some());
        assert!(keys.iter().eq(live), "{keys:?} in {model:?}");

        for key in model.keys.keys() {
            let expected = model.live(key);
            let expected = expected.map(|(data, expiry)| Entry { data, expiry });
            assert_eq!(machine.get(key).unwrap(), expected);
        }

        let earliest = model.keys.values().filter_map(|(_, expiry)| *expiry).min();
        if let Some(at) = earliest {
            assert!(
                self.machine().next_purge().is_due(at),
                "a purge is due at {at}"
            );
        }
    }
}

/// Compares results and state of the machine with the model, and returns the commands.
fn compare(
    rng: &mut Rng,
    bench: &mut impl Subject,
    model: &mut Model,
    steps: usize,
) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    for _ in 0..steps {
        let mut commands = Vec::new();
        let mut expected = Vec::new();
        for _ in 0..rng.usize(1..6) {
            // The clock of a new leader can lag.
            let stamp = (model.time + rng.u64(..25)).saturating_sub(rng.u64(..15));
            let mut results = Vec::new();
            let mut operations: Vec<_> = (0..rng.usize(1..4))
                .map(|_| operation(rng, model.time.max(stamp)))
                .collect();
            model.time = model.time.max(stamp);

            let command = if rng.bool() {
                encode(&operations)
            } else {
                let conditions: Vec<_> =
                    (0..rng.usize(..3)).map(|_| condition(rng, model)).collect();
                let otherwise = [operation(rng, model.time)];
                let command = encode_transaction(&conditions, &operations, &otherwise);
                let holds =
                    |condition: &Condition| model.version(&condition.key) == condition.version;
                if conditions.iter().all(holds) {
                    results.push(OperationResult::Done);
                } else {
                    results.push(OperationResult::Skipped);
                    operations = otherwise.into();
                }
                command
            };

            for operation in &operations {
                results.push(model.run(operation));
            }
            commands.push(stamped(command, stamp));
            expected.push(results);
        }

        assert_eq!(bench.apply(&commands), expected, "{commands:?}");
        bench.check(model);
        all.extend(commands);
    }
    all
}

fn initial_model(bench: &mut impl Subject) -> Model {
    bench.apply(&[stamped(encode(&[]), 1_000)]);
    Model {
        time: 1_000,
        ..Model::default()
    }
}

#[test]
fn machine_matches_model() {
    let mut rng = Rng::with_seed(seed());
    for new_machine in BACKENDS {
        let mut bench = Bench::new(new_machine());
        let mut model = initial_model(&mut bench);

        for _ in 0..8 {
            compare(&mut rng, &mut bench, &mut model, 180);
            bench = bench.restart(new_machine());
            bench.check(&model);
        }
    }
}

/// Two machines diverge, and then one restores the state of the other.
#[test]
fn restored_machine_matches_model() {
    let mut rng = Rng::with_seed(seed());
    for new_machine in BACKENDS {
        let mut replicas = [(); 2].map(|()| Replica::new(new_machine()));
        let [mut model, _] = replicas.each_mut().map(initial_model);

        for _ in 0..24 {
            rng.shuffle(&mut replicas);
            let [giver, taker] = &mut replicas;
            let mut old_model = model.clone();
            compare(&mut rng, giver, &mut model, 30);
            compare(&mut rng, taker, &mut old_model, 30);

            // Rows in the store change in place, so their node repeats an interrupted restore.
            let snapshot = giver.tester.snapshot().unwrap();
            let cut = rng.usize(..snapshot.len());
            taker.tester.restore(&snapshot[..cut]).unwrap_err();
            if taker.machine().location() == DataLocation::Memory {
                taker.check(&old_model);
            }

            taker.tester.restore(&snapshot).unwrap();
            taker.check(&model);
            giver.check(&model);
        }
    }
}

#[test]
fn snapshot_of_the_other_backend_is_refused_without_a_change() {
    let mut rng = Rng::with_seed(seed());
    let mut replicas = BACKENDS.map(|new_machine| Replica::new(new_machine()));
    for _ in 0..2 {
        replicas.reverse();
        let [giver, taker] = &mut replicas;
        let mut model = initial_model(taker);
        compare(&mut rng, taker, &mut model, 30);

        let snapshot = giver.tester.snapshot().unwrap();
        taker.tester.restore(&snapshot).unwrap_err();
        taker.check(&model);
    }
}

/// A machine whose snapshot is the state that it has frozen for the previous one.
struct LateWriter {
    machine: Machine,
    frozen: Option<FrozenState>,
}

impl StateMachine for LateWriter {
    type Output = Vec<u8>;

    fn apply(&mut self, command: &[u8], context: &mut Context<'_>) -> MachineResult<Vec<u8>> {
        self.machine.apply(command, context)
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context<'_>) -> MachineResult<()> {
        self.machine.snapshot(out, context)
    }

    fn freeze(&mut self, context: &Context<'_>) -> MachineResult<Option<FrozenState>> {
        Ok(std::mem::replace(
            &mut self.frozen,
            self.machine.freeze(context)?,
        ))
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context<'_>) -> MachineResult<()> {
        unreachable!()
    }

    fn location(&self) -> DataLocation {
        self.machine.location()
    }
}

#[test]
fn snapshot_excludes_later_changes() {
    let put = |n: u32| {
        let pair = |key: u32| (key.to_string().into(), n.to_string().into());
        encode(&[Operation::SetMany((0..2_000).map(pair).collect())])
    };

    for new_machine in BACKENDS {
        let dir = raft_rocks_testkit::scratch().unwrap();
        let writer = LateWriter {
            machine: new_machine(),
            frozen: None,
        };
        let mut giver = MachineTester::with_storage(writer, open_store(&dir));
        giver.apply(put(1)).unwrap();
        giver.snapshot().unwrap();
        for command in [put(2), encode(&[Operation::Clear]), put(3)] {
            giver.apply(command).unwrap();
        }

        let mut taker = Replica::new(new_machine());
        taker.tester.restore(&giver.snapshot().unwrap()).unwrap();
        assert_eq!(taker.machine().len(), 2_000);
        let found = taker.machine().reader(taker.store()).get(b"7").unwrap();
        assert_eq!(found.unwrap().data, b"1");
    }
}

/// The nodes compare digests of their changes, although their batches differ.
#[test]
fn rows_depend_neither_on_batches_nor_on_watches() {
    let mut rng = Rng::with_seed(seed());
    let mut batched = Bench::new(Machine::in_store());
    let mut single = Bench::new(Machine::in_store());
    let mut model = initial_model(&mut batched);
    initial_model(&mut single);

    let reader = single.machine().reader(single.node.storage().store());
    let watch = reader.watch(vec![Bytes::from_static(b"a")]).unwrap();

    for _ in 0..400 {
        for command in compare(&mut rng, &mut batched, &mut model, 1) {
            single.apply(&[command]);
        }
        assert_eq!(batched.rows(), single.rows());
    }
    assert!(watch.has_changed());
}

/// The check includes restores over older states, and snapshots that later commands overtake.
#[test]
fn replicas_agree_after_restores_and_restarts() {
    let mut rng = Rng::with_seed(seed());
    let mut bench = Bench::memory();
    let mut model = initial_model(&mut bench);
    let mut commands = compare(&mut rng, &mut bench, &mut model, 10);
    commands.push(encode(&[Operation::Clear]));
    commands.extend(compare(&mut rng, &mut bench, &mut model, 10));

    // The outputs of the last command show the values.
    commands.push(encode(&[Operation::Get(
        (0..50).map(|_| key(&mut rng)).collect(),
    )]));

    for new_machine in BACKENDS {
        let checked = MachineTester::check(new_machine, &commands, |machine, _| {
            let next_purge = (0..2_000).find(|at| machine.next_purge().is_due(*at));
            Ok((machine.time(), machine.len(), next_purge))
        });
        checked.unwrap();
    }
}

#[test]
fn clear_removes_all_rows_at_once() {
    let mut bench = Bench::new(Machine::in_store());
    let pairs = (0..5_000_u32).map(|key| {
        let key = Bytes::from(key.to_be_bytes().to_vec());
        (key, Bytes::new())
    });
    bench.apply(&[encode(&[Operation::SetMany(pairs.collect())])]);
    bench.apply(&[encode(&[Operation::Clear])]);
    assert_eq!(bench.machine().len(), 0);
    assert_eq!(bench.rows().len(), 1, "only the metadata is left");
}

#[test]
fn purge_removes_at_most_1000_keys() {
    let mut bench = Bench::memory();
    for key in 0..2_500_u32 {
        let set = Operation::Set {
            key: Bytes::from(key.to_be_bytes().to_vec()),
            value: Bytes::new(),
            expiry: Expiry::In(10),
            only_if: OnlyIf::Always,
            return_old: false,
        };
        bench.apply(&[stamped(encode(&[set]), 100)]);
    }

    let purge = stamped(encode(&[Operation::Purge]), 110);
    let mut purged = Vec::new();
    for left in [1_500, 500, 0, 0] {
        purged.extend(bench.apply(std::slice::from_ref(&purge)).remove(0));
        assert_eq!(bench.machine().len(), left);
    }
    let expected = [1_000, 1_000, 500, 0].map(OperationResult::Integer);
    assert_eq!(purged, expected);
    assert!(!bench.machine().next_purge().is_due(u64::MAX - 1));
}

#[test]
fn append_refuses_value_above_size_limit() {
    let mut bench = Bench::memory();
    let append = |bytes: usize| {
        encode(&[Operation::Append {
            key: Bytes::new(),
            value: Bytes::from(vec![7; bytes]),
        }])
    };
    let results = bench.apply(&[append(VALUE_BYTES_MAX), append(1), append(0)]);
    assert_eq!(
        results[0],
        [OperationResult::Integer(VALUE_BYTES_MAX as i64)]
    );
    assert!(matches!(results[1][..], [OperationResult::Failed(_)]));
    assert_eq!(results[2], results[0]);
}

/// A node that skipped such a command would diverge from the others.
#[test]
fn command_of_later_version_stops_node() {
    let refused = MachineTester::new(Machine::in_memory())
        .apply([9; 20])
        .unwrap_err();
    assert!(
        refused.to_string().contains("upgrade this node"),
        "{refused}"
    );

    let clock = ClusterClock::default();
    clock.compare(&[], 1);
    for invalid in [vec![9; 20], b"nonsense".to_vec()] {
        assert!(!clock.stamp(invalid).unwrap_err().contains("retry"));
    }
}

/// Regression: a node that was elected before its first comparison put its wrong time into the log.
#[test]
fn commands_wait_for_the_comparison_of_clocks_but_not_forever() {
    let clock = ClusterClock::default();
    let stamp = || clock.stamp(encode(&[Operation::Purge]));
    assert!(stamp().unwrap_err().contains("retry"));
    raft_rocks_testkit::until_blocking("a time stamp", || stamp().ok());
}

#[test]
fn restore_refuses_malformed_snapshot() {
    let mut bench = MachineTester::new(Machine::in_memory());
    bench
        .apply(encode(&[Operation::SetMany(vec![
            (Bytes::from_static(b"a"), Bytes::from_static(b"1")),
            (Bytes::from_static(b"b"), Bytes::from_static(b"2")),
        ])]))
        .unwrap();
    let whole = bench.snapshot().unwrap();

    let with_byte = |at: usize, byte: u8| {
        let mut data = whole.clone();
        data[at] = byte;
        data
    };
    let longer = [&whole[..], b"x"].concat();
    for (what, data) in [
        ("unknown format", with_byte(4, 9)),
        ("count too high", with_byte(20, 3)),
        ("count too low", with_byte(20, 1)),
        ("length above limit", with_byte(21, 0xff)),
        ("keys out of order", with_byte(37, b'z')),
        ("trailing data", longer),
        ("empty", Vec::new()),
    ] {
        bench.restore(&data).expect_err(what);
        assert_eq!(bench.machine().len(), 2, "{what}");
    }

    bench.restore(&whole).unwrap();
}
