//! The `RawNode` of a peer, with the clock and the output that all its parts use.

use std::collections::BTreeMap;

use prost::Message as _;
use raft::{RawNode, StateRole};
use raft_rocks::internal::{EntryId, raft_logger, step_down};

use super::options::PeerOptions;
use super::output::Output;
use crate::model::{
    CommandContext, Error, Load, LogStore, NodeId, RaftId, RequestError, Result, zone_of,
};

/// The state that the parts of a peer share.
pub struct Core<S: LogStore> {
    pub(super) raw: RawNode<S>,
    pub(super) options: PeerOptions,
    /// The work for the next output.
    pub(super) out: Output,
    /// The error that the next output returns.
    pub(super) failure: Option<Error>,
    /// The applied index of the state machine.
    pub(crate) applied: u64,
    /// The load of the host at the last tick.
    pub(crate) host: Load,
    incarnation: u64,
    ticks: u64,
}

impl<S: LogStore> Core<S> {
    pub(super) fn new(
        id: RaftId,
        incarnation: u64,
        options: PeerOptions,
        store: S,
        applied: u64,
    ) -> Result<Self> {
        let logger = raft_logger(store.group_id());
        Ok(Core {
            raw: RawNode::new(&options.raft_config(id, applied), store, &logger)?,
            options,
            out: Output::default(),
            failure: None,
            applied,
            host: Load::default(),
            incarnation,
            ticks: 0,
        })
    }

    /// Returns the node's id.
    pub fn id(&self) -> RaftId {
        self.raw.raft.id
    }

    /// Returns the log store.
    pub fn store(&self) -> &S {
        self.raw.store()
    }

    /// Returns whether this node believes it is the leader.
    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Returns the leader, if it is known.
    pub fn leader(&self) -> Option<RaftId> {
        let raft = &self.raw.raft;
        // A learner never campaigns, so raft would keep a leader that is gone.
        let is_gone = raft.state == StateRole::Follower && raft.pass_election_timeout();
        if raft.leader_id == raft::INVALID_ID || is_gone {
            return None;
        }
        Some(raft.leader_id)
    }

    /// Returns the term.
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// Returns the highest committed index.
    pub fn commit(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// Returns the index of the stored snapshot, or 0.
    pub(super) fn snapshot_index(&self) -> u64 {
        let stored = self.store().snapshot_metadata();
        stored.map_or(0, |stored| stored.index)
    }

    pub(super) fn first_index(&self) -> u64 {
        self.raw.raft.raft_log.first_index()
    }

    /// Returns the random number of this start. It separates requests from those of earlier starts,
    /// and seeds all random choices.
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Returns the number of ticks since the start.
    pub(crate) fn ticks(&self) -> u64 {
        self.ticks
    }

    pub(crate) fn election_ticks(&self) -> u64 {
        self.options.election_ticks as u64
    }

    /// Counts a tick. It also replaces the random election timeout of raft-rs, so that equal inputs
    /// have equal outputs.
    pub(super) fn count_tick(&mut self) {
        let seed = self.incarnation ^ self.id().rotate_left(32) ^ self.term();
        let ticks = self.options.election_ticks;
        let random = fastrand::Rng::with_seed(seed).usize(0..ticks);
        self.raw
            .raft
            .set_randomized_election_timeout(ticks + random);

        self.ticks += 1;
    }

    /// Proposes a command on the leader.
    pub(crate) fn propose(
        &mut self,
        command: Vec<u8>,
        mut context: CommandContext,
    ) -> Result<EntryId, RequestError> {
        // The flag distinguishes an empty command from the empty entry of a new leader.
        context.empty = command.is_empty() && context == CommandContext::default();
        let proposed = self.raw.propose(context.encode_to_vec(), command);
        proposed.map_err(|_| RequestError::Dropped)?;
        Ok(self.last_entry())
    }

    pub(super) fn last_entry(&self) -> EntryId {
        EntryId {
            index: self.raw.raft.raft_log.last_index(),
            term: self.term(),
        }
    }

    /// Ends the leadership of a node that lost its vote.
    pub(super) fn step_down(&mut self) {
        if self.is_leader() {
            step_down(&mut self.raw.raft);
        }
    }

    /// Sets whether the followers get each commit at once, in a message of its own. Default: no.
    pub(crate) fn share_commits_at_once(&mut self, at_once: bool) {
        self.raw.skip_bcast_commit(!at_once);
    }

    /// Reports that messages to a node were lost.
    pub(crate) fn report_unreachable(&mut self, id: RaftId) {
        self.raw.report_unreachable(id);
    }

    /// Reports that the entries of an earlier read for a follower can be read
    /// ([`LogStore::set_async_fetch`]).
    pub(crate) fn on_fetched(&mut self, context: raft::GetEntriesContext) {
        self.raw.on_entries_fetched(context);
    }

    /// Replaces the zones of [`PeerOptions::commit_zones`].
    pub(crate) fn set_commit_zones(&mut self, zones: BTreeMap<NodeId, u64>) {
        self.options.commit_zones = zones;
        self.assign_commit_zones();
    }

    /// Passes the zones to raft-rs, which knows none for new members and after a snapshot.
    pub(super) fn assign_commit_zones(&mut self) {
        let zones = &self.options.commit_zones;
        let raft = &mut self.raw.raft;
        let nodes = raft.prs().iter().map(|(id, _)| *id);
        // raft-rs has no zone 0.
        let assigned = nodes.filter_map(|id| Some((id, zone_of(zones, id)?.saturating_add(1))));
        let assigned: Vec<(u64, u64)> = assigned.collect();

        raft.clear_commit_group();
        raft.assign_commit_groups(&assigned);
        raft.enable_group_commit(!zones.is_empty());
    }
}
