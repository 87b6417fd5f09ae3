//! Effects of the shim on `dd` and `date`.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::process::{Command, Output};
use std::time::{Duration, Instant};

use raft_rocks_nemesis::shim::{Control, Counter, Shim};
use tempfile::TempDir;

struct Bench {
    dir: TempDir,
    shim: Shim,
    control: Control,
}

impl Bench {
    fn new() -> Self {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        std::fs::create_dir(dir.path().join("root")).unwrap();
        Bench {
            shim: Shim::compile(dir.path()).unwrap(),
            control: Control::create(dir.path().join("control")).unwrap(),
            dir,
        }
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Output {
        let root = self.dir.path().join("root");
        let mut command = Command::new(program);
        command.args(arguments);
        self.shim.preload(&mut command, &root, &self.control);
        command.env("LC_ALL", "C").output().unwrap()
    }

    /// Writes a block and syncs it.
    fn write(&self, to: &str) -> Output {
        let to = format!("of={}", self.dir.path().join(to).display());
        let block = ["if=/dev/zero", &to, "bs=512", "count=1", "conv=fsync"];
        self.run("dd", &block)
    }

    fn time(&self) -> i64 {
        let time = self.run("date", &["+%s"]).stdout;
        String::from_utf8(time).unwrap().trim().parse().unwrap()
    }
}

#[test]
fn full_disk_refuses_writes_only_below_root() {
    let bench = Bench::new();
    assert!(bench.write("root/a").status.success());

    bench
        .control
        .refuse_writes(Some(nix::errno::Errno::ENOSPC))
        .unwrap();
    let refused = bench.write("root/b");
    assert!(!refused.status.success());
    let error = String::from_utf8(refused.stderr).unwrap();
    assert!(error.contains("No space left on device"), "{error}");
    assert!(bench.control.count(Counter::RefusedWrites).unwrap() > 0);
    assert!(bench.write("elsewhere").status.success());

    bench.control.heal().unwrap();
    assert!(bench.write("root/b").status.success());
}

#[test]
fn slow_disk_delays_syncs_only_below_root() {
    let bench = Bench::new();
    let by = Duration::from_millis(700);
    bench.control.delay_syncs(by).unwrap();
    assert!(bench.write("elsewhere").status.success());
    assert_eq!(bench.control.count(Counter::DelayedSyncs).unwrap(), 0);

    let begun = Instant::now();
    assert!(bench.write("root/a").status.success());
    assert!(begun.elapsed() >= by);
    assert_eq!(bench.control.count(Counter::DelayedSyncs).unwrap(), 1);
}

#[test]
fn clock_jumps_forwards_and_backwards() {
    let bench = Bench::new();
    let right = bench.time();
    assert_eq!(bench.control.count(Counter::ClockReadings).unwrap(), 0);
    for by in [86_400, -86_400] {
        bench.control.shift_clock(by * 1_000 + 1).unwrap();
        let moved = bench.time() - right - by;
        // The range allows for the time that the test itself takes.
        assert!((0..600).contains(&moved), "{moved}");
    }
    assert!(bench.control.count(Counter::ClockReadings).unwrap() > 0);
    bench.control.heal().unwrap();
    assert!((0..600).contains(&(bench.time() - right)));
}
