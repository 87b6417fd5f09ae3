//! The stores of the releases on a full disk, where an upgrade can add no file or record. Their
//! writers are in `tests/conformance/released_fixtures.rs`.

use raft_rocks::RaftStore;
use raft_rocks_testkit::fixtures::plain_loop::{Database, Host, options};
use raft_rocks_testkit::fixtures::{describe, test_on_small_disks};

#[test]
fn stores_open_whole_and_vote_on_a_full_disk() {
    for fixture in ["one-group", "many-groups", "exports"] {
        test_on_small_disks(fixture, |copy, disk| {
            disk.fill();
            let host = Host::open(copy.path(), Database::Own);
            copy.assert_contents(&describe(&host.store));

            for mut replica in host.start_all() {
                replica.vote();
            }
            host.close();
        });
    }
}

/// RocksDB itself does not open on a full disk, and a borrowed database has no reserve. The disk
/// therefore fills before the open of the store, when the database has allocated its WAL.
#[test]
fn borrowed_database_opens_whole_and_votes_on_a_full_disk() {
    test_on_small_disks("borrowed", |copy, disk| {
        let host = Host::open_with(copy.path(), Database::Borrowed, options(), || {
            disk.fill();
        });
        copy.assert_contents(&describe(&host.store));

        for mut replica in host.start_all() {
            replica.vote();
        }

        disk.make_room(0);
        host.close();

        let host = Host::open(copy.path(), Database::Borrowed);
        for mut replica in host.start_all() {
            replica.append(7);
            replica.compact();
        }
        host.close();
    });
}

#[test]
fn backup_is_restored_whole_from_a_full_disk() {
    test_on_small_disks("backup", |copy, disk| {
        disk.fill();
        let restored = disk.outside("restored");
        RaftStore::restore(copy.path().join("backup"), &restored).unwrap();

        // The first line has the store's id, which is new after each restore.
        let contents = describe(&RaftStore::open(&restored, options()).unwrap());
        copy.assert_contents(contents.split_once('\n').unwrap().1);
    });
}
