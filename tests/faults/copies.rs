//! Backups and restores between file systems that are full, unreadable or refuse `chmod`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use raft_rocks::{ErrorKind, RaftMachineStorage, RaftStore, Result, tools};
use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::environment::skip;
use raft_rocks_testkit::{scratch, without_chmod};

use crate::common::{
    append_mib, assert_refused, conf_state, copy_live, entries, noise, stop_without_flush,
    unsynced, wal_files,
};

/// Returns a store with 128 entries in SST files and in its WAL, and with a snapshot file.
fn make_store(dir: &Path) -> RaftMachineStorage {
    let options = unsynced().with_memtable_bytes(8 << 20);
    append_mib(
        &RaftMachineStorage::create(dir, options.clone()).unwrap(),
        1,
    );

    let storage = RaftMachineStorage::open(dir, options).unwrap();
    append_mib(&storage, 1);
    let voters = conf_state(&[1]);
    storage
        .create_snapshot(1, &voters, &noise(300_000))
        .unwrap();
    storage
}

#[test]
fn backup_and_restore_need_no_chmod() {
    let root = scratch().unwrap();
    let [live, of_open, of_closed] = ["live", "open", "closed"].map(|name| root.path().join(name));
    let storage = make_store(&live);
    let current = Path::new("db/CURRENT");
    let private = Permissions::from_mode(0o600);
    fs::set_permissions(live.join(current), private.clone()).unwrap();

    let copied = without_chmod(|| {
        assert!(fs::set_permissions(live.join(current), private).is_err());
        storage.store().backup(&of_open).unwrap();
        stop_without_flush(storage);
        tools::backup(&live, None, &of_closed).unwrap();

        for backup in [&of_open, &of_closed] {
            RaftStore::restore(backup, backup.with_extension("restored")).unwrap();
        }
    });
    if let Err(error) = copied {
        return skip("a refusal of chmod needs seccomp", error);
    }

    for backup in [&of_open, &of_closed] {
        let mode = backup.join(current).metadata().unwrap().mode();
        assert_eq!(mode & 0o077, 0, "a private file has become readable");

        let restored = RaftMachineStorage::open(backup.with_extension("restored"), unsynced());
        assert_eq!(restored.unwrap().log_range(), 1..129);
    }
}

/// Gives `copy` more and more space until it succeeds, so that each of its steps runs out of space
/// once. Each error has to name the destination, and no file or remedy of the `source`.
fn assert_blames_full_destination(disk: &Disk, source: &Path, copy: impl Fn(&Path) -> Result<()>) {
    let destination = disk.store();
    for free_bytes in (1..).map(|step| step * (192 << 10)) {
        disk.resize_to_leave(free_bytes).unwrap();
        let Err(error) = copy(&destination) else {
            assert!(free_bytes > 2 << 20, "the copy fits in {free_bytes} bytes");
            return fs::remove_dir_all(destination).unwrap();
        };

        let text = error.to_string();
        assert_eq!(error.kind(), ErrorKind::StorageFull, "{text}");
        assert!(text.contains(destination.to_str().unwrap()), "{text}");
        assert!(!text.contains(source.to_str().unwrap()), "{text}");
        assert!(!text.contains("compact"), "{text}");
        assert_eq!(disk.mount_point().read_dir().unwrap().count(), 0);
        assert!(free_bytes < 32 << 20, "{text}");
    }
}

#[test]
fn error_of_a_copy_names_a_full_destination() {
    let disk = match Disk::tmpfs(1 << 20) {
        Ok(disk) => disk,
        Err(error) => return skip("a mount needs root", error),
    };
    let root = scratch().unwrap();
    let [live, backup] = ["live", "backup"].map(|name| root.path().join(name));
    let storage = make_store(&live);
    storage.store().backup(&backup).unwrap();

    assert_blames_full_destination(&disk, &live, |to| storage.store().backup(to).map(drop));
    assert_blames_full_destination(&disk, &backup, |to| RaftStore::restore(&backup, to));
    stop_without_flush(storage);
    assert_blames_full_destination(&disk, &live, |to| tools::backup(&live, None, to).map(drop));
}

/// A link to a missing file stands for a file that cannot be read, because modes do not stop root.
#[test]
fn error_of_a_copy_names_an_unreadable_source() {
    let root = scratch().unwrap();
    let [live, backup, new] = ["live", "backup", "new"].map(|name| root.path().join(name));
    let storage = make_store(&live);
    storage.store().backup(&backup).unwrap();
    drop(storage);

    let break_options = |dir: &Path| {
        let file = dir.join("db/OPTIONS-999999");
        std::os::unix::fs::symlink("missing", &file).unwrap();
        format!("cannot read {}", file.display())
    };

    let advice = break_options(&backup);
    assert_refused(RaftStore::restore(&backup, &new), ErrorKind::Io, &advice);
    let advice = break_options(&live);
    assert_refused(tools::backup(&live, None, &new), ErrorKind::Io, &advice);
}

/// A store that never syncs has a sync marker before its last writes. That of its backup must cover
/// them, so that a restore notices the loss of the WAL's end.
#[test]
fn sync_marker_covers_the_whole_backup_of_a_closed_store() {
    let root = scratch().unwrap();
    let [live, killed, backup] = ["live", "killed", "backup"].map(|name| root.path().join(name));
    let storage = RaftMachineStorage::create(&live, unsynced()).unwrap();
    storage.append(&entries(1..3, 1)).unwrap();
    copy_live(storage.store(), &live, &killed);
    tools::backup(&killed, None, &backup).unwrap();

    let wal = wal_files(&backup).pop().unwrap();
    let mut bytes = fs::read(&wal).unwrap();
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).unwrap());
    fs::write(&wal, bytes).unwrap();

    let restored = RaftStore::restore(&backup, root.path().join("restored"));
    assert_refused(restored, ErrorKind::Corruption, wal.to_str().unwrap());
}
