//! Nodes that start with another address or context than their group has stored.
//!
//! The log replicates the addresses. But the leader sends its messages to the old one until this
//! node has reported to it. If the leader has moved too, this node learns its address from any
//! member that it finds.
//!
//! Invariants:
//! 1. A node compares its description for as long as it runs, so a late request of an earlier start
//!    is undone.
//! 2. The leader changes nothing but address and context, so a concurrent change of the role stays.
//! 3. A removed node that may have moved announces its address for as long as it runs. Members that
//!    have missed the commit of the removal need its vote, and one that has sent a notice can still
//!    lose that commit.
//! 4. A learner without a leader announces its address too. It never campaigns, so no other packet
//!    of it would get the notice of its removal.
//! 5. A node that replays its log neither calls nor reports the addresses of former memberships.

use std::collections::BTreeSet;

use raft_rocks::internal::EntryId;

use super::forwarding::Forwarder;
use super::outbox::Outbox;
use crate::consensus::peer::Peer;
use crate::model::{
    LogStore, MemberChange, MembershipError, NodeId, NodeInfo, RaftId, Request, RequestError, roles,
};
use crate::options::NodeOptions;
use crate::protocol::{Body, node_at};

/// Election timeouts without a leader after which the operator is told about seeds.
const ELECTIONS_LOGGED: u64 = 15;
/// Election timeouts for which a learned address lasts at least. A node that has moved repeats it
/// sooner.
const ADDRESS_ELECTIONS: u64 = 3;

fn has_description(node: &NodeInfo, address: &str, context: &[u8]) -> bool {
    node.address == address && node.context == context
}

/// Forgets former addresses, and publishes this node's. Runs at each tick.
pub(super) fn follow_addresses<R>(
    peer: &mut Peer<impl LogStore>,
    outbox: &mut Outbox<R>,
    forwarder: &mut Forwarder,
    options: &NodeOptions,
) {
    // During a replay, the membership may be a former one.
    if peer.has_more() {
        return;
    }

    if !peer.members.membership().is_retired(peer.core.id()) {
        publish_address(peer, outbox, forwarder, options);
    } else if !outbox.book.is_published {
        announce_address(peer, outbox, options);
    }

    let period = ADDRESS_ELECTIONS * peer.core.election_ticks();
    if peer.core.ticks().is_multiple_of(period) {
        outbox.book.age();
    }
}

/// Publishes this node's address and context if the group has stored others. A leader proposes
/// them, a follower sends them to its leader, and a node without a leader announces its address.
fn publish_address<R>(
    peer: &mut Peer<impl LogStore>,
    outbox: &mut Outbox<R>,
    forwarder: &mut Forwarder,
    options: &NodeOptions,
) {
    let id = peer.core.id();
    let address = &outbox.book.address;
    let context = &options.context;

    // A new member has only the description from its join, until its first snapshot.
    let stored = outbox.book.member(id);
    if stored.is_none_or(|stored| has_description(stored, address, context)) {
        if may_be_removed_learner(peer, outbox) {
            announce_address(peer, outbox, options);
        }
        return;
    }

    let ticks = peer.core.ticks() - 1;
    let group = outbox.book.group;
    if ticks == 0 {
        log::info!("node {id} tells group {group} its new description, with the address {address}");
    } else if ticks == ELECTIONS_LOGGED * peer.core.election_ticks() {
        log::warn!(
            "the new address of node {id} in group {group} is not stored yet; list the current \
             addresses of the members, or pass one of them in NodeOptions::seeds"
        );
    }

    let mut own = node_at(NodeId(id), address.clone());
    own.context.clone_from(context);
    if peer.core.is_leader() {
        // A refused change is repeated.
        let _ = store_address(peer, own);
    } else if let Some(leader) = peer.core.leader().and_then(|id| outbox.book.node(id)) {
        // The membership shows the result, so nothing waits for the response.
        if ticks.is_multiple_of(options.peer.heartbeat_ticks as u64) {
            outbox.send(
                &leader.clone(),
                Body::Request(forwarder.next_key(), Request::Publish(own)),
            );
        }
    } else {
        announce_address(peer, outbox, options);
    }
}

/// Returns whether this node has no vote, and has not heard of a leader for an election timeout.
fn may_be_removed_learner<R>(peer: &Peer<impl LogStore>, outbox: &Outbox<R>) -> bool {
    let id = peer.core.id();
    let known = peer.members.conf_state();
    peer.core.leader().is_none()
        && peer.core.ticks() > peer.core.election_ticks()
        && !outbox.book.identity.removed
        && !known.get_voters().contains(&id)
        && !known.get_voters_outgoing().contains(&id)
}

/// Sends this node's address to all known nodes and seeds, once per election timeout.
fn announce_address<R>(peer: &Peer<impl LogStore>, outbox: &mut Outbox<R>, options: &NodeOptions) {
    if (peer.core.ticks() - 1).is_multiple_of(peer.core.election_ticks()) {
        // Members may have exchanged their addresses, so the packets name no receiver.
        let nodes = outbox.book.others().chain(outbox.book.learned());
        let known = nodes.map(|node| &node.address);
        let addresses: BTreeSet<String> = known.chain(&options.seeds).cloned().collect();
        for address in addresses {
            outbox.send(&node_at(NodeId(0), address), Body::Moved);
        }
    }
}

/// Responds to a member that has moved with the latest known addresses of the others.
pub(super) fn send_members<R>(peer: &Peer<impl LogStore>, outbox: &mut Outbox<R>, to: RaftId) {
    if to == peer.core.id() || peer.has_more() {
        return;
    }

    if let Some(to) = outbox.book.node(to).cloned() {
        let others = outbox.book.others().filter(|node| node.id != to.id);
        outbox.send(&to, Body::Members(others.cloned().collect()));
    }
}

/// Proposes the address and context of a member, unless they are stored.
pub(super) fn store_address(
    peer: &mut Peer<impl LogStore>,
    node: NodeInfo,
) -> Result<Option<EntryId>, RequestError> {
    let stored = peer.members.membership().node(node.id);
    let mut stored = stored.ok_or(MembershipError::UnknownNode(node.id))?.clone();
    if has_description(&stored, &node.address, &node.context) {
        return Ok(None);
    }

    stored.address = node.address;
    stored.context = node.context;
    let seen = peer.members.conf_state();
    let change = if seen.get_voters().contains(&node.id.0) {
        MemberChange::Voter(stored)
    } else {
        MemberChange::Learner(stored)
    };
    let seen = Some(roles(seen));
    peer.propose_change(vec![change], seen, None).map(Some)
}
