//! Corruption of every kind of file. The store must open with all its data, or fail with an error
//! that names the corruption. A torn write that was never synced is no corruption, and must not
//! prevent the open.
//!
//! `RAFT_ROCKS_CORRUPTION_CASES` sets the number of cases (300, and a tenth as many torn writes),
//! `RAFT_ROCKS_SEED` repeats a run, and `RAFT_ROCKS_CORRUPTION_CASE` a single case of it.

mod base;
mod torn;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use crate::common::report;
use base::{Base, State, read};
use raft_rocks::Error;
use raft_rocks::internal::{Reason, RocksOp};
use raft_rocks_testkit::Corruption;
use raft_rocks_testkit::environment::{seed, var};

/// The number of cases that each corrupt a copy of the same store, which is their [`Base`].
const CASES_PER_BASE: u64 = 100;
/// The number of cases that each tear a write in a copy of the same store.
const TEARS_PER_BASE: u64 = 25;

/// The result of a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    /// Opened with an allowed state.
    Same,
    /// Refused with an error that names the corruption.
    Refused(&'static str),
    /// Opened with lost or altered data, or refused with a misleading error. A failure.
    Silent,
    /// The file was unchanged; not counted.
    Nothing,
}

/// Opens a corrupt copy of `base`. Returns the result, with the error or the difference as text.
fn open(dir: &Path, base: &Base) -> (End, String) {
    let opened = catch_unwind(AssertUnwindSafe(|| {
        let store = base.open(dir)?;
        for group in store.groups()? {
            store.group(group)?;
        }

        // The default open must find any corruption that a read would, so this read may not fail.
        let state = read(&store).expect("the open has missed the corruption");
        store.close()?;
        Ok(state)
    }));
    match opened {
        Err(_) => (End::Silent, "panic".to_owned()),
        Ok(Err(e)) => (named(&e), e.to_string()),
        Ok(Ok(state)) if base.states.contains(&state) => (End::Same, String::new()),
        Ok(Ok(state)) => (End::Silent, difference(&state, &base.states)),
    }
}

/// Returns `Refused` for an error that is a fitting report of corruption, and otherwise `Silent`.
fn named(error: &Error) -> End {
    End::Refused(match error {
        Error(Reason::Corruption { .. }) => "Corruption",
        Error(Reason::AcknowledgedWritesLost { .. }) => "AcknowledgedWritesLost",
        Error(Reason::UnsupportedFormat { .. }) => "UnsupportedFormat",
        // The format version of an SST file has no checksum, so a corrupt one looks unsupported.
        Error(Reason::UnsupportedRocksDb { .. }) => "UnsupportedRocksDb",
        Error(Reason::Rocks {
            op: RocksOp::Open, ..
        }) => "Rocks",
        Error(Reason::Io { .. }) => "Io",
        // Any other error would mislead the operator.
        _ => return End::Silent,
    })
}

/// Describes the first group in which `found` differs from the newest allowed state.
fn difference(found: &State, allowed: &[State]) -> String {
    let last = allowed.last().unwrap();
    let groups: Vec<_> = found.keys().copied().collect();
    let expected: Vec<_> = last.keys().copied().collect();
    let differing = last.iter().find(|(id, group)| found.get(id) != Some(group));
    let text = differing.map(|(id, (group, _))| {
        let has = found.get(id).map(|(has, _)| {
            (
                has.first,
                has.last(),
                has.hard_state.clone(),
                has.applied,
                has.snapshot,
            )
        });
        let had = (
            group.first,
            group.last(),
            &group.hard_state,
            group.applied,
            group.snapshot,
        );
        format!("group {id}: found {has:?}, expected {had:?}")
    });
    format!(
        "found groups {groups:?}, expected {expected:?}; {}",
        text.unwrap_or_default()
    )
}

/// Chooses a file to corrupt, with all kinds of files equally likely. Returns its kind, its path,
/// and the other files of that kind.
fn victim(
    dir: &Path,
    only_kind: Option<&str>,
    random: &mut fastrand::Rng,
) -> (String, PathBuf, Vec<PathBuf>) {
    let mut kinds: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(dir) = pending.pop() {
        for file in std::fs::read_dir(&dir).unwrap().map(|file| file.unwrap()) {
            if file.file_type().unwrap().is_dir() {
                pending.push(file.path());
            } else {
                let kind = kind(&file.path());
                kinds.entry(kind).or_default().push(file.path());
            }
        }
    }

    kinds.retain(|kind, _| only_kind.is_none_or(|only| only == kind));
    let kind = random.choice(kinds.keys()).unwrap().clone();
    let mut files = kinds.remove(&kind).unwrap();
    files.sort();
    let file = random.choice(&files).unwrap().clone();
    files.retain(|other| *other != file);
    (kind, file, files)
}

/// Returns the kind of a file: its extension, or else the leading letters of its name. RocksDB's
/// old text logs (`LOG.old.<time>`) count as `LOG`.
fn kind(file: &Path) -> String {
    let name = file.file_name().unwrap().to_string_lossy().into_owned();
    if let Some((_, extension)) = name.rsplit_once('.')
        && !name.starts_with("LOG")
    {
        return extension.to_owned();
    }
    let letters = |c: &char| c.is_ascii_alphabetic();
    name.chars().take_while(letters).collect()
}

/// Counts over all cases.
#[derive(Default)]
struct Seen {
    ends: BTreeMap<(String, Corruption), BTreeMap<End, u64>>,
    torn: u64,
    torn_refused: u64,
    failures: Vec<String>,
}

impl Seen {
    fn count(&self, of: impl Fn(&End) -> bool) -> u64 {
        let all = self.ends.values().flatten();
        all.filter(|(end, _)| of(end)).map(|(_, count)| count).sum()
    }

    fn figures(&self) -> [(&'static str, u64); 6] {
        let cases = self.count(|end| *end != End::Nothing);
        let silent = self.count(|end| *end == End::Silent);
        let same = self.count(|end| *end == End::Same);
        [
            ("corruption_cases", cases),
            ("corruption_silent", silent),
            ("corruption_refused", cases - silent - same),
            ("corruption_harmless", same),
            ("torn_cases", self.torn),
            ("torn_refused", self.torn_refused),
        ]
    }

    /// Lists the results by kind of file.
    fn table(&self) -> String {
        let mut by_file: BTreeMap<&str, BTreeMap<End, u64>> = BTreeMap::new();
        for ((file, _), ends) in &self.ends {
            for (end, count) in ends {
                *by_file.entry(file).or_default().entry(*end).or_default() += count;
            }
        }
        by_file
            .iter()
            .map(|(file, ends)| format!("{file:>12} {ends:?}\n"))
            .collect()
    }
}

/// Corrupts one file in a copy of `base`, opens the copy, and records the result. `number` seeds
/// all choices, so that the case can be repeated alone.
fn corruption_case(base: &Base, number: u64, seen: &Mutex<Seen>) {
    let mut random = fastrand::Rng::with_seed(number);
    let dir = base.copy();
    let (file_kind, file, others) = victim(dir.path(), base.only_kind, &mut random);
    let corruption = *random.choice(&Corruption::ALL).unwrap();
    let name = file.strip_prefix(dir.path()).unwrap().display().to_string();

    let struck = corruption.strike(&file, &others, &mut random).unwrap();
    let (end, why) = match &struck {
        Some(_) => open(dir.path(), base),
        None => (End::Nothing, String::new()),
    };
    let place = struck.unwrap_or_default();
    if var::<u64>("RAFT_ROCKS_CORRUPTION_CASE").is_some() {
        eprintln!(
            "{}; {corruption:?} at {place} of {name}: {end:?} {why}",
            base.story
        );
    }

    let mut seen = seen.lock().unwrap();
    if end == End::Silent {
        seen.failures.push(format!(
            "RAFT_ROCKS_CORRUPTION_CASE={number}: {}; {corruption:?} at {place} of {name}: {why}",
            base.story
        ));
    }
    let ends = seen.ends.entry((file_kind, corruption)).or_default();
    *ends.entry(end).or_default() += 1;
}

/// Tears the unsynced end of the WAL in a copy of `base`, and records a failure unless the copy
/// opens with an allowed state.
fn torn_case(base: &Base, number: u64, seen: &Mutex<Seen>) {
    let Some(unsynced) = &base.unsynced else {
        return;
    };
    let mut random = fastrand::Rng::with_seed(number);
    let dir = base.copy();
    let log = dir
        .path()
        .join(unsynced.log.strip_prefix(base.dir.path()).unwrap());

    let how = torn::tear(&log, &unsynced.synced, unsynced.from, &mut random);
    let (end, why) = open(dir.path(), base);

    let mut seen = seen.lock().unwrap();
    seen.torn += 1;
    if end != End::Same {
        seen.torn_refused += 1;
        seen.failures.push(format!(
            "RAFT_ROCKS_CORRUPTION_CASE={number} (torn): {}; {how}: {end:?} {why}",
            base.story
        ));
    }
}

/// The time after which a running case counts as hung, and fails the test.
const HANGS_AFTER: Duration = Duration::from_secs(100);

/// The start time and the number of each thread's current case.
type UnderWay = Mutex<BTreeMap<usize, (Instant, u64)>>;

/// Exits the process if a case hangs; returns when `done` is closed.
#[expect(
    clippy::disallowed_methods,
    reason = "nothing else stops a thread that hangs in RocksDB"
)]
fn watch(under_way: &UnderWay, done: &Receiver<()>) {
    while done.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
        let oldest = under_way.lock().unwrap().values().min().copied();
        if let Some((since, number)) = oldest
            && since.elapsed() > HANGS_AFTER
        {
            eprintln!("RAFT_ROCKS_CORRUPTION_CASE={number} hangs");
            std::process::exit(1);
        }
    }
}

/// Runs `cases` on all processors, with a new store after every `per_base` cases.
fn run(
    seed: u64,
    (cases, per_base): (u64, u64),
    base: impl Fn(u64) -> Base + Sync,
    case: impl Fn(&Base, u64, &Mutex<Seen>) + Sync,
) -> Seen {
    let seen = Mutex::new(Seen::default());
    let under_way = UnderWay::default();
    let next = AtomicU64::new(0);
    let bases = cases.div_ceil(per_base);

    // Each worker owns a sender, so `watch` returns when the last worker has ended or panicked.
    let work = |thread: usize, _done: Sender<()>| {
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= bases {
                return;
            }
            let base = base(number);
            let first = number * per_base;
            for at in first..(first + per_base).min(cases) {
                let at = seed.wrapping_mul(31).wrapping_add(at);
                under_way
                    .lock()
                    .unwrap()
                    .insert(thread, (Instant::now(), at));
                case(&base, at, &seen);
                under_way.lock().unwrap().remove(&thread);
            }
            report::progress((number + 1) * per_base, cases);
        }
    };

    let (working, done) = mpsc::channel();
    std::thread::scope(|scope| {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        for thread in 0..threads {
            let working = working.clone();
            let work = &work;
            scope.spawn(move || work(thread, working));
        }
        drop(working);
        watch(&under_way, &done);
    });
    seen.into_inner().unwrap()
}

/// Each case corrupts one random file in a copy of a random store, which must then open with its
/// data or name the corruption. Further cases tear an unsynced write, after which the store must
/// open.
#[test]
fn corruption_is_refused_or_harmless() {
    let seed = seed();
    let cases = var("RAFT_ROCKS_CORRUPTION_CASES").unwrap_or(300);
    let only = var::<u64>("RAFT_ROCKS_CORRUPTION_CASE");
    let wanted = |number: u64| only.is_none_or(|only| only == number);

    // Random stores seldom have a snapshot file and never a long log, so add such stores on
    // purpose. Of the others, those with even numbers have crashed.
    let any = |number: u64| match number {
        1 => Base::with_snapshot_file(seed),
        _ if number % 5 == 2 => Base::with_long_logs(seed.wrapping_add(number)),
        _ => Base::new(seed.wrapping_add(number), number.is_multiple_of(2)),
    };
    let corrupt = run(seed, (cases, CASES_PER_BASE), any, |base, number, seen| {
        if wanted(number) {
            corruption_case(base, number, seen);
        }
    });

    // `Base::torn` tries up to 1,000 consecutive seeds, so keep the ranges of the stores apart.
    let torn = |number: u64| Base::torn(seed.wrapping_add(number * 1_000));
    let torn = run(
        seed,
        (cases / 10, TEARS_PER_BASE),
        torn,
        |base, number, seen| {
            if wanted(number) {
                torn_case(base, number, seen);
            }
        },
    );

    let failures: Vec<String> = corrupt
        .failures
        .iter()
        .chain(&torn.failures)
        .cloned()
        .collect();
    let all = Seen {
        ends: corrupt.ends,
        torn: torn.torn,
        torn_refused: torn.torn_refused,
        failures: Vec::new(),
    };
    eprintln!("{}{:?}", all.table(), all.figures());
    report::figures(&all.figures());

    assert!(failures.is_empty(), "\n{}", failures.join("\n"));

    // Only a long run can be expected to cover all kinds of files.
    if only.is_none() && cases >= 1_000 {
        check_variety(&all);
    }
}

/// Checks that the cases covered enough kinds of files and corruption.
fn check_variety(seen: &Seen) {
    let kinds: std::collections::BTreeSet<_> =
        seen.ends.keys().map(|(_, corruption)| corruption).collect();
    assert!(kinds.len() >= 10, "{kinds:?}");

    // As `kind` names them, "log" is a WAL, "sync" the sync marker, and "wal" the file `wal-dir`.
    for file in ["log", "sst", "MANIFEST", "CURRENT", "sync", "snap", "wal"] {
        let refused = seen.ends.iter().filter(|((kind, _), _)| kind == file);
        let refused = refused.flat_map(|(_, ends)| ends.keys());
        let refused = refused.filter(|end| matches!(end, End::Refused(_))).count();
        assert!(refused > 0, "no refused corruption of a {file}");
    }

    // More than a quarter of the cases must be refused, or too many hit only unused bytes.
    let refused = seen.count(|end| matches!(end, End::Refused(_)));
    assert!(
        refused * 4 > seen.count(|end| *end != End::Nothing),
        "{}",
        seen.table()
    );
    assert!(seen.torn > 0, "no torn write");
}
