//! Long commands show their progress on a terminal, and nowhere else.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod common;

use std::cell::RefCell;
use std::fs;

use common::{copy_store, make_store, on, on_terminal};
use raft_rocks::tools::{self, CopyProgress};

/// Asserts that a terminal has shown each stage of a copy of the store of [`make_store`].
fn assert_shows_stages(shown: &str) {
    for stage in ["0 B/", "checking the copy", "0/55 entries"] {
        assert!(shown.contains(stage), "{stage}: {shown}");
    }
}

#[test]
fn backup_and_restore_show_their_stages_only_on_a_terminal() {
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().display();
    let store = dir.path().join("store");
    make_store(&store);

    assert_shows_stages(&on_terminal(&format!("backup {at}/store {at}/backup")));
    assert_shows_stages(&on_terminal(&format!("restore {at}/backup {at}/restored")));

    let piped = on(&store, &["backup", &format!("{at}/second")]);
    assert_eq!((piped.code, piped.stderr.as_str()), (0, ""));
}

#[test]
fn dump_shows_progress_only_if_it_writes_to_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().display();
    let store = dir.path().join("store");
    make_store(&store);

    let shown = on_terminal(&format!("dump {at}/store --from 21 > {at}/file"));

    assert!(shown.contains("0/40 entries"), "{shown}");
    let written = fs::read_to_string(dir.path().join("file")).unwrap();
    assert_eq!(written, on(&store, &["dump", "--from", "21"]).stdout);
    for destination in ["", "| cat"] {
        let shown = on_terminal(&format!("dump {at}/store --from 21 {destination}"));
        assert_eq!(shown.replace("\r\n", "\n"), written);
    }
}

/// The total and the count of each stage that has a length.
#[derive(Default)]
struct Counts(RefCell<Vec<(u64, u64)>>);

impl CopyProgress for Counts {
    fn begin_files(&self, bytes: u64) {
        self.0.borrow_mut().push((bytes, 0));
    }

    fn begin_logs(&self, entries: u64) {
        self.0.borrow_mut().push((entries, 0));
    }

    fn advance(&self, count: u64) {
        self.0.borrow_mut().last_mut().unwrap().1 += count;
    }
}

#[test]
fn each_stage_of_a_copy_advances_to_its_total() {
    let dir = tempfile::tempdir().unwrap();
    let [original, store, backup, restored] =
        ["original", "store", "backup", "restored"].map(|name| dir.path().join(name));
    make_store(&original);
    // The child process of another test may still hold the lock of the original.
    copy_store(&original, &store);
    let counts = Counts::default();

    tools::backup_with_progress(&store, None, &backup, &counts).unwrap();
    tools::restore_with_progress(&backup, &restored, &counts).unwrap();

    let stages = counts.0.into_inner();
    assert_eq!(stages.len(), 4);
    for (total, count) in stages {
        assert!(total > 0 && count == total, "{count} of {total}");
    }
}
