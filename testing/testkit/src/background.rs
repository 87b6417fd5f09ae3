//! The one way for tests to wait for RocksDB's background work.

use raft_rocks::RaftStore;
use raft_rocks::rocksdb::WaitForCompactOptions;

/// Waits until no flush or compaction is running or due in any column family. Call it
/// before a test counts, copies, corrupts or measures the files of an open store.
///
/// The store's own thread may go on moving entries and dropping tables. Poll for its result, or
/// call [`RaftStore::pause_reclaiming`] first.
///
/// # Panics
/// The work has failed although the store is not poisoned.
pub fn settle(store: &RaftStore) {
    let waited = store
        .raw_database()
        .wait_for_compact(&WaitForCompactOptions::default());
    // RocksDB starts no further work after a failed write.
    assert!(
        waited.is_ok() || store.health().failure.is_some(),
        "{waited:?}"
    );
}
