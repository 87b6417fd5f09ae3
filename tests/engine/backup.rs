//! Backups during writes: they hold all acknowledged writes, at one moment of all groups.

mod external_data;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use crate::common::deadline::LoopDeadline;
use crate::common::{
    self, conf_state, entry, entry_of_size, hard_state, snapshot_files, wal_files,
};
use raft::Storage;
use raft_rocks::internal::Reason;
use raft_rocks::tools::Locked;
use raft_rocks::{Error, ErrorKind, RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::StopOnDrop;

/// The number of pairs of groups, each of which has one `Writer`.
const PAIRS: u64 = 2;

// The values of the argument `recycle_wal`.
const RECYCLED_WALS: bool = true;
const FRESH_WALS: bool = false;

fn options(recycle_wal: bool) -> StoreOptions {
    let mut options = StoreOptions::default();
    // The memtables are so small that flushes and switches of the WAL happen all the time.
    options.memtable_bytes = Some(64 << 10);
    options.recycle_wal = recycle_wal;
    options.column_families = vec!["machine".to_owned()];
    options.snapshot_inline_bytes_max = 0;
    options
}

/// Writes to two groups in turn, so that the second is never ahead of the first. Each entry of the
/// first comes with application data, and every third with a snapshot file.
struct Writer {
    first: RaftMachineStorage,
    second: RaftMachineStorage,
    acknowledged: AtomicU64,
}

impl Writer {
    fn new(store: &RaftStore, pair: u64) -> Self {
        Writer {
            first: store.group(2 * pair).unwrap(),
            second: store.group(2 * pair + 1).unwrap(),
            acknowledged: AtomicU64::new(0),
        }
    }

    fn run(&self, stop: &AtomicBool) {
        let mut index = 0;
        while !stop.load(Ordering::Relaxed) {
            index += 1;
            let entries = [entry_of_size(index, index, 2000)];
            let state = hard_state(index, 1, index);
            let batch = self.first.batch().append(&entries).set_hard_state(&state);
            let key = self.first.group_id().to_be_bytes();
            let batch = batch
                .put("machine", key, index.to_be_bytes())
                .set_applied(index);
            batch.write().unwrap();
            self.second.append(&entries).unwrap();

            if index % 3 == 0 {
                let data = vec![index as u8; 3000];
                self.first
                    .create_snapshot(index, &conf_state(&[1]), &data)
                    .unwrap();
                self.first.compact(index - 1).unwrap();
            }

            self.acknowledged.store(index, Ordering::SeqCst);
        }
    }
}

/// The acknowledged writes of each pair before and after a backup.
struct Bounds {
    before: Vec<u64>,
    after: Vec<u64>,
}

/// Takes eight backups while a thread writes to each pair of groups, and then checks each backup.
fn backups_under_load(recycle_wal: bool) {
    let live = tempfile::tempdir().unwrap();
    let backups = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(live.path(), options(recycle_wal)).unwrap();
    let writers: Vec<Writer> = (0..PAIRS).map(|pair| Writer::new(&store, pair)).collect();
    let acknowledged = || -> Vec<u64> {
        let all = writers.iter();
        all.map(|writer| writer.acknowledged.load(Ordering::SeqCst))
            .collect()
    };

    let stop = AtomicBool::new(false);
    let taken: Vec<Bounds> = thread::scope(|scope| {
        let _stop_writers = StopOnDrop(&stop);
        writers.iter().for_each(|writer| {
            scope.spawn(|| writer.run(&stop));
        });

        let take = |number: u64| {
            // Spread the backups out: each waits until the writers have passed the next multiple of
            // 20 entries.
            let goal = number * 20;
            let deadline = LoopDeadline::start("the writers make progress");
            while acknowledged().iter().any(|done| *done < goal) {
                deadline.check();
                thread::yield_now();
            }

            let before = acknowledged();
            store
                .backup(backups.path().join(number.to_string()))
                .unwrap();
            let after = acknowledged();
            Bounds { before, after }
        };

        (0..8).map(take).collect()
    });

    // A running backup delays the deletion of replaced snapshot files. By now, only the newest file
    // of each pair may remain.
    assert_eq!(snapshot_files(live.path()).len() as u64, PAIRS);
    for (number, bounds) in taken.iter().enumerate() {
        check_backup(
            &backups.path().join(number.to_string()),
            recycle_wal,
            bounds,
        );
    }
}

/// Restores a backup, and checks that it shows each pair of groups at one moment within `bounds`.
fn check_backup(dir: &Path, recycle_wal: bool, bounds: &Bounds) {
    let files = snapshot_files(dir).len();
    let store = RaftStore::open_or_create(common::restored(dir), options(recycle_wal)).unwrap();

    let mut snapshots = 0;
    for (pair, (before, after)) in bounds.before.iter().zip(&bounds.after).enumerate() {
        let [first, second] = [0, 1].map(|n| store.group(2 * pair as u64 + n).unwrap());
        let ahead = first.last_index().unwrap();
        let behind = second.last_index().unwrap();

        // At any moment, the first group is at most one entry ahead of the second.
        assert!(
            behind <= ahead && ahead <= behind + 1,
            "inconsistent groups: {ahead}, {behind}"
        );

        // The backup has all entries that were acknowledged before it began. At its end, the writer
        // may have written one entry that it had not counted yet.
        assert!(
            *before <= behind && behind <= after + 1,
            "{before} <= {behind} <= {after} + 1"
        );

        // Each entry was written atomically with the applied index and the application's value.
        assert_eq!(first.applied_index(), ahead);
        let key = first.group_id().to_be_bytes();
        let applied = store.database().get("machine", key).unwrap();
        assert_eq!(
            applied.unwrap_or(vec![0; 8]),
            ahead.to_be_bytes(),
            "application data"
        );

        let from = first.log_range().start;
        for entry in first.read_entries(from..ahead + 1, None).unwrap() {
            assert_eq!(entry.term, entry.index);
            assert!(entry == entry_of_size(entry.index, entry.term, 2000));
        }

        snapshots += usize::from(first.snapshot_metadata().is_some());
    }

    assert_eq!(files, snapshots, "unreferenced files");
}

#[test]
fn backup_under_load_is_consistent_across_groups() {
    backups_under_load(FRESH_WALS);
}

#[test]
fn backup_under_load_is_consistent_with_recycled_logs() {
    backups_under_load(RECYCLED_WALS);
}

/// A backup links to the store's SST files, but copies its WALs. A write to the store must not
/// appear in the backup, or the reverse.
#[test]
fn backup_and_store_share_no_logs() {
    use std::os::unix::fs::MetadataExt;
    let live = tempfile::tempdir().unwrap();
    let backups = tempfile::tempdir().unwrap();
    let backup = backups.path().join("backup");
    let storage = RaftMachineStorage::open_or_create(live.path(), options(FRESH_WALS)).unwrap();
    for index in 1..200 {
        storage.append(&[entry_of_size(index, 1, 2000)]).unwrap();
    }

    // Flush only the entries. This begins a new WAL, while the unflushed key of the application
    // still needs the previous one.
    let machine = [0_u8; 8];
    let batch = storage.batch().put("machine", machine, machine);
    batch.must_sync().write().unwrap();
    let db = storage.store().raw_database();
    db.flush_cf(&db.cf_handle(raft_rocks_testkit::GROUP_ZERO_FAMILY).unwrap())
        .unwrap();
    storage.store().sync().unwrap();

    storage.store().backup(&backup).unwrap();

    assert!(wal_files(&backup).len() > 1);

    // A file with a single link is a copy.
    for log in wal_files(&backup) {
        assert_eq!(
            std::fs::metadata(&log).unwrap().nlink(),
            1,
            "{}",
            log.display()
        );
    }

    // Remove the marker that forbids an open, in order to write to the backup in place, as a repair
    // would.
    std::fs::remove_file(backup.join("unrestored-backup")).unwrap();
    let copy = RaftMachineStorage::open_or_create(&backup, options(FRESH_WALS)).unwrap();
    assert_eq!(
        copy.store().store_id().unwrap(),
        storage.store().store_id().unwrap()
    );

    copy.append(&[entry(200, 2, "copy")]).unwrap();
    storage.append(&[entry(200, 1, "store")]).unwrap();
    drop((storage, copy));

    let data = |dir: &Path| {
        let storage = RaftMachineStorage::open_or_create(dir, options(FRESH_WALS)).unwrap();
        storage.read_entries(200..201, None).unwrap()[0]
            .data
            .to_vec()
    };
    assert_eq!(data(live.path()), b"store".to_vec());
    assert_eq!(data(&backup), b"copy".to_vec());
}

/// A store that never syncs is backed up, and the backup's WAL loses its last byte. The restore
/// must refuse the backup, and name that WAL.
#[test]
fn sync_marker_covers_the_whole_backup() {
    let live = tempfile::tempdir().unwrap();
    let backups = tempfile::tempdir().unwrap();
    let backup = backups.path().join("backup");
    let storage = RaftMachineStorage::open_or_create(live.path(), common::unsynced()).unwrap();
    storage
        .append(&[entry(1, 1, "first"), entry(2, 1, "second")])
        .unwrap();
    storage.store().backup(&backup).unwrap();

    let log = wal_files(&backup).pop().unwrap();
    let len = std::fs::metadata(&log).unwrap().len();
    let file = std::fs::File::options().write(true).open(&log).unwrap();
    file.set_len(len - 1).unwrap();

    let restored = RaftStore::restore(&backup, backups.path().join("restored"));
    common::assert_refused(restored, ErrorKind::Corruption, log.to_str().unwrap());
}

/// One bit flips in a file with rows, with entries or with a snapshot. A new backup and the restore
/// of an earlier one must each name that file, and leave no directory behind.
///
/// Regression: both succeeded with corrupt rows, and the recovered leader stopped at the first join.
#[test]
fn backup_and_restore_refuse_a_corrupt_file() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path().canonicalize().unwrap();
    let [live, backup, new] = ["live", "backup", "new"].map(|name| root.join(name));
    let options = StoreOptions::default().with_column_families(["machine"]);
    let storage = RaftMachineStorage::create(&live, options).unwrap();
    let store = storage.store();

    let mut data = vec![0; 1 << 20];
    fastrand::Rng::with_seed(1).fill(&mut data);
    common::append_mib(&storage, 1);
    storage
        .batch()
        .put("machine", "key", &data[..])
        .write()
        .unwrap();
    storage
        .create_snapshot(1, &conf_state(&[1]), &data)
        .unwrap();

    let files = [
        common::flushed_table(store, "machine"),
        common::flushed_table(store, raft_rocks_testkit::GROUP_ZERO_FAMILY),
        snapshot_files(&live).remove(0),
    ];
    store.backup(&backup).unwrap();

    for file in files {
        // The backup has a hard link to the file, so the bit flips in both directories.
        let link = backup.join(file.strip_prefix(&live).unwrap());
        common::flip_bit(&file);

        let backed_up = store.backup(&new);
        common::assert_refused(backed_up, ErrorKind::Corruption, file.to_str().unwrap());
        let restored = RaftStore::restore(&backup, &new);
        common::assert_refused(restored, ErrorKind::Corruption, link.to_str().unwrap());
        assert_eq!(root.read_dir().unwrap().count(), 2, "files were left");

        common::flip_bit(&file);
    }
    RaftStore::restore(&backup, &new).unwrap();
}

#[test]
fn failed_backup_overwrites_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path().join("store"), options(FRESH_WALS)).unwrap();

    // The destination is not empty.
    let taken = dir.path().join("taken");
    std::fs::create_dir_all(taken.join("other")).unwrap();
    let error = store.backup(&taken).unwrap_err();
    assert!(
        matches!(
            error,
            Error(Reason::InvalidArgument {
                field: "backup",
                ..
            })
        ),
        "{error}"
    );

    // The parent of the destination is a file.
    let file = dir.path().join("file");
    std::fs::write(&file, b"").unwrap();
    assert!(store.backup(file.join("below")).is_err());

    // Only `store`, `taken` and `file` exist, and the store still accepts writes.
    let names = std::fs::read_dir(dir.path()).unwrap().count();
    assert_eq!(names, 3, "files were left");
    store
        .group(0)
        .unwrap()
        .append(&[entry(1, 1, "next")])
        .unwrap();
}

#[test]
fn backup_refuses_a_database_of_the_application() {
    let dir = tempfile::tempdir().unwrap();
    let db = common::application_database(&dir.path().join("db"), &[]);
    let store = RaftStore::create_with_db(db, "default", common::unsynced()).unwrap();

    let error = store.backup(dir.path().join("backup")).unwrap_err();
    assert!(
        matches!(
            error,
            Error(Reason::InvalidArgument {
                field: "backup",
                ..
            })
        ),
        "{error}"
    );
}

/// Regression: the copied files kept their mode, so only root could restore such a backup.
#[test]
fn write_protected_backup_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let storage = RaftMachineStorage::create(dir.path().join("store"), common::unsynced()).unwrap();
    storage.append(&[entry(1, 1, "command")]).unwrap();
    storage.store().backup(&backup).unwrap();

    let database = std::fs::read_dir(backup.join("db")).unwrap();
    let mut files = Vec::from_iter(database.map(|file| file.unwrap().path()));
    files.push(backup.join("sync-marker"));
    for file in files {
        std::fs::set_permissions(file, Permissions::from_mode(0o444)).unwrap();
    }

    let restored = common::restored(&backup);
    let storage = RaftMachineStorage::open(restored, common::unsynced()).unwrap();
    assert_eq!(storage.log_range(), 1..2);

    // Modes do not stop root, and a restore replaces the sync marker. A plain copy shows its mode.
    let copy = dir.path().join("copy");
    Locked::take(&backup).unwrap().copy_to(&copy).unwrap();
    let marker = copy.join("sync-marker").metadata().unwrap();
    assert!(!marker.permissions().readonly());
}
