//! The links of a node to the others.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Instant;

use raft_rocks::raft::eraftpb::MessageType;
use raft_rocks_node::Envelope;

use super::commit_delay::CommitDelay;
use crate::net::link::{Lane, Link, LinkOptions};
use crate::shared::Shared;

/// The capacity that each link's queue adds for small messages, such as commit indexes.
const SMALL_MESSAGES_BYTES: u64 = 1 << 20;

/// Invariants, after each tick:
/// 1. Each link leads to its receiver's address in the address book.
/// 2. Each other member has a link with a stream, even if there are no messages for it. If that
///    member has lost its store, these [calls](crate::members::callers) keep it from creating a
///    second cluster.
pub(super) struct Peers {
    shared: Arc<Shared>,
    options: Arc<LinkOptions>,
    links: BTreeMap<u64, Link>,
    pub commit_delay: CommitDelay,
}

impl Peers {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        // A queue holds all bytes that the node may have in flight to one receiver, the envelope
        // that crosses that limit, and the small messages.
        let config = &shared.options.node;
        let queue_bytes = config
            .in_flight_bytes
            .saturating_add(config.envelope_bytes_max + SMALL_MESSAGES_BYTES);
        let options = LinkOptions {
            tls: shared.options.tls.clone(),
            queue_bytes: queue_bytes.try_into().unwrap_or(u32::MAX),
            pause: shared.options.tick,
            silence_timeout: shared.options.silence_timeout(),
        };

        Peers {
            shared: Arc::clone(shared),
            options: Arc::new(options),
            links: BTreeMap::new(),
            commit_delay: CommitDelay::default(),
        }
    }

    /// Sends an envelope, unless it can wait for [`send_due`](Self::send_due).
    pub(super) fn send(&mut self, envelope: Envelope) {
        if let Some(envelope) = self.commit_delay.pass(envelope, Instant::now()) {
            self.queue(&envelope);
        }
    }

    /// Sends the envelopes whose delay has ended.
    pub(super) fn send_due(&mut self) {
        let now = Instant::now();
        while let Some(envelope) = self.commit_delay.take_due(now) {
            self.queue(&envelope);
        }
    }

    /// Queues an envelope on its receiver's link. Drops it if the receiver's address is unknown.
    fn queue(&mut self, envelope: &Envelope) {
        if let Some(link) = self.link_to(envelope.to()) {
            link.send(envelope, lane_of(envelope));
        }
    }

    /// Closes the links to former addresses, reports the ids whose streams have failed, and opens
    /// the missing streams to members.
    pub(super) fn tick(&mut self, mut on_failure: impl FnMut(u64)) {
        let address_book = self.shared.address_book.lock();
        self.links
            .retain(|id, link| address_book.contact(*id).as_ref() == Some(link.receiver()));
        drop(address_book);

        for (id, link) in &mut self.links {
            if link.take_failure() {
                on_failure(*id);
            }
        }

        for member in self.shared.table().members() {
            if let Some(link) = self.link_to(member.id) {
                link.connect();
            }
        }
    }

    /// Replaces the failed streams to a node at once. Returns whether they can have lost entries.
    pub(super) fn end_back_off(&mut self, id: u64) -> bool {
        self.link_to(id).is_some_and(Link::end_back_off)
    }

    /// Returns the link to another node, which it creates if that node's address is known.
    fn link_to(&mut self, id: u64) -> Option<&mut Link> {
        let vacant = match self.links.entry(id) {
            Entry::Occupied(link) => return Some(link.into_mut()),
            Entry::Vacant(vacant) => vacant,
        };

        let identity = self.shared.identity().ok()?;
        if id == identity.contact.id {
            return None;
        }

        let receiver = self.shared.address_book.lock().contact(id)?;
        Some(vacant.insert(Link::new(&self.options, identity.header_to(id), receiver)))
    }
}

/// Lets the messages pass that keep a leader in office, elect one, or confirm a read.
fn lane_of(envelope: &Envelope) -> Lane {
    if envelope.is_turn() {
        return Lane::Urgent;
    }
    let Some(message) = envelope.message() else {
        return Lane::Bulk;
    };

    match message.get_msg_type() {
        MessageType::MsgHeartbeat
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgAppendResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgReadIndex
        | MessageType::MsgReadIndexResp => Lane::Urgent,
        _ => Lane::Bulk,
    }
}
