//! Runs the benchmark of hosts on a minimal load, and checks its report.

use std::process::Command;

use tempfile::TempDir;

#[test]
fn hosts_report_one_port_and_durable_writes() {
    let dir = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_raft-rocks-cluster-bench"))
        .args(["hosts", "--groups=6", "--idle-ms=100", "--bursts=1"])
        .arg("--dir")
        .arg(dir.path())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");

    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ports per host: 1\n"), "{report}");
    assert!(report.contains("durable writes per second: "), "{report}");
    // A run removes its data.
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}
