//! The directory of a member that a release has written. The test kit's module `fixtures` explains
//! the archives.
//!
//! The member is alone in its cluster, so it calls no stored address, and moves to any free port.

use std::path::Path;

use raft_rocks::{RaftStore, StoreOptions};
use raft_rocks_grpc::{Node, Options};
use raft_rocks_testkit::fixtures::plain_loop::small_memtables;
use raft_rocks_testkit::fixtures::{End, Fixture, describe, test_on_small_disks};

use crate::cluster::{fast_options, wait_for};
use crate::machine::{COUNTS, Counter, count};

const FIXTURE: &str = "runtime-member";
const NUMBER: u64 = 7;
const METADATA: &[u8] = b"the metadata of member 7";

/// The fixture has applied the command `n` for each `n` up to this one, and each `n` times.
const LAST_COMMAND: u64 = 6;

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Runtime::new().unwrap().block_on(future)
}

fn store_options() -> StoreOptions {
    small_memtables().with_column_families([COUNTS])
}

fn options() -> Options {
    fast_options("127.0.0.1:0").node_config(|config| config.kept_entries = Some(4))
}

async fn start(dir: &Path, options: Options) -> Node<Counter> {
    let options = options.store(store_options()).metadata(METADATA);
    let started = Node::start(dir.join("member"), Counter, options).await;
    started.unwrap()
}

async fn write(dir: &Path, end: End) {
    let node = start(dir, options().number(NUMBER)).await;
    node.init().await.unwrap();

    for command in 1..=LAST_COMMAND {
        for _ in 0..command {
            node.propose(command.to_string()).await.unwrap();
        }
    }
    assert_whole(&node).await;

    end.kill_if_due();
    node.shutdown().await.unwrap();
}

fn describe_member(dir: &Path) -> String {
    describe(&RaftStore::open(dir.join("member"), store_options()).unwrap())
}

/// Asserts that a node has the commands and the first member of the fixture.
async fn assert_whole(node: &Node<Counter>) {
    for command in 1..=LAST_COMMAND {
        assert_eq!(count(node, &command.to_string()).await, command);
    }

    let status = node.status();
    let member = status.members.iter().find(|member| member.number == NUMBER);
    assert!(member.unwrap().is_voter);
    assert_eq!(member.unwrap().metadata, METADATA);
}

async fn write_on_and_restart(dir: &Path) {
    // Without the option, the number can only come from the directory.
    let node = start(dir, options()).await;
    assert_eq!(node.status().number, Some(NUMBER));
    assert_whole(&node).await;
    assert_eq!(node.propose("new").await.unwrap(), 1);
    node.shutdown().await.unwrap();

    let node = start(dir, options()).await;
    assert_whole(&node).await;
    assert_eq!(node.propose("new").await.unwrap(), 2);

    // The log is compacted, so a further member needs a snapshot of the released rows.
    let seeds = [node.status().address];
    let joiner = start(&dir.join("joiner"), options().seeds(seeds)).await;
    wait_for(&joiner, |status| status.voters().len() == 2).await;
    assert_whole(&joiner).await;

    joiner.stop().await.unwrap();
    node.stop().await.unwrap();
}

#[test]
fn member_restarts_and_continues() {
    let fixture = Fixture {
        name: FIXTURE,
        write: &|dir, end| block_on(write(dir, end)),
        describe: &describe_member,
    };

    fixture.test(|archive| {
        let copy = archive.unpack();
        copy.assert_contents(&describe_member(copy.path()));

        // The runtime has to make the first open too.
        block_on(write_on_and_restart(archive.unpack().path()));
    });
}

#[test]
fn member_restarts_whole_on_a_full_disk() {
    test_on_small_disks(FIXTURE, |copy, disk| {
        disk.fill();
        copy.assert_contents(&describe_member(copy.path()));
    });

    test_on_small_disks(FIXTURE, |copy, disk| {
        disk.fill();
        block_on(async {
            let node = start(copy.path(), options()).await;
            assert_whole(&node).await;
            node.stop().await.unwrap();
        });
    });
}
