//! Snapshots of a whole file system, which keep its inodes, and overlays, which do not. Needs root
//! and loop devices.

use std::os::unix::fs::MetadataExt;

use raft_rocks::internal::Reason;
use raft_rocks::{Error, RaftMachineStorage};
use raft_rocks_testkit::disk::{Disk, FileSystem};
use raft_rocks_testkit::{scratch, small_files};

use crate::common::{copy_store, entries, stop_without_flush};
use raft_rocks_testkit::environment::skip;

/// A store has its WALs on another disk, so a snapshot of its own disk names the same WALs. The
/// store in the snapshot must refuse to open.
///
/// Regression: the store in the snapshot recovered the last writes of the original, and deleted
/// their WAL.
#[test]
fn snapshot_of_a_disk_cannot_use_the_logs() {
    let mut disk = match Disk::new(FileSystem::Ext4, 32 << 20) {
        Ok(disk) => disk,
        Err(error) => return skip("a snapshot needs root and loop devices", &error),
    };

    let logs = scratch().unwrap();
    let options = small_files().with_wal_dir(logs.path());
    let open = |disk: &Disk| RaftMachineStorage::open_or_create(disk.store(), options.clone());
    open(&disk).unwrap().append(&entries(1..6, 1)).unwrap();
    let snapshot = disk.snapshot().unwrap();

    let error = open(&snapshot).unwrap_err();
    assert!(
        matches!(error, Error(Reason::InvalidArgument { .. })),
        "{error}"
    );

    assert_eq!(open(&disk).unwrap().log_range(), 1..6);
}

/// The store is on an overlay, and has its last entries in WALs on another disk. A new mount gives
/// its directory another inode. The store must open, and a copy of it must not.
#[test]
fn store_on_an_overlay_keeps_its_logs_after_a_new_mount() {
    let needs = "an overlay needs root and loop devices";
    let disk = match Disk::new(FileSystem::Ext4, 600 << 20) {
        Ok(disk) => disk,
        Err(error) => return skip(needs, &error),
    };
    let overlay = match disk.overlay() {
        Ok(overlay) => overlay,
        Err(error) => return skip(needs, &error),
    };

    let logs = scratch().unwrap();
    let options = small_files().with_wal_dir(logs.path());
    let [store, copy] = ["store", "copy"].map(|name| overlay.mount_point.join(name));
    let storage = RaftMachineStorage::create(&store, options.clone()).unwrap();
    storage.append(&entries(1..6, 1)).unwrap();
    stop_without_flush(storage);
    let inode = || store.join("db").metadata().unwrap().ino();
    let former_inode = inode();

    drop(overlay);
    let _overlay = disk.overlay().unwrap();
    copy_store(&store, &copy);
    assert_ne!(inode(), former_inode);

    let error = RaftMachineStorage::open(&copy, options.clone()).unwrap_err();
    assert!(error.to_string().contains("this is a copy"), "{error}");
    let storage = RaftMachineStorage::open(&store, options).unwrap();
    assert_eq!(storage.log_range(), 1..6);
}

/// Checks the test equipment. Another process with a copy of a mount could keep the file system
/// alive across a simulated power cut.
#[test]
fn mounts_are_hidden_from_other_processes() {
    let disk = match Disk::tmpfs(1 << 20) {
        Ok(disk) => disk,
        Err(error) => return skip("a mount needs root", &error),
    };

    let is_seen_by = |process: u32| {
        let mounts = std::fs::read_to_string(format!("/proc/{process}/mounts")).unwrap();
        mounts.contains(disk.mount_point().to_str().unwrap())
    };

    assert!(is_seen_by(std::process::id()));
    assert!(!is_seen_by(std::os::unix::process::parent_id()));
}
