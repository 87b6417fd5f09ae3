//! The sync marker records how far the WAL was synced. A WAL that ends earlier has lost
//! acknowledged writes and is refused; corruption after it hits unacknowledged writes, which are
//! truncated.

mod borrowed;
mod notes;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::common::deadline::LoopDeadline;
use crate::common::sync_marker_file;
use crate::common::{
    copy_live, copy_store, database_dir, entries, entry_of_size, hard_state, unsynced, wal_files,
};
use raft::Storage;
use raft_rocks::internal::{CorruptionKind, Reason};
use raft_rocks::{
    Error, FsyncPolicy, RaftMachineStorage, RaftStore, Result, StoreOptions, SyncMarkerPolicy,
};
use raft_rocks_testkit::environment::some_of;
use raft_rocks_testkit::{Effort, brief_and_thorough};

const PAGE: usize = 4096;
/// A WAL consists of blocks of this length, and no record header crosses a block boundary.
const BLOCK: usize = 32 << 10;
/// A record header has a checksum (4 bytes), the payload's length (2) and a type (1).
const PLAIN_HEADER_LEN: usize = 7;
/// With recycling, the header also has the number of its WAL (4 bytes).
const RECYCLED_HEADER_LEN: usize = 11;
const BOTH: [bool; 2] = [false, true];

fn options(recycle_wal: bool) -> StoreOptions {
    let mut options = unsynced();
    options.memtable_bytes = Some(256 << 10);
    options.recycle_wal = recycle_wal;
    options
}

/// The numbers of writes in the newest WAL before and after its last sync.
struct Writes {
    synced: usize,
    unsynced: usize,
}

/// A crashed store. Some writes of its newest WAL were synced; each fills several pages and
/// increments the term.
struct Crashed {
    dir: tempfile::TempDir,
    recycle_wal: bool,
    /// The path of the newest WAL.
    log: PathBuf,
    /// The intact contents of that WAL.
    bytes: Vec<u8>,
    /// The end of each write in the WAL, and its term.
    ends: Vec<(usize, u64)>,
    /// The number of synced writes.
    synced: usize,
}

impl Crashed {
    fn new(recycle_wal: bool, Writes { synced, unsynced }: Writes) -> Self {
        let live = tempfile::tempdir().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let storage =
            RaftMachineStorage::open_or_create(live.path(), options(recycle_wal)).unwrap();
        let write = || {
            let index = storage.log_range().end;
            let entries = [entry_of_size(index, index, 5 * PAGE)];
            let state = hard_state(index, 1, 0);
            let batch = storage.batch().append(&entries).set_hard_state(&state);
            batch.write().unwrap();
            let log = wal_files(live.path()).pop().unwrap();
            (used(&log), index, log)
        };

        // Write until at least the fifth WAL has all requested writes. The first WALs are new files
        // even with recycling.
        let mut newest = PathBuf::new();
        let mut logs = 0;
        let mut ends = Vec::new();
        let deadline = LoopDeadline::start("a later WAL has enough writes");
        while logs < 5 || ends.len() < synced + unsynced {
            deadline.check();
            let (end, term, log) = write();
            if log != newest {
                newest = log;
                logs += 1;
                ends.clear();
            }
            ends.push((end, term));
            if ends.len() == synced {
                storage.store().sync().unwrap();
            }
        }

        copy_live(storage.store(), live.path(), dir.path());
        let log = database_dir(dir.path()).join(newest.file_name().unwrap());
        Crashed {
            recycle_wal,
            bytes: fs::read(&log).unwrap(),
            dir,
            log,
            ends,
            synced,
        }
    }

    /// Returns the offset in the WAL at which the synced writes end.
    fn synced_end(&self) -> usize {
        self.ends[self.synced - 1].0
    }

    /// Returns the term of the last synced write.
    fn synced_term(&self) -> u64 {
        self.ends[self.synced - 1].1
    }

    /// Returns the offset in the WAL at which the last write ends.
    fn last_end(&self) -> usize {
        self.ends[self.ends.len() - 1].0
    }

    /// Returns the term of the last write.
    fn last_term(&self) -> u64 {
        self.ends[self.ends.len() - 1].1
    }

    /// Opens the store with these bytes as its newest WAL.
    fn open_with(&self, log: &[u8]) -> Result<RaftMachineStorage> {
        fs::write(&self.log, log).unwrap();
        RaftMachineStorage::open_or_create(self.dir.path(), options(self.recycle_wal))
    }

    /// Opens a copy of the store with these bytes as its newest WAL. Returns the recovered term,
    /// which identifies the last write that has survived.
    fn term_with(&self, log: &[u8]) -> Result<u64> {
        fs::write(&self.log, log).unwrap();
        let copied = raft_rocks_testkit::scratch().unwrap();
        copy_store(self.dir.path(), copied.path());
        let open = || RaftMachineStorage::open_or_create(copied.path(), options(self.recycle_wal));

        let storage = open()?;
        let term = storage.hard_state().term;
        assert_eq!(
            storage.term_at(storage.last_index().unwrap()).unwrap(),
            term,
            "a partial write"
        );

        // Truncated writes must not reappear after further writes.
        let next = storage.log_range().end;
        storage.append(&entries(next..next + 3, term)).unwrap();

        drop(storage);
        let storage = open()?;
        assert_eq!(storage.last_index().unwrap(), next + 2);
        assert_eq!(storage.hard_state().term, term);
        Ok(term)
    }

    /// Checks that an open with these bytes as the newest WAL reports lost writes, and changes no
    /// file.
    fn assert_lost(&self, log: &[u8]) {
        let before = files(self.dir.path(), &self.log);
        let error = self.open_with(log).unwrap_err();
        let Error(Reason::AcknowledgedWritesLost {
            synced: marker,
            recovered,
        }) = error
        else {
            panic!("{error}");
        };
        assert!(marker > recovered && error.is_fatal() && !error.is_retryable());
        assert_eq!(
            files(self.dir.path(), &self.log),
            before,
            "the refused open changed files"
        );
        assert_eq!(fs::read(&self.log).unwrap(), log);
    }
}

/// Returns the end of the WAL's records, without those of an older WAL in a recycled file.
pub fn used(log: &Path) -> usize {
    let bytes = fs::read(log).unwrap();
    let number: u32 = log.file_stem().unwrap().to_str().unwrap().parse().unwrap();
    let mut at = 0;
    loop {
        let block_left = BLOCK - at % BLOCK;
        let Some(header) = bytes.get(at..at + RECYCLED_HEADER_LEN) else {
            return at;
        };

        // Byte 6 is the record type. The types 5 to 8 have the longer header, and 0 is unused
        // space. The first record decides, because old data can look like a plain header.
        let has_long_header = |header: &[u8]| (5..=8).contains(&header[6]);
        let recyclable = has_long_header(&bytes);
        let header_len = if recyclable {
            RECYCLED_HEADER_LEN
        } else {
            PLAIN_HEADER_LEN
        };
        if block_left < header_len {
            at += block_left;
            continue;
        }

        let is_own = if recyclable {
            has_long_header(header) && header[PLAIN_HEADER_LEN..] == number.to_le_bytes()
        } else {
            header[6] != 0
        };
        if !is_own {
            return at;
        }
        at += header_len + usize::from(u16::from_le_bytes([header[4], header[5]]));
    }
}

/// Returns the contents of a store's files, without the file `but` and RocksDB's `LOG` files.
fn files(store: &Path, but: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut pending = vec![store.to_path_buf()];
    while let Some(dir) = pending.pop() {
        for file in fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()) {
            let name = file.file_name().unwrap().to_str().unwrap().to_owned();
            if file.is_dir() {
                pending.push(file);
            } else if file != but && !name.starts_with("LOG") {
                found.insert(file.clone(), fs::read(&file).unwrap());
            }
        }
    }
    found
}

/// All six writes in the newest WAL were synced. The open must report lost writes if any of them is
/// missing from the end, or if the whole file is missing.
#[test]
fn open_refuses_a_log_without_its_synced_end() {
    for recycle_wal in BOTH {
        let writes = Writes {
            synced: 6,
            unsynced: 0,
        };
        let crashed = Crashed::new(recycle_wal, writes);
        assert_eq!(
            crashed.term_with(&crashed.bytes).unwrap(),
            crashed.last_term()
        );

        // The WAL is truncated or zeroed from its start, after the first write, or after the fifth.
        for (end, _) in [(0, 0), crashed.ends[0], crashed.ends[4]] {
            crashed.assert_lost(&crashed.bytes[..end]);
            let mut zeroed = crashed.bytes.clone();
            zeroed[end..].fill(0);
            crashed.assert_lost(&zeroed);
        }

        // The WAL ends within the last write.
        crashed.assert_lost(&crashed.bytes[..crashed.last_end() - 9]);

        fs::remove_file(&crashed.log).unwrap();
        let error = RaftMachineStorage::open_or_create(crashed.dir.path(), options(recycle_wal));
        let error = error.unwrap_err();
        assert!(
            matches!(error, Error(Reason::AcknowledgedWritesLost { .. })),
            "{error}"
        );
    }
}

/// A bit flips in the last of six writes to a recycled WAL. If that write was synced, the open must
/// report its loss. Otherwise the store opens with the first five.
#[test]
fn corrupt_last_write_is_refused_if_it_was_synced() {
    for (synced, unsynced) in [(6, 0), (5, 1)] {
        let recycle_wal = true;
        let crashed = Crashed::new(recycle_wal, Writes { synced, unsynced });
        let mut corrupt = crashed.bytes.clone();
        corrupt[crashed.last_end() - 100] ^= 1;

        if unsynced == 0 {
            crashed.assert_lost(&corrupt);
        } else {
            assert_eq!(crashed.term_with(&corrupt).unwrap(), crashed.synced_term());
        }
    }
}

/// A power cut can persist some pages of a large write and lose others, with later writes intact.
/// If the hole is among the unsynced writes, the store must open with exactly the writes before it.
///
/// Regression: RocksDB 11.8 refused such a store after 1 of about 6,000 power cuts. When it skips
/// corruption, it adds the preceding fragment to the checksum of the next fragmented write
/// (`hash_state_` in `db/log_reader.cc`).
fn pages_missing_after_the_marker_truncate_the_log(effort: Effort) {
    for recycle_wal in BOTH {
        let writes = Writes {
            synced: 3,
            unsynced: 7,
        };
        let crashed = Crashed::new(recycle_wal, writes);
        let synced = crashed.synced_end();
        let end = crashed.last_end();

        for missing in some_of(synced.div_ceil(PAGE)..end / PAGE) {
            let last_intact = crashed.ends.iter().rfind(|(end, _)| *end <= missing * PAGE);
            let (_, expected_term) = *last_intact.unwrap();
            for pages in effort.first_or_all([1, 2, 5]) {
                let mut torn = crashed.bytes.clone();
                let hole = missing * PAGE..((missing + pages) * PAGE).min(torn.len());
                torn[hole].fill(0);

                let found = crashed.term_with(&torn).unwrap();
                assert_eq!(
                    found, expected_term,
                    "{pages} pages missing from page {missing} on"
                );
            }
        }
    }
}
brief_and_thorough!(pages_missing_after_the_marker_truncate_the_log);

/// Each page of the synced writes is zeroed in turn. The open must report a corrupt WAL, and change
/// no file.
#[test]
fn pages_missing_before_the_marker_are_refused_without_changes() {
    for recycle_wal in BOTH {
        let writes = Writes {
            synced: 6,
            unsynced: 2,
        };
        let crashed = Crashed::new(recycle_wal, writes);
        let others = files(crashed.dir.path(), &crashed.log);

        for missing in 0..crashed.synced_end() / PAGE {
            let mut corrupt = crashed.bytes.clone();
            corrupt[missing * PAGE..(missing + 1) * PAGE].fill(0);

            let error = crashed.open_with(&corrupt).unwrap_err();
            assert!(is_log_corruption(&error), "page {missing}: {error}");
            assert_eq!(fs::read(&crashed.log).unwrap(), corrupt);
            assert_eq!(files(crashed.dir.path(), &crashed.log), others);
        }
    }
}

fn is_log_corruption(error: &Error) -> bool {
    let log = CorruptionKind::Wal;
    matches!(error, Error(Reason::Corruption { kind, .. }) if *kind == log)
}

/// The first page of the newest WAL is zeroed, so only the MANIFEST shows how far the older WALs
/// reached. The open must drop this WAL if none of its five writes was synced, and refuse if three
/// were.
#[test]
fn newest_log_corrupt_at_its_start_is_truncated_or_refused() {
    for (recycle_wal, synced) in [(false, 0), (false, 3), (true, 0), (true, 3)] {
        let live = tempfile::tempdir().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let open = |dir: &Path| RaftMachineStorage::open_or_create(dir, options(recycle_wal));
        let storage = open(live.path()).unwrap();
        storage.append(&entries(1..50, 1)).unwrap();
        drop(storage);

        // The open flushes the recovered entries and starts a new WAL.
        let storage = open(live.path()).unwrap();
        for index in 50..55 {
            let large = [entry_of_size(index, 2, 5 * PAGE)];
            storage.append(&large).unwrap();
            let written = index - 49;
            if written == synced {
                storage.store().sync().unwrap();
            }
        }
        copy_live(storage.store(), live.path(), dir.path());

        let log = wal_files(dir.path()).pop().unwrap();
        let mut bytes = fs::read(&log).unwrap();
        bytes[..PAGE].fill(0);
        fs::write(&log, &bytes).unwrap();
        let before = files(dir.path(), Path::new("none"));

        if synced == 0 {
            assert_eq!(open(dir.path()).unwrap().last_index().unwrap(), 49);
        } else {
            let error = open(dir.path()).unwrap_err();
            assert!(is_log_corruption(&error), "{error}");
            assert_eq!(files(dir.path(), Path::new("none")), before);
        }
    }
}

/// The WAL is already cut to its synced end, as if an earlier open had crashed right after the cut.
/// The next open must recover all synced writes.
#[test]
fn truncated_log_opens_after_a_second_crash() {
    for recycle_wal in BOTH {
        let writes = Writes {
            synced: 3,
            unsynced: 3,
        };
        let crashed = Crashed::new(recycle_wal, writes);
        let cut = &crashed.bytes[..crashed.synced_end()];
        assert_eq!(crashed.term_with(cut).unwrap(), crashed.synced_term());
    }
}

/// Returns the directory of a closed store with ten synced entries.
fn closed_store() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..11, 1)).unwrap();
    crate::common::stop_without_flush(storage);
    dir
}

fn open_error(dir: &Path) -> Error {
    RaftMachineStorage::open_or_create(dir, unsynced()).unwrap_err()
}

fn assert_marker_refused(dir: &Path, expected: CorruptionKind) {
    let error = open_error(dir);
    assert!(
        matches!(error, Error(Reason::Corruption { kind, .. }) if kind == expected),
        "{error}"
    );
}

#[test]
fn open_refuses_a_missing_marker() {
    let dir = closed_store();
    fs::remove_file(sync_marker_file(dir.path())).unwrap();
    assert_marker_refused(dir.path(), CorruptionKind::SyncMarkerMissing);
    // The second attempt shows that the refused open has not created a new marker.
    assert_marker_refused(dir.path(), CorruptionKind::SyncMarkerMissing);
}

#[test]
fn open_refuses_the_marker_of_another_store() {
    let one = closed_store();
    let two = closed_store();
    fs::copy(sync_marker_file(two.path()), sync_marker_file(one.path())).unwrap();
    assert_marker_refused(one.path(), CorruptionKind::SyncMarkerForeign);
}

/// The sync marker has two slots of one page each. The open must fail if both are corrupt, and find
/// all 12 entries if only one is.
#[test]
fn open_uses_the_other_slot_if_one_is_torn() {
    let dir = closed_store();
    RaftMachineStorage::open_or_create(dir.path(), unsynced())
        .unwrap()
        .append(&entries(11..13, 1))
        .unwrap();
    let whole = fs::read(sync_marker_file(dir.path())).unwrap();
    // Overwrites five of the bytes that the checksum of each given slot covers.
    let torn = |slots: &[usize]| {
        let mut bytes = whole.clone();
        slots
            .iter()
            .for_each(|slot| bytes[slot * PAGE + 30..slot * PAGE + 35].fill(0xee));
        fs::write(sync_marker_file(dir.path()), bytes).unwrap();
    };

    torn(&[0, 1]);
    assert_marker_refused(dir.path(), CorruptionKind::SyncMarker);

    for slot in [0, 1] {
        torn(&[slot]);
        let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
        assert_eq!(storage.last_index().unwrap(), 12);
    }
}

/// A power cut can undo the last second of updates to the sync marker. An emptied WAL is refused
/// under the current marker, but accepted under the marker from before its writes.
#[test]
fn open_accepts_an_older_marker() {
    let dir = closed_store();
    let older = fs::read(sync_marker_file(dir.path())).unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(11..13, 1)).unwrap();
    drop(storage);

    fs::write(wal_files(dir.path()).pop().unwrap(), "").unwrap();
    assert!(matches!(
        open_error(dir.path()),
        Error(Reason::AcknowledgedWritesLost { .. })
    ));

    fs::write(sync_marker_file(dir.path()), older).unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    assert_eq!(storage.last_index().unwrap(), 10);
}

#[test]
fn open_refuses_a_marker_without_its_database() {
    let dir = closed_store();
    fs::remove_dir_all(database_dir(dir.path())).unwrap();

    let error = open_error(dir.path());
    assert!(
        matches!(
            error,
            Error(Reason::AcknowledgedWritesLost { recovered: 0, .. })
        ),
        "{error}"
    );
}

/// Writes the marker with which a creation begins, in the layout of `docs/store/format.md`.
fn write_marker_of_creation(dir: &Path) {
    // The magic bytes and format version 7, then zeros for the store id and the database id.
    let mut slot = [&b"RRSYNC\0\x07"[..], &[0; 16 + 36]].concat();
    let counter = 1u64;
    let sequence_number = 0u64;
    slot.extend(counter.to_be_bytes());
    slot.extend(sequence_number.to_be_bytes());
    slot.extend(crc32c::crc32c(&slot).to_be_bytes());
    slot.resize(2 * PAGE, 0);
    fs::write(sync_marker_file(dir), slot).unwrap();
}

/// A creation is interrupted after its first sync marker, with or without a database. `open` finds
/// no store, and `open_or_create` completes it. Next to a store with entries, such a marker is
/// refused.
#[test]
fn creation_continues_before_and_after_its_format_record() {
    for has_record in BOTH {
        let dir = tempfile::tempdir().unwrap();
        if has_record {
            // This leaves a database with its format record, but no snapshot directory yet.
            drop(RaftStore::create(&dir, unsynced()).unwrap());
            fs::remove_dir_all(dir.path().join("snapshots")).unwrap();
        }
        write_marker_of_creation(dir.path());

        let error = RaftStore::open(&dir, unsynced()).unwrap_err();
        assert!(matches!(error.0, Reason::StoreMissing { .. }), "{error}");

        // The first round completes the creation. The others must keep the entries so far.
        for last in [0, 1, 2] {
            let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
            assert_eq!(storage.last_index().unwrap(), last);
            storage.append(&entries(last + 1..last + 2, 1)).unwrap();
        }

        write_marker_of_creation(dir.path());
        assert_marker_refused(dir.path(), CorruptionKind::SyncMarkerForeign);
    }
}

#[test]
fn strict_policy_syncs_the_marker_with_each_write() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = StoreOptions::default();
    options.sync_marker = SyncMarkerPolicy::Strict;
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();
    let syncs = || {
        let counted = storage.store().stats();
        (counted.wal_syncs, counted.sync_marker_syncs)
    };

    for index in 1..20 {
        let (wal_syncs, marker_syncs) = syncs();
        storage.append(&entries(index..index + 1, 1)).unwrap();
        assert_eq!(syncs(), (wal_syncs + 1, marker_syncs + 1), "append {index}");
    }

    let before = syncs();
    storage.set_commit(5).unwrap();
    assert_eq!(syncs(), before, "a write without a sync");
}

/// Each synced vote must change the sync marker. A copy that lacks the last byte of its records is
/// refused, which proves that the marker covers the last write.
#[test]
fn marker_covers_every_acknowledged_write() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = StoreOptions::default();
    options.fsync = FsyncPolicy::Always;
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();

    for term in 1..20 {
        let marker = fs::read(sync_marker_file(dir.path())).unwrap();
        storage.set_hard_state(&hard_state(term, 1, 0)).unwrap();
        assert_ne!(
            fs::read(sync_marker_file(dir.path())).unwrap(),
            marker,
            "term {term}"
        );
    }

    let copied = tempfile::tempdir().unwrap();
    copy_live(storage.store(), dir.path(), copied.path());
    let log = wal_files(copied.path()).pop().unwrap();
    let len = used(&log) as u64;
    fs::File::options()
        .write(true)
        .open(&log)
        .unwrap()
        .set_len(len - 1)
        .unwrap();

    assert!(matches!(
        open_error(copied.path()),
        Error(Reason::AcknowledgedWritesLost { .. })
    ));
}
