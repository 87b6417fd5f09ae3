//! Directories that hold no store, other data, or a store that disappears while it is open.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use raft_rocks::internal::{ForeignKind, Reason, STATE_COLUMN_FAMILY};
use raft_rocks::rocksdb::{DB, Options};
use raft_rocks::tools::{self, Contents, Locked, View};
use raft_rocks::{Error, RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::until_blocking;

use crate::common::{
    application_database as database, conf_state, copy_store, entries, hard_state, snapshot_files,
    sync_marker_file, unsynced, wal_files,
};
use crate::process::{test_name, test_process};

/// The environment variable that tells a test that it runs in a child process.
const CHILD: &str = "RAFT_ROCKS_DIRECTORY_CHILD";

/// The node for which `fill` votes.
const VOTED_FOR: u64 = 3;

// The values of the argument `is_flushed` of `foreign_database`.
const FLUSHED: bool = true;
const ONLY_IN_WAL: bool = false;

/// The contents of a file as blocks, each with the number of its consecutive repetitions. This
/// keeps the store's reserve, a large file of zeros, small in memory.
pub type Runs = Vec<(Vec<u8>, usize)>;

/// Reads a file. Returns no blocks for anything else.
fn runs_of_blocks(path: &Path) -> Runs {
    let mut runs = Runs::new();
    let mut block = vec![0; 64 << 10];
    let Ok(mut file) = fs::File::open(path) else {
        return runs;
    };
    while let Ok(len @ 1..) = file.read(&mut block) {
        match runs.last_mut() {
            Some((last, count)) if *last == block[..len] => *count += 1,
            _ => runs.push((block[..len].to_vec(), 1)),
        }
    }
    runs
}

/// Returns the bytes and the time of the last change of everything in a directory.
pub fn fingerprint(dir: &Path) -> BTreeMap<PathBuf, (Runs, SystemTime)> {
    let mut found = BTreeMap::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(path) = pending.pop() {
        let listing = fs::read_dir(&path).into_iter().flatten();
        pending.extend(listing.map(|file| file.unwrap().path()));
        let changed = path.symlink_metadata().unwrap().modified().unwrap();
        found.insert(path.clone(), (runs_of_blocks(&path), changed));
    }
    found
}

/// Asserts that `call` fails and changes nothing in `root`, and returns its error.
pub fn refusal<T>(root: &Path, call: impl FnOnce() -> raft_rocks::Result<T>) -> Error {
    let before = fingerprint(root);
    let error = call().map(drop).expect_err("the call was not refused");
    assert!(fingerprint(root) == before, "files have changed: {error}");
    error
}

/// Asserts that the opens, the restore and the tools all refuse `dir` as foreign data of the kind
/// `expected`, and change nothing in `root`.
fn assert_foreign(root: &Path, dir: &Path, expected: ForeignKind) {
    let scratch = tempfile::tempdir().unwrap();
    for error in [
        refusal(root, || {
            RaftStore::open_or_create(dir, StoreOptions::default())
        }),
        refusal(root, || RaftMachineStorage::open(dir, unsynced())),
        refusal(root, || View::open(dir, None, scratch.path())),
        refusal(root, || Locked::take(dir)),
        refusal(root, || RaftStore::restore(dir, root.join("restored"))),
    ] {
        assert!(
            matches!(error, Error(Reason::ForeignDirectory { kind, .. }) if kind == expected),
            "{expected:?}: {error}"
        );
    }
}

/// Asserts that `error` rejects the argument or option with the name `expected`.
fn assert_invalid(error: &Error, expected: &str) {
    assert!(
        matches!(error, Error(Reason::InvalidArgument { field, .. }) if *field == expected),
        "{error}"
    );
}

/// Creates a database of an application, with a vote in `family` if there is one.
fn foreign_database(path: &Path, family: Option<&str>, is_flushed: bool) -> Arc<DB> {
    let db = database(
        path,
        &Vec::from_iter(family.filter(|name| *name != "default")),
    );
    if let Some(handle) = family.and_then(|family| db.cf_handle(family)) {
        db.put_cf(&handle, "/raft/hard_state", "term 2").unwrap();
        if is_flushed {
            db.flush_cf(&handle).unwrap();
        }
    }
    db
}

fn with_snapshot_files() -> StoreOptions {
    let mut options = unsynced();
    options.snapshot_inline_bytes_max = 0;
    options
}

/// Writes a vote, entries and a snapshot.
fn fill(storage: &RaftMachineStorage) {
    storage.append(&entries(1..6, 2)).unwrap();
    storage
        .set_hard_state(&hard_state(2, VOTED_FOR, 5))
        .unwrap();
    let voters = conf_state(&[1]);
    storage.create_snapshot(4, &voters, b"state").unwrap();
}

fn make_store(dir: &Path, options: StoreOptions) {
    let storage = RaftMachineStorage::open_or_create(dir, options).unwrap();
    fill(&storage);
    storage.close().unwrap();
}

/// Asserts that the store in `dir` opens, and still has the vote that `fill` has written.
fn assert_has_vote(dir: &Path, options: StoreOptions) {
    let storage = RaftMachineStorage::open(dir, options).unwrap();
    assert_eq!(storage.hard_state().vote, VOTED_FOR);
}

/// A foreign RocksDB lies in the directory or one level below it, with various column families,
/// flushed or not, open or closed.
///
/// Regression: a node that had changed its library started with term 0, and a database in `db` was
/// rewritten.
#[test]
fn another_rocksdb_is_refused_without_changes() {
    let families = [None, Some("default"), Some("kv"), Some(STATE_COLUMN_FAMILY)];
    for (place, family) in ["", "db", "raft-log"]
        .map(|place| families.map(|family| (place, family)))
        .concat()
    {
        for (is_flushed, is_open) in [(false, false), (true, false), (false, true)] {
            let root = raft_rocks_testkit::scratch().unwrap();
            let dir = root.path().join("data");
            let db = foreign_database(&dir.join(place), family, is_flushed);
            // This closes the database unless `is_open` is set.
            let _db = is_open.then_some(db);

            assert_foreign(root.path(), &dir, ForeignKind::RocksDb);
        }
    }
}

/// Each database is harder to tell from a store: it has the store's column family, a `/format` key,
/// a custom comparator, only WALs, or a store that borrows it.
#[test]
fn unusual_databases_are_refused_without_changes() {
    let makers: [fn(&Path); 5] = [
        |path| drop(database(path, &[STATE_COLUMN_FAMILY])),
        |path| database(path, &[]).put("/format", "3").unwrap(),
        |path| {
            let mut options = Options::default();
            options.create_if_missing(true);
            options.set_comparator("reverse", Box::new(|a, b| b.cmp(a)));
            DB::open(&options, path).unwrap().put("a", "b").unwrap();
        },
        // The WAL directory of a database.
        |path| {
            let tables = tempfile::tempdir().unwrap();
            let mut options = Options::default();
            options.create_if_missing(true);
            options.set_wal_dir(path);
            fs::create_dir_all(path).unwrap();
            DB::open(&options, &tables).unwrap().put("a", "b").unwrap();
        },
        // The application's database with a store in it.
        |path| {
            let store =
                RaftStore::open_or_create_with_db(database(path, &["kv"]), "default", unsynced());
            fill(&store.unwrap().group(0).unwrap());
        },
    ];

    for (make, place) in makers.map(|make| [(make, ""), (make, "db")]).concat() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        make(&dir.join(place));

        assert_foreign(root.path(), &dir, ForeignKind::RocksDb);
    }
}

/// A directory has one file that belongs to another Raft log, or has a name that the store needs.
/// Only the names are realistic here; the tests of `raft-rocks-ctl` use real directories of
/// raft-engine.
#[test]
fn other_logs_and_taken_names_are_refused_without_changes() {
    use ForeignKind::{OtherLog, RaftEngine, TakenName};
    for (file, kind) in [
        ("0000000000000001.rewrite", RaftEngine),
        ("engine/0000000000000007.raftlog", RaftEngine),
        ("member/wal/0000000000000000-0000000000000000.wal", OtherLog),
        ("raft/raft.db", OtherLog),
        ("raft_state.json", OtherLog),
        ("snapshots/000008.sst", ForeignKind::RocksDb),
        ("db", TakenName),
        ("db/users.sqlite", TakenName),
        ("reserve", TakenName),
        ("sync-marker", TakenName),
        ("corrupt", TakenName),
        ("snapshots", TakenName),
    ] {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        let file = root.path().join("data").join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, "of the application").unwrap();

        assert_foreign(root.path(), &dir, kind);

        // The remedies work: another directory, or another name for the file.
        RaftStore::open_or_create(root.path().join("new"), unsynced()).unwrap();
        if kind == TakenName {
            let name = file.strip_prefix(&dir).unwrap().iter().next().unwrap();
            fs::rename(dir.join(name), dir.join("renamed")).unwrap();
            RaftStore::open_or_create(&dir, unsynced()).unwrap();
        }
    }
}

/// A directory has files whose names only resemble those of a store, and the RocksDB of a state
/// machine. A store must be created next to them, and delete none of the files.
#[test]
fn files_of_the_application_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    for inner in ["lost+found", "db/lost+found", "logs", "snapshots"] {
        fs::create_dir_all(dir.path().join(inner)).unwrap();
    }
    let files = [
        "node.toml",
        "20260101.log",
        "logs/000001.log",
        "LOCK",
        "snapshots/1.snap",
    ];
    for file in files {
        fs::write(dir.path().join(file), "of the application").unwrap();
    }
    let machine = foreign_database(&dir.path().join("state"), Some("kv"), FLUSHED);

    assert_eq!(tools::classify(dir.path()).unwrap(), Contents::Nothing);
    make_store(dir.path(), unsynced());

    // Once the store exists, even a database that is named like a Raft log does not prevent an
    // open.
    drop(foreign_database(
        &dir.path().join("raft"),
        None,
        ONLY_IN_WAL,
    ));
    assert_has_vote(dir.path(), unsynced());
    assert!(files.iter().all(|file| dir.path().join(file).exists()));
    drop(machine);
}

/// The open refuses a database of the application, and recommends an import or a `with_db`
/// constructor. That constructor must work, and keep the application's data.
#[test]
fn database_of_the_application_can_be_shared_as_the_error_says() {
    let dir = tempfile::tempdir().unwrap();
    drop(foreign_database(dir.path(), Some("kv"), ONLY_IN_WAL));

    let text = RaftStore::open_or_create(&dir, unsynced())
        .unwrap_err()
        .to_string();
    assert!(
        text.contains("raft-rocks-ctl import") && text.contains("with_db"),
        "{text}"
    );

    let db = database(dir.path(), &["kv", "raft"]);
    let snapshots = tempfile::tempdir().unwrap();
    let options = unsynced().with_snapshot_dir(snapshots.path());
    let store = RaftStore::open_or_create_with_db(db, "raft", options).unwrap();
    fill(&store.group(0).unwrap());

    // `foreign_database` has written this key.
    assert!(
        store
            .database()
            .get("kv", b"/raft/hard_state")
            .unwrap()
            .is_some()
    );
}

/// The caller passes the parent or a subdirectory of a store. The error must contain the path at
/// which the store does open.
#[test]
fn parent_and_parts_of_a_store_are_refused_and_name_it() {
    let root = tempfile::tempdir().unwrap();
    let parent = root.path().join("node");
    let store = root.path().join("node/store");
    make_store(&store, unsynced());
    symlink(store.join("db"), root.path().join("link")).unwrap();

    for (dir, kind) in [
        (parent, ForeignKind::InnerStore),
        (store.join("db"), ForeignKind::EnclosingStore),
        (store.join("snapshots"), ForeignKind::EnclosingStore),
        (root.path().join("link"), ForeignKind::EnclosingStore),
    ] {
        assert_foreign(root.path(), &dir, kind);
        let Err(Error(Reason::ForeignDirectory { found, .. })) =
            RaftStore::open_or_create(dir, unsynced())
        else {
            panic!("{kind:?}");
        };
        assert_has_vote(&found, unsynced());
    }
}

/// The `db` directory of a store is replaced by a foreign database. The open must report corruption
/// and change no file.
#[test]
fn database_in_the_place_of_that_of_a_store_is_not_written() {
    for is_flushed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        make_store(dir.path(), unsynced());
        fs::remove_dir_all(dir.path().join("db")).unwrap();

        let db = foreign_database(&dir.path().join("db"), Some("default"), ONLY_IN_WAL);
        (0..100).for_each(|key| db.put([key], "value").unwrap());
        if is_flushed {
            db.flush().unwrap();
        }
        drop(db);

        let error = refusal(dir.path(), || RaftStore::open_or_create(&dir, unsynced()));
        assert!(error.is_corruption(), "{error}");
    }
}

/// Only the snapshot files show that the directory once held a store. `open_or_create` must report
/// corruption.
#[test]
fn store_without_database_and_marker_is_not_created_again() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path(), with_snapshot_files());
    fs::remove_dir_all(dir.path().join("db")).unwrap();
    fs::remove_file(sync_marker_file(dir.path())).unwrap();

    let error = refusal(dir.path(), || RaftStore::open_or_create(&dir, unsynced()));
    assert!(error.is_corruption(), "{error}");
}

/// The disk of a store is not mounted yet, so its path is missing or empty. `open` must fail
/// without creating anything, and succeed after the mount.
#[test]
fn open_creates_nothing() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("mount/raft");
    let disk = root.path().join("disk");
    make_store(&disk.join("raft"), unsynced());
    let options = unsynced().with_wal_dir(root.path().join("wal"));
    let options = options.with_snapshot_dir(root.path().join("snapshots"));

    for _ in ["missing", "empty"] {
        let error = refusal(root.path(), || RaftStore::open(&dir, options.clone()));
        assert!(
            matches!(&error, Error(Reason::StoreMissing { path, .. }) if *path == dir),
            "{error}"
        );
        fs::create_dir_all(&dir).unwrap();
    }

    // The disk is mounted.
    fs::remove_dir_all(root.path().join("mount")).unwrap();
    fs::rename(disk, root.path().join("mount")).unwrap();
    assert_has_vote(&dir, unsynced());
}

#[test]
fn with_existing_db_creates_nothing() {
    let root = tempfile::tempdir().unwrap();
    let db = database(&root.path().join("application"), &["raft"]);
    let open = || RaftStore::open_with_db(Arc::clone(&db), "raft", unsynced());

    let error = refusal(root.path(), open);
    assert!(
        matches!(error, Error(Reason::StoreMissing { .. })),
        "{error}"
    );

    RaftStore::open_or_create_with_db(Arc::clone(&db), "raft", unsynced()).unwrap();
    open().unwrap();
}

/// `wal_dir`, `snapshot_dir` and the destination of a restore each point at a foreign database or
/// into another store.
#[test]
fn options_and_destinations_that_name_other_data_are_refused_without_changes() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    drop(foreign_database(&path("old"), Some("kv"), ONLY_IN_WAL));
    make_store(&path("other"), with_snapshot_files());
    make_store(&path("own"), unsynced());

    for named in ["old", "other/db", "other/snapshots"].map(path) {
        for dir in ["new", "own"].map(path) {
            let open = |options| refusal(root.path(), || RaftStore::open_or_create(&dir, options));
            assert_invalid(&open(unsynced().with_wal_dir(&named)), "wal_dir");
            assert_invalid(&open(unsynced().with_snapshot_dir(&named)), "snapshot_dir");
        }
        let restored = refusal(root.path(), || RaftStore::restore(path("own"), &named));
        assert_invalid(&restored, "dir");
    }

    // An unused path is accepted as `wal_dir`.
    assert_has_vote(&path("own"), unsynced().with_wal_dir(path("wal")));
}

/// A second store may use a snapshot directory only once the files of the first are gone.
///
/// Regression: its open deleted these files as unreferenced.
#[test]
fn snapshot_directory_of_another_store_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    let options = || with_snapshot_files().with_snapshot_dir(path("snapshots"));
    make_store(&path("first"), options());
    let before = fingerprint(&path("snapshots"));

    for _ in ["new", "existing"] {
        let error = RaftStore::open_or_create(path("second"), options()).unwrap_err();
        assert_invalid(&error, "snapshot_dir");
    }
    assert!(fingerprint(&path("snapshots")) == before);

    // The file `store-id` names the owner of the directory. The first store must still open if this
    // file no longer has its id, as after a change of the id.
    fs::write(path("snapshots/store-id"), "").unwrap();
    assert_has_vote(&path("first"), options());

    // Without the snapshot file of the first store, the second may take the directory.
    fs::remove_file(snapshot_files(root.path()).pop().unwrap()).unwrap();
    RaftStore::open_or_create(path("second"), options()).unwrap();
}

/// A store in a borrowed database derives its snapshot directory from the path of the database. A
/// snapshot that was written under the path `s` must be found under all equivalent paths.
///
/// Regression: the snapshot directory was `s.raft-snapshots-raft` for one spelling, and in `s/` for
/// another.
#[test]
fn with_db_finds_its_snapshots_under_every_spelling_of_the_path() {
    let root = tempfile::tempdir().unwrap();
    let group = |path: &str| {
        let db = database(&root.path().join(path), &["raft"]);
        let store = RaftStore::open_or_create_with_db(db, "raft", with_snapshot_files());
        store.unwrap().group(0).unwrap()
    };
    fill(&group("s"));
    symlink(root.path().join("s"), root.path().join("link")).unwrap();

    let check = |path| assert!(group(path).open_snapshot().unwrap().is_some(), "{path}");
    ["s/", "s/.", "./s//", "link", "link/", "s/../s"]
        .into_iter()
        .for_each(check);
}

/// Runs a test in a new process, with `dir` as its working directory.
fn run_child(test: &str, variables: &[(&str, &str)], dir: &Path) {
    let mut command = test_process(test);
    command
        .arg("--test-threads=1")
        .current_dir(dir)
        .env(CHILD, "1");
    let output = command.envs(variables.iter().copied()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// A child process opens one store through a symbolic link and one by a relative path. It then
/// points the link and the working directory at `two`, and writes enough to create new files. No
/// file may appear in `two`.
#[test]
fn store_keeps_its_files_after_changes_of_the_working_directory_and_of_links() {
    let options = with_snapshot_files().with_memtable_bytes(64 << 10);

    // The parent process runs the child, and checks where its files are.
    if std::env::var_os(CHILD).is_none() {
        let root = tempfile::tempdir().unwrap();
        run_child(test_name!(), &[], root.path());
        assert_has_vote(&root.path().join("one/raft"), options.clone());
        let options = options.with_snapshot_dir(root.path().join("files"));
        assert_has_vote(&root.path().join("relative"), options);
        assert_eq!(fs::read_dir(root.path().join("two")).unwrap().count(), 0);
        return;
    }

    // The rest runs in the child, because the working directory is shared by all tests of a
    // process.
    ["one", "two"]
        .into_iter()
        .for_each(|dir| fs::create_dir(dir).unwrap());
    symlink("one", "link").unwrap();
    let linked = std::path::absolute("link/raft").unwrap();
    let stores = [
        RaftMachineStorage::open_or_create(linked, options.clone()).unwrap(),
        RaftMachineStorage::open_or_create("relative", options.with_snapshot_dir("files")).unwrap(),
    ];

    fs::remove_file("link").unwrap();
    symlink("two", "link").unwrap();
    std::env::set_current_dir("two").unwrap();

    for storage in stores {
        fill(&storage);
        storage.append(&entries(6..4000, 2)).unwrap();
        storage.append(&entries(4000..4001, 2)).unwrap();
        storage.close().unwrap();
    }
}

/// A child process asks for thread stacks of 2^60 bytes, so its open cannot start a thread. The
/// directory must stay usable, whether or not it held a store before.
#[test]
fn open_can_be_repeated_after_a_thread_did_not_start() {
    if std::env::var_os(CHILD).is_some() {
        let error = RaftStore::open_or_create("raft", unsynced()).unwrap_err();
        assert!(matches!(error, Error(Reason::Thread { .. })), "{error}");
        return;
    }

    let root = tempfile::tempdir().unwrap();
    let stack = (1_u64 << 60).to_string();
    for _ in ["new", "interrupted"] {
        run_child(test_name!(), &[("RUST_MIN_STACK", &stack)], root.path());
    }

    make_store(&root.path().join("raft"), unsynced());
    run_child(test_name!(), &[("RUST_MIN_STACK", &stack)], root.path());
    assert_has_vote(&root.path().join("raft"), unsynced());
}

/// The path leads through a dangling symbolic link, whose target is created after the first
/// attempt.
#[test]
fn open_can_be_repeated_after_its_path_was_unusable() {
    let root = tempfile::tempdir().unwrap();
    let link = root.path().join("link");
    let dir = root.path().join("link/raft");
    symlink(root.path().join("disk"), &link).unwrap();

    let error = refusal(root.path(), || RaftStore::open_or_create(&dir, unsynced()));
    assert!(matches!(error, Error(Reason::Io { .. })), "{error}");

    fs::create_dir(root.path().join("disk")).unwrap();
    make_store(&dir, unsynced());
}

#[test]
fn open_refuses_a_path_that_cannot_be_a_directory() {
    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("file");
    fs::write(&file, "data").unwrap();

    for dir in [PathBuf::new(), file.join("raft"), file] {
        assert_invalid(
            &refusal(root.path(), || RaftStore::open_or_create(dir, unsynced())),
            "dir",
        );
    }
}

/// Backups, restores and opens must refuse paths that they cannot use.
#[test]
fn copies_refuse_wrong_sources_and_destinations() {
    let root = tempfile::tempdir().unwrap();
    let [live, backup, new] = ["live", "backup", "new"].map(|name| root.path().join(name));
    make_store(&live, with_snapshot_files());
    let store = RaftStore::open(&live, unsynced()).unwrap();

    // The destination is an empty path, or the source does not exist.
    assert_invalid(&store.backup("").unwrap_err(), "backup");
    assert_invalid(&RaftStore::restore(&backup, &new).unwrap_err(), "backup");

    // The source is an open store.
    let error = RaftStore::restore(&live, &new).unwrap_err();
    assert!(matches!(error, Error(Reason::Locked { .. })), "{error}");

    // The destination lies inside the source.
    store.backup(&backup).unwrap();
    let inside = refusal(&backup, || RaftStore::restore(&backup, backup.join("a/b")));
    assert_invalid(&inside, "dir");

    // The source has lost its snapshot file.
    fs::remove_dir_all(backup.join("snapshots")).unwrap();
    let error = RaftStore::restore(&backup, &new).unwrap_err().to_string();
    assert!(error.contains("/backup/snapshots/"), "{error}");

    // The snapshot directory is the store's own directory, directly or through a link.
    let same = RaftStore::open_or_create(&new, unsynced().with_snapshot_dir(&new));
    assert_invalid(&same.unwrap_err(), "snapshot_dir");
    assert!(!new.exists());

    symlink(&live, &new).unwrap();
    let linked = RaftStore::open_or_create(&live, unsynced().with_snapshot_dir(&new));
    assert_invalid(&linked.unwrap_err(), "snapshot_dir");
}

/// Each kind of open must refuse a backup, or a copy of it. A restore makes it a store with the
/// same vote and a new id.
///
/// Regression: a node on the backup had the id of its store, and voted a second time in a term.
#[test]
fn backup_opens_only_after_a_restore() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let options = StoreOptions::default;
    let [live, backup, copy] = ["live", "backup", "copy"].map(|name| root.join(name));
    make_store(&live, options());
    let store = RaftStore::open(&live, options()).unwrap();
    let id = store.store_id().unwrap();
    store.backup(&backup).unwrap();
    store.close().unwrap();
    Locked::take(&backup).unwrap().copy_to(&copy).unwrap();

    for error in [
        refusal(root, || RaftStore::open_or_create(&backup, options())),
        refusal(root, || RaftMachineStorage::open(&backup, options())),
        refusal(root, || RaftStore::open(&copy, options())),
        refusal(root, || {
            let path = copy.join("db");
            let families = raft_rocks::COLUMN_FAMILIES;
            let db = DB::open_cf_for_read_only(&Options::default(), path, families, false);
            RaftStore::open_with_db(Arc::new(db.unwrap()), "default", options())
        }),
    ] {
        assert!(
            matches!(error, Error(Reason::UnrestoredBackup { .. })),
            "{error}"
        );
    }

    let restored = crate::common::restored(&backup);
    assert_has_vote(&restored, options());
    let store = RaftStore::open(&restored, options()).unwrap();
    assert_ne!(store.store_id().unwrap(), id);
}

/// Waits until the store is poisoned, and asserts that a vote, a snapshot and the close all fail.
fn assert_poisoned(storage: RaftMachineStorage) {
    until_blocking("the store is poisoned", || storage.store().health().failure);
    for result in [
        storage.set_hard_state(&hard_state(9, 1, 5)),
        storage.stage_snapshot(5, 1, &conf_state(&[1])).map(drop),
    ] {
        assert!(
            matches!(result, Err(Error(Reason::Poisoned { .. }))),
            "{result:?}"
        );
    }
    assert!(matches!(
        storage.close(),
        Err(Error(Reason::Poisoned { .. }))
    ));
}

/// Files of nine open stores are deleted, moved or replaced, each in another way.
///
/// Regression: such a store kept acknowledging votes that no restart would have found.
#[test]
fn store_is_poisoned_when_its_files_disappear() {
    // The positions in `losses` of the cases that need further steps.
    const DELETED: usize = 0;
    const MOVED: usize = 4;
    const WAL_DIR_DELETED: usize = 6;

    let losses: [fn(&Path); 9] = [
        |dir| fs::remove_dir_all(dir).unwrap(),
        |dir| fs::remove_dir_all(dir.join("db")).unwrap(),
        |dir| fs::remove_file(sync_marker_file(dir)).unwrap(),
        |dir| wal_files(dir).iter().try_for_each(fs::remove_file).unwrap(),
        |dir| fs::rename(dir, dir.with_extension("moved")).unwrap(),
        // A copy takes the place of the whole store.
        |dir| {
            fs::rename(dir, dir.with_extension("moved")).unwrap();
            copy_store(&dir.with_extension("moved"), dir);
        },
        |dir| fs::remove_dir_all(dir.with_extension("wal")).unwrap(),
        // A copy takes the place of the newest WAL.
        |dir| {
            let wal = wal_files(dir).pop().unwrap();
            let copy = dir.with_extension("copy");
            fs::copy(&wal, &copy).unwrap();
            fs::rename(copy, wal).unwrap();
        },
        |dir| fs::remove_dir_all(dir.join("snapshots")).unwrap(),
    ];

    let root = tempfile::tempdir().unwrap();
    let dir = |case: usize| root.path().join(case.to_string());
    let mut stores = Vec::new();
    for (case, lose) in losses.into_iter().enumerate() {
        let mut options = unsynced();
        options.wal_dir = (case == WAL_DIR_DELETED).then(|| dir(case).with_extension("wal"));
        let storage = RaftMachineStorage::open_or_create(dir(case), options).unwrap();
        fill(&storage);
        assert!(storage.store().health().failure.is_none());
        lose(&dir(case));
        stores.push(storage);
    }

    stores.into_iter().for_each(assert_poisoned);

    // `open`, which the error recommends, creates no empty store, and finds a store that was moved
    // back.
    let reopened = RaftStore::open(dir(DELETED), unsynced());
    assert!(matches!(reopened, Err(Error(Reason::StoreMissing { .. }))));
    fs::rename(dir(MOVED).with_extension("moved"), dir(MOVED)).unwrap();
    assert_has_vote(&dir(MOVED), unsynced());
}

#[test]
fn close_reports_a_deletion_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(&dir, unsynced()).unwrap();

    // Delete the directory, and close the store without waiting for its periodic check of the
    // files.
    dir.close().unwrap();
    assert!(matches!(
        storage.close(),
        Err(Error(Reason::Poisoned { .. }))
    ));
}

#[test]
fn store_in_a_moved_database_is_poisoned_until_the_database_is_opened_again() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("application");
    let moved = root.path().join("moved");
    let db = database(&path, &["raft"]);
    let open = |db: &Arc<DB>| RaftStore::open_with_db(Arc::clone(db), "raft", unsynced());
    let store = RaftStore::open_or_create_with_db(Arc::clone(&db), "raft", unsynced()).unwrap();
    let storage = store.group(0).unwrap();
    drop(store);

    fill(&storage);

    // The path now leads to a copy, while the open database still writes to the moved files.
    fs::rename(&path, &moved).unwrap();
    copy_store(&moved, &path);

    assert_poisoned(storage);
    assert_invalid(&open(&db).unwrap_err(), "db");

    drop(db);
    let storage = open(&database(&moved, &["raft"]))
        .unwrap()
        .group(0)
        .unwrap();
    assert_eq!(storage.hard_state().vote, VOTED_FOR);
}
