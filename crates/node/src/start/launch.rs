//! The last step of a [start](super), which creates the node.

use raft_rocks::{Admission, OwnedFamilies, StateIndex};

use crate::calls::fuse::Fuse;
use crate::calls::requests::Requests;
use crate::diagnostics::events;
use crate::envelope::content::Start;
use crate::error::Result;
use crate::forwarding::decisions::Decisions;
use crate::forwarding::proposer::Proposer;
use crate::machine::comparison::Comparison;
use crate::machine::{DataLocation, StateMachine, unindexed};
use crate::membership::Membership;
use crate::membership::identity::Identity;
use crate::node::DurableNode;
use crate::options::{NodeConfig, invalid_config};
use crate::random::random_id;
use crate::ready::backlog::Backlog;
use crate::ready::outgoing::HeldMessages;
use crate::ready::writes::PendingWrites;
use crate::replication::disputes::Disputes;
use crate::replication::followers::Followers;
use crate::replication::pacing::Window;
use crate::replication::reorder::EarlyAppends;
use crate::replication::stall::Stall;
use crate::snapshot::receiver::SnapshotReceiver;
use crate::space::admission::NodeSpace;
use crate::state::AppliedState;

/// A node whose machine is at the stored applied index, and whose identity is written.
pub(crate) struct Resumed<M> {
    pub(super) config: NodeConfig,
    pub(super) state: AppliedState<M>,
    pub(super) identity: Identity,
    pub(super) admission: Admission,
    /// The name of the public function, for the debug message.
    pub(super) kind: &'static str,
}

impl<M: StateMachine> Resumed<M> {
    /// Creates the node, applies the entries that are already committed, and elects a sole voter.
    pub(crate) fn launch(mut self) -> Result<DurableNode<M>> {
        // Let later starts refuse data outside the store that has lost its applied index.
        let AppliedState {
            storage, applier, ..
        } = &mut self.state;
        if applier.is_external() {
            unindexed::enable_check(storage, &mut applier.machine, applier.index)?;
        }

        let kind = self.kind;
        let mut node = self.apply_stored()?;

        // The only voter of a group needs no other vote, so it need not wait for a timeout.
        let raft = &node.raw.raft;
        let is_electable = node.membership.election.is_electable(raft);
        if is_electable && raft.prs().is_singleton() {
            node.raw.campaign().map_err(invalid_config)?;
            node.followers.update_role(&mut node.raw.raft);
        }

        events::started(&node.raw.raft, kind);
        Ok(node)
    }

    /// Creates the node, and applies the entries that are already committed.
    pub(super) fn apply_stored(self) -> Result<DurableNode<M>> {
        let config = &self.config;
        let state = &self.state;
        let storage = &state.storage;

        // The node has its own record of an interrupted restore, for every kind of machine, and has
        // completed any by now. The store's mark of an import can only be outdated.
        storage.require_imports(false)?;

        let raft_config = config.raft_config();
        let logger = events::raft_logger(storage.group_id());
        let window = Window {
            bytes: config.in_flight_bytes,
            messages: raft_config.max_inflight_msgs,
        };
        let membership = Membership::load(storage, config, &raft_config, self.identity)?;

        let state_index = match state.applier.location {
            DataLocation::Memory => StateIndex::Memory(state.applier.index),
            DataLocation::Store => StateIndex::Store,
            DataLocation::External { .. } => StateIndex::External(state.applier.index),
        };
        let raw = self
            .admission
            .start_node(&raft_config, state_index, &logger)?;

        // A `RowMachine` with whole families may have replaced a machine that wrote its own
        // snapshots, so the stored one may have a format that no follower can restore.
        let families = state.applier.families.as_ref();
        if families.map(OwnedFamilies::is_shared) == Some(false) {
            state.snapshots.discard_redundant(&state.applier)?;
        }

        let mut node = DurableNode {
            raw,
            membership,
            requests: Requests::new(random_id()?, raft_config.election_tick),
            proposer: Proposer::new(
                Start::from_bytes(random_id()?),
                window.bytes,
                config.chunk_bytes(),
            ),
            decisions: Decisions::default(),
            followers: Followers::new(window, config.chunk_bytes()),
            comparison: Comparison::default(),
            early_appends: EarlyAppends::new(window),
            receiver: SnapshotReceiver::new(config.chunk_bytes(), window),
            space: NodeSpace::default(),
            stall: Stall::default(),
            disputes: Disputes::default(),
            writes: PendingWrites::default(),
            held_messages: HeldMessages::default(),
            command_bytes_max: config.command_bytes_max(),
            backlog: Backlog::new(raft_config.election_tick),
            fuse: Fuse::default(),
            state: self.state,
            admission: self.admission,
        };

        // Apply the entries that were committed before this start. Readies deliver them in batches
        // of limited size. A campaign must not come first: raft-rs would load all of them into
        // memory at once, to look for configuration changes.
        node.replay_committed()?;
        Ok(node)
    }
}
