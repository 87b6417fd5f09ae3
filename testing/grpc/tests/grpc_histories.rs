//! A short history of the gRPC runtime, and its controls.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a test may stop")]

#[path = "../../chaos/tests/support/mod.rs"]
mod support;

use std::path::Path;

use self::support::{command, has_images, lasting_dir, output_of, total};

raft_rocks_testkit::private_mounts!();

/// Runs the nemesis with members of the runtime, and returns its output. It has to succeed.
fn run(out: &Path, flags: &str) -> String {
    let program = env!("CARGO_BIN_EXE_raft-rocks-grpc-nemesis");
    output_of(command(program, out, flags).args(["--members", "grpc"]))
}

#[test]
fn short_history_of_the_runtime_is_linearizable() {
    let out = lasting_dir();
    let mut faults = "two-way-partition,hanging-disk,corrupt-files,wipe-all,removal,move,\
                      rolling-restart,foreign-cluster,init-with-own-seed"
        .to_owned();
    if has_images() {
        faults += ",cut-all";
    }

    let output = run(&out, &format!("--histories 1 --faults {faults}"));

    assert!(total(&output, "connections interrupted") > 0);
    assert!(total(&output, "snapshots installed") > 0);
    assert!(total(&output, "volumes wiped") >= 6);
    std::fs::remove_dir_all(out).unwrap();
}

#[test]
fn checker_rejects_a_runtime_without_syncs() {
    let out = tempfile::tempdir().unwrap();
    if has_images() {
        let output = run(out.path(), "--control no-sync");
        assert!(output.contains("are not linearizable"));
    }
}

#[test]
fn checker_rejects_a_runtime_with_local_reads() {
    let out = tempfile::tempdir().unwrap();
    let output = run(out.path(), "--control local-reads");
    assert!(output.contains("are not linearizable"));
}
