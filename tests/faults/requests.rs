//! The number of times that the store waits for its disk. On a network volume each request takes a
//! millisecond or more, so these counts decide the speed.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::stat::{major, minor};
use nix::unistd::{Whence, lseek};
use raft_rocks::tools::Locked;
use raft_rocks::{RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::disk::{Disk, FileSystem};
use raft_rocks_testkit::environment::skip;

use crate::common::{append_mib, database_dir, entry, entry_of_size, tables, wal_files};
use crate::io_shim::{Places, Point, ShimRun, shim};
use crate::process::{test_name, test_process};

/// Runs `work` on an empty directory, in a child process under the shim, and returns its calls.
/// Returns `None` in that child, and if the test is skipped.
fn calls_of(test: &str, work: impl FnOnce(&Path)) -> Option<Vec<Point>> {
    if let Ok(root) = std::env::var("IO_SHIM_ROOT") {
        work(&Path::new(&root).join("store"));
        return None;
    }

    let shim = shim()?;
    let places = Places::new(raft_rocks_testkit::scratch().unwrap());
    let run = ShimRun {
        places: &places,
        case: None,
    };
    let mut command = test_process(test);
    shim.preload(&mut command, &run);
    // No power cut follows, so the shim need not copy the files at each sync.
    command.env_remove("IO_SHIM_DURABLE");

    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    Some(places.points())
}

/// Mounts a new file system, or reports the test as skipped and returns `None`.
fn new_disk(system: FileSystem) -> Option<Disk> {
    Disk::new(system, 320 << 20)
        .inspect_err(|why| skip("disk images need root and loop devices", why))
        .ok()
}

/// The child marks the return of each write by creating a directory, so the trace shows the calls
/// that have preceded the acknowledgement.
#[test]
fn kernel_syncs_the_wal_before_an_append_returns() {
    let calls = calls_of(test_name!(), |dir| {
        let mark = |name: &str| std::fs::create_dir(dir.with_file_name(name)).unwrap();
        let storage = RaftMachineStorage::create(dir, StoreOptions::default()).unwrap();
        mark("created");
        storage.append(&[entry(1, 1, "data")]).unwrap();
        mark("appended");
        storage.batch().set_commit(1).write().unwrap();
        mark("committed");
    });
    let Some(mut calls) = calls else { return };

    calls.retain(|call| call.function == "mkdir" || call.kind == "wal");
    calls.retain(|call| ["mkdir", "write", "fdatasync"].contains(&call.function.as_str()));
    let functions = Vec::from_iter(calls.iter().map(|call| call.function.as_str()));
    let steps = Vec::from_iter(functions.split(|function| *function == "mkdir"));
    let [.., append, commit, _close] = steps[..] else {
        panic!("the marks are missing: {functions:?}");
    };
    assert_eq!(append, ["write", "fdatasync"]);
    assert_eq!(commit, ["write"]);
}

/// A close flushes 12 MiB of entries and 12 MiB of the application's rows. Their SST files must
/// reach the disk in parts of about 1 MiB.
///
/// Regression: parts of 32 KiB limited the store to 24 MiB/s on a disk with 1 ms per request.
#[test]
fn flush_waits_for_the_disk_about_once_per_mib() {
    let calls = calls_of(test_name!(), |dir| {
        let options = StoreOptions::default().with_column_families(["rows"]);
        let storage = RaftMachineStorage::create(dir, options.with_reserve_bytes(0)).unwrap();
        append_mib(&storage, 12);

        // Random values keep their size in an SST file.
        let mut random = fastrand::Rng::with_seed(1);
        let mut batch = storage.batch();
        for row in 0..3 * 1024_u32 {
            let mut value = vec![0; 4096];
            random.fill(&mut value);
            batch = batch.put("rows", row.to_be_bytes(), value);
        }
        batch.write().unwrap();
        storage.close().unwrap();
    });
    let Some(calls) = calls else { return };

    let is_wait = |call: &&Point| call.kind == "table" && call.function.contains("sync");
    let waits = calls.iter().filter(is_wait).count();
    assert!((24..48).contains(&waits), "{waits} waits");
}

/// Appends `count` entries of `len` bytes with a sync each. Returns how many of these syncs have
/// written new blocks of the WAL, which needs further requests for the file system's journal.
fn syncs_with_new_blocks(storage: &RaftMachineStorage, dir: &Path, len: usize, count: u64) -> u64 {
    let wal = File::open(wal_files(dir).pop().unwrap()).unwrap();
    // Blocks that are only allocated count as a hole too. The call fails on an empty file.
    let written_end = || lseek(&wal, 0, Whence::SeekHole).unwrap_or(0);

    let mut syncs = 0;
    for _ in 0..count {
        let before = written_end();
        let index = storage.log_range().end;
        storage.append(&[entry_of_size(index, 1, len)]).unwrap();
        syncs += u64::from(written_end() != before);
    }
    syncs
}

/// A new store and two restarted ones each append 200 entries. Only the first step of zeros, and then
/// one per MiB, may add blocks to the WAL.
///
/// Regression: each sync of 4 KiB took three requests until RocksDB recycled a WAL.
#[test]
fn small_syncs_after_an_open_overwrite_written_blocks() {
    for system in [FileSystem::Ext4, FileSystem::Xfs] {
        let Some(disk) = new_disk(system) else { return };
        let dir = disk.store();

        for (len, steps) in [(4 << 10, 2), (256, 1), (32 << 10, 7)] {
            let storage = RaftMachineStorage::open_or_create(&dir, Default::default()).unwrap();
            let syncs = syncs_with_new_blocks(&storage, &dir, len, 200);
            assert_eq!(syncs, steps, "{system:?}, {len} bytes");
            storage.close().unwrap();
        }
    }
}

/// Zeros would double the bytes of large appends. The small writes between these appends must cause
/// none either, because they need no sync.
#[test]
fn large_syncs_write_no_zeros() {
    let calls = calls_of(test_name!(), |dir| {
        let storage = RaftMachineStorage::create(dir, Default::default()).unwrap();
        for index in 0..4 {
            storage.set_applied(index).unwrap();
            append_mib(&storage, 1);
        }
    });
    let Some(calls) = calls else { return };

    assert_eq!(calls.into_iter().find(Point::writes_zeros), None);
}

/// Returns the number of reads that a disk has completed.
fn read_requests(disk: &Disk) -> u64 {
    let device = disk.mount_point().metadata().unwrap().dev();
    let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    let counts = std::fs::read_to_string(path).unwrap();
    counts.split_whitespace().next().unwrap().parse().unwrap()
}

/// A follower lacks 12 MiB that are in no cache, and gets them in messages of 64 KiB. The kernel's
/// default readahead of 128 KiB takes eight requests per MiB.
///
/// Regression: each message began without readahead, and the catch-up waited 36 times per MiB.
#[test]
fn catch_up_from_the_disk_reads_ahead_across_messages() {
    let Some(disk) = new_disk(FileSystem::Ext4) else {
        return;
    };
    let storage = RaftMachineStorage::create(disk.store(), Default::default()).unwrap();
    append_mib(&storage, 12);
    storage.close().unwrap();

    let storage = RaftMachineStorage::open(disk.store(), Default::default()).unwrap();
    for (table, _) in tables(&database_dir(&disk.store())) {
        let file = File::open(table).unwrap();
        posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
    }

    let before = read_requests(&disk);
    let mut lacking = storage.log_range();
    while !lacking.is_empty() {
        let entries = storage.read_entries(lacking.clone(), Some(64 << 10));
        lacking.start += entries.unwrap().len() as u64;
    }

    let requests = read_requests(&disk) - before;
    assert!((1..=12 * 12).contains(&requests), "{requests} requests");
}

/// A restore and a repair open RocksDB with memtables of 1 GiB, for which it would allocate a WAL.
#[test]
fn restore_and_repair_allocate_nothing_but_the_reserve() {
    let calls = calls_of(test_name!(), |dir| {
        let [backup, restored, scratch] =
            ["backup", "restored", "scratch"].map(|name| dir.with_file_name(name));
        let storage = RaftMachineStorage::create(dir, StoreOptions::default()).unwrap();
        storage.append(&[entry(1, 1, "data")]).unwrap();
        storage.store().backup(&backup).unwrap();
        drop(storage);

        RaftStore::restore(&backup, &restored).unwrap();

        // An open refuses a store without its marker, so the view has to recover a copy.
        std::fs::remove_file(dir.join("sync-marker")).unwrap();
        std::fs::create_dir(&scratch).unwrap();
        let locked = Locked::take(dir).unwrap();
        let view = locked.view(None, &scratch).unwrap();
        locked.accept_loss(&view).unwrap();
    });
    let Some(mut calls) = calls else { return };

    calls.retain(|call| call.function == "fallocate");
    assert!(calls.iter().any(|call| call.kind == "reserve"));
    calls.retain(|call| call.kind != "reserve");
    assert_eq!(calls, []);
}
