//! The loop of a group with one voter.

use raft::eraftpb::{ConfChange, ConfChangeType, ConfState, Entry, EntryType};
use raft::{Config, RawNode};
use raft_rocks::{RaftMachineStorage, StateIndex, apply_conf_change};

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
