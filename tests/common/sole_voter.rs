//! The loop of a group with one voter.

use std::sync::Arc;

use raft::eraftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, Message, MessageType,
};
use raft::{Config, RawNode};
use raft_rocks::{
    CatchUps, RaftMachineStorage, SnapshotRequest, StateIndex, apply_conf_change, raft_config,
};

pub type Node = RawNode<RaftMachineStorage>;

pub fn start(
    storage: &RaftMachineStorage,
    config: &Config,
    state: StateIndex,
) -> raft_rocks::Result<Node> {
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    storage.clone().start_node(config, state, &logger)
}

/// Handles all Readies, and applies their configuration changes. Calls `on_entry` with each
/// committed entry and the members after it.
pub fn drain(node: &mut Node, mut on_entry: impl FnMut(&Entry, &ConfState)) {
    while node.has_ready() {
        let mut ready = node.ready();
        node.store().write_ready(&ready).unwrap();

        let mut committed = ready.take_committed_entries();
        committed.extend(node.advance_append(ready).take_committed_entries());
        for entry in &committed {
            if entry.get_entry_type() != EntryType::EntryNormal {
                apply_conf_change(node, entry).unwrap();
            }
            on_entry(entry, &members(node));
        }
        node.advance_apply();
    }
}

/// Founds a group whose empty learner waits for a snapshot that is never produced.
pub fn lead_waiting_learner(storage: &RaftMachineStorage) -> Node {
    let founding = storage.batch().bootstrap_without_snapshot(([1], [2]));
    founding.write().unwrap();
    storage.set_snapshot_producer(Some(Arc::new(|_: SnapshotRequest| {})));

    let mut node = start(storage, &raft_config(1), StateIndex::Store).unwrap();
    node.campaign().unwrap();
    drain(&mut node, |_, _| {});

    let mut rejection = Message::default();
    rejection.set_msg_type(MessageType::MsgAppendResponse);
    rejection.from = 2;
    rejection.term = node.raft.term;
    rejection.index = 1;
    rejection.reject = true;
    node.step(rejection).unwrap();
    node
}

/// Applies a command, and compacts the log if that is due.
pub fn write_and_compact(node: &mut Node, catch_ups: &mut CatchUps, command: Vec<u8>) {
    const KEPT_ENTRIES: u64 = 2;

    node.propose(vec![], command).unwrap();
    drain(node, |_, _| {});

    let storage = node.store();
    storage.set_applied(node.raft.raft_log.applied).unwrap();
    if let Some(first_kept) = catch_ups.due_compaction(node, KEPT_ENTRIES) {
        storage.compact(first_kept).unwrap();
    }
}

/// Returns the members that raft-rs has now, in ascending order.
pub fn members(node: &Node) -> ConfState {
    let mut members = node.raft.prs().conf().to_conf_state();
    members.voters.sort_unstable();
    members.learners.sort_unstable();
    members
}

pub fn change(change_type: ConfChangeType, id: u64) -> ConfChange {
    let mut change = ConfChange::default();
    change.set_change_type(change_type);
    change.node_id = id;
    change
}
