//! A repair that is killed can be repeated.

use std::fs;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{SystemTime, UNIX_EPOCH};

use raft_rocks_testkit::Process;

use crate::common;
use crate::machines::{Rows, assert_restart, make_members};
use crate::store::{Part, Store};

/// Returns the highest number of an SST file or WAL. It rises with each open and flush of a repair.
fn newest_file(store: &Store) -> u64 {
    let files = common::files(&store.path, "");
    let numbers = files
        .iter()
        .filter_map(|file| file.file_stem()?.to_str()?.parse().ok());
    numbers.max().unwrap()
}

/// Runs a repair, and kills it once it has created a file with at least this number.
fn kill_repair_at(store: &Store, file_number: u64) {
    let mut tool = Command::new(env!("CARGO_BIN_EXE_raft-rocks-ctl"));
    tool.arg("repair").arg(&store.path).arg("--yes");
    tool.arg("--scratch").arg(store.scratch());
    let mut child = Process::start(tool.stdout(Stdio::null())).unwrap();

    // The steps of a repair are shorter than the pauses of the test kit's waits.
    while child.exit_status().unwrap().is_none() && newest_file(store) < file_number {
        thread::yield_now();
    }
    child.kill().unwrap();
    println!("at file {file_number}: {}", child.wait().unwrap());
}

fn assert_repeatable(part: Part, group: u64) {
    let [corrupt] = make_members(group, &Rows);
    corrupt.flip(part, group, 250);
    let repaired = corrupt.copy();
    repaired.assert_repairs_without_loss();

    for file_number in newest_file(&corrupt) + 1..=newest_file(&repaired) {
        let store = corrupt.copy();
        kill_repair_at(&store, file_number);

        let repeated = store.run(&["repair", "--yes"]);

        assert_eq!(repeated.code, 0, "{repeated}");
        assert_restart(&[store], group, &Rows);
    }
}

#[test]
fn killed_repair_of_a_block_can_be_repeated() {
    assert_repeatable(Part::Block, 0);
}

#[test]
fn killed_repair_of_a_footer_can_be_repeated() {
    assert_repeatable(Part::Footer, 7);
}

#[test]
fn killed_repair_of_a_missing_file_can_be_repeated() {
    assert_repeatable(Part::Missing, 0);
}

/// Regression: a repetition within the same second failed, because its undo copy had the same name.
#[test]
fn repair_finds_an_unused_name_for_its_undo_copy() {
    let store = Store::new(&[]);
    fs::remove_file(store.path.join("db/CURRENT")).unwrap();

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    for seconds in (now.as_secs()..).take(60) {
        let undo = store.path.with_extension(format!("undo-{seconds}"));
        fs::create_dir_all(undo.join("db")).unwrap();
    }

    store.assert_repairs_without_loss();
}
