//! The links of a node to the others.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use raft_rocks::node::Envelope;

use crate::net::link::{Link, LinkOptions};
use crate::shared::Shared;

/// The capacity that each link's queue adds for small messages, such as heartbeats.
const SMALL_MESSAGES_BYTES: u64 = 1 << 20;

/// Invariant: after each tick, each link leads to its receiver's address in the address book.
pub(super) struct Peers {
    shared: Arc<Shared>,
    options: Arc<LinkOptions>,
    links: BTreeMap<u64, Link>,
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
        }
    }

    /// Queues an envelope on its receiver's link, which it creates if needed. Drops the envelope if
    /// the receiver's address is unknown.
    pub(super) fn send(&mut self, envelope: &Envelope) {
        let id = envelope.to();
        match self.links.entry(id) {
            Entry::Occupied(link) => link.into_mut().send(envelope),
            Entry::Vacant(vacant) => {
                let receiver = self.shared.address_book.lock().contact(id);
                if let Some(receiver) = receiver
                    && let Ok(identity) = self.shared.identity()
                {
                    let link = Link::new(&self.options, identity.header_to(id), receiver);
                    vacant.insert(link).send(envelope);
                }
            }
        }
    }

    /// Closes the links to former addresses, and reports the ids whose streams have failed.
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
    }
}
