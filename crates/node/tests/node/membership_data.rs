//! The application's data about the members: in changes, in snapshots and at first starts.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use raft::eraftpb::ConfChangeType::{self, AddLearnerNode, AddNode, RemoveNode};
use raft::eraftpb::{ConfChangeSingle, ConfChangeV2, EntryType, Message, MessageType};
use raft_rocks::RaftMessage;
use raft_rocks_node::ErrorKind::InvalidInput;
use raft_rocks_node::{MembershipData, Outcome, stored_node};
use raft_rocks_testkit::envelope::MembershipValue;

use crate::common::{entry, logging, snapshot};
use crate::harness::counters::{PLACES, Place};
use crate::harness::setup::{CLUSTER, KIB, MIB, Setup};
use crate::harness::wire::{Inspect, envelope_of};
use crate::harness::{
    Cluster, FIRST_PROPOSAL_INDEX, HEARTBEAT_TICKS, Node, assert_refused, force_new_cluster,
};

const NO_CHANGE: &[(ConfChangeType, u64)] = &[(AddNode, 1)];
const FOREIGN_CONTEXT: &[u8] = b"the address of a node, as another application encodes it";

/// Returns the value of a running node, and checks that its store has the same.
fn data(cluster: &mut Cluster, id: u64) -> MembershipData {
    let node = cluster.node(id);
    let stored = stored_node(node.storage()).unwrap().unwrap();
    assert_eq!(node.membership_data(), &stored.membership_data);
    stored.membership_data
}

/// Lets node 1 complete a change with data, and returns the new value.
fn change(cluster: &mut Cluster, changes: &[(ConfChangeType, u64)], text: &str) -> MembershipData {
    let index = cluster.node(1).status().last_index + 1;
    let request = cluster
        .node(1)
        .change_members_with_data(changes, text)
        .unwrap();
    cluster.tick(&[1], 5 * HEARTBEAT_TICKS);
    assert_eq!(cluster.outcome(request), Some(Outcome::MembersChanged));

    let value = data(cluster, 1);
    assert_eq!(value.index, index);
    assert_eq!(value.bytes, text.as_bytes());
    value
}

/// Returns a message from node 1, which leads term 2, to node 2.
fn from_leader(kind: MessageType) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.from = 1;
    message.to = 2;
    message.term = 2;
    message
}

fn lose_entries_from(cluster: &Cluster, index: u64) {
    cluster.lose(move |envelope| {
        let entries = envelope.entries();
        entries.iter().any(|entry| entry.index >= index)
    });
}

/// Returns a cluster whose learner 2 has a snapshot and no entries, but the value of the third
/// change after that snapshot.
fn learner_with_value_beyond_its_log(place: Place) -> Cluster {
    let mut setup = Setup::new(place);
    setup.config.raft.max_size_per_msg = 0;
    let mut cluster = Cluster::with(1, setup);
    cluster.change(AddLearnerNode, 2);
    cluster.node(1).request_snapshot();
    cluster.settle();
    for text in ["first", "second", "third"] {
        change(&mut cluster, NO_CHANGE, text);
    }

    lose_entries_from(&cluster, 0);
    cluster.start(2, Node::join).unwrap();
    cluster.wait_until(|cluster| cluster.node(2).status().applied_index > 0);
    assert_eq!(cluster.node(2).status().last_index, FIRST_PROPOSAL_INDEX);
    assert_eq!(data(&mut cluster, 2).bytes, b"third");
    cluster
}

#[test]
fn value_is_stored_at_its_commit_and_survives_a_power_cut() {
    let mut cluster = Cluster::new(2, Place::Store);
    cluster.lose(|envelope| envelope.to() == 1);
    cluster
        .node(1)
        .change_members_with_data(NO_CHANGE, "new")
        .unwrap();
    cluster.settle();
    for id in [1, 2] {
        assert_eq!(cluster.node(id).status().last_index, FIRST_PROPOSAL_INDEX);
        assert_eq!(data(&mut cluster, id), MembershipData::default());
    }

    cluster.lose(|_| false);
    cluster.wait_until(|cluster| cluster.node(2).status().applied_index >= FIRST_PROPOSAL_INDEX);

    for id in [1, 2] {
        cluster.member(id).cut_power();
        let stored = stored_node(&cluster.storage(id)).unwrap().unwrap();
        assert_eq!(stored.membership_data.index, FIRST_PROPOSAL_INDEX);
        assert_eq!(stored.membership_data.bytes, b"new");
    }
}

#[test]
fn joint_changes_carry_a_value() {
    let mut cluster = Cluster::new(2, Place::Memory);
    cluster.start(4, Node::join).unwrap();
    cluster.change(AddLearnerNode, 3);

    change(
        &mut cluster,
        &[(RemoveNode, 3), (AddLearnerNode, 4)],
        "learners",
    );
    let value = change(&mut cluster, &[(AddNode, 4), (RemoveNode, 2)], "voters");

    assert_eq!(cluster.node(4).members(), &([1, 4], []).into());
    assert_eq!(data(&mut cluster, 4), value);
}

/// The joining node stops at its first log line after the write of a whole or chunked snapshot.
#[test]
fn value_is_stored_with_the_snapshot() {
    let sizes: [fn(u64) -> u64; 2] = [|_| 0, |_| MIB];
    for ballast in sizes {
        let mut setup = Setup::new(Place::Memory);
        setup.ballast = ballast;
        let mut cluster = Cluster::with(1, setup);
        let value = change(&mut cluster, &[(AddLearnerNode, 2)], "new");
        cluster.start(2, Node::join).unwrap();

        let storage = cluster.node(2).storage().clone();
        logging::listen(move |line| {
            if line.target() == "raft_rocks_node::ready" {
                if storage.applied_index() > 0 {
                    resume_unwind(Box::new(()));
                }
                assert_eq!(
                    stored_node(&storage)
                        .unwrap()
                        .unwrap()
                        .membership_data
                        .index,
                    0
                );
            }
        });
        let stop = catch_unwind(AssertUnwindSafe(|| cluster.wait_seconds(5))).unwrap_err();
        assert!(stop.is::<()>());
        logging::listen(|_| {});

        cluster.member(2).cut_power();
        cluster.start(2, Node::restart).unwrap();
        assert_eq!(data(&mut cluster, 2), value);
    }
}

#[test]
fn older_change_keeps_the_value_also_in_a_replay() {
    let mut cluster = learner_with_value_beyond_its_log(Place::Memory);
    let value = data(&mut cluster, 2);

    lose_entries_from(&cluster, value.index);
    cluster.wait_until(|cluster| cluster.node(2).status().applied_index > FIRST_PROPOSAL_INDEX);
    assert_eq!(data(&mut cluster, 2), value);

    cluster.start(2, Node::restart).unwrap();
    assert!(cluster.node(2).status().applied_index > FIRST_PROPOSAL_INDEX);
    assert_eq!(data(&mut cluster, 2), value);
}

/// The second change is one that an adopted log could hold, with other bytes in both contexts.
#[test]
fn change_without_a_value_keeps_the_old_one() {
    let mut cluster = Cluster::new(2, Place::Memory);
    let value = change(&mut cluster, NO_CHANGE, "old");
    cluster.change(AddLearnerNode, 3);

    let mut single = ConfChangeSingle::default();
    single.set_change_type(AddLearnerNode);
    single.node_id = 4;
    let mut foreign = ConfChangeV2::default();
    foreign.changes.push(single);
    foreign.context = FOREIGN_CONTEXT.into();

    let status = cluster.node(2).status();
    let mut entry = entry(status.last_index + 1, 2, foreign.to_bytes().unwrap());
    entry.set_entry_type(EntryType::EntryConfChangeV2);
    entry.context = FOREIGN_CONTEXT.into();

    let mut append = from_leader(MessageType::MsgAppend);
    append.index = status.last_index;
    append.log_term = 2;
    append.commit = entry.index;
    append.entries.push(entry);
    cluster.node(2).step(envelope_of(append)).unwrap();
    cluster.output(2);

    assert_eq!(cluster.node(2).members().learners, [3, 4]);
    assert_eq!(data(&mut cluster, 2), value);
}

/// The old value has the index 3.
#[test]
fn snapshot_replaces_the_value_only_by_a_newer_one() {
    let mut cluster = Cluster::new(2, Place::Memory);
    change(&mut cluster, NO_CHANGE, "old");
    let value = |index, text: &str| MembershipValue {
        index,
        bytes: text.into(),
    };
    let cases = [
        (None, b"old"),
        (Some(value(2, "older")), b"old"),
        (Some(value(4, "new")), b"new"),
    ];

    for (index, (attached, expected)) in (10..).zip(cases) {
        let mut message = from_leader(MessageType::MsgSnapshot);
        message.set_snapshot(snapshot(index, 2, &[1, 2], b"{}"));
        let envelope = envelope_of(message).altered(|wire| {
            wire.header.raft.as_mut().unwrap().membership_data = attached;
        });
        cluster.node(2).step(envelope.unwrap()).unwrap();
        cluster.output(2);

        assert_eq!(cluster.node(2).status().snapshot_index, index);
        assert_eq!(data(&mut cluster, 2).bytes, expected);
    }
}

#[test]
fn bootstrap_stores_the_initial_value_and_other_starts_ignore_it() {
    let mut cluster = Cluster::without_nodes(Place::Memory);
    assert_eq!(stored_node(&cluster.storage(1)).unwrap(), None);

    cluster.setup.config.initial_membership_data = b"first".into();
    cluster.bootstrap(1);
    cluster.stop(1);
    let stored = stored_node(&cluster.storage(1)).unwrap().unwrap();
    assert_eq!(stored.id, 1);
    assert_eq!(stored.cluster, CLUSTER);
    assert_eq!(stored.membership_data.index, 1);
    assert_eq!(stored.membership_data.bytes, b"first");

    cluster.setup.config.initial_membership_data = b"other".into();
    cluster.start(1, Node::restart).unwrap();
    cluster.start(2, Node::join).unwrap();
    assert_eq!(data(&mut cluster, 1), stored.membership_data);
    assert_eq!(data(&mut cluster, 2), MembershipData::default());
}

#[test]
fn initial_members_with_different_values_refuse_each_other() {
    let mut cluster = Cluster::without_nodes(Place::Memory);
    for id in [1, 2] {
        cluster.setup.config.initial_membership_data = vec![id as u8];
        cluster
            .start(id, |s, c, m| Node::bootstrap(s, c, m, &[1, 2]))
            .unwrap();
    }

    cluster.node(1).campaign();
    let request = cluster.output(1).remove(0);

    assert_refused(
        cluster.node(2).step(request),
        InvalidInput,
        "membership data",
    );
}

#[test]
fn forced_cluster_replaces_even_a_value_beyond_the_log_at_a_higher_index() {
    for (place, text) in PLACES.into_iter().zip(["new", ""].into_iter().cycle()) {
        let mut cluster = learner_with_value_beyond_its_log(place);
        let former = data(&mut cluster, 2);
        cluster.stop(1);

        cluster.setup.config.cluster = "new".to_owned();
        cluster.setup.config.initial_membership_data = text.into();
        cluster.start(2, force_new_cluster).unwrap();
        cluster.settle();
        assert!(data(&mut cluster, 2).index > former.index);
        assert_eq!(data(&mut cluster, 2).bytes, text.as_bytes());

        cluster
            .node(2)
            .change_members_with_data(&[(AddNode, 2)], "next")
            .unwrap();
        cluster.settle();
        assert_eq!(data(&mut cluster, 2).bytes, b"next");
    }
}

#[test]
fn value_above_the_limit_is_refused() {
    let mut cluster = Cluster::new(1, Place::Memory);
    assert_eq!(cluster.setup.config.membership_data_bytes_max(), 64 * KIB);
    let value = vec![0; 64 * KIB as usize + 1];

    let changed = cluster
        .node(1)
        .change_members_with_data(NO_CHANGE, value.clone());
    assert_refused(changed, InvalidInput, "membership_data_bytes_max");
    assert!(!cluster.node(1).raw().has_ready());

    cluster.setup.config.initial_membership_data = value;
    let started = cluster.start(2, |s, c, m| Node::bootstrap(s, c, m, &[2]));
    assert_refused(started, InvalidInput, "initial_membership_data");
}

/// A chunk has 1,920 bytes, so the first snapshot just travels whole, and the second one in chunks.
#[test]
fn largest_value_fits_in_the_smallest_envelopes() {
    for snapshot_bytes in [1920, 1921] {
        let mut setup = Setup::new(Place::Memory);
        setup.config.envelope_bytes_max = 4 * KIB;
        let text = "x".repeat(setup.config.membership_data_bytes_max() as usize);
        let mut cluster = Cluster::with(2, setup);
        cluster.network().links.message_bytes_max = Some(4 * KIB);
        cluster.start(3, Node::join).unwrap();

        // The snapshot has the name of this counter, and seven bytes of JSON.
        let name = vec![b'a'; snapshot_bytes as usize - 7];
        cluster.node(1).propose(name).unwrap();

        let value = change(&mut cluster, &[(AddLearnerNode, 3)], &text);

        assert_eq!(cluster.node(3).storage().snapshot_bytes(), snapshot_bytes);
        for id in [2, 3] {
            assert_eq!(cluster.take_traffic(id).oversized, 0);
            assert_eq!(data(&mut cluster, id), value);
        }
    }
}
