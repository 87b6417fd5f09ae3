//! A store whose writes are slow: its warnings, and the threads that wait. The warnings come from
//! another thread, so each test runs in a separate process, with a logger for all threads.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

use raft_rocks::rocksdb::{CompactionDecision, DB, Options};
use raft_rocks::{RaftStore, StoreOptions};
use raft_rocks_testkit::{DEADLINE, assert_not_starved, scratch, until_blocking};

use crate::common::entries;
use crate::io_shim::shim;
use crate::process::{test_name, test_process};

struct Logger(Sender<String>);

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        drop(self.0.send(record.args().to_string()));
    }

    fn flush(&self) {}
}

struct Warnings(Receiver<String>);

impl Warnings {
    /// Waits for a warning that contains `words`, and returns the number that follows them.
    fn figure_after(&self, words: &str) -> u64 {
        loop {
            let line = self.0.recv_timeout(DEADLINE).expect(words);
            if let Some((_, rest)) = line.split_once(words) {
                return rest.split_whitespace().next().unwrap().parse().unwrap();
            }
        }
    }
}

/// Runs `work` in a child process, in which each sync of a WAL takes `sync_ms` longer.
fn in_child(test: &str, sync_ms: u64, work: impl FnOnce(&Path, Warnings)) {
    if let Some(root) = std::env::var_os("IO_SHIM_ROOT") {
        let (sender, lines) = channel();
        log::set_logger(Box::leak(Box::new(Logger(sender)))).unwrap();
        log::set_max_level(log::LevelFilter::Warn);
        return work(&PathBuf::from(root).join("store"), Warnings(lines));
    }

    let Some(shim) = shim() else { return };
    let root = scratch().unwrap();
    // The creation of a store syncs its WAL too, so it happens without the delay.
    RaftStore::create(root.path().join("store"), StoreOptions::default()).unwrap();

    let mut command = test_process(test);
    command.env("LD_PRELOAD", shim.library());
    command.env("IO_SHIM_ROOT", root.path());
    command.env("IO_SHIM_WAL_SYNC_MS", sync_ms.to_string());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn slow_syncs_are_reported_with_their_duration() {
    in_child(test_name!(), 300, |dir, warnings| {
        let store = RaftStore::open(dir, StoreOptions::default()).unwrap();
        store.group(0).unwrap().append(&entries(1..2, 1)).unwrap();

        assert!(warnings.figure_after("syncs of the WAL took up to") >= 300);
    });
}

#[test]
fn hanging_sync_is_reported_before_it_ends() {
    in_child(test_name!(), 3_600_000, |dir, warnings| {
        let store = RaftStore::open(dir, StoreOptions::default()).unwrap();
        std::thread::spawn(move || store.group(0).unwrap().append(&entries(1..2, 1)));

        assert!(warnings.figure_after("a sync of the WAL has been running for") >= 1_000);
    });
}

/// A compaction of the application's family waits for the test, while its SST files pile up.
#[test]
fn delay_by_lagging_compactions_is_reported_with_its_rate() {
    in_child(test_name!(), 0, |dir, warnings| {
        let (release, released) = channel::<()>();
        let mut rows = Options::default();
        rows.set_write_buffer_size(64 << 10);
        rows.set_level_zero_file_num_compaction_trigger(2);
        rows.set_level_zero_slowdown_writes_trigger(2);
        rows.set_compaction_filter("waiting", move |_, _, _| {
            let _ = released.recv_timeout(DEADLINE);
            CompactionDecision::Keep
        });

        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let path = dir.with_file_name("borrowed");
        let db = Arc::new(DB::open_cf_with_opts(&options, path, [("rows", rows)]).unwrap());
        let _store = RaftStore::create_with_db(db.clone(), "default", Default::default()).unwrap();

        // Each round fills the memtable, which the next one flushes. The SST files overlap.
        let rows = db.cf_handle("rows").unwrap();
        until_blocking("level 0 has two files", || {
            db.put_cf(&rows, "first", "").unwrap();
            db.put_cf(&rows, "last", [0; 128 << 10]).unwrap();
            let files = db.property_int_value_cf(&rows, "rocksdb.num-files-at-level0");
            files.unwrap().filter(|files| *files >= 2)
        });

        assert!(warnings.figure_after("RocksDB limits writes to") > 0);
        drop(release);
    });
}

/// Keeps this thread from preempting the one that wakes it, which would hide an unfair lock.
#[expect(unsafe_code, reason = "the pointer is valid during the call")]
fn wake_without_preemption() {
    let parameters = libc::sched_param { sched_priority: 0 };
    assert_eq!(
        unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &parameters) },
        0
    );
}

#[test]
fn loop_of_writes_does_not_starve_a_scan_of_owned_rows() {
    in_child(test_name!(), 5, |dir, _warnings| {
        // Each write fills the memtable, so the next one waits for a sync.
        let value = vec![7; 64 << 10];
        let options = StoreOptions::default().with_memtable_bytes(64 << 10);
        let store = RaftStore::open(dir, options.with_column_families(["rows"])).unwrap();
        let group = store.group(0).unwrap();
        let rows = group.claim_families(&["rows"]).unwrap();

        // Prepare the batches, so that little happens between two writes.
        let batch = |_| group.batch().put("rows", "key", value.as_slice());
        let mut batches = Vec::from_iter((0..600).map(batch));
        let write = || rows.write(batches.pop().unwrap()).unwrap();
        let scan = || assert!(rows.reader().scan("rows", ..).unwrap().next().is_some());
        wake_without_preemption();
        assert_not_starved(write, scan);
    });
}

/// `pause_reclaiming` takes the lock that a backup and each step of the reclaimer take.
#[test]
#[expect(clippy::disallowed_methods, reason = "the sleep stands for slow I/O")]
fn loop_of_reclaiming_steps_does_not_starve_a_backup() {
    in_child(test_name!(), 5, |dir, _warnings| {
        let store = RaftStore::open(dir, StoreOptions::default()).unwrap();
        let slow_step = || {
            let _paused = store.pause_reclaiming();
            thread::sleep(Duration::from_millis(5));
        };

        assert_not_starved(slow_step, || drop(store.pause_reclaiming()));
    });
}
