//! After a power cut, the sync marker can be a second old. The notes in the WAL then show which of
//! the later writes were synced.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use raft_rocks::tools::Locked;
use raft_rocks::{ErrorKind, RaftMachineStorage, RaftStore, Result, StoreOptions};
use raft_rocks_testkit::scratch;

use super::{BOTH, PAGE, files, is_log_corruption, options, used};
use crate::common::{
    copy_live, copy_store, database_dir, entry, noise, sync_marker_file, wal_files,
};

/// The store that a power cut leaves if the sync marker has missed all syncs since its creation.
struct PowerCut {
    root: tempfile::TempDir,
    options: StoreOptions,
    /// The place of each write in the WAL. Write `n` has appended entry `n + 1`.
    writes: Vec<Range<usize>>,
}

impl PowerCut {
    /// Appends `count` entries with `data`, and syncs after each whose index `is_synced` selects.
    fn new(options: StoreOptions, count: u64, data: &[u8], is_synced: fn(u64) -> bool) -> Self {
        let root = scratch().unwrap();
        let live = root.path().join("live");
        let storage = RaftMachineStorage::create(&live, options.clone()).unwrap();
        let old_marker = fs::read(sync_marker_file(&live)).unwrap();
        let wal = wal_files(&live).pop().unwrap();

        let mut writes = Vec::new();
        for index in 1..=count {
            let start = used(&wal);
            storage.append(&[entry(index, 1, data)]).unwrap();
            writes.push(start..used(&wal));
            if is_synced(index) {
                storage.sync().unwrap();
            }
        }

        let cut = PowerCut {
            root,
            options,
            writes,
        };
        copy_live(storage.store(), &live, &cut.dir());
        fs::write(sync_marker_file(&cut.dir()), old_marker).unwrap();
        cut
    }

    /// Syncs each of 200 small entries.
    fn with_synced_entries(recycle_wal: bool) -> Self {
        PowerCut::new(options(recycle_wal), 200, &[7; 100], |_| true)
    }

    fn dir(&self) -> PathBuf {
        self.root.path().join("store")
    }

    fn change_wal(&self, change: impl FnOnce(&mut Vec<u8>)) {
        let wal = wal_files(&self.dir()).pop().unwrap();
        let mut bytes = fs::read(&wal).unwrap();
        change(&mut bytes);
        fs::write(wal, bytes).unwrap();
    }

    /// Flips a bit in the write of entry `index`.
    fn corrupt_entry(&self, index: usize) {
        self.change_wal(|wal| wal[self.writes[index - 1].start + 50] ^= 1);
    }

    /// Opens the store, and returns its last index.
    fn last_index(&self) -> Result<u64> {
        let storage = RaftMachineStorage::open(self.dir(), self.options.clone())?;
        Ok(storage.log_range().end - 1)
    }

    fn assert_refused_without_changes(&self) {
        let contents = || files(&self.dir(), Path::new("none"));
        let before = contents();

        let error = self.last_index().unwrap_err();
        assert!(is_log_corruption(&error), "{error}");
        assert!(contents() == before, "the refused open changed files");
    }
}

/// Regression: the store opened with 9 of its 200 entries.
#[test]
fn open_refuses_a_flipped_bit_before_the_last_sync() {
    for recycle_wal in BOTH {
        let cut = PowerCut::with_synced_entries(recycle_wal);
        for index in [1, 10, 199] {
            cut.corrupt_entry(index);
            cut.assert_refused_without_changes();
            // The second flip restores the bit.
            cut.corrupt_entry(index);
        }
        assert_eq!(cut.last_index().unwrap(), 200);
    }
}

/// No write follows the last sync, so nothing distinguishes its record from a torn write.
#[test]
fn corrupt_record_of_the_last_sync_counts_as_torn() {
    for recycle_wal in BOTH {
        let cut = PowerCut::with_synced_entries(recycle_wal);
        cut.corrupt_entry(200);
        assert_eq!(cut.last_index().unwrap(), 199);
    }
}

/// Entries 1 to 100 are synced. The intact writes after a torn entry 101 have notes of that sync.
#[test]
fn torn_write_before_intact_unsynced_ones_is_truncated() {
    for recycle_wal in BOTH {
        let cut = PowerCut::new(options(recycle_wal), 200, &[7; 100], |index| index <= 100);
        cut.corrupt_entry(101);
        assert_eq!(cut.last_index().unwrap(), 100);
    }
}

/// A zeroed page takes the end of the only synced write, and the first writes after it.
#[test]
fn open_refuses_a_hole_that_covers_the_first_note() {
    for recycle_wal in BOTH {
        let cut = PowerCut::new(options(recycle_wal), 200, &[7; 100], |index| index == 100);
        let start = cut.writes[99].end - 10;
        cut.change_wal(|wal| wal[start..start + PAGE].fill(0));
        cut.assert_refused_without_changes();
    }
}

/// Each entry contains the WAL of another store, whose notes have higher sequence numbers.
#[test]
fn notes_of_another_store_in_an_entry_prove_nothing() {
    let other = PowerCut::with_synced_entries(false);
    let other_wal = fs::read(wal_files(&other.dir()).pop().unwrap()).unwrap();
    let data = &other_wal[other.writes[190].start..];

    for recycle_wal in BOTH {
        let cut = PowerCut::new(options(recycle_wal), 5, data, |index| index == 1);
        cut.corrupt_entry(2);
        assert_eq!(cut.last_index().unwrap(), 1);
    }
}

/// The newest WAL is a recycled file, whose old records have notes of earlier syncs.
#[test]
fn old_notes_in_a_recycled_wal_refuse_nothing() {
    let root = scratch().unwrap();
    let [live, copy] = ["live", "copy"].map(|name| root.path().join(name));
    let storage = RaftMachineStorage::create(&live, options(true)).unwrap();
    let old_marker = fs::read(sync_marker_file(&live)).unwrap();

    let has_old_notes = || {
        let wal = wal_files(&live).pop().unwrap();
        let old_bytes = fs::read(&wal).unwrap().split_off(used(&wal));
        old_bytes.windows(4).any(|bytes| bytes == b"RRSN")
    };
    let last_index = (1..1000).find(|&index| {
        storage.append(&[entry(index, 1, noise(5 * PAGE))]).unwrap();
        storage.sync().unwrap();
        raft_rocks_testkit::settle(storage.store());
        has_old_notes()
    });

    copy_live(storage.store(), &live, &copy);
    fs::write(sync_marker_file(&copy), old_marker).unwrap();
    let recovered = RaftMachineStorage::open(&copy, options(true)).unwrap();
    assert_eq!(recovered.log_range().end - 1, last_index.unwrap());
}

/// A backup copies the WAL while the store overwrites it. If the store overtakes the copy, that has
/// a hole after its sync marker, followed by notes of later syncs.
#[test]
fn backup_accepts_a_wal_whose_copy_the_writer_has_overtaken() {
    let cut = PowerCut::with_synced_entries(true);
    cut.change_wal(|wal| wal[cut.writes[9].clone()].fill(0));

    let backup = cut.root.path().join("backup");
    RaftStore::receive_backup(&backup, |partial| -> Result<()> {
        copy_store(&database_dir(&cut.dir()), &database_dir(partial));
        fs::copy(sync_marker_file(&cut.dir()), sync_marker_file(partial)).unwrap();
        Ok(())
    })
    .unwrap();

    let restored = RaftMachineStorage::open(crate::common::restored(&backup), options(true));
    assert_eq!(restored.unwrap().log_range(), 1..10);
}

#[test]
fn tool_reports_the_corruption_and_can_accept_the_loss() {
    let cut = PowerCut::with_synced_entries(true);
    cut.corrupt_entry(10);

    let scratch = scratch().unwrap();
    let locked = Locked::take(&cut.dir()).unwrap();
    let view = locked.view(None, scratch.path()).unwrap();
    assert_eq!(view.refusal().unwrap().kind(), ErrorKind::Corruption);

    locked.accept_loss(&view).unwrap();
    drop((view, locked));
    assert_eq!(cut.last_index().unwrap(), 9);
}
