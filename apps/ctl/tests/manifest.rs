//! Repairs of stores whose MANIFEST has an invalid record.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

mod common;

use std::fs;
use std::path::{Path, PathBuf};

use common::{LOST, contents, entries, files, on, open};
use raft_rocks::{ErrorKind, RaftStore, StoreOptions};

const REPAIR: &[&str] = &["repair", "--yes", "--accept-loss"];

fn manifest_of(store: &Path) -> PathBuf {
    let current = fs::read_to_string(store.join("db/CURRENT")).unwrap();
    store.join("db").join(current.trim_end())
}

fn store_id(store: &Path) -> [u8; 16] {
    let scratch = tempfile::tempdir().unwrap();
    let view = raft_rocks::tools::View::open(store, None, scratch.path()).unwrap();
    view.sync_marker().unwrap().unwrap().store_id
}

/// Creates a store with the entries 1 to 20, and zeroes the start of the edits that flush the last
/// ten. The sync marker is that of the first ten, as a power cut can leave it.
fn store_with_zeroed_flush(store: &Path) {
    open(store)
        .group(0)
        .unwrap()
        .append(&entries(1..11, 1))
        .unwrap();

    let opened = open(store);
    raft_rocks_testkit::settle(&opened);
    let old_marker = fs::read(store.join("sync-marker")).unwrap();
    let old_len = fs::read(manifest_of(store)).unwrap().len();
    opened
        .group(0)
        .unwrap()
        .append(&entries(11..21, 1))
        .unwrap();
    opened.close().unwrap();

    let mut bytes = fs::read(manifest_of(store)).unwrap();
    bytes[old_len..][..10].fill(0);
    fs::write(manifest_of(store), bytes).unwrap();
    fs::write(store.join("sync-marker"), old_marker).unwrap();
}

#[test]
fn repair_cuts_a_manifest_only_if_the_loss_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    store_with_zeroed_flush(&store);
    let old_id = store_id(&store);
    let before = contents(&store);

    let refused = on(&store, &["repair", "--yes", "--json"]);
    assert_eq!(refused.codes(), ["manifest-corrupt"], "{refused}");
    assert_eq!(refused.json()["outcome"], "not accepted", "{refused}");
    assert_eq!(contents(&store), before);

    let repaired = on(&store, REPAIR);
    assert_eq!(repaired.code, 0, "{repaired}");
    assert_ne!(store_id(&store), old_id);
    assert_eq!(open(&store).group(0).unwrap().log_range(), 1..11);
}

/// The repair stops after its cut, which has removed the only evidence of the lost entries.
#[test]
fn interrupted_cut_leaves_a_refused_store_and_can_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    store_with_zeroed_flush(&store);
    let uncut_len = fs::read(manifest_of(&store)).unwrap().len();

    // RocksDB cannot open the database while its lock file is a directory.
    let lock = store.join("db/LOCK");
    fs::remove_file(&lock).unwrap();
    fs::create_dir(&lock).unwrap();
    let undo = dir.path().join("undo");
    let failed = on(
        &store,
        &[REPAIR, &["--undo", undo.to_str().unwrap()]].concat(),
    );
    assert_ne!(failed.code, 0, "{failed}");
    assert!(fs::read(manifest_of(&store)).unwrap().len() < uncut_len);
    fs::remove_dir(&lock).unwrap();

    let error = RaftStore::open(&store, StoreOptions::default()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corruption, "{error}");

    let repaired = on(&store, REPAIR);
    assert_eq!(repaired.code, 0, "{repaired}");
    assert_eq!(open(&store).group(0).unwrap().log_range(), 1..11);
}

#[test]
fn repair_offers_no_cut_whose_sst_files_are_gone() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    store_with_zeroed_flush(&store);
    fs::remove_file(&files(&store, ".sst")[1]).unwrap();

    let refused = on(&store, &[REPAIR, &["--json"]].concat());
    assert_eq!(refused.code, LOST, "{refused}");
    assert_eq!(refused.json()["outcome"], "impossible", "{refused}");
}

/// Regression: the repair cut only the WAL, and RocksDB then refused the MANIFEST.
#[test]
fn repair_of_a_wal_also_cuts_a_torn_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    common::make_store(&store);
    common::flip_bit(&files(&store, ".log").pop().unwrap(), 20);

    // The header has an arbitrary checksum, the length 2, and the type of a whole record.
    let mut bytes = fs::read(manifest_of(&store)).unwrap();
    bytes.extend([7, 7, 7, 7, 2, 0, 1, 0, 0]);
    fs::write(manifest_of(&store), bytes).unwrap();

    let repaired = on(&store, REPAIR);
    assert_eq!(repaired.code, 0, "{repaired}");
    open(&store).group(0).unwrap();
}

/// Regression: there was no repair if the remaining edits had flushed only some column families.
#[test]
fn repair_leaves_out_a_flush_whose_last_edit_is_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    for indexes in [1..11, 11..21] {
        let storage = open(&store).group(0).unwrap();
        raft_rocks_testkit::settle(storage.store());
        storage.append(&entries(indexes, 1)).unwrap();
        storage.close().unwrap();
    }

    // Each run of zeros ends the valid edits at another place in the last flush.
    let len = fs::read(manifest_of(&store)).unwrap().len();
    let mut repairs = 0;
    for distance in [1, 100, 200, 300] {
        let copy = dir.path().join(distance.to_string());
        common::copy_store(&store, &copy);
        let mut bytes = fs::read(manifest_of(&copy)).unwrap();
        bytes[len - distance..].fill(0);
        fs::write(manifest_of(&copy), bytes).unwrap();

        let repaired = on(&copy, REPAIR);
        assert_eq!(repaired.code, 0, "{repaired}");

        let is_repaired = store_id(&copy) != store_id(&store);
        let end = if is_repaired { 11 } else { 21 };
        assert_eq!(open(&copy).group(0).unwrap().log_range(), 1..end);
        repairs += u32::from(is_repaired);
    }
    assert!(repairs > 0);
}
