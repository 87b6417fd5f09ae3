//! The recorded metrics match `METRICS` in name, kind, unit and description.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::thread;

use metrics::{Key, KeyName, SharedString};
use metrics_util::MetricKind;
use metrics_util::debugging::{DebugValue, DebuggingRecorder, Snapshotter};
use raft::{GetEntriesContext, Storage};
use raft_rocks::metrics::{Kind, METRICS, Metric};
use raft_rocks::{MemoryBudget, RaftMachineStorage, Result, StoreOptions};
use raft_rocks_testkit::{DEADLINE, until_blocking};

use crate::common::{entries, entry_of_size, unsynced};
use crate::process::{test_name, test_process};

/// Metrics recorded since the last call.
struct Recorded(Snapshotter);

impl Recorded {
    fn take(&self) -> BTreeMap<String, DebugValue> {
        let mut taken = BTreeMap::new();
        for (key, unit, description, value) in self.0.snapshot().into_vec() {
            let name = key.key().name().to_owned();
            let metric = METRICS.iter().find(|metric| metric.name == name);
            let metric = metric.unwrap_or_else(|| panic!("{name} is not in the table"));
            assert_eq!(kind(metric), key.kind(), "{name}");
            assert_eq!(unit, Some(metric.unit), "{name}");
            assert_eq!(description.as_deref(), Some(metric.description));
            taken.insert(name, value);
        }
        taken
    }
}

fn kind(metric: &Metric) -> MetricKind {
    match metric.kind {
        Kind::Counter => MetricKind::Counter,
        Kind::Gauge => MetricKind::Gauge,
        Kind::Histogram => MetricKind::Histogram,
    }
}

fn counter(recorded: &BTreeMap<String, DebugValue>, name: &str) -> u64 {
    match recorded.get(name) {
        Some(DebugValue::Counter(value)) => *value,
        None => 0,
        other => panic!("{name} is {other:?}"),
    }
}

fn gauge(recorded: &BTreeMap<String, DebugValue>, name: &str) -> f64 {
    match &recorded[name] {
        DebugValue::Gauge(value) => value.into_inner(),
        other => panic!("{name} is {other:?}"),
    }
}

fn histogram(recorded: &BTreeMap<String, DebugValue>, name: &str) -> Vec<f64> {
    match &recorded[name] {
        DebugValue::Histogram(values) => values.iter().map(|value| value.into_inner()).collect(),
        other => panic!("{name} is {other:?}"),
    }
}

/// The environment variable that tells the test that it runs in the child process.
const CHILD: &str = "RAFT_ROCKS_METRICS_CHILD";

/// Triggers every metric in `METRICS`, and checks its values. Runs in a child process, because
/// other tests would write to the same global recorder.
#[test]
fn recorded_metrics_match_the_table() {
    if std::env::var_os(CHILD).is_none() {
        let mut child = test_process(test_name!());
        assert!(child.env(CHILD, "1").status().unwrap().success());
        return;
    }

    let recorder = DebuggingRecorder::new();
    let recorded = Recorded(recorder.snapshotter());
    recorder.install().unwrap();
    raft_rocks::metrics::describe();

    appends_batches_and_syncs(&recorded);
    queue(&recorded);
    reads(&recorded);
    poisoning(&recorded);
    memory(&recorded);

    let names: Vec<String> = recorded.take().into_keys().collect();
    let mut expected: Vec<_> = METRICS
        .iter()
        .map(|metric| metric.name.to_owned())
        .collect();
    expected.sort();
    assert_eq!(names, expected);
}

/// Checks the metrics of three writes: two appends with eight entries in total, and a commit index.
fn appends_batches_and_syncs(recorded: &Recorded) {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), StoreOptions::default()).unwrap();
    recorded.take();

    storage.append(&entries(1..8, 1)).unwrap();
    storage.append(&[entry_of_size(8, 1, 1000)]).unwrap();
    storage.set_commit(3).unwrap();

    let taken = recorded.take();
    assert_eq!(counter(&taken, "raft_rocks_appended_entries_total"), 8);
    let bytes = counter(&taken, "raft_rocks_appended_bytes_total");
    assert!((1000..2000).contains(&bytes), "{bytes}");
    let writes = histogram(&taken, "raft_rocks_batch_writes");
    assert_eq!(writes, [1.0, 1.0, 1.0]);
    let batches: f64 = histogram(&taken, "raft_rocks_batch_bytes").iter().sum();
    assert!(batches > bytes as f64, "{batches}");
    let syncs = histogram(&taken, "raft_rocks_sync_seconds");
    assert_eq!(syncs.len(), 2, "no sync for a commit index");
    assert!(syncs.iter().all(|seconds| (0.0..60.0).contains(seconds)));

    let stats = storage.store().stats();
    assert_eq!(stats.writes, 3);
    assert_eq!(stats.batches, 3);
    assert_eq!(stats.syncs, 2);
}

/// Checks the metrics of the write queue while it is full, and after it has drained.
fn queue(recorded: &Recorded) {
    let dir = tempfile::tempdir().unwrap();
    let mut options = unsynced();
    options.write_queue_bytes = 64 << 10;
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();

    // A callback that waits keeps all later writes in the queue.
    let (release, released) = mpsc::channel::<()>();
    let (reached, in_callback) = mpsc::channel();
    let held = move |_: Result<()>| {
        reached.send(()).unwrap();
        // Fails as soon as the sender is dropped.
        let _ = released.recv();
    };
    storage.batch().submit(held).unwrap();
    in_callback.recv_timeout(DEADLINE).unwrap();
    recorded.take();

    // Eight writes of 16 KiB are twice the capacity of the queue.
    let submitter = thread::spawn({
        let storage = storage.clone();
        move || {
            for index in 1..9 {
                let append = [entry_of_size(index, 1, 16 << 10)];
                storage.batch().append(&append).submit(|_| {}).unwrap();
            }
        }
    });
    until_blocking("a stall", || {
        (storage.store().stats().stalls > 0).then_some(())
    });

    let taken = recorded.take();
    let backlog = storage.store().stats();
    assert_eq!(
        gauge(&taken, "raft_rocks_queue_writes"),
        backlog.queued_writes as f64
    );
    assert_eq!(
        gauge(&taken, "raft_rocks_queue_bytes"),
        backlog.queued_bytes as f64
    );
    assert!(backlog.queued_writes > 1, "{backlog:?}");
    let stalls = counter(&taken, "raft_rocks_queue_stalls_total");

    drop(release);
    submitter.join().unwrap();
    storage.sync().unwrap();

    let taken = recorded.take();
    let later = counter(&taken, "raft_rocks_queue_stalls_total");
    assert_eq!(stalls + later, storage.store().stats().stalls);
    assert_eq!(gauge(&taken, "raft_rocks_queue_writes"), 0.0);
    assert_eq!(gauge(&taken, "raft_rocks_queue_bytes"), 0.0);
}

/// Checks the counts of `[hits, misses, deferred reads]` for cached, uncached and asynchronous
/// reads.
fn reads(recorded: &Recorded) {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..20, 1)).unwrap();
    recorded.take();

    let read = |storage: &RaftMachineStorage| storage.read_entries(3..10, None).unwrap();
    read(&storage);
    read(&storage);
    let counts = || {
        let taken = recorded.take();
        [
            "raft_rocks_cache_hits_total",
            "raft_rocks_cache_misses_total",
            "raft_rocks_deferred_reads_total",
        ]
        .map(|name| counter(&taken, name))
    };
    assert_eq!(counts(), [2, 0, 0]);
    drop(storage);

    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    read(&storage);
    assert_eq!(counts(), [0, 1, 0], "the cache is empty after open");

    let (sender, fetched) = mpsc::channel();
    let notify = Arc::new(move |_| sender.send(()).unwrap_or_default());
    storage.set_async_fetch(Some(notify)).unwrap();
    let read_async = || Storage::entries(&storage, 3, 10, None, GetEntriesContext::empty(true));
    read_async().unwrap_err();
    fetched.recv_timeout(DEADLINE).unwrap();
    assert_eq!(read_async().unwrap(), entries(3..10, 1));
    assert_eq!(counts(), [0, 1, 1], "one deferred read");
}

/// Checks that three failed appends count as one poisoning, and not as entries or batches.
fn poisoning(recorded: &Recorded) {
    let dir = tempfile::tempdir().unwrap();
    let store = crate::common::with_failing_wal(dir.path(), unsynced());
    let storage = store.group(0).unwrap();
    recorded.take();

    for _ in 0..3 {
        storage.append(&entries(1..4, 1)).unwrap_err();
    }

    let taken = recorded.take();
    assert_eq!(counter(&taken, "raft_rocks_poisonings_total"), 1);
    assert_eq!(counter(&taken, "raft_rocks_appended_entries_total"), 0);
    assert_eq!(histogram(&taken, "raft_rocks_batch_writes"), [0.0; 0]);
}

/// Checks the gauge of the memtables, and that stores share a budget of 512 KiB for them. A store
/// begins a new memtable and a new WAL when it has used up its share.
fn memory(recorded: &Recorded) {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let budget = MemoryBudget::new(512 << 10, 1 << 20);
    let options = unsynced().with_memory(budget.clone());
    let storage = RaftMachineStorage::open_or_create(dir.path(), options.clone()).unwrap();
    let write = |range: Range<u64>| {
        for index in range {
            let entries = [entry_of_size(index, 1, 1 << 10)];
            storage.append(&entries).unwrap();
        }
    };
    let newest_wal = || crate::common::wal_files(dir.path()).pop();
    let first = newest_wal();

    // About 300 KiB fit in the budget.
    write(1..300);
    assert_eq!(newest_wal(), first);
    let used = gauge(&recorded.take(), "raft_rocks_memtable_bytes");
    assert!(used > 200_000.0 && used <= f64::from(1 << 20), "{used}");

    // A second store halves the share to 256 KiB, which the first store has already exceeded.
    let second = RaftMachineStorage::open_or_create(other.path(), options).unwrap();
    assert_eq!(budget.usage().stores, 2);
    write(300..301);
    let next = newest_wal();
    assert!(next > first);

    // With the whole budget back, the new memtable can take 300 KiB again.
    drop(second);
    assert_eq!(budget.usage().stores, 1);
    write(301..600);
    assert_eq!(newest_wal(), next);

    drop(storage);
    assert_eq!(gauge(&recorded.take(), "raft_rocks_memtable_bytes"), 0.0);
}

#[test]
fn reference_page_lists_every_metric() {
    let guide = include_str!("../../docs/store/metrics.md");
    for &metric in METRICS {
        let named = format!("`{}`", metric.name);
        let mut rows = guide.lines().filter(|line| line.starts_with('|'));
        assert!(
            rows.any(|row| row.contains(&named)),
            "{} is missing",
            metric.name
        );
    }
}

/// A recorder whose metrics panic at every update.
struct Panics;

impl metrics::CounterFn for Panics {
    fn increment(&self, _: u64) {
        panic!("counter");
    }

    fn absolute(&self, _: u64) {
        panic!("counter");
    }
}

impl metrics::GaugeFn for Panics {
    fn increment(&self, _: f64) {
        panic!("gauge");
    }

    fn decrement(&self, _: f64) {
        panic!("gauge");
    }

    fn set(&self, _: f64) {
        panic!("gauge");
    }
}

impl metrics::HistogramFn for Panics {
    fn record(&self, _: f64) {
        panic!("histogram");
    }
}

impl metrics::Recorder for Panics {
    fn describe_counter(&self, _: KeyName, _: Option<metrics::Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<metrics::Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<metrics::Unit>, _: SharedString) {}

    fn register_counter(&self, _: &Key, _: &metrics::Metadata<'_>) -> metrics::Counter {
        metrics::Counter::from_arc(Arc::new(Panics))
    }

    fn register_gauge(&self, _: &Key, _: &metrics::Metadata<'_>) -> metrics::Gauge {
        metrics::Gauge::from_arc(Arc::new(Panics))
    }

    fn register_histogram(&self, _: &Key, _: &metrics::Metadata<'_>) -> metrics::Histogram {
        metrics::Histogram::from_arc(Arc::new(Panics))
    }
}

/// The application's recorder panics at every update. Blocking, unsynced and submitted writes, and
/// reads, must still succeed.
///
/// Regression: the panicking thread kept the writer's role, which blocked all later writes.
#[test]
fn panic_in_the_recorder_leaves_writes_running() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), StoreOptions::default()).unwrap();

    metrics::with_local_recorder(&Panics, || {
        storage.append(&entries(1..4, 1)).unwrap();
        storage.batch().set_applied(3).write_unsynced().unwrap();
        let (sender, durable) = mpsc::channel();
        let more = entries(4..6, 1);
        let submitted = storage.batch().append(&more);
        submitted
            .submit(move |result| sender.send(result).unwrap())
            .unwrap();
        durable.recv_timeout(DEADLINE).unwrap().unwrap();
        assert_eq!(storage.read_entries(1..6, None).unwrap().len(), 5);
    });

    assert_eq!(storage.persisted_index(), 5);
}
