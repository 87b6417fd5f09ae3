//! The records by which a group knows its node. Each test tries the wrong ids before the right
//! one, because a start could replace a record that the open has lost.

use std::fs;
use std::path::Path;

use raft::RawNode;
use raft::eraftpb::{Message, MessageType};
use raft_rocks::{ErrorKind, RaftStore, Result, StateIndex, raft_config};
use raft_rocks_testkit::fixtures::Fixture;
use raft_rocks_testkit::fixtures::plain_loop::{Database, History, Host, Location, Replica};
use raft_rocks_testkit::scratch;

use super::{describe_store, finish, open_whole};
use crate::common::assert_refused;
use crate::common::sole_voter::{Node, drain, start};

/// The groups in which node 1 is one of the voters 1, 2 and 3.
const MEMBERS: [(u64, Location); 3] = [
    (1, Location::Rows),
    (5, Location::Memory),
    (7, Location::External),
];

/// An empty group in which [`JOINER`] has only heard a leader.
const HAS_HEARD: u64 = 10;
/// An empty group in which [`JOINER`] has voted.
const HAS_VOTED: u64 = 11;
/// A group in which node 1 has voted after `RawNode::new`, which records no id.
const UNRECORDED: u64 = 12;
/// A group whose only member is node 1.
const ALONE: u64 = 13;

const JOINER: u64 = 4;

/// The learner that the next configuration change adds to each group of [`MEMBERS`].
const SUCCESSOR: u64 = 1008;

fn start_as(host: &Host, group: u64, id: u64) -> Result<Node> {
    let storage = host.store.group(group).unwrap();
    start(&storage, &raft_config(id), StateIndex::Store)
}

/// Passes a node a message of the leader, in a later term than that of a bootstrap.
fn receive(mut node: Node, kind: MessageType) {
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.from = History::LEADER;
    message.term = 3;
    message.log_term = 2;
    node.step(message).unwrap();
    drain(&mut node, |_, _| {});

    let has_voted = node.store().hard_state().vote == History::LEADER;
    assert_eq!(has_voted, kind == MessageType::MsgRequestVote);
}

fn write_owners(dir: &Path) -> Host {
    let host = Host::create(dir, Database::Own);
    for (group, location) in MEMBERS {
        let mut replica = Replica::create(&host, History { group, node: 1 }, location);
        replica.vote();
        replica.append(6);
    }

    let joiner = |group| start_as(&host, group, JOINER).unwrap();
    receive(joiner(HAS_HEARD), MessageType::MsgHeartbeat);
    receive(joiner(HAS_VOTED), MessageType::MsgRequestVote);

    let storage = host.store.group(UNRECORDED).unwrap();
    storage.bootstrap(([1, 2, 3], []), b"").unwrap();
    let mut config = raft_config(1);
    config.applied = storage.applied_index();
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let node = RawNode::new(&config, storage, &logger).unwrap();
    receive(node, MessageType::MsgRequestVote);

    let storage = host.store.group(ALONE).unwrap();
    storage.bootstrap(([1], []), b"").unwrap();
    let mut node = start_as(&host, ALONE, 1).unwrap();
    node.campaign().unwrap();
    drain(&mut node, |_, _| {});
    host
}

/// Replaces the result of [`write_owners`] by its backup, and opens that.
fn write_restored(dir: &Path) -> Host {
    let outside = scratch().unwrap();
    let backup = outside.path().join("backup");
    let original = write_owners(dir);
    original.store.backup(&backup).unwrap();
    original.close();

    fs::remove_dir_all(dir.join("store")).unwrap();
    RaftStore::restore(backup, dir.join("store")).unwrap();
    Host::open(dir, Database::Own)
}

fn write_taken_over(dir: &Path) -> Host {
    let host = write_restored(dir);
    for (group, _) in MEMBERS {
        let mut replica = Replica::try_start(&host, group, SUCCESSOR).unwrap();
        replica.append(3);
    }
    host
}

fn test_fixture(name: &str, write: fn(&Path) -> Host, test: impl Fn(&Host)) {
    let fixture = Fixture {
        name,
        write: &|dir, end| finish(write(dir), end),
        describe: &describe_store,
    };

    fixture.test(|archive| {
        let (_copy, host) = open_whole(archive, Database::Own);
        test(&host);
        host.close();
    });
}

#[track_caller]
fn assert_belongs_to<T>(started: Result<T>, owner: u64) {
    let evidence = format!("belongs to node {owner}");
    assert_refused(started, ErrorKind::InvalidInput, &evidence);
}

#[track_caller]
fn assert_is_restored<T>(started: Result<T>) {
    assert_refused(started, ErrorKind::InvalidInput, "restored copy");
}

#[test]
fn groups_start_under_their_recorded_ids_and_refuse_other_voters() {
    test_fixture("owners", write_owners, |host| {
        for (group, _) in MEMBERS {
            assert_belongs_to(Replica::try_start(host, group, 2), 1);
            Replica::start(host, group).append(7);
        }

        start_as(host, HAS_HEARD, JOINER).unwrap();
        start_as(host, ALONE, 1).unwrap();

        assert_belongs_to(start_as(host, HAS_VOTED, 5), JOINER);
        start_as(host, HAS_VOTED, JOINER).unwrap();

        // This group gets its record from the first start.
        start_as(host, UNRECORDED, 1).unwrap();
        assert_belongs_to(start_as(host, UNRECORDED, 2), 1);
    });
}

#[test]
fn restored_groups_start_only_under_a_new_id_or_alone() {
    test_fixture("owners-restored", write_restored, |host| {
        for (group, _) in MEMBERS {
            assert_is_restored(Replica::try_start(host, group, 1));
            assert_belongs_to(Replica::try_start(host, group, 2), 1);
            Replica::try_start(host, group, 9).unwrap().append(7);
        }

        assert_is_restored(start_as(host, HAS_HEARD, JOINER));
        assert_is_restored(start_as(host, HAS_VOTED, JOINER));
        start_as(host, UNRECORDED, 9).unwrap();
        start_as(host, ALONE, 1).unwrap();
    });
}

#[test]
fn copy_that_a_new_id_has_taken_over_refuses_the_former_id() {
    test_fixture("owners-taken-over", write_taken_over, |host| {
        for (group, _) in MEMBERS {
            assert_belongs_to(Replica::try_start(host, group, 1), SUCCESSOR);
            let mut replica = Replica::try_start(host, group, SUCCESSOR).unwrap();
            replica.append(7);
        }
    });
}
