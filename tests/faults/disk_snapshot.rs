//! Snapshots of a whole file system, which keep its inodes. Needs root and loop devices.

use raft_rocks::internal::Reason;
use raft_rocks::{Error, RaftMachineStorage};
use raft_rocks_testkit::disk::{Disk, FileSystem};
use raft_rocks_testkit::{scratch, small_files};

use crate::common::entries;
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
