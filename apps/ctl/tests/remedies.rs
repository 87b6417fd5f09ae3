//! The remedies that the commands for closed stores print, followed literally.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

mod common;

use std::fs;
use std::path::{Path, PathBuf};

use common::{FAILED, LOST, copy_store, corruption, entries, make_store, members, on, open};
use raft_rocks::raft::eraftpb::{ConfChange, ConfChangeType};
use raft_rocks::raft::{Config, RawNode};
use raft_rocks::{RaftMachineStorage, RaftStore};
use raft_rocks_testkit::small_files;

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn new_store(dir: &Path) -> PathBuf {
    let store = dir.join("store");
    make_store(&store);
    store
}

/// Returns the choices of `doctor`, best first.
fn choices(store: &Path) -> Vec<String> {
    let choices = on(store, &["doctor", "--json"]).json()["choices"].clone();
    serde_json::from_value(choices).unwrap()
}

fn assert_sound(store: &Path, dump: &str) {
    assert_eq!(choices(store), ["start the node"]);
    assert_eq!(on(store, &["dump"]).stdout, dump);
}

#[test]
fn commands_that_doctor_quotes_repair_the_store() {
    for name in ["current_missing", "newest_log_cut"] {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        corruption::make(name, &store);
        let choices = choices(&store).concat();
        let mut quoted = choices
            .split('`')
            .filter_map(|part| part.strip_prefix("raft-rocks-ctl "));
        let command = quoted
            .find(|command| command.starts_with("repair"))
            .unwrap();
        let output = common::ctl(command.replace("STORE", text(&store)).split(' '));
        assert_eq!(output.code, 0, "{output}");
        assert_eq!(on(&store, &["verify"]).code, 0);
    }
}

#[test]
fn own_sync_marker_completes_a_copy() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let store = new_store(dir.path());
    let copy = dir.path().join("copy");
    let dump = on(&store, &["dump"]).stdout;
    let marker = copy.join("sync-marker");
    copy_store(&store, &copy);

    fs::remove_file(&marker).unwrap();
    assert!(choices(&copy).remove(0).ends_with("copy that too"));

    fs::copy(new_store(other.path()).join("sync-marker"), &marker).unwrap();
    assert!(
        choices(&copy)
            .remove(0)
            .ends_with("own file `sync-marker` back")
    );

    fs::copy(store.join("sync-marker"), &marker).unwrap();
    assert_sound(&copy, &dump);
}

/// Regression: for a sound store with its own `snapshot_dir`, the best choice was a backup, and the
/// last one deleted the snapshot.
#[test]
fn snapshot_file_is_named_or_copied_from_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let store = new_store(dir.path());
    let backup = dir.path().join("backup");
    let dump = on(&store, &["dump"]).stdout;
    assert_eq!(on(&store, &["backup", text(&backup)]).code, 0);

    let elsewhere = dir.path().join("elsewhere");
    fs::rename(store.join("snapshots"), &elsewhere).unwrap();
    let choice = choices(&store).remove(0);
    assert!(
        choice.contains("--snapshots") && choice.contains("from a backup"),
        "{choice}"
    );
    assert_eq!(
        on(&store, &["doctor", "--snapshots", text(&elsewhere)]).code,
        0
    );

    copy_store(&backup.join("snapshots"), &store.join("snapshots"));
    assert_sound(&store, &dump);
}

/// Regression: without `--snapshots`, or with a wrong directory, the repair deleted the record of
/// an intact snapshot, and the next open deleted its file.
#[test]
fn snapshot_in_an_unnamed_directory_is_not_discarded() {
    let dir = tempfile::tempdir().unwrap();
    let store = new_store(dir.path());
    fs::rename(store.join("snapshots"), dir.path().join("elsewhere")).unwrap();
    // An open with the default options leaves an empty directory.
    fs::create_dir(store.join("snapshots")).unwrap();
    let before = common::contents(&store);

    for command in [
        &["repair", "--yes", "--accept-loss"][..],
        &["repair", "--yes", "--accept-loss", "--snapshots=misspelt"],
        &[
            "repair",
            "--yes",
            "--accept-loss",
            "--snapshots",
            text(dir.path()),
        ],
    ] {
        let refused = on(&store, command);
        assert_eq!(refused.code, FAILED, "{refused}");
        assert!(refused.stderr.contains("with --snapshots"), "{refused}");
        assert!(common::contents(&store) == before, "the store has changed");
    }
}

/// Two groups lose their snapshot files. One refusal names all that the operator has to confirm.
#[test]
fn loss_of_several_snapshot_files_is_confirmed_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let store = new_store(dir.path());
    let other = open(&store).group(7).unwrap();
    other.set_applied(5).unwrap();
    other.create_snapshot(5, &members(), &[7; 100_000]).unwrap();
    drop(other);

    let snapshots = store.join("snapshots");
    fs::remove_dir_all(&snapshots).unwrap();
    fs::create_dir(&snapshots).unwrap();

    let repair = ["repair", "--yes", "--accept-loss"];
    let refused = on(&store, &repair);
    let words = refused.stderr.split([' ', ',', '\n']);
    let paths: Vec<_> = words.filter(|word| word.ends_with(".snap")).collect();
    assert_eq!(paths.len(), 2, "{refused}");

    for path in paths {
        fs::write(snapshots.join(Path::new(path).file_name().unwrap()), "").unwrap();
    }
    let repaired = on(&store, &repair);
    assert_eq!(repaired.code, 0, "{repaired}");
}

/// Regression: `restore` ignored `--snapshots`, and the node then reported a corrupt store.
#[test]
fn restored_snapshots_are_moved_to_the_directory_of_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let store = new_store(dir.path());
    let restored = dir.path().join("restored");
    let snapshots = dir.path().join("snapshots");

    let refused = on(
        &store,
        &["restore", text(&restored), "--snapshots", text(&snapshots)],
    );
    assert!(refused.stderr.contains("move the files"), "{refused}");
    assert!(!restored.exists());

    assert_eq!(on(&store, &["restore", text(&restored)]).code, 0);
    fs::rename(restored.join("snapshots"), &snapshots).unwrap();
    let mut options = small_files();
    options.snapshot_dir = Some(snapshots);
    let storage = RaftMachineStorage::open(&restored, options).unwrap();
    assert!(storage.open_snapshot().unwrap().is_some());
}

/// Moves the WAL of a store to another directory, and appends entries 6 to 8 to group 7.
fn move_wal(store: &Path) -> PathBuf {
    let wal = store.with_file_name("wal");
    let opened = RaftStore::open_or_create(store, small_files().with_wal_dir(&wal)).unwrap();
    opened.group(7).unwrap().append(&entries(6..9, 1)).unwrap();
    // A close would flush the entries to tables.
    drop(opened);
    wal
}

#[test]
fn unreadable_store_is_not_given_up() {
    let dir = tempfile::tempdir().unwrap();
    let store = new_store(dir.path());
    let dump = on(&store, &["dump"]).stdout;
    let marker = store.join("sync-marker");
    let moved = dir.path().join("moved");

    // Unlike permissions, a directory in place of the file also stops root.
    fs::rename(&marker, &moved).unwrap();
    fs::create_dir(&marker).unwrap();
    let output = on(&store, &["doctor"]);
    assert_eq!(output.code, FAILED, "{output}");
    assert!(!output.stdout.contains("replace the node"), "{output}");
    assert!(output.stdout.contains("run this command again"), "{output}");

    fs::remove_dir(&marker).unwrap();
    fs::rename(&moved, &marker).unwrap();
    assert_sound(&store, &dump);
}

#[test]
fn store_without_its_wal_device_keeps_its_tables() {
    let dir = tempfile::tempdir().unwrap();
    let store = new_store(dir.path());
    fs::remove_dir_all(move_wal(&store)).unwrap();
    fs::remove_file(store.join("wal-dir")).unwrap();
    assert_eq!(on(&store, &["doctor"]).code, LOST);
    let repaired = on(&store, &["repair", "--yes", "--accept-loss"]);
    assert_eq!(repaired.code, 0, "{repaired}");
    assert_eq!(open(&store).group(7).unwrap().log_range(), 1..6);
}

#[test]
fn undo_copy_replaces_a_store_with_a_wal_directory() {
    let dir = tempfile::tempdir().unwrap();
    let store = new_store(dir.path());
    let undo = dir.path().join("undo");
    let wal = move_wal(&store);
    let marker = fs::read(store.join("sync-marker")).unwrap();
    fs::remove_file(store.join("sync-marker")).unwrap();

    let repair = ["repair", "--yes", "--accept-loss", "--undo", text(&undo)];
    assert_eq!(on(&store, &repair).code, 0);

    fs::remove_dir_all(&store).unwrap();
    fs::rename(&undo, &store).unwrap();
    fs::remove_file(store.join(common::BACKUP_MARK)).unwrap();
    fs::write(store.join("sync-marker"), marker).unwrap();
    let opened = RaftStore::open_or_create(&store, small_files().with_wal_dir(wal)).unwrap();
    assert_eq!(opened.group(7).unwrap().log_range(), 1..9);
}

fn start(id: u64, storage: RaftMachineStorage) -> RawNode<RaftMachineStorage> {
    let mut config = Config::new(id);
    config.applied = storage.applied_index();
    RawNode::new(
        &config,
        storage,
        &slog::Logger::root(slog::Discard, slog::o!()),
    )
    .unwrap()
}

/// Stores and delivers the output of the nodes until they have none.
fn settle(nodes: &mut [RawNode<RaftMachineStorage>]) {
    while let Some(node) = nodes.iter_mut().find(|node| node.has_ready()) {
        let mut ready = node.ready();
        node.store().write_ready(&ready).unwrap();
        let mut messages = [ready.take_messages(), ready.take_persisted_messages()].concat();
        messages.extend(node.advance(ready).take_messages());
        for message in messages {
            let receiver = nodes.iter_mut().find(|node| node.raft.id == message.to);
            receiver.unwrap().step(message).unwrap();
        }
    }
}

#[test]
fn restored_backup_catches_up_as_a_learner() {
    let dir = tempfile::tempdir().unwrap();
    let [store, backup, restored] =
        ["store", "backup", "restored"].map(|name| dir.path().join(name));
    let lead = || {
        let mut leader = [start(1, open(&store).group(0).unwrap())];
        leader[0].campaign().unwrap();
        settle(&mut leader);
        leader
    };

    let mut initial_members = members();
    initial_members.voters = vec![1];
    open(&store)
        .group(0)
        .unwrap()
        .initialize_with_conf_state(initial_members)
        .unwrap();
    drop(lead());
    assert_eq!(on(&store, &["backup", text(&backup)]).code, 0);
    assert_eq!(on(&backup, &["restore", text(&restored)]).code, 0);

    let [mut leader] = lead();
    let mut change = ConfChange::default();
    change.node_id = 2;
    change.set_change_type(ConfChangeType::AddLearnerNode);
    leader.apply_conf_change(&change).unwrap();
    leader.propose(Vec::new(), b"command".to_vec()).unwrap();
    let mut nodes = [leader, start(2, open(&restored).group(0).unwrap())];
    settle(&mut nodes);
    let [leader, learner] = nodes.map(|node| node.store().read_entries(1..4, None).unwrap());
    assert_eq!(leader, learner);
}
