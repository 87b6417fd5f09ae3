//! Disks that large changes of rows or metadata fill, through each way to write them.

use std::sync::Arc;

use raft::eraftpb::Entry;
use raft_rocks::rocksdb::{DB, Options, WaitForCompactOptions};
use raft_rocks::{
    Batch, ErrorKind, RaftMachineStorage, RaftStore, Result, StoreBatch, StoreOptions,
};
use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::{Effort, brief_and_thorough};

use super::{fits, on_disks_for, options};
use crate::common::{compact_keeping, entries, entry, hard_state, noise, snapshot};

const FAMILY: &str = "rows";
/// A change of 2 MiB consists of this many parts, each of which would be exempt by itself.
const PARTS: u64 = 8;
const PART_BYTES: usize = 256 << 10;

/// The group that must still vote, apply and compact on the full disk.
const VOTER: u64 = 1;
/// The group that writes the changes.
const WRITER: u64 = 2;
/// The group that some writes destroy.
const DESTROYED: u64 = 3;

#[derive(Clone, Copy, Debug)]
enum Database {
    Own,
    Borrowed,
}

impl Database {
    fn open(self, disk: &Disk) -> RaftStore {
        if let Database::Own = self {
            let options = options().with_column_families([FAMILY]);
            return RaftStore::open_or_create(disk.store(), options).unwrap();
        }

        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);

        // These sizes make RocksDB flush and compact before the disk is full.
        options.set_write_buffer_size(8 << 20);
        options.set_level_zero_file_num_compaction_trigger(2);

        let families = ["default", "raft", FAMILY].map(|name| (name, options.clone()));
        let db = DB::open_cf_with_opts(&options, disk.store(), families).unwrap();
        RaftStore::open_or_create_with_db(Arc::new(db), "raft", StoreOptions::default()).unwrap()
    }
}

#[derive(Clone, Copy, Debug)]
enum Data {
    Rows,
    Metadata,
}

/// A change of 2 MiB.
struct Change<'a> {
    log: &'a RaftMachineStorage,
    data: Data,
    number: u64,
}

impl<'a> Change<'a> {
    /// Returns the key of a part. The keys of successive changes overlap, so that RocksDB has to
    /// merge its SST files.
    fn key(&self, part: u64) -> String {
        format!("{part}/{}", self.number)
    }

    fn add_part(&self, batch: Batch<'a>, part: u64) -> Batch<'a> {
        match self.data {
            Data::Rows => batch.put(FAMILY, self.key(part), noise(PART_BYTES)),
            Data::Metadata => batch.put_metadata(self.key(part), noise(PART_BYTES)),
        }
    }

    /// Returns the whole change as one batch.
    fn batch(&self) -> Batch<'a> {
        (0..PARTS).fold(self.log.batch(), |batch, part| self.add_part(batch, part))
    }

    /// Returns the whole change as merged batches of one part each.
    fn merged(&self) -> StoreBatch {
        let store = self.log.store();
        let mut merged = store.batch();
        for part in 0..PARTS {
            let batch = self.add_part(self.log.batch(), part);
            merged = merged.merge(store.batch().push(batch));
        }
        merged
    }

    fn next_index(&self) -> u64 {
        self.log.log_range().end
    }

    fn next_entries(&self) -> [Entry; 1] {
        [entry(self.next_index(), 1, "command")]
    }

    fn is_stored(&self) -> bool {
        let key = self.key(0);
        match self.data {
            Data::Rows => self
                .log
                .store()
                .database()
                .get(FAMILY, key)
                .unwrap()
                .is_some(),
            Data::Metadata => self.log.metadata(key).unwrap().is_some(),
        }
    }
}

/// A way to write a change, with its name.
type Ending = (&'static str, fn(&Change<'_>) -> Result<()>);

const ENDINGS: [Ending; 13] = [
    ("write", |change| change.batch().write()),
    ("write_unsynced", |change| change.batch().write_unsynced()),
    ("submit", |change| change.batch().submit(drop)),
    ("unchecked", |change| {
        change.batch().unchecked().submit(drop)
    }),
    ("merged write", |change| change.merged().write()),
    ("merged submit", |change| change.merged().submit(drop)),
    ("with a destruction", |change| {
        change.merged().destroy_group(DESTROYED).write()
    }),
    ("with a compaction", |change| {
        change.batch().compact(change.next_index()).write()
    }),
    ("with entries", |change| {
        change.batch().append(&change.next_entries()).write()
    }),
    ("with an unchecked Ready", |change| {
        let entries = change.next_entries();
        let batch = change.batch().ready_parts(&entries, None).unchecked();
        change.log.store().batch().push(batch).submit(drop)
    }),
    ("with a small snapshot", |change| {
        let snapshot = snapshot(change.next_index(), 1, &[1], "state");
        change.batch().apply_snapshot(&snapshot).write()
    }),
    ("with a bulk snapshot", |change| {
        let snapshot = snapshot(change.next_index(), 1, &[1], noise(8 << 10));
        change.batch().apply_snapshot(&snapshot).write()
    }),
    (OWNED_FAMILIES, |change| {
        change.log.claim_families(&[FAMILY])?.write(change.batch())
    }),
];

/// The name of the only ending that a borrowed database lacks.
const OWNED_FAMILIES: &str = "OwnedFamilies::write";

/// Changes of 2 MiB fill a disk of 64 MiB, through each ending on a new disk.
///
/// Regression: metadata, unchecked writes and borrowed databases were exempt, so they poisoned the
/// store.
fn check_each_ending(effort: Effort, database: Database, data: Data) {
    for (name, end) in ENDINGS {
        if name == OWNED_FAMILIES && matches!(database, Database::Borrowed) {
            continue;
        }

        println!("{name}");
        on_disks_for(effort, 64, |disk| fill_and_check(disk, database, data, end));
    }
}

/// Writes changes until the store refuses one. That one must leave no trace, and the store must
/// still take a vote, and let a log be applied and compacted.
fn fill_and_check(disk: &Disk, database: Database, data: Data, end: fn(&Change<'_>) -> Result<()>) {
    let store = database.open(disk);
    let voter = store.group(VOTER).unwrap();
    voter.append(&entries(1..11, 1)).unwrap();
    let log = &store.group(WRITER).unwrap();
    log.bootstrap(([1], []), b"").unwrap();

    let mut change = Change {
        log,
        data,
        number: 0,
    };
    let mut log_before = log.log_range();
    while fits(end(&change)) {
        change.number += 1;
        log_before = log.log_range();
    }

    println!("  fitted {}", change.number);
    assert!(change.number >= 4, "only {} changes fit", change.number);
    assert!(!change.is_stored());
    assert_eq!(log.log_range(), log_before);

    voter.set_hard_state(&hard_state(2, 1, 10)).unwrap();
    for index in 1..11 {
        let batch = voter.batch().put(FAMILY, index.to_string(), noise(1 << 10));
        batch.set_applied(index).write().unwrap();
    }
    compact_keeping(&voter, 0);

    // The store must also survive RocksDB's flushes and compactions of the accepted changes. The
    // vote below tests that, whereas the wait also reports failures that stop no write.
    let db = store.raw_database();
    drop(db.wait_for_compact(&WaitForCompactOptions::default()));

    // The store cannot pause the compactions of a borrowed database, so each of them has to fit.
    if let Database::Borrowed = database {
        let family = db.cf_handle(FAMILY).unwrap();
        db.compact_range_cf(&family, None::<&[u8]>, None::<&[u8]>);
        raft_rocks_testkit::settle(&store);
    }

    voter.set_hard_state(&hard_state(3, 1, 10)).unwrap();
    assert!(store.health().failure.is_none());
}

/// Another program fills the disk, and a small write poisons the store. A large change must then
/// report that failure, because its caller would retry a refusal forever.
#[test]
fn poisoned_store_reports_its_failure_instead_of_a_refusal() {
    on_disks_for(Effort::Brief, 64, |disk| {
        let log = &Database::Own.open(disk).group(WRITER).unwrap();
        disk.fill();
        let put = || log.batch().put(FAMILY, "key", noise(PART_BYTES));
        while put().write().is_ok() {}

        let change = Change {
            log,
            data: Data::Rows,
            number: 0,
        };
        let error = change.batch().write().unwrap_err();

        assert_eq!(error.kind(), ErrorKind::Failed, "{error}");
    });
}

fn rows_are_refused_by_each_ending(effort: Effort) {
    check_each_ending(effort, Database::Own, Data::Rows);
}
brief_and_thorough!(rows_are_refused_by_each_ending);

fn metadata_is_refused_by_each_ending(effort: Effort) {
    check_each_ending(effort, Database::Own, Data::Metadata);
}
brief_and_thorough!(metadata_is_refused_by_each_ending);

fn rows_are_refused_in_a_borrowed_database(effort: Effort) {
    check_each_ending(effort, Database::Borrowed, Data::Rows);
}
brief_and_thorough!(rows_are_refused_in_a_borrowed_database);

fn metadata_is_refused_in_a_borrowed_database(effort: Effort) {
    check_each_ending(effort, Database::Borrowed, Data::Metadata);
}
brief_and_thorough!(metadata_is_refused_in_a_borrowed_database);
