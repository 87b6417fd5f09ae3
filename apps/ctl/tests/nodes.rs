//! The commands for closed stores on the store of a `DurableNode`, which then starts again.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

mod common;

use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use common::{CORRUPT, LOST, on, open};
use raft_rocks::internal::Reason;
use raft_rocks::raft::eraftpb::Snapshot;
use raft_rocks::{Error, RaftMachineStorage, RaftStore, keys};
use raft_rocks_node::{
    Context, DataLocation, DurableNode, MachineResult, NodeConfig, RowMachine, StateMachine,
};
use raft_rocks_testkit::{small_files, tamper};

const FAMILY: &str = "rows";
/// The number of commands in the store of [`make_store`].
const COMMANDS: u8 = 20;
/// The microseconds since 1970, in the year 2027.
const CLOCK: u64 = 1_800_000_000_000_000;

/// Stores each command as the key of a row.
struct Rows;

impl RowMachine for Rows {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        context.put(FAMILY, command, "");
        Ok(())
    }
}

fn config() -> NodeConfig {
    NodeConfig::new("cluster", 1)
}

/// Creates the store of a sole voter that has applied the commands 0 to 19.
fn make_store(dir: &Path) -> PathBuf {
    let store = dir.join("store");
    let options = small_files().with_column_families([FAMILY]);
    let storage = RaftMachineStorage::create(&store, options).unwrap();

    let mut node = DurableNode::bootstrap(storage, config(), Rows, &[1]).unwrap();
    for command in 0..COMMANDS {
        node.propose([command]).unwrap();
        node.handle_readies(|_| {}).unwrap();
    }
    store
}

fn restart(store: &Path) -> raft_rocks_node::Result<DurableNode<Rows>> {
    DurableNode::restart(open(store).group(0)?, config(), Rows)
}

/// Asserts that the node has the rows of [`make_store`], and applies a further command.
fn assert_works(mut node: DurableNode<Rows>) {
    node.propose([COMMANDS]).unwrap();
    node.handle_readies(|_| {}).unwrap();

    let rows = node.storage().store().database();
    for command in 0..=COMMANDS {
        assert!(rows.get(FAMILY, [command]).unwrap().is_some(), "{command}");
    }
}

/// Regression: an operator moved the undo copy back after the node had run, and repaired it again
/// "without loss". The node started without its later entries, and the cluster lost them.
#[test]
fn undo_copy_does_not_open_even_after_its_repair() {
    let dir = tempfile::tempdir().unwrap();
    let store = make_store(dir.path());
    let undo = dir.path().join("undo");
    fs::remove_file(store.join("db/CURRENT")).unwrap();
    let repaired = on(
        &store,
        &["repair", "--yes", "--undo", undo.to_str().unwrap()],
    );
    assert_eq!(repaired.code, 0, "{repaired}");
    assert_works(restart(&store).unwrap());

    fs::remove_dir_all(&store).unwrap();
    fs::rename(&undo, &store).unwrap();
    assert_eq!(on(&store, &["repair", "--yes"]).code, 0);

    let error = RaftStore::open(&store, small_files()).unwrap_err();
    assert!(
        matches!(error, Error(Reason::UnrestoredBackup { .. })),
        "{error}"
    );
}

/// Asserts that `doctor` quotes the error of a restart, and that its remedy works.
fn assert_needs_forced_cluster(store: &Path) {
    let refusal = restart(store).map(drop).unwrap_err().to_string();
    let doctor = on(store, &["doctor"]);
    assert!(doctor.stdout.contains(&refusal), "{doctor}");
    assert_eq!(
        on(store, &["verify", "--json"]).json()["restart_refusal"],
        refusal
    );

    let storage = open(store).group(0).unwrap();
    let config = NodeConfig::new("next", 1);
    assert_works(DurableNode::force_new_cluster(storage, config, Rows, CLOCK).unwrap());
    let doctor = on(store, &["doctor"]);
    assert!(doctor.stdout.contains("The store is sound"), "{doctor}");

    // No command may take time for each index that the new cluster has skipped.
    assert_eq!(on(store, &["dump"]).code, 0);
    let first_index = keys::meta(0, keys::Meta::FirstIndex);
    tamper(store, |db| db.delete(&first_index).unwrap());
    let repaired = on(store, &["repair", "--yes"]);
    assert_eq!(repaired.code, 0, "{repaired}");
    let storage = open(store).group(0).unwrap();
    assert!(storage.log_range().start > CLOCK);
}

/// Regression: `doctor` said that the node can start, and nothing named the forced cluster.
#[test]
fn accepted_loss_is_followed_by_a_forced_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let store = make_store(dir.path());
    fs::remove_file(store.join("sync-marker")).unwrap();

    let repaired = on(&store, &["repair", "--yes", "--accept-loss"]);

    assert_eq!(repaired.code, 0, "{repaired}");
    assert!(
        repaired.stderr.contains("DurableNode::force_new_cluster"),
        "{repaired}"
    );
    assert_needs_forced_cluster(&store);
}

#[test]
fn backup_is_followed_by_a_restore_and_a_forced_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let store = make_store(dir.path());
    let backup = dir.path().join("backup");
    let restored = dir.path().join("restored");

    assert_eq!(on(&store, &["backup", backup.to_str().unwrap()]).code, 0);
    let doctor = on(&backup, &["doctor"]);
    assert!(doctor.stdout.contains("holds a backup"), "{doctor}");

    assert_eq!(
        on(&backup, &["restore", restored.to_str().unwrap()]).code,
        0
    );
    assert_needs_forced_cluster(&restored);
}

/// Regression: the best choice was `repair --from`, which no bare `DurableNode` answers.
#[test]
fn node_without_its_last_entry_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let store = make_store(dir.path());

    // Append an entry that the rows do not contain, and delete it.
    let storage = open(&store).group(0).unwrap();
    let last = storage.log_range().end;
    let entry = common::entry(last, storage.hard_state().term, [COMMANDS]);
    storage.append(&[entry]).unwrap();
    drop(storage);
    tamper(&store, |db| db.delete(keys::entry(0, last)).unwrap());

    let doctor = on(&store, &["doctor"]);

    assert_eq!(doctor.code, LOST, "{doctor}");
    assert!(
        doctor
            .stdout
            .contains("1. start the other members, and once they have a leader, replace"),
        "{doctor}"
    );
}

/// Regression: only a snapshot could cover a lost entry, and a machine with rows seldom has one.
#[test]
fn entry_that_the_rows_contain_is_not_needed() {
    let dir = tempfile::tempdir().unwrap();
    let store = make_store(dir.path());
    tamper(&store, |db| db.delete(keys::entry(0, 10)).unwrap());
    assert_eq!(on(&store, &["verify"]).code, CORRUPT);

    let repaired = on(&store, &["repair", "--yes"]);

    assert_eq!(repaired.code, 0, "{repaired}");
    assert_eq!(open(&store).group(0).unwrap().log_range().start, 12);
    assert_works(restart(&store).unwrap());
}

#[test]
fn corrupt_rows_cover_no_lost_entry() {
    let dir = tempfile::tempdir().unwrap();
    let store = make_store(dir.path());
    common::write_large_row(&open(&store));
    drop(open(&store));
    tamper(&store, |db| db.delete(keys::entry(0, 10)).unwrap());
    common::flip_bit(&common::largest_table(&store), 50_000);

    let refused = on(&store, &["repair", "--yes", "--json"]);

    assert_eq!(refused.codes(), ["hole"]);
    assert_eq!(refused.json()["outcome"], "impossible", "{refused}");
}

/// Regression: the repair discarded the snapshot, and the node restarted with a part of its rows.
#[test]
fn snapshot_of_an_interrupted_restore_is_not_discarded() {
    let dir = tempfile::tempdir().unwrap();
    let store = make_store(dir.path());

    // Install a snapshot from a leader, which is large enough to get a file, and corrupt that file.
    let mut snapshot = Snapshot::default();
    snapshot.data = vec![7; 100_000].into();
    snapshot.mut_metadata().index = 100;
    snapshot.mut_metadata().term = 5;
    snapshot.mut_metadata().set_conf_state(common::members());
    let storage = open(&store).group(0).unwrap();
    storage.apply_snapshot(&snapshot).unwrap();
    storage.close().unwrap();
    common::flip_bit(&common::corruption::snapshot_file(&store), 50_000);

    let refused = on(&store, &["repair", "--yes", "--accept-loss"]);

    assert_eq!(refused.code, LOST, "{refused}");
    assert!(refused.stdout.contains("data is incomplete"), "{refused}");
}

/// Stands for a machine with a database of its own, which is durable at once.
struct External;

impl StateMachine for External {
    type Output = ();

    fn apply(&mut self, _command: &[u8], _: &mut Context) -> MachineResult<()> {
        Ok(())
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(out.write_all(b"state")?)
    }

    fn restore(&mut self, _snapshot: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }

    fn location(&self) -> DataLocation {
        DataLocation::External { applied_index: 0 }
    }

    fn has_data(&self, _: &Context) -> MachineResult<bool> {
        Ok(false)
    }

    fn history_id(&self) -> Option<u64> {
        None
    }

    fn sync(&mut self, _index: u64) -> MachineResult<bool> {
        Ok(true)
    }
}

/// Group 0 has its rows in the store. Groups 3 and 4 have external data, and only the log of group
/// 3 is compacted past its snapshot.
#[test]
fn backup_without_the_external_data_is_incomplete() {
    const INCOMPLETE: i32 = 9;

    let dir = tempfile::tempdir().unwrap();
    let store = make_store(dir.path());
    let opened = open(&store);
    for (group, kept_entries) in [(3, 0), (4, 1000)] {
        let mut config = config();
        config.kept_entries = Some(kept_entries);
        let storage = opened.group(group).unwrap();
        let mut node = DurableNode::bootstrap(storage, config, External, &[1]).unwrap();
        for command in 0..COMMANDS {
            node.propose([command]).unwrap();
            node.handle_readies(|_| {}).unwrap();
        }
    }
    opened.close().unwrap();

    let [backup, restored] = ["backup", "restored"].map(|name| dir.path().join(name));
    for output in [
        on(&store, &["backup", backup.to_str().unwrap()]),
        on(&backup, &["verify"]),
        on(&backup, &["restore", restored.to_str().unwrap()]),
    ] {
        assert_eq!(output.code, INCOMPLETE, "{output}");
        let named = output
            .stderr
            .lines()
            .filter(|line| line.starts_with("group "));
        let named = Vec::from_iter(named.map(|line| line.split(':').next().unwrap()));
        assert_eq!(named, ["group 3"], "{output}");
    }

    let document = on(&backup, &["verify", "--json"]).json();
    assert_eq!(document["incomplete_groups"], serde_json::json!([3]));
    assert_eq!(document["exit_code"], INCOMPLETE);

    // A store with external data is sound, and so is the restored one.
    assert_eq!(on(&store, &["verify"]).code, 0);
    assert_eq!(on(&restored, &["verify"]).code, 0);
}
