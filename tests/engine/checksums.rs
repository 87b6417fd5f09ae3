//! The default open, which verifies SST files by their checksums and falls back to a scan.

use std::fs;
use std::path::{Path, PathBuf};

use log::Level;
use raft_rocks::rocksdb::LiveFile;
use raft_rocks::{COLUMN_FAMILIES, RaftStore, Result, VerifyOnOpen, keys};
use raft_rocks_testkit::{scratch, settle, small_files};

use crate::common::{conf_state, copy_store, entry_of_size, logging, snapshot_files};

const ENTRIES_PER_FILE: u64 = 100;

/// The bytes of data in an entry, unless a test needs large files.
const ENTRY_LEN: usize = 1000;

/// Creates a group with the applied entries 1 to 300 in three SST files, and a snapshot file at
/// index 200. Returns the store and these SST files, oldest first.
fn create(dir: &Path, group: u64, entry_len: usize) -> (RaftStore, Vec<LiveFile>) {
    let store = RaftStore::create(dir, small_files().with_memtable_bytes(32 << 20)).unwrap();
    let log = store.group(group).unwrap();
    for file in 0..3 {
        let indexes = file * ENTRIES_PER_FILE + 1..=(file + 1) * ENTRIES_PER_FILE;
        log.append(&Vec::from_iter(
            indexes.map(|index| entry_of_size(index, 1, entry_len)),
        ))
        .unwrap();
        store.seal_segment().unwrap();
    }
    log.create_snapshot(200, &conf_state(&[1]), &[7; 100_000])
        .unwrap();
    log.set_applied(300).unwrap();
    settle(&store);

    // The last two of the store's column families hold the entries.
    let mut files = store.raw_database().live_files().unwrap();
    files.retain(|file| COLUMN_FAMILIES[2..].contains(&&*file.column_family_name));
    files.sort_by_key(|file| file.start_key.clone());
    assert_eq!(files.len(), 3);
    (store, files)
}

fn path_of(dir: &Path, file: &LiveFile) -> PathBuf {
    dir.join(format!("db{}", file.name))
}

/// Flips a bit in the middle of a file. A second call repairs it.
fn flip(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Opens a copy, because a store remembers the corruption that it has found. Returns the log lines.
fn open_copy(dir: &Path, group: u64, verify: VerifyOnOpen) -> Result<String> {
    let copy = scratch().unwrap();
    copy_store(dir, copy.path());

    let mut opened = Ok(());
    let lines = logging::lines(Level::Debug, || {
        let store = RaftStore::open(&copy, small_files().with_verify(verify));
        opened = store.and_then(|store| store.group(group).map(drop));
    });
    opened.map(|()| lines.join("\n"))
}

/// Asserts that the default open reports corruption in `group`, at the same index as a full scan.
#[track_caller]
fn assert_refused_like_full(dir: &Path, group: u64) {
    let [default, full] = [VerifyOnOpen::default(), VerifyOnOpen::Full]
        .map(|verify| open_copy(dir, group, verify).unwrap_err());

    assert!(
        default.is_corruption() && default.index().is_some(),
        "{default}"
    );
    assert_eq!(default.group(), Some(group));
    assert_eq!(default.index(), full.index());
}

#[test]
fn intact_log_opens_without_a_scan_if_its_files_have_checksums() {
    for group in [0, 1] {
        let dir = scratch().unwrap();
        drop(create(dir.path(), group, ENTRY_LEN));

        let lines = open_copy(dir.path(), group, VerifyOnOpen::default()).unwrap();

        // The debug messages tell how many entries the open has scanned.
        let expected = ["verified 3 SST files", "replayed", "and 0 entries"];
        assert!(expected.iter().all(|part| lines.contains(part)), "{lines}");
    }
}

/// Flips a bit in each SST file and the snapshot file in turn. The default open must name the same
/// group and index as a full scan. Entries of 120,000 bytes make the files large enough to be
/// verified by several threads.
#[test]
fn each_altered_file_is_refused_with_the_location_of_a_full_scan() {
    for (group, entry_len) in [(0, ENTRY_LEN), (1, ENTRY_LEN), (1, 120_000)] {
        let dir = scratch().unwrap();
        let (store, files) = create(dir.path(), group, entry_len);
        store.close().unwrap();
        let snapshot = dir
            .path()
            .join("snapshots")
            .join(&snapshot_files(dir.path())[0]);

        for path in files
            .iter()
            .map(|file| path_of(dir.path(), file))
            .chain([snapshot])
        {
            flip(&path);
            assert_refused_like_full(dir.path(), group);
            flip(&path);
        }
    }
}

/// A bit flips near entry 50, after a compaction to index 90. The file no longer matches its
/// checksum, so the open scans the 211 live entries (90 to 300), and succeeds.
#[test]
fn corruption_of_compacted_entries_is_harmless() {
    let dir = scratch().unwrap();
    let (store, files) = create(dir.path(), 1, ENTRY_LEN);
    store.group(1).unwrap().compact(90).unwrap();
    store.close().unwrap();
    flip(&path_of(dir.path(), &files[0]));

    let lines = open_copy(dir.path(), 1, VerifyOnOpen::default()).unwrap();

    assert!(lines.contains("and 211 entries"), "{lines}");
}

/// Entries 101 to 200 are lost through RocksDB, so all checksums stay valid: either their SST file
/// is deleted, or the extent record that tells the store where they are. Both the default and the
/// full open must report the missing entries.
#[test]
fn file_or_extent_that_was_deleted_through_rocksdb_is_missed_by_no_open() {
    for (group, drops_file) in [(0, true), (1, true), (1, false)] {
        let dir = scratch().unwrap();
        let (store, files) = create(dir.path(), group, ENTRY_LEN);

        let paused = store.pause_reclaiming();
        let rocks = store.raw_database();
        if drops_file {
            let file = files[1].clone();
            let family = rocks.cf_handle(&file.column_family_name).unwrap();
            rocks
                .delete_file_in_range_cf(&family, file.start_key.unwrap(), file.end_key.unwrap())
                .unwrap();
        } else {
            let states = rocks.cf_handle(COLUMN_FAMILIES[1]).unwrap();
            rocks
                .delete_cf(&states, keys::extent(group, ENTRIES_PER_FILE + 1))
                .unwrap();
        }

        drop(paused);
        store.close().unwrap();

        assert_refused_like_full(dir.path(), group);
    }
}

/// Entry 150 is overwritten through RocksDB. The checksums of the SST files stay valid, so the
/// default open may miss the change. A full open and a read must report it.
#[test]
fn applied_entry_that_was_changed_through_rocksdb_is_found_by_a_read_or_a_full_open() {
    let dir = scratch().unwrap();
    let (store, files) = create(dir.path(), 0, ENTRY_LEN);
    let rocks = store.raw_database();
    rocks
        .put_cf(
            &rocks.cf_handle(&files[0].column_family_name).unwrap(),
            keys::entry(0, 150),
            b"other",
        )
        .unwrap();
    store.close().unwrap();

    let full = open_copy(dir.path(), 0, VerifyOnOpen::Full);
    let log = RaftStore::open(&dir, small_files()).unwrap().group(0);
    let read = log.and_then(|log| log.read_entries(1..301, None));

    assert_eq!(full.unwrap_err().index(), Some(150));
    assert_eq!(read.unwrap_err().index(), Some(150));
}
