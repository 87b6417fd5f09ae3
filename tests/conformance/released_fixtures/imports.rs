//! Groups whose record says that the rows may not be those of the stored snapshot.

use std::io::{self, Read};
use std::path::Path;

use raft_rocks::OwnedFamilies;
use raft_rocks_testkit::fixtures::plain_loop::{
    Database, History, Host, Location, Replica, export, family, read_rows,
};
use raft_rocks_testkit::fixtures::{End, Fixture};

use super::{assert_refused_without_import, describe_store, finish, open_whole, start_on_rows};
use crate::common::snapshot;

/// The import of a received snapshot has written only some of its rows.
const INTERRUPTED: History = History { group: 1, node: 1 };

/// The stored snapshot was imported after later entries had been applied.
const BEHIND: History = History { group: 3, node: 1 };
const SNAPSHOT_INDEX_OF_BEHIND: u64 = 6;

/// The machine of this group has one row, whose raw value is its snapshot.
const RAW: u64 = 4;
const VALUE_LIKE_AN_EXPORT: &str = "RRROWS is my value";

fn claim(host: &Host, group: u64) -> OwnedFamilies {
    let storage = host.store.group(group).unwrap();
    storage.claim_families(&[&family(group)]).unwrap()
}

fn write_interrupted(host: &Host) {
    let group = INTERRUPTED.group;
    let mut replica = Replica::create(host, INTERRUPTED, Location::Rows);
    replica.append(6);
    replica.store_snapshot_and_stop();

    // An import checks an input of less than 4 MiB before its first write. Padding lets it fail
    // after the first rows, without a snapshot of that size in the archive.
    let first_lines = INTERRUPTED.lines_at(3);
    let first_rows = export(group, &first_lines);
    let padded = first_rows.chain(io::repeat(0).take(4 << 20));
    claim(host, group).import(padded).unwrap_err();
    assert_eq!(read_rows(&host.store, group), first_lines);
}

fn write_behind(host: &Host) {
    let mut replica = Replica::create(host, BEHIND, Location::Rows);
    replica.append(6);
    replica.create_snapshot();
    replica.append(7);
    drop(replica);
    import_behind(host);
}

fn import_behind(host: &Host) {
    let storage = host.store.group(BEHIND.group).unwrap();
    let stored = storage.open_snapshot().unwrap().unwrap();
    claim(host, BEHIND.group).import(stored).unwrap();
}

fn write_raw(host: &Host) {
    let node = start_on_rows(host, RAW).unwrap();
    let storage = node.store();
    let received = snapshot(5, 1, &[1, 2, 3], VALUE_LIKE_AN_EXPORT);
    storage.apply_snapshot(&received).unwrap();

    let batch = storage.batch();
    let restore = batch.put(family(RAW), "value", VALUE_LIKE_AN_EXPORT);
    restore.write().unwrap();
}

fn write_imports(dir: &Path, end: End) {
    let host = Host::create(dir, Database::Own);
    write_interrupted(&host);
    write_behind(&host);
    write_raw(&host);
    finish(host, end);
}

/// Asserts that a start returns to the snapshot, so that the node applies the later entries again.
fn assert_starts_at_snapshot(host: &Host) {
    let _rows = claim(host, BEHIND.group);
    let storage = host.store.group(BEHIND.group).unwrap();
    assert!(storage.applied_index() > SNAPSHOT_INDEX_OF_BEHIND);

    let node = start_on_rows(host, BEHIND.group).unwrap();
    assert_eq!(node.raft.raft_log.applied, SNAPSHOT_INDEX_OF_BEHIND);
}

#[test]
fn imports_continue_after_an_interruption_and_behind_the_applied_index() {
    let fixture = Fixture {
        name: "imports",
        write: &write_imports,
        describe: &describe_store,
    };

    fixture.test(|archive| {
        let (_copy, host) = open_whole(archive, Database::Own);
        assert_eq!(read_rows(&host.store, RAW), [VALUE_LIKE_AN_EXPORT]);

        assert_refused_without_import(&host, INTERRUPTED.group);
        Replica::start(&host, INTERRUPTED.group).append(7);

        // The release has one mark for a complete import and an interrupted one, and also sets it
        // for a value that begins like an export. Each has its remedy.
        if archive.is_of_release("format-8") {
            assert_refused_without_import(&host, BEHIND.group);
            import_behind(&host);

            assert_refused_without_import(&host, RAW);
            host.store
                .group(RAW)
                .unwrap()
                .require_imports(false)
                .unwrap();
        }
        start_on_rows(&host, RAW).unwrap();

        assert_starts_at_snapshot(&host);
        Replica::start(&host, BEHIND.group).append(7);
        host.close();
    });
}
