//! The steps that `apply_conf_change` adds to those of raft-rs.

use raft::StateRole;
use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft::eraftpb::{EntryType, Message, MessageType};
use raft_rocks::{
    ErrorKind, RaftMachineStorage, StateIndex, StoreOptions, apply_conf_change, raft_config,
};
use raft_rocks_testkit::scratch;
use tempfile::TempDir;

use crate::common::logging::warnings;
use crate::common::sole_voter::{Node, change, drain, members, start};
use crate::common::{assert_refused, conf_state, entry};

fn leader() -> (Node, TempDir) {
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::create(&dir, StoreOptions::default()).unwrap();
    storage.bootstrap(([1], []), b"").unwrap();

    let mut node = start(&storage, &raft_config(1), StateIndex::Memory(1)).unwrap();
    node.campaign().unwrap();
    drain(&mut node, |_, _| {});
    (node, dir)
}

/// The commit of a sole voter comes in a `LightReady`, which the loop does not write.
#[test]
fn commit_of_an_applied_change_is_synced() {
    let (mut node, _dir) = leader();
    node.propose_conf_change(vec![], change(AddLearnerNode, 2))
        .unwrap();
    let ready = node.ready();
    node.store().write_ready(&ready).unwrap();
    let entry = node
        .advance_append(ready)
        .take_committed_entries()
        .remove(0);
    let syncs = node.store().store().stats().syncs;

    apply_conf_change(&mut node, &entry).unwrap();

    assert_eq!(node.store().hard_state().commit, entry.index);
    assert_eq!(node.store().store().stats().syncs, syncs + 1);
}

#[test]
fn refused_change_leaves_the_members_and_logs_a_warning() {
    let (mut node, _dir) = leader();
    node.propose_conf_change(vec![], change(RemoveNode, 1))
        .unwrap();

    let lines = warnings(|| drain(&mut node, |_, _| {}));

    assert_eq!(members(&node), conf_state(&[1]));
    assert_eq!(node.raft.state, StateRole::Leader);
    assert!(
        lines.concat().contains("at index 3 has no effect"),
        "{lines:?}"
    );
}

/// The loop applies the entries before it advances the Ready, as raft-rs's own examples do. The
/// Ready also has a new entry, whose write would make raft-rs look for the leader's own progress.
#[test]
fn removed_leader_steps_down_while_its_ready_is_outstanding() {
    let (mut node, _dir) = leader();
    for change in [change(AddNode, 2), change(RemoveNode, 1)] {
        node.propose_conf_change(vec![], change).unwrap();
        drain(&mut node, |_, _| {});
    }

    let mut response = Message::default();
    response.set_msg_type(MessageType::MsgAppendResponse);
    response.from = 2;
    response.term = node.raft.term;
    response.index = node.raft.raft_log.last_index();
    node.step(response).unwrap();
    node.propose(vec![], b"late".into()).unwrap();

    let mut ready = node.ready();
    let removal = ready.take_committed_entries().remove(0);
    assert_eq!(
        apply_conf_change(&mut node, &removal).unwrap(),
        conf_state(&[2])
    );
    node.store().write_ready(&ready).unwrap();
    node.advance(ready);

    assert_eq!(node.raft.state, StateRole::Follower);
}

#[test]
fn entry_without_a_valid_change_is_refused() {
    let (mut node, _dir) = leader();
    let mut entry = entry(2, 2, [0xFF]);
    let refusal = apply_conf_change(&mut node, &entry);
    assert_refused(refusal, ErrorKind::InvalidInput, "entry 2 is a command");

    for entry_type in [EntryType::EntryConfChange, EntryType::EntryConfChangeV2] {
        entry.set_entry_type(entry_type);
        let refusal = apply_conf_change(&mut node, &entry);
        assert_refused(
            refusal,
            ErrorKind::InvalidInput,
            "no valid configuration change",
        );
    }
}
