//! A failed write poisons the store until it is reopened.

use crate::common::{entries, hard_state, unsynced, with_failing_wal};
use raft::Storage;
use raft_rocks::internal::{Reason, RocksOp};
use raft_rocks::{Error, RaftMachineStorage};

#[test]
fn failed_write_poisons_the_store_until_it_is_reopened() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..4, 1)).unwrap();
    drop(storage);

    let store = with_failing_wal(dir.path(), unsynced());
    let one = store.group(0).unwrap();
    let two = store.group(2).unwrap();

    // The first failure is RocksDB's own error, and the log still ends at entry 3.
    let first = one.append(&entries(4..6, 1)).unwrap_err();
    assert!(
        matches!(
            first,
            Error(Reason::Rocks {
                op: RocksOp::Write,
                ..
            })
        ) && first.is_fatal(),
        "{first}"
    );
    assert_eq!(
        (one.last_index().unwrap(), one.persisted_index()),
        (3, 3),
        "memory changed before disk"
    );
    assert_eq!(
        one.read_entries(1..4, None).unwrap().len(),
        3,
        "reads still work"
    );

    // All later writes and syncs are refused, in every group.
    let poisoned = |error: Error| matches!(error, Error(Reason::Poisoned { .. }));
    assert!(
        poisoned(one.append(&entries(4..6, 1)).unwrap_err()),
        "repeated write"
    );
    assert!(
        poisoned(one.set_hard_state(&hard_state(2, 1, 0)).unwrap_err()),
        "a vote"
    );
    assert!(
        poisoned(two.append(&entries(1..2, 1)).unwrap_err()),
        "another group"
    );
    assert!(poisoned(store.sync().unwrap_err()), "a sync");
    assert!(poisoned(store.destroy_group(2).unwrap_err()));

    // Each refusal carries the first failure as its cause.
    let Err(Error(Reason::Poisoned { cause })) = one.set_commit(2) else {
        panic!("the store is not poisoned");
    };
    assert_eq!(cause.to_string(), first.to_string(), "the first failure");

    let later = store.sync().unwrap_err();
    assert_eq!(
        later.rocksdb_error().unwrap(),
        first.rocksdb_error().unwrap()
    );
    drop((one, two, store));

    let storage = RaftMachineStorage::open(dir.path(), unsynced()).unwrap();
    storage.append(&entries(4..6, 1)).unwrap();
    assert_eq!(storage.last_index().unwrap(), 5);
}
