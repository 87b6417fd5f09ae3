//! The tool's reports on stores whose nodes cannot start, or whose backups lack their data.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

mod common;

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use common::{entries, hard_state, on, open};
use raft_rocks::{RaftMachineStorage, RaftStore, SnapshotRequest, StartingNode};
use raft_rocks_node::{Context, DurableNode, MachineResult, NodeConfig, RowMachine};
use raft_rocks_testkit::fixtures::of_release;
use raft_rocks_testkit::small_files;

const INCOMPLETE: i32 = 9;

/// Asserts that `backup`, `verify` and `restore` name exactly these groups as incomplete.
#[track_caller]
fn assert_incomplete_groups(store: &Path, groups: &[u64]) {
    let dir = tempfile::tempdir().unwrap();
    let [backup, restored] = ["backup", "restored"].map(|name| dir.path().join(name));
    let code = if groups.is_empty() { 0 } else { INCOMPLETE };

    for output in [
        on(store, &["backup", backup.to_str().unwrap()]),
        on(&backup, &["verify"]),
        on(&backup, &["restore", restored.to_str().unwrap()]),
    ] {
        assert_eq!(output.code, code, "{output}");
        let lines = output.stderr.lines();
        let named = lines.filter_map(|line| line.strip_prefix("group ")?.split_once(':'));
        let named = Vec::from_iter(named.map(|(group, _)| group.parse::<u64>().unwrap()));
        assert_eq!(named, groups, "{output}");
    }

    // The store itself is sound, because its node has the data.
    assert_eq!(on(store, &["verify"]).code, 0);
}

/// Deletes all applied entries, and stores no snapshot.
fn compact_and_close(storage: RaftMachineStorage) {
    storage.set_snapshot_producer(Some(Arc::new(|_: SnapshotRequest| {})));
    storage.compact(storage.applied_index() + 1).unwrap();
    storage.close().unwrap();
}

/// The groups start as those of the openraft adapter do.
#[test]
fn backup_is_incomplete_for_a_purged_log_of_another_library() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    for group in [0, 1] {
        let storage = store.group(group).unwrap();
        let admission = storage.admit(StartingNode::OtherLibrary).unwrap();
        admission.record().unwrap();
        storage.append(&entries(1..11, 1)).unwrap();
        storage.set_hard_state(&hard_state(1, 0, 10)).unwrap();
    }
    store.close().unwrap();
    assert_incomplete_groups(dir.path(), &[]);

    let storage = open(dir.path()).group(1).unwrap();
    storage.set_applied(5).unwrap();
    compact_and_close(storage);
    assert_incomplete_groups(dir.path(), &[1]);
}

/// No start has recorded the place of the data in these stores.
#[test]
fn backup_is_incomplete_for_a_log_that_openraft_purged_in_a_release() {
    for release in ["format-7", "format-8"] {
        for fixture in ["openraft-0.9", "openraft-0.10"] {
            for archive in of_release(release, fixture) {
                assert_incomplete_groups(&archive.unpack().path().join("log"), &[0]);
            }
        }
    }
}

#[test]
fn backup_is_incomplete_for_external_data_of_a_release_once_the_log_passes_the_snapshot() {
    for release in ["format-7", "format-8"] {
        for archive in of_release(release, "node-external") {
            let copy = archive.unpack();
            let store = copy.path().join("node-1");
            assert_incomplete_groups(&store, &[]);

            // The compaction needs no start, which would record the place of the data.
            let storage = open(&store).group(0).unwrap();
            assert!(storage.applied_index() > storage.snapshot_metadata().unwrap().index);
            compact_and_close(storage);
            assert_incomplete_groups(&store, &[0]);
        }
    }
}

struct NoRows;

impl RowMachine for NoRows {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec!["rows"]
    }

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<()> {
        Ok(())
    }
}

#[test]
fn doctor_names_the_confirmation_of_a_copy_until_its_file_exists() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().canonicalize().unwrap();
    let [original, copy] = ["original", "copy"].map(|name| root.join(name));
    let config = || NodeConfig::new("cluster", 1);
    let options = small_files().with_column_families(["rows"]);
    let storage = RaftStore::create(&original, options).unwrap().group(0);
    DurableNode::bootstrap(storage.unwrap(), config(), NoRows, &[1, 2, 3]).unwrap();

    let copied = Command::new("cp")
        .arg("-a")
        .args([&original, &copy])
        .status();
    assert!(copied.unwrap().success());
    let restart = || DurableNode::restart(open(&copy).group(0).unwrap(), config(), NoRows);
    let assert_silent = |store: &Path| {
        let doctor = on(store, &["doctor"]);
        assert_eq!(doctor.code, 0, "{doctor}");
        assert!(doctor.stdout.contains("The store is sound"), "{doctor}");
        assert!(!doctor.to_string().contains("confirm"), "{doctor}");
        assert!(on(store, &["verify", "--json"]).json()["restart_refusal"].is_null());
    };
    assert_silent(&original);

    let file = copy.join("move-confirmed");
    let doctor = on(&copy, &["doctor"]);
    let refusal = restart().map(drop).unwrap_err().to_string();
    assert!(refusal.contains(file.to_str().unwrap()), "{refusal}");
    assert!(doctor.stdout.contains(&refusal), "{doctor}");

    File::create_new(&file).unwrap();
    assert_silent(&copy);
    assert!(file.exists(), "only the next open may use the file");

    restart().unwrap();
    assert!(!file.exists());
    assert_silent(&copy);
}

/// Regression: the tool showed the term 0 and the vote 0 of a node that had voted.
#[test]
fn inspection_shows_no_vote_and_no_members_of_openraft() {
    for fixture in ["openraft-0.9", "openraft-0.10"] {
        let [closed, _killed] = of_release("format-8", fixture);
        let copy = closed.unpack();

        let document = on(&copy.path().join("log"), &["inspect", "--json"]).json();

        let group = &document["groups"][0];
        for field in ["term", "vote", "voters", "applied"] {
            assert!(group[field].is_null(), "{field}: {group}");
        }
        assert_eq!(group["last_index"], 15);
        assert!(group["note"].as_str().unwrap().contains("openraft"));
    }
}
