//! Faults at every I/O point, which is a call that opens, changes or syncs a file.
//!
//! 1. A child process writes to a few groups without a fault, and the shim lists its points.
//! 2. The child runs again for each *case*, which is one fault at one point.
//! 3. The test opens each resulting store as the child left it, and as a power cut would have.
//!
//! A fault fails the call with EIO or ENOSPC, fills the disk from there on, or kills the process
//! before or within the call. Every group must keep its acknowledged writes. After a failed write
//! or sync of the WAL or the sync marker, the store must acknowledge no further write.
//!
//! `RAFT_ROCKS_IO_POINTS=n|all` sets the number of points (12), and `RAFT_ROCKS_SEED` repeats their
//! choice. `RAFT_ROCKS_IO_CASE=fdatasync:wal:17:eio` runs a single case. For the tests of
//! recovery, `RAFT_ROCKS_IO_STATE=write:table:3:die/cut` also selects the crash to recover from.

mod child;
mod moves;
mod recovery;
mod run;
mod upgrade;
mod vote;
mod votes;

use std::collections::BTreeSet;
use std::sync::Mutex;

use crate::common;
use crate::common::report::progress;
use crate::io_shim::{Case, Fault, Places, Point, Shim, cases, shim, unknown_to};
use child::{Job, Setup, Task};
use raft_rocks_testkit::environment::{seed, skip, var};
use raft_rocks_testkit::for_each_in_parallel;
use run::{CHILD, Left, run};

/// The default number of points at which a test injects faults.
const POINTS: usize = 12;
/// The largest share of runs that may end without reaching their point. Some do, because the calls
/// of a process depend on the schedule of its threads.
const MISSED_MAX_PERCENT: usize = 40;

/// Serves as the entry point of the child process. Does nothing in a normal test run.
#[test]
fn process_under_the_shim() {
    if let Ok(job) = std::env::var(CHILD) {
        Job::from_text(&job).run();
    }
}

/// Returns how many of `all` points to test.
fn points_wanted(all: usize) -> usize {
    match std::env::var("RAFT_ROCKS_IO_POINTS").as_deref() {
        Ok("all") => all,
        Ok(n) => n.parse().unwrap(),
        Err(_) => POINTS,
    }
}

/// Returns `wanted` random points. As far as possible, those in the first half all differ in their
/// function or kind of file, so that frequent calls do not crowd out the rare ones.
fn sample(mut points: Vec<Point>, wanted: usize, random: &mut fastrand::Rng) -> Vec<Point> {
    if wanted >= points.len() {
        return points;
    }
    random.shuffle(&mut points);
    let mut kinds = BTreeSet::new();
    let (mut chosen, rest): (Vec<Point>, Vec<Point>) = points.into_iter().partition(|point| {
        kinds.len() < wanted.div_ceil(2)
            && kinds.insert((point.function.clone(), point.kind.clone()))
    });
    chosen.extend(rest);
    chosen.truncate(wanted);
    chosen
}

/// Counts over many runs.
#[derive(Debug, Default)]
struct Seen {
    runs: usize,
    /// Runs that did not reach their point.
    missed: usize,
    violations: Vec<String>,
}

/// Runs `check` for each case, on all processors.
///
/// `check` returns whether the run has reached its point, or the description of a violation.
fn try_all<T: Sync>(cases: &[T], check: impl Fn(&T) -> Result<bool, String> + Sync) -> Seen {
    let seen = Mutex::new(Seen::default());
    for_each_in_parallel(cases, |case| {
        let checked = check(case);

        let mut seen = seen.lock().unwrap();
        seen.runs += 1;
        match checked {
            Ok(happened) => seen.missed += usize::from(!happened),
            Err(violation) => {
                eprintln!("{violation}");
                seen.violations.push(violation);
            }
        }

        if seen.runs.is_multiple_of(500) {
            eprintln!("{} of {} runs", seen.runs, cases.len());
        }
        progress(seen.runs as u64, cases.len() as u64);
    });
    seen.into_inner().unwrap()
}

/// Reports the counts, and fails the test after a violation or too many missed points.
fn report(what: &str, points: usize, seen: &Seen) {
    eprintln!(
        "{what}: io_points={points} io_point_runs={} io_point_violations={} missed={}",
        seen.runs,
        seen.violations.len(),
        seen.missed
    );
    common::report::figures(&[
        ("io_points", points as u64),
        ("io_point_runs", seen.runs as u64),
        ("io_point_violations", seen.violations.len() as u64),
    ]);

    assert_eq!(seen.violations, [] as [String; 0]);
    assert!(
        seen.missed * 100 <= seen.runs * MISSED_MAX_PERCENT,
        "too many points were not reached: {seen:?}"
    );
}

/// Prints the report of a single case, and keeps its directories.
fn describe(case: &Case, ran: run::Ran) {
    eprintln!("{case}: {:#?}", ran.report);
    eprintln!("kept in {}", ran.places.keep().display());
}

/// Runs the writes with one fault, and checks the child's report and its store. Returns whether the
/// run has reached the point of the fault.
fn try_case(shim: &Shim, setup: &Setup, case: &Case) -> Result<bool, String> {
    let ran = run(shim, setup, Task::Write, None, Some(case));
    let happened = ran.places.happened();
    let checked = ran.check_end(Some(case)).and_then(|()| {
        ran.check_silence(case)?;
        Left::ALL
            .into_iter()
            .try_for_each(|left| ran.check_store(setup, left))
    });

    let replay = format!(
        "RAFT_ROCKS_SEED={} RAFT_ROCKS_IO_CASE={case} ({setup:?})",
        setup.seed
    );
    if var::<Case>("RAFT_ROCKS_IO_CASE").is_some() {
        describe(case, ran);
    }
    checked.map_err(|wrong| format!("{replay}: {wrong}"))?;
    Ok(happened)
}

/// Returns the points of a finished run. Panics if they are so few that the shim must have missed
/// calls.
fn points_of(places: &Places) -> Vec<Point> {
    let points = places.points();
    assert!(points.len() > 50, "the shim saw {} points", points.len());
    points
}

/// Runs the three steps of this module's description on a store with these settings.
fn every_point(setup: Setup) {
    let Some(shim) = shim() else { return };

    if let Some(case) = var::<Case>("RAFT_ROCKS_IO_CASE") {
        assert_eq!(try_case(&shim, &setup, &case), Ok(true));
        return;
    }

    // A run without a fault lists the points, and has to pass the checks too.
    let undisturbed = run(&shim, &setup, Task::Write, None, None);
    undisturbed.check_end(None).unwrap();
    for left in Left::ALL {
        undisturbed.check_store(&setup, left).unwrap();
    }

    let points = points_of(&undisturbed.places);
    let wanted = points_wanted(points.len());
    let mut random = fastrand::Rng::with_seed(setup.seed);
    let chosen = sample(points, wanted, &mut random);

    let seen = try_all(&cases(&chosen), |case| try_case(&shim, &setup, case));
    report("writes", chosen.len(), &seen);
}

/// One file operation fails or kills the process while three groups write. The store must reopen
/// with every acknowledged write, or after a power cut with every synced one.
#[test]
fn failure_at_any_io_point_loses_no_acknowledged_write() {
    every_point(Setup::plain(seed()));
}

/// Injects faults while groups write to recycled WALs, which still contain old records, and while
/// the sync marker is synced before each acknowledgement.
#[test]
fn failure_at_any_io_point_loses_no_acknowledged_write_with_recycled_logs() {
    every_point(Setup {
        recycle_wal: true,
        strict: true,
        ..Setup::plain(seed())
    });
}

/// Injects faults while groups write to recycled WALs in a directory outside the store.
#[test]
fn failure_at_any_io_point_loses_no_acknowledged_write_with_wal_dir() {
    every_point(Setup {
        recycle_wal: true,
        has_wal_dir: true,
        ..Setup::plain(seed())
    });
}

/// A write of the zeros that lengthen a WAL fails, stops halfway, or kills the process. No record may
/// change, and a single failure must fail none of the store's writes.
#[test]
fn failed_write_of_zeros_changes_no_record() {
    let Some(shim) = shim() else { return };
    let setup = Setup {
        recycle_wal: true,
        ..Setup::plain(seed())
    };

    let mut points = points_of(&run(&shim, &setup, Task::Write, None, None).places);
    points.retain(Point::writes_zeros);
    points.truncate(3);
    assert_eq!(points.len(), 3, "too few writes of zeros");

    let seen = try_all(&cases(&points), |case| {
        let ran = run(&shim, &setup, Task::Write, None, Some(case));
        ran.check_end(Some(case))?;
        if case.fault != Fault::Full && ran.lines("err").next().is_some() {
            return Err(format!("{case} has failed a write"));
        }

        for left in Left::ALL {
            ran.check_store(&setup, left)
                .map_err(|wrong| format!("{case}: {wrong}"))?;
        }
        Ok(ran.places.happened())
    });
    report("zeros", points.len(), &seen);
}

/// The process dies during the creation of a store. The next open must not take the remains for
/// foreign data or for corruption.
#[test]
fn creation_that_stops_at_any_io_point_is_completed() {
    every_point_of("creation", Task::Open, |case| case.fault.ends());
}

/// Injects faults into a workload that, when undisturbed, seals, moves and drops at least two
/// segments.
#[test]
fn failure_at_any_io_point_of_moves_and_drops_loses_no_entry() {
    every_point_of("segments", Task::Reclaim, |_| true);
}

/// Runs `task` once for each sampled case that `is_wanted` accepts, and checks the store after each
/// run. `name` labels the printed counts.
fn every_point_of(name: &str, task: Task, is_wanted: impl Fn(&Case) -> bool) {
    let Some(shim) = shim() else { return };
    let setup = Setup {
        seed: seed(),
        recycle_wal: true,
        strict: false,
        has_wal_dir: false,
    };

    let undisturbed = run(&shim, &setup, task, None, None);
    undisturbed.check_end(None).unwrap();

    let points = points_of(&undisturbed.places);
    let wanted = points_wanted(points.len());
    let chosen = sample(points, wanted, &mut fastrand::Rng::with_seed(setup.seed));
    let mut wanted_cases = cases(&chosen);
    wanted_cases.retain(is_wanted);

    let seen = try_all(&wanted_cases, |case| {
        let ran = run(&shim, &setup, task, None, Some(case));
        let check = |left| ran.check_store(&setup, left);
        let checked = ran.check_end(Some(case));
        let checked = checked.and_then(|()| Left::ALL.into_iter().try_for_each(check));
        checked.map_err(|wrong| format!("RAFT_ROCKS_SEED={} {case}: {wrong}", setup.seed))?;
        Ok(ran.places.happened())
    });
    report(name, chosen.len(), &seen);
}

/// Compares the imports of this program with the functions of the shim. A call that bypassed the
/// shim would never get a fault in the tests above.
#[test]
fn shim_covers_every_function_that_changes_files() {
    let Some(shim) = shim() else { return };
    let program = std::env::current_exe().unwrap();
    match unknown_to(&shim.library(), &program) {
        Ok(unknown) => assert_eq!(unknown, [] as [String; 0]),
        Err(why) => skip("the check of imports needs nm", &why),
    }
}
