//! The example's files: their modes and sizes, and its snapshots.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use raft_rocks_node::MachineTester;
use raft_rocks_testkit::scratch;
use rusqlite::Connection;

use crate::example::{Database, FILE, open_reader};
use crate::{add_note, add_user, tables};

const MIB: u64 = 1 << 20;

fn with_user(dir: &Path) -> MachineTester<Database> {
    let mut tester = MachineTester::new(Database::open(dir).unwrap());
    tester.apply(add_user("ada")).unwrap().unwrap();
    tester
}

fn add_mebibytes(tester: &mut MachineTester<Database>, count: usize) {
    let note = add_note("ada", &"x".repeat(MIB as usize));
    for _ in 0..count {
        tester.apply(&note).unwrap().unwrap();
    }
}

fn wal_bytes(dir: &Path) -> u64 {
    dir.join(format!("{FILE}-wal")).metadata().unwrap().len()
}

fn names(dir: &Path) -> Vec<String> {
    let files = fs::read_dir(dir).unwrap().map(Result::unwrap);
    let mut names = Vec::from_iter(files.map(|file| file.file_name().into_string().unwrap()));
    names.sort();
    names
}

fn begin_read(dir: &Path) -> Connection {
    let reader = open_reader(&dir.join(FILE)).unwrap();
    reader
        .execute_batch("BEGIN; SELECT count(*) FROM users")
        .unwrap();
    reader
}

#[test]
fn only_the_owner_can_read_the_data() {
    let root = scratch().unwrap();
    let dir = root.path().join("node");
    let _tester = with_user(&dir);

    for name in ["", FILE, "data.sqlite-wal", "data.sqlite-shm"] {
        assert_eq!(
            dir.join(name).metadata().unwrap().mode() & 0o077,
            0,
            "{name}"
        );
    }
}

#[test]
fn wal_shrinks_after_a_long_read() {
    let dir = scratch().unwrap();
    let mut tester = with_user(dir.path());

    let reader = begin_read(dir.path());
    add_mebibytes(&mut tester, 20);
    assert!(wal_bytes(dir.path()) > 20 * MIB);
    drop(reader);
    add_mebibytes(&mut tester, 2);

    assert!(wal_bytes(dir.path()) <= 4 * MIB);
}

#[test]
fn restore_leaves_a_small_wal_and_no_copy() {
    let [source, target] = [(); 2].map(|()| scratch().unwrap());
    let mut tester = with_user(source.path());
    add_mebibytes(&mut tester, 20);
    let mut restored = with_user(target.path());
    let before = names(target.path());

    restored.restore(&tester.snapshot().unwrap()).unwrap();

    assert!(tables(target.path()) == tables(source.path()));
    assert!(wal_bytes(target.path()) <= 4 * MIB);
    assert_eq!(names(source.path()), before);
    assert_eq!(names(target.path()), before);
}

#[test]
fn reader_keeps_its_state_during_a_restore() {
    let dir = scratch().unwrap();
    let mut tester = with_user(dir.path());
    let snapshot = tester.snapshot().unwrap();
    tester.apply(add_user("bob")).unwrap().unwrap();
    let reader = begin_read(dir.path());

    tester.restore(&snapshot).unwrap();

    let count = reader.query_row("SELECT count(*) FROM users", [], |row| row.get(0));
    assert_eq!(count, Ok(2));
    assert_eq!(tables(dir.path()), r#"{"User":"ada"}"#);
}

#[test]
fn snapshots_of_earlier_versions_restore() {
    let dir = scratch().unwrap();
    let mut tester = with_user(dir.path());

    for rows in [
        r#"{"User":"bob"}{"Note":[7,"bob","x"]}"#,
        r#"{"User":""}"#,
        "",
    ] {
        tester.restore(rows.as_bytes()).unwrap();
        assert_eq!(tables(dir.path()), rows);
    }
}

#[test]
fn truncated_snapshot_changes_nothing() {
    let dir = scratch().unwrap();
    let mut tester = with_user(dir.path());
    add_mebibytes(&mut tester, 1);
    let snapshot = tester.snapshot().unwrap();
    tester.apply(add_user("bob")).unwrap().unwrap();
    let before = tables(dir.path());

    assert!(tester.restore(&snapshot[..snapshot.len() / 2]).is_err());

    assert!(tables(dir.path()) == before);
}

/// The database has a disk of its own, on which no second copy fits at first.
#[cfg(target_os = "linux")]
#[test]
fn node_postpones_a_snapshot_whose_copy_does_not_fit() {
    use raft_rocks_testkit::disk::Disk;
    use raft_rocks_testkit::environment::skip;

    use crate::nodes;

    let disk = match Disk::tmpfs(64 * MIB) {
        Ok(disk) => disk,
        Err(error) => return skip("a small disk needs root", error),
    };
    let store = scratch().unwrap();
    let mut node = nodes::bootstrap(store.path(), Database::open(&disk.mount_point()).unwrap());
    let note = add_note("ada", &"x".repeat(MIB as usize));
    nodes::apply(&mut node, &[add_user("ada"), note.clone(), note]);
    let index = node.status().applied_index;

    disk.resize_to_leave(MIB).unwrap();
    node.request_snapshot();
    nodes::apply(&mut node, &[add_user("bob")]);
    assert!(node.status().snapshot_index < index);

    disk.resize_to_leave(16 * MIB).unwrap();
    let has_snapshot = (0..1_000).any(|_| {
        node.tick();
        node.request_snapshot();
        nodes::work(&mut node);
        node.status().snapshot_index > index
    });
    assert!(has_snapshot);
}

/// The quota has space for the database, but not for its copy.
#[cfg(target_os = "linux")]
#[test]
fn snapshot_beyond_a_quota_fails_as_on_a_full_disk() {
    use raft_rocks_testkit::disk::Disk;

    let disk = match Disk::with_quota(48 * MIB) {
        Ok(disk) => disk,
        Err(error) => return raft_rocks_testkit::environment::skip("a quota needs root", error),
    };
    let mut tester = with_user(&disk.store());
    add_mebibytes(&mut tester, 12);
    let filled_bytes = disk.fill();
    disk.make_room(filled_bytes.saturating_sub(4 * MIB));

    let error = tester.snapshot().unwrap_err();
    assert_eq!(
        error.kind(),
        raft_rocks_node::ErrorKind::StorageFull,
        "{error}"
    );
}
