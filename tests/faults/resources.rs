//! Descriptors, threads and caches, which a store shares with its process and its machine.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;

use raft_rocks::{RaftMachineStorage, RaftStore, Result, ScrubPolicy, StoreOptions, tools};
use raft_rocks_testkit::disk::{Disk, FileSystem};
use raft_rocks_testkit::environment::skip;
use raft_rocks_testkit::{scratch, settle, until_blocking};

use crate::common::{self, conf_state, entry, entry_of_size, noise, unsynced};
use crate::process::{test_name, test_process};

const FAMILY: &str = "rows";

fn options() -> StoreOptions {
    common::with_snapshot_files(unsynced())
        .with_column_families([FAMILY])
        .with_entry_cache_bytes(0)
        .with_scrub(ScrubPolicy::OnDemand)
}

/// Runs a test in a process of its own, whose end does not wait for RocksDB's threads.
#[expect(unsafe_code, reason = "`_exit` has no precondition")]
pub fn isolated(name: &str, test: impl FnOnce(&Path)) {
    const DIR: &str = "ISOLATED_TEST_DIR";
    let Some(dir) = std::env::var_os(DIR) else {
        let dir = scratch().unwrap();
        return assert!(
            test_process(name)
                .env(DIR, dir.path())
                .status()
                .unwrap()
                .success()
        );
    };

    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        unsafe { libc::_exit(1) }
    }));
    test(Path::new(&dir));
    unsafe { libc::_exit(0) }
}

#[expect(unsafe_code, reason = "the pointer is valid during the call")]
fn limit_open_files(max: u64) {
    let limit = libc::rlimit {
        rlim_cur: max,
        rlim_max: max,
    };
    assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &limit) }, 0);
}

fn append(group: &RaftMachineStorage, len: usize) -> Result<()> {
    group.append(&[entry_of_size(group.log_range().end, 1, len)])
}

/// Requests a pass of the scrub, which verifies the stored data, and waits until a pass has ended.
fn scrub(store: &RaftStore) {
    let passes = store.health().scrub_passes;
    assert!(store.request_scrub());
    until_blocking("a pass", || {
        (store.health().scrub_passes > passes).then_some(())
    });
}

/// Three stores with more than 120 SST files each share a limit of 120 descriptors. Writes,
/// opens, reads, scrubs, a backup and the tools must all work.
///
/// Regression: a store with more SST files than descriptors was poisoned, and did not open again.
#[test]
fn stores_and_tools_work_with_more_files_than_descriptors() {
    const LIMIT: u64 = 120;
    isolated(test_name!(), |root| {
        limit_open_files(LIMIT);
        let dirs = [0, 1, 2].map(|number| root.join(number.to_string()));
        let open =
            |dir| RaftStore::open_or_create(dir, options().with_memtable_bytes(64 << 10)).unwrap();
        let stores = dirs.each_ref().map(open);

        for (id, store) in (0..).zip(&stores) {
            // Each entry exceeds the memtable, and gets an SST file that is too large to be merged.
            for _ in 0..LIMIT + 5 {
                append(&store.group(id).unwrap(), 256 << 10).unwrap();
                settle(store);
            }
            assert!(common::tables(store.database().path()).len() as u64 > LIMIT);
        }

        // The first store also gets as many snapshot files as there are descriptors.
        for group in (10..10 + LIMIT).map(|id| stores[0].group(id).unwrap()) {
            append(&group, 1).unwrap();
            group
                .create_snapshot(1, &conf_state(&[1]), b"state")
                .unwrap();
        }

        // The stores reopen, and read all their files.
        drop(stores);
        let stores = dirs.each_ref().map(open);
        for store in &stores {
            for id in store.groups().unwrap() {
                let group = store.group(id).unwrap();
                group.read_entries(group.log_range(), None).unwrap();
            }
            scrub(store);
            assert!(store.health().is_ok(), "{:?}", store.health());
        }

        // A backup, its restore and the checks of the tools work under the same limit.
        stores[0].backup(root.join("backup")).unwrap();
        let restored = common::restored(&root.join("backup"));
        fs::create_dir(root.join("view")).unwrap();
        let view = tools::View::open(&restored, None, &root.join("view")).unwrap();
        view.check_group(0).unwrap();
        view.families()
            .iter()
            .for_each(|family| view.check_sst_files(family).unwrap());
    });
}

/// An open, a snapshot, a backup and a seal each run out of descriptors. Every error must name the
/// limit of open files, and synced entries must survive.
///
/// Regression: the error advised checking the disk.
#[test]
fn lack_of_descriptors_names_the_limit_and_loses_nothing() {
    isolated(test_name!(), |root| {
        limit_open_files(100);
        let open = || RaftMachineStorage::open_or_create(root.join("store"), options());
        let mut end = 1;

        // The steps are an open (0), a snapshot (1), a backup (2) and a seal (3). Each runs with
        // ever more free descriptors, until it succeeds.
        for step in 0..4 {
            for free in 0.. {
                // The previous failure must have lost no synced entry.
                let group = open().unwrap();
                assert!(group.log_range().end >= end);
                append(&group, 100).unwrap();
                group.sync().unwrap();
                end = group.log_range().end;
                settle(group.store());

                // Step 0 tests the open, so it closes the store here.
                let group = (step > 0).then_some(group);

                // Take all descriptors, and give `free` of them back.
                let mut taken: Vec<_> =
                    std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
                taken.truncate(taken.len() - free);

                let result = match (step, &group) {
                    (_, None) => open().map(drop),
                    (1, Some(group)) => group
                        .create_snapshot(end - 1, &conf_state(&[1]), b"state")
                        .map(drop),
                    (2, Some(group)) => group.store().backup(root.join(free.to_string())).map(drop),
                    (_, Some(group)) => {
                        group.store().seal_segment().and_then(|()| append(group, 1))
                    }
                };
                let Err(error) = result else { break };
                let is_named = error.to_string().contains("limit of 100 open files");
                assert!(
                    is_named && !error.is_corruption(),
                    "step {step}, {free} free: {error}"
                );
            }
        }
    });
}

/// A scan of one column family must fill the cache of all families, whose capacity is half a
/// memtable unless it is set.
///
/// Regression: each family had a block cache of 32 MiB.
#[test]
fn families_share_a_block_cache_that_follows_the_memtables() {
    let families = ["a", "b", "c", "d"];
    let options = unsynced()
        .with_memtable_bytes(1 << 20)
        .with_column_families(families);
    for (options, capacity) in [
        (options.clone(), 512 << 10),
        (options.with_block_cache_bytes(100_000), 100_000),
    ] {
        let dir = scratch().unwrap();
        let group = RaftMachineStorage::create(&dir, options).unwrap();
        let store = group.store();
        let db = group.store().raw_database();

        // 800 KiB of values exceed both capacities.
        for key in 0..200 {
            group.batch().put("a", [key], [key; 4096]).write().unwrap();
        }
        store.seal_segment().unwrap();

        // The scrub empties the cache by changing its capacity for a moment. Run it first, so that
        // the test also notices if the capacity is not restored.
        store.scrub(&Default::default(), u64::MAX).unwrap();
        assert_eq!(store.database().scan("a", ..).unwrap().count(), 200);

        for family in families.iter().chain(raft_rocks::COLUMN_FAMILIES) {
            let usage = db
                .property_int_value_cf(&db.cf_handle(family).unwrap(), "rocksdb.block-cache-usage");
            let usage = usage.unwrap().unwrap();
            assert!(
                (capacity / 2..=capacity).contains(&usage),
                "{family}: {usage}"
            );
        }
    }
}

/// In each of six stores, a flush and a compaction block forever on named pipes in place of their
/// output files. The flushes and the compaction of each further store must still start.
///
/// Regression: all stores of a process shared one thread for flushes and one for compactions.
#[test]
fn stalled_flushes_and_compactions_stop_no_other_store() {
    fn flush(group: &RaftMachineStorage, family: &str) {
        let batch = group.batch().put(family, "a", "").put(family, "z", "");
        batch.write().unwrap();
        group.store().seal_segment().unwrap();
    }
    isolated(test_name!(), |root| {
        // The jobs of each store must start although those of all earlier ones never end.
        for number in 0..6 {
            let options = options().with_column_families([FAMILY, "other"]);
            let group = RaftMachineStorage::create(root.join(number.to_string()), options).unwrap();
            // Leak the store, because its close would wait for the blocked jobs.
            let group: &RaftMachineStorage = Box::leak(Box::new(group));
            let db = group.store().raw_database();

            // Two overlapping SST files give the compaction below some work.
            let writer = thread::spawn(move || (0..2).for_each(|_| flush(group, FAMILY)));
            until_blocking("two flushes", || writer.is_finished().then_some(()));

            // Put pipes at the names of the next SST files. RocksDB blocks when it opens one for
            // writing, because the pipe never gets a reader.
            for file in 0..200 {
                let _ = nix::unistd::mkfifo(
                    &db.path().join(format!("{file:06}.sst")),
                    nix::sys::stat::Mode::S_IRWXU,
                );
            }
            let runs = |jobs: &str| {
                until_blocking(jobs, || {
                    db.property_int_value(jobs)
                        .unwrap()
                        .filter(|count| *count > 0)
                })
            };

            thread::spawn(move || {
                db.compact_range_cf(&db.cf_handle(FAMILY).unwrap(), None::<&[u8]>, None::<&[u8]>)
            });
            runs("rocksdb.num-running-compactions");
            thread::spawn(move || flush(group, "other"));
            runs("rocksdb.num-running-flushes");
        }
    });
}

/// A backup is paused after it has listed the WALs, while the store switches its WAL five times.
/// The backup must still have exactly the entries from before the pause.
///
/// Regression: RocksDB's checkpoint failed when the close of a WAL shortened the file.
#[test]
#[expect(unsafe_code, reason = "the calls take no pointers")]
fn backup_that_outlasts_its_wal_needs_one_attempt() {
    isolated(test_name!(), |backups| {
        // The test pauses the backup with a file lease. The holder of a lease gets SIGIO when the
        // file is opened, which would end the process.
        unsafe { libc::signal(libc::SIGIO, libc::SIG_IGN) };
        for has_wal_dir in [false, true] {
            let root = tempfile::tempdir().unwrap();
            let mut own = options();
            own.wal_dir = has_wal_dir.then(|| root.path().join("wal"));
            let group = RaftMachineStorage::create(root.path().join("store"), own).unwrap();
            let store = group.store();
            let backup = backups.join(has_wal_dir.to_string());

            let fill_wals = || {
                for _ in 0..5 {
                    store.seal_segment().unwrap();
                    append(&group, 100_000).unwrap();
                }
            };
            fill_wals();

            // The backup opens the newest OPTIONS file after it has listed the WALs. A write lease
            // on that file blocks this open until the test releases the lease.
            let files = fs::read_dir(store.database().path())
                .unwrap()
                .map(|file| file.unwrap().path());
            let newest = files
                .filter(|file| file.to_string_lossy().contains("OPTIONS-"))
                .max();
            let leased = File::open(newest.unwrap()).unwrap();
            let lease =
                |command, kind: i32| unsafe { libc::fcntl(leased.as_raw_fd(), command, kind) };
            if lease(libc::F_SETLEASE, libc::F_WRLCK) != 0 {
                return skip(
                    "the test needs file leases",
                    std::io::Error::last_os_error().to_string(),
                );
            }

            thread::scope(|scope| {
                scope.spawn(|| store.backup(&backup).unwrap());
                // The reported kind of the lease changes as soon as the backup waits for the file.
                until_blocking("the backup", || {
                    (lease(libc::F_GETLEASE, 0) != libc::F_WRLCK).then_some(())
                });
                fill_wals();
                lease(libc::F_SETLEASE, libc::F_UNLCK);
            });

            // The backup has the five entries from before the pause. A second attempt would have
            // ten.
            let restored = RaftMachineStorage::open(common::restored(&backup), options()).unwrap();
            assert_eq!(restored.log_range(), 1..6);
        }
    });
}

/// Data is corrupted directly in the disk image, while the page cache and the block cache still
/// have intact copies. The next pass of the scrub must find the corruption, whether it is in an
/// entry, a row of the application or a snapshot.
///
/// Regression: the scrub verified only these copies.
#[test]
fn one_pass_of_the_scrub_finds_corruption_behind_the_caches() {
    let disk = match Disk::new(FileSystem::Ext4, 32 << 20) {
        Ok(disk) => disk,
        Err(error) => return skip("a device needs root and loop devices", &error),
    };
    let image = File::options()
        .write(true)
        .open(disk.outside("image"))
        .unwrap();
    let places = ["group 0", "group 1", "row", "snapshot"];
    let mut missed = Vec::new();

    // Each round ends the data at one place with its own byte, `mark`, to find it in the image.
    for (place, mark) in places.into_iter().zip(0xa1_u8..) {
        let options = options().with_compress_bytes_min(None);
        let store = RaftStore::create(disk.store(), options).unwrap();
        let data = |of: &str, is_last: bool| {
            // With this much noise, RocksDB does not compress a row.
            let byte = if of == place && is_last { mark } else { 1 };
            [noise(14 << 10), vec![byte; 1 << 10]].concat()
        };
        let [zero, one] = [0, 1].map(|id| store.group(id).unwrap());

        // The corruption is in the second SST file of its family.
        for index in [1, 2] {
            zero.append(&[entry(index, 1, data("group 0", index == 2))])
                .unwrap();
            one.append(&[entry(index, 1, data("group 1", index == 2))])
                .unwrap();
            one.batch()
                .put(FAMILY, [index as u8], data("row", index == 2))
                .write()
                .unwrap();
            store.seal_segment().unwrap();
        }
        one.create_snapshot(2, &conf_state(&[1]), &data("snapshot", true))
            .unwrap();
        settle(&store);

        // Read the data while it is intact, so that the caches have it.
        scrub(&store);
        store.database().get(FAMILY, [2]).unwrap();
        assert!(store.health().is_ok());

        // Change one byte in each sector of the marked data, bypassing the file system.
        for (number, sector) in (0..).zip(fs::read(disk.outside("image")).unwrap().chunks(512)) {
            if sector == [mark; 512] {
                image.write_all_at(&[0], number * 512).unwrap();
            }
        }

        scrub(&store);
        missed.extend(
            store
                .health()
                .confirmed_corruption
                .is_none()
                .then_some(place),
        );

        drop((zero, one, store));
        fs::remove_dir_all(disk.store()).unwrap();
    }

    assert!(missed.is_empty(), "{missed:?}");
}
