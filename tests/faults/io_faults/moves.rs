//! Faults during the confirmation of a move.
//!
//! A child process confirms the move of a copied store, and ends without a close, whose syncs would
//! hide a missing one. The brief tests take the points that a mere open lacks, and the thorough
//! ones also a sample of the others.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use raft_rocks::rocksdb::{DB, Options};
use raft_rocks::{Provenance, RaftStore, StateIndex, StoreOptions, raft_config};
use raft_rocks_testkit::environment::{seed, skip, some_of, var};
use raft_rocks_testkit::{Effort, brief_and_thorough, copy_dir, scratch, small_files};

use super::run::Left;
use super::{report, shim, try_all};
use crate::common::hard_state;
use crate::io_shim::{Case, DIED, Durable, Places, Shim, ShimRun, cases};
use crate::process::test_process;

/// The environment variables that pass the directory, the [`Kind`] and the [`Way`] to the child.
const ROOT: &str = "RAFT_ROCKS_MOVE_ROOT";
const IS_BORROWED: &str = "RAFT_ROCKS_MOVE_IS_BORROWED";
const CALLS: &str = "RAFT_ROCKS_MOVE_CALLS";
/// The exit code of a child whose open or confirmation has returned an error.
const FAILED: i32 = 3;

const GROUPS: [u64; 2] = [0, 7];
const FAMILY: &str = "raft";

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The kind of the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Own,
    Borrowed,
}

/// The way in which the child confirms the move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Call,
    File,
    /// The child only opens the store.
    Omitted,
}

impl Kind {
    fn open(self, root: &Path) -> Result<RaftStore> {
        if self == Kind::Own {
            return Ok(RaftStore::open_or_create(
                root.join("store"),
                small_files(),
            )?);
        }

        let mut database = Options::default();
        database.create_if_missing(true);
        database.create_missing_column_families(true);
        let database = Arc::new(DB::open_cf(&database, root.join("db"), [FAMILY])?);
        let mut options = StoreOptions::default();
        options.reserve_bytes = Some(0);
        options.snapshot_dir = Some(root.join("snapshots"));
        Ok(RaftStore::open_or_create_with_db(
            database, FAMILY, options,
        )?)
    }

    fn move_file(self, root: &Path) -> PathBuf {
        match self {
            Kind::Own => root.join("store/move-confirmed"),
            Kind::Borrowed => root.join("snapshots/move-confirmed"),
        }
    }
}

/// Serves as the entry point of the child process. Does nothing in a normal test run.
#[test]
fn process_that_confirms_a_move() {
    let Some(root) = var::<PathBuf>(ROOT) else {
        return;
    };
    let kind = if var(IS_BORROWED).unwrap() {
        Kind::Borrowed
    } else {
        Kind::Own
    };

    let store = kind.open(&root);
    let is_done = store
        .as_ref()
        .is_ok_and(|store| !var::<bool>(CALLS).unwrap() || store.confirm_move().is_ok());

    #[expect(
        unsafe_code,
        reason = "RocksDB aborts a process that exits with an open database"
    )]
    // SAFETY: the call takes no pointer, and runs no further code of this process.
    unsafe {
        libc::_exit(if is_done { 0 } else { FAILED })
    }
}

fn start(store: &RaftStore, group: u64) -> raft_rocks::Result<()> {
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let storage = store.group(group)?;
    storage.start_node(&raft_config(1), StateIndex::Memory(1), &logger)?;
    Ok(())
}

/// Creates a store whose groups have each run as one of three voters, and have voted.
fn create_original(kind: Kind, root: &Path) -> Result<()> {
    let store = kind.open(root)?;
    for group in GROUPS {
        let storage = store.group(group)?;
        storage.bootstrap(([1, 2, 3], []), b"")?;
        start(&store, group)?;
        storage.set_hard_state(&hard_state(5, 2, 1))?;
    }
    Ok(store.close()?)
}

/// Checks that the groups in `root` start, if necessary after another confirmation. Returns whether
/// they have started without one.
fn check_store(kind: Kind, root: &Path) -> Result<bool> {
    let store = kind.open(root)?;
    if kind.move_file(root).exists() {
        return Err("the open has left the file".into());
    }

    let mut refused = 0;
    for group in GROUPS {
        match start(&store, group) {
            Err(error) if error.provenance() == Some(Provenance::Copy) => refused += 1,
            started => started?,
        }
    }
    if refused == GROUPS.len() {
        store.confirm_move()?;
    }

    for group in GROUPS {
        start(&store, group)?;
        if store.group(group)?.hard_state() != hard_state(5, 2, 1) {
            return Err(format!("group {group} has lost its vote").into());
        }
    }
    store.close()?;
    Ok(refused == 0)
}

/// A finished child.
struct Ran {
    kind: Kind,
    way: Way,
    places: Places,
    durable: Durable,
    exit_code: Option<i32>,
}

/// Runs a child on a new copy of `original`, with the fault of `case` if there is one.
fn run(shim: &Shim, original: &Path, kind: Kind, way: Way, case: Option<&Case>) -> Ran {
    let places = Places::new(scratch().unwrap());
    copy_dir(original, &places.root).unwrap();
    if way == Way::File {
        fs::write(kind.move_file(&places.root), "").unwrap();
    }
    let durable = Durable::new(&places.root, places.durable());

    let mut command = test_process("io_faults::moves::process_that_confirms_a_move");
    command
        .env(ROOT, &places.root)
        .env(IS_BORROWED, (kind == Kind::Borrowed).to_string())
        .env(CALLS, (way == Way::Call).to_string())
        .stdout(Stdio::null());
    shim.preload(
        &mut command,
        &ShimRun {
            places: &places,
            case,
        },
    );

    let exit_code = command.status().unwrap().code();
    Ran {
        kind,
        way,
        places,
        durable,
        exit_code,
    }
}

impl Ran {
    /// Checks the store in each form in which the child can have left it.
    fn check(&self, seed: u64) -> std::result::Result<(), String> {
        let Ran {
            kind, way, places, ..
        } = self;
        let has_ended_well = match self.exit_code {
            Some(DIED | FAILED) => places.happened(),
            code => code == Some(0),
        };
        if !has_ended_well {
            return Err(format!("exited with {:?}", self.exit_code));
        }

        // Each check changes the files from which the images are made.
        let mut random = fastrand::Rng::with_seed(seed);
        let images = Left::ALL.map(|left| (left, self.image(left, &mut random)));

        // The file is either gone, or confirms the move at the next open.
        let must_start = *way == Way::File || (*way == Way::Call && self.exit_code == Some(0));
        for (left, image) in images {
            raft_rocks_testkit::roll_back(&places.root, &image).unwrap();
            let wrong = match check_store(*kind, &places.root) {
                Ok(false) if must_start => "the confirmation is lost".to_owned(),
                Ok(true) if *way == Way::Omitted => "an unconfirmed copy starts".to_owned(),
                Ok(_) => continue,
                Err(error) => error.to_string(),
            };
            return Err(format!("after a {}: {wrong}", left.name()));
        }
        Ok(())
    }

    fn image(&self, left: Left, random: &mut fastrand::Rng) -> PathBuf {
        let root = &self.places.root;
        let image = self.places.outside.join(left.name());
        match left {
            Left::Kill => copy_dir(root, &image).unwrap(),
            Left::PowerCut => self.durable.restore(root, &image, || false),
            Left::PowerCutInPart => self.durable.restore(root, &image, || random.bool()),
        }

        // A deletion can reach the disk before the sync of its directory.
        let file = self.kind.move_file(&image);
        if left == Left::PowerCutInPart && file.exists() && !self.kind.move_file(root).exists() {
            fs::remove_file(file).unwrap();
        }
        image
    }
}

fn every_point(kind: Kind, effort: Effort) {
    let Some(shim) = shim() else { return };
    let seed = seed();
    let original = scratch().unwrap();
    if let Err(error) = original.path().metadata().unwrap().created() {
        return skip("a copy shows only by its creation time", error);
    }
    create_original(kind, original.path()).unwrap();
    let run = |way, case: Option<&Case>| run(&shim, original.path(), kind, way, case);

    let control = run(Way::Omitted, None);
    control.check(seed).unwrap();
    let points_of_open = control.places.points();

    for way in [Way::Call, Way::File] {
        let undisturbed = run(way, None);
        assert_eq!(undisturbed.check(seed), Ok(()), "{way:?}");

        let all_points = undisturbed.places.points().into_iter();
        let (shared, mut points): (Vec<_>, Vec<_>) =
            all_points.partition(|point| points_of_open.contains(point));
        if effort == Effort::Thorough {
            points.extend(some_of(shared));
        }
        let has_wal_write = points
            .iter()
            .any(|point| point.kind == "wal" && point.writes());
        assert!(has_wal_write, "the confirmation is not among {points:?}");

        let seen = try_all(&cases(&points), |case| {
            let ran = run(way, Some(case));
            let seed = seed ^ u64::from(crc32c::crc32c(case.to_string().as_bytes()));
            ran.check(seed)
                .map_err(|wrong| format!("{way:?}, {case}: {wrong}"))?;
            Ok(ran.places.happened())
        });
        report(&format!("move by {way:?}"), points.len(), &seen);
    }
}

brief_and_thorough!(confirmation_is_complete_or_repeatable_after_any_fault);
fn confirmation_is_complete_or_repeatable_after_any_fault(effort: Effort) {
    every_point(Kind::Own, effort);
}

brief_and_thorough!(confirmation_is_complete_or_repeatable_after_any_fault_in_borrowed_database);
fn confirmation_is_complete_or_repeatable_after_any_fault_in_borrowed_database(effort: Effort) {
    every_point(Kind::Borrowed, effort);
}
