//! Column families of a borrowed database with timestamps, blob files or forbidden writes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_rocks::ErrorKind::InvalidInput;
use raft_rocks::rocksdb::{DB, Options};
use raft_rocks::{RaftStore, StoreOptions};
use raft_rocks_testkit::{scratch, until_blocking};

use crate::common::{assert_refused, compact_keeping, entries, entry, noise, unsynced};

const MIB: u64 = 1 << 20;

/// Opens a database in which the family `special` has these options, and all others the defaults.
fn database(dir: &Path, special: &str, special_options: &Options) -> Arc<DB> {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);

    let families = ["default", "raft", "rows", "plain"].map(|name| {
        if name == special {
            (name, special_options.clone())
        } else {
            (name, Options::default())
        }
    });
    Arc::new(DB::open_cf_with_opts(&options, dir.join("db"), families).unwrap())
}

/// Returns the options of a family whose keys end with a timestamp of 8 bytes.
fn with_timestamps() -> Options {
    fn without_timestamp(key: &[u8], has_timestamp: bool) -> &[u8] {
        &key[..key.len() - if has_timestamp { 8 } else { 0 }]
    }

    let mut options = Options::default();
    options.set_comparator_with_ts(
        "newest first",
        8,
        Box::new(|a, b| {
            let (a_key, a_time) = a.split_at(a.len() - 8);
            let (b_key, b_time) = b.split_at(b.len() - 8);
            a_key.cmp(b_key).then(b_time.cmp(a_time))
        }),
        Box::new(|a, b| a.cmp(b)),
        Box::new(|a, a_has_time, b, b_has_time| {
            without_timestamp(a, a_has_time).cmp(without_timestamp(b, b_has_time))
        }),
    );
    options
}

/// Asserts that a batch with a put or a deletion in `family` is refused as a whole, and that the
/// store then still writes to other families.
fn assert_changes_are_refused(family: &str, options: &Options, advice: &str) {
    let dir = scratch().unwrap();
    let db = database(dir.path(), family, options);
    let store = RaftStore::create_with_db(Arc::clone(&db), "raft", unsynced()).unwrap();
    let group = store.group(1).unwrap();
    let log = entries(1..3, 1);
    let batch = || group.batch().append(&log).put("plain", "key", "value");
    let sequence = db.latest_sequence_number();

    let put = batch().put(family, "key", "value").write();
    assert_refused(put, InvalidInput, advice);
    assert_refused(batch().delete(family, "key").write(), InvalidInput, advice);
    assert_eq!(db.latest_sequence_number(), sequence);

    batch().write().unwrap();
    assert_eq!(group.log_range(), 1..3);
}

/// RocksDB would leave the change out in the default family, and give it the timestamp 0 in others.
#[test]
fn change_in_a_family_with_timestamps_is_refused() {
    for family in ["default", "rows"] {
        assert_changes_are_refused(family, &with_timestamps(), "timestamps");
    }
}

#[test]
fn change_in_a_family_without_memtable_writes_is_refused() {
    let option = "disallow_memtable_writes";
    let options = Options::default().get_options_from_string(format!("{option}=true"));
    assert_changes_are_refused("rows", &options.unwrap(), option);
}

fn files_in(db: &DB, is_wanted: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let listing = db.path().read_dir().unwrap();
    let mut files = Vec::from_iter(listing.map(|file| file.unwrap().path()));
    files.retain(|file| is_wanted(file.file_name().unwrap().to_str().unwrap()));
    files.sort();
    files
}

/// Returns the size of the blob files on the disk. RocksDB may delete some of them meanwhile.
fn blob_bytes(db: &DB) -> u64 {
    let blobs = files_in(db, |name| name.ends_with(".blob"));
    let sizes = blobs.iter().filter_map(|file| file.metadata().ok());
    sizes.map(|metadata| metadata.len()).sum()
}

fn newest_options_file(db: &DB) -> PathBuf {
    let mut files = files_in(db, |name| {
        name.starts_with("OPTIONS-") && !name.contains('.')
    });
    files.pop().unwrap()
}

/// Returns the lines about blob files in the newest `OPTIONS` file.
fn blob_options(db: &DB) -> Vec<String> {
    let text = std::fs::read_to_string(newest_options_file(db)).unwrap();
    let lines = text.lines().filter(|line| line.contains("blob"));
    lines.map(str::to_owned).collect()
}

/// Returns a store with three blob files of 8 MiB. Group 1 has all their entries but one in each
/// file, which belongs to the `idle_group` if there is one.
fn store_with_blobs(db: &Arc<DB>, options: StoreOptions, idle_group: Option<u64>) -> RaftStore {
    let store = RaftStore::create_with_db(Arc::clone(db), "raft", options).unwrap();
    let busy = store.group(1).unwrap();
    for file in 0..3 {
        for index in 8 * file + 1..=8 * file + 8 {
            busy.append(&[entry(index, 1, noise(1 << 20))]).unwrap();
        }
        if let Some(group) = idle_group {
            let idle = store.group(group).unwrap();
            idle.append(&[entry(file + 1, 1, noise(5000))]).unwrap();
        }
        db.flush_cf(&db.cf_handle("raft").unwrap()).unwrap();
    }
    store
}

fn with_blob_files() -> Options {
    let mut options = Options::default();
    options.set_enable_blob_files(true);
    options.set_min_blob_size(4096);
    options
}

/// Asserts that the stored entries of the idle group 2 are those of `store_with_blobs`.
fn assert_idle_group_is_intact(db: &Arc<DB>, options: StoreOptions) {
    let store = RaftStore::open_with_db(Arc::clone(db), "raft", options).unwrap();
    let stored = store.group(2).unwrap().read_entries(1..4, None).unwrap();
    assert!(stored == Vec::from_iter((1..4).map(|index| entry(index, 1, noise(5000)))));
}

#[test]
fn blob_files_are_counted_and_deleted_after_a_compaction() {
    let dir = scratch().unwrap();
    let db = database(dir.path(), "raft", &with_blob_files());
    let store = store_with_blobs(&db, unsynced(), None);
    let log_mib = || store.disk_usage().unwrap().log_bytes / MIB;
    assert_eq!((log_mib(), blob_bytes(&db) / MIB), (24, 24));

    compact_keeping(&store.group(1).unwrap(), 0);

    until_blocking("the space", || {
        (log_mib() == 0 && blob_bytes(&db) < MIB).then_some(())
    });
}

#[test]
fn entries_of_an_idle_group_keep_no_blob_file() {
    let dir = scratch().unwrap();
    let db = database(dir.path(), "raft", &with_blob_files());
    let options_of_owner = blob_options(&db);
    let store = store_with_blobs(&db, unsynced(), Some(2));

    compact_keeping(&store.group(1).unwrap(), 0);

    until_blocking("the space", || (blob_bytes(&db) < MIB).then_some(()));
    store.close().unwrap();
    assert_eq!(blob_options(&db), options_of_owner);
    assert_idle_group_is_intact(&db, unsynced());
}

/// The owner sets blob options that the `OPTIONS` file lacks, as after a failure to write it. The
/// store must neither undo them, nor write any options that could overwrite a concurrent change.
#[test]
fn rewrite_keeps_the_blob_options_of_the_owner() {
    let dir = scratch().unwrap();
    let db = database(dir.path(), "raft", &with_blob_files());
    let store = store_with_blobs(&db, unsynced(), Some(2));
    let set = |options: &[_]| {
        db.set_options_cf(&db.cf_handle("raft").unwrap(), options)
            .unwrap()
    };

    let stale_text = std::fs::read(newest_options_file(&db)).unwrap();
    set(&[("blob_garbage_collection_age_cutoff", "0.5")]);
    let options_of_owner = blob_options(&db);
    let file_of_owner = newest_options_file(&db);
    std::fs::write(&file_of_owner, stale_text).unwrap();

    compact_keeping(&store.group(1).unwrap(), 0);
    until_blocking("the space", || (blob_bytes(&db) < MIB).then_some(()));
    store.close().unwrap();
    let file_after_rewrite = newest_options_file(&db);

    // Any change makes RocksDB record the options that are in effect.
    set(&[("max_write_buffer_number", "3")]);
    assert_eq!(blob_options(&db), options_of_owner);
    assert_eq!(file_after_rewrite, file_of_owner);
}

/// With tiered storage, a compaction of RocksDB would make the live entries unreadable.
#[test]
fn blob_files_are_not_rewritten_with_tiered_storage() {
    let option = "preclude_last_level_data_seconds";
    let family_options = with_blob_files().get_options_from_string(format!("{option}=3600"));
    let options = unsynced().with_accepted_db_options([option]);
    let dir = scratch().unwrap();
    let db = database(dir.path(), "raft", &family_options.unwrap());
    let store = store_with_blobs(&db, options.clone(), Some(2));
    let blob_files = || files_in(&db, |name| name.ends_with(".blob"));
    let files_before = blob_files();

    compact_keeping(&store.group(1).unwrap(), 0);

    let reclaim = store.reclaim();
    until_blocking("the reclaimer", || reclaim.is_finished().then_some(()));
    drop(reclaim);
    store.close().unwrap();
    assert_idle_group_is_intact(&db, options);
    assert_eq!(blob_files(), files_before);
}
