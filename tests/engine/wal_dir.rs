//! WALs in a separate directory.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::common::{copy_store, entries, hard_state, unsynced, wal_files};
use raft::Storage;
use raft_rocks::internal::Reason;
use raft_rocks::tools::{Locked, View};
use raft_rocks::{Error, RaftMachineStorage, StoreOptions};

/// Directories that stand for two devices: `store` has a store, and `wal` initially has its WALs.
struct Devices {
    dir: tempfile::TempDir,
}

impl Devices {
    /// Creates a store whose entries 1 to 5 and vote for node 1 are only in its WAL.
    fn new() -> Self {
        let devices = Devices {
            dir: tempfile::tempdir().unwrap(),
        };
        let storage = devices.open(Some("wal"));
        storage.append(&entries(1..6, 1)).unwrap();
        storage.set_hard_state(&hard_state(1, 1, 2)).unwrap();
        crate::common::stop_without_flush(storage);
        devices
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn options(&self, wal_dir: Option<&str>) -> StoreOptions {
        let mut options = unsynced();
        options.wal_dir = wal_dir.map(|name| self.path(name));
        options
    }

    fn open(&self, wal_dir: Option<&str>) -> RaftMachineStorage {
        RaftMachineStorage::open_or_create(self.path("store"), self.options(wal_dir)).unwrap()
    }

    fn refusal(&self, wal_dir: Option<&str>) -> Error {
        self.refusal_of("store", wal_dir)
    }

    /// Returns the error of an open that changes nothing on any device.
    fn refusal_of(&self, store: &str, wal_dir: Option<&str>) -> Error {
        let before = files(self.dir.path());
        let opened = RaftMachineStorage::open_or_create(self.path(store), self.options(wal_dir));
        let error = opened.expect_err("the store was opened");
        assert!(files(self.dir.path()) == before, "{error}");
        error
    }

    /// Returns the subdirectories of `wal_dir`. Each store has one for its WALs.
    fn log_dirs(&self, wal_dir: &str) -> Vec<PathBuf> {
        let listing = std::fs::read_dir(self.path(wal_dir)).unwrap();
        listing.map(|file| file.unwrap().path()).collect()
    }
}

/// Returns the contents of all files.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for file in std::fs::read_dir(dir).unwrap() {
        let path = file.unwrap().path();
        if path.is_dir() {
            files.extend(self::files(&path));
        } else {
            files.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    files
}

/// Asserts that `dir` has exactly one WAL, and returns its path.
fn log_file(dir: &Path) -> PathBuf {
    let files = std::fs::read_dir(dir).unwrap();
    let files = files.map(|file| file.unwrap().path());
    let mut logs = files.filter(|file| file.extension().is_some_and(|end| end == "log"));
    let log = logs.next().unwrap();
    assert_eq!(logs.next(), None);
    log
}

/// Asserts that the store has the last index and the vote that `Devices::new` wrote.
fn assert_intact(storage: &RaftMachineStorage) {
    assert_eq!(storage.last_index().unwrap(), 5);
    assert_eq!(storage.hard_state().vote, 1);
}

#[test]
fn logs_move_to_the_named_directory_and_back() {
    let devices = Devices::new();

    // The option may also name the store's own subdirectory of `wal`.
    let itself = devices.log_dirs("wal")[0].clone();
    assert_intact(&devices.open(itself.to_str()));

    // The WALs stay in `wal` twice, move to `other`, and move back.
    for wal_dir in ["wal", "wal", "other", "wal"] {
        assert_intact(&devices.open(Some(wal_dir)));
        log_file(&devices.log_dirs(wal_dir)[0]);
        assert_eq!(wal_files(&devices.path("store")), [] as [PathBuf; 0]);
    }
    assert_eq!(devices.log_dirs("other"), [] as [PathBuf; 0]);

    // Without the option, the WALs would not be found.
    let error = devices.refusal(None);
    assert!(
        matches!(
            &error,
            Error(Reason::InvalidArgument {
                field: "wal_dir",
                ..
            })
        ),
        "{error}"
    );

    // Naming the database's directory moves the WALs there, and the option is no longer needed.
    assert_intact(&devices.open(Some("store/db")));
    assert_eq!(devices.log_dirs("wal"), [] as [PathBuf; 0]);
    assert_intact(&devices.open(None));
    log_file(&devices.path("store/db"));
}

#[test]
fn missing_empty_and_foreign_devices_are_refused() {
    let devices = Devices::new();
    let wal = devices.path("wal");
    let unmounted = devices.path("unmounted");
    std::fs::rename(&wal, &unmounted).unwrap();
    let is_refused = || {
        let error = devices.refusal(Some("wal"));
        let Error(Reason::WalDirMissing { path }) = &error else {
            panic!("{error}");
        };
        assert!(path.starts_with(&wal), "{error}");
        assert!(!error.is_retryable() && !error.is_corruption());
    };

    // The mount point is missing, and the open must not create it.
    is_refused();
    assert!(!wal.exists());

    // The mount point is empty.
    std::fs::create_dir(&wal).unwrap();
    is_refused();

    // The device has only the WALs of another store.
    let mut options = unsynced();
    options.wal_dir = Some(wal.clone());
    let other = RaftMachineStorage::open_or_create(devices.path("another"), options).unwrap();
    is_refused();

    // Mounted elsewhere, the device is found.
    assert_intact(&devices.open(Some("unmounted")));

    // Both stores can use one device.
    let storage = devices.open(Some("wal"));
    assert_intact(&storage);
    assert_eq!(other.last_index().unwrap(), 0);
    assert_eq!(devices.log_dirs("wal").len(), 2);
}

/// A copied store still names the WAL directory of the original. An open of the copy must
/// leave these WALs alone, because they hold the original's last writes.
#[test]
fn copy_of_the_store_cannot_use_its_logs() {
    let devices = Devices::new();
    copy_store(&devices.path("store"), &devices.path("copy"));

    for wal_dir in ["wal", "other"] {
        let error = devices.refusal_of("copy", Some(wal_dir));
        assert!(error.to_string().contains("this is a copy"), "{error}");
    }
    assert!(!devices.path("other").exists());

    assert_intact(&devices.open(Some("wal")));

    // A renamed store is not a copy: it keeps its WALs.
    std::fs::rename(devices.path("store"), devices.path("renamed")).unwrap();
    let renamed =
        RaftMachineStorage::open_or_create(devices.path("renamed"), devices.options(Some("wal")));
    assert_intact(&renamed.unwrap());
}

/// Deleting the file `owner` lets a copy take over the WAL directory. The original is then refused.
#[test]
fn operator_can_give_the_logs_to_a_copy() {
    let devices = Devices::new();
    copy_store(&devices.path("store"), &devices.path("copy"));
    std::fs::remove_file(devices.log_dirs("wal")[0].join("owner")).unwrap();

    let copy =
        RaftMachineStorage::open_or_create(devices.path("copy"), devices.options(Some("wal")));
    assert_intact(&copy.unwrap());
    let error = devices.refusal(Some("wal"));
    assert!(error.to_string().contains("this is a copy"), "{error}");
}

/// The store's file `wal-dir`, which names its WAL directory, has invalid contents.
#[test]
fn corrupt_name_of_the_directory_is_refused() {
    let devices = Devices::new();
    for text in ["", "/", "raft-rocks-0", "/wal\n"] {
        std::fs::write(devices.path("store/wal-dir"), text).unwrap();
        assert!(devices.refusal(Some("wal")).is_corruption(), "{text:?}");
    }
}

/// The file `owner` in the WAL directory, which names the store, is empty.
#[test]
fn corrupt_name_of_the_store_is_refused() {
    let devices = Devices::new();
    std::fs::write(devices.log_dirs("wal")[0].join("owner"), "").unwrap();
    assert!(devices.refusal(Some("wal")).is_corruption());
}

/// A bit flips in the files that link a store and its WAL directory, or the database is deleted.
/// The open must report each case as corruption.
///
/// Regression: the errors named a missing device or a copy, so a server did not replace its store.
#[test]
fn changed_bit_and_lost_database_are_corruption() {
    let devices = Devices::new();
    for file in [
        devices.path("store/wal-dir"),
        devices.log_dirs("wal")[0].join("owner"),
    ] {
        let intact = std::fs::read(&file).unwrap();
        for at in 0..intact.len() {
            let mut bytes = intact.clone();
            bytes[at] ^= 1;
            std::fs::write(&file, bytes).unwrap();
            assert!(
                devices.refusal(Some("wal")).is_corruption(),
                "{file:?}, {at}"
            );
        }
        std::fs::write(&file, intact).unwrap();
    }

    std::fs::remove_dir_all(devices.path("store/db")).unwrap();
    assert!(devices.refusal(Some("wal")).is_corruption());
}

/// While a store is open, a copy of it cannot take over its WAL directory.
#[test]
fn logs_in_use_are_private_and_locked() {
    let devices = Devices::new();
    let logs = &devices.log_dirs("wal")[0];
    // The group and other users have no permissions.
    assert_eq!(logs.metadata().unwrap().mode() & 0o077, 0);

    copy_store(&devices.path("store"), &devices.path("copy"));
    let original = devices.open(Some("wal"));
    // Without the file `owner`, only the lock keeps the copy out.
    std::fs::remove_file(logs.join("owner")).unwrap();

    let copy =
        RaftMachineStorage::open_or_create(devices.path("copy"), devices.options(Some("wal")));
    assert!(matches!(copy, Err(Error(Reason::Locked { path })) if path == *logs));
    assert!(matches!(
        Locked::take(&devices.path("copy")),
        Err(Error(Reason::Locked { .. }))
    ));

    drop(original);
    assert_intact(&devices.open(Some("wal")));
}

/// The WAL directory is moved, and a symbolic link takes its place. An open through the link must
/// recognize the directory, and leave the WALs in it.
///
/// Regression: the open moved the WALs into a subdirectory of their own directory, and then deleted
/// both.
#[test]
fn logs_stay_when_their_path_becomes_a_link() {
    let devices = Devices::new();
    let logs = devices.log_dirs("wal");
    std::fs::rename(devices.path("wal"), devices.path("moved")).unwrap();
    std::os::unix::fs::symlink("moved", devices.path("wal")).unwrap();

    assert_intact(&devices.open(logs[0].to_str()));
    assert_eq!(devices.log_dirs("wal"), logs);
}

#[test]
fn lost_log_is_noticed() {
    let devices = Devices::new();
    std::fs::remove_file(log_file(&devices.log_dirs("wal")[0])).unwrap();

    let error = devices.refusal(Some("wal"));
    assert!(
        matches!(error, Error(Reason::AcknowledgedWritesLost { .. })),
        "{error}"
    );
}

/// A view, a copy and a backup each include the writes in the separate WAL directory.
#[test]
fn copies_contain_the_logs() {
    let devices = Devices::new();
    let scratch = |name| {
        std::fs::create_dir(devices.path(name)).unwrap();
        devices.path(name)
    };

    let view = View::open(&devices.path("store"), None, &scratch("scratch")).unwrap();
    assert!(view.refusal().is_none(), "{:?}", view.refusal());
    view.check_group(0).unwrap();
    drop(view);

    let locked = Locked::take(&devices.path("store")).unwrap();
    locked.copy_to(&devices.path("copy")).unwrap();
    drop(locked);

    let storage = devices.open(Some("wal"));
    storage.store().backup(devices.path("backup")).unwrap();
    raft_rocks::RaftStore::restore(devices.path("backup"), devices.path("restored")).unwrap();

    for name in ["copy", "restored"] {
        assert_intact(&RaftMachineStorage::open_or_create(devices.path(name), unsynced()).unwrap());
    }
}

/// The last write in a separate WAL directory is corrupt. `accept_loss`, as used by `raft-rocks-ctl
/// repair --accept-loss`, must cut the WAL in that directory.
#[test]
fn corrupt_log_is_cut_where_it_is() {
    let devices = Devices::new();
    let storage = devices.open(Some("wal"));
    storage.append(&entries(6..9, 1)).unwrap();
    crate::common::stop_without_flush(storage);

    let log = log_file(&devices.log_dirs("wal")[0]);
    let mut bytes = std::fs::read(&log).unwrap();
    // The last byte that is not zero belongs to the write of the entries 6 to 8.
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[used] ^= 1;
    std::fs::write(&log, bytes).unwrap();
    assert!(devices.refusal(Some("wal")).is_corruption());

    let scratch = tempfile::tempdir().unwrap();
    let locked = Locked::take(&devices.path("store")).unwrap();
    let view = locked.view(None, scratch.path()).unwrap();
    locked.accept_loss(&view).unwrap();
    drop((view, locked));

    // The log ends at entry 5 again.
    assert_intact(&devices.open(Some("wal")));
}

/// A copy takes the place of the store. The open cannot tell that from a file system that has
/// forgotten the identity of the directory, so the error names both causes.
#[test]
fn store_with_another_identity_at_the_same_path_opens_after_the_remedy() {
    let devices = Devices::new();
    std::fs::rename(devices.path("store"), devices.path("former")).unwrap();
    copy_store(&devices.path("former"), &devices.path("store"));
    let owner = devices.log_dirs("wal")[0].join("owner");

    let error = devices.refusal(Some("wal")).to_string();
    assert!(error.contains("xino=off"), "{error}");
    assert!(error.contains(&format!("delete {}", owner.display())));

    std::fs::remove_file(owner).unwrap();
    assert_intact(&devices.open(Some("wal")));
}
