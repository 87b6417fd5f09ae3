//! The steps that `apply_conf_change` adds to those of raft-rs.

use raft::StateRole;
use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft::eraftpb::{
    ConfChange, ConfState, Entry, EntryType, Message, MessageType, SnapshotMetadata,
};
use raft_rocks::{
    ErrorKind, RaftMachineStorage, RaftMessage, StateIndex, StoreOptions, apply_conf_change,
    check_members, decode_conf_change, raft_config,
};
use raft_rocks_testkit::scratch;
use tempfile::TempDir;

use crate::common::logging::warnings;
use crate::common::sole_voter::{Node, change, drain, members, start};
use crate::common::{assert_refused, conf_state, entry, snapshot};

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

/// Returns a leader that has added the learner 2 at index 3, and has applied a command at 4. It has
/// recorded neither.
fn leader_with_learner() -> (Node, TempDir) {
    let (mut node, dir) = leader();
    node.propose_conf_change(vec![], change(AddLearnerNode, 2))
        .unwrap();
    node.propose(vec![], b"a".into()).unwrap();
    drain(&mut node, |_, _| {});
    (node, dir)
}

/// Asserts that each call which takes members refuses these for `index`, and writes nothing.
#[track_caller]
fn assert_members_refused(storage: &RaftMachineStorage, index: u64, wrong: &ConfState) {
    let mut target = SnapshotMetadata::default();
    target.index = index;
    target.term = storage.term_at(index).unwrap();
    target.set_conf_state(wrong.clone());
    let staged = storage.stage_snapshot(index, target.term, wrong).unwrap();
    let writes = storage.store().stats().writes;

    let part = storage.batch().set_applied_and_conf_state(index, wrong);
    for result in [
        storage.create_snapshot(index, wrong, b""),
        storage.create_snapshot_from(staged.finish().unwrap()),
        storage.set_applied_and_conf_state(index, wrong),
        storage.store().batch().push(part).write(),
        storage.batch().skip_to(&target).write(),
    ] {
        assert_refused(
            result,
            ErrorKind::InvalidInput,
            "result of apply_conf_change",
        );
    }
    assert_eq!(storage.store().stats().writes, writes);
}

#[test]
fn members_from_before_an_applied_change_are_refused() {
    let (node, _dir) = leader_with_learner();
    let storage = node.store();

    for index in [3, 4] {
        assert_members_refused(storage, index, &storage.conf_state());
    }

    // The check goes on after the change is recorded and compacted.
    storage.create_snapshot(3, &members(&node), b"").unwrap();
    storage.compact(4).unwrap();
    assert_members_refused(storage, 4, &conf_state(&[1]));
}

/// Another thread has taken the state before the change, and stores it afterwards.
#[test]
fn snapshot_before_a_change_needs_the_members_of_its_index() {
    let (node, _dir) = leader_with_learner();
    let storage = node.store();
    assert_members_refused(storage, 2, &members(&node));
    storage
        .set_applied_and_conf_state(4, &members(&node))
        .unwrap();

    let too_new = storage.create_snapshot(2, &members(&node), b"");

    assert_refused(
        too_new,
        ErrorKind::InvalidInput,
        "result of apply_conf_change",
    );
    storage.create_snapshot(2, &conf_state(&[1]), b"").unwrap();
}

#[test]
fn members_are_compared_as_sets() {
    let (mut node, _dir) = leader_with_learner();
    node.propose_conf_change(vec![], change(AddLearnerNode, 3))
        .unwrap();
    drain(&mut node, |_, _| {});

    for learners in [[2, 3], [3, 2]] {
        let members = ConfState::from(([1], learners));
        node.store().create_snapshot(5, &members, b"").unwrap();
    }
}

#[test]
fn unchanged_members_are_right_after_a_rejected_change() {
    let (mut node, _dir) = leader();
    node.propose_conf_change(vec![], change(RemoveNode, 1))
        .unwrap();
    drain(&mut node, |_, _| {});

    let lines = warnings(|| {
        node.store()
            .create_snapshot(3, &conf_state(&[1]), b"")
            .unwrap()
    });

    assert_eq!(lines, [""; 0]);
}

/// The loop applies its second change with the method of raft-rs.
#[test]
fn members_after_a_change_that_the_store_has_not_seen_are_accepted() {
    let (mut node, _dir) = leader_with_learner();
    node.propose_conf_change(vec![], change(AddLearnerNode, 3))
        .unwrap();
    node.propose(vec![], b"b".into()).unwrap();
    let ready = node.ready();
    node.store().write_ready(&ready).unwrap();
    node.advance(ready);
    let members = node.apply_conf_change(&change(AddLearnerNode, 3)).unwrap();

    for index in [5, 6] {
        node.store()
            .set_applied_and_conf_state(index, &members)
            .unwrap();
    }
}

#[test]
fn members_of_a_later_received_snapshot_are_accepted() {
    let (node, _dir) = leader_with_learner();
    let storage = node.store();

    storage
        .apply_snapshot(&snapshot(9, 3, &[1, 7], ""))
        .unwrap();

    storage
        .create_snapshot(9, &conf_state(&[1, 7]), b"")
        .unwrap();
}

#[test]
fn stale_members_are_refused_after_a_restart_and_after_a_received_snapshot() {
    let (node, dir) = leader_with_learner();
    node.store()
        .create_snapshot(3, &members(&node), b"")
        .unwrap();
    drop(node);
    let storage = RaftMachineStorage::open(&dir, StoreOptions::default()).unwrap();
    let _node = start(&storage, &raft_config(1), StateIndex::Memory(3)).unwrap();

    assert_members_refused(&storage, 4, &conf_state(&[1]));

    storage
        .apply_snapshot(&snapshot(9, 3, &[1, 7], ""))
        .unwrap();
    storage.append(&[entry(10, 3, "")]).unwrap();
    assert_members_refused(&storage, 10, &conf_state(&[1]));
}

/// Commits these changes from index 3 on, and applies none of them.
fn commit_changes(node: &mut Node, changes: &[ConfChange]) -> Vec<Entry> {
    let mut log = Vec::new();
    for (index, change) in (3..).zip(changes) {
        let mut entry = entry(index, node.raft.term, change.to_bytes().unwrap());
        entry.set_entry_type(EntryType::EntryConfChange);
        log.push(entry);
    }

    let batch = node.store().batch().append(&log);
    batch.set_commit(2 + log.len() as u64).write().unwrap();
    log
}

/// Regression: one of two voters then restarted with the old members, and committed alone.
#[test]
fn stored_members_are_refused_past_a_change_of_raw_node() {
    let (mut node, _dir) = leader();
    node.propose_conf_change(vec![], change(AddNode, 2))
        .unwrap();
    let ready = node.ready();
    node.store().write_ready(&ready).unwrap();
    node.advance(ready);
    let right = node.apply_conf_change(&change(AddNode, 2)).unwrap();
    let storage = node.store();
    let stale = storage.conf_state();

    let mut skipped = SnapshotMetadata::default();
    skipped.index = 3;
    skipped.term = node.raft.term;
    skipped.set_conf_state(stale.clone());
    for result in [
        storage.set_applied_and_conf_state(3, &stale),
        storage.create_snapshot(3, &stale, b""),
        storage.batch().skip_to(&skipped).write(),
    ] {
        assert_refused(result, ErrorKind::InvalidInput, "change at 3");
    }

    assert_eq!(storage.applied_index(), 1);
    storage.set_applied_and_conf_state(3, &right).unwrap();
}

#[test]
fn stored_members_are_right_past_changes_without_a_net_effect() {
    for changes in [
        vec![change(RemoveNode, 1)],
        vec![change(AddNode, 1)],
        vec![change(AddLearnerNode, 2), change(RemoveNode, 2)],
    ] {
        let (mut node, _dir) = leader();
        let last = commit_changes(&mut node, &changes).pop().unwrap();

        let storage = node.store();
        let recorded = storage.set_applied_and_conf_state(last.index, &storage.conf_state());
        recorded.unwrap();
    }
}

#[test]
fn loop_that_rejects_changes_says_so() {
    let (mut node, _dir) = leader();
    commit_changes(&mut node, &[change(AddNode, 2)]);
    let storage = node.store();
    let record = || storage.set_applied_and_conf_state(3, &storage.conf_state());
    assert_refused(record(), ErrorKind::InvalidInput, "trust_conf_states");

    storage.trust_conf_states();

    record().unwrap();
}

/// A migration has no started node either, and must not be refused.
#[test]
fn stale_members_of_a_group_without_a_started_node_get_a_warning() {
    let (mut node, dir) = leader();
    commit_changes(&mut node, &[change(AddNode, 2)]);
    drop(node);
    let storage = RaftMachineStorage::open(&dir, StoreOptions::default()).unwrap();

    let lines = warnings(|| {
        let recorded = storage.set_applied_and_conf_state(3, &storage.conf_state());
        recorded.unwrap();
    });

    assert!(lines.concat().contains("change at 3"), "{lines:?}");
}

#[test]
fn change_of_the_older_format_is_decoded_with_its_context() {
    let mut old = ConfChange::default();
    old.set_change_type(AddLearnerNode);
    old.node_id = 2;
    old.context = b"address".to_vec().into();
    let mut entry = Entry::default();
    entry.set_entry_type(EntryType::EntryConfChange);
    entry.data = old.to_bytes().unwrap().into();

    let decoded = decode_conf_change(&entry).unwrap();

    assert_eq!(decoded.changes.len(), 1);
    assert_eq!(decoded.changes[0].get_change_type(), AddLearnerNode);
    assert_eq!(decoded.changes[0].node_id, 2);
    assert_eq!(decoded.context[..], *b"address");
}

#[test]
fn check_of_members_refuses_missing_voter_and_invalid_ids() {
    check_members(&conf_state(&[1, 2])).unwrap();

    for voters in [&[][..], &[0], &[1, 1]] {
        let error = check_members(&conf_state(voters)).unwrap_err();

        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{voters:?}");
    }
}
