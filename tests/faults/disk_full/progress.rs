//! Small writes of one group, while the disk has no space to unpack the progress of all groups.

use raft_rocks::RaftStore;
use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::fixtures::{assert_same_contents, describe};

use crate::common::disks::{leave_free, run_rounds};
use crate::common::{copy_live, entries, hard_state, unsynced};

/// Their unpacked states take about 300 KB in the WAL, and their packed progress 8 KB.
const GROUPS: u64 = 2000;
const FREE_BYTES: u64 = 200_000;

/// Appends one entry to each group in one write.
fn append_to_all(store: &RaftStore, index: u64) {
    let appended = entries(index..index + 1, 1);
    let state = hard_state(1, 1, 1);
    let mut batch = store.batch();
    for id in 1..=GROUPS {
        let group = store.group(id).unwrap();
        batch = batch.push(group.batch().append(&appended).set_hard_state(&state));
    }
    batch.write().unwrap();
}

/// Runs `write` on a disk that another program has filled, and checks that it adds less than
/// `bytes_max` to the WAL. A copy of the open store then stands for a kill.
fn check_write(name: &str, bytes_max: u64, write: impl Fn(&RaftStore)) {
    let new_disk = || Disk::tmpfs(256 << 20);
    run_rounds(name, new_disk, |disk, _| {
        let options = || unsynced().with_reserve_bytes(0);
        let store = RaftStore::create(disk.store(), options()).unwrap();
        (1..=4).for_each(|index| append_to_all(&store, index));
        leave_free(disk, FREE_BYTES);

        let before = store.stats().wal_bytes;
        write(&store);
        let written_bytes = store.stats().wal_bytes - before;
        println!("{name}: {written_bytes} bytes");
        assert!(written_bytes < bytes_max, "{written_bytes}");

        // Another group progresses in a record after those that the write has left.
        let last_group = store.group(GROUPS).unwrap();
        last_group.set_hard_state(&hard_state(1, 1, 4)).unwrap();

        let expected = describe(&store);
        let killed = disk.outside("killed");
        copy_live(&store, &disk.store(), &killed);
        let recovered = RaftStore::open(&killed, options()).unwrap();
        assert_same_contents(&describe(&recovered), &expected);
    });
}

#[test]
fn votes_write_only_their_own_states() {
    const VOTES: u64 = 500;
    check_write("votes", VOTES * 100, |store| {
        for id in 1..=VOTES {
            let group = store.group(id).unwrap();
            group.set_hard_state(&hard_state(2, 3, 1)).unwrap();
        }
    });
}

#[test]
fn shorter_log_leaves_the_other_groups_packed() {
    check_write("shorter log", GROUPS * 10, |store| {
        let group = store.group(1).unwrap();
        let new_tail = entries(2..3, 2);
        let batch = group.batch().append(&new_tail).unchecked();
        batch.set_hard_state(&hard_state(2, 3, 2)).write().unwrap();
    });
}

/// The new group must not inherit the progress of the destroyed one.
#[test]
fn destruction_leaves_the_other_groups_packed() {
    check_write("destruction", GROUPS * 10, |store| {
        store.destroy_group(1).unwrap();
        let group = store.group(1).unwrap();
        group.set_hard_state(&hard_state(2, 3, 0)).unwrap();
    });
}
