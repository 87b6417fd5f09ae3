//! Runs every contender in every scenario on a minimal load, and checks the report.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use raft_rocks_bench::machine::file_system;
use raft_rocks_bench::results::Results;
use tempfile::TempDir;

/// The results that the documents show.
const PUBLISHED: &str = include_str!("../../../docs/store/benchmark.tsv");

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

fn results(dir: &Path) -> Results {
    let text = fs::read_to_string(dir.join("compare.tsv")).unwrap();
    text.parse().unwrap()
}

/// Returns each scenario with each of its systems.
fn entrants(results: &Results) -> BTreeSet<(&str, &str)> {
    let rows = results.rows.iter();
    rows.map(|row| (&*row.scenario, &*row.system)).collect()
}

/// Checks that a run has each published figure of the selected scenarios.
fn check_figures(results: &Results, is_selected: fn(&str) -> bool) {
    let published: Results = PUBLISHED.parse().unwrap();
    for row in published.rows {
        // Only a block device counts its requests.
        if is_selected(&row.scenario) && !row.figure.starts_with("requests") {
            let found = results.get(&row.scenario, &row.system, &row.figure);
            let spread = found.unwrap_or_else(|| panic!("no {row:?} in {results}"));
            assert!(
                spread.value >= 0.0 && spread.rounds >= 1,
                "{spread:?} for {row:?}"
            );
        }
    }
}

#[test]
fn compare_runs_every_contender_and_writes_report() {
    let dir = new_dir();
    let output = compare(dir.path(), &[]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");

    let results = results(dir.path());
    check_figures(&results, |scenario| !scenario.starts_with("volume"));
    assert!(results.setting.starts_with("Scale: smoke. Machine: "));

    let printed = String::from_utf8(output.stdout).unwrap();
    let markdown = fs::read_to_string(dir.path().join("compare.md")).unwrap();
    for report in [printed, markdown] {
        assert!(report.contains("## read_cold_1000x256"), "{report}");
    }
    let svg = fs::read_to_string(dir.path().join("summary.svg")).unwrap();
    assert!(svg.contains("raft-rocks"));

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

    // Four scenarios have four systems, the two with text have three, and four others have two.
    let results = results(dir.path());
    assert_eq!(entrants(&results).len(), 30);
    check_figures(&results, |scenario| scenario.starts_with("volume"));
    let description = format!("network volume: {}.", file_system(&volume));
    assert!(results.setting.ends_with(&description), "{results}");
    assert_eq!(volume.read_dir().unwrap().count(), 0);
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

    let results = results(dir.path());
    let scenarios = BTreeSet::from_iter(results.rows.iter().map(|row| &row.scenario));
    let expected = ["open_1m_256", "open_killed_1m_256", "read_cold_1000x256"];
    assert!(scenarios.into_iter().eq(expected));
    // raft-rocks takes part in all three scenarios, and its quick open in two.
    assert_eq!(entrants(&results).len(), 5);
    let read = results.get("read_cold_1000x256", "raft-rocks", "p50, us");
    assert_eq!(read.unwrap().rounds, 3);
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
    assert!(!dir.path().join("compare.tsv").exists());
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

    // Each figure has a row for each system, of which there are two by default, and one for the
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
        let rows = table.lines().filter(|line| line.contains(row));
        let values = rows.map(|line| line.split('|').nth(3).unwrap().trim());
        let figures = values.filter(|value| value.replace(',', "").parse::<f64>().is_ok());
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
