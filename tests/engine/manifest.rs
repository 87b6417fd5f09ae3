//! Truncated and partly zeroed MANIFESTs, which no longer name the newest tables and deleted WALs.
//! Whichever record is lost, a store must keep its data or refuse to open.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use crate::common::deadline::LoopDeadline;
use crate::common::{self, copy_live, copy_store, database_dir, entries, hard_state};
use raft_rocks::internal::Reason;
use raft_rocks::{Error, ErrorKind, FsyncPolicy, RaftMachineStorage, Result, StoreOptions};

const FAMILY: &str = "application";

// The values of the argument `recycle_wal`.
const RECYCLED_WALS: bool = true;
const FRESH_WALS: bool = false;

/// The header of a MANIFEST record: a checksum (4 bytes), the payload's length (2) and a type (1).
const HEADER_LEN: usize = 7;

fn options(recycle_wal: bool, families: &[&str]) -> StoreOptions {
    let mut options = StoreOptions::default();
    options.recycle_wal = recycle_wal;
    options.fsync = FsyncPolicy::Never;
    options.memtable_bytes = Some(64 << 10);
    options.reserve_bytes = Some(0);
    options.column_families = families.iter().map(|&name| name.to_owned()).collect();
    options
}

/// The log's range, the term of the hard state, and the number of the application's keys.
type State = (Range<u64>, u64, usize);

/// The number of WALs that must begin during a call of `write`.
struct NewWals(usize);

fn state(storage: &RaftMachineStorage, options: &StoreOptions) -> State {
    let database = storage.store().database();
    let keys = options.column_families.first().map_or(0, |name| {
        let rows = database.scan(name, ..).unwrap();
        rows.map(Result::unwrap).count()
    });
    let range = storage.log_range();
    let entries = storage.read_entries(range.clone(), None).unwrap();
    assert_eq!(entries.len() as u64, range.end - range.start);
    (range, storage.hard_state().term, keys)
}

/// Writes entries, and then votes at least once, until `new_wals` WALs have begun. The loss of
/// votes is the hard case to detect, because it leaves no gap in the log.
fn write(
    storage: &RaftMachineStorage,
    dir: &Path,
    NewWals(new_wals): NewWals,
    options: &StoreOptions,
) {
    let newest = || common::wal_files(dir).pop().unwrap();
    let next = storage.log_range().end;
    storage.append(&entries(next..next + 3, 1)).unwrap();

    let mut seen = BTreeSet::from([newest()]);
    let deadline = LoopDeadline::start("new WALs begin");
    loop {
        deadline.check();
        let term = storage.hard_state().term + 1;
        let state = hard_state(term, 1, 0);
        let mut batch = storage.batch().set_hard_state(&state);
        if let Some(family) = options.column_families.first() {
            batch = batch.put(family, term.to_string(), "");
        }
        batch.write().unwrap();
        seen.insert(newest());
        if seen.len() > new_wals {
            break;
        }
    }

    storage.sync().unwrap();
}

fn manifest_of(dir: &Path) -> PathBuf {
    let database = database_dir(dir);
    let current = std::fs::read_to_string(database.join("CURRENT")).unwrap();
    database.join(current.trim_end())
}

/// Returns the offset of each record in a MANIFEST.
fn records(manifest: &[u8]) -> Vec<usize> {
    let mut begins = Vec::new();
    let mut at = 0;
    while at < manifest.len() {
        begins.push(at);
        at += HEADER_LEN + usize::from(u16::from_le_bytes([manifest[at + 4], manifest[at + 5]]));
    }
    assert_eq!(at, manifest.len());
    begins
}

/// Truncates copies of the MANIFEST at and within each record. Each open must find the state
/// `held`, or report a loss. Returns the number of refused opens.
fn truncate_everywhere(dir: &Path, options: &StoreOptions, held: &State) -> usize {
    let manifest = std::fs::read(manifest_of(dir)).unwrap();
    let cuts = records(&manifest)
        .into_iter()
        .flat_map(|begin| [begin, begin + HEADER_LEN + 2]);
    let versions = cuts.map(|cut| manifest[..cut].to_vec());
    open_with_each(versions, dir, options, held)
}

/// Zeroes each record from offset `start` on in a copy of the MANIFEST, and checks the opens like
/// [`truncate_everywhere`].
fn zero_each_record(start: usize, dir: &Path, options: &StoreOptions, held: &State) -> usize {
    let manifest = std::fs::read(manifest_of(dir)).unwrap();
    let mut bounds = [records(&manifest), vec![manifest.len()]].concat();
    bounds.retain(|bound| *bound >= start);

    let versions = bounds
        .windows(2)
        .map(|pair| zeroed(&manifest, pair[0]..pair[1]));
    open_with_each(versions, dir, options, held)
}

fn zeroed(manifest: &[u8], range: Range<usize>) -> Vec<u8> {
    let mut bytes = manifest.to_vec();
    bytes[range].fill(0);
    bytes
}

/// Opens a copy of the store with each version of its MANIFEST, and counts the refusals. All other
/// opens must find the state `held`.
fn open_with_each(
    versions: impl Iterator<Item = Vec<u8>>,
    dir: &Path,
    options: &StoreOptions,
    held: &State,
) -> usize {
    let mut refused = 0;
    let mut lost = Vec::new();
    for (number, manifest) in versions.enumerate() {
        let copied = raft_rocks_testkit::scratch().unwrap();
        copy_store(dir, copied.path());
        std::fs::write(manifest_of(copied.path()), &manifest).unwrap();

        let what = format!("version {number} with {} bytes", manifest.len());
        match open(copied.path(), options) {
            Ok(storage) => {
                let found = state(&storage, options);
                if found != *held {
                    lost.push(format!("{what}: found {found:?}, expected {held:?}"));
                }
            }
            Err(e) => {
                assert!(is_loss(&e), "{what}: {e}");
                refused += 1;
            }
        }
    }

    assert!(lost.is_empty(), "\n{}", lost.join("\n"));
    refused
}

fn is_loss(error: &Error) -> bool {
    matches!(
        error,
        Error(Reason::Corruption { .. } | Reason::AcknowledgedWritesLost { .. })
    )
}

fn open(dir: &Path, options: &StoreOptions) -> Result<RaftMachineStorage> {
    RaftMachineStorage::open_or_create(dir, options.clone())
}

/// Opens a store several times, and truncates copies of its MANIFEST after each kill and close. The
/// first rounds cause no compaction, whose deleted tables would reveal any truncation.
fn truncate_in_every_round(recycle_wal: bool, families: &[&str]) {
    let options = options(recycle_wal, families);
    let live = tempfile::tempdir().unwrap();
    let mut refused = 0;
    let mut held = None;
    for new_wals in [0, 0, 1, 0, 3] {
        let storage = open(live.path(), &options).unwrap();
        if let Some(held) = held {
            assert_eq!(state(&storage, &options), held);
        }

        write(&storage, live.path(), NewWals(new_wals), &options);
        let now = state(&storage, &options);

        let killed = tempfile::tempdir().unwrap();
        copy_live(storage.store(), live.path(), killed.path());
        drop(storage);

        // Only copies of these directories are opened here, because an open flushes the WALs.
        for dir in [killed.path(), live.path()] {
            refused += truncate_everywhere(dir, &options, &now);
        }
        held = Some(now);
    }

    // The test proves something only if many cuts have removed a record that the store needs.
    assert!(refused > 20, "{refused}");
}

/// An open recovers an unsynced vote, and the MANIFEST is truncated after a second kill. Recovered
/// writes have been read, so they must not be lost later, even if they were never synced.
#[test]
fn recovered_writes_survive_a_truncated_manifest() {
    for recycle_wal in [false, true] {
        let options = options(recycle_wal, &[]);
        let live = tempfile::tempdir().unwrap();
        let killed = tempfile::tempdir().unwrap();
        let storage = open(live.path(), &options).unwrap();
        write(&storage, live.path(), NewWals(1), &options);
        drop(storage);

        // The new MANIFEST starts with all synced data in tables.
        drop(open(live.path(), &options).unwrap());
        let storage = open(live.path(), &options).unwrap();

        // This vote is not synced. Its term is above all terms that `write` has used.
        storage.set_hard_state(&hard_state(9_999, 3, 0)).unwrap();
        copy_live(storage.store(), live.path(), killed.path());
        let held = state(&storage, &options);

        // Recover the vote, and kill the store again.
        let storage = open(killed.path(), &options).unwrap();
        assert_eq!(state(&storage, &options), held);
        let killed_again = tempfile::tempdir().unwrap();
        copy_live(storage.store(), killed.path(), killed_again.path());
        assert!(truncate_everywhere(killed_again.path(), &options, &held) > 0);
    }
}

/// The column families are flushed one by one, and the MANIFEST is cut between their edits. The
/// first SST file has the newest write, so the last sequence number does not reveal the loss. The
/// test also removes the edits that list WALs, because a sync on another thread can write them too
/// late for RocksDB to notice a missing WAL.
#[test]
fn manifest_without_the_flush_of_one_family_is_refused() {
    for recycle_wal in [false, true] {
        let options = options(recycle_wal, &[]);
        let live = tempfile::tempdir().unwrap();
        let killed = tempfile::tempdir().unwrap();
        let storage = open(live.path(), &options).unwrap();
        storage.append(&entries(1..4, 1)).unwrap();
        storage.close().unwrap();

        let storage = open(live.path(), &options).unwrap();
        storage.set_hard_state(&hard_state(9, 3, 0)).unwrap();
        storage.batch().put_metadata("name", "").write().unwrap();
        storage.sync().unwrap();

        let db = storage.store().raw_database();
        for &family in raft_rocks::COLUMN_FAMILIES {
            db.flush_cf(&db.cf_handle(family).unwrap()).unwrap();
        }
        copy_live(storage.store(), live.path(), killed.path());

        // Deletes the older WALs, which RocksDB may have kept for reuse.
        let logs = common::wal_files(killed.path());
        let (_newest, older) = logs.split_last().unwrap();
        older.iter().try_for_each(std::fs::remove_file).unwrap();
        remove_listed_logs(killed.path());

        let held = state(&storage, &options);
        assert!(truncate_everywhere(killed.path(), &options, &held) > 0);
    }
}

/// Removes the edits that list a WAL from the MANIFEST. They have the tag `kWalAddition2` of
/// RocksDB's `db/version_edit.h`, which is `0x87 0x40` as a varint.
fn remove_listed_logs(dir: &Path) {
    let bytes = std::fs::read(manifest_of(dir)).unwrap();
    let bounds = [records(&bytes), vec![bytes.len()]].concat();
    let edits = bounds.windows(2).map(|pair| &bytes[pair[0]..pair[1]]);
    let kept = edits.filter(|edit| !edit[HEADER_LEN..].windows(2).any(|tag| tag == [0x87, 0x40]));
    let kept = kept.collect::<Vec<_>>().concat();
    assert!(kept.len() < bytes.len());
    std::fs::write(manifest_of(dir), kept).unwrap();
}

#[test]
fn truncated_manifest_is_refused_or_harmless() {
    truncate_in_every_round(FRESH_WALS, &[]);
}

#[test]
fn truncated_manifest_is_refused_or_harmless_with_recycled_logs() {
    truncate_in_every_round(RECYCLED_WALS, &[]);
}

#[test]
fn truncated_manifest_keeps_application_data_or_is_refused() {
    truncate_in_every_round(FRESH_WALS, &[FAMILY]);
    truncate_in_every_round(RECYCLED_WALS, &[FAMILY]);
}

/// The open compares the last record of a WAL with the SST files. If that record deletes a key or a
/// group, the open must not report a loss.
#[test]
fn log_that_ends_with_a_deletion_opens() {
    let options = options(RECYCLED_WALS, &[FAMILY]);
    let dir = tempfile::tempdir().unwrap();
    for round in 1..4 {
        for removes_a_key in [false, true] {
            let storage = open(dir.path(), &options).unwrap();
            write(&storage, dir.path(), NewWals(0), &options);
            if removes_a_key {
                storage.batch().delete(FAMILY, "none").write().unwrap();
            } else {
                let group = storage.store().group(round).unwrap();
                group.append(&entries(1..9, 1)).unwrap();
                drop(group);
                storage.store().destroy_group(round).unwrap();
            }

            storage.sync().unwrap();
            drop(storage);

            // The first open recovers from the WALs, and the second from the SST files alone.
            drop(open(dir.path(), &options).unwrap());
            drop(open(dir.path(), &options).unwrap());
        }
    }
}

/// The MANIFEST is replaced by a version from before the first flush. The refused open must not
/// delete the unlisted SST files, so the store opens once the whole MANIFEST is back.
#[test]
fn refused_open_keeps_the_tables_that_the_manifest_has_lost() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(RECYCLED_WALS, &[]);
    let open = || RaftMachineStorage::open_or_create(dir.path(), options.clone());
    let storage = open().unwrap();
    let manifest = manifest_of(dir.path());
    let without_tables = std::fs::read(&manifest).unwrap();

    storage.append(&entries(1..4, 1)).unwrap();
    storage.close().unwrap();
    let whole = std::fs::read(&manifest).unwrap();

    std::fs::write(&manifest, without_tables).unwrap();
    assert_eq!(open().unwrap_err().kind(), ErrorKind::Corruption);
    std::fs::write(&manifest, whole).unwrap();
    assert_eq!(open().unwrap().log_range(), 1..4);
}

/// The last edit of the MANIFEST records a flush or compaction whose output file is missing. The
/// open must undo the edit if its WAL or input files exist, and refuse otherwise.
///
/// Regression: RocksDB left this state after a failed sync of the MANIFEST and a change of options,
/// and the store no longer opened.
#[test]
fn last_edit_without_its_table_is_undone_if_its_inputs_exist() {
    for is_compaction in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let [live, failed, corrupt] =
            ["live", "failed", "corrupt"].map(|name| root.path().join(name));
        let options = StoreOptions::default().with_column_families(vec![FAMILY.to_owned()]);
        let storage = RaftMachineStorage::open_or_create(&live, options.clone()).unwrap();
        let store = storage.store();
        let all = None::<&[u8]>;
        let family = store.raw_database().cf_handle(FAMILY).unwrap();

        // Each round flushes the writes of the previous one. All rounds put "key", so the SST files
        // overlap and a compaction has to merge them.
        for term in 1..=3 {
            store.seal_segment().unwrap();
            raft_rocks_testkit::settle(store);
            let batch = storage.batch().put(FAMILY, "key", "");
            batch.put(FAMILY, term.to_string(), "").write().unwrap();
            storage.set_hard_state(&hard_state(term, 1, 0)).unwrap();
        }

        // `failed` gets the files from before the flush or compaction.
        if is_compaction {
            store.seal_segment().unwrap();
        }
        copy_live(store, &live, &failed);

        // It then gets the MANIFEST from afterwards, which names an SST file that it lacks.
        if is_compaction {
            store.raw_database().compact_range_cf(&family, all, all);
        } else {
            store.raw_database().flush_cf(&family).unwrap();
        }
        std::fs::copy(manifest_of(&live), manifest_of(&failed)).unwrap();

        // `corrupt` also loses the inputs, which are the merged SST files or the WAL.
        copy_store(&failed, &corrupt);
        if is_compaction {
            for file in std::fs::read_dir(database_dir(&corrupt)).unwrap() {
                let file = file.unwrap();
                let is_input = !store
                    .raw_database()
                    .live_files()
                    .unwrap()
                    .iter()
                    .any(|table| file.path().ends_with(&table.name[1..]));
                if is_input && file.path().extension().is_some_and(|end| end == "sst") {
                    std::fs::remove_file(file.path()).unwrap();
                }
            }
        } else {
            std::fs::write(common::wal_files(&corrupt).pop().unwrap(), "").unwrap();
        }
        assert_refused_for_a_table(&corrupt, &options);

        // `failed` still has the inputs, and so keeps its last vote and the keys "key", "1", "2"
        // and "3".
        let opened = RaftMachineStorage::open_or_create(&failed, options.clone()).unwrap();
        let (log_range, term, key_count) = state(&opened, &options);
        assert_eq!(log_range, 1..1);
        assert_eq!(term, 3);
        assert_eq!(key_count, 4);
    }
}

/// Checks that an open names a missing table, and does not change the MANIFEST even for a moment.
fn assert_refused_for_a_table(dir: &Path, options: &StoreOptions) {
    let manifest = std::fs::File::open(manifest_of(dir)).unwrap();
    manifest.set_modified(UNIX_EPOCH).unwrap();
    let error = RaftMachineStorage::open_or_create(dir, options.clone()).unwrap_err();
    let modified = manifest_of(dir).metadata().unwrap().modified().unwrap();
    assert_eq!(modified, UNIX_EPOCH, "the refusal wrote to the MANIFEST");
    assert!(
        !error.is_retryable() && error.to_string().contains(".sst"),
        "{error}"
    );
}

/// The two newest SST files are moved away. The open must refuse without writing to the MANIFEST,
/// and succeed once they are back.
///
/// Regression: one WAL that awaited recycling made the open undo several flushes, and a crash
/// during the refusal made that permanent.
#[test]
fn flushes_are_not_undone_if_only_the_last_log_exists() {
    let root = tempfile::tempdir().unwrap();
    let [live, killed] = ["live", "killed"].map(|name| root.path().join(name));
    let storage = RaftMachineStorage::open_or_create(&live, StoreOptions::default()).unwrap();

    for term in 1..=3 {
        storage.set_hard_state(&hard_state(term, 1, 0)).unwrap();
        storage.store().seal_segment().unwrap();
        raft_rocks_testkit::settle(storage.store());
    }
    copy_live(storage.store(), &live, &killed);

    // Sort the newest file first. Each name is a rising number after a slash.
    let mut tables = storage.store().raw_database().live_files().unwrap();
    tables.sort_by(|a, b| b.name.cmp(&a.name));
    let move_newest = |from: &Path, to: &Path| {
        for table in &tables[..2] {
            let name = &table.name[1..];
            std::fs::rename(from.join(name), to.join(name)).unwrap();
        }
    };

    move_newest(&database_dir(&killed), root.path());
    assert_refused_for_a_table(&killed, &StoreOptions::default());

    move_newest(root.path(), &database_dir(&killed));
    let opened = RaftMachineStorage::open_or_create(&killed, StoreOptions::default()).unwrap();
    assert_eq!(opened.hard_state().term, 3);
}

/// Flushes all column families, and waits until RocksDB has released their WAL.
fn flush(storage: &RaftMachineStorage) {
    storage.store().seal_segment().unwrap();
    raft_rocks_testkit::settle(storage.store());
}

/// The power fails before the edits of a flush are synced, so their WAL still exists. A sector can
/// end anywhere in these edits, and the store must open without the part before or after that end.
///
/// Regression: an intact store was refused if a valid record followed the lost sector.
#[test]
fn unsynced_edits_may_lose_any_sector() {
    let options = options(RECYCLED_WALS, &[FAMILY]);
    let live = tempfile::tempdir().unwrap();
    let cut = tempfile::tempdir().unwrap();
    let storage = open(live.path(), &options).unwrap();
    write(&storage, live.path(), NewWals(0), &options);
    copy_live(storage.store(), live.path(), cut.path());
    let synced_len = std::fs::read(manifest_of(cut.path())).unwrap().len();

    flush(&storage);
    for (table, _) in common::tables(&database_dir(live.path())) {
        let copy = database_dir(cut.path()).join(table.file_name().unwrap());
        std::fs::copy(&table, copy).unwrap();
    }
    std::fs::copy(manifest_of(live.path()), manifest_of(cut.path())).unwrap();
    let manifest = std::fs::read(manifest_of(cut.path())).unwrap();

    let held = state(&storage, &options);
    let sector_ends = (1..=HEADER_LEN + 1).chain([100, 300]);
    let versions = sector_ends.flat_map(|len| {
        let end = synced_len + len;
        [synced_len..end, end..end + 100].map(|lost| zeroed(&manifest, lost))
    });
    assert_eq!(open_with_each(versions, cut.path(), &options, &held), 0);
    assert_eq!(zero_each_record(synced_len, cut.path(), &options, &held), 0);
}

#[test]
fn zeros_in_synced_edits_are_refused_or_harmless() {
    for recycle_wal in [FRESH_WALS, RECYCLED_WALS] {
        let options = options(recycle_wal, &[FAMILY]);
        let live = tempfile::tempdir().unwrap();
        let killed = tempfile::tempdir().unwrap();
        let storage = open(live.path(), &options).unwrap();
        write(&storage, live.path(), NewWals(2), &options);
        let held = state(&storage, &options);
        copy_live(storage.store(), live.path(), killed.path());
        storage.close().unwrap();

        for dir in [killed.path(), live.path()] {
            assert!(zero_each_record(0, dir, &options, &held) > 0);
        }
    }
}

/// A power cut leaves an old sync marker, and the first edit of a completed flush is zeroed. Only
/// the edits after it show that writes are missing.
#[test]
fn edits_after_a_hole_reveal_writes_that_the_sync_marker_lacks() {
    let options = options(FRESH_WALS, &[]);
    let live = tempfile::tempdir().unwrap();
    let cut = tempfile::tempdir().unwrap();
    let storage = open(live.path(), &options).unwrap();
    flush(&storage);
    let old_marker = std::fs::read(common::sync_marker_file(live.path())).unwrap();
    let old_len = std::fs::read(manifest_of(live.path())).unwrap().len();

    write(&storage, live.path(), NewWals(0), &options);
    flush(&storage);
    copy_live(storage.store(), live.path(), cut.path());
    std::fs::write(common::sync_marker_file(cut.path()), old_marker).unwrap();

    let held = state(&storage, &options);
    assert!(zero_each_record(old_len, cut.path(), &options, &held) > 0);
}

/// A new MANIFEST begins between the flushes of two families, so its initial state already has the
/// last sequence number. Zeros in the second flush must not lose that family's writes silently.
#[test]
fn zeroed_flush_of_one_family_is_refused_in_a_new_manifest() {
    let options = options(FRESH_WALS, &[FAMILY]);
    let live = tempfile::tempdir().unwrap();
    let killed = tempfile::tempdir().unwrap();
    let storage = open(live.path(), &options).unwrap();
    let first_manifest = manifest_of(live.path());
    write(&storage, live.path(), NewWals(0), &options);

    // The edit that names these keys is so long that the next edit begins a new MANIFEST.
    let batch = storage.batch().put(FAMILY, vec![0; 9 << 10], "");
    batch.put(FAMILY, vec![255; 9 << 10], "").write().unwrap();
    storage.sync().unwrap();

    let db = storage.store().raw_database();
    for &family in [FAMILY].iter().chain(raft_rocks::COLUMN_FAMILIES) {
        db.flush_cf(&db.cf_handle(family).unwrap()).unwrap();
    }
    assert_ne!(manifest_of(live.path()), first_manifest);
    copy_live(storage.store(), live.path(), killed.path());
    remove_listed_logs(killed.path());

    let held = state(&storage, &options);
    assert!(zero_each_record(0, killed.path(), &options, &held) > 0);
}
