//! No node starts on rows that lack the import of their snapshot, and the bytes of a snapshot never
//! prevent a start.

use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;

use raft_rocks::StateIndex::{Memory, Store};
use raft_rocks::{
    ErrorKind, RaftMachineStorage, SnapshotReference, SnapshotRequest, StoreOptions, raft_config,
};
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

/// Returns a group that has declared its snapshots to be exports.
fn with_exports(dir: &Path) -> RaftMachineStorage {
    let storage = open(dir);
    storage.require_imports(true).unwrap();
    storage
}

/// Returns such a group with an old row, which was stopped after it had stored a received export.
fn stopped_before_import(dir: &Path, export: &[u8]) -> RaftMachineStorage {
    receive_and_reopen(with_exports(dir), dir, export)
}

fn receive_and_reopen(storage: RaftMachineStorage, dir: &Path, data: &[u8]) -> RaftMachineStorage {
    let received = snapshot(SNAPSHOT_INDEX, 1, &[1, 2], data);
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

        drop(storage);
        start(&open(dir.path()), &raft_config(1), Store).unwrap();
    }
}

#[test]
fn export_that_arrives_as_a_staged_file_needs_its_import_too() {
    let dir = scratch().unwrap();
    let storage = with_exports(dir.path());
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

/// Returns a snapshot that has bytes of the application before and after an export.
fn wrap(header: &[u8], export: &[u8], trailer: &[u8]) -> Vec<u8> {
    [header, export, trailer].concat()
}

/// Imports `len` bytes of the stored snapshot, after its header.
fn import_part(storage: &RaftMachineStorage, header: &[u8], len: usize) -> raft_rocks::Result<()> {
    let mut stored = storage.open_snapshot().unwrap().unwrap();
    stored.read_exact(&mut vec![0; header.len()]).unwrap();

    let families = storage.claim_families(&["rows"]).unwrap();
    families.import(stored.take(len as u64))
}

/// The headers and trailers that a program may put around its export.
const WRAPPINGS: [(&[u8], &[u8]); 3] = [(b"", b""), (b"header", b""), (b"", b"trailer")];

/// The store itself has deleted the rows, so this needs no declaration.
#[test]
fn interrupted_import_is_refused_until_it_is_repeated() {
    let export = export(&[4 << 20, 5 << 20]);
    for (header, trailer) in WRAPPINGS {
        for is_declared in [false, true] {
            let dir = scratch().unwrap();
            let storage = open(dir.path());
            storage.require_imports(is_declared).unwrap();
            let storage = receive_and_reopen(storage, dir.path(), &wrap(header, &export, trailer));

            import_part(&storage, header, 8 << 20).unwrap_err();
            drop(storage);
            assert_rows_refused(&open(dir.path()), ADVICE);

            import_part(&open(dir.path()), header, export.len()).unwrap();
            start(&open(dir.path()), &raft_config(1), Store).unwrap();
        }
    }
}

/// The rows travel separately from their snapshot, or the group has none.
#[test]
fn interrupted_import_is_refused_without_the_data_of_a_snapshot() {
    let export = export(&[4 << 20, 5 << 20]);
    for has_snapshot in [false, true] {
        let dir = scratch().unwrap();
        let import = |bytes: &[u8]| open(dir.path()).claim_families(&["rows"])?.import(bytes);
        if has_snapshot {
            receive_and_reopen(open(dir.path()), dir.path(), b"");
        }

        import(&export[..8 << 20]).unwrap_err();
        assert_rows_refused(&open(dir.path()), ADVICE);

        import(&export).unwrap();
        start(&open(dir.path()), &raft_config(1), Store).unwrap();
    }
}

#[test]
fn declaration_of_an_empty_group_lasts_through_a_restart() {
    let dir = scratch().unwrap();
    drop(with_exports(dir.path()));

    let storage = receive_and_reopen(open(dir.path()), dir.path(), &export(&[10]));

    assert_rows_refused(&storage, ADVICE);
}

/// Regression: a value that began like an export stopped each node that received it.
#[test]
fn snapshot_of_a_group_without_the_declaration_may_have_any_bytes() {
    let other_reference = SnapshotReference {
        index: SNAPSHOT_INDEX - 1,
        term: 1,
        ..SnapshotReference::default()
    };

    for data in [
        b"RRROWS is my value".to_vec(),
        export(&[10]),
        export(&[200_000]),
        other_reference.to_bytes(),
    ] {
        let dir = scratch().unwrap();
        let storage = receive_and_reopen(open(dir.path()), dir.path(), &data);

        start(&storage, &raft_config(1), Store).unwrap();
        storage.append(&entries(51..52, 1)).unwrap();
        let members = conf_state(&[1, 2]);
        storage.create_snapshot(51, &members, &data).unwrap();
    }
}

#[test]
fn running_node_cannot_go_on_without_its_import() {
    let dir = scratch().unwrap();
    let storage = with_exports(dir.path());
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
    let export = export(&[10]);
    for (header, trailer) in WRAPPINGS {
        for is_declared in [false, true] {
            let dir = scratch().unwrap();
            let storage = open(dir.path());
            storage.require_imports(is_declared).unwrap();
            let storage = receive_and_reopen(storage, dir.path(), &wrap(header, &export, trailer));
            import_part(&storage, header, export.len()).unwrap();
            let log = entries(51..52, 1);
            let applied = storage.batch().append(&log).put("rows", "later", "");
            applied.set_applied(51).write().unwrap();

            import_part(&storage, header, export.len()).unwrap();
            drop(storage);

            let mut node = start(&open(dir.path()), &raft_config(1), Store).unwrap();
            assert_eq!(*node.ready().committed_entries(), log);
            node.store().set_applied(51).unwrap();
        }
    }
}

/// Returns a running group that has imported an export while entry 51 was the last applied one.
fn imported_behind_entry_51(dir: &Path, is_declared: bool) -> RaftMachineStorage {
    let storage = receive_and_reopen(open(dir), dir, &export(&[10]));
    storage.require_imports(is_declared).unwrap();
    start(&storage, &raft_config(1), Store).unwrap();
    let log = entries(51..53, 1);
    storage
        .batch()
        .append(&log)
        .set_applied(51)
        .write()
        .unwrap();

    let families = storage.claim_families(&["rows"]).unwrap();
    families.import(export(&[20]).as_slice()).unwrap();
    storage
}

/// Entry 52 is a command that loads an export.
#[test]
fn import_with_a_recorded_index_is_not_taken_for_the_stored_snapshot() {
    let dir = scratch().unwrap();
    imported_behind_entry_51(dir.path(), false)
        .set_applied(52)
        .unwrap();

    let node = start(&open(dir.path()), &raft_config(1), Store).unwrap();

    assert_eq!(node.raft.raft_log.applied, 52);
}

#[test]
fn running_node_with_exports_cannot_go_on_after_an_import_behind_its_index() {
    let dir = scratch().unwrap();
    let storage = imported_behind_entry_51(dir.path(), true);

    for index in [51, 52] {
        let recorded = storage.set_applied(index);
        assert_refused(recorded, ErrorKind::InvalidInput, "call start_node");
    }
}

#[test]
fn stopped_group_with_exports_records_the_index_of_another_export() {
    let dir = scratch().unwrap();
    drop(imported_behind_entry_51(dir.path(), true));

    open(dir.path()).set_applied(51).unwrap();
    let node = start(&open(dir.path()), &raft_config(1), Store).unwrap();

    assert_eq!(node.raft.raft_log.applied, 51);
}

#[test]
fn entries_that_an_import_has_undone_cannot_be_compacted() {
    let dir = scratch().unwrap();
    let storage = imported_behind_entry_51(dir.path(), false);
    storage.set_snapshot_producer(Some(Arc::new(|_: SnapshotRequest| {})));

    let compacted = storage.compact(52);

    assert_refused(compacted, ErrorKind::InvalidInput, "call start_node");
}

/// The group has the rows of its empty export already, next to those of another family.
#[test]
fn initial_export_needs_an_import_only_after_the_declaration() {
    for is_declared in [false, true] {
        let dir = scratch().unwrap();
        let options = StoreOptions::default().with_column_families(["rows", "local"]);
        let storage = RaftMachineStorage::create(&dir, options).unwrap();
        storage.batch().put("local", "key", "").write().unwrap();
        storage.require_imports(is_declared).unwrap();
        storage.bootstrap(([1], []), &export(&[])).unwrap();

        if is_declared {
            assert_rows_refused(&storage, ADVICE);
            import_stored(&storage);
        }
        start(&storage, &raft_config(1), Store).unwrap();
    }
}

#[test]
fn initial_snapshot_without_data_needs_no_import() {
    let dir = scratch().unwrap();
    let storage = with_exports(dir.path());
    storage.bootstrap(([1], []), b"").unwrap();

    start(&storage, &raft_config(1), Store).unwrap();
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
fn declaration_lasts_through_restarts_and_later_snapshots_until_it_is_revoked() {
    let dir = scratch().unwrap();
    let storage = stopped_before_import(dir.path(), &export(&[10]));
    import_stored(&storage);

    let later = snapshot(60, 1, &[1, 2], export(&[20]));
    storage.apply_snapshot(&later).unwrap();
    drop(storage);
    let storage = open(dir.path());
    assert_rows_refused(&storage, "index 60 are not imported");

    storage.require_imports(false).unwrap();
    start(&storage, &raft_config(1), Store).unwrap();
}

#[test]
fn state_in_memory_needs_no_import() {
    let dir = scratch().unwrap();
    let storage = stopped_before_import(dir.path(), &export(&[10]));

    start(&storage, &raft_config(1), Memory(SNAPSHOT_INDEX)).unwrap();
}
