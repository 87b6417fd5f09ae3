//! Packets that a replica refuses: those of another cluster, store or node.

use std::collections::HashSet;

use super::outbox::Outbox;
use crate::model::NodeId;
use crate::protocol::{Body, Packet, Rejection, node_at};

/// The number of logged refusals that a replica remembers.
const REFUSALS_MAX: usize = 100;

/// Counts refused packets, and logs each reason once per sender.
#[derive(Default)]
pub(super) struct Rejections {
    logged: HashSet<(NodeId, Rejection)>,
    count: u64,
}

impl Rejections {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn refuse<R>(&mut self, outbox: &mut Outbox<R>, packet: Packet, error: Rejection) {
        let from = packet.from;
        let group = outbox.book.group;
        self.count += 1;

        if self.logged.len() >= REFUSALS_MAX {
            self.logged.clear();
        }
        if self.logged.insert((from, error)) {
            log::warn!("packets of node {from} for group {group} are refused: {error}");
        }

        if error == Rejection::Removed && !matches!(packet.body, Body::Removed(_)) {
            // The log may never tell a node of its removal. Its next packet causes another notice
            // if this one is lost.
            let successor = outbox.book.membership().successor(from).cloned();
            outbox.send(
                &node_at(from, packet.from_address),
                Body::Removed(successor),
            );
        }
    }
}
