//! Corruption of plain WALs; `wal_recycling` covers recycled ones. A hole can swallow hard
//! states, which neither the entries nor the last sequence number would show.

use std::path::{Path, PathBuf};

use crate::common::{self, copy_live, database_dir, entries, hard_state, wal_files};
use raft::Storage;
use raft_rocks::internal::{CorruptionKind, Reason};
use raft_rocks::rocksdb::{self, DB};
use raft_rocks::{Error, RaftMachineStorage, StoreOptions};
use raft_rocks_testkit::{Effort, brief_and_thorough};

/// The length of a block of a WAL. A write that crosses blocks is split into several records.
const BLOCK: usize = 32 << 10;
/// A record header has a checksum (4 bytes), the payload's length (2, little-endian) and a type
/// (1).
const HEADER_LEN: usize = 7;
/// The offset of the type in a record header.
const TYPE_OFFSET: usize = 6;
/// The term of the last entries that `fill` writes. Its last hard state has the term before.
const TERMS: u64 = 10_000;
/// Record types: a whole write, or its first fragment.
const STARTS: [u8; 2] = [1, 2];

fn unsynced() -> StoreOptions {
    let mut options = common::unsynced();
    options.recycle_wal = false;
    options
}

/// Creates a synced store with the writes of `fill`, and returns the path of its WAL.
fn store_with_blocks_of_hard_states(dir: &Path) -> PathBuf {
    let storage = fill(dir);
    common::stop_without_flush(storage);
    wal_files(dir).pop().unwrap()
}

/// Creates the same store as a crash leaves it, with only its creation synced.
fn unsynced_store_with_blocks_of_hard_states() -> (tempfile::TempDir, PathBuf) {
    let live = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let storage = fill(live.path());
    copy_live(storage.store(), live.path(), dir.path());
    drop(storage);
    let wal = wal_files(dir.path()).pop().unwrap();
    (dir, wal)
}

/// Writes the entries 1 to 100, several WAL blocks of hard states, and then the entries 101 to 999,
/// each in its own write.
fn fill(dir: &Path) -> RaftMachineStorage {
    let storage = RaftMachineStorage::open_or_create(dir, unsynced()).unwrap();
    storage.append(&entries(1..101, 1)).unwrap();
    let wal = wal_files(dir).pop().unwrap();
    let len = || std::fs::metadata(&wal).unwrap().len() as usize;
    let pad = |bytes| {
        storage
            .batch()
            .put_metadata("padding", vec![7; bytes])
            .write()
            .unwrap()
    };

    // Measure how many bytes a padding write takes in the WAL in addition to its value.
    let before = len();
    pad(200);
    let overhead = len() - before - 200;

    for term in 2..TERMS {
        // Pad the fourth block to its exact end, so that at least one later block begins with a new
        // write. The tests of holes need such a block.
        if (4 * BLOCK - 1000..4 * BLOCK - 500).contains(&len()) {
            pad(4 * BLOCK - len() - overhead);
        }
        storage
            .set_hard_state(&hard_state(term, 1 + term % 2 * 300, 0))
            .unwrap();
    }
    for index in 101..1000 {
        storage.append(&entries(index..index + 1, TERMS)).unwrap();
    }

    assert!(len() > 4 * BLOCK, "the log is too short");
    storage
}

/// Returns the start of the first record that is at least `skip` bytes into the block at `block`.
fn record_boundary(log: &[u8], block: usize, skip: usize) -> usize {
    let mut at = block;
    while at < block + skip {
        at += record_len(log, at);
    }
    at
}

/// Returns the length of the record at offset `at`, including its header.
fn record_len(log: &[u8], at: usize) -> usize {
    HEADER_LEN + usize::from(u16::from_le_bytes([log[at + 4], log[at + 5]]))
}

fn open_error(dir: &Path) -> Error {
    RaftMachineStorage::open_or_create(dir, unsynced())
        .expect_err("the open ignored the corruption")
}

fn assert_log_refused(dir: &Path) {
    let error = open_error(dir);
    let kind = CorruptionKind::Wal;
    assert!(
        matches!(error, Error(Reason::Corruption { kind: k, .. }) if k == kind),
        "{error}"
    );
}

#[test]
fn open_recovers_an_intact_log() {
    let dir = tempfile::tempdir().unwrap();
    store_with_blocks_of_hard_states(dir.path());

    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    assert_eq!(storage.last_index().unwrap(), 999);
    assert_eq!(storage.hard_state().term, TERMS - 1);
}

/// The second half of a WAL block with hard states is zeroed, and the store must refuse to open.
/// RocksDB alone would not notice: it takes zeros for the unused end of a block, and continues if
/// the next block begins with a new write. The entries and the last sequence number still match.
#[test]
fn open_refuses_a_hole_among_hard_states() {
    let dir = tempfile::tempdir().unwrap();
    let wal = store_with_blocks_of_hard_states(dir.path());

    let mut bytes = std::fs::read(&wal).unwrap();
    // Find a block of hard states whose successor begins with a new write.
    let block = (2..15)
        .map(|n| n * BLOCK)
        .find(|at| STARTS.contains(&bytes[at + BLOCK + TYPE_OFFSET]));
    let block = block.expect("no block ends with a whole record");
    let hole = record_boundary(&bytes, block, BLOCK / 2)..block + BLOCK;
    bytes[hole].fill(0);
    std::fs::write(&wal, bytes).unwrap();

    assert_log_refused(dir.path());
}

fn open_refuses_a_flipped_bit_in_the_middle(effort: Effort) {
    // Two arbitrary bytes among the hard states, and the type of a block's first record.
    for at in effort.first_or_all([BLOCK + 77, 2 * BLOCK + 1003, 3 * BLOCK + TYPE_OFFSET]) {
        let dir = tempfile::tempdir().unwrap();
        let wal = store_with_blocks_of_hard_states(dir.path());

        let mut bytes = std::fs::read(&wal).unwrap();
        bytes[at] ^= 4;
        std::fs::write(&wal, bytes).unwrap();

        let error = open_error(dir.path());
        assert!(error.is_fatal(), "at {at}: {error}");
    }
}
brief_and_thorough!(open_refuses_a_flipped_bit_in_the_middle);

/// The last write, which holds entry 999, loses its last 3 bytes. If it was synced, the open must
/// report the loss. Otherwise the store opens with 998 entries.
#[test]
fn torn_last_record_is_truncated_unless_it_was_synced() {
    let dir = tempfile::tempdir().unwrap();
    let wal = store_with_blocks_of_hard_states(dir.path());
    let bytes = std::fs::read(&wal).unwrap();
    std::fs::write(&wal, &bytes[..bytes.len() - 3]).unwrap();

    let error = open_error(dir.path());
    assert!(
        matches!(error, Error(Reason::AcknowledgedWritesLost { .. })),
        "{error}"
    );

    let (dir, wal) = unsynced_store_with_blocks_of_hard_states();
    let bytes = std::fs::read(&wal).unwrap();
    std::fs::write(&wal, &bytes[..bytes.len() - 3]).unwrap();

    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    assert_eq!(storage.last_index().unwrap(), 998);
    let log = storage.read_entries(1..999, None).unwrap();
    assert_eq!(log.len(), 998);
}

/// The first of four WALs reappears, intact or corrupt, as a power cut can undo any of RocksDB's
/// deletions. The open must delete it again, and find all 40 entries.
///
/// Regression: the gap between this WAL and the current one was taken for corruption.
#[test]
fn open_ignores_obsolete_logs() {
    let dir = tempfile::tempdir().unwrap();
    let mut old = Vec::new();
    for round in 0..4 {
        // Each open flushes the recovered writes and starts a new WAL.
        let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
        let next = storage.log_range().end;
        storage.append(&entries(next..next + 10, 1)).unwrap();
        drop(storage);
        let log = wal_files(dir.path()).pop().unwrap();
        old.push((log.clone(), std::fs::read(&log).unwrap()));
        assert_eq!(wal_files(dir.path()).len(), 1, "round {round}");
    }

    let (path, bytes) = &old[0];
    assert!(!path.exists());
    // Restored files may also be corrupt.
    let mut corrupt = bytes.clone();
    corrupt[20] ^= 1;

    for bytes in [bytes, &corrupt] {
        std::fs::write(path, bytes).unwrap();
        let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
        assert_eq!(storage.last_index().unwrap(), 40);
        assert!(!path.exists(), "the open kept an obsolete log");
    }
}

/// The first blocks of the WAL are zeroed, up to a block that begins with a new write. The rest
/// looks like an intact WAL, but the open must refuse it.
///
/// Regression: recovery started at the first readable block, without the votes before it.
#[test]
fn open_refuses_a_log_with_a_hole_at_its_start() {
    let dir = tempfile::tempdir().unwrap();
    let wal = store_with_blocks_of_hard_states(dir.path());

    let mut bytes = std::fs::read(&wal).unwrap();
    let block = (2..15)
        .map(|n| n * BLOCK)
        .find(|at| STARTS.contains(&bytes[at + TYPE_OFFSET]));
    bytes[..block.unwrap()].fill(0);
    std::fs::write(&wal, bytes).unwrap();

    assert_log_refused(dir.path());
}

/// A new WAL is cut within its first, unsynced record, so no acknowledged write is lost.
/// The store must open without entry 1000, which that record held.
fn log_torn_in_its_first_record_opens_without_it(effort: Effort) {
    // The cut is within the header, directly after it, or within the payload.
    for cut in effort.first_or_all([1, HEADER_LEN, 20]) {
        let live = tempfile::tempdir().unwrap();
        let dir = tempfile::tempdir().unwrap();
        store_with_blocks_of_hard_states(live.path());
        let storage = RaftMachineStorage::open_or_create(live.path(), unsynced()).unwrap();
        storage.append(&entries(1000..1001, TERMS)).unwrap();
        copy_live(storage.store(), live.path(), dir.path());

        let wal = wal_files(dir.path()).pop().unwrap();
        let bytes = std::fs::read(&wal).unwrap();
        std::fs::write(&wal, &bytes[..cut]).unwrap();

        let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
        assert_eq!(storage.last_index().unwrap(), 999, "cut at {cut}");
    }
}
brief_and_thorough!(log_torn_in_its_first_record_opens_without_it);

/// Each bit of each record header in a synced WAL is flipped in turn, and the open must fail.
///
/// RocksDB's checksum does not cover the length of a record, and its reader does not expect a
/// recycled type in a plain WAL. Without the store's check, one flip in six silently drops the
/// later records, and a few hang the open.
#[test]
fn open_refuses_every_flipped_bit_of_a_record_header() {
    let dir = tempfile::tempdir().unwrap();
    // The second open starts a new WAL, which gets the entries 6 to 10 and votes for nodes 2 and 3.
    for from in [1, 6] {
        let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
        storage.append(&entries(from..from + 5, 1)).unwrap();
        storage.set_hard_state(&hard_state(from + 1, 2, 0)).unwrap();
        storage.set_hard_state(&hard_state(from + 2, 3, 0)).unwrap();
    }

    let log = wal_files(dir.path()).pop().unwrap();
    let whole = std::fs::read(&log).unwrap();
    let mut header = 0;
    while header < whole.len() {
        for bit in header * 8..(header + HEADER_LEN) * 8 {
            let mut corrupt = whole.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&log, corrupt).unwrap();
            let error = open_error(dir.path());
            assert!(error.is_fatal(), "header at {header}, bit {bit}: {error}");
        }
        header += record_len(&whole, header);
    }

    // With the intact WAL, the store opens: the refused opens have destroyed nothing.
    std::fs::write(&log, &whole).unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    assert_eq!(storage.last_index().unwrap(), 10);
    assert_eq!(storage.hard_state().vote, 3);
}

/// The end of a WAL is truncated or zeroed, and another WAL follows. The writes bypass the store,
/// so the sync marker cannot reveal the loss. The recorded length of the WAL reveals the
/// truncation, and only the sequence numbers reveal the zeros.
#[test]
fn open_refuses_a_short_log_before_another() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = unsynced();
    options.column_families = vec!["kv".to_owned()];
    drop(RaftMachineStorage::open_or_create(dir.path(), options.clone()).unwrap());

    let mut rocks_options = rocksdb::Options::default();
    rocks_options.set_track_and_verify_wals_in_manifest(true);
    let database = database_dir(dir.path());
    let db = DB::open_cf(
        &rocks_options,
        database,
        raft_rocks::COLUMN_FAMILIES.iter().copied().chain(["kv"]),
    )
    .unwrap();

    // This family is never flushed, so the WALs are still needed.
    let family = || db.cf_handle("kv").unwrap();
    db.put_cf(&family(), "key", "value").unwrap();
    for _ in 0..3 {
        for n in 0..1000u64 {
            db.put_cf(&family(), n.to_le_bytes(), [7; 90]).unwrap();
        }
        // Flushing the default family starts a new WAL, but only if that family has a write.
        db.put("key", "value").unwrap();
        db.flush_wal(true).unwrap();
        db.flush().unwrap();
    }
    db.put_cf(&family(), "last", "value").unwrap();
    db.delete("key").unwrap();
    drop(db);

    let logs = wal_files(dir.path());
    assert!(logs.len() >= 3, "{logs:?}");
    let log = &logs[1];
    let whole = std::fs::read(log).unwrap();
    // Cut at the first record that begins in the last 160 bytes, so that no partial record is left.
    let last_block = (whole.len() - 1) / BLOCK * BLOCK;
    let cut = record_boundary(&whole, last_block, whole.len() - last_block - 160);

    let mut zeroed = whole.clone();
    zeroed[cut..].fill(0);
    let expected = CorruptionKind::Wal;
    for corrupt in [&whole[..cut], &zeroed] {
        std::fs::write(log, corrupt).unwrap();
        let error = RaftMachineStorage::open_or_create(dir.path(), options.clone()).unwrap_err();
        assert!(
            matches!(error, Error(Reason::Corruption { kind, .. }) if kind == expected),
            "{error}"
        );
    }

    std::fs::write(log, whole).unwrap();
    assert!(RaftMachineStorage::open_or_create(dir.path(), options).is_ok());
}
