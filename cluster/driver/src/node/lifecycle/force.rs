//! A new cluster from the last survivor of an old one.

use raft::eraftpb::ConfState;

use super::{Builder, StartError, check_id, launch, load, random};
use crate::apply::Applier;
use crate::consensus::peer::Committed;
use crate::model::{
    BatchMachine, Error, Identity, LogStore, Membership, NodeId, NodeInfo, decode_change, identity,
};
use crate::node::Node;

impl<S: LogStore, M: BatchMachine> Builder<S, M> {
    /// Starts a new cluster of this node alone, with all entries in its log, committed or not.
    pub(super) fn force_new_cluster(self) -> Result<Node<M>, StartError> {
        let mut old = self.required_identity()?;
        check_id(old.node_id, self.expected_id)?;
        let id = old.node_id;
        let info = self.node_info(id)?;
        if self.is_empty()? && !old.is_initial_member {
            // Refuse before the identity changes, because the node's cluster may still run.
            return Err(StartError::NoState);
        }

        log::warn!(
            "node {id} starts a new cluster with all entries in its log, committed or not; no \
             other node of the old cluster may ever run again"
        );

        // The flag prevents a normal restart until the new identity is stored.
        old.forcing = true;
        identity::save(&self.store, &old)?;
        let mut applier = load(self.store, self.machine, &old)?;
        let added = apply_all(&mut applier)?;
        if applier.applied() == 0 {
            return Err(StartError::NoState);
        }

        let membership = sole_member(applier.membership(), info, added)?;
        let identity = Identity {
            node_id: id,
            cluster_id: membership.cluster_id.clone(),
            store_id: applier.store().store_id()?.to_vec(),
            members: membership.nodes.clone(),
            ..Identity::default()
        };
        let conf_state = ConfState::from((vec![id.0], vec![]));
        applier.begin_anew(&conf_state, membership)?;
        identity::save(applier.store(), &identity)?;
        launch(applier, identity, self.registration)
    }
}

/// Applies all entries in the log. Returns the ids of the nodes that they add.
fn apply_all(
    applier: &mut Applier<impl LogStore, impl BatchMachine>,
) -> Result<Vec<NodeId>, Error> {
    let mut added = Vec::new();
    let mut all = Committed::default();
    all.indexes.end = applier.store().last_index()? + 1;

    while applier.is_behind(&all) {
        let entries = applier.read(&all)?;
        for entry in &entries {
            if let Some((_, context)) = decode_change(entry)? {
                added.extend(context.nodes.iter().map(|node| node.id));
                // The change has no effect: this node becomes the only member.
                let unchanged = (applier.conf_state().clone(), applier.membership().clone());
                all.changes.insert(entry.index, Ok(unchanged));
            }
        }
        applier.apply(&entries, &all)?;
    }

    if applier.applied() + 1 < all.indexes.end {
        return Err(Error::format("log", "entries that cannot be applied"));
    }
    Ok(added)
}

/// Returns the membership of a new cluster, in which all other nodes are removed ones.
fn sole_member(
    old: &Membership,
    info: NodeInfo,
    added: Vec<NodeId>,
) -> Result<Membership, StartError> {
    let id = info.id;
    let mut membership = Membership::new(random::<16>()?, [info]);
    membership.level = old.level;

    let old_members = old.nodes.iter().map(|node| node.id);
    let used_ids = old.retired.iter().copied().chain(old_members).chain(added);
    membership.retired = used_ids.filter(|used| *used != id).collect();
    membership.retired.sort_unstable();
    membership.retired.dedup();
    Ok(membership)
}
