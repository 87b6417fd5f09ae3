//! Runs every contender in every scenario on a minimal load, and checks the report.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;
use tempfile::TempDir;

const APPENDERS: [&str; 8] = [
    "raft-rocks",
    "raft-engine",
    "raft-engine-writer",
    "rocksdb-tuned",
    "rocksdb-untuned",
    "rocksdb-naive",
    "raw-append",
    "raw-overwrite",
];
const MANY_GROUPS: [&str; 11] = [
    "rocksdb-untuned-batch",
    "raft-rocks",
    "raft-rocks-batch",
    "raft-rocks-threads",
    "raft-engine",
    "raft-engine-writer",
    "raft-engine-writer-threads",
    "raft-engine-batch",
    "rocksdb-tuned",
    "rocksdb-untuned",
    "rocksdb-naive",
];
const STORES: [&str; 3] = ["raft-rocks", "raft-engine", "rocksdb-tuned"];
const OPENERS: [&str; 2] = ["raft-rocks", "raft-engine"];
const QUICK_OPENERS: [&str; 2] = ["raft-rocks-quick", "raft-engine"];
const SUBMITTERS: [&str; 3] = ["raft-rocks", "raft-rocks-batch", "raft-engine-writer"];

/// The scenarios, with systems that must have a result in them.
const SCENARIOS: [(&str, &[&str]); 18] = [
    ("append_sync_1x256_g1", &APPENDERS),
    ("append_sync_64x256_g1", &APPENDERS),
    ("append_sync_1x256_g8", &MANY_GROUPS),
    ("append_sync_1x256_g32", &MANY_GROUPS),
    ("append_sync_1x256_g128", &MANY_GROUPS),
    ("entries_sync_1x256_g1", &APPENDERS),
    ("entries_sync_1x256_g128", &MANY_GROUPS),
    ("append_cpu_1x256", &APPENDERS),
    ("append_cpu_64x256", &APPENDERS),
    ("append_skewed_g1024", &SUBMITTERS),
    ("catch_up", &OPENERS),
    ("read_cold_1000x256", &STORES),
    ("open_1m_256", &OPENERS),
    ("open_killed_1m_256", &QUICK_OPENERS),
    ("steady_first_writes", &OPENERS),
    ("steady_paced_g64", &OPENERS),
    ("steady_short_log", &OPENERS),
    ("steady_long_killed", &QUICK_OPENERS),
];

fn compare(dir: &Path, more: &[&str]) -> Output {
    compare_with(dir, dir, more)
}

fn compare_with(ram_dir: &Path, dir: &Path, more: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_raft-rocks-bench"))
        .args(["compare", "--smoke", "--dir"])
        .arg(dir.join("data"))
        .arg("--ram-dir")
        .arg(ram_dir)
        .arg("--out")
        .arg(dir)
        .args(more)
        .output()
        .unwrap()
}

fn new_dir() -> TempDir {
    TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

fn report(dir: &Path) -> Value {
    serde_json::from_slice(&fs::read(dir.join("compare.json")).unwrap()).unwrap()
}

/// Returns the results by scenario and system.
fn results(report: &Value) -> BTreeMap<(String, String), Value> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let results = report["results"].as_array().unwrap().iter();
    results
        .map(|result| {
            let key = (text(&result["scenario"]), text(&result["system"]));
            (key, result.clone())
        })
        .collect()
}

#[test]
fn compare_runs_every_contender_and_writes_report() {
    let dir = new_dir();
    let output = compare(dir.path(), &[]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");

    let report = report(dir.path());
    let results = results(&report);
    for (scenario, systems) in SCENARIOS {
        for system in systems {
            let key = (scenario.to_owned(), (*system).to_owned());
            let result = results.get(&key);
            check_result(result.unwrap_or_else(|| panic!("no {key:?} in {report:#}")));
        }
    }

    for part in ["machine", "options"] {
        assert!(report[part].is_object(), "{part}");
    }
    for target in report["targets"].as_array().unwrap() {
        assert!(target["measured"].is_number(), "{target}");
    }

    let table = String::from_utf8_lossy(&output.stdout);
    let is_target_row = |line: &&str| {
        let words = ["append_sync_1x256_g128", "raft-engine-writer", "<= 0.85"];
        words.iter().all(|word| line.contains(word))
    };
    assert_eq!(table.lines().filter(is_target_row).count(), 1, "{table}");

    let markdown = fs::read_to_string(dir.path().join("compare.md")).unwrap();
    assert!(markdown.contains("### read_cold_1000x256"), "{markdown}");
    for plot in ["summary.svg", "latency.svg", "throughput.svg"] {
        let svg = fs::read_to_string(dir.path().join(plot)).unwrap();
        assert!(svg.contains("raft-rocks"), "{plot}");
        assert!(markdown.contains(plot));
    }

    let left: Vec<_> = fs::read_dir(dir.path().join("data")).unwrap().collect();
    assert!(left.is_empty(), "the run has left {left:?}");
}

/// Any directory can stand for the network volume. Without one, its scenarios are refused by name.
#[test]
fn volume_scenarios_need_a_directory_and_describe_it() {
    let dir = new_dir();
    let refused = compare(dir.path(), &["--scenario", "volume"]);
    assert!(!refused.status.success());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("--volume-dir"));

    let volume = dir.path().join("volume");
    let flags = [
        "--scenario",
        "volume",
        "--volume-dir",
        volume.to_str().unwrap(),
    ];
    let output = compare(dir.path(), &flags);
    assert!(output.status.success(), "{output:?}");

    // Four scenarios have four systems, and the restart has two.
    let report = report(dir.path());
    assert_eq!(results(&report).len(), 18);
    results(&report).values().for_each(check_result);
    assert_eq!(report["machine"]["volume"], report["machine"]["disk"]);
    assert_eq!(volume.read_dir().unwrap().count(), 0);
}

fn check_result(result: &Value) {
    for field in ["p50_us", "p99_us", "per_s", "value"] {
        let value = result.get(field).unwrap_or_else(|| panic!("no {field}"));
        let fits = value.is_null() || value.as_f64().is_some_and(|value| value >= 0.0);
        assert!(fits, "{field} of {result}");
    }
    assert!(result["rounds"].as_u64().unwrap() >= 1, "{result}");
    assert_eq!(result["unit"].is_null(), result["value"].is_null());
    let measured = result.as_object().unwrap().values().any(Value::is_f64);
    assert!(measured, "{result}");
}

#[test]
fn compare_runs_selected_scenarios_and_systems() {
    let dir = new_dir();
    let chosen = [
        "--scenario",
        "read_",
        "--scenario",
        "open_",
        "--system",
        "raft-rocks",
        "--system",
        "raft-rocks-quick",
        "--rounds",
        "3",
    ];

    let output = compare(dir.path(), &chosen);
    assert!(output.status.success(), "{output:?}");

    let results = results(&report(dir.path()));
    let scenarios: BTreeSet<_> = results
        .keys()
        .map(|(scenario, _)| scenario.as_str())
        .collect();
    let expected = ["open_1m_256", "open_killed_1m_256", "read_cold_1000x256"];
    assert!(scenarios.into_iter().eq(expected));
    // raft-rocks takes part in all three scenarios, and its quick open in two.
    assert_eq!(results.len(), 5);
    let read = ("read_cold_1000x256".to_owned(), "raft-rocks".to_owned());
    assert_eq!(results[&read]["rounds"], 3);
}

#[test]
fn compare_refuses_invalid_selection() {
    let dir = new_dir();
    let selections: [&[&str]; 4] = [
        &["--scenario", "no_such"],
        &["--system", "no-such"],
        &["--rounds", "0"],
        &["--scenario", "read_cold", "--system", "raw-append"],
    ];
    for flags in selections {
        let output = compare(dir.path(), flags);
        assert!(!output.status.success(), "{flags:?}");
    }

    let output = compare_with(Path::new("/no-such-dir"), dir.path(), &[]);
    assert!(!output.status.success());
    assert!(!dir.path().join("compare.json").exists());
}

/// The command fails if a node does not apply its log, or if a read is not deferred.
#[test]
fn memory_prints_a_line_for_each_case() {
    let dir = new_dir();
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-rocks-bench"));
    command.args(["memory", "--percent=1", "--dir"]);

    let output = command.arg(dir.path()).output().unwrap();

    assert!(output.status.success(), "{output:?}");
    let table = String::from_utf8_lossy(&output.stdout);
    assert_eq!(table.lines().skip(2).count(), 3, "{table}");
}

#[test]
fn soak_runs_on_a_minimal_load() {
    let dir = new_dir();
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-rocks-bench"));
    command.args(["soak", "--rounds=4", "--round-mib=4", "--groups=4"]);

    let output = command.current_dir(&dir).output().unwrap();

    assert!(output.status.success(), "{output:?}");
    assert!(dir.path().join("target/bench/soak.svg").exists());
}

#[test]
fn steady_reports_each_load_for_each_build() {
    let dir = new_dir();
    let program = env!("CARGO_BIN_EXE_raft-rocks-bench");

    // Each table has a column for each system, of which there are two by default, and one for the
    // other build.
    for (load, row) in [
        ("paced --live-mib 1", "p99.9"),
        ("sliding --live-mib 1 --groups 20", "written per byte"),
        ("first-writes --appends 3", "maximum"),
        (
            "killed --written-mib 2 --live-mib 1 --levels 1",
            "first durable append",
        ),
    ] {
        let mut command = Command::new(program);
        command.args([
            "steady",
            "--runs=1",
            "--pause-ms=0",
            "--other-build",
            program,
        ]);
        let output = command
            .args(load.split(' '))
            .current_dir(&dir)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");

        let table = String::from_utf8(output.stdout).unwrap();
        let cells = table
            .lines()
            .find(|line| line.contains(row))
            .unwrap()
            .split('|');
        let figures = cells.filter(|cell| cell.trim().parse::<f64>().is_ok());
        assert_eq!(figures.count(), 3, "{table}");
    }
}

/// `scripts/instructions` passes these arguments.
#[test]
fn loads_for_the_count_of_instructions_run() {
    let dir = new_dir();
    for args in [
        "--kind written --dir log --entries 640 --keep 640",
        "--kind read --dir log --entries 640",
        "--kind submitted --dir groups --entries 3 --batch 1 --groups 4",
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_raft-rocks-bench"));
        command.args(["child", "--system=raft-rocks", "--file-bytes=1048576"]);

        let output = command
            .args(args.split(' '))
            .current_dir(&dir)
            .output()
            .unwrap();

        assert!(output.status.success(), "{output:?}");
    }
}
