//! The creation id and the metadata records of a group.

use raft_rocks::internal::{CorruptionKind, Reason};
use raft_rocks::{Error, RaftMachineStorage, RaftStore, keys};

use crate::common::{entries, snapshot, tamper, unsynced};

fn put(group: &RaftMachineStorage, name: &[u8]) {
    group.batch().put_metadata(name, "value").write().unwrap();
}

/// Groups with ids at the boundaries of the key encoding are destroyed one by one. The metadata and
/// creation id of each must survive reopening, a snapshot and the destruction of the others.
#[test]
fn metadata_and_creation_id_end_with_their_group_only() {
    let dir = tempfile::tempdir().unwrap();
    let open = || RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let all = [0, 1, 255, 256, u64::MAX];
    let store = open();

    // A deletion does not create a group, but the first put does.
    let created = all.map(|id| {
        let group = store.group(id).unwrap();
        group.batch().delete_metadata("vote").write().unwrap();
        assert_eq!(group.creation_id(), None);
        put(&group, b"vote");
        group.creation_id().unwrap()
    });
    store.close().unwrap();

    for (at, id) in all.into_iter().enumerate() {
        let store = open();
        assert_eq!(store.groups().unwrap(), all[at..]);
        let old = store.group(id).unwrap();
        old.apply_snapshot(&snapshot(5, 1, &[1], vec![])).unwrap();
        assert_eq!(old.creation_id(), Some(created[at]));
        assert_eq!(old.metadata("vote").unwrap().unwrap(), b"value");

        // A new group with the same id inherits nothing, and the old handle cannot read from it.
        store.destroy_group(id).unwrap();
        let new = store.group(id).unwrap();
        put(&new, b"other");
        assert_ne!(new.creation_id().unwrap(), created[at]);
        assert_eq!(new.metadata("vote").unwrap(), None);
        let stale = old.metadata("other");
        assert!(matches!(stale, Err(Error(Reason::GroupDestroyed { .. }))));
        store.destroy_group(id).unwrap();
    }
}

#[test]
fn prefix_selects_metadata_and_refused_write_changes_none() {
    let dir = tempfile::tempdir().unwrap();
    let group = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    let all: [&[u8]; 5] = [b"", b"a\xff", b"a\xff\xff", b"b", b"\xff"];
    all.iter().for_each(|name| put(&group, name));

    // The append leaves a gap, so the deletion of "b" in the same batch must have no effect.
    let gap = entries(5..6, 1);
    let refused = group.batch().delete_metadata("b").append(&gap).write();
    assert!(matches!(refused, Err(Error(Reason::Gap { .. }))));

    // The prefixes are empty or end in 0xff. For these, the end of the scan cannot be found by just
    // incrementing the last byte.
    for (prefix, expected) in [
        (all[0], &all[..]),
        (all[1], &all[1..3]),
        (all[4], &all[4..]),
    ] {
        let records = group.metadata_with_prefix(prefix).unwrap();
        let names: Vec<_> = records.into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, expected);
    }
}

/// A valid metadata record is copied from the key of "a" to that of "b", where its checksum must
/// not match.
#[test]
fn read_and_open_refuse_metadata_under_another_name() {
    let dir = tempfile::tempdir().unwrap();
    let group = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    put(&group, b"a");

    let db = group.store().raw_database();
    let record = db.get(keys::metadata(0, b"a")).unwrap().unwrap();
    db.put(keys::metadata(0, b"b"), record).unwrap();

    let read = group.metadata("b").unwrap_err();
    group.close().unwrap();
    let open = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap_err();

    for error in [read, open] {
        let Error(Reason::Corruption { kind, .. }) = error else {
            panic!("{error}");
        };
        assert_eq!(kind, CorruptionKind::Metadata);
    }
}

/// Group 1 has lost an entry, so it does not open.
#[test]
fn metadata_is_readable_without_opening_its_group() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::create(dir.path(), unsynced()).unwrap();
    let group = store.group(1).unwrap();
    group.append(&entries(1..4, 1)).unwrap();
    put(&group, b"name");
    drop((group, store));
    tamper(dir.path(), |records| records.delete(keys::entry(1, 2))).unwrap();

    let store = RaftStore::open(dir.path(), unsynced()).unwrap();
    assert!(store.group(1).unwrap_err().is_corruption());

    let value = store.group_metadata(1, "name").unwrap();
    assert_eq!(value, Some(b"value".to_vec()));
    assert_eq!(store.group_metadata(1, "other").unwrap(), None);
    assert_eq!(store.group_metadata(2, "name").unwrap(), None);
    assert_eq!(store.groups().unwrap(), [1]);
}
