//! `backup` and `restore`: a restored store has all data and a new identity; incomplete backups are
//! refused.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

mod common;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use common::{
    FAILED, IN_USE, LOST, Output, UNKNOWN_FORMAT, contents, corruption, ctl, ctl_once, entries,
    make_store, on, open,
};
use raft_rocks::internal::{Reason, record};
use raft_rocks::raft::Storage;
use raft_rocks::{Error, RaftStore};
use raft_rocks_testkit::tamper;

#[cfg(target_os = "linux")]
raft_rocks_testkit::private_mounts!();

struct Places {
    _dir: tempfile::TempDir,
    store: PathBuf,
    backup: PathBuf,
    restored: PathBuf,
}

impl Places {
    fn new() -> Places {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        Places {
            store: at("store"),
            backup: at("backup"),
            restored: at("restored"),
            _dir: dir,
        }
    }

    fn run(command: &str, from: &Path, to: &Path) -> Output {
        ctl([command.as_ref(), from.as_os_str(), to.as_os_str()])
    }

    fn backup(&self) -> Output {
        Places::run("backup", &self.store, &self.backup)
    }

    fn restore(&self) -> Output {
        Places::run("restore", &self.backup, &self.restored)
    }
}

fn store_id(dir: &Path) -> String {
    let inspected = on(dir, &["inspect", "--json"]);
    inspected.json()["store_id"].as_str().unwrap().to_owned()
}

#[test]
fn restore_keeps_data_and_renews_identity() {
    let places = Places::new();
    make_store(&places.store);
    let before = on(&places.store, &["dump", "--json"]).stdout;

    let backed_up = places.backup();
    assert_eq!(backed_up.code, 0, "{backed_up}");
    let backup = contents(&places.backup);
    let restored = places.restore();
    assert_eq!(restored.code, 0, "{restored}");

    assert_eq!(on(&places.restored, &["dump", "--json"]).stdout, before);
    assert_eq!(on(&places.restored, &["verify"]).code, 0);
    assert_eq!(store_id(&places.store), store_id(&places.backup));
    assert_ne!(store_id(&places.restored), store_id(&places.backup));
    assert_eq!(
        contents(&places.backup),
        backup,
        "the backup can be restored again"
    );

    // The sync marker of one store is refused in the other.
    fs::copy(
        places.store.join("sync-marker"),
        places.restored.join("sync-marker"),
    )
    .unwrap();
    assert_eq!(
        on(&places.restored, &["verify", "--json"]).codes(),
        ["sync-marker-foreign"]
    );
}

/// The backup is taken while threads write.
#[test]
fn restore_accepts_backup_of_open_store() {
    const ENTRIES_PER_APPEND: u64 = 5;

    let places = Places::new();
    let store = open(&places.store);
    let stop = AtomicBool::new(false);
    let acknowledged = [0; 3].map(AtomicU64::new);
    let counts = || {
        acknowledged
            .each_ref()
            .map(|count| count.load(Ordering::SeqCst))
    };

    let (before, after) = thread::scope(|scope| {
        for (group, count) in acknowledged.iter().enumerate() {
            let storage = store.group(group as u64).unwrap();
            let stop = &stop;
            scope.spawn(move || {
                let mut next = 1;
                while !stop.load(Ordering::Relaxed) {
                    storage
                        .append(&entries(next..next + ENTRIES_PER_APPEND, 1))
                        .unwrap();
                    next += ENTRIES_PER_APPEND;
                    count.store(next - 1, Ordering::SeqCst);
                }
            });
        }

        while counts().into_iter().any(|count| count < 100) {
            thread::yield_now();
        }
        let before = counts();
        let taken = store.backup(&places.backup);
        stop.store(true, Ordering::Relaxed);
        taken.unwrap();
        (before, counts())
    });
    let restored = places.restore();
    assert_eq!(restored.code, 0, "{restored}");

    let copy = open(&places.restored);
    for group in 0..3 {
        let storage = copy.group(group as u64).unwrap();
        let last = storage.last_index().unwrap();
        assert!(
            (before[group]..=after[group] + ENTRIES_PER_APPEND).contains(&last),
            "group {group}: {last}"
        );
        let expected = store
            .group(group as u64)
            .unwrap()
            .read_entries(1..last + 1, None)
            .unwrap();
        assert_eq!(storage.read_entries(1..last + 1, None).unwrap(), expected);
    }
    assert_ne!(copy.store_id().unwrap(), store.store_id().unwrap());
}

#[test]
fn restore_refuses_incomplete_backup() {
    type Corruption = fn(&Path);
    let corruptions: [(&str, Corruption); 4] = [
        ("no sync marker", |backup| {
            fs::remove_file(backup.join("sync-marker")).unwrap()
        }),
        ("no snapshots", |backup| {
            fs::remove_dir_all(backup.join("snapshots")).unwrap()
        }),
        ("no table", |backup| {
            fs::remove_file(&common::files(backup, ".sst")[0]).unwrap()
        }),
        ("a flipped bit", |backup| {
            common::flip_bit(&common::files(backup, ".log").pop().unwrap(), 600)
        }),
    ];

    for (name, corruption) in corruptions {
        let places = Places::new();
        make_store(&places.store);
        // The backup of the open store has the last writes in its WAL.
        let store = open(&places.store);
        let storage = store.group(0).unwrap();
        storage.append(&entries(61..90, 4)).unwrap();
        store.backup(&places.backup).unwrap();
        drop((storage, store));

        corruption(&places.backup);
        let restored = places.restore();
        assert_eq!(restored.code, LOST, "{name}: {restored}");
        assert!(!places.restored.exists(), "{name}");
    }
}

#[test]
fn restored_sync_marker_covers_whole_log() {
    let places = Places::new();
    make_store(&places.store);
    open(&places.store).backup(&places.backup).unwrap();
    RaftStore::restore(&places.backup, &places.restored).unwrap();
    let now = on(&places.restored, &["inspect", "--json"]).json();
    assert_eq!(now["sync_marker"]["sequence"], now["sequence"]);
    assert_eq!(now["sync_marker"]["store_id"], now["store_id"]);
}

#[test]
fn restore_refuses_existing_directory() {
    let places = Places::new();
    make_store(&places.store);
    assert_eq!(places.backup().code, 0);
    assert_eq!(places.backup().code, FAILED, "over a backup");
    let before = contents(&places.store);
    let restored = Places::run("restore", &places.backup, &places.store);
    assert_eq!(restored.code, FAILED, "{restored}");
    assert_eq!(contents(&places.store), before);
    let error = RaftStore::restore(&places.backup, &places.store).unwrap_err();
    assert!(
        matches!(error, Error(Reason::InvalidArgument { .. })),
        "{error}"
    );
}

#[test]
fn backup_refuses_corrupt_store() {
    for name in [
        "newest_log_deleted",
        "committed_entry_corrupt",
        "sync_marker_missing",
    ] {
        let places = Places::new();
        corruption::make(name, &places.store);
        let output = places.backup();
        assert_eq!(output.code, LOST, "{name}: {output}");
        assert!(!places.backup.exists());
    }

    let places = Places::new();
    assert_eq!(places.backup().code, FAILED, "no store");
    assert!(!places.store.exists(), "backup created a store");
}

#[test]
fn commands_refuse_store_in_use() {
    let places = Places::new();
    make_store(&places.store);
    let store: RaftStore = open(&places.store);
    let path = places.store.to_str().unwrap();

    for command in ["inspect", "verify", "dump", "doctor", "repair"] {
        let output = ctl_once([command, path]);
        assert_eq!(output.code, IN_USE, "{command}: {output}");
    }
    assert_eq!(
        ctl_once(["backup", path, places.backup.to_str().unwrap()]).code,
        IN_USE
    );
    drop(store);
    assert_eq!(on(&places.store, &["verify"]).code, 0);
}

/// Regression: `backup` asked for an option that it does not have.
#[test]
fn commands_find_logs_on_another_device() {
    let places = Places::new();
    make_store(&places.store);
    let options =
        raft_rocks_testkit::small_files().with_wal_dir(places.store.with_file_name("wal"));
    let store = RaftStore::open_or_create(&places.store, options).unwrap();
    store.group(7).unwrap().append(&entries(6..9, 1)).unwrap();
    store.close().unwrap();
    fs::remove_file(places.store.join("db/CURRENT")).unwrap();

    for command in [
        &["repair", "--yes"][..],
        &["doctor"],
        &["verify"],
        &["inspect"],
        &["dump"],
    ] {
        let output = on(&places.store, command);
        assert_eq!(output.code, 0, "{command:?}: {output}");
    }

    for output in [places.backup(), places.restore()] {
        assert_eq!(output.code, 0, "{output}");
    }
    assert_eq!(
        open(&places.restored)
            .group(7)
            .unwrap()
            .last_index()
            .unwrap(),
        8
    );
}

/// The store lacks its sync marker, which `repair --accept-loss` would create in a known format.
#[test]
fn store_of_an_unknown_format_is_neither_repaired_nor_taken_for_corrupt() {
    for version in [record::STORE_VERSION_MIN - 1, record::STORE_VERSION + 1] {
        let places = Places::new();
        make_store(&places.store);
        tamper(&places.store, |db| corruption::set_format(db, version));
        fs::remove_file(places.store.join("sync-marker")).unwrap();
        let before = contents(&places.store);

        let repair = ["repair", "--yes", "--accept-loss", "--json"];
        for command in [&repair[..], &["verify", "--json"], &["doctor", "--json"]] {
            let refused = on(&places.store, command);
            assert_eq!(refused.codes(), ["format-newer"], "{refused}");
            assert_eq!(refused.code, UNKNOWN_FORMAT, "{refused}");
        }

        assert!(contents(&places.store) == before, "files have changed");
    }
}

/// Regression: the tool opened stores with the default reserve, which is 136 MiB.
#[test]
fn copies_leave_the_size_of_the_reserve_alone() {
    let reserve = |dir: &Path| dir.join("reserve").metadata().map_or(0, |file| file.len());
    for bytes in [0, 3 << 20] {
        let places = Places::new();
        let options = raft_rocks::StoreOptions::default().with_reserve_bytes(bytes);
        drop(RaftStore::create(&places.store, options).unwrap());
        assert_eq!([places.backup().code, places.restore().code], [0, 0]);
        assert_eq!(
            [reserve(&places.store), reserve(&places.restored)],
            [bytes, 0]
        );
    }
}

/// The store was killed, so its last entries are only in its WAL.
#[test]
#[cfg(target_os = "linux")]
fn backup_reads_a_store_on_a_read_only_mount() {
    use raft_rocks_testkit::{disk::Disk, environment::skip};

    let disk = match Disk::tmpfs(64 << 20) {
        Ok(disk) => disk,
        Err(error) => return skip("a mount needs root", error),
    };
    let places = Places::new();
    make_store(&places.store);
    let store = open(&places.store);
    store.group(7).unwrap().append(&entries(6..9, 1)).unwrap();
    raft_rocks_testkit::settle(&store);
    common::copy_store(&places.store, &disk.store());
    drop(store);
    disk.make_read_only().unwrap();

    for output in [
        Places::run("backup", &disk.store(), &places.backup),
        places.restore(),
    ] {
        assert_eq!(output.code, 0, "{output}");
    }

    let dump = |dir: &Path| on(dir, &["dump", "--json"]).stdout;
    assert_eq!(dump(&places.restored), dump(&places.store));
    assert_eq!(open(&places.restored).group(7).unwrap().log_range(), 1..9);
}

/// The store has its snapshots elsewhere, and a file of the application in its directory.
#[test]
fn backup_has_the_files_of_the_store_and_leaves_them_unchanged() {
    let places = Places::new();
    make_store(&places.store);
    let snapshots = places.store.with_file_name("snapshots");
    fs::rename(places.store.join("snapshots"), &snapshots).unwrap();
    fs::write(places.store.join("private.key"), "secret").unwrap();
    let before = common::fingerprint(&places.store);

    assert_eq!(places.backup().code, LOST, "without the snapshot file");
    let inside = Places::run("backup", &places.store, &places.store.join("db/backup"));
    assert_eq!(inside.code, FAILED, "{inside}");
    let [backup, snapshots] = [&places.backup, &snapshots].map(|path| path.to_str().unwrap());
    let output = on(&places.store, &["backup", backup, "--snapshots", snapshots]);

    assert_eq!(output.code, 0, "{output}");
    assert!(common::fingerprint(&places.store) == before);
    assert!(!places.backup.join("private.key").exists());
    assert_eq!(places.restore().code, 0);
}
