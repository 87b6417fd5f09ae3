//! Stores, backups and exports that a release has written under a plain Ready loop. The test kit's
//! module `fixtures` explains the archives.

mod imports;
mod owners;

use std::fs::{self, File};
use std::path::Path;

use raft_rocks::{ErrorKind, RaftMachineStorage, RaftStore, Result, StateIndex, raft_config};
use raft_rocks_testkit::fixtures::plain_loop::{
    Database, History, Host, Location, Replica, export, family, options, read_rows,
};
use raft_rocks_testkit::fixtures::{
    Archive, End, Fixture, Unpacked, assert_same_contents, describe,
};
use raft_rocks_testkit::scratch;

use crate::common::assert_refused;
use crate::common::sole_voter::{Node, start};

const ONE_GROUP: &[(u64, Location)] = &[(0, Location::Rows)];

/// Each location has an even group, whose state is large, and an odd one.
const MANY_GROUPS: &[(u64, Location)] = &[
    (0, Location::Memory),
    (1, Location::Rows),
    (2, Location::Rows),
    (3, Location::Memory),
    (1 << 40, Location::External),
    (u64::MAX, Location::External),
];

/// The group and the index of the state in the file `export`.
const EXPORTED: (History, u64) = (History { group: 2, node: 1 }, 50);

/// Writes a store in two runs, so that it has records in SST files and in the WAL.
fn write_groups(dir: &Path, database: Database, groups: &[(u64, Location)]) -> Host {
    let host = Host::create(dir, database);
    for &(group, location) in groups {
        let mut replica = Replica::create(&host, History { group, node: 1 }, location);
        replica.vote();
        replica.append(6);
        replica.install_snapshot();
        replica.append(9);
    }

    let destroyed = History { group: 7, node: 2 };
    Replica::create(&host, destroyed, Location::Memory).append(5);
    host.close();

    let host = Host::open(dir, database);
    host.store.destroy_group(destroyed.group).unwrap();
    for &(group, location) in groups {
        let mut replica = Replica::start(&host, group);
        if location == Location::Rows {
            // Large rows fill several memtables, so the store recycles its WALs.
            (0..8).for_each(|_| replica.install_snapshot());
            replica.append(9);
        }

        replica.compact();
        replica.vote();
        replica.append(8);
    }
    host
}

fn finish(host: Host, end: End) {
    end.kill_if_due();
    host.close();
}

fn describe_store(dir: &Path) -> String {
    describe(&Host::open(dir, Database::Own).store)
}

/// Opens a new copy of an archive, and asserts that its store is whole.
fn open_whole(archive: &Archive, database: Database) -> (Unpacked, Host) {
    let copy = archive.unpack();
    let host = Host::open(copy.path(), database);
    copy.assert_contents(&describe(&host.store));
    (copy, host)
}

/// Starts node 1 on the rows as they are. A [`Replica`] would repeat their import first.
fn start_on_rows(host: &Host, group: u64) -> Result<Node> {
    let storage = host.store.group(group).unwrap();
    start(&storage, &raft_config(1), StateIndex::Store)
}

#[track_caller]
fn assert_refused_without_import(host: &Host, group: u64) {
    let started = start_on_rows(host, group);
    assert_refused(started, ErrorKind::InvalidInput, "not imported");
}

/// Starts all groups and writes to them. The next open must have the same contents, and start.
fn write_on_and_reopen(host: Host, dir: &Path, database: Database) {
    for mut replica in host.start_all() {
        replica.vote();
        replica.append(7);
        replica.compact();
        replica.append(3);
    }
    let written = describe(&host.store);
    host.close();

    let host = Host::open(dir, database);
    assert_same_contents(&describe(&host.store), &written);
    for mut replica in host.start_all() {
        replica.install_snapshot();
    }
    host.close();
}

fn test_store(name: &str, database: Database, groups: &[(u64, Location)]) {
    let fixture = Fixture {
        name,
        write: &|dir, end| finish(write_groups(dir, database, groups), end),
        describe: &|dir| describe(&Host::open(dir, database).store),
    };

    fixture.test(|archive| {
        let (copy, host) = open_whole(archive, database);

        let ids = Vec::from_iter(groups.iter().map(|(id, _)| *id));
        assert_eq!(host.store.groups().unwrap(), ids);
        write_on_and_reopen(host, copy.path(), database);
    });
}

#[test]
fn store_with_one_group_opens_and_continues() {
    test_store("one-group", Database::Own, ONE_GROUP);
}

#[test]
fn store_with_many_groups_opens_and_continues() {
    test_store("many-groups", Database::Own, MANY_GROUPS);
}

#[test]
fn borrowed_database_opens_and_continues() {
    test_store("borrowed", Database::Borrowed, MANY_GROUPS);
}

/// Replaces the store by its backup, and opens it.
fn restore(dir: &Path) -> Host {
    fs::remove_dir_all(dir.join("store")).unwrap();
    RaftStore::restore(dir.join("backup"), dir.join("store")).unwrap();
    Host::open(dir, Database::Own)
}

/// Describes a restored store without its id, which is new after each restore.
fn describe_restored(host: &Host) -> String {
    let contents = describe(&host.store);
    contents.split_once('\n').unwrap().1.to_owned()
}

#[test]
fn backup_is_restored_and_continues_under_a_new_id() {
    const NEW_ID: u64 = 9;

    let fixture = Fixture {
        name: "backup",
        write: &|dir, end| {
            let host = write_groups(dir, Database::Own, MANY_GROUPS);
            host.store.backup(dir.join("backup")).unwrap();
            finish(host, end);
        },
        describe: &|dir| describe_restored(&restore(dir)),
    };

    fixture.test(|archive| {
        let copy = archive.unpack();
        let host = restore(copy.path());
        copy.assert_contents(&describe_restored(&host));

        for &(group, _) in MANY_GROUPS {
            Replica::try_start(&host, group, NEW_ID).unwrap().append(7);
        }
        let written = describe(&host.store);
        host.close();

        let host = Host::open(copy.path(), Database::Own);
        assert_same_contents(&describe(&host.store), &written);
    });
}

/// Leaves an export in a file, and two in a store. Group 2 has imported its export, and group 4 has
/// stopped before that.
fn write_exports(dir: &Path, end: End) {
    let (history, index) = EXPORTED;
    let exported = export(history.group, &history.lines_at(index));
    fs::write(dir.join("export"), exported).unwrap();

    let host = Host::create(dir, Database::Own);
    let [mut imported, interrupted] = [2, 4].map(|group| {
        let mut replica = Replica::create(&host, History { group, node: 1 }, Location::Rows);
        replica.append(6);
        replica
    });
    imported.install_snapshot();
    host.store.group(4).unwrap().require_imports(true).unwrap();
    interrupted.store_snapshot_and_stop();

    drop(imported);
    finish(host, end);
}

fn assert_export_imports(path: &Path) {
    let (history, index) = EXPORTED;
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::create(&dir, options()).unwrap();
    let rows = storage.claim_families(&[&family(history.group)]).unwrap();

    rows.check_import(File::open(path).unwrap()).unwrap();
    rows.import(File::open(path).unwrap()).unwrap();
    assert!(read_rows(storage.store(), history.group) == history.lines_at(index));
}

#[test]
fn exports_are_imported_from_a_file_and_after_an_interruption() {
    let fixture = Fixture {
        name: "exports",
        write: &write_exports,
        describe: &describe_store,
    };

    fixture.test(|archive| {
        let (copy, host) = open_whole(archive, Database::Own);
        assert_export_imports(&copy.path().join("export"));
        assert_eq!(host.store.groups().unwrap(), [2, 4]);

        // The release of format 7 has not recorded a pending import.
        if !archive.is_of_release("format-7") {
            assert_refused_without_import(&host, 4);
        }
        write_on_and_reopen(host, copy.path(), Database::Own);
    });
}
