//! The sync marker of a store in a database of the application.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use raft_rocks::internal::Reason;
use raft_rocks::rocksdb::{DB, Options, WriteOptions};
use raft_rocks::{ErrorKind, RaftStore, Result, StoreOptions};
use raft_rocks_testkit::{scratch, small_files};

use crate::common::{
    application_database, assert_refused, conf_state, copy_store, entries, flip_bit, unsynced,
    wal_files_in, with_snapshot_files,
};

const FAMILY: &str = "raft";

/// A directory for a database and the snapshots of its store.
struct Application {
    root: tempfile::TempDir,
    options: StoreOptions,
}

impl Application {
    /// Creates a store with the entries 1 to 1,000, each in its own write, and closes it.
    fn with_closed_store() -> Self {
        let application = Application::new(unsynced());
        let store = application.create().unwrap();
        append(&store, 1..1001);
        store.close().unwrap();
        application
    }

    fn new(options: StoreOptions) -> Self {
        let root = scratch().unwrap();
        Application { root, options }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn snapshot_dir(&self) -> PathBuf {
        let default = self.path("db.raft-snapshots-raft");
        self.options.snapshot_dir.clone().unwrap_or(default)
    }

    fn marker(&self) -> PathBuf {
        self.snapshot_dir().join("borrowed-sync-marker")
    }

    fn database(&self) -> Arc<DB> {
        application_database(&self.path("db"), &[FAMILY])
    }

    fn create(&self) -> Result<RaftStore> {
        RaftStore::create_with_db(self.database(), FAMILY, self.options.clone())
    }

    fn open(&self) -> Result<RaftStore> {
        RaftStore::open_with_db(self.database(), FAMILY, self.options.clone())
    }

    fn wal(&self) -> PathBuf {
        wal_files_in(&self.path("db")).pop().unwrap()
    }

    /// Checks that both constructors refuse the store, and write nothing.
    fn assert_lost(&self) {
        let db = self.database();
        let state = || {
            (
                db.latest_sequence_number(),
                fs::read(self.marker()).unwrap(),
            )
        };
        let before = state();

        for open in [RaftStore::open_with_db, RaftStore::open_or_create_with_db] {
            let result = open(Arc::clone(&db), FAMILY, self.options.clone());
            assert_refused(result, ErrorKind::Corruption, "restored copy");
        }
        assert!(state() == before, "a refused open has written");
    }
}

fn append(store: &RaftStore, indexes: Range<u64>) {
    let log = store.group(0).unwrap();
    for entry in entries(indexes, 1) {
        log.append(&[entry]).unwrap();
    }
}

fn log_range(store: &RaftStore) -> Range<u64> {
    store.group(0).unwrap().log_range()
}

/// Regression: the store opened with the entries before the bit.
#[test]
fn open_refuses_a_flipped_bit_in_the_wal() {
    let application = Application::with_closed_store();
    flip_bit(&application.wal());

    // RocksDB's recovery has deleted the WAL, which must not hide the loss from a second attempt.
    application.assert_lost();
    application.assert_lost();
    assert_refused(
        application.create(),
        ErrorKind::AlreadyExists,
        "open_with_db",
    );
}

/// Regression: the store opened without entries. The WAL has all writes since the creation.
#[test]
fn open_refuses_a_deleted_wal() {
    let application = Application::with_closed_store();
    fs::remove_file(application.wal()).unwrap();
    application.assert_lost();
}

/// The files are copied while the store is open, as a kill leaves them. The last byte of the WAL
/// belongs to entry 3, which only the first policy has synced.
#[test]
fn marker_covers_exactly_the_synced_writes() {
    for (options, is_synced) in [(small_files(), true), (unsynced(), false)] {
        let live = Application::new(options.clone());
        let store = live.create().unwrap();
        append(&store, 1..3);
        store.sync().unwrap();
        append(&store, 3..4);

        let killed = Application::new(options);
        copy_store(live.root.path(), killed.root.path());
        let wal = fs::read(killed.wal()).unwrap();
        fs::write(killed.wal(), &wal[..wal.len() - 1]).unwrap();

        if is_synced {
            killed.assert_lost();
        } else {
            assert_eq!(log_range(&killed.open().unwrap()), 1..3);
        }
    }
}

/// These writes use up sequence numbers, which the next open of the database takes back.
#[test]
#[expect(clippy::disallowed_methods, reason = "an application may skip the WAL")]
fn lost_writes_of_the_application_without_a_wal_refuse_nothing() {
    let live = Application::new(unsynced());
    let store = live.create().unwrap();
    append(&store, 1..3);

    let mut without_wal = WriteOptions::default();
    without_wal.disable_wal(true);
    for key in 0..100u8 {
        store
            .raw_database()
            .put_opt([key], "", &without_wal)
            .unwrap();
    }
    store.sync().unwrap();

    let killed = Application::new(unsynced());
    copy_store(live.root.path(), killed.root.path());
    assert_eq!(log_range(&killed.open().unwrap()), 1..3);
}

/// The marker is missing, corrupt, older, or that of a store with more writes. A build without
/// markers leaves the last two if it writes to the store, or creates it again.
#[test]
fn store_without_a_current_marker_opens_and_gets_one() {
    let other = Application::with_closed_store();
    let foreign = fs::read(other.marker()).unwrap();

    for case in ["missing", "corrupt", "older", "foreign"] {
        let application = Application::new(unsynced());
        let store = application.create().unwrap();
        let id = store.store_id().unwrap();
        let older = fs::read(application.marker()).unwrap();
        append(&store, 1..11);
        store.close().unwrap();
        copy_store(&application.path("db"), &application.path("intact"));

        let marker = application.marker();
        match case {
            "missing" => fs::remove_file(marker).unwrap(),
            "corrupt" => fs::write(marker, "").unwrap(),
            "older" => fs::write(marker, older).unwrap(),
            _ => fs::write(marker, &foreign).unwrap(),
        }
        let store = application.open().unwrap();
        assert_eq!(log_range(&store), 1..11, "{case}");
        assert_eq!(store.store_id().unwrap(), id, "{case}");
        store.close().unwrap();

        // The open alone has made the marker cover the ten entries.
        fs::remove_dir_all(application.path("db")).unwrap();
        fs::rename(application.path("intact"), application.path("db")).unwrap();
        fs::remove_file(application.wal()).unwrap();
        application.assert_lost();
    }
}

/// The application deletes its database, or drops the family, and starts with a new store.
#[test]
fn new_store_replaces_the_marker_of_an_earlier_one() {
    for create in [RaftStore::create_with_db, RaftStore::open_or_create_with_db] {
        for keeps_database in super::BOTH {
            let application = Application::with_closed_store();
            if keeps_database {
                #[allow(unused_mut, reason = "it depends on a feature of rocksdb")]
                let mut db = Arc::into_inner(application.database()).unwrap();
                db.drop_cf(FAMILY).unwrap();
            } else {
                fs::remove_dir_all(application.path("db")).unwrap();
            }

            let store = create(application.database(), FAMILY, unsynced()).unwrap();
            append(&store, 1..3);
            store.close().unwrap();

            fs::remove_file(application.wal()).unwrap();
            application.assert_lost();
        }
    }
}

#[test]
fn creation_over_a_store_that_has_lost_everything_draws_a_new_id() {
    let application = Application::new(unsynced());
    let store = application.create().unwrap();
    let former_id = store.store_id().unwrap();
    append(&store, 1..11);
    store.close().unwrap();
    fs::remove_file(application.wal()).unwrap();

    let id = application.create().unwrap().store_id().unwrap();
    assert_ne!(id, former_id);
    assert_eq!(application.open().unwrap().store_id().unwrap(), id);
}

/// The database is copied with 10 entries, and the snapshot directory later, with a snapshot file
/// that the copy does not know.
#[test]
fn step_of_the_error_accepts_an_older_database_under_a_new_id() {
    for has_configured_dir in super::BOTH {
        let mut application = Application::new(with_snapshot_files(unsynced()));
        if has_configured_dir {
            application.options.snapshot_dir = Some(application.path("snapshots"));
        }
        let store = application.create().unwrap();
        let former_id = store.store_id().unwrap();
        append(&store, 1..11);
        store.close().unwrap();
        copy_store(&application.path("db"), &application.path("backup"));

        let store = application.open().unwrap();
        append(&store, 11..21);
        let log = store.group(0).unwrap();
        log.create_snapshot(15, &conf_state(&[1]), b"state")
            .unwrap();
        drop((log, store));
        fs::remove_dir_all(application.path("db")).unwrap();
        fs::rename(application.path("backup"), application.path("db")).unwrap();

        let error = application.open().unwrap_err();
        let Reason::BorrowedWritesLost { restored_file, .. } = &error.0 else {
            panic!("{error}");
        };
        assert!(error.to_string().ends_with(restored_file.to_str().unwrap()));
        fs::write(restored_file, "").unwrap();

        // Only the first open changes the id.
        let id = application.open().unwrap().store_id().unwrap();
        assert_ne!(id, former_id);
        let store = application.open().unwrap();
        assert_eq!(store.store_id().unwrap(), id);
        assert_eq!(log_range(&store), 1..11);

        // The restored store has a marker again.
        append(&store, 11..13);
        store.close().unwrap();
        fs::remove_file(application.wal()).unwrap();
        application.assert_lost();
    }
}

/// A reader opens the database while it has 1,000 entries, and its store after it has more.
#[test]
fn read_only_database_may_be_older_than_the_marker() {
    let application = Application::with_closed_store();
    let writer = application.open().unwrap();
    let path = application.path("db");
    let db = DB::open_cf_for_read_only(&Options::default(), path, [FAMILY], false).unwrap();
    append(&writer, 1001..1003);
    writer.close().unwrap();
    let marker = fs::read(application.marker()).unwrap();

    let reader = RaftStore::open_with_db(Arc::new(db), FAMILY, unsynced()).unwrap();

    assert_eq!(log_range(&reader), 1..1001);
    assert_eq!(fs::read(application.marker()).unwrap(), marker);
}
