//! The driver's transport over gRPC.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raft_rocks_driver::{Lane, NodeId, NodeNumber, Packet, SendError, Transport, TransportHandle};
use tokio::runtime::Handle;

use crate::link::{Link, LinkContext, TransportOptions};
use crate::rate_limited_log::RateLimitedLog;
use crate::tls::{ANY_NODE, Party, Tls, TlsError};

/// The receiver's number of all members without TLS. A host can have another id in each group, and
/// its groups should still share their links.
const ANY_MEMBER: u64 = 1;

/// The maximum number of links. It is limited because incoming requests can name any address for
/// their responses.
const LINKS_MAX: usize = 1024;

/// Sends packets to other hosts, at their `host:port`. The packets of all groups share the
/// connections, and queued packets are sent together in one write.
pub struct GrpcTransport {
    context: Arc<LinkContext>,
    links: Mutex<HashMap<Receiver, Link>>,
    refusals: RateLimitedLog,
}

impl fmt::Debug for GrpcTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GrpcTransport")
            .field("options", &self.context.options)
            .field("tls", &self.context.tls)
            .finish_non_exhaustive()
    }
}

/// The key of a link. A node that moves, or an address that changes hands, gets another link.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Receiver {
    address: String,
    /// The number that the receiver's certificate must have, [`ANY_NODE`] or [`ANY_MEMBER`].
    number: u64,
    lane: Lane,
    /// Heartbeats and votes have a connection of their own: one group's entries must not cause
    /// elections in others.
    is_urgent: bool,
}

impl GrpcTransport {
    /// Creates a transport whose tasks run on the current runtime. Without `tls` nodes are not
    /// authenticated: use that on one machine or in a trusted network only.
    ///
    /// # Errors
    /// The certificate belongs to a client instead of a node.
    ///
    /// # Panics
    /// Panics outside of a tokio runtime.
    pub fn new(options: TransportOptions, tls: Option<Tls>) -> Result<Self, TlsError> {
        if let Some(tls) = &tls
            && *tls.party() == Party::Client
        {
            return Err(TlsError::NotOfNode);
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
            refusals: RateLimitedLog::default(),
        })
    }

    /// Sets the host that is notified of unreachable receivers. Only the first call has an effect.
    pub fn report_to(&self, handle: TransportHandle) {
        let _ = self.context.handle.set(handle);
    }

    /// Returns the link to a receiver, and starts it if necessary.
    fn link(&self, receiver: Receiver, to: NodeId) -> Result<Link, SendError> {
        let address = &receiver.address;
        let mut links = self.links.lock();
        if let Some(link) = links.get(&receiver)
            && !link.has_ended()
        {
            return Ok(link.clone());
        }

        links.retain(|_, link| !link.has_ended());
        if links.len() >= LINKS_MAX {
            self.refusals
                .warn(|| format!("no stream to {address:?}: limit of {LINKS_MAX} reached"));
            return Err(SendError::Unreachable);
        }

        let link =
            Link::start(&self.context, address, receiver.number, receiver.lane).map_err(|e| {
                self.refusals
                    .warn(|| format!("invalid address {address:?} of node {to}: {e}"));
                SendError::Unreachable
            })?;

        links.insert(receiver, link.clone());
        Ok(link)
    }
}

impl Transport for GrpcTransport {
    fn certified_number(&self) -> Option<NodeNumber> {
        match self.context.tls.as_ref()?.party() {
            Party::Node(number) => Some(*number),
            Party::Client => None,
        }
    }

    fn send(&self, address: &str, packet: Packet) -> Result<(), SendError> {
        let from = packet.from;
        let to = packet.to;
        if let Some(number) = self.certified_number()
            && !packet.may_come_from(number)
        {
            // The receiver would end the stream, which other groups share.
            let group = packet.group;
            self.refusals.warn(|| {
                format!(
                    "node {from} of group {group} cannot send with the certificate of node \
                     {number}; start it with its own certificate"
                )
            });
            return Err(SendError::Unreachable);
        }

        let number = if self.context.tls.is_some() {
            to.number().0
        } else if to.0 == ANY_NODE {
            ANY_NODE
        } else {
            ANY_MEMBER
        };
        let receiver = Receiver {
            address: address.to_owned(),
            number,
            lane: packet.lane(),
            is_urgent: packet.is_urgent(),
        };

        let options = &self.context.options;
        let bytes_max = match receiver.lane {
            Lane::Messages => options.message_bytes_max,
            Lane::Snapshots => options.snapshot_bytes_max,
        };
        let estimated_bytes = packet.bytes();
        let encode = || {
            packet.encode().map_err(|e| {
                log::warn!("cannot encode a packet for node {to}: {e}");
                SendError::Full
            })
        };
        self.link(receiver, to)?
            .send(estimated_bytes, bytes_max, encode)
    }
}
