//! An open first inspects the files and plans its changes. If it refuses the store at this stage,
//! it has written nothing. The tools show the same plan.

use std::fs;
use std::path::{Path, PathBuf};

use raft_rocks::internal::record;
use raft_rocks::internal::{CorruptionKind, Reason};
use raft_rocks::tools::{self, Locked, View};
use raft_rocks::{Error, ErrorKind, RaftStore, StoreOptions, keys};
use raft_rocks_testkit::{SEGMENT_FAMILY, scratch, settle};

use crate::common::{
    application_database, copy_store, database_dir, entries, restored, sync_marker_file, tables,
    tamper, unsynced, wal_files_in,
};
use crate::directories::{fingerprint, refusal};

fn change(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(file).unwrap();
    change(&mut bytes);
    fs::write(file, bytes).unwrap();
}

fn manifest(dir: &Path) -> PathBuf {
    let name = fs::read_to_string(dir.join("db/CURRENT")).unwrap();
    database_dir(dir).join(name.trim_end())
}

fn newest_wal(dir: &Path) -> PathBuf {
    wal_files_in(&tools::wal_dir(dir).unwrap()).pop().unwrap()
}

/// Appends a torn write of 3 bytes to the MANIFEST, which is less than a record header.
fn tear_manifest(dir: &Path) {
    change(&manifest(dir), |bytes| bytes.extend([7, 7, 7]));
}

/// Creates a store with a reserve, as a crash leaves it. Group 1 has the entries 1 to 4 in an SST
/// file, and 5 to 8 in the WAL, which ends in a torn write of 30 bytes. The store also has an
/// orphan: an SST file that the MANIFEST does not list.
fn make_crashed(dir: &Path, options: StoreOptions) {
    let store = RaftStore::create(dir, options.with_reserve_bytes(64 << 10)).unwrap();
    let log = store.group(1).unwrap();
    log.append(&entries(1..5, 1)).unwrap();
    store.seal_segment().unwrap();
    settle(&store);
    log.append(&entries(5..9, 1)).unwrap();
    store.sync().unwrap();
    drop((log, store));

    change(&newest_wal(dir), |bytes| bytes.extend([0; 30]));
    fs::write(dir.join("db/000999.sst"), "orphan").unwrap();
}

/// Options with which an accepted open deletes the reserve.
fn without_reserve() -> StoreOptions {
    unsynced().with_reserve_bytes(0)
}

/// A successful open of this store would cut torn writes, delete an orphan and the reserve, and
/// move the WAL. With each of nine faults, the open must do none of that, and return the error that
/// `View` predicts.
#[test]
fn refusal_changes_no_file_and_equals_that_of_the_tools() {
    let faults: [fn(&Path); 9] = [
        |dir| fs::remove_file(sync_marker_file(dir)).unwrap(),
        |dir| change(&sync_marker_file(dir), |bytes| bytes.fill(0)),
        // A newer format: byte 7 of each of the marker's two slots is the format version.
        |dir| change(&sync_marker_file(dir), |of| (of[7], of[4096 + 7]) = (9, 9)),
        // The WAL loses synced writes.
        |dir| change(&newest_wal(dir), |bytes| bytes.truncate(50)),
        // A wrong length in the first record header of the WAL.
        |dir| change(&newest_wal(dir), |bytes| bytes[5] ^= 1),
        // A flipped bit in the first payload of the MANIFEST.
        |dir| change(&manifest(dir), |bytes| bytes[9] ^= 1),
        // The oldest SST file is missing.
        |dir| fs::remove_file(&tables(&database_dir(dir)).iter().min().unwrap().0).unwrap(),
        |dir| fs::remove_file(dir.join("db/CURRENT")).unwrap(),
        // `CURRENT` lacks its final newline.
        |dir| {
            change(&dir.join("db/CURRENT"), |name| {
                name.truncate(name.len() - 1)
            })
        },
    ];

    for fault in faults {
        let root = scratch().unwrap();
        let copies = scratch().unwrap();
        let dir = root.path().canonicalize().unwrap().join("store");
        make_crashed(&dir, unsynced());
        tear_manifest(&dir);
        fault(&dir);

        let options = without_reserve().with_wal_dir(root.path().join("wal"));
        refusal(root.path(), || {
            let view = View::open(&dir, None, copies.path()).unwrap();
            let expected = view.refusal().unwrap().to_string();
            drop(view);
            RaftStore::open(&dir, options).inspect_err(|e| assert_eq!(e.to_string(), expected))
        });
    }
}

/// A store with an emptied WAL is moved, as is its WAL directory. The open at the new paths must
/// fail without changing a file.
#[test]
fn refusal_does_not_record_new_paths_of_store_and_wal() {
    let root = scratch().unwrap();
    let path = |name: &str| root.path().join(name);
    make_crashed(&path("store"), unsynced().with_wal_dir(path("wal")));
    change(&newest_wal(&path("store")), Vec::clear);

    fs::rename(path("store"), path("moved")).unwrap();
    fs::rename(path("wal"), path("mounted")).unwrap();

    let options = without_reserve().with_wal_dir(path("mounted"));
    assert!(refusal(root.path(), || RaftStore::open(path("moved"), options)).is_corruption());
}

#[test]
fn create_changes_no_file_of_an_existing_store() {
    let dir = scratch().unwrap();
    make_crashed(dir.path(), unsynced());

    // The first round finds the crashed store, and closes it cleanly for the second round.
    for _ in ["crashed", "closed"] {
        let error = refusal(dir.path(), || RaftStore::create(&dir, without_reserve()));
        assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
        RaftStore::open(&dir, unsynced()).unwrap().close().unwrap();
    }

    // A torn MANIFEST must not hide that the store exists.
    tear_manifest(dir.path());
    let error = RaftStore::create(&dir, unsynced()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
}

/// The plan of a crashed store cuts 3 bytes from the MANIFEST and 30 from the WAL, deletes the
/// orphan, and replays the WAL. After an open and a close, the plan is empty.
#[test]
fn tools_show_the_plan_that_the_open_carries_out() {
    let dir = scratch().unwrap();
    make_crashed(dir.path(), unsynced());
    tear_manifest(dir.path());
    let plan = || {
        let copies = scratch().unwrap();
        let view = View::open(dir.path(), None, copies.path()).unwrap();
        view.open_plan().to_vec()
    };

    let steps = plan();
    let parts = ["last 3 of", "last 30 of", "000999.sst", "replay"];
    assert_eq!(steps.len(), parts.len(), "{steps:?}");
    assert!(steps.iter().zip(parts).all(|(step, of)| step.contains(of)));

    let store = RaftStore::open(&dir, unsynced()).unwrap();
    assert_eq!(store.group(1).unwrap().log_range(), 1..9);
    store.close().unwrap();
    assert_eq!(plan(), [""; 0]);
}

/// A MANIFEST edit that crosses a block has two fragments, and a power cut can leave only the first
/// (record type 2). The open must treat it as a torn write, and find the whole log.
///
/// Regression: the open refused such a store.
#[test]
fn edit_without_its_last_fragment_is_a_torn_write() {
    let dir = scratch().unwrap();
    make_crashed(dir.path(), unsynced());
    let first = crate::rocksdb_version::record(2, b"the start of an edit");
    change(&manifest(dir.path()), |bytes| bytes.extend(first));

    let store = RaftStore::open(&dir, unsynced()).unwrap();
    assert_eq!(store.group(1).unwrap().log_range(), 1..9);
}

/// A restored store has a new id, so the sync marker of the original does not belong to it.
#[test]
fn marker_of_the_original_is_refused_by_the_plan_of_a_restored_store() {
    let root = scratch().unwrap();
    let [dir, backup] = ["store", "backup"].map(|name| root.path().join(name));
    RaftStore::create(&dir, unsynced())
        .unwrap()
        .backup(&backup)
        .unwrap();
    let copy = restored(&backup);
    fs::copy(sync_marker_file(&dir), sync_marker_file(&copy)).unwrap();

    assert!(refusal(&copy, || RaftStore::open(&copy, unsynced())).is_corruption());
}

/// Creates a store with more SST files of entries than RocksDB opens at its start, and returns
/// them.
fn make_many_tables(dir: &Path) -> Vec<PathBuf> {
    let live = scratch().unwrap();
    let store = RaftStore::create(&live, without_reserve()).unwrap();
    let _paused = store.pause_reclaiming();
    for index in 1..25 {
        let log = store.group(1).unwrap();
        log.append(&entries(index..index + 1, 1)).unwrap();
        store.seal_segment().unwrap();
        settle(&store);
    }

    let mut files = store.raw_database().live_files().unwrap();
    files.retain(|of| of.column_family_name == SEGMENT_FAMILY);
    copy_store(live.path(), dir);
    files
        .iter()
        .map(|of| database_dir(dir).join(&of.name[1..]))
        .collect()
}

/// Each of 24 SST files in turn is deleted, resized, altered in its metadata, or swapped for
/// another intact file. The open must name that file and change nothing.
#[test]
fn plan_checks_every_sst_file() {
    // The second store only supplies twins: foreign SST files with the same names.
    let roots = [(); 2].map(|()| scratch().unwrap());
    let [files, twins] = roots.each_ref().map(|root| make_many_tables(root.path()));
    let dir = roots[0].path();
    let read = |file: &PathBuf| fs::read(file).unwrap();
    assert!(files.len() >= 24);

    // Counts the swaps with a file of this store, and those with a twin.
    let mut swaps = [0; 2];
    for file in &files {
        let whole = read(file);
        let name = file.file_name().unwrap().to_str().unwrap();
        let assert_refused = || {
            let error = refusal(dir, || RaftStore::open(dir, without_reserve()));
            assert!(
                matches!(&error.0, Reason::Corruption { key, .. } if key.ends_with(name)),
                "{error}"
            );
        };

        fs::remove_file(file).unwrap();
        assert_refused();

        // The file is one byte too short or too long.
        let mut variants = vec![
            whole[..whole.len() - 1].to_vec(),
            [&whole[..], &[0]].concat(),
        ];

        // The first "rocksdb." is the name of the first property. Only three lengths and the 5
        // bytes of a block trailer separate it from the index block, so 12 bytes earlier is in the
        // index.
        let properties = whole.windows(8).position(|of| of == b"rocksdb.").unwrap();
        // A bit flips in the index, the properties, the metaindex, the footer or the magic number.
        let len = whole.len();
        for at in [properties - 12, properties, len - 70, len - 30, len - 1] {
            variants.push(whole.clone());
            variants.last_mut().unwrap()[at] ^= 1;
        }

        // Intact files of equal size: one of this store, and that of this name in another store.
        let fits = |other: &&PathBuf| *other != file && read(other).len() == len;
        let twin = twins.iter().filter(fits).find(|of| of.ends_with(name));
        for (other, count) in [files.iter().find(fits), twin].into_iter().zip(&mut swaps) {
            variants.extend(other.map(read));
            *count += usize::from(other.is_some());
        }

        for bytes in variants {
            fs::write(file, bytes).unwrap();
            assert_refused();
        }
        fs::write(file, whole).unwrap();
    }

    assert!(swaps[0] > 0 && swaps[1] > 0, "{swaps:?}");
    let store = RaftStore::open(dir, without_reserve()).unwrap();
    assert_eq!(store.group(1).unwrap().log_range(), 1..25);
}

/// The tools of RocksDB before 9.0 write SST files of format 5, and no database id to the MANIFEST.
/// The test imitates such a tool by opening the database with these settings. The store must then
/// open with its whole log.
#[test]
fn store_opens_after_a_tool_of_an_older_rocksdb() {
    use raft_rocks::rocksdb::{BlockBasedOptions, DB, Options};
    let dir = scratch().unwrap();
    make_crashed(dir.path(), unsynced());

    let mut options = Options::default();
    let mut table = BlockBasedOptions::default();
    table.set_format_version(5);
    options.set_block_based_table_factory(&table);
    options.set_write_dbid_to_manifest(false);
    let families = raft_rocks::COLUMN_FAMILIES
        .iter()
        .copied()
        .map(|name| (name, options.clone()));
    drop(DB::open_cf_with_opts(&options, database_dir(dir.path()), families).unwrap());

    let store = RaftStore::open(&dir, unsynced()).unwrap();
    assert_eq!(store.group(1).unwrap().log_range(), 1..9);
}

/// The formats before and after those that this version reads.
const UNKNOWN_FORMATS: [u32; 2] = [record::STORE_VERSION_MIN - 1, record::STORE_VERSION + 1];

fn format_record(version: u32, owns_database: bool) -> Vec<u8> {
    record::encode_format(&record::StoreFormat {
        version,
        store_id: vec![7; 16],
        owns_database,
        ..Default::default()
    })
}

fn assert_unknown_format(error: &Error, version: u32) {
    assert!(
        matches!(error.0, Reason::UnsupportedFormat { found, .. } if found == version),
        "{error}"
    );
}

/// Creates a closed store whose format record has this version.
fn make_store_of_format(dir: &Path, version: u32) {
    let store = RaftStore::create(dir, unsynced()).unwrap();
    store.group(1).unwrap().append(&entries(1..5, 1)).unwrap();
    store.close().unwrap();

    let owns_database = true;
    let record = format_record(version, owns_database);
    tamper(dir, |db| db.put(keys::FORMAT, record).unwrap());
}

/// Only RocksDB can read the format record, so an open that has passed the sync marker changes
/// RocksDB's files before it finds the record. The second open shows that the record is the same.
#[test]
fn open_refuses_an_unknown_format_record_and_keeps_it() {
    for version in UNKNOWN_FORMATS {
        let dir = scratch().unwrap();
        make_store_of_format(dir.path(), version);

        for _ in ["first", "second"] {
            let error = RaftStore::open(&dir, unsynced()).unwrap_err();
            assert_unknown_format(&error, version);
        }
    }
}

/// The store has no file of the sync marker, as format 6 had none. Opens, tools and a restore must
/// all refuse it without changing a file. An open stops at the missing file, and the tools name the
/// cause, because a repair would not convert the store.
#[test]
fn store_of_an_unknown_format_is_refused_unchanged() {
    for version in UNKNOWN_FORMATS {
        let dir = scratch().unwrap();
        let dir = dir.path();
        make_store_of_format(dir, version);
        fs::remove_file(sync_marker_file(dir)).unwrap();

        let copies = scratch().unwrap();
        for error in [
            refusal(dir, || RaftStore::open(dir, unsynced())),
            refusal(dir, || RaftStore::create(dir, unsynced())),
            refusal(dir, || RaftStore::restore(dir, copies.path().join("new"))),
        ] {
            let Reason::Corruption { kind, .. } = &error.0 else {
                panic!("{error}");
            };
            assert_eq!(*kind, CorruptionKind::SyncMarkerMissing);
        }

        let before = fingerprint(dir);
        let copies = scratch().unwrap();
        let view = View::open(dir, None, copies.path()).unwrap();
        assert_unknown_format(view.refusal().unwrap(), version);
        drop(view);

        let copies = scratch().unwrap();
        let locked = Locked::take(dir).unwrap();
        let view = locked.view(None, copies.path()).unwrap();
        assert_unknown_format(view.refusal().unwrap(), version);
        assert!(fingerprint(dir) == before, "files have changed");
    }
}

#[test]
fn borrowed_store_of_an_unknown_format_is_refused_unchanged() {
    for version in UNKNOWN_FORMATS {
        let dir = scratch().unwrap();
        let db = application_database(&database_dir(dir.path()), &[]);
        let owns_database = false;
        db.put(keys::FORMAT, format_record(version, owns_database))
            .unwrap();

        let error = refusal(dir.path(), || {
            RaftStore::open_with_db(db.clone(), "default", unsynced())
        });

        assert_unknown_format(&error, version);
    }
}
