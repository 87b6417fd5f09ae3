//! The id of a group's history, which ties external data to its group.
//!
//! All clusters here are founded alike: they have the same name, voters and initial state.

use std::fs;

use raft::eraftpb::ConfChangeType::AddLearnerNode;
use raft_rocks::RaftStore;
use raft_rocks_node::Envelope;
use raft_rocks_node::ErrorKind::{Failed, InvalidInput};
use raft_rocks_testkit::envelope::Wire;

use super::write;
use crate::common::deadline::LoopDeadline;
use crate::harness::counters::{Machine, Place};
use crate::harness::{Cluster, Node, assert_refused, force_new_cluster};

const RECORD: &str = "durable-node/history";

/// Returns a cluster whose files have all of its seven commands, and the index 9.
fn written(voters: u64) -> Cluster {
    let mut cluster = Cluster::new(voters, Place::File);
    write(&mut cluster, 7);
    cluster
}

fn data_of(cluster: &mut Cluster, id: u64) -> Vec<u8> {
    fs::read(&cluster.member(id).data).unwrap()
}

fn put_data(cluster: &mut Cluster, id: u64, data: &[u8]) {
    cluster.stop(id);
    fs::write(&cluster.member(id).data, data).unwrap();
}

/// Returns the id in the file of a node.
fn stored_id(cluster: &mut Cluster, id: u64) -> Option<u64> {
    cluster.member(id).machine().history_id
}

/// Asserts that a node refuses the data of another cluster and leaves it unchanged, and then
/// restarts the node with its own.
#[track_caller]
fn assert_refuses_foreign_data(cluster: &mut Cluster, id: u64) {
    let own = data_of(cluster, id);
    let foreign = data_of(&mut written(1), 1);

    put_data(cluster, id, &foreign);
    let start = cluster.start(id, Node::restart);
    assert_refused(start, InvalidInput, "belongs to another cluster");
    assert_eq!(data_of(cluster, id), foreign);

    put_data(cluster, id, &own);
    cluster.start(id, Node::restart).unwrap();
}

/// Stops a node, and leaves its store as an older build would have written it.
fn delete_record(cluster: &mut Cluster, id: u64, name: &str) {
    cluster.stop(id);
    let storage = cluster.storage(id);
    storage.batch().delete_metadata(name).write().unwrap();
}

/// Restarts a node whose store and data are those of an older build.
fn upgrade(cluster: &mut Cluster, id: u64) {
    delete_record(cluster, id, RECORD);
    let mut data: serde_json::Value = serde_json::from_slice(&data_of(cluster, id)).unwrap();
    data[2].take();
    put_data(cluster, id, data.to_string().as_bytes());

    cluster.start(id, Node::restart).unwrap();
}

/// Runs some nodes for three simulated seconds. No envelope has an id, as if one of its two ends
/// were an older build.
fn run_without_ids(cluster: &mut Cluster, ids: &[u64]) {
    for id in ids.repeat(60) {
        cluster.node(id).tick();
        for envelope in cluster.output(id) {
            let mut wire = Wire::decode(&envelope.to_bytes().unwrap()).unwrap();
            wire.header.cluster.history_id = None;
            if ids.contains(&envelope.to()) {
                let stripped = Envelope::from_bytes(&wire.encode()).unwrap();
                cluster.node(envelope.to()).step(stripped).unwrap();
            }
        }
    }
}

#[test]
fn each_member_refuses_the_data_of_a_cluster_that_was_founded_alike() {
    let mut other = written(3);
    let mut cluster = written(3);

    for id in 1..=3 {
        put_data(&mut cluster, id, &data_of(&mut other, id));
        let start = cluster.start(id, Node::restart);
        assert_refused(start, InvalidInput, "belongs to another cluster");
    }

    cluster.setup.config.cluster = "next".into();
    let forced = cluster.start(1, force_new_cluster);
    assert_refused(forced, InvalidInput, "belongs to another cluster");
}

#[test]
fn member_starts_with_the_data_of_another_member_and_with_its_own_older_data() {
    let mut cluster = written(3);
    let older = data_of(&mut cluster, 2);
    cluster.start(4, Node::join).unwrap();
    cluster.change(AddLearnerNode, 4);
    write(&mut cluster, 6);

    for data in [data_of(&mut cluster, 1), data_of(&mut cluster, 4), older] {
        put_data(&mut cluster, 2, &data);
        cluster.start(2, Node::restart).unwrap();
        assert_eq!(cluster.count(2), 13);
    }
    assert_refuses_foreign_data(&mut cluster, 4);
}

#[test]
fn machine_that_returns_no_id_starts() {
    let mut cluster = written(1);

    let without_id = |storage, config, mut machine: Machine| {
        machine.history_id = None;
        Node::restart(storage, config, machine)
    };
    cluster.start(1, without_id).unwrap();

    assert_eq!(cluster.count(1), 7);
}

#[test]
fn id_survives_a_restore_and_a_forced_cluster() {
    let mut cluster = written(1);
    let backup = cluster.root.path().join("backup");
    cluster.node(1).begin_backup().write(&backup).unwrap();
    let data = data_of(&mut cluster, 1);
    cluster.setup.config.cluster = "next".into();

    // Node 2 gets a copy of the data with the backup, and node 3 none.
    put_data(&mut cluster, 2, &data);
    cluster.stop(1);
    for id in [2, 3] {
        RaftStore::restore(&backup, cluster.dir(id)).unwrap();
        cluster.start(id, force_new_cluster).unwrap();

        assert_eq!(stored_id(&mut cluster, id), stored_id(&mut cluster, 1));
        assert_refuses_foreign_data(&mut cluster, id);
        assert_eq!(cluster.count(id), 7);
    }
}

/// The store of a plain `RawNode` has neither record.
#[test]
fn adopted_store_takes_the_id_of_its_data() {
    let mut cluster = written(1);
    delete_record(&mut cluster, 1, RECORD);
    delete_record(&mut cluster, 1, "durable-node");

    cluster.start(1, Node::adopt).unwrap();
    cluster.settle();

    assert_refuses_foreign_data(&mut cluster, 1);
    assert_eq!(cluster.count(1), 7);
}

/// The operator has reset the index of the data, and has left its id.
#[test]
fn cluster_that_begins_with_the_data_of_another_gets_its_own_id() {
    let former_id = stored_id(&mut written(1), 1).unwrap();
    let data = format!(r#"[0,{{"x":7}},{former_id}]"#);
    let mut cluster = Cluster::without_nodes(Place::UnsyncedFile);
    put_data(&mut cluster, 1, data.as_bytes());
    cluster.bootstrap(1);

    // A power cut can take unsynced data back to its first state.
    put_data(&mut cluster, 1, data.as_bytes());
    cluster.start(1, Node::restart).unwrap();
    write(&mut cluster, 3);

    assert_eq!(cluster.count(1), 10);
    assert!(stored_id(&mut cluster, 1).is_some_and(|id| id != former_id));
}

/// Returns three stopped nodes, whose data is from `former` and has the index 0.
fn with_data_of(former: &mut Cluster) -> Cluster {
    let former_id = stored_id(former, 1).unwrap();
    let data = format!(r#"[0,{{"x":7}},{former_id}]"#);
    let mut cluster = Cluster::without_nodes(Place::File);
    for id in 1..=3 {
        put_data(&mut cluster, id, data.as_bytes());
    }
    cluster
}

fn bootstrap_one_of_three(cluster: &mut Cluster, id: u64, keeps_history_id: bool) {
    let bootstrap = |storage, config, mut machine: Machine| {
        machine.keeps_history_id = keeps_history_id;
        Node::bootstrap(storage, config, machine, &[1, 2, 3])
    };
    cluster.start(id, bootstrap).unwrap();
}

/// Writes until the log reaches the data of `former`, and asserts that each node refuses that data.
#[track_caller]
fn assert_has_own_history(cluster: &mut Cluster, ids: &[u64], former: &mut Cluster) {
    write(cluster, 9);
    for &id in ids {
        assert_ne!(stored_id(cluster, id), stored_id(former, 1));

        put_data(cluster, id, &data_of(former, 1));
        let start = cluster.start(id, Node::restart);
        assert_refused(start, InvalidInput, "belongs to another cluster");
    }
}

#[test]
fn cluster_gets_its_own_id_if_a_member_restarts_after_a_failed_restore() {
    let mut former = written(1);
    let mut cluster = with_data_of(&mut former);
    let config = cluster.member(1).config();
    let mut machine = cluster.member(1).machine();
    machine.fails_restores = true;
    let start = Node::bootstrap(cluster.storage(1), config, machine, &[1, 2, 3]);
    assert_refused(start, Failed, "as commanded");

    cluster.start(1, Node::restart).unwrap();
    for id in [2, 3] {
        bootstrap_one_of_three(&mut cluster, id, false);
    }
    cluster.node(1).campaign();
    cluster.settle();

    assert_has_own_history(&mut cluster, &[1, 2, 3], &mut former);
}

/// Node 1 restarts before the election.
#[test]
fn cluster_gets_its_own_id_if_its_data_keeps_the_former_one_through_the_restore() {
    let mut former = written(1);
    let mut cluster = with_data_of(&mut former);
    for id in 1..=3 {
        bootstrap_one_of_three(&mut cluster, id, true);
    }

    cluster.start(1, Node::restart).unwrap();
    cluster.node(1).campaign();
    cluster.settle();

    assert_has_own_history(&mut cluster, &[1, 2, 3], &mut former);
}

/// The store of an earlier release has the node's identity, but no id.
#[test]
fn store_without_an_id_takes_that_of_its_data_at_a_restart() {
    let mut cluster = written(1);
    let id = stored_id(&mut cluster, 1);
    delete_record(&mut cluster, 1, RECORD);

    cluster.start(1, Node::restart).unwrap();
    write(&mut cluster, 3);

    assert_eq!(stored_id(&mut cluster, 1), id);
}

/// The first run draws its ids. The others have each order of the two.
#[test]
fn upgraded_cluster_agrees_on_one_id_and_accepts_the_data_of_each() {
    for ids in [&[][..], &[10, 20], &[20, 10]] {
        upgrade_with_two_ids(ids);
    }
}

/// Nodes 1 and 2 lead in turn, each with the vote of node 3, which passes no id on.
fn upgrade_with_two_ids(given_ids: &[u64]) {
    let mut cluster = written(3);
    for id in 1..=3 {
        upgrade(&mut cluster, id);
    }

    for (id, history_id) in (1..).zip(given_ids) {
        let storage = cluster.node(id).storage();
        let batch = storage
            .batch()
            .put_metadata(RECORD, history_id.to_be_bytes());
        batch.write().unwrap();
        cluster.start(id, Node::restart).unwrap();
    }

    let mut copies = Vec::new();
    for leader in [1, 2] {
        cluster.node(leader).set_election_timeout(20).unwrap();
        cluster.node(3).set_election_timeout(39).unwrap();
        let deadline = LoopDeadline::start("the node leads");
        while cluster.leader() != Some(leader) {
            deadline.check();
            run_without_ids(&mut cluster, &[leader, 3]);
            if cluster.leader() == Some(3) {
                cluster.node(3).hand_over_to(leader).unwrap();
            }
        }
        for _ in 0..3 {
            cluster.node(leader).propose("x").unwrap();
            run_without_ids(&mut cluster, &[leader, 3]);
        }
        copies.push(data_of(&mut cluster, leader));
    }
    let drawn = [1, 2].map(|id| stored_id(&mut cluster, id).unwrap());
    assert_ne!(drawn[0], drawn[1]);

    cluster.wait_seconds(3);
    for _ in 0..3 {
        cluster.propose(2);
    }

    // Node 3 may have led for a moment, and have drawn a still lower id.
    let agreed = stored_id(&mut cluster, 1).unwrap();
    assert_eq!(stored_id(&mut cluster, 2), Some(agreed));
    assert!(drawn.iter().all(|id| agreed <= *id));

    for id in [1, 2] {
        for copy in &copies {
            put_data(&mut cluster, id, copy);
            cluster.start(id, Node::restart).unwrap();
            assert_eq!(cluster.count(id), 16);
        }
        assert_refuses_foreign_data(&mut cluster, id);
    }
}

#[test]
fn member_with_the_snapshot_of_an_older_leader_restarts_and_learns_the_id_later() {
    let mut cluster = written(1);
    cluster.start(2, Node::join).unwrap();
    let change = [(AddLearnerNode, 2)];
    cluster.node(1).change_members(&change).unwrap();
    run_without_ids(&mut cluster, &[1, 2]);
    assert_eq!(cluster.count(2), 7);
    assert_eq!(cluster.node(2).machine().history_id, None);

    cluster.start(2, Node::restart).unwrap();
    write(&mut cluster, 3);
    cluster.wait_seconds(1);

    assert_refuses_foreign_data(&mut cluster, 2);
    assert_eq!(cluster.count(2), 10);
}
