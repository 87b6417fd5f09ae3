//! Kills a node after a chosen write, without a hook in the text of its loop.
//!
//! A recorder of metrics counts the writes, and then disconnects the node's store from its WAL. The
//! next sync or write fails and ends the loop, so the directory stays as a kill would leave it.

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use parking_lot::Mutex;
use raft_rocks::RaftStore;
use raft_rocks_testkit::fail_wal_writes;

use crate::process::test_process;

const CHILD_VARIABLE: &str = "RAFT_ROCKS_DOCUMENTED_LOOP";

/// The store of the node to kill, and the number of writes that it still makes.
static VICTIM: Mutex<Option<(RaftStore, u32)>> = Mutex::new(None);

/// Runs the test `name` with the recorder. It needs its own process, because a store also writes on
/// its threads, which only the global recorder sees.
pub fn with_recorder(name: &str, test: fn()) {
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        metrics::set_global_recorder(WriteCounter).unwrap();
        return test();
    }

    let child = test_process(name)
        .env(CHILD_VARIABLE, "1")
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&child.stderr);
    assert!(child.status.success(), "{stderr}");
}

/// Runs `step`, and cuts `store` off after `writes` writes, at least one. No other store may write
/// meanwhile. Returns the result of the step, and the writes that were left until the kill.
pub fn after_writes<T>(store: &RaftStore, writes: u32, step: impl FnOnce() -> T) -> (T, u32) {
    *VICTIM.lock() = Some((store.clone(), writes));
    let result = step();

    // The submitted writes count too. After the kill, this wait fails.
    let _ = store.sync();
    let (_, writes_left) = VICTIM.lock().take().unwrap();
    (result, writes_left)
}

/// Returns whether the running step has passed its kill.
pub fn has_happened() -> bool {
    matches!(*VICTIM.lock(), Some((_, 0)))
}

struct WriteCounter;

impl Recorder for WriteCounter {
    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        if key.name() == "raft_rocks_batch_writes"
            && let Some((store, writes_left @ 1..)) = &mut *VICTIM.lock()
        {
            *writes_left -= 1;
            if *writes_left == 0 {
                fail_wal_writes(store).unwrap();
            }
        }
        Histogram::noop()
    }

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
}
