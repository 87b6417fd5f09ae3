//! Rounds of tests on small disks.

use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::environment::{seed, skip, var};

use super::report;

/// Runs `check` once per round, with a new disk and a new seed. Skips the test if the machine
/// cannot create the disk. `name` labels the printed counts.
pub fn run_rounds(name: &str, disk: impl Fn() -> Result<Disk, String>, check: impl Fn(&Disk, u64)) {
    let seed = seed();
    let rounds = var("RAFT_ROCKS_FULL_ROUNDS").unwrap_or(1);
    for round in 0..rounds {
        report::progress(round, rounds);
        match disk() {
            Ok(disk) => check(&disk, seed.wrapping_add(round)),
            Err(error) => return skip("a full disk needs root and loop devices", &error),
        }
    }
    // A violation would have panicked in `check`, so there were none.
    report::figures(&[("disk_full_runs", rounds), ("disk_full_violations", 0)]);
    eprintln!("{name}: disk_full_runs={rounds} disk_full_violations=0");
}

/// Fills the disk as another program would, except for `bytes`.
pub fn leave_free(disk: &Disk, bytes: u64) {
    disk.make_room(disk.fill() - bytes);
}
