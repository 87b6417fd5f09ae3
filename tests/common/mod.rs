//! Entries, states and files for the tests of the store and of the node.
#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "helpers of tests: each test uses some of them, and a failure may stop it"
)]

pub mod churn;
pub mod deadline;
#[cfg(target_os = "linux")]
pub mod disks;
pub mod groups;
pub mod logging;
pub mod report;
pub mod sizes;
pub mod sole_voter;
pub mod workload;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Config, RawNode};
use raft_rocks::rocksdb::{self, DB};
use raft_rocks::{ErrorKind, FsyncPolicy, RaftMachineStorage, RaftStore, StoreOptions};
#[allow(unused_imports, reason = "as the other helpers")]
pub use raft_rocks_testkit::tamper;
use raft_rocks_testkit::{copy_without_reserve, settle, small_files};

/// Asserts that `result` is an error of this kind whose message contains `advice`.
#[track_caller]
pub fn assert_refused<T>(result: raft_rocks::Result<T>, kind: ErrorKind, advice: &str) {
    let error = result.map(drop).unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(advice), "{error}");
}

/// Returns bytes that do not compress, and are the same in each run.
pub fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(len as u64).fill(&mut bytes);
    bytes
}

pub fn entry(index: u64, term: u64, data: impl Into<Vec<u8>>) -> Entry {
    let mut entry = Entry::default();
    entry.index = index;
    entry.term = term;
    entry.data = data.into().into();
    entry
}

/// Returns an entry with `len` bytes that take their full size on the disk. Neighbouring entries
/// differ, so that the blocks of their SST file do not shrink either.
pub fn entry_of_size(index: u64, term: u64, len: usize) -> Entry {
    // LZ4 finds no repetition at a distance of more than 64 KiB.
    static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| noise(1 << 20));

    let start = index.wrapping_mul(100_003) as usize % NOISE.len();
    let mut data = Vec::with_capacity(len);
    let mut part = &NOISE[start..];
    while data.len() < len {
        data.extend_from_slice(&part[..part.len().min(len - data.len())]);
        part = &NOISE;
    }
    entry(index, term, data)
}

/// Returns an entry with `len` bytes that LZ4 shrinks to about a quarter.
pub fn shrinking_entry(index: u64, term: u64, len: usize) -> Entry {
    let mut data = entry_of_size(index, term, len / 4).data.to_vec();
    data.resize(len, b' ');
    entry(index, term, data)
}

/// Returns entries of one term, each with a text that names its index and term.
pub fn entries(range: Range<u64>, term: u64) -> Vec<Entry> {
    range
        .map(|index| entry(index, term, format!("entry {index} of term {term}")))
        .collect()
}

pub fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    let mut state = HardState::default();
    state.term = term;
    state.vote = vote;
    state.commit = commit;
    state
}

pub fn snapshot(index: u64, term: u64, voters: &[u64], data: impl Into<Vec<u8>>) -> Snapshot {
    let mut snapshot = Snapshot::default();
    snapshot.data = data.into().into();
    snapshot.mut_metadata().index = index;
    snapshot.mut_metadata().term = term;
    snapshot.mut_metadata().set_conf_state(conf_state(voters));
    snapshot
}

pub fn conf_state(voters: &[u64]) -> ConfState {
    ConfState::from((voters.to_vec(), Vec::new()))
}

/// Starts a node at the stored applied index.
pub fn start_node(
    id: u64,
    storage: &RaftMachineStorage,
) -> raft::Result<RawNode<RaftMachineStorage>> {
    let config = Config {
        applied: storage.applied_index(),
        ..Config::new(id)
    };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    RawNode::new(&config, storage.clone(), &logger)
}

/// Makes a store keep even the smallest snapshot in a file.
pub fn with_snapshot_files(mut options: StoreOptions) -> StoreOptions {
    options.snapshot_inline_bytes_max = 0;
    options
}

/// Returns options with `FsyncPolicy::Never`, small memtables and no reserve.
pub fn unsynced() -> StoreOptions {
    let mut options = small_files();
    options.fsync = FsyncPolicy::Never;
    options
}

/// Opens the store in `dir`, and makes all writes to its WAL fail.
pub fn with_failing_wal(dir: &Path, options: StoreOptions) -> RaftStore {
    let store = RaftStore::open_or_create(dir, options).unwrap();

    // If a background job failed too, the store would report a full disk instead of the write's
    // own error.
    raft_rocks_testkit::settle(&store);
    raft_rocks_testkit::fail_wal_writes(&store).unwrap();
    store
}

/// Opens a database of the application with these column families, and creates them if necessary.
pub fn application_database(path: &Path, families: &[&str]) -> Arc<DB> {
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let families = families.iter().chain(&["default"]);
    Arc::new(DB::open_cf(&options, path, families).unwrap())
}

/// Returns the RocksDB directory of a store.
pub fn database_dir(store: &Path) -> PathBuf {
    store.join("db")
}

/// Returns the write-ahead logs of a store without `wal_dir`, oldest first.
pub fn wal_files(store: &Path) -> Vec<PathBuf> {
    wal_files_in(&database_dir(store))
}

/// Returns the write-ahead logs in a directory, oldest first.
pub fn wal_files_in(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(dir)
        .unwrap()
        .map(|file| file.unwrap().path())
        .filter(|path| path.extension().is_some_and(|ext| ext == "log"))
        .collect();
    files.sort();
    files
}

/// Returns the path of the sync marker.
pub fn sync_marker_file(store: &Path) -> PathBuf {
    store.join("sync-marker")
}

/// Copies an open store as a kill would leave it, after background work has ended.
pub fn copy_live(store: &RaftStore, from: &Path, to: &Path) {
    let _paused = store.pause_reclaiming();
    settle(store);
    copy_store(from, to);
}

/// Copies a closed store without its reserve.
pub fn copy_store(from: &Path, to: &Path) {
    copy_without_reserve(from, to).unwrap();
}

/// Makes the copied store in `root/store` use the copy of its separate WAL directory.
///
/// A copied store still names the WAL directory of the original in its file `wal-dir`. Does nothing
/// if the store has no such file.
pub fn mount_logs(root: &Path) {
    let file = root.join("store/wal-dir");
    if let Ok(text) = std::fs::read_to_string(&file) {
        // The stored path is `<original root>/<directory>/<subdirectory>`. Replace its root.
        let parts: Vec<&str> = text.lines().next().unwrap().rsplitn(3, '/').collect();
        let path = root.join(parts[1]).join(parts[0]);
        let text = path.to_str().unwrap();
        let checksum = crc32c::crc32c(text.as_bytes());
        std::fs::write(file, format!("{text}\n{checksum:08x}\n")).unwrap();

        // This file names the original store as the owner of the WALs.
        let _ = std::fs::remove_file(path.join("owner"));
    }
}

/// Returns the complete and temporary snapshot files of a store.
pub fn snapshot_files(store: &Path) -> Vec<PathBuf> {
    let listing = std::fs::read_dir(store.join("snapshots")).unwrap();
    let paths = listing.map(|file| file.unwrap().path());
    paths
        .filter(|path| path.display().to_string().contains(".snap"))
        .collect()
}

/// Returns the paths and lengths of the SST files of a database, which may be open.
pub fn tables(database: &Path) -> Vec<(PathBuf, u64)> {
    let listing = std::fs::read_dir(database).unwrap();
    let paths = listing.map(|file| file.unwrap().path());
    paths
        .filter(|path| path.extension().is_some_and(|end| end == "sst"))
        .filter_map(|path| path.metadata().ok().map(|file| (path, file.len())))
        .collect()
}

/// Flushes a column family, and returns the path of its largest SST file.
#[cfg(feature = "tools")]
pub fn flushed_table(store: &RaftStore, family: &str) -> PathBuf {
    let db = store.raw_database();
    db.flush_cf(&db.cf_handle(family).unwrap()).unwrap();

    let mut files = db.live_files().unwrap();
    files.retain(|file| file.column_family_name == family);
    let largest = files.iter().max_by_key(|file| file.size).unwrap();
    db.path().join(largest.name.trim_start_matches('/'))
}

/// Flips a bit in the middle of a file. A second call undoes the change.
pub fn flip_bit(file: &Path) {
    let mut bytes = std::fs::read(file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(file, bytes).unwrap();
}

/// Returns the total length of the SST files of a database.
pub fn table_bytes(database: &Path) -> u64 {
    tables(database).iter().map(|(_, len)| len).sum()
}

/// Appends `mib` MiB in term 1, as 64 entries of 16 KiB per MiB.
pub fn append_mib(storage: &RaftMachineStorage, mib: u64) {
    for _ in 0..mib {
        let next = storage.log_range().end;
        let entries = (next..next + 64).map(|index| entry_of_size(index, 1, 16 << 10));
        storage.append(&entries.collect::<Vec<_>>()).unwrap();
    }
}

/// Creates a snapshot of the whole log, and compacts all but `kept` entries.
pub fn compact_keeping(storage: &RaftMachineStorage, kept: u64) {
    let end = storage.log_range().end;
    let voters = conf_state(&[1]);
    storage.create_snapshot(end - 1, &voters, b"state").unwrap();
    storage.compact(end - kept).unwrap();
}

/// Syncs and drops a storage. Its latest writes stay in the WAL, whereas `close` would flush them
/// to SST files.
pub fn stop_without_flush(storage: RaftMachineStorage) {
    storage.sync().unwrap();
}

/// Returns the bytes that this thread has read.
#[cfg(target_os = "linux")]
pub fn bytes_read() -> u64 {
    let counts = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    counts.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Restores a backup to a directory next to it, and returns that directory.
#[cfg(feature = "tools")]
pub fn restored(backup: &Path) -> PathBuf {
    let dir = backup.with_extension("restored");
    RaftStore::restore(backup, &dir).unwrap();
    dir
}

/// Returns the reports of corruption that concern column families.
pub fn sst_corruption(store: &raft_rocks::RaftStore) -> Vec<raft_rocks::CorruptionReport> {
    let mut reports = store.health().corruption;
    reports.retain(|report| report.family.is_some());
    reports
}
