//! Receives the packets of other nodes.
//!
//! Invariants:
//! 1. Protocol version and certificate are checked before anything is read; each packet's sender is
//!    the node in the certificate. The node itself checks cluster, receiver and store before a
//!    packet reaches raft.
//! 2. tonic refuses messages whose declared length exceeds that of a packet, before it allocates.

use raft_rocks_driver::{Lane, NodeNumber, PacketError, ReceiveError, TransportHandle};
use tokio::sync::watch;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::call::Guard;
use crate::proto::peer_server::Peer;
use crate::proto::{Empty, Frame};
use crate::tls::Party;

pub(crate) struct PeerService {
    pub handle: TransportHandle,
    pub guard: Guard,
    /// Whether the server shuts down. It must then end the streams itself, because senders keep
    /// them open.
    pub shutdown: watch::Receiver<bool>,
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn messages(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Empty>, Status> {
        self.receive(request, Lane::Messages).await
    }

    async fn snapshots(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Empty>, Status> {
        self.receive(request, Lane::Snapshots).await
    }
}

impl PeerService {
    /// Passes the packets of one stream to the host, until the stream ends or the server shuts
    /// down.
    async fn receive(
        &self,
        request: Request<Streaming<Frame>>,
        lane: Lane,
    ) -> Result<Response<Empty>, Status> {
        let certified = match self.guard.check(&request)? {
            None => None,
            Some(Party::Node(id)) => Some(id),
            Some(Party::Client) => {
                return Err(Status::permission_denied(
                    "the certificate belongs to a client, not to a node",
                ));
            }
        };

        let mut frames = request.into_inner();
        let mut shutdown = self.shutdown.clone();
        loop {
            let frame = tokio::select! {
                frame = frames.message() => frame.inspect_err(log_broken)?,
                _ = shutdown.wait_for(|shutdown| *shutdown) => {
                    return Err(Status::unavailable("the node is shutting down"));
                }
            };
            let Some(frame) = frame else {
                return Ok(Response::new(Empty {}));
            };
            self.accept(&frame.packet, certified, lane)
                .inspect_err(|status| log::warn!("stream ended: {}", status.message()))?;
        }
    }

    /// Checks a packet and passes it to the host. `certified` is the number in the sender's
    /// certificate. An error ends the stream.
    fn accept(
        &self,
        packet: &[u8],
        certified: Option<NodeNumber>,
        lane: Lane,
    ) -> Result<(), Status> {
        let packet = self.handle.decode(packet).map_err(|e| match e {
            PacketError::EarlierProtocol => Status::failed_precondition(e.to_string()),
            _ => Status::invalid_argument(e.to_string()),
        })?;

        if packet.lane() != lane {
            return Err(Status::invalid_argument("packet on the wrong stream"));
        }
        if let Some(certified) = certified
            && !packet.may_come_from(certified)
        {
            return Err(Status::permission_denied(format!(
                "packet of node {} with the certificate of node {certified}",
                packet.from
            )));
        }

        match self.handle.receive(packet) {
            Err(e @ ReceiveError::Stopped) => Err(Status::unavailable(e.to_string())),
            // Other refusals must not end the stream, which also carries the packets of other
            // groups.
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

/// Logs a broken stream. Only an oversized packet causes a warning, because streams also break
/// whenever a node restarts.
fn log_broken(status: &Status) {
    match status.code() {
        Code::OutOfRange => log::warn!("stream ended: {}", status.message()),
        _ => log::debug!("stream ended: {}", status.message()),
    }
}
