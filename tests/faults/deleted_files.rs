//! Files that the store deletes while another program reads them.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use raft_rocks::RaftMachineStorage;
use raft_rocks_testkit::{scratch, settle, until_blocking};

use crate::common::{
    append_mib, compact_keeping, conf_state, database_dir, noise, tables, unsynced,
};

/// Another process that has a file open, and has read only as much as fits into a pipe.
struct SlowCopy {
    cat: Child,
    len: u64,
}

impl SlowCopy {
    fn start(path: &Path) -> Self {
        let file = File::open(path).unwrap();
        let len = file.metadata().unwrap().len();
        let cat = Command::new("cat")
            .stdin(file)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        SlowCopy { cat, len }
    }

    fn assert_ends_whole(self) {
        let copied = self.cat.wait_with_output().unwrap().stdout.len();
        assert_eq!(copied as u64, self.len);
    }
}

/// Waits until the file is deleted, and this process has closed it.
fn wait_until_freed(path: &Path) {
    let deleted = format!("{} (deleted)", path.display());
    until_blocking("the deletion", || (!path.exists()).then_some(()));
    until_blocking("the close", || {
        let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let mut files = descriptors.flat_map(|descriptor| fs::read_link(descriptor.path()));
        files.all(|file| file != deleted).then_some(())
    });
}

/// Regression: the store truncated the SST file once it had no name, and the copy ended early
/// without an error.
#[test]
fn copy_of_a_deleted_backup_is_whole() {
    let root = scratch().unwrap();
    let [dir, backup] = ["store", "backup"].map(|name| root.path().join(name));
    let storage = RaftMachineStorage::create(&dir, unsynced()).unwrap();
    append_mib(&storage, 8);
    storage.store().seal_segment().unwrap();
    settle(storage.store());
    storage.store().backup(&backup).unwrap();

    let ssts = tables(&database_dir(&dir)).into_iter();
    let (sst, _) = ssts.max_by_key(|(_, len)| *len).unwrap();
    let copy = SlowCopy::start(&database_dir(&backup).join(sst.file_name().unwrap()));
    fs::remove_dir_all(&backup).unwrap();
    compact_keeping(&storage, 0);
    wait_until_freed(&sst);

    copy.assert_ends_whole();
}

#[test]
fn copy_of_a_replaced_snapshot_file_is_whole() {
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::create(&dir, unsynced()).unwrap();
    append_mib(&storage, 1);
    let voters = conf_state(&[1]);

    // The deleter's thread ends when it has no work. The second round checks that it starts again.
    for index in [1, 3] {
        storage
            .create_snapshot(index, &voters, &noise(6 << 20))
            .unwrap();
        let name = crate::common::snapshot_files(dir.path()).remove(0);
        let path = dir.path().join("snapshots").join(name);

        let copy = SlowCopy::start(&path);
        storage.create_snapshot(index + 1, &voters, b"").unwrap();
        wait_until_freed(&path);

        copy.assert_ends_whole();
    }
}
