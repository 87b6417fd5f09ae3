//! Random scripts of operations under random options, compared with a model in memory.
//!
//! A failure prints the shrunk script, its steps with their results, and two ways to repeat it:
//! `RAFT_ROCKS_SEED` runs the same scripts, `RAFT_ROCKS_SCRIPT` this one alone.
//! `RAFT_ROCKS_SCRIPTS` sets their number.

use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};

use proptest::strategy::{NewTree, Strategy, ValueTree};
use proptest::test_runner::{Config, RngSeed, TestCaseError, TestError, TestRunner};
use raft_rocks_testkit::environment::{seed, var};
use raft_rocks_testkit::model::{Run, SETTINGS_BYTES, STEP_BYTES, Script, check};

/// The default number of scripts. About half of them end at once, because their options are
/// refused.
const SCRIPTS: u32 = 100;
/// The steps of each script.
const STEPS: usize = 40;

/// Threads that run the scripts. The number is fixed, so that a seed gives the same scripts on
/// every machine.
const WORKERS: u32 = 4;

/// The number of scripts by their end.
#[derive(Debug, Default)]
struct Counts {
    /// All steps ran, in the store's own database.
    complete_own: AtomicU32,
    /// All steps ran, in a database of the application.
    complete_with_db: AtomicU32,
    /// The store refused the options of the database.
    refused: AtomicU32,
    /// RocksDB itself refused the options.
    unsupported: AtomicU32,
}

/// The bytes of a script, printed as its steps and as text for a replay.
#[derive(Clone)]
struct ScriptBytes(Vec<u8>);

impl ScriptBytes {
    fn from_hex(text: &str) -> Self {
        let (pairs, _) = text.trim().as_bytes().as_chunks();
        let byte = |pair: &[u8; 2]| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap();
        ScriptBytes(pairs.iter().map(byte).collect())
    }

    fn check(&self, counts: &Counts) -> Result<(), TestCaseError> {
        let dir = raft_rocks_testkit::scratch()?;
        let script = Script::from_bytes(&self.0);
        let count = match check(&script, dir.path()) {
            Ok(Run::Complete) if script.settings.database.is_none() => &counts.complete_own,
            Ok(Run::Complete) => &counts.complete_with_db,
            Ok(Run::Refused(_)) => &counts.refused,
            Ok(Run::Unsupported(_)) => &counts.unsupported,
            Err(divergence) => return Err(TestCaseError::fail(divergence.to_string())),
        };
        count.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

impl fmt::Debug for ScriptBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}\nRAFT_ROCKS_SCRIPT=", Script::from_bytes(&self.0))?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Generates scripts of [`STEPS`] steps, and shrinks them by whole steps first.
#[derive(Debug)]
struct Scripts;

impl Strategy for Scripts {
    type Tree = Shrinking;
    type Value = ScriptBytes;

    fn new_tree(&self, runner: &mut TestRunner) -> NewTree<Self> {
        let bytes = SETTINGS_BYTES + STEPS * STEP_BYTES;
        let drawn = proptest::collection::vec(proptest::num::u8::ANY, bytes);
        let script = drawn.new_tree(runner)?.current();
        Ok(Shrinking {
            best: script.clone(),
            trial: script,
            next: Move::Remove(STEPS / 2, 0),
        })
    }
}

/// A search for a simpler script that also fails. It removes runs of steps, halving their length
/// after each pass over the script, and then sets single bytes to zero.
struct Shrinking {
    /// The shortest failing script.
    best: Vec<u8>,
    /// The next script to try.
    trial: Vec<u8>,
    next: Move,
}

#[derive(Clone, Copy)]
enum Move {
    /// Removes a run of steps, given as its length and the position of its first step.
    Remove(usize, usize),
    /// Sets this byte to zero, which selects the simplest value.
    Zero(usize),
}

impl Shrinking {
    /// Derives the next trial from the best script; returns `false` after the last.
    fn advance(&mut self) -> bool {
        loop {
            self.trial.clone_from(&self.best);
            match self.next {
                Move::Remove(0, _) => self.next = Move::Zero(0),
                Move::Remove(steps, at)
                    if SETTINGS_BYTES + (at + steps) * STEP_BYTES > self.best.len() =>
                {
                    self.next = Move::Remove(steps / 2, 0);
                }
                Move::Remove(steps, at) => {
                    self.trial.drain(
                        SETTINGS_BYTES + at * STEP_BYTES
                            ..SETTINGS_BYTES + (at + steps) * STEP_BYTES,
                    );
                    self.next = Move::Remove(steps, at + steps);
                    return true;
                }
                Move::Zero(at) if at >= self.best.len() => return false,
                Move::Zero(at) => {
                    self.next = Move::Zero(at + 1);
                    if self.best[at] != 0 {
                        self.trial[at] = 0;
                        return true;
                    }
                }
            }
        }
    }
}

impl ValueTree for Shrinking {
    type Value = ScriptBytes;

    fn current(&self) -> ScriptBytes {
        ScriptBytes(self.trial.clone())
    }

    /// Keeps the trial, which failed as well.
    fn simplify(&mut self) -> bool {
        if let Move::Remove(steps, at) = self.next
            && self.trial.len() < self.best.len()
        {
            // The next steps have moved to the place of the removed ones.
            self.next = Move::Remove(steps, at - steps);
        }
        self.best.clone_from(&self.trial);
        self.advance()
    }

    /// Drops the trial, which passed.
    fn complicate(&mut self) -> bool {
        self.advance()
    }
}

#[test]
fn random_scripts_match_the_model() {
    let counts = &Counts::default();
    if let Ok(script) = std::env::var("RAFT_ROCKS_SCRIPT") {
        return ScriptBytes::from_hex(&script).check(counts).unwrap();
    }

    let seed = seed();
    let scripts = var("RAFT_ROCKS_SCRIPTS")
        .unwrap_or(SCRIPTS)
        .div_ceil(WORKERS);
    std::thread::scope(|scope| {
        for worker in 0..WORKERS {
            scope.spawn(move || run(scripts, seed, worker, counts));
        }
    });
    println!("{counts:?}");

    // Refused scripts test little, so enough must have completed with each kind of database. About
    // a quarter is expected for each. Requiring only a seventh, less 10, keeps short runs from
    // failing by chance.
    let complete_min = (scripts * WORKERS / 7).saturating_sub(10);
    for complete in [&counts.complete_own, &counts.complete_with_db] {
        assert!(
            complete.load(Ordering::Relaxed) >= complete_min,
            "too few complete scripts: {counts:?}\nRAFT_ROCKS_SEED={seed}"
        );
    }
}

fn run(scripts: u32, seed: u64, worker: u32, counts: &Counts) {
    let config = Config {
        cases: scripts,
        rng_seed: RngSeed::Fixed(seed.wrapping_add(worker.into())),
        failure_persistence: None,
        max_shrink_iters: 2_000,
        ..Config::default()
    };
    match TestRunner::new(config).run(&Scripts, |script| script.check(counts)) {
        Ok(()) => {}
        Err(TestError::Fail(reason, script)) => {
            panic!("{reason}\n{script:?}\nRAFT_ROCKS_SEED={seed}");
        }
        Err(error) => panic!("{error}\nRAFT_ROCKS_SEED={seed}"),
    }
}
