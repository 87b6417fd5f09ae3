//! The entrance for received packets.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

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
        TransportHandle(Arc::downgrade(&self.0))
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
            self.0.upgrade().is_some_and(|host| {
                let groups = host.groups.read();
                let own = groups
                    .get(&group)
                    .and_then(|mailbox| mailbox.cluster_id.get());
                own.is_some_and(|own| own == cluster_id)
            })
        })
    }

    /// Passes a packet to its group without blocking. The group checks cluster, receiver and store, and
    /// [counts](crate::NodeStatus::packets_refused) and logs its refusals.
    ///
    /// # Errors
    /// - [`ReceiveError::UnknownGroup`]: the packet is
    ///   [dropped](crate::HostStatus::packets_dropped). Keep the connection, because other groups
    ///   share it.
    /// - [`ReceiveError::Stopped`]: the host accepts no more packets.
    pub fn receive(&self, packet: Packet) -> Result<(), ReceiveError> {
        let host = self.0.upgrade().ok_or(ReceiveError::Stopped)?;
        let is_recovery = matches!(packet.body, Body::Recovery(_));
        if let Some(handle) = is_recovery.then(|| host.recovery.read().clone()).flatten() {
            handle(packet);
        } else if !is_recovery
            && let Some(mailbox) = host.groups.read().get(&packet.group)
            // A node that is starting takes only the packets that lead it to its cluster.
            && (mailbox.cluster_id.get().is_some()
                || matches!(packet.body, Body::Response(..) | Body::Question(_) | Body::Answer(..)))
        {
            mailbox.deliver(packet, &host.received);
        } else {
            // Groups that start, stop or move cause these.
            log::trace!("packet for group {}, which does not run here", packet.group);
            host.packets_dropped.fetch_add(1, Ordering::Relaxed);
            #[cfg(feature = "metrics")]
            host.metrics.record(|m| m.packets_dropped.increment(1));
            return Err(ReceiveError::UnknownGroup);
        }
        Ok(())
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
