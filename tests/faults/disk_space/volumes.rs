//! The disk on which a store in a database of the application keeps its files. Needs root.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use raft_rocks::{ErrorKind, RaftMachineStorage, RaftStore, Result, StoreOptions};
use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::environment::skip;

use crate::common::{
    application_database, assert_refused, conf_state, copy_store, entries, unsynced, wal_files_in,
    with_snapshot_files,
};

fn volume() -> Option<Disk> {
    let disk = Disk::tmpfs(256 << 20);
    disk.inspect_err(|error| skip("a volume needs root", error))
        .ok()
}

fn open_with(database: &Path, options: StoreOptions) -> Result<RaftMachineStorage> {
    let db = application_database(database, &["raft"]);
    RaftStore::open_or_create_with_db(db, "raft", with_snapshot_files(options))?.group(0)
}

fn open(database: &Path) -> Result<RaftMachineStorage> {
    open_with(database, unsynced())
}

/// Appends entries up to `index`, and creates a snapshot file there.
fn add_snapshot(log: &RaftMachineStorage, index: u64) {
    log.append(&entries(log.log_range().end..index + 1, 1))
        .unwrap();
    log.create_snapshot(index, &conf_state(&[1]), b"state")
        .unwrap();
}

fn assert_has_snapshot(database: &Path) {
    assert!(open(database).unwrap().open_snapshot().unwrap().is_some());
}

/// Returns the snapshot directory next to a database.
fn outside_of(database: &Path) -> PathBuf {
    database.with_extension("raft-snapshots-raft")
}

/// Only the contents of the volume are kept, as when a container is replaced. They are also found
/// in a plain directory.
///
/// Regression: the snapshots were next to the mount point.
#[test]
fn database_at_the_root_of_a_volume_keeps_its_snapshots_there() {
    let Some(disk) = volume() else { return };
    add_snapshot(&open(&disk.mount_point()).unwrap(), 5);
    assert!(!outside_of(&disk.mount_point()).exists());

    assert_has_snapshot(&disk.mount_point());
    copy_store(&disk.mount_point(), &disk.outside("copy"));
    assert_has_snapshot(&disk.outside("copy"));
}

#[test]
fn bind_mount_from_the_same_device_counts_as_a_volume() {
    let Some(disk) = volume() else { return };
    let [source, target] = ["source", "target"].map(|name| disk.mount_point().join(name));
    fs::create_dir(&source).unwrap();
    fs::create_dir(&target).unwrap();
    let run = |command: &mut Command| assert!(command.status().unwrap().success());

    run(Command::new("mount")
        .arg("--bind")
        .arg(&source)
        .arg(&target));
    add_snapshot(&open(&target).unwrap(), 5);
    run(Command::new("umount").arg(&target));

    assert_has_snapshot(&source);
}

/// Earlier builds have kept the snapshots next to the volume, without a sync marker.
#[test]
fn snapshots_next_to_a_volume_are_still_found() {
    let Some(disk) = volume() else { return };
    let database = disk.mount_point();
    let outside = outside_of(&database);
    let former_options = unsynced().with_snapshot_dir(&outside);
    add_snapshot(&open_with(&database, former_options).unwrap(), 5);
    fs::remove_file(outside.join("borrowed-sync-marker")).unwrap();

    assert_has_snapshot(&database);

    // The record of the newer snapshot is lost with the WAL, so only the marker leads there.
    add_snapshot(&open(&database).unwrap(), 8);
    fs::remove_file(wal_files_in(&database).pop().unwrap()).unwrap();
    assert_refused(open(&database), ErrorKind::Corruption, "restored copy");
}

#[test]
fn directory_of_a_former_store_next_to_a_volume_is_ignored() {
    let Some(disk) = volume() else { return };
    let database = disk.mount_point();
    let outside = outside_of(&database);
    let former_options = unsynced().with_snapshot_dir(&outside);
    add_snapshot(
        &open_with(&disk.outside("former"), former_options).unwrap(),
        3,
    );

    add_snapshot(&open(&database).unwrap(), 5);

    fs::remove_dir_all(outside).unwrap();
    assert_has_snapshot(&database);
}

/// The store is from a build without sync markers, and the disk of its snapshots is full.
#[test]
fn store_opens_without_space_for_its_first_marker() {
    let Some(disk) = volume() else { return };
    let open = || {
        open_with(
            &disk.outside("db"),
            unsynced().with_snapshot_dir(disk.store()),
        )
    };
    let marker = disk.store().join("borrowed-sync-marker");
    open().unwrap().append(&entries(1..3, 1)).unwrap();
    fs::remove_file(&marker).unwrap();

    disk.resize_to_leave(0).unwrap();
    let log = open().unwrap();
    log.append(&entries(3..5, 1)).unwrap();
    log.sync().unwrap();
    drop(log);
    assert!(!marker.exists());

    disk.resize_to_leave(1 << 20).unwrap();
    assert_eq!(open().unwrap().log_range(), 1..5);
    assert!(marker.exists());
}
