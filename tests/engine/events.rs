//! The debug messages that tell an operator what the store does.

use log::{Level, LevelFilter, Log, Metadata, Record};
use parking_lot::Mutex;
use raft_rocks::RaftStore;
use raft_rocks_testkit::{scratch, until_blocking};

use crate::common::{append_mib, compact_keeping, entries, hard_state, logging, unsynced};
use crate::process::{test_name, test_process};

const CHILD: &str = "RAFT_ROCKS_EVENTS_CHILD";

/// A logger that collects the lines of all threads.
struct Lines(Mutex<Vec<String>>);

static LINES: Lines = Lines(Mutex::new(Vec::new()));

impl Log for Lines {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        println!("{} {}", record.level(), record.args());
        self.0.lock().push(record.args().to_string());
    }

    fn flush(&self) {}
}

fn wait_for_line(start: &str) {
    until_blocking(start, || {
        let lines = LINES.0.lock();
        lines.iter().find(|line| line.starts_with(start)).cloned()
    });
}

/// Takes a store through its life. Runs in a child process, because the logger is global.
#[test]
fn debug_messages_report_each_event() {
    if std::env::var_os(CHILD).is_none() {
        let mut child = test_process(test_name!());
        assert!(child.env(CHILD, "1").status().unwrap().success());
        return;
    }
    log::set_logger(&LINES).unwrap();
    log::set_max_level(LevelFilter::Debug);

    let root = scratch().unwrap();
    let dir = root.path().join("store");
    RaftStore::open(&dir, unsynced()).unwrap_err();
    wait_for_line("refused to open the store");

    let store = RaftStore::create(&dir, unsynced()).unwrap();
    let idle = store.group(1).unwrap();
    let busy = store.group(2).unwrap();
    wait_for_line("opened the store");
    wait_for_line("group 2: loaded");

    // The groups share a segment, so the idle group's entries have to move before its drop.
    append_mib(&idle, 1);
    append_mib(&busy, 2);
    store.seal_segment().unwrap();
    wait_for_line("sealed segment");

    compact_keeping(&busy, 0);
    wait_for_line("group 2: stored a snapshot at index 128 (5 bytes)");
    wait_for_line("group 2: compacted the log to index 129 (128 entries)");
    wait_for_line("moved the live entries");
    wait_for_line("dropped the SST file");

    idle.append(&entries(900..901, 1)).unwrap_err();
    wait_for_line("group 1: refused a write: log gap");

    store.backup(root.path().join("backup")).unwrap();
    wait_for_line("made a backup");

    // Both destinations are taken.
    store.backup(root.path().join("backup")).unwrap_err();
    wait_for_line("made no backup");
    RaftStore::restore(root.path().join("backup"), &dir).unwrap_err();
    wait_for_line("restored no backup");

    busy.create_snapshot(1, &busy.conf_state(), b"old")
        .unwrap_err();
    wait_for_line("group 2: refused a snapshot: outdated");

    drop((idle, busy, store));
    wait_for_line("closed the store");
}

#[test]
fn appends_log_nothing() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, unsynced()).unwrap();
    let group = store.group(1).unwrap();

    let lines = logging::lines(Level::Debug, || {
        for index in 1..100 {
            let term = 1 + index / 10;
            let entry = entries(index..index + 1, term);
            let batch = group.batch().set_hard_state(&hard_state(term, 1, index));
            batch.append(&entry).write().unwrap();
        }
    });

    assert!(lines.is_empty(), "{lines:?}");
}
