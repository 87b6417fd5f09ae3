//! Runs the cluster benchmark with and without etcd on a minimal load, and checks its report. etcd
//! is optional, also in CI: without it the benchmark reports only the server.
//!
//! The test has its own `main`: with the arguments of a node it runs one, so that the benchmark
//! needs no other program.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, ExitCode};

use libtest_mimic::{Arguments, Trial};
use raft_rocks_bench::results::Results;
use tempfile::TempDir;

fn main() -> ExitCode {
    let is_node = std::env::args().any(|argument| argument == "--peer-listen");
    if is_node {
        return raft_rocks_server::cli::main();
    }
    let test = Trial::test("cluster_benchmark_reports_each_system", || {
        check_reports();
        Ok(())
    });
    libtest_mimic::run(&Arguments::from_args(), vec![test]).exit_code()
}

fn check_reports() {
    let has_etcd = Command::new("etcd").arg("--version").output().is_ok();
    check_report("no-etcd-here", &["raft-rocks-server", "baseline"]);
    if has_etcd {
        check_report("etcd", &["raft-rocks-server", "baseline", "etcd"]);
    }
}

fn check_report(etcd: &str, systems: &[&str]) {
    let dir = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_raft-rocks-server-bench"))
        .args(["--clients", "1,4", "--runs", "1", "--rounds", "2"])
        .args(["--burst-ms", "50", "--failover-ms", "500"])
        .args(["--etcd", etcd, "--server"])
        .arg(std::env::current_exe().unwrap())
        .arg("--baseline")
        .arg(std::env::current_exe().unwrap())
        .arg("--dir")
        .arg(dir.path().join("data"))
        .arg("--out")
        .arg(dir.path())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");

    let text = fs::read_to_string(dir.path().join("cluster.tsv")).unwrap();
    let results: Results = text.parse().unwrap();
    let (_, sync) = results.notes.last().unwrap().split_once("takes ").unwrap();
    let (sync_us, _) = sync.split_once(" us").unwrap();
    assert!(sync_us.parse::<f64>().unwrap() > 0.0, "{text}");

    let measured = BTreeSet::from_iter(results.rows.iter().map(|row| row.system.as_str()));
    assert_eq!(measured, BTreeSet::from_iter(systems.iter().copied()));

    for system in systems {
        let value = |load: &str, figure| {
            let scenario = format!("{load} in {}", dir.path().join("data").display());
            results.get(&scenario, system, figure).unwrap().value
        };

        for load in [
            "puts of 1 clients",
            "puts of 4 clients",
            "gets next to 16 writers",
        ] {
            for figure in [
                "per second",
                "p50, us",
                "CPU time of all nodes per request, us",
            ] {
                assert!(value(load, figure) > 0.0, "{text}");
            }
            assert!(value(load, "p50, us") <= value(load, "p99, us"), "{text}");
        }
        for load in ["killed leader", "silent leader"] {
            assert!(value(load, "pause, ms") > 0.0, "{text}");
        }
    }

    let report = fs::read_to_string(dir.path().join("cluster.md")).unwrap();
    for system in systems {
        assert!(report.contains(system), "the report lacks {system}");
    }

    // A run removes its data.
    assert_eq!(fs::read_dir(dir.path().join("data")).unwrap().count(), 0);
}
