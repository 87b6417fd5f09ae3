//! Checks at open. Each violation is refused with the key, the expected and the found value.

use std::path::Path;

use crate::common::{
    self, conf_state, database_dir, entries, hard_state, snapshot, tamper, unsynced,
};
use raft::Storage;
use raft_rocks::internal::record::{self, FirstIndex, HardState, LastIndex, UncommitIndex};
use raft_rocks::internal::{CorruptionKind, Reason};
use raft_rocks::keys::{self, Meta};
use raft_rocks::{Error, RaftMachineStorage, RaftStore, Result, StoreOptions, VerifyOnOpen};
use raft_rocks_testkit::Records;

/// Creates a store with the entries 3 to 5 of term 2 and 6 to 9 of term 3. The entries 1 and 2 of
/// term 1 are compacted. The snapshot is at index 4, the applied index is 5, and the commit index
/// is 6.
fn make_store(dir: &Path) {
    let storage = RaftMachineStorage::open_or_create(dir, unsynced()).unwrap();
    storage
        .initialize_with_conf_state((vec![1, 2, 3], vec![]))
        .unwrap();
    storage.append(&entries(1..3, 1)).unwrap();
    storage.append(&entries(3..6, 2)).unwrap();
    storage.append(&entries(6..10, 3)).unwrap();
    storage.set_hard_state(&hard_state(3, 1, 6)).unwrap();
    storage.set_applied(5).unwrap();
    storage
        .create_snapshot(4, &conf_state(&[1, 2, 3]), b"state at 4")
        .unwrap();
    storage.compact(3).unwrap();
}

fn open(dir: &Path, verify: VerifyOnOpen) -> Result<RaftMachineStorage> {
    let mut options = unsynced();
    options.verify = verify;
    RaftMachineStorage::open_or_create(dir, options)
}

/// Corrupts the store of `make_store`, and asserts that a full open reports corruption at `key`.
fn assert_refused_at(key: &[u8], corruption: impl FnOnce(&Records)) {
    let error =
        open_tampered(VerifyOnOpen::Full, corruption).expect_err("the corruption was not noticed");
    let named = keys::display(key);
    assert!(
        matches!(&error, Error(Reason::Corruption { key, .. }) if *key == named),
        "{named}: {error}"
    );
}

/// Creates the store of `make_store`, lets `corruption` change its records, and opens it.
fn open_tampered(
    verify: VerifyOnOpen,
    corruption: impl FnOnce(&Records),
) -> Result<RaftMachineStorage> {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    tamper(dir.path(), corruption);
    open(dir.path(), verify)
}

/// Returns the stored form of an entry of group 0, with a valid checksum.
fn encoded_entry(index: u64, term: u64) -> Vec<u8> {
    let mut out = Vec::new();
    record::encode_entry(0, &common::entry(index, term, "x"), &mut out).unwrap();
    out
}

#[test]
fn open_restores_an_intact_store() {
    for verify in [VerifyOnOpen::Full, VerifyOnOpen::Quick] {
        let storage = open_tampered(verify, |_| {}).unwrap();
        assert_eq!(storage.log_range(), 3..10);
        assert_eq!(storage.applied_index(), 5);
        assert_eq!(storage.hard_state().commit, 6);

        // The store also keeps the term of entry 2, the last compacted one.
        let terms: Vec<u64> = (2..=9).map(|i| storage.term_at(i).unwrap()).collect();
        assert_eq!(terms, [1, 2, 2, 2, 3, 3, 3, 3], "{verify:?}");
        assert_eq!(storage.read_entries(3..10, None).unwrap().len(), 7);
    }
}

#[test]
fn open_refuses_any_record_with_a_flipped_bit() {
    let metas = Meta::ALL.map(|meta| keys::meta(0, meta));
    let all = metas
        .into_iter()
        .chain((3..10).map(|index| keys::entry(0, index)));

    for key in all {
        assert_refused_at(&key, |db| {
            let mut value = db.get(&key).unwrap().unwrap();
            let middle = value.len() / 2;
            value[middle] ^= 0x10;
            db.put(&key, value).unwrap();
        });
    }
}

#[test]
fn open_refuses_missing_records() {
    let required = [
        Meta::FirstIndex,
        Meta::LastIndex,
        Meta::HardState,
        Meta::ConfState,
        Meta::UncommitIndex,
    ];
    for key in required.map(|meta| keys::meta(0, meta)) {
        assert_refused_at(&key, |db| db.delete(&key).unwrap());
    }
}

#[test]
fn open_names_the_index_of_a_missing_entry() {
    // The first, a middle and the last entry of the log.
    for index in [3, 6, 9] {
        assert_refused_at(&keys::entry(0, index), |db| {
            db.delete(keys::entry(0, index)).unwrap()
        });
    }
}

/// The log ends at index 9. A stray entry is stored directly after it, or far after it.
#[test]
fn open_refuses_entries_after_the_last_index() {
    assert_refused_at(&keys::entry(0, 10), |db| {
        db.put(keys::entry(0, 10), encoded_entry(10, 3)).unwrap()
    });
    assert_refused_at(&keys::entry(0, 400), |db| {
        db.put(keys::entry(0, 400), encoded_entry(400, 3)).unwrap()
    });
}

/// The key of entry 7 holds an intact record of entry 8.
#[test]
fn open_refuses_an_entry_under_the_key_of_another() {
    assert_refused_at(&keys::entry(0, 7), |db| {
        db.put(keys::entry(0, 7), encoded_entry(8, 3)).unwrap()
    });
}

/// Entry 7 is rewritten with term 2, although entry 6 has term 3.
#[test]
fn open_refuses_decreasing_terms() {
    assert_refused_at(&keys::entry(0, 7), |db| {
        db.put(keys::entry(0, 7), encoded_entry(7, 2)).unwrap()
    });
}

/// The log has the entries 3 to 9, and ends in term 3. Each case stores a wrong first or last index
/// record with a valid checksum.
#[test]
fn open_refuses_bounds_that_contradict_the_log() {
    let last = |last_index, last_term| {
        record::encode_meta(
            0,
            &LastIndex {
                last_index,
                last_term,
                commit: 0,
            },
        )
    };

    // The last index is too high, so entry 10 seems to be missing.
    assert_refused_at(&keys::entry(0, 10), |db| {
        db.put(keys::meta(0, Meta::LastIndex), last(10, 3)).unwrap();
    });

    // The last index is too low, so entry 9 lies after the end.
    assert_refused_at(&keys::entry(0, 9), |db| {
        db.put(keys::meta(0, Meta::LastIndex), last(8, 3)).unwrap();
    });

    // The last term is not the term of entry 9.
    assert_refused_at(&keys::meta(0, Meta::LastIndex), |db| {
        db.put(keys::meta(0, Meta::LastIndex), last(9, 4)).unwrap();
    });

    // The log would end before its first index.
    assert_refused_at(&keys::meta(0, Meta::LastIndex), |db| {
        db.put(keys::meta(0, Meta::LastIndex), last(1, 1)).unwrap();
    });

    // The last compacted index must directly precede the first index, so it should be 2.
    let first = FirstIndex {
        first_index: 3,
        truncated_index: 1,
        truncated_term: 1,
        former_members: Vec::new(),
    };
    assert_refused_at(&keys::meta(0, Meta::FirstIndex), |db| {
        db.put(
            keys::meta(0, Meta::FirstIndex),
            record::encode_meta(0, &first),
        )
        .unwrap();
    });
}

/// Writes `commit` to all three records that hold the commit index, so that they agree. Their other
/// fields keep the values of `make_store`.
fn put_commit(db: &Records, commit: u64) {
    let state = HardState {
        term: 3,
        vote: 1,
        commit,
    };
    let uncommit = UncommitIndex {
        uncommit_index: commit + 1,
    };
    let last = LastIndex {
        last_index: 9,
        last_term: 3,
        commit,
    };
    db.put(
        keys::meta(0, Meta::LastIndex),
        record::encode_meta(0, &last),
    )
    .unwrap();
    db.put(
        keys::meta(0, Meta::HardState),
        record::encode_meta(0, &state),
    )
    .unwrap();
    db.put(
        keys::meta(0, Meta::UncommitIndex),
        record::encode_meta(0, &uncommit),
    )
    .unwrap();
}

/// raft-rs would panic at its start with such a commit index. The log has entries 3 to 9.
#[test]
fn open_refuses_a_commit_index_outside_the_log() {
    for commit in [0, 1, 10, u64::MAX - 1] {
        let error = open_tampered(VerifyOnOpen::Full, |db| put_commit(db, commit)).unwrap_err();
        assert!(
            matches!(
                error,
                Error(Reason::Corruption {
                    kind: CorruptionKind::Group,
                    ..
                })
            ),
            "{error}"
        );
    }
}

/// The commit index is lowered to 4, which is in the log but below the applied index 5.
#[test]
fn open_refuses_a_commit_index_below_the_applied_index() {
    let error = open_tampered(VerifyOnOpen::Full, |db| put_commit(db, 4)).unwrap_err();
    assert!(
        matches!(
            error,
            Error(Reason::Corruption {
                kind: CorruptionKind::Group,
                ..
            })
        ),
        "{error}"
    );
}

/// The record `uncommit_index` implies a commit index of 8, while the other records say 6.
#[test]
fn open_refuses_contradicting_commit_records() {
    assert_refused_at(&keys::meta(0, Meta::UncommitIndex), |db| {
        let wrong = UncommitIndex { uncommit_index: 9 };
        db.put(
            keys::meta(0, Meta::UncommitIndex),
            record::encode_meta(0, &wrong),
        )
        .unwrap();
    });
}

/// The last entry, 9, is missing, or a stray entry lies directly or far behind it.
#[test]
fn quick_open_detects_corruption_at_the_end_of_the_log() {
    let at_the_end = |db: &Records| db.delete(keys::entry(0, 9)).unwrap();
    assert!(open_tampered(VerifyOnOpen::Quick, at_the_end).is_err());

    let past_the_end = |db: &Records| db.put(keys::entry(0, 10), encoded_entry(10, 3)).unwrap();
    assert!(open_tampered(VerifyOnOpen::Quick, past_the_end).is_err());

    let far_past = |db: &Records| db.put(keys::entry(0, 400), encoded_entry(400, 3)).unwrap();
    assert!(open_tampered(VerifyOnOpen::Quick, far_past).is_err());
}

/// Entry 77 of 1,000 applied entries is missing. A quick open succeeds, and only a read that
/// includes this entry fails. A full open is refused.
#[test]
fn read_detects_corruption_that_the_quick_open_skips() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..1001, 1)).unwrap();
    storage.set_applied(1000).unwrap();
    drop(storage);

    tamper(dir.path(), |db| db.delete(keys::entry(0, 77)).unwrap());

    let storage = open(dir.path(), VerifyOnOpen::Quick).unwrap();
    assert!(matches!(
        storage.read_entries(70..80, None),
        Err(Error(Reason::Corruption { .. }))
    ));
    let after_gap = storage.read_entries(78..1001, None).unwrap();
    assert_eq!(after_gap.len(), 1001 - 78);

    drop(storage);
    assert!(open(dir.path(), VerifyOnOpen::Full).is_err());
}

#[test]
fn open_refuses_a_newer_format_record() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    tamper(dir.path(), |db| {
        let newer = record::StoreFormat {
            version: record::STORE_VERSION + 1,
            store_id: vec![7; 16],
            owns_database: true,
            ..Default::default()
        };
        db.put(keys::FORMAT, record::encode_format(&newer)).unwrap();
    });

    let error = open(dir.path(), VerifyOnOpen::Full).unwrap_err();
    assert!(
        matches!(
            error,
            Error(Reason::UnsupportedFormat {
                found: 9,
                supported: 8
            })
        ),
        "{error}"
    );
}

#[test]
fn open_refuses_records_without_a_format() {
    assert_refused_at(keys::FORMAT, |db| db.delete(keys::FORMAT).unwrap());
}

#[test]
fn open_refuses_a_locked_directory() {
    let dir = tempfile::tempdir().unwrap();
    let first = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();

    let error = RaftStore::open_or_create(dir.path(), unsynced()).unwrap_err();
    assert!(
        matches!(error, Error(Reason::Locked { .. })) && error.is_retryable(),
        "{error}"
    );

    let clone = first.clone();
    drop(first);
    assert!(
        RaftStore::open_or_create(dir.path(), unsynced()).is_err(),
        "locked by a clone"
    );

    drop(clone);
    RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
}

#[test]
fn invalid_options_create_no_directory() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let mut options = StoreOptions::default();
    options.memtable_bytes = Some(0);

    assert!(RaftStore::open_or_create(&path, options).is_err());
    assert!(!path.exists());
}

/// Group 1 loses its entry 2. Group 2 must still open, and group 1 can be destroyed to start empty.
#[test]
fn corrupt_group_leaves_other_groups_usable() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    for id in [1, 2] {
        store.group(id).unwrap().append(&entries(1..4, 1)).unwrap();
    }
    drop(store);

    tamper(dir.path(), |db| db.delete(keys::entry(1, 2)).unwrap());

    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    assert!(store.group(1).is_err());
    assert_eq!(store.group(2).unwrap().last_index().unwrap(), 3);

    store.destroy_group(1).unwrap();
    assert_eq!(
        store.group(1).unwrap().last_index().unwrap(),
        0,
        "destroyed despite the corruption"
    );
}

/// The snapshot record claims term 9 for index 4, but entry 4 has term 2.
#[test]
fn open_refuses_a_snapshot_that_contradicts_the_log() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    tamper(dir.path(), |db| {
        let wrong = record::SnapshotRecord {
            index: 4,
            term: 9,
            conf_state: (&conf_state(&[1])).into(),
            ..record::SnapshotRecord::default()
        };
        db.put(
            keys::meta(0, Meta::Snapshot),
            record::encode_meta(0, &wrong),
        )
        .unwrap();
    });

    let error = open(dir.path(), VerifyOnOpen::Full).unwrap_err();
    assert!(
        matches!(
            error,
            Error(Reason::Corruption {
                kind: CorruptionKind::Group,
                ..
            })
        ),
        "{error}"
    );
}

/// A full open must notice a flipped bit in the snapshot file, and even a quick open must notice
/// that the file is missing.
#[test]
fn open_refuses_a_corrupt_snapshot_file() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    // A snapshot of more than 64 KiB is stored in a file.
    storage
        .apply_snapshot(&snapshot(5, 2, &[1, 2], vec![7; 300_000]))
        .unwrap();
    drop(storage);

    let path = common::snapshot_files(dir.path()).pop().unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[200_000] ^= 1;
    std::fs::write(&path, &bytes).unwrap();

    let error = open(dir.path(), VerifyOnOpen::Full).unwrap_err();
    assert!(
        matches!(
            error,
            Error(Reason::Corruption {
                kind: CorruptionKind::SnapshotFile,
                ..
            })
        ),
        "{error}"
    );

    std::fs::remove_file(&path).unwrap();
    assert!(
        open(dir.path(), VerifyOnOpen::Quick).is_err(),
        "a missing file"
    );
}

/// RocksDB's file `CURRENT`, which names the MANIFEST, is deleted, alone or with the WALs. The open
/// must report the missing file.
///
/// Regression: RocksDB created a new database over the remains of the old one.
#[test]
fn open_refuses_a_database_without_current() {
    for without_logs in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        make_store(dir.path());
        std::fs::remove_file(database_dir(dir.path()).join("CURRENT")).unwrap();
        if without_logs {
            for log in common::wal_files(dir.path()) {
                std::fs::remove_file(log).unwrap();
            }
        }

        let error = open(dir.path(), VerifyOnOpen::Full).unwrap_err();
        let kind = CorruptionKind::CurrentMissing;
        assert!(
            matches!(error, Error(Reason::Corruption { kind: found, .. }) if found == kind),
            "{error}"
        );
    }
}

/// The directory has the files that a kill during the first open leaves behind.
#[test]
fn open_completes_an_interrupted_creation() {
    let dir = tempfile::tempdir().unwrap();
    let database = database_dir(dir.path());
    std::fs::create_dir_all(&database).unwrap();
    for name in ["MANIFEST-000001", "IDENTITY", "000001.dbtmp", "LOCK", "LOG"] {
        std::fs::write(database.join(name), "").unwrap();
    }

    RaftMachineStorage::open_or_create(dir.path(), unsynced())
        .unwrap()
        .append(&entries(1..3, 1))
        .unwrap();
}

/// Groups 0, 3 and 4 each have a snapshot file, and group 3 or group 0 loses its first index
/// record. The store must still list all three groups, and keep all three files.
///
/// Regression: the open deleted the files of a corrupt group as unreferenced.
#[test]
fn open_keeps_the_snapshot_files_of_a_corrupt_group() {
    for corrupt_group in [3, 0] {
        let dir = tempfile::tempdir().unwrap();
        let mut options = unsynced();
        options.snapshot_inline_bytes_max = 0;
        let store = RaftStore::open_or_create(dir.path(), options).unwrap();
        for id in [0, 3, 4] {
            let group = store.group(id).unwrap();
            group.append(&entries(1..10, 1)).unwrap();
            group
                .create_snapshot(5, &conf_state(&[1]), b"state")
                .unwrap();
        }
        drop(store);

        tamper(dir.path(), |db| {
            db.delete(keys::meta(corrupt_group, Meta::FirstIndex))
                .unwrap();

            // An unknown key in group 3 must not hide group 4. Each key of group 3 begins with
            // "/group/" and the id.
            let prefix_len = "/group/".len() + size_of::<u64>();
            let unknown_key = [&keys::meta(3, Meta::FirstIndex)[..prefix_len], b"/a"].concat();
            db.put(unknown_key, "x").unwrap();
        });

        let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
        assert_eq!(store.groups().unwrap(), [0, 3, 4]);
        assert!(store.group(corrupt_group).is_err());
        assert_eq!(common::snapshot_files(dir.path()).len(), 3);
    }
}

/// The MANIFEST ends with a record header in the format of recycled WALs. RocksDB 11.8 hangs on
/// such a header in a file that began in the ordinary format, so the store must refuse it first.
///
/// Regression: the open looked for such headers in WALs, but not in the MANIFEST.
#[test]
fn open_refuses_a_manifest_that_hangs_rocksdb() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());

    let database = database_dir(dir.path());
    let current = std::fs::read_to_string(database.join("CURRENT")).unwrap();
    let manifest = database.join(current.trim_end());
    let mut bytes = std::fs::read(&manifest).unwrap();
    // An arbitrary checksum (4 bytes), the length 0 (2 bytes), and the recycled record type 5.
    bytes.extend([7, 7, 7, 7, 0, 0, 5]);
    std::fs::write(&manifest, bytes).unwrap();

    // The open runs on another thread, so that a hang fails the test.
    let (opened, outcome) = std::sync::mpsc::channel();
    let path = dir.path().to_owned();
    std::thread::spawn(move || opened.send(open(&path, VerifyOnOpen::Full).map(|_| ())));
    let outcome = outcome.recv_timeout(std::time::Duration::from_secs(60));

    let error = outcome.expect("the open hangs").unwrap_err();
    assert!(
        matches!(&error, Error(Reason::Corruption { key, .. }) if key.contains("MANIFEST")),
        "{error}"
    );
}

/// The error must name the file `CURRENT`. RocksDB itself would only say "no such file".
#[test]
fn open_refuses_current_without_a_manifest_name() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());

    for named in ["MANIFEST-000099\n", "", "/dev/zero\n"] {
        std::fs::write(database_dir(dir.path()).join("CURRENT"), named).unwrap();
        let error = open(dir.path(), VerifyOnOpen::Full).map(drop).unwrap_err();
        assert!(
            matches!(&error, Error(Reason::Corruption { key, .. }) if key.contains("CURRENT")),
            "{error}"
        );
    }
}

fn manifest_of(dir: &Path) -> std::path::PathBuf {
    let database = database_dir(dir);
    let current = std::fs::read_to_string(database.join("CURRENT")).unwrap();
    database.join(current.trim_end())
}

/// Appends a torn write to the MANIFEST: a header with zeros in place of its payload. Returns the
/// path and the new contents of the file.
fn tear_manifest(dir: &Path) -> (std::path::PathBuf, Vec<u8>) {
    let manifest = manifest_of(dir);
    let mut bytes = std::fs::read(&manifest).unwrap();
    // An arbitrary checksum (4 bytes), the length 40 (2 bytes), and type 1, a whole record.
    bytes.extend([7, 7, 7, 7, 40, 0, 1]);
    bytes.extend([0; 40]);
    std::fs::write(&manifest, &bytes).unwrap();
    (manifest, bytes)
}

/// The last record of the MANIFEST is torn. The store must open with its whole log.
///
/// Regression: a power cut during a write to the MANIFEST left the new length, but only one of two
/// pages. RocksDB 11.8 refused the store, although nothing was lost.
#[test]
fn open_truncates_a_torn_write_at_the_end_of_the_manifest() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    tear_manifest(dir.path());

    let storage = open(dir.path(), VerifyOnOpen::Full).unwrap();
    assert_eq!(storage.log_range(), 3..10);
}

/// The MANIFEST ends in a torn write, which a successful open would cut off. The WALs are emptied
/// so that the open is refused, and the torn write must then remain.
#[test]
fn refused_open_leaves_a_torn_manifest_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    let (manifest, bytes) = tear_manifest(dir.path());
    for file in std::fs::read_dir(database_dir(dir.path())).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|kind| kind == "log") {
            std::fs::write(path, b"").unwrap();
        }
    }

    let error = open(dir.path(), VerifyOnOpen::Full).map(drop).unwrap_err();
    assert!(
        matches!(error, Error(Reason::AcknowledgedWritesLost { .. })),
        "{error}"
    );
    assert_eq!(std::fs::read(&manifest).unwrap(), bytes);
}

#[test]
fn open_refuses_corruption_in_the_middle_of_the_manifest() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    let manifest = manifest_of(dir.path());
    let mut bytes = std::fs::read(&manifest).unwrap();
    // Byte 9 is in the payload of the first record, after its header of 7 bytes.
    bytes[9] ^= 1;
    std::fs::write(&manifest, &bytes).unwrap();

    let error = open(dir.path(), VerifyOnOpen::Full).map(drop).unwrap_err();
    assert!(
        matches!(
            &error,
            Error(Reason::Corruption {
                kind: CorruptionKind::Database,
                ..
            })
        ),
        "{error}"
    );
}
