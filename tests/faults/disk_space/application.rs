//! Disks that a column family of the application fills.

use std::time::{Duration, Instant};

use raft_rocks::{BulkWrite, RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::{Effort, brief_and_thorough, until_blocking, until_work_ends};

use super::{MIB, fits, free_mib, on_disks, on_disks_for, options};
use crate::common::sizes::{is_full_size, scaled};
use crate::common::{compact_keeping, database_dir, entry, noise, wal_files};

const FAMILY: &str = "rows";

fn options_with_family() -> StoreOptions {
    let options = if is_full_size() {
        StoreOptions::default()
    } else {
        options().with_memtable_bytes(1 << 20)
    };
    options.with_column_families([FAMILY])
}

fn create(disk: &Disk) -> RaftMachineStorage {
    RaftMachineStorage::create(disk.store(), options_with_family()).unwrap()
}

/// Returns the key of a row. The keys are scattered, so that RocksDB has to merge its SST files.
fn key(index: u64) -> [u8; 8] {
    index.reverse_bits().to_be_bytes()
}

/// Fills the disk with rows: appends entries, and copies each to a new row. Ends after three
/// refusals in a row, between which compacting the log has not helped.
fn outgrow_disk(log: &RaftMachineStorage) {
    outgrow_disk_with(log, noise(scaled(256 << 10) as usize));
}

fn outgrow_disk_with(log: &RaftMachineStorage, value: Vec<u8>) {
    let mut refusals = 0;
    while refusals < 3 {
        let index = log.log_range().end;
        if fits(log.append(&[entry(index, 1, value.clone())])) {
            log.batch()
                .put(FAMILY, key(index), value.clone())
                .write()
                .unwrap();
            refusals = 0;
        } else {
            refusals += 1;
        }

        if refusals > 0 || index.is_multiple_of(64) {
            compact_keeping(log, 0);
        }
    }
}

/// Asks an idle store for far too many `bytes` until it has stopped sealing segments, and returns
/// the number of these seals. Each request waits for two rounds in which the reclaimer tries all
/// that it can.
///
/// If the WALs did not shrink during the last writes, the reclaimer tries again a second later.
/// Only a longer time without a seal thus shows that it has finished.
///
/// # Panics
/// The store keeps sealing.
fn seals_until_settled(store: &RaftStore, bytes: u64) -> u64 {
    const QUIET_TIME: Duration = Duration::from_millis(1200);
    const QUIET_REQUESTS: u64 = 2;
    // The last memtable and a rewrite take a seal each, and each can be followed by one per WAL.
    const SEALS_MAX: u64 = 2 * (1 + 4);

    let earlier_seals = store.stats().segments_sealed;
    let mut seals = 0;
    let mut last_seal = Instant::now();
    let mut quiet_requests = 0;

    while quiet_requests < QUIET_REQUESTS {
        let is_retry_due = last_seal.elapsed() >= QUIET_TIME;
        assert!(!fits(store.wait_for_space(BulkWrite::Proposal, bytes)));

        let count = store.stats().segments_sealed - earlier_seals;
        assert!(count <= SEALS_MAX, "{count} seals without a write");
        if count > seals {
            seals = count;
            last_seal = Instant::now();
            quiet_requests = 0;
        } else if is_retry_due {
            quiet_requests += 1;
        }
    }
    seals
}

/// The application's data has filled the disk. The idle store must then stop sealing segments, and
/// no RocksDB compaction may fail.
///
/// Regression: an unflushed family kept all WALs alive, and the store began new WALs endlessly to
/// get rid of them.
fn full_store_without_writes_creates_no_files(effort: Effort) {
    for mib in effort.first_or_all([760, 1024]) {
        on_disks_for(effort, scaled(mib), |disk| {
            let log = create(disk);
            outgrow_disk(&log);
            let store = log.store();

            let seals = seals_until_settled(store, mib * MIB / 2);

            let wals = wal_files(&disk.store()).len();
            let files = database_dir(&disk.store()).read_dir().unwrap().count();
            println!(
                "{mib}: {seals} late seals, {wals} WALs, {files} files, {:?}",
                store.disk_usage()
            );
            assert!(wals <= 4);
            let failures = store
                .raw_database()
                .property_int_value("rocksdb.background-errors");
            assert_eq!(failures, Ok(Some(0)), "a compaction has run out of space");
        });
    }
}
brief_and_thorough!(full_store_without_writes_creates_no_files);

/// The application's writes, which the store never refuses, fill about 70 % of the disk. RocksDB
/// must not start a compaction that runs out of space.
fn compactions_of_a_family_wait_while_its_copy_does_not_fit(effort: Effort) {
    on_disks_for(effort, scaled(1024), |disk| {
        let log = create(disk);
        let store = log.store();
        let value = noise(scaled(256 << 10) as usize);

        // At full scale, 2,800 values of 256 KiB take 700 of the 1,024 MiB.
        for index in 0..2800 {
            log.batch()
                .put(FAMILY, key(index), value.clone())
                .write()
                .unwrap();
            if index.is_multiple_of(64) {
                raft_rocks_testkit::settle(store);

                // RocksDB deletes the inputs of a compaction only after it has reported the end.
                // Nothing would keep these writes from taking the remaining space meanwhile.
                until_blocking("the deletion of the inputs", || {
                    (free_mib(disk) >= scaled(64)).then_some(())
                });
            }
        }

        let failures = store
            .raw_database()
            .property_int_value("rocksdb.background-errors");
        assert_eq!(failures, Ok(Some(0)), "a compaction has run out of space");
    });
}
brief_and_thorough!(compactions_of_a_family_wait_while_its_copy_does_not_fit);

/// Rows fill the disk, and then all or half of them are deleted. `compact_family` must free their
/// space and keep the other rows, so that proposals fit again.
fn compaction_of_a_family_returns_the_space_of_its_deleted_keys(effort: Effort) {
    for kept_percent in effort.first_or_all([50, 0]) {
        on_disks_for(effort, scaled(1024), |disk| {
            let log = create(disk);
            outgrow_disk(&log);
            let store = log.store();
            let before = store.disk_usage().unwrap().application_bytes;

            let (kept, deleted): (Vec<_>, Vec<_>) =
                (1..log.log_range().end).partition(|index| index % 100 < kept_percent);
            for index in deleted {
                log.batch().delete(FAMILY, key(index)).write().unwrap();
            }

            store.compact_family(FAMILY).unwrap();

            let after = store.disk_usage().unwrap().application_bytes;
            println!("{} MiB before, {} after", before / MIB, after / MIB);
            // The family shrinks to the share of the kept rows, with a tolerance of 5 % of its old
            // size.
            assert!(after < before * (kept_percent + 5) / 100);
            assert_eq!(
                store.database().scan(FAMILY, ..).unwrap().count(),
                kept.len()
            );
            until_blocking("space", || {
                store.check_space(BulkWrite::Proposal, before / 8).ok()
            });
        });
    }
}
brief_and_thorough!(compaction_of_a_family_returns_the_space_of_its_deleted_keys);

/// All rows on a full disk are deleted. The store must rewrite their family, because RocksDB would
/// compact it only after further flushes.
fn full_store_reclaims_flushed_deletions_by_itself(effort: Effort) {
    on_disks_for(effort, scaled(1024), |disk| {
        let log = create(disk);
        outgrow_disk(&log);
        let before = log.store().disk_usage().unwrap().application_bytes;
        for index in 1..log.log_range().end {
            log.batch().delete(FAMILY, key(index)).write().unwrap();
        }

        // The open flushes the deletions.
        drop(log);
        let log = RaftMachineStorage::open(disk.store(), options_with_family()).unwrap();

        until_work_ends("the rewrite", || {
            let after = log.store().disk_usage().unwrap().application_bytes;
            (after < before / 20).then_some(())
        });
    });
}
brief_and_thorough!(full_store_reclaims_flushed_deletions_by_itself);

/// Rows that compress to a quarter fill the disk, and half of them are deleted. Without their
/// compression, the others are still larger than the SST files, and than the free space.
fn reclaim_half_of_compressed_rows(after_deletion: fn(&RaftStore)) {
    on_disks(scaled(1024), |disk| {
        let log = create(disk);
        let store = log.store();
        outgrow_disk_with(&log, noise(4 << 10).repeat(4));
        let before = store.disk_usage().unwrap().application_bytes;
        for index in (1..log.log_range().end).filter(|index| index % 100 < 50) {
            log.batch().delete(FAMILY, key(index)).write().unwrap();
        }

        store.seal_segment().unwrap();
        after_deletion(store);

        until_work_ends("the rewrite", || {
            let after = store.disk_usage().unwrap().application_bytes;
            (after < before / 3 * 2).then_some(())
        });
        let failures = store
            .raw_database()
            .property_int_value("rocksdb.background-errors");
        assert_eq!(failures, Ok(Some(0)), "a compaction has run out of space");
    });
}

#[test]
fn full_store_reclaims_half_of_its_compressed_rows_on_request() {
    reclaim_half_of_compressed_rows(|store| store.compact_family(FAMILY).unwrap());
}

#[test]
fn full_store_reclaims_half_of_its_compressed_rows_by_itself() {
    reclaim_half_of_compressed_rows(|_| ());
}

/// A state of up to a third of the disk is overwritten several times. Appends may have to
/// wait, but must always succeed in the end.
///
/// Regression: the old values took the space that their own compaction needed, and the disk stayed
/// full.
fn replaced_values_do_not_fill_a_tight_disk(effort: Effort) {
    on_disks_for(effort, scaled(1024), |disk| {
        let log = create(disk);
        let value = noise(scaled(256 << 10) as usize);

        // The state takes a third of the disk. At full scale it takes a quarter, because the
        // default reserve and memtables need a larger share.
        let keys = if is_full_size() { 1024 } else { 1400 };

        for index in 1..8000 {
            until_work_ends("an append", || {
                fits(log.append(&[entry(index, 1, value.clone())])).then_some(())
            });
            log.batch()
                .put(FAMILY, key(index % keys), value.clone())
                .write()
                .unwrap();
            if index.is_multiple_of(64) {
                compact_keeping(&log, 0);
            }
        }
    });
}
brief_and_thorough!(replaced_values_do_not_fill_a_tight_disk);
