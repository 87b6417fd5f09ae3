//! Recycled WALs. RocksDB overwrites the file of an obsolete WAL from its start, so *stale bytes*
//! of the older WAL follow the new records. An open truncates a torn last write, and refuses
//! corruption before that write.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::common::deadline::LoopDeadline;
use crate::common::{
    copy_live, copy_store, database_dir, entries, entry_of_size, hard_state, sync_marker_file,
    wal_files,
};
use raft::Storage;
use raft_rocks::internal::{CorruptionKind, Reason};
use raft_rocks::rocksdb;
use raft_rocks::{FsyncPolicy, RaftMachineStorage, RaftStore, Result, StoreOptions};
use raft_rocks_testkit::environment::some_of;
use raft_rocks_testkit::{DEADLINE, Effort, brief_and_thorough, settle};

/// The length of a record header in a recycled WAL; `own_records` describes its fields.
const HEADER_LEN: usize = 11;
/// Hard states in the recycled WAL, each in its own write.
const STATES: u64 = 5;

/// Returns options with tiny memtables. Each full memtable starts a new WAL, so a few thousand
/// entries are enough to reuse a file.
fn options() -> StoreOptions {
    let mut options = StoreOptions::default();
    options.recycle_wal = true;
    options.fsync = FsyncPolicy::Never;
    options.memtable_bytes = Some(64 << 10);
    options
}

fn open(dir: &Path) -> Result<RaftMachineStorage> {
    RaftMachineStorage::open_or_create(dir, options())
}

/// Whether the last write before a crash was synced. All earlier writes were.
#[derive(PartialEq)]
enum LastWrite {
    Synced,
    Unsynced,
}

/// A crashed store. Its newest WAL is recycled, with a few records before the remains of an older
/// WAL.
struct Crashed {
    dir: tempfile::TempDir,
    /// The path of the newest WAL.
    log: PathBuf,
    /// The intact contents of that WAL.
    bytes: Vec<u8>,
    /// The offsets of the record headers before the stale bytes.
    headers: Vec<usize>,
    /// The offset at which the stale bytes begin.
    end: usize,
    last_index: u64,
    /// The term of the last write. Each of the last `STATES` writes raises the term by one.
    term: u64,
}

impl Crashed {
    fn new(last_write: LastWrite) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let live = tempfile::tempdir().unwrap();
        let storage = open(live.path()).unwrap();

        let newest = || wal_files(live.path()).pop().unwrap();
        let mut logs = std::collections::BTreeSet::from([newest()]);
        let deadline = LoopDeadline::start("six WALs have begun");
        // The third WAL is the first that can reuse a file, so six leave a margin.
        while logs.len() < 6 {
            deadline.check();
            let next = storage.log_range().end;
            storage.append(&entries(next..next + 20, 1)).unwrap();
            // A WAL is reused only after its entries and states are flushed, so wait for that.
            settle(storage.store());
            logs.insert(newest());
        }

        let last_index = storage.last_index().unwrap();
        let last_term = 1 + STATES;
        for term in 2..=last_term {
            if term == last_term && last_write == LastWrite::Unsynced {
                storage.store().sync().unwrap();
            }
            storage.set_hard_state(&hard_state(term, 1, 0)).unwrap();
        }
        if last_write == LastWrite::Synced {
            storage.store().sync().unwrap();
        }

        copy_live(storage.store(), live.path(), dir.path());
        let log = database_dir(dir.path()).join(newest().file_name().unwrap());
        let bytes = std::fs::read(&log).unwrap();
        let (headers, end) = own_records(&log, &bytes);
        assert!(bytes.len() > end + 10_000, "too few stale bytes");
        Crashed {
            dir,
            log,
            bytes,
            headers,
            end,
            last_index,
            term: last_term,
        }
    }

    /// Replaces the WAL and opens the store. A refused open changes no file.
    fn open_with(&self, log: &[u8]) -> Result<RaftMachineStorage> {
        std::fs::write(&self.log, log).unwrap();
        open(self.dir.path())
    }

    /// Opens a copy with this WAL, and returns its last index and term.
    fn state_with(&self, log: &[u8]) -> (u64, u64) {
        let copied = tempfile::tempdir().unwrap();
        copy_store(self.dir.path(), copied.path());
        let named = self.log.file_name().unwrap();
        std::fs::write(database_dir(copied.path()).join(named), log).unwrap();
        let storage = open(copied.path()).unwrap();
        (storage.last_index().unwrap(), storage.hard_state().term)
    }
}

/// Returns the offsets of the WAL's own record headers, and the end of its records. A record has a
/// checksum (4 bytes), a length (2), a type (1), the WAL's number (4) and the payload.
fn own_records(log: &Path, bytes: &[u8]) -> (Vec<usize>, usize) {
    let number: u32 = log.file_stem().unwrap().to_str().unwrap().parse().unwrap();
    let mut headers = Vec::new();
    let mut at = 0;
    while bytes[at + 7..at + HEADER_LEN] == number.to_le_bytes() {
        assert!((5..=8).contains(&bytes[at + 6]), "not a recyclable record");
        headers.push(at);
        at += HEADER_LEN + usize::from(u16::from_le_bytes([bytes[at + 4], bytes[at + 5]]));
    }
    assert!(headers.len() > STATES as usize);
    (headers, at)
}

#[test]
fn open_recovers_a_recycled_log() {
    let crashed = Crashed::new(LastWrite::Synced);

    let storage = crashed.open_with(&crashed.bytes).unwrap();
    assert_eq!(storage.last_index().unwrap(), crashed.last_index);
    assert_eq!(storage.hard_state().term, crashed.term);
    assert!(
        storage
            .read_entries(1..crashed.last_index + 1, None)
            .is_ok()
    );
}

#[test]
fn open_refuses_flipped_bits_of_recycled_record_headers() {
    let crashed = Crashed::new(LastWrite::Synced);
    for header in &crashed.headers {
        for bit in some_of(header * 8..(header + HEADER_LEN) * 8) {
            let mut corrupt = crashed.bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);

            let error = crashed.open_with(&corrupt).err();
            let error = error.unwrap_or_else(|| panic!("header at {header}, bit {bit}"));
            assert!(error.is_fatal(), "header at {header}, bit {bit}: {error}");
        }
    }

    // With the intact WAL, the store opens: the refused opens have destroyed nothing.
    assert!(crashed.open_with(&crashed.bytes).is_ok());
}

/// The last, unsynced write to a recycled WAL is torn at various offsets, with bytes of an older
/// WAL after the tear. The store must open without that write.
#[test]
fn torn_write_over_stale_bytes_is_truncated() {
    let crashed = Crashed::new(LastWrite::Unsynced);
    let last = crashed.headers[crashed.headers.len() - 1];
    // Every third offset of the write, plus the last bytes of its header and of its payload.
    let cuts = (last..crashed.end)
        .step_by(3)
        .chain([last + HEADER_LEN - 1, crashed.end - 1]);

    for cut in cuts {
        // The bytes that the write replaced are gone, so other stale bytes stand in for them.
        let mut torn = crashed.bytes.clone();
        let stale_start = crashed.end + 1000;
        let unwritten_len = crashed.end - cut;
        torn.copy_within(stale_start..stale_start + unwritten_len, cut);

        let (last_index, term) = crashed.state_with(&torn);
        assert_eq!(last_index, crashed.last_index, "cut at {cut}");
        assert_eq!(term, crashed.term - 1, "cut at {cut}");
    }
}

/// Only the last write is unsynced. A flipped bit in any earlier record therefore hits a synced
/// write, and the open must fail.
#[test]
fn open_refuses_a_corrupt_payload_before_the_last_write() {
    let crashed = Crashed::new(LastWrite::Unsynced);
    let before_last = &crashed.headers[..crashed.headers.len() - 1];

    for header in before_last {
        let mut corrupt = crashed.bytes.clone();
        // Byte 14 of the payload is in the first operation, after the batch header of 12 bytes.
        corrupt[header + HEADER_LEN + 14] ^= 4;
        let error = crashed.open_with(&corrupt).err();
        assert!(error.is_some_and(|e| e.is_fatal()), "record at {header}");
    }
}

/// A power cut can undo the renaming of a recycled WAL, but keep its new contents. A file with an
/// obsolete number then holds records of a later WAL, and the open must ignore it.
#[test]
fn open_ignores_an_overwritten_log_with_its_old_name() {
    let crashed = Crashed::new(LastWrite::Synced);
    let first = wal_files(crashed.dir.path()).swap_remove(0);
    let old = first.with_file_name("000002.log");

    // The obsolete file is a copy of the newest WAL, intact or with garbage in its first 500 bytes.
    for from in [0, 500] {
        let mut torn = crashed.bytes.clone();
        torn[..from].fill(7);
        std::fs::write(&old, &torn).unwrap();
        assert_eq!(
            crashed.state_with(&crashed.bytes),
            (crashed.last_index, crashed.term)
        );
    }
}

/// The old WAL must be synced before the new one gets a record. Only then can an open rule out a
/// torn write in any WAL but the newest.
fn new_log_follows_a_sync_of_the_old_one(effort: Effort) {
    for recycle_wal in effort.first_or_all([true, false]) {
        let events = write_and_check_switches(recycle_wal, |_| {});
        // RocksDB's `LOG` confirms that files were reused only with the option.
        assert_eq!(events.contains("reusing log"), recycle_wal);
    }
}
brief_and_thorough!(new_log_follows_a_sync_of_the_old_one);

/// While compactions lag, the store requests no flush, so RocksDB switches the WAL by itself. The
/// old WAL must be synced even then.
fn new_log_follows_a_sync_of_the_old_one_while_compactions_lag(effort: Effort) {
    for recycle_wal in effort.first_or_all([true, false]) {
        let events = write_and_check_switches(recycle_wal, |store| {
            let db = store.raw_database();
            let lag = [("disable_auto_compactions", "true")];
            db.set_options_cf(&db.cf_handle("kv").unwrap(), &lag)
                .unwrap();
        });

        // RocksDB gives this reason for the flushes that it starts by itself.
        let own = r#""flush_reason": "Write Buffer Full""#;
        assert!(events.matches(own).count() > 5);
    }
}
brief_and_thorough!(new_log_follows_a_sync_of_the_old_one_while_compactions_lag);

/// Four threads submit writes, so the WAL can switch between two shared batches. In each callback,
/// the sync marker must cover everything before the newest WAL.
fn new_log_follows_a_sync_of_the_old_one_under_concurrent_submissions(effort: Effort) {
    const GROUPS: u64 = 4;
    const WRITES_PER_GROUP: u64 = 499;

    for recycle_wal in effort.first_or_all([true, false]) {
        let dir = tempfile::tempdir().unwrap();
        let mut options = options();
        options.recycle_wal = recycle_wal;
        options.write_queue_bytes = 64 << 10;
        options.column_families = vec!["kv".to_owned()];
        let store = RaftStore::open_or_create(dir.path(), options).unwrap();

        let (sender, observed) = std::sync::mpsc::channel();
        let submit = |group| {
            let storage = store.group(group).unwrap();
            for index in 1..=WRITES_PER_GROUP {
                // Most writes are small; some exceed the memtable, and so force a new WAL.
                let len = if index % 50 == 0 { 200_000 } else { 600 };
                let entries = [entry_of_size(index, 1, len)];
                let batch = storage.batch().append(&entries).put("kv", "key", "value");
                let dir = dir.path().to_owned();
                let sender = sender.clone();
                let observe = move |result: Result<_>| {
                    let first = first_sequence(&dir, recycle_wal);
                    let _ = sender.send((result.is_ok(), first, synced_sequence(&dir)));
                };
                batch.submit(observe).unwrap();
            }
        };

        std::thread::scope(|threads| {
            for group in 1..=GROUPS {
                threads.spawn(move || submit(group));
            }
        });
        drop(sender);

        let mut logs = std::collections::BTreeSet::new();
        for _ in 0..GROUPS * WRITES_PER_GROUP {
            let (is_written, first, synced) = observed.recv_timeout(DEADLINE).unwrap();
            assert!(is_written);
            // The WAL that begins at sequence number 1 has no predecessor to check.
            if let Some(first) = first.filter(|first| *first > 1) {
                assert!(synced + 1 >= first, "{first} follows a sync of {synced}");
                logs.insert(first);
            }
        }

        // The callbacks must have seen enough different WALs for the test to be meaningful.
        assert!(logs.len() > 10, "{} logs", logs.len());
    }
}
brief_and_thorough!(new_log_follows_a_sync_of_the_old_one_under_concurrent_submissions);

/// Returns the sequence number of the first batch in the newest WAL, or `None` if that batch is not
/// completely readable yet.
fn first_sequence(store: &Path, is_recycled: bool) -> Option<u64> {
    let log = std::fs::File::open(wal_files(store).pop()?).ok()?;
    // The header of a plain WAL lacks the WAL's number.
    let header_len = HEADER_LEN - if is_recycled { 0 } else { 4 };
    let read = || {
        let mut bytes = [0; 8];
        log.read_exact_at(&mut bytes, header_len as u64).ok()?;
        Some(u64::from_le_bytes(bytes))
    };
    // A concurrent write can tear a read, so two reads must agree.
    read().filter(|first| read() == Some(*first))
}

/// Returns the last sequence number that a sync has covered, according to the sync marker.
fn synced_sequence(store: &Path) -> u64 {
    let marker = std::fs::read(sync_marker_file(store)).unwrap();
    // Each slot of 4096 bytes has a sequence number at offset 68 (docs/store/format.md).
    let sequence = |slot: &[u8]| u64::from_be_bytes(slot[68..76].try_into().unwrap());
    marker.chunks(4096).map(sequence).max().unwrap()
}

/// Makes 2,000 writes without asking for a sync. Whenever a write starts a new WAL, asserts that
/// exactly the writes before it are synced. Returns the text of RocksDB's `LOG` files.
fn write_and_check_switches(recycle_wal: bool, prepare: impl FnOnce(&RaftStore)) -> String {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options();
    options.recycle_wal = recycle_wal;
    options.column_families = vec!["kv".to_owned()];
    let store = RaftStore::open_or_create(dir.path(), options).unwrap();
    prepare(&store);
    // A background merge of small SST files would add syncs at unpredictable moments.
    let _paused = store.pause_reclaiming();
    let groups = [1, 2, 3, 4].map(|group| store.group(group).unwrap());

    let mut newest = wal_files(dir.path()).pop();
    let mut switches = 0;
    for (count, storage) in groups.iter().cycle().take(2000).enumerate() {
        let index = storage.log_range().end;
        let earlier = store.raw_database().latest_sequence_number();
        let earlier_syncs = store.stats().wal_syncs;
        // Most writes are small; some exceed the memtable.
        let len = if count % 49 == 48 { 200_000 } else { 600 };
        let entries = [entry_of_size(index, 1, len)];
        let batch = storage
            .batch()
            .append(&entries)
            .put("kv", "key", vec![7; len]);
        batch.write().unwrap();

        let log = wal_files(dir.path()).pop();
        if log != newest {
            newest = log;
            switches += 1;

            // The unpacking of the progress records comes between the earlier writes and this one.
            // RocksDB may start the new WAL with it, so it needs a sync before and one after it.
            let synced = synced_sequence(dir.path());
            let syncs = store.stats().wal_syncs - earlier_syncs;
            let latest = store.raw_database().latest_sequence_number();
            let first = first_sequence(dir.path(), recycle_wal).unwrap();
            assert!((earlier..latest).contains(&synced), "write {count}");
            assert!(first <= synced + 1, "write {count}");
            assert!(synced == earlier || syncs == 2, "write {count}");
        }
    }

    assert!(switches > 30, "{switches} switches");

    // RocksDB may have just begun a new file for its events.
    let files = database_dir(dir.path()).read_dir().unwrap().flatten();
    let events = files.filter(|file| file.file_name().to_string_lossy().starts_with("LOG"));
    events
        .flat_map(|file| std::fs::read_to_string(file.path()))
        .collect()
}

/// The process is killed after RocksDB has flushed the entries, but not the other column families.
/// The store must reopen with all its entries, and with the application's last value.
///
/// The flush starts a new, empty WAL, but the unflushed families still need the previous one. That
/// WAL is recycled, so stale bytes follow its records. The open must not take them for corruption,
/// although they are not in the newest WAL.
#[test]
fn crash_between_flushes_of_two_families_loses_nothing() {
    let live = tempfile::tempdir().unwrap();
    let killed = tempfile::tempdir().unwrap();
    let mut options = options();
    options.column_families = vec!["kv".to_owned()];
    let storage = RaftMachineStorage::open_or_create(live.path(), options.clone()).unwrap();

    // These 4,000 entries fill the memtable several times, so that WAL files are reused. Each write
    // also changes the family `kv`, which thus has unflushed data in the current WAL.
    for round in 1..=200 {
        let next = storage.log_range().end;
        let entries = entries(next..next + 20, 1);
        let batch = storage.batch().append(&entries).put("kv", "key", [round]);
        batch.write().unwrap();
    }
    storage.sync().unwrap();

    // Flush only the entries, and copy the files as a kill at this moment would leave them.
    let db = storage.store().raw_database();
    db.flush_cf(&db.cf_handle(raft_rocks_testkit::GROUP_ZERO_FAMILY).unwrap())
        .unwrap();
    copy_live(storage.store(), live.path(), killed.path());

    let recovered = RaftMachineStorage::open_or_create(killed.path(), options).unwrap();
    assert_eq!(
        recovered.last_index().unwrap(),
        storage.last_index().unwrap()
    );
    let value = recovered.store().database().get("kv", "key").unwrap();
    assert_eq!(value, Some(vec![200]));
}

/// Six opens switch recycling on and off in turn. Each appends 100 times 20 entries, and must keep
/// those of the earlier rounds.
#[test]
fn recycling_can_change_between_opens() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..6 {
        let mut options = options();
        options.recycle_wal = round % 2 == 0;
        let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();

        for _ in 0..100 {
            let next = storage.log_range().end;
            storage.append(&entries(next..next + 20, 1)).unwrap();
        }
        assert_eq!(storage.last_index().unwrap(), (round + 1) * 2000);
    }
}

/// An SST file is ingested between two writes, which the store itself never does. The file takes a
/// sequence number that no WAL holds. RocksDB's recovery of recycled WALs would stop at this gap
/// and drop the synced write after it, so the open must report a corrupt WAL.
#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "the forbidden call must be detected"
)]
fn open_refuses_a_sequence_number_missing_from_the_logs() {
    const FAMILY: &str = "application";
    let mut options = options();
    options.memtable_bytes = Some(8 << 20);
    options.column_families = vec![FAMILY.to_owned()];
    let live = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(live.path(), options.clone()).unwrap();

    let put = |index: u64| {
        let entries = entries(index..index + 1, 1);
        let batch = storage.batch().append(&entries);
        batch.put(FAMILY, "key", "old").write().unwrap();
    };
    put(1);

    // The file overwrites an existing key, so RocksDB has to give it a new sequence number.
    let file = live.path().join("file.sst");
    let rocks_options = rocksdb::Options::default();
    let mut writer = rocksdb::SstFileWriter::create(&rocks_options);
    writer.open(&file).unwrap();
    writer.put("key", "new").unwrap();
    writer.finish().unwrap();

    let database = storage.store().raw_database();
    let before = database.latest_sequence_number();
    let family = database.cf_handle(FAMILY).unwrap();
    database
        .ingest_external_file_cf(&family, vec![file])
        .unwrap();
    assert!(
        database.latest_sequence_number() > before,
        "no sequence number was used"
    );

    // The open would refuse the ingested file itself, but the test is about the gap in the WALs. A
    // compaction replaces that file with an ordinary one.
    let mut rewrite = rocksdb::CompactOptions::default();
    rewrite.set_bottommost_level_compaction(rocksdb::BottommostLevelCompaction::Force);
    database.compact_range_cf_opt(&family, None::<&[u8]>, None::<&[u8]>, &rewrite);
    put(2);
    storage.store().sync().unwrap();
    copy_live(storage.store(), live.path(), dir.path());

    let refused = RaftMachineStorage::open_or_create(dir.path(), options).unwrap_err();
    let kind = CorruptionKind::Wal;
    assert!(
        matches!(refused, raft_rocks::Error(Reason::Corruption { kind: found, .. }) if found == kind),
        "{refused}"
    );
}

/// A store writes enough to recycle WALs, with and without column families of the application. Each
/// clean close must leave a single WAL of length 0, and lose no entry.
///
/// Regression: an open after a clean close read all recycled WALs and replayed the newest, up to
/// three memtables of data.
#[test]
fn close_leaves_one_empty_log() {
    for families in [&[][..], &["rows", "unused"]] {
        let dir = tempfile::tempdir().unwrap();
        let options = options().with_column_families(families.iter().copied());
        for _ in 0..2 {
            let storage = RaftMachineStorage::open_or_create(dir.path(), options.clone()).unwrap();
            for _ in 0..200 {
                let next = storage.log_range().end;
                let entries = entries(next..next + 20, 1);
                let mut batch = storage.batch().append(&entries);
                if let Some(family) = families.first() {
                    batch = batch.put(*family, next.to_be_bytes(), "row");
                }
                batch.write().unwrap();
            }

            settle(storage.store());
            storage.close().unwrap();

            let logs = wal_files(dir.path()).into_iter();
            let lens: Vec<u64> = logs.map(|log| log.metadata().unwrap().len()).collect();
            assert_eq!(lens, [0]);
        }

        let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();
        // Two rounds of 200 writes with 20 entries each.
        assert_eq!(storage.log_range(), 1..8001);
    }
}
