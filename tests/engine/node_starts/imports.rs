//! No node starts on rows that lack the import of their snapshot.

use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;

use raft_rocks::StateIndex::{Memory, Store};
use raft_rocks::{ErrorKind, RaftMachineStorage, SnapshotRequest, StoreOptions, raft_config};
use raft_rocks_testkit::scratch;

use crate::common::sole_voter::start;
use crate::common::{assert_refused, conf_state, entries, noise, snapshot};

const SNAPSHOT_INDEX: u64 = 50;
const ADVICE: &str = "OwnedFamilies::import";

fn open(dir: &Path) -> RaftMachineStorage {
    let options = StoreOptions::default().with_column_families(["rows"]);
    RaftMachineStorage::open_or_create(dir, options).unwrap()
}

/// Returns an export with one row of each of these sizes.
fn export(sizes: &[usize]) -> Vec<u8> {
    let dir = scratch().unwrap();
    let storage = open(dir.path());
    for size in sizes {
        storage
            .batch()
            .put("rows", size.to_string(), noise(*size))
            .write()
            .unwrap();
    }

    let mut export = Vec::new();
    storage
        .store()
        .pinned_reader()
        .export(&["rows"], &mut export)
        .unwrap();
    export
}

/// Returns a store with an old row, which was stopped after it had stored a received export.
fn stopped_before_import(dir: &Path, export: &[u8]) -> RaftMachineStorage {
    let storage = open(dir);
    let received = snapshot(SNAPSHOT_INDEX, 1, &[1, 2], export);
    let batch = storage.batch().put("rows", "old", "");
    batch.apply_snapshot(&received).write().unwrap();
    drop(storage);
    open(dir)
}

fn import_stored(storage: &RaftMachineStorage) {
    let families = storage.claim_families(&["rows"]).unwrap();
    families
        .import(storage.open_snapshot().unwrap().unwrap())
        .unwrap();
}

#[track_caller]
fn assert_rows_refused(storage: &RaftMachineStorage, advice: &str) {
    let writes = storage.store().stats().writes;
    assert_refused(
        start(storage, &raft_config(1), Store),
        ErrorKind::InvalidInput,
        advice,
    );
    assert_eq!(storage.store().stats().writes, writes);
}

/// The exports are empty, in the snapshot's record, and in a file.
#[test]
fn start_is_refused_until_a_received_export_is_imported() {
    for sizes in [&[][..], &[10], &[200_000]] {
        let dir = scratch().unwrap();
        let storage = stopped_before_import(dir.path(), &export(sizes));
        assert_rows_refused(&storage, ADVICE);

        import_stored(&storage);
        assert_eq!(storage.store().stats().syncs, 0);

        // The rows no longer equal the export, so only the end of the import lets the node start.
        storage.batch().put("rows", "local", "").write().unwrap();
        drop(storage);
        start(&open(dir.path()), &raft_config(1), Store).unwrap();
    }
}

#[test]
fn export_that_arrives_as_a_staged_file_needs_its_import_too() {
    let dir = scratch().unwrap();
    let storage = open(dir.path());
    let mut file = storage
        .stage_snapshot(SNAPSHOT_INDEX, 1, &conf_state(&[1, 2]))
        .unwrap();
    for byte in export(&[10]) {
        file.write_all(&[byte]).unwrap();
    }
    let file = file.finish().unwrap();
    let reference = snapshot(SNAPSHOT_INDEX, 1, &[1, 2], file.reference().to_bytes());

    let batch = storage.batch().apply_snapshot(&reference);
    batch.staged_snapshot(file).submit(drop).unwrap();

    assert_rows_refused(&storage, ADVICE);
}

/// The first import is complete. The program repeats it at its next start, and is interrupted.
#[test]
fn interrupted_import_is_refused() {
    let dir = scratch().unwrap();
    let storage = stopped_before_import(dir.path(), &export(&[4 << 20, 5 << 20]));
    import_stored(&storage);

    let families = storage.claim_families(&["rows"]).unwrap();
    let first_part = storage.open_snapshot().unwrap().unwrap().take(8 << 20);
    families.import(first_part).unwrap_err();
    drop((families, storage));

    assert_rows_refused(&open(dir.path()), ADVICE);
}

#[test]
fn running_node_cannot_go_on_without_its_import() {
    let dir = scratch().unwrap();
    let storage = open(dir.path());
    let _node = start(&storage, &raft_config(1), Store).unwrap();
    let received = snapshot(SNAPSHOT_INDEX, 1, &[1, 2], export(&[10]));
    let log = entries(51..52, 1);
    storage
        .batch()
        .apply_snapshot(&received)
        .append(&log)
        .write()
        .unwrap();

    let own_snapshot = storage.create_snapshot(SNAPSHOT_INDEX, &conf_state(&[1, 2]), b"");
    assert_refused(own_snapshot, ErrorKind::InvalidInput, ADVICE);
    assert_refused(storage.set_applied(51), ErrorKind::InvalidInput, ADVICE);

    import_stored(&storage);
    storage.set_applied(51).unwrap();
}

/// The program imports the stored snapshot at each start, although it has applied later entries.
#[test]
fn node_continues_from_the_snapshot_after_an_import_behind_the_applied_index() {
    let dir = scratch().unwrap();
    let storage = stopped_before_import(dir.path(), &export(&[10]));
    import_stored(&storage);
    let log = entries(51..52, 1);
    let applied = storage.batch().append(&log).put("rows", "later", "");
    applied.set_applied(51).write().unwrap();

    import_stored(&storage);
    drop(storage);

    let mut node = start(&open(dir.path()), &raft_config(1), Store).unwrap();
    assert_eq!(*node.ready().committed_entries(), log);
    node.store().set_applied(51).unwrap();
}

#[test]
fn import_of_another_export_leaves_the_need_for_the_stored_one_as_it_was() {
    let dir = scratch().unwrap();
    let storage = stopped_before_import(dir.path(), &export(&[10]));
    let import_other = || {
        let families = storage.claim_families(&["rows"]).unwrap();
        families.import(export(&[20]).as_slice()).unwrap();
    };

    import_other();
    assert_rows_refused(&storage, ADVICE);

    import_stored(&storage);
    import_other();
    start(&storage, &raft_config(1), Store).unwrap();
}

/// The second store has the rows already, next to those of another family.
#[test]
fn initial_state_that_is_an_export_needs_its_rows() {
    let dir = scratch().unwrap();
    let options = StoreOptions::default().with_column_families(["rows", "local"]);
    let [empty, filled] = ["empty", "filled"]
        .map(|name| RaftMachineStorage::create(dir.path().join(name), options.clone()).unwrap());
    let rows = filled.batch().put("rows", "10", noise(10));
    rows.put("local", "key", "").write().unwrap();

    for storage in [&empty, &filled] {
        storage.bootstrap(([1], []), &export(&[10])).unwrap();
    }

    assert_rows_refused(&empty, ADVICE);
    start(&filled, &raft_config(1), Store).unwrap();
}

#[test]
fn snapshot_cannot_be_discarded_before_its_import() {
    let dir = scratch().unwrap();
    let storage = stopped_before_import(dir.path(), &export(&[10]));
    storage.set_snapshot_producer(Some(Arc::new(|_: SnapshotRequest| {})));
    storage.set_snapshots_redundant(true);

    assert_refused(
        storage.discard_snapshot(SNAPSHOT_INDEX),
        ErrorKind::InvalidInput,
        ADVICE,
    );

    import_stored(&storage);
    storage.discard_snapshot(SNAPSHOT_INDEX).unwrap();
}

#[test]
fn later_snapshot_ends_the_need_for_an_import() {
    let dir = scratch().unwrap();
    let storage = stopped_before_import(dir.path(), &export(&[10]));

    storage
        .apply_snapshot(&snapshot(60, 1, &[1, 2], "other data"))
        .unwrap();
    drop(storage);

    start(&open(dir.path()), &raft_config(1), Store).unwrap();
}

/// The test writes the rows as a release would that does not know the mark.
#[test]
fn rows_that_equal_the_export_start_and_lose_the_mark() {
    let dir = scratch().unwrap();
    let storage = stopped_before_import(dir.path(), &export(&[10]));
    let rows = storage
        .batch()
        .delete("rows", "old")
        .put("rows", "10", noise(10));
    rows.write().unwrap();

    start(&storage, &raft_config(1), Store).unwrap();

    let log = entries(51..52, 1);
    storage
        .batch()
        .append(&log)
        .set_applied(51)
        .write()
        .unwrap();
    start(&storage, &raft_config(1), Store).unwrap();
}

#[test]
fn state_in_memory_needs_no_import() {
    let dir = scratch().unwrap();
    let storage = stopped_before_import(dir.path(), &export(&[10]));

    start(&storage, &raft_config(1), Memory(SNAPSHOT_INDEX)).unwrap();
}
