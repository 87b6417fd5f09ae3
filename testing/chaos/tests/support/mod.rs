//! The calls of a nemesis, for the tests of both its programs.

use std::path::{Path, PathBuf};
use std::process::Command;

use raft_rocks_testkit::disk::{Disk, FileSystem, NAMESPACE_VARIABLE};
use raft_rocks_testkit::environment::{seed, skip};

pub fn command(program: &str, out: &Path, flags: &str) -> Command {
    let mut command = Command::new(program);
    command
        .env_remove(NAMESPACE_VARIABLE)
        .args(["--seed", &seed().to_string(), "--out"])
        .arg(out)
        .args(flags.split(' '));
    command
}

/// Runs a command that has to succeed, and returns its output.
pub fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    println!("{text}");

    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    text
}

/// Returns a directory in which the files of a failure outlive the test.
pub fn lasting_dir() -> PathBuf {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))
        .unwrap()
        .keep()
}

/// Returns a number from the summary.
pub fn total(output: &str, name: &str) -> u64 {
    let rest = output.lines().find_map(|line| line.strip_prefix(name));
    rest.unwrap().trim().parse().unwrap()
}

/// Returns whether power cuts are possible, and otherwise reports a skip.
pub fn has_images() -> bool {
    let disk = Disk::new(FileSystem::Ext4, 8 << 20);
    disk.inspect_err(|error| skip("power cuts need disk images", error))
        .is_ok()
}
