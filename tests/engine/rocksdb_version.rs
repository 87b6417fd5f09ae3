//! Stores that another version of RocksDB has opened. They open, or are refused with an error that
//! does not report corruption.

use std::path::{Path, PathBuf};

use crate::common::{copy_store, database_dir, entries, unsynced, wal_files};
use raft_rocks::internal::Reason;
use raft_rocks::{Error, RaftMachineStorage, Result};

fn open(dir: &Path) -> Result<RaftMachineStorage> {
    RaftMachineStorage::open_or_create(dir, unsynced())
}

/// Creates a store as a kill leaves it, with the entries 1 to 5 in an SST file and 6 to 8 in the
/// WAL.
fn make_store(dir: &Path) {
    let live = tempfile::tempdir().unwrap();
    let storage = open(live.path()).unwrap();
    storage.append(&entries(1..6, 1)).unwrap();
    drop(storage);

    // This open flushes the recovered entries to an SST file.
    let storage = open(live.path()).unwrap();
    storage.append(&entries(6..9, 1)).unwrap();
    storage.sync().unwrap();
    copy_store(live.path(), dir);
}

/// Returns the file of the database with the highest name that contains `part`.
fn file(dir: &Path, part: &str) -> PathBuf {
    let files = std::fs::read_dir(database_dir(dir)).unwrap();
    let files = files.map(|file| file.unwrap().path());
    let named = files.filter(|path| path.file_name().unwrap().to_str().unwrap().contains(part));
    named.max().unwrap()
}

fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = std::fs::read(path).unwrap();
    change(&mut bytes);
    std::fs::write(path, bytes).unwrap();
}

/// Makes a newer version the last one that opened the database.
fn set_newer_version(dir: &Path) {
    change(&file(dir, "OPTIONS-"), |bytes| {
        let text = String::from_utf8(bytes.clone()).unwrap();
        let (head, rest) = text.split_once("rocksdb_version=").unwrap();
        let (_, rest) = rest.split_once('\n').unwrap();
        *bytes = format!("{head}rocksdb_version=99.1.2\n{rest}").into();
    });
}

/// The type of a record that is not split into fragments.
const FULL_RECORD: u8 = 1;
/// A record type that RocksDB does not define.
const UNKNOWN_RECORD: u8 = 60;

/// Returns a record of a WAL or MANIFEST with a valid checksum (RocksDB's `db/log_format.h`).
pub fn record(kind: u8, payload: &[u8]) -> Vec<u8> {
    let crc = crc32c::crc32c_append(crc32c::crc32c(&[kind]), payload);
    // RocksDB stores each CRC in this masked form (`util/crc32c.h`).
    let masked = crc.rotate_right(15).wrapping_add(0xa282_ead8);
    let mut record = masked.to_le_bytes().to_vec();
    record.extend((payload.len() as u16).to_le_bytes());
    record.push(kind);
    record.extend(payload);
    record
}

fn add_unknown_edit(dir: &Path) {
    // The tag 12 does not exist in RocksDB 11.8.
    change(&file(dir, "MANIFEST-"), |bytes| {
        bytes.extend(record(FULL_RECORD, &[12, 1, 1]))
    });
}

fn add_unknown_record_to_manifest(dir: &Path) {
    change(&file(dir, "MANIFEST-"), |bytes| {
        bytes.extend(record(UNKNOWN_RECORD, b"later"))
    });
}

fn add_unknown_record_to_log(dir: &Path) {
    let log = wal_files(dir).pop().unwrap();
    let records_end = crate::sync_marker::used(&log);
    change(&log, |bytes| {
        bytes.truncate(records_end);
        bytes.extend(record(UNKNOWN_RECORD, b"later"));
    });
}

fn raise_table_format(dir: &Path) {
    change(&file(dir, ".sst"), |bytes| {
        // An SST file ends with its format version (4 bytes) and a magic number (8 bytes).
        let at = bytes.len() - 12;
        bytes[at..at + 4].copy_from_slice(&8_u32.to_le_bytes());

        // Another format also gives the footer another checksum.
        let checksum_at = bytes.len() - 48;
        bytes[checksum_at] ^= 1;
    });
}

fn truncate_log(dir: &Path) {
    let log = wal_files(dir).pop().unwrap();
    change(&log, |bytes| bytes.truncate(20));
}

fn delete_table(dir: &Path) {
    std::fs::remove_file(file(dir, ".sst")).unwrap();
}

fn delete_current(dir: &Path) {
    std::fs::remove_file(database_dir(dir).join("CURRENT")).unwrap();
}

/// The MANIFEST, the WAL or an SST file has content that this RocksDB does not know. The open must
/// report an unsupported version even if `OPTIONS` names the old one, as after an interrupted first
/// open by the newer version.
#[test]
fn open_reports_content_of_newer_version_without_corruption() {
    let newer: [fn(&Path); 4] = [
        add_unknown_edit,
        add_unknown_record_to_manifest,
        add_unknown_record_to_log,
        raise_table_format,
    ];
    for (number, change) in newer.into_iter().enumerate() {
        for is_last_version in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            make_store(dir.path());
            change(dir.path());
            if is_last_version {
                set_newer_version(dir.path());
            }

            let logs: Vec<_> = wal_files(dir.path()).iter().map(std::fs::read).collect();
            let error = open(dir.path()).map(drop).unwrap_err();
            let expected = if is_last_version { "99.1.2" } else { "unknown" };
            assert!(
                matches!(&error, Error(Reason::UnsupportedRocksDb { found, .. }) if found == expected),
                "{number}: {error:?}"
            );
            assert!(error.is_fatal() && !error.is_corruption(), "{number}");

            // The refused open must leave the WALs unchanged.
            let after: Vec<_> = wal_files(dir.path()).iter().map(std::fs::read).collect();
            assert_eq!(format!("{logs:?}"), format!("{after:?}"), "{number}");
        }
    }
}

/// A truncated WAL or a missing file is reported as corruption. Once `OPTIONS` names a newer
/// RocksDB, it is reported as an unsupported version, because a newer format may look the same.
#[test]
fn open_reports_no_corruption_after_newer_version() {
    for corruption in [truncate_log, delete_table, delete_current] {
        let dir = tempfile::tempdir().unwrap();
        make_store(dir.path());
        corruption(dir.path());

        let error = open(dir.path()).map(drop).unwrap_err();
        assert!(error.is_corruption(), "{error:?}");

        set_newer_version(dir.path());
        let error = open(dir.path()).map(drop).unwrap_err();
        assert!(
            matches!(&error, Error(Reason::UnsupportedRocksDb { .. })),
            "{error:?}"
        );
    }
}

#[test]
fn sound_store_of_newer_version_opens() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    set_newer_version(dir.path());

    assert_eq!(open(dir.path()).unwrap().log_range(), 1..9);
}

/// An empty `CURRENT` next to data is corruption, and harmless in a new store.
#[test]
fn empty_current_is_treated_like_missing_one() {
    for content in ["", "\n"] {
        let dir = tempfile::tempdir().unwrap();
        make_store(dir.path());

        let current = database_dir(dir.path()).join("CURRENT");
        std::fs::write(&current, content).unwrap();
        let empty = open(dir.path()).map(drop).unwrap_err();

        std::fs::remove_file(&current).unwrap();
        let missing = open(dir.path()).map(drop).unwrap_err();
        assert_eq!(empty.to_string(), missing.to_string());

        // A directory with nothing but an empty `CURRENT` becomes a new store.
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(database_dir(dir.path())).unwrap();
        std::fs::write(database_dir(dir.path()).join("CURRENT"), content).unwrap();
        open(dir.path()).unwrap().append(&entries(1..3, 1)).unwrap();
    }
}

/// `CURRENT` or the MANIFEST exists, but cannot be read. The open must report an I/O error.
///
/// Regression: a file that could not be examined counted as missing, which looks like corruption.
#[test]
fn unreadable_file_is_no_corruption() {
    for name in ["CURRENT", "MANIFEST-"] {
        let dir = tempfile::tempdir().unwrap();
        make_store(dir.path());
        let path = file(dir.path(), name);
        std::fs::remove_file(&path).unwrap();
        // A link to itself makes every access fail, even for root, which ignores permissions.
        std::os::unix::fs::symlink(&path, &path).unwrap();

        let error = open(dir.path()).map(drop).unwrap_err();
        assert!(matches!(&error, Error(Reason::Io { .. })), "{error:?}");
        assert!(!error.is_corruption());
    }
}

/// RocksDB 11.8.1 mishandles recycled WALs under `optimize_manifest_for_recovery`, and plans to
/// enable that behaviour permanently. This test fails on an upgrade to such a version.
#[test]
fn optimized_recovery_is_still_an_option_and_off() {
    let dir = raft_rocks_testkit::scratch().unwrap();
    let store = raft_rocks::RaftStore::create(&dir, raft_rocks_testkit::small_files()).unwrap();

    let files = store.database().path().read_dir().unwrap().flatten();
    let mut files = files.filter(|file| file.file_name().to_string_lossy().starts_with("OPTIONS-"));
    let options = std::fs::read_to_string(files.next().unwrap().path()).unwrap();

    assert!(options.contains("optimize_manifest_for_recovery=false"));
}
