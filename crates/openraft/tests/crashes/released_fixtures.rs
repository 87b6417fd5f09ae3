//! Logs that a release has written through each version of openraft, and that both versions must
//! read. The test kit's module `fixtures` explains the archives.

mod codecs;

use std::ops::Range;
use std::path::Path;

use raft_rocks_openraft::raft_rocks::RaftStore;
use raft_rocks_testkit::fixtures::plain_loop::small_memtables;
use raft_rocks_testkit::fixtures::{End, Fixture, describe, test_on_small_disks};

use crate::log::{Entry, Leader, Log, State};
use crate::{block_on, v0_9, v0_10};

const FIRST_LEADER: Leader = (1, 2);
const SECOND_LEADER: Leader = (3, 1);
const NEXT_LEADER: Leader = (4, 2);

fn entries(leader: Leader, indexes: Range<u64>) -> Vec<Entry> {
    let entry = |index| ((leader, index), format!("command {index} of {leader:?}"));
    indexes.map(entry).collect()
}

fn open<L: Log>(dir: &Path) -> L {
    L::open(&dir.join("log"), small_memtables())
}

async fn write<L: Log>(dir: &Path, end: End) {
    let mut log = open::<L>(dir);
    log.vote(FIRST_LEADER).await;
    log.append(entries(FIRST_LEADER, 0..12)).await;
    log.commit((FIRST_LEADER, 7)).await;
    log.purge((FIRST_LEADER, 4)).await;

    // The second leader replaces the last two entries.
    log.vote(SECOND_LEADER).await;
    log.truncate(Some((FIRST_LEADER, 9)), (FIRST_LEADER, 10))
        .await;
    log.append(entries(SECOND_LEADER, 10..13)).await;
    log.commit((SECOND_LEADER, 11)).await;
    log.append(entries(SECOND_LEADER, 13..15)).await;

    end.kill_if_due();
}

/// Returns the result of [`write`].
fn written() -> State {
    State {
        vote: Some(SECOND_LEADER),
        committed: Some((SECOND_LEADER, 11)),
        purged: Some((FIRST_LEADER, 4)),
        last: Some((SECOND_LEADER, 14)),
        entries: [entries(FIRST_LEADER, 5..10), entries(SECOND_LEADER, 10..15)].concat(),
    }
}

fn open_store(dir: &Path) -> RaftStore {
    RaftStore::open(dir.join("log"), small_memtables()).unwrap()
}

fn describe_log(dir: &Path) -> String {
    describe(&open_store(dir))
}

async fn write_on_and_reopen<L: Log>(dir: &Path) {
    let mut log = open::<L>(dir);
    assert_eq!(log.state().await, written());

    log.vote(NEXT_LEADER).await;
    log.append(entries(NEXT_LEADER, 15..18)).await;
    log.commit((NEXT_LEADER, 16)).await;
    log.purge((SECOND_LEADER, 12)).await;
    drop(log);

    let expected = State {
        vote: Some(NEXT_LEADER),
        committed: Some((NEXT_LEADER, 16)),
        purged: Some((SECOND_LEADER, 12)),
        last: Some((NEXT_LEADER, 17)),
        entries: [entries(SECOND_LEADER, 13..15), entries(NEXT_LEADER, 15..18)].concat(),
    };
    assert_eq!(open::<L>(dir).state().await, expected);
}

fn opens_and_continues<Writer: Log>(name: &str) {
    let fixture = Fixture {
        name,
        write: &|dir, end| block_on(write::<Writer>(dir, end)),
        describe: &describe_log,
    };

    fixture.test(|archive| {
        let copy = archive.unpack();
        copy.assert_contents(&describe_log(copy.path()));

        block_on(write_on_and_reopen::<v0_9::Storage>(
            archive.unpack().path(),
        ));
        block_on(write_on_and_reopen::<v0_10::Storage>(
            archive.unpack().path(),
        ));
    });
}

fn opens_on_a_full_disk<L: Log>(name: &str) {
    test_on_small_disks(name, |copy, disk| {
        disk.fill();
        let mut log = open::<L>(copy.path());
        assert_eq!(block_on(log.state()), written());
        block_on(log.vote(NEXT_LEADER));
    });
}

#[test]
fn log_of_0_9_opens_and_continues() {
    opens_and_continues::<v0_9::Storage>("openraft-0.9");
}

#[test]
fn log_of_0_10_opens_and_continues() {
    opens_and_continues::<v0_10::Storage>("openraft-0.10");
}

#[test]
fn logs_open_whole_and_vote_on_a_full_disk() {
    opens_on_a_full_disk::<v0_9::Storage>("openraft-0.9");
    opens_on_a_full_disk::<v0_10::Storage>("openraft-0.10");
}
