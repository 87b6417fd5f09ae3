//! Faults during recovery: after an open that fails or dies, the next one must find the same data
//! as an undisturbed open.

use std::path::{Path, PathBuf};

use super::child::{Setup, Task};
use super::run::{Left, contents, run};
use super::{describe, points_of, points_wanted, report, sample, shim, try_all};
use crate::common::copy_store;
use crate::common::workload::Expected;
use crate::io_shim::{Case, Fault, Point, Shim, cases};
use raft_rocks_testkit::environment::{seed, var};
use raft_rocks_testkit::scratch;

/// Returns the number of crashes to recover from: one for every two wanted points, from 1 to 20.
fn crashes_wanted() -> usize {
    points_wanted(usize::MAX).div_ceil(2).clamp(1, 20)
}

/// A crash, and the form in which it leaves the store.
struct Crash {
    case: Case,
    left: Left,
}

impl Crash {
    fn name(&self) -> String {
        format!("{}/{}", self.case, self.left.name())
    }

    fn from_name(name: &str) -> Crash {
        let (case, left) = name.split_once('/').unwrap();
        Crash {
            case: case.parse().unwrap(),
            left: *Left::ALL.iter().find(|known| known.name() == left).unwrap(),
        }
    }

    /// Runs a writing process until this crash, and copies the store that it leaves to `root`.
    fn leave(&self, shim: &Shim, setup: &Setup, root: &Path) {
        let ran = run(shim, setup, Task::Write, None, Some(&self.case));
        copy_store(&ran.left(self.left), root);
    }
}

/// Returns crashes at as many kinds of points as possible. They take turns in leaving the store
/// after a partial power cut, a complete one, and a kill.
fn crashes(points: Vec<Point>, random: &mut fastrand::Rng) -> Vec<Crash> {
    // Only the first half of a sample has points of different kinds, so ask for twice as many.
    let chosen = sample(points, 2 * crashes_wanted(), random).into_iter();
    let chosen = chosen.take(crashes_wanted()).enumerate();
    let crash = |(n, point): (usize, Point)| Crash {
        case: Case {
            fault: if point.writes() {
                Fault::Short
            } else {
                Fault::Die
            },
            point,
        },
        left: Left::ALL[n % Left::ALL.len()],
    };
    chosen.map(crash).collect()
}

/// A crashed store, and its contents after an undisturbed open.
struct Base {
    name: String,
    root: PathBuf,
    contents: Vec<Expected>,
    /// The I/O points of an undisturbed open of this store.
    points: Vec<Point>,
}

impl Base {
    fn new(shim: &Shim, setup: &Setup, name: String, root: PathBuf) -> Base {
        let undisturbed = run(shim, setup, Task::Open, Some(&root), None);
        let checked = undisturbed.check_end(None);
        checked.unwrap_or_else(|wrong| panic!("{name}: {wrong}"));

        // An open changes the files, so read a copy, and keep the crashed store for the cases.
        let clean = scratch().unwrap();
        copy_store(&root, clean.path());
        let contents = contents(setup, clean.path());
        Base {
            contents: contents.unwrap_or_else(|wrong| panic!("{name}: {wrong}")),
            points: points_of(&undisturbed.places),
            name,
            root,
        }
    }

    /// Opens a copy of the crashed store with a fault, and checks that the next open finds the
    /// expected contents. Returns whether the first open has reached the point of the fault.
    fn try_case(&self, shim: &Shim, setup: &Setup, case: &Case) -> Result<bool, String> {
        let ran = run(shim, setup, Task::Open, Some(&self.root), Some(case));
        let happened = ran.places.happened();
        let checked = ran.check_end(Some(case)).and_then(|()| {
            for left in Left::ALL {
                let found = contents(setup, &ran.left(left));
                let found = found.map_err(|e| format!("after a {}: {e}", left.name()))?;
                if found != self.contents {
                    return Err(format!("after a {}: different contents", left.name()));
                }
            }
            Ok(())
        });

        let replay = format!(
            "RAFT_ROCKS_SEED={} RAFT_ROCKS_IO_STATE={} RAFT_ROCKS_IO_CASE={case}",
            setup.seed, self.name
        );
        if var::<Case>("RAFT_ROCKS_IO_CASE").is_some() {
            describe(case, ran);
        }
        checked.map_err(|wrong| format!("{replay}: {wrong}"))?;
        Ok(happened)
    }
}

/// Crashes several stores with these settings, and injects faults into the recovery of each.
fn every_point_of_recovery(setup: Setup) {
    let Some(shim) = shim() else { return };
    let mut random = fastrand::Rng::with_seed(setup.seed);

    // Choose the points at which a writing process crashes.
    let crashes = match var::<String>("RAFT_ROCKS_IO_STATE") {
        Some(name) => vec![Crash::from_name(&name)],
        None => {
            let undisturbed = run(&shim, &setup, Task::Write, None, None);
            crashes(points_of(&undisturbed.places), &mut random)
        }
    };

    // Create each crashed store, and record what an undisturbed open finds in it.
    let states = scratch().unwrap();
    let root = |n: usize| states.path().join(n.to_string());
    let numbered = crashes.into_iter().enumerate();
    let bases = numbered.map(|(n, crash)| {
        crash.leave(&shim, &setup, &root(n));
        Base::new(&shim, &setup, crash.name(), root(n))
    });
    let bases: Vec<Base> = bases.collect();

    // Choose the faults of the recoveries. The crashed stores share the wanted number of points.
    let mut points = 0;
    let mut tries = Vec::new();
    for base in &bases {
        let wanted = points_wanted(usize::MAX).div_ceil(crashes_wanted());
        let chosen = match var::<Case>("RAFT_ROCKS_IO_CASE") {
            Some(case) => vec![case],
            None => {
                let chosen = sample(base.points.clone(), wanted, &mut random);
                points += chosen.len();
                cases(&chosen)
            }
        };
        tries.extend(chosen.into_iter().map(|case| (base, case)));
    }

    let seen = try_all(&tries, |(base, case)| base.try_case(&shim, &setup, case));
    report("recovery", points, &seen);
}

/// A process crashes while it writes. During the open that recovers its store, one file operation
/// fails or kills the process. A further open must find the same logs, hard states and snapshots as
/// a recovery without that fault.
#[test]
fn failure_at_any_io_point_of_recovery_changes_nothing() {
    every_point_of_recovery(Setup::plain(seed()));
}

/// A fault interrupts the recovery of a crashed store whose recycled WALs can still contain old
/// records. The next open must find the same data as a recovery without the fault.
#[test]
fn failure_at_any_io_point_of_recovery_changes_nothing_with_recycled_logs() {
    every_point_of_recovery(Setup {
        recycle_wal: true,
        ..Setup::plain(seed())
    });
}

/// A fault interrupts an open that recovers a crashed store, and also moves its WALs from one
/// outside directory to another. The next open must find the same data as a recovery without the
/// fault.
#[test]
fn failure_at_any_io_point_of_recovery_changes_nothing_with_wal_dir() {
    every_point_of_recovery(Setup {
        recycle_wal: true,
        has_wal_dir: true,
        ..Setup::plain(seed())
    });
}
