//! The handle through which a transport passes received packets to its host.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::mailbox::Mailbox;
use super::state::{Host, HostState};
use crate::model::NodeNumber;
use crate::protocol::{Body, Packet, PacketError, ReceiveError};
use crate::replica::Input;

/// Passes received packets to a host. A clone is another handle; it does not keep the host running.
#[derive(Clone, Debug)]
pub struct TransportHandle(Weak<HostState>);

impl Host {
    /// Returns the handle for the transport's received packets.
    pub fn transport_handle(&self) -> TransportHandle {
        TransportHandle(Arc::downgrade(&self.state))
    }
}

impl TransportHandle {
    /// Decodes a packet for [`receive`](Self::receive). Raft messages of another cluster are not
    /// decoded, because their packet is refused.
    ///
    /// # Errors
    /// The bytes are invalid, of another version, or exceed [`Packet::BYTES_MAX`].
    pub fn decode(&self, bytes: &[u8]) -> Result<Packet, PacketError> {
        Packet::decode_for(bytes, |group, cluster_id| {
            let Some(host) = self.0.upgrade() else {
                return false;
            };
            let groups = host.groups.read();
            let own_cluster_id = groups
                .get(&group)
                .and_then(|mailbox| mailbox.cluster_id.get());
            own_cluster_id.is_some_and(|id| id == cluster_id)
        })
    }

    /// Passes a packet to its group without blocking. The group checks cluster, receiver and store,
    /// and [counts](crate::NodeStatus::packets_refused) and logs its refusals.
    ///
    /// # Errors
    /// - [`ReceiveError::UnknownGroup`]: the packet is
    ///   [dropped](crate::HostStatus::packets_dropped). Keep the connection, because other groups
    ///   share it.
    /// - [`ReceiveError::Stopped`]: the host accepts no more packets.
    pub fn receive(&self, packet: Packet) -> Result<(), ReceiveError> {
        let host = self.0.upgrade().ok_or(ReceiveError::Stopped)?;

        if matches!(packet.body, Body::Recovery(_)) {
            let handler = host.recovery.read().clone();
            if let Some(handler) = handler {
                handler(packet);
                return Ok(());
            }
        } else if let Some(mailbox) = host.groups.read().get(&packet.group)
            && accepts(mailbox, &packet.body)
        {
            mailbox.deliver(packet, &host.received);
            return Ok(());
        }

        // Such packets are normal while a group starts, stops or moves.
        log::trace!("packet for group {}, which does not run here", packet.group);
        host.packets_dropped.fetch_add(1, Ordering::Relaxed);
        #[cfg(feature = "metrics")]
        host.metrics
            .record(|metrics| metrics.packets_dropped.increment(1));
        Err(ReceiveError::UnknownGroup)
    }

    /// Reports that packets to the host at this address were lost, or may have been.
    ///
    /// Pass `number` if the connection was authenticated for one node number. The report then does
    /// not affect another node that has taken over the address.
    pub fn unreachable(&self, address: &str, number: Option<NodeNumber>) {
        let Some(host) = self.0.upgrade() else { return };
        for mailbox in host.groups.read().values() {
            mailbox.input(Input::Unreachable(address.to_owned(), number));
        }
    }

    /// Returns whether the host exists.
    pub fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }
}

/// Returns whether a node can handle such a packet. While it starts, it takes only the packets that
/// lead it to its cluster.
fn accepts(mailbox: &Mailbox, body: &Body) -> bool {
    let has_started = mailbox.cluster_id.get().is_some();
    has_started
        || matches!(
            body,
            Body::Response(..) | Body::Question(_) | Body::Answer(..)
        )
}
