//! Decides how a node starts, without disk, network or clock.
//!
//! Invariants:
//! 1. A host with a node or a record of one never creates a cluster, and waits for no answer.
//! 2. Only the listed host with the lowest number creates a cluster. All other hosts must have
//!    answered in two successive rounds, with the same stores, that they are empty. Between these
//!    rounds all were empty at once. One round would miss a cluster that spreads to the hosts that
//!    have answered, while a later one loses its volume.
//! 3. A host that has given such an answer ignores the answers to its earlier questions
//!    ([`Inquiry::answer_creator`]), so a cluster that was lost cannot return.
//! 4. An empty store takes an existing id only if the cluster has recorded this very store under
//!    it. Any other store gets a new id from the leader.
//! 5. A listed host replaces only the member with its number, in the cluster that most of the
//!    other hosts have.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use super::{StartError, check_id, invalid};
use crate::model::error::ErrorKind;
use crate::model::{
    Error, Identity, Membership, MembershipError, NodeId, NodeInfo, NodeNumber, RequestError,
};
use crate::node::origin::{JoinOptions, Origin};
use crate::protocol::{Answer, Inquiry};

/// The knowledge of a supervisor about a group, from its record next to the store.
#[derive(Debug)]
#[cfg_attr(not(feature = "recovery"), allow(dead_code, reason = "no supervisor"))]
pub(crate) enum Recorded {
    /// There is no supervisor.
    Unsupervised,
    /// The record adds nothing to the store.
    Nothing,
    /// The host had the only member.
    Alone,
    /// The group has removed this node.
    Removed(NodeId),
    /// The host had a node in a cluster with others.
    Member {
        id: NodeId,
        cluster_id: Vec<u8>,
        peers: Vec<String>,
    },
    /// This node has replaced the stored one.
    ReplacedBy(NodeId),
    /// The log ends at `last`, but the record shows that the node once had entry `acknowledged`.
    Ahead { acknowledged: u64, last: u64 },
}

/// The knowledge of a host at the start of a node.
pub(super) struct StartContext {
    pub origin: Origin,
    /// The identity in the store, if there is one.
    pub stored: Option<Identity>,
    pub recorded: Recorded,
    /// The address of this host.
    pub address: String,
    pub seeds: Vec<String>,
    /// The highest feature level that this host supports.
    pub level: u32,
    /// The future node of an empty store, after [`Step::Describe`].
    pub new_node: Option<NodeInfo>,
    /// A random id for a new cluster.
    pub new_cluster_id: [u8; 16],
}

/// The next step of a start.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Run the stored node.
    Restart { even_if_removed: bool },
    /// Make the stored node the only member of a new cluster.
    Force,
    /// Make the id of the empty store durable, and decide again with this node as
    /// [`StartContext::new_node`].
    Describe(NodeId),
    /// Ask the other hosts, and decide again. The texts name the hosts that prevent a decision.
    Wait(Vec<String>),
    /// Begin another round of questions, and decide again.
    Confirm,
    /// Store this identity, and run its node.
    Become(Identity),
    /// Ask a leader for an id.
    Join {
        /// Empty for any cluster.
        cluster_id: Vec<u8>,
        seeds: Vec<String>,
        options: JoinOptions,
    },
}

impl StartContext {
    /// Returns the addresses at which the configuration expects the cluster.
    pub(super) fn listed_addresses(&self) -> BTreeSet<String> {
        if let Origin::Join(seeds, _) = &self.origin {
            return seeds.iter().cloned().collect();
        }

        let mut addresses: BTreeSet<_> = self.other_hosts().into_keys().collect();
        if !addresses.is_empty() {
            addresses.insert(self.address.clone());
        }
        addresses
    }

    /// Returns the numbers of the initial members of a new cluster, ascending.
    pub(super) fn initial_numbers(&self) -> Vec<NodeNumber> {
        match &self.origin {
            Origin::Members(_, members) => members.iter().map(|(number, _)| number).collect(),
            Origin::Bootstrap(id) => vec![id.number()],
            _ => Vec::new(),
        }
    }

    /// Returns the hosts to ask before a cluster is created. A seed has no number.
    pub(super) fn other_hosts(&self) -> BTreeMap<String, Option<NodeNumber>> {
        match &self.origin {
            Origin::Members(own, members) if members.iter().len() > 1 => members
                .iter()
                .filter(|(number, _)| number != own)
                .map(|(number, address)| (address.to_owned(), Some(number)))
                .collect(),
            Origin::Members(..) | Origin::Bootstrap(_) => self
                .seeds
                .iter()
                .filter(|seed| **seed != self.address)
                .map(|seed| (seed.clone(), None))
                .collect(),
            _ => BTreeMap::new(),
        }
    }
}

/// Returns the next step of a start, or the reason to refuse it.
pub(super) fn decide(context: &StartContext, inquiry: &Inquiry) -> Result<Step, StartError> {
    let requested = match &context.origin {
        Origin::Members(own, members) if members.address(*own).is_none() => {
            return Err(invalid("members", "must include this node"));
        }
        Origin::Members(own, _) => Some(own.first_id()),
        Origin::Join(_, options) => options.id.map(|id| id.number().first_id()),
        _ => None,
    };

    match (&context.stored, &context.recorded, &context.origin) {
        // The operator's request to force a new cluster overrules the record.
        (Some(stored), _, Origin::ForceNewCluster { old_cluster_id })
            if stored.cluster_id == *old_cluster_id =>
        {
            Ok(Step::Force)
        }

        // The record proves that the store is outdated.
        (_, &Recorded::ReplacedBy(by), _) => Err(Error::StoreReplaced { by }.into()),
        (_, &Recorded::Ahead { acknowledged, last }, _) => {
            Err(Error::AcknowledgedEntriesLost { acknowledged, last }.into())
        }

        // The store has a node. Only a supervised one may restart with an origin that bootstraps.
        (
            Some(stored),
            Recorded::Unsupervised,
            Origin::Bootstrap(_) | Origin::BootstrapWith { .. },
        ) => Err(StartError::HasIdentity(stored.node_id)),
        (Some(stored), ..) => {
            check_id(stored.node_id, requested)?;
            let even_if_removed = context.listed_addresses().is_empty();
            Ok(Step::Restart { even_if_removed })
        }

        // In all remaining cases the store is empty.
        (None, _, Origin::ForceNewCluster { .. }) | (None, Recorded::Alone, _) => {
            Err(StartError::NoIdentity)
        }
        // Following the origin would undo the removal, or create a second cluster.
        (None, &Recorded::Removed(id), _) => {
            Err(StartError::Join(MembershipError::RetiredId(id).into()))
        }
        (
            None,
            Recorded::Member {
                id,
                cluster_id,
                peers,
            },
            _,
        ) => {
            check_id(*id, requested)?;
            Ok(join_as_replacement(*id, cluster_id, peers, context))
        }

        // Neither the store nor the record knows a node, so the origin decides.
        (None, _, Origin::Existing) => Err(StartError::NoIdentity),
        (None, _, Origin::Join(seeds, options)) => Ok(Step::Join {
            cluster_id: Vec::new(),
            seeds: seeds.clone(),
            options: options.clone(),
        }),
        (
            None,
            _,
            Origin::BootstrapWith {
                id,
                cluster_id,
                members,
            },
        ) => Ok(initial_member(
            *id,
            cluster_id,
            members.clone(),
            context.level,
        )),
        (None, _, Origin::Bootstrap(id)) => follow_answers(*id, context, inquiry),
        (None, _, Origin::Members(own, _)) => follow_answers(own.first_id(), context, inquiry),
    }
}

/// Returns the join of a host whose record knows the node `lost_id`, but whose store is empty.
fn join_as_replacement(
    lost_id: NodeId,
    cluster_id: &[u8],
    recorded_peers: &[String],
    context: &StartContext,
) -> Step {
    // A list overrules the record, because the record of a copied volume has the addresses of the
    // originals.
    let listed = context.listed_addresses();
    let peers = if listed.is_empty() {
        recorded_peers
    } else {
        &[]
    };

    let mut seeds = peers.to_vec();
    for seed in context.seeds.iter().cloned().chain(listed) {
        if seed != context.address && !peers.contains(&seed) {
            seeds.push(seed);
        }
    }

    Step::Join {
        cluster_id: cluster_id.to_vec(),
        seeds,
        options: JoinOptions {
            replaces: Some(lost_id),
            ..JoinOptions::default()
        },
    }
}

/// Returns whether a host that has found its cluster by asking keeps waiting after a failed join.
/// `was_refused` says whether a leader has refused the previous attempt too.
pub(super) fn asks_again(
    error: &StartError,
    was_refused: bool,
    context: &StartContext,
    inquiry: &Inquiry,
) -> bool {
    inquiry.nodes().any(|(.., cluster)| match error {
        // A leader refuses to replace a running member, and a new leader assumes that all members
        // run. Only a second refusal shows that a member at another address really runs.
        StartError::Join(RequestError::InvalidChange(MembershipError::StoreMismatch(id))) => {
            let member = cluster.node_with_number(*id);
            !was_refused || member.is_some_and(|member| member.address == context.address)
        }
        _ => matches!(
            error.kind(),
            ErrorKind::Unavailable | ErrorKind::OutcomeUnknown
        ),
    })
}

fn initial_member(node_id: NodeId, cluster_id: &[u8], members: Vec<NodeInfo>, level: u32) -> Step {
    Step::Become(Identity {
        node_id,
        cluster_id: cluster_id.to_vec(),
        members,
        level,
        is_initial_member: true,
        ..Identity::default()
    })
}

/// Decides for an empty store whose cluster may or may not exist.
fn follow_answers(
    id: NodeId,
    context: &StartContext,
    inquiry: &Inquiry,
) -> Result<Step, StartError> {
    let Some(own) = &context.new_node else {
        return Ok(Step::Describe(id));
    };
    if let Some(identity) = identity_of(own, inquiry) {
        check_id(identity.node_id, Some(id))?;
        return Ok(Step::Become(identity));
    }

    for (.., cluster) in inquiry.nodes() {
        if let Some(join) = join_if_listed(id, cluster, context, inquiry) {
            return Ok(join);
        }
    }
    Ok(create_if_all_empty(own, context, inquiry))
}

/// Returns the identity under which a cluster has already recorded this store. The node then starts
/// without asking a leader, whose election may depend on its vote.
fn identity_of(own: &NodeInfo, inquiry: &Inquiry) -> Option<Identity> {
    let identities = inquiry.answers.values().filter_map(|(_, answer)| {
        let Answer::Node {
            membership,
            is_initial,
        } = answer
        else {
            return None;
        };
        let member = membership
            .nodes
            .iter()
            .find(|node| node.store_id == own.store_id)?;
        Some(Identity {
            node_id: member.id,
            cluster_id: membership.cluster_id.clone(),
            members: membership.nodes.clone(),
            level: membership.level,
            is_initial_member: *is_initial,
            ..Identity::default()
        })
    });

    // Prefer an answer that makes this node an initial member.
    identities.max_by_key(|identity| identity.is_initial_member)
}

/// Joins `cluster` if most of the other hosts that may have a cluster have this one.
fn join_if_listed(
    id: NodeId,
    cluster: &Membership,
    context: &StartContext,
    inquiry: &Inquiry,
) -> Option<Step> {
    // Each host that confirms the cluster becomes a seed. The seeds must outnumber the doubtful
    // hosts.
    let mut seeds = Vec::new();
    let mut doubtful_hosts = 0;
    for (address, number) in context.other_hosts() {
        match inquiry.answers.get(&address) {
            Some((from, Answer::Node { membership, .. }))
                if membership.cluster_id == cluster.cluster_id
                    && number.is_none_or(|number| number == from.number()) =>
            {
                seeds.push(address);
            }
            // An empty host is neutral, unless the cluster has its number at another address. A
            // wrong address may then have led to this cluster.
            Some((_, Answer::Empty { node, .. })) => {
                if let Some(member) = cluster.node_with_number(node.id)
                    && member.address != node.address
                {
                    doubtful_hosts += 1;
                }
            }
            _ => doubtful_hosts += 1,
        }
    }
    if seeds.len() <= doubtful_hosts {
        return None;
    }

    Some(Step::Join {
        cluster_id: cluster.cluster_id.clone(),
        seeds,
        options: JoinOptions {
            id: Some(id),
            replaces: Some(id),
            promote: true,
        },
    })
}

/// Creates the cluster if this host has the lowest number, and all others were empty in two rounds
/// (invariant 2). Otherwise returns the step that asks them again.
fn create_if_all_empty(own: &NodeInfo, context: &StartContext, inquiry: &Inquiry) -> Step {
    let listed = context.initial_numbers();
    let mut members = vec![own.clone()];
    let mut common_level = context.level;
    let mut awaited = Vec::new();

    for (address, number) in context.other_hosts() {
        let reason = match (inquiry.answers.get(&address), number) {
            (None, _) => "no answer".to_owned(),
            (Some((from, _)), Some(number)) if *from != 0 && from.number() != number => {
                format!("answers as node {from}; correct the list")
            }
            (Some((_, Answer::Node { .. })), _) => {
                "has a cluster that too few listed hosts confirm".to_owned()
            }

            // An empty seed is no obstacle if it only tries to join, or if it is this very host.
            (Some((_, Answer::Empty { node, numbers, .. })), None) => {
                if numbers.is_empty() || node.store_id == own.store_id {
                    continue;
                }
                "may create a cluster too; give all hosts one list of members".to_owned()
            }

            // The remaining cases are empty hosts of the list.
            (Some((_, Answer::Empty { numbers, .. })), _) if *numbers != listed => {
                format!("lists the members {numbers:?}; give all hosts the same list")
            }
            (Some((_, Answer::Empty { node, .. })), _)
                if members.iter().any(|other| other.store_id == node.store_id) =>
            {
                "has a copy of another host's store; empty its directory".to_owned()
            }
            (Some(_), Some(number)) if listed.first() == Some(&number) => {
                "creates the cluster once all hosts have answered it".to_owned()
            }
            (Some((_, Answer::Empty { node, level, .. })), Some(number)) => {
                let id = number.first_id();
                members.push(NodeInfo { id, ..node.clone() });
                common_level = common_level.min(*level);
                continue;
            }
        };

        let name = match number {
            Some(number) => format!("node {number}"),
            None => "the seed".to_owned(),
        };
        awaited.push(format!("{name} at {address} ({reason})"));
    }

    if !awaited.is_empty() {
        Step::Wait(awaited)
    } else if inquiry.answers != inquiry.earlier {
        Step::Confirm
    } else {
        initial_member(own.id, &context.new_cluster_id, members, common_level)
    }
}
