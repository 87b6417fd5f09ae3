//! The leader's changes of the members.

use std::sync::Arc;

use prost::Message as _;
use raft_rocks::raft::eraftpb::{ConfChangeType, ConfState};
use raft_rocks_node::{DurableNode, RequestId, StateMachine, Status};

use crate::error::{Error, Result};
use crate::generated::peer::{Contact, Edit, MemberTable};
use crate::members::plan::{Change, is_joint, next_change};
use crate::members::silence::Silence;
use crate::members::table::Liveness;
use crate::shared::{Shared, no_leader};

/// Brings the configuration into line with the table.
///
/// Invariants:
/// 1. Only a leader that has applied all earlier terms derives a change, because the table of any
///    other node can be newer than its configuration.
/// 2. No change overwrites another: the node refuses one while an earlier one is not applied.
pub(super) struct Reconciler {
    shared: Arc<Shared>,
    pub table: Arc<MemberTable>,
    /// The log index at which `table` was set, or 0 before the first copy from the node.
    table_index: u64,
    pub configuration: Arc<ConfState>,
    silence: Silence,
}

impl Reconciler {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Reconciler {
            shared: Arc::clone(shared),
            table: shared.table(),
            table_index: 0,
            configuration: Arc::default(),
            silence: Silence::new(shared.options.node.raft.election_tick),
        }
    }

    /// Copies the node's configuration and table if they have changed, and passes a new table to
    /// the address book.
    pub(super) fn refresh(&mut self, node: &DurableNode<impl StateMachine>) -> Result<()> {
        if *self.configuration != *node.members() {
            self.configuration = Arc::new(node.members().clone());
        }

        let data = node.membership_data();
        if data.index != self.table_index {
            self.table = Arc::new(MemberTable::from_bytes(&data.bytes)?);
            self.table_index = data.index;
            self.shared
                .address_book
                .lock()
                .set_table(Arc::clone(&self.table));
        }
        Ok(())
    }

    /// Counts the silence of the members, and proposes the change that is due.
    pub(super) fn tick(&mut self, node: &mut DurableNode<impl StateMachine>) -> Result<()> {
        let status = node.status();
        let silent = status.followers.iter().filter(|follower| !follower.is_live);
        self.silence
            .tick(status.term, silent.map(|follower| follower.id));

        if node.leading_term().is_none() || is_joint(&self.configuration) {
            return Ok(());
        }
        let Some(change) = next_change(&self.table, &self.configuration, &self.liveness(&status))
        else {
            return Ok(());
        };

        match propose(node, change) {
            Err(error) if error.is_fatal() => Err(error.into()),
            // The next tick derives a refused or lost change again.
            _ => Ok(()),
        }
    }

    /// Returns the table that would result from an edit. It equals the committed table if the edit
    /// has had its effect already.
    pub(super) fn edited(
        &self,
        node: &DurableNode<impl StateMachine>,
        edit: Edit,
        sender: &Contact,
    ) -> Result<MemberTable> {
        if node.leading_term().is_none() {
            return Err(no_leader());
        }
        if is_joint(&self.configuration) {
            return Err(Error::unavailable(
                "an earlier change of the members is incomplete",
            ));
        }

        let kind = edit
            .kind
            .ok_or_else(|| Error::invalid("the leader does not know this change; upgrade it"))?;
        let liveness = self.liveness(&node.status());
        self.table
            .edited(kind, sender, &self.configuration.voters, &liveness)
    }

    /// Classifies the members by their responses to this leader.
    fn liveness(&self, status: &Status) -> Liveness {
        let mut liveness = Liveness::default();
        liveness.live.insert(status.id);

        for follower in &status.followers {
            if follower.is_live {
                liveness.live.insert(follower.id);
            } else if self.silence.is_dead(status.term, follower.id) {
                liveness.dead.insert(follower.id);
            }
            if follower.is_caught_up {
                liveness.caught_up.insert(follower.id);
            }
        }
        liveness
    }
}

/// Proposes the steps of a change together with its table.
pub(super) fn propose(
    node: &mut DurableNode<impl StateMachine>,
    change: Change,
) -> raft_rocks_node::Result<RequestId> {
    let Change { mut steps, table } = change;
    let own_id = node.status().id;

    // A table is replicated only with a configuration change. If there is none, add the leader as a
    // voter, which it already is.
    if steps.is_empty() {
        steps.push((ConfChangeType::AddNode, own_id));
    }

    let request = node.change_members_with_data(&steps, table.encode_to_vec())?;
    log::info!("the leader with the Raft id {own_id} proposes {steps:?}");
    Ok(request)
}
