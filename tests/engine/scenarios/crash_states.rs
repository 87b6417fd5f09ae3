//! Stores as a crash during a few writes can leave them, with every length of the WAL.

use std::path::{Path, PathBuf};

use raft_rocks::{FsyncPolicy, RaftStore, StoreOptions};

use crate::common::{copy_live, copy_store, wal_files};
use raft_rocks_testkit::environment::var;
use raft_rocks_testkit::scratch;

/// The most offsets at which the new bytes of the WAL are cut; they are spread evenly.
/// `RAFT_ROCKS_CRASH_STATES` replaces this number.
const STATES_MAX: usize = 40;

/// Runs `before`, syncs it, and runs `writes` without syncs. Calls `check` with a copy of the store
/// for each state that a crash can leave. Each cut of the WAL is checked with and without the new
/// snapshot files, because a file is written before the record that names it.
pub fn each(
    options: &StoreOptions,
    before: impl FnOnce(&RaftStore),
    writes: impl FnOnce(&RaftStore),
    mut check: impl FnMut(&Path),
) {
    let new_dir = || scratch().unwrap();
    let live = new_dir();
    let old = new_dir();
    let new = new_dir();
    let mut options = options.clone();
    options.fsync = FsyncPolicy::Never;
    // Stale bytes after the end would change the length of the WAL.
    options.recycle_wal = false;

    let store = RaftStore::open_or_create(live.path(), options).unwrap();
    before(&store);
    store.sync().unwrap();
    copy_live(&store, live.path(), old.path());

    writes(&store);
    copy_live(&store, live.path(), new.path());

    let (from, log) = written(old.path(), new.path());
    let bytes = std::fs::read(new.path().join(&log)).unwrap();
    assert!(from < bytes.len(), "nothing was written");
    let step = (bytes.len() - from).div_ceil(var("RAFT_ROCKS_CRASH_STATES").unwrap_or(STATES_MAX));
    let mut ends: Vec<usize> = (from..bytes.len()).step_by(step).collect();
    ends.push(bytes.len());

    for end in ends {
        for with_files in [false, true] {
            // A snapshot file is durable before its record is written, so no crash leaves the
            // complete WAL without the file.
            if !with_files && end == bytes.len() {
                continue;
            }
            let state = new_dir();
            copy_store(old.path(), state.path());
            if with_files {
                let from = new.path().join("snapshots");
                let to = state.path().join("snapshots");
                copy_store(&from, &to);
            }

            std::fs::write(state.path().join(&log), &bytes[..end]).unwrap();
            check(state.path());
        }
    }
}

/// Returns the offset of the unsynced writes, and their WAL.
fn written(old: &Path, new: &Path) -> (usize, PathBuf) {
    let before = wal_files(old).pop().unwrap();
    let after = wal_files(new).pop().unwrap();
    let log = after.strip_prefix(new).unwrap().to_owned();
    assert_eq!(
        before.strip_prefix(old).unwrap(),
        log,
        "the log was switched"
    );

    let before = std::fs::read(before).unwrap();
    let after = std::fs::read(after).unwrap();
    let same = before
        .iter()
        .zip(&after)
        .take_while(|(a, b)| a == b)
        .count();
    (same, log)
}
