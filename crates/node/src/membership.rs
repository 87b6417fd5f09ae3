//! The members of a group, and the choice of their leader.
//!
//! A new node stores its identity, and the leader adds it as a learner with a configuration change.
//! Once the node has caught up, a second change makes it a voter, which takes part in elections. A
//! leader hands over to another voter before it is stopped or removed.
//!
//! - [`identity`] binds a store to one node and one cluster, and refuses the messages of others.
//! - [`destroyed`] keeps a replica from returning to a store that has deleted its votes.
//! - [`changes`] checks a configuration change before the leader proposes it.
//! - [`roll_call`] holds a change of the voters until a majority of the future ones has answered.
//! - [`data`] replicates the application's data about the members, such as their addresses.
//! - [`election`] decides when this node may vote and campaign.
//! - [`failover`] has the rule by which the survivors replace a lost leader.
//! - [`handover`] passes the lead to another voter.

pub(crate) mod changes;
pub(crate) mod data;
pub(crate) mod destroyed;
pub(crate) mod election;
mod failover;
pub(crate) mod handover;
pub(crate) mod identity;
pub(crate) mod roll_call;

use raft::eraftpb::{ConfChangeType, ConfState, Entry, Message, Snapshot};
use raft::{Config, Raft, RawNode};
use raft_rocks::{Batch, RaftMachineStorage, RaftMessage};

use self::changes::ValidChange;
use self::data::MembershipRecord;
use self::election::{Election, FirstCatchUp};
use self::handover::Departure;
use self::identity::Identity;
use self::roll_call::RollCall;
use crate::calls::requests::{Outcome, RequestId, Requests};
use crate::envelope::content::ClusterId;
use crate::error::{Error, Result};
use crate::guards;
use crate::options::{NodeConfig, check_entry_size};
use crate::random::random_number;
use crate::ready::backlog::Readiness;
use crate::replication::disputes::Verdict;
use crate::replication::followers::Followers;

/// The part that a node has in its group, and the changes of that group which it is making.
///
/// Invariant: `identity` and `data` are as the store has them, except during a write and after its
/// failure, which stops the node.
pub(crate) struct Membership {
    pub identity: Identity,
    /// The [`Identity::cluster_id`], which each sent and received message needs.
    pub cluster: ClusterId,
    pub data: MembershipRecord,
    pub election: Election,
    pub departure: Departure,
    /// The change of the voters that this leader holds.
    roll_call: Option<RollCall>,
    /// The size of the largest encoded change that fits in an envelope.
    change_bytes_max: u64,
}

impl Membership {
    pub(crate) fn load(
        storage: &RaftMachineStorage,
        config: &NodeConfig,
        raft_config: &Config,
        identity: Identity,
    ) -> Result<Self> {
        let term = storage.hard_state().term;
        Ok(Membership {
            data: MembershipRecord::load(storage, config.membership_data_bytes_max())?,
            election: Election::new(raft_config, &identity, term, random_number()?),
            cluster: identity.cluster_id(storage.group_id()),
            identity,
            departure: Departure::default(),
            roll_call: None,
            change_bytes_max: config.command_bytes_max(),
        })
    }

    /// Advances the timers, including that of raft-rs.
    pub(crate) fn tick(
        &mut self,
        raw: &mut RawNode<RaftMachineStorage>,
        followers: &mut Followers,
        readiness: Readiness,
    ) {
        self.departure.tick();
        self.election.tick(raw, followers, readiness);
        if let Some(roll_call) = &mut self.roll_call {
            roll_call.tick(&mut raw.raft);
        }
    }

    /// Returns the entry for a configuration change, with `data` as its new membership data.
    /// Fails as `DurableNode::change_members` if this node may not propose it now.
    pub(crate) fn check_change(
        &self,
        raft: &Raft<RaftMachineStorage>,
        followers: &Followers,
        members: &ConfState,
        changes: &[(ConfChangeType, u64)],
        data: Option<&[u8]>,
    ) -> Result<ValidChange> {
        let context = match data {
            Some(data) => self.data.change_context(data)?,
            None => Vec::new(),
        };

        guards::check_is_leader(raft)?;
        if self.roll_call.is_some() {
            return Err(Error::busy("an earlier configuration change is incomplete"));
        }

        let valid = changes::validate(raft, followers, members, changes, context)?;
        check_entry_size("changes", valid.change.size(), self.change_bytes_max)?;
        self.departure.check_not_begun()?;
        if raft.lead_transferee.is_some() {
            return Err(Error::busy("it is handing over"));
        }
        Ok(valid)
    }

    /// Proposes a checked change, or holds it for a roll call. Returns the id of its request.
    pub(crate) fn propose_change<T>(
        &mut self,
        raw: &mut RawNode<RaftMachineStorage>,
        requests: &mut Requests<T>,
        members: &ConfState,
        valid: ValidChange,
    ) -> Result<RequestId> {
        let keeps_voters = valid.voters == members.voters;
        if keeps_voters || valid.voters == [raw.raft.id] {
            guards::propose_change(raw, valid.change)?;
            let command_bytes = 0;
            return Ok(requests.add_proposal(&raw.raft, command_bytes));
        }

        let context = requests.unique_context();
        self.roll_call = Some(RollCall::begin(&mut raw.raft, valid, context));
        Ok(requests.add_held_change())
    }

    /// Acts on the `verdict` on a sender's history, and returns whether raft-rs may get `message`.
    ///
    /// Fails if the message proves that this node has lost acknowledged entries, or that a working
    /// majority has another history. The store records either, and refuses each restart.
    pub(crate) fn enforce_verdict(
        &mut self,
        raft: &mut Raft<RaftMachineStorage>,
        followers: &mut Followers,
        message: &Message,
        verdict: Verdict,
    ) -> Result<bool> {
        match verdict {
            Verdict::Accept if guards::proves_lost_entries(raft, message) => {
                self.identity.lost_index = Some(message.commit);
            }
            Verdict::Accept => return Ok(true),
            Verdict::Ignore => {
                followers.update_role(raft);
                return Ok(false);
            }
            Verdict::Stop { evidence } => self.identity.divergence = Some(evidence),
        }

        // With either finding, the check fails with the error that stops the node.
        self.identity.record_finding(raft.store());
        let last_index = raft.store().log_range().end - 1;
        self.identity.check_history(last_index).map(|()| false)
    }

    /// Notes a message that raft-rs is about to get, if it answers the roll call.
    pub(crate) fn note_answer(&mut self, message: &Message) {
        if let Some(roll_call) = &mut self.roll_call {
            roll_call.receive(message);
        }
    }

    /// Proposes or drops the held change, once its roll call is decided.
    pub(crate) fn end_decided_roll_call<T>(
        &mut self,
        raw: &mut RawNode<RaftMachineStorage>,
        requests: &mut Requests<T>,
    ) {
        roll_call::end_if_decided(&mut self.roll_call, raw, requests);
    }

    /// Returns whether the next Ready ends the first catch-up of a joined node, and so has to store
    /// its identity.
    pub(crate) fn has_unwritten_identity(&self) -> bool {
        self.election.first_catch_up == FirstCatchUp::Unwritten
    }

    /// Adds the records that depend on a Ready to its batch, which the caller has to write.
    /// `snapshot` is that of the Ready.
    pub(crate) fn add_records<'a>(
        &mut self,
        mut batch: Batch<'a>,
        snapshot: &Snapshot,
    ) -> Batch<'a> {
        if let Some(value) = self.data.take_received_with(snapshot) {
            batch = self.data.replace_in(batch, value);
        }

        // A joined node may vote once it has caught up. Store that with the entries that prove it.
        if self.has_unwritten_identity() {
            self.election.first_catch_up = FirstCatchUp::Complete;
            self.identity.is_joining = false;
            batch = self.identity.add_to(batch);
        }
        batch
    }

    /// Applies a committed configuration change to raft-rs and to the node's own records. The write
    /// of its Ready has made the commit durable. Ends the request if the change is complete. A node
    /// that has lost its vote steps down.
    ///
    /// Returns the new configuration, or `None` if the change is skipped.
    ///
    /// The store's [`apply_conf_change`](raft_rocks::apply_conf_change) cannot serve, because it
    /// blocks for a sync, and fails at an undecodable change, which would stop every node again
    /// after each restart.
    pub(crate) fn apply_change<T>(
        &mut self,
        raw: &mut RawNode<RaftMachineStorage>,
        followers: &mut Followers,
        requests: &mut Requests<T>,
        entry: &Entry,
    ) -> Result<Option<ConfState>> {
        // This is the last chance to send the commit to a node that the change removes.
        followers.replicate(&mut raw.raft);

        // Skip a change that is undecodable or that raft-rs refuses. Every node skips the same
        // changes, so their configurations stay equal.
        let Some(change) = changes::decode(entry) else {
            return Ok(None);
        };
        let Ok(mut members) = raw.apply_conf_change(&change) else {
            return Ok(None);
        };
        members.voters.sort_unstable();
        members.learners.sort_unstable();

        // A node that loses this write also loses the later applied index, and repeats the change.
        let raft = &mut raw.raft;
        if let Some(value) = self.data.newer_value_of(&change, entry.index) {
            let batch = self.data.replace_in(raft.store().batch(), value);
            batch.write_unsynced()?;
        }
        log::debug!("node {} has the members {members:?}", raft.id);

        // The request ends when the group is not, or no longer, in a joint configuration.
        requests.begin_change(entry);
        if members.voters_outgoing.is_empty() {
            // `MembersChanged` allows the caller to stop the removed nodes. If this node has lost
            // its vote, that is safe only once a majority of the voters knows of the commit.
            let is_safe = raft.promotable()
                || changes::majority_knows_commit(raft, &members.voters, entry.index);
            let outcome = if is_safe {
                Outcome::MembersChanged
            } else {
                Outcome::Unknown
            };
            requests.end_change(outcome);
        }

        if !raft.promotable() {
            guards::step_down(raft);
        }
        followers.update_members(raft);
        Ok(Some(members))
    }
}
