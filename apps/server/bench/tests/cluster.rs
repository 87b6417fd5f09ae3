//! Runs the cluster benchmark with and without etcd on a minimal load, and checks its report. etcd
//! is optional, also in CI: without it the benchmark reports only the server.
//!
//! The test has its own `main`: with the arguments of a node it runs one, so that the benchmark
//! needs no other program.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

use std::fs;
use std::process::{Command, ExitCode};

use libtest_mimic::{Arguments, Trial};
use serde_json::Value;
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

    let report = fs::read(dir.path().join("cluster.json")).unwrap();
    let report: Value = serde_json::from_slice(&report).unwrap();
    let disk = &report["disks"][0];
    assert!(disk["sync"][0]["p50_us"].as_f64().unwrap() > 0.0);

    let rows = disk["results"].as_array().unwrap();
    let clients_and_system = |row: &Value| {
        (
            row["clients"].as_u64(),
            row["system"].as_str().map(str::to_owned),
        )
    };
    let found: Vec<_> = rows.iter().map(clients_and_system).collect();
    let expected = [1, 4].into_iter().flat_map(|clients| {
        let systems = systems.iter();
        systems.map(move |system| (Some(clients), Some((*system).to_owned())))
    });
    assert_eq!(found, expected.collect::<Vec<_>>());

    let gets = disk["gets"].as_array().unwrap();
    assert_eq!(
        Vec::from_iter(gets.iter().map(|row| row["system"].as_str().unwrap())),
        systems
    );

    for row in rows.iter().chain(gets) {
        let number = |name: &str| row[name].as_f64().unwrap();
        assert!(number("per_s") > 0.0 && number("cpu_us") > 0.0, "{row}");
        assert!(
            0.0 < number("p50_us") && number("p50_us") <= number("p99_us"),
            "{row}"
        );
    }

    let failovers = disk["failovers"].as_array().unwrap();
    assert_eq!(failovers.len(), 2 * systems.len());
    for (failovers, fault) in failovers.chunks(systems.len()).zip(["kill", "silence"]) {
        for (failover, system) in failovers.iter().zip(systems) {
            assert_eq!(failover["system"], *system);
            assert_eq!(failover["fault"], fault);
            assert!(failover["pause_ms"].as_f64().unwrap() > 0.0, "{failover}");
        }
    }

    let plot = fs::read_to_string(dir.path().join("cluster.svg")).unwrap();
    for system in systems {
        assert!(plot.contains(system), "the plot lacks {system}");
    }

    // A run removes its data.
    assert_eq!(fs::read_dir(dir.path().join("data")).unwrap().count(), 0);
}
