//! The driver's transport over gRPC.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raft_rocks_driver::{Lane, NodeInfo, Packet, SendError, Transport, TransportHandle};
use tokio::runtime::Handle;

use crate::link::{Link, LinkContext, TransportOptions};
use crate::tls::{Party, Tls, TlsError};

/// Bounds the streams, because requests name the addresses for their responses.
const LINKS_MAX: usize = 1024;

/// Sends packets to other nodes, at the `host:port` of their [`NodeInfo`].
pub struct GrpcTransport {
    context: Arc<LinkContext>,
    links: Mutex<HashMap<Receiver, Link>>,
}

/// A node that moves, or an address that changes hands, is another receiver.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Receiver {
    address: String,
    id: u64,
    lane: Lane,
}

impl GrpcTransport {
    /// Creates a transport whose tasks run on the current runtime. Without `tls` nodes are not
    /// authenticated: use that on one machine or in a trusted network only.
    ///
    /// # Errors
    /// [`TlsError::Name`]: the certificate belongs to a client.
    ///
    /// # Panics
    /// Panics outside of a tokio runtime.
    pub fn new(options: TransportOptions, tls: Option<Tls>) -> Result<Self, TlsError> {
        if let Some(tls) = &tls
            && *tls.party() == Party::Client
        {
            return Err(TlsError::Name("it belongs to a client".to_owned()));
        }
        let context = Arc::new(LinkContext {
            options,
            tls,
            runtime: Handle::current(),
            handle: OnceLock::new(),
        });
        Ok(GrpcTransport {
            context,
            links: Mutex::default(),
        })
    }

    /// Sets the node that is notified of unreachable receivers. Only the first call has an effect.
    pub fn report_to(&self, handle: TransportHandle) {
        let _ = self.context.handle.set(handle);
    }
}

impl Transport for GrpcTransport {
    fn send(&self, to: &NodeInfo, packet: Packet) -> Result<(), SendError> {
        let receiver = Receiver {
            address: to.address.clone(),
            id: to.id,
            lane: packet.lane(),
        };
        let bytes = packet.encode().map_err(|e| {
            log::warn!("cannot encode a packet for node {}: {e}", to.id);
            SendError::Full
        })?;
        let options = &self.context.options;
        let bytes_max = match receiver.lane {
            Lane::Messages => options.message_bytes_max,
            Lane::Snapshots => options.snapshot_bytes_max,
        };
        let mut links = self.links.lock();
        if let Some(link) = links.get(&receiver)
            && !link.has_ended()
        {
            return link.send(bytes, bytes_max);
        }
        links.retain(|_, link| !link.has_ended());
        if links.len() >= LINKS_MAX {
            log::warn!(
                "no stream to {:?}: limit of {LINKS_MAX} reached",
                to.address
            );
            return Err(SendError::Unreachable);
        }
        let link = Link::start(&self.context, &to.address, to.id, receiver.lane).map_err(|e| {
            log::warn!("invalid address {:?} of node {}: {e}", to.address, to.id);
            SendError::Unreachable
        })?;
        let sent = link.send(bytes, bytes_max);
        links.insert(receiver, link);
        sent
    }
}
