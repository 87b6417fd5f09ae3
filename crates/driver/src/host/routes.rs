//! Routes received responses and snapshot frames to their waiting tasks and threads.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use parking_lot::Mutex;

use crate::consensus::peer::{AppliedEntry, Committed};
use crate::host::network::Network;
use crate::model::membership::{NodeInfo, TRACED_COMMANDS};
use crate::model::request::{Request, RequestError, RequestKey, RequestResult, Response};
use crate::protocol::forwarding::ForwardedRequests;
use crate::protocol::transport::{Body, SendError, SnapshotFrame};

/// Receives the result of a request.
pub(crate) type Responder = Box<dyn FnOnce(RequestResult) + Send>;

/// Forwards requests to other nodes.
pub(crate) struct Forwarder {
    network: Arc<Network>,
    incarnation: u64,
    requests: Mutex<ForwardedRequests<Forwarded>>,
}

struct Forwarded {
    respond: Responder,
    /// A traced command, to be sent again after a loss.
    command: Option<Arc<Request>>,
}

impl Forwarder {
    pub(crate) fn new(network: Arc<Network>, incarnation: u64) -> Self {
        Forwarder {
            network,
            incarnation,
            requests: Mutex::default(),
        }
    }

    /// Forwards a request to a node, which leads in `term` if that is not 0. `respond` is called once.
    pub(crate) fn forward(&self, to: &NodeInfo, term: u64, request: Request, respond: Responder) {
        let is_traced = matches!(request, Request::Propose(_))
            && term != 0
            && self.network.level_in_force() >= TRACED_COMMANDS;
        let term = if is_traced { term } else { 0 };
        let command = is_traced.then(|| Arc::new(request.clone()));
        let forwarded = Forwarded { respond, command };
        let added = self.requests.lock().add(to.id, term, forwarded);
        let counter = match added {
            Ok(counter) => counter,
            // A leader that has just failed, for instance.
            Err(forwarded) => return (forwarded.respond)(Err(RequestError::Dropped)),
        };
        if self.send(to, counter, term, request).is_err() {
            // Unless it was sent again meanwhile.
            let dropped = Err(RequestError::Dropped);
            let refused = self.requests.lock().respond(to.id, counter, &dropped);
            end(refused, &dropped);
        }
    }

    fn send(
        &self,
        to: &NodeInfo,
        counter: u64,
        term: u64,
        mut request: Request,
    ) -> Result<(), SendError> {
        let key = RequestKey {
            incarnation: self.incarnation,
            counter,
        };
        if let Request::Propose(proposal) = &mut request
            && term != 0
        {
            (proposal.key, proposal.term) = (Some(key), term);
        }
        let reply_to = self.network.address.clone();
        let body = Body::Request {
            key,
            reply_to,
            request,
        };
        self.network.send(to, body)
    }

    /// Returns whether a response is for a request of this start.
    pub(crate) fn is_own(&self, key: RequestKey) -> bool {
        key.incarnation == self.incarnation
    }

    /// Ends a request with the result of node `from`.
    pub(crate) fn respond(&self, from: u64, key: RequestKey, result: RequestResult) {
        let forwarded = self.requests.lock().respond(from, key.counter, &result);
        end(forwarded, &result);
    }

    /// Returns the results of the commands that are among these applied entries, and of those that will never
    /// be applied.
    pub(crate) fn find(
        &self,
        committed: &Committed,
        applied: &[AppliedEntry],
    ) -> impl Iterator<Item = (Responder, RequestResult)> {
        let mut requests = self.requests.lock();
        let found = requests.find(self.incarnation, committed, applied);
        let found = found.into_iter();
        found.map(|(forwarded, result)| (forwarded.respond, result.map(Response::Applied)))
    }

    /// Notes that a snapshot has replaced entries.
    pub(crate) fn restored(&self) {
        let lost = self.requests.lock().restore();
        end(lost, &Err(RequestError::OutcomeUnknown));
    }

    /// Notes that a packet of this node has arrived.
    pub(crate) fn reached(&self, id: u64) {
        let lost: Vec<_> = {
            let mut requests = self.requests.lock();
            let lost = requests.reach(id);
            let lost = lost.filter_map(|(counter, term, forwarded)| {
                Some((counter, term, forwarded.command.clone()?))
            });
            lost.collect()
        };
        if lost.is_empty() {
            return;
        }
        let Some(to) = self.network.node(id) else {
            return;
        };
        for (counter, term, command) in lost {
            let sent = self.send(&to, counter, term, Request::clone(&command));
            if sent == Err(SendError::Unreachable) {
                return self.unreachable(id);
            }
        }
    }

    /// Notes that packets to this node were lost, requests perhaps among them.
    pub(crate) fn unreachable(&self, id: u64) {
        let lost = self.requests.lock().lose(id);
        end(lost, &Err(RequestError::OutcomeUnknown));
    }

    /// Advances the time and ends the requests that are older than `timeout` ticks.
    pub(crate) fn tick(&self, timeout: u64) {
        let expired = self.requests.lock().tick(timeout);
        end(expired, &Err(RequestError::OutcomeUnknown));
    }

    pub(crate) fn close(&self) {
        let abandoned = self.requests.lock().close();
        end(abandoned, &Err(RequestError::OutcomeUnknown));
    }
}

/// Responds to requests, outside of the lock: a responder may forward the next one.
fn end(requests: impl IntoIterator<Item = Forwarded>, result: &RequestResult) {
    for forwarded in requests {
        (forwarded.respond)(result.clone());
    }
}

/// Frames that wait for a thread: with the window this bounds the memory of a stream.
const FRAMES_MAX: usize = 32;

/// A frame for the receiving thread.
pub(crate) struct ReceivedFrame {
    pub from: u64,
    pub transfer: u64,
    pub frame: SnapshotFrame,
}

/// The channels of the threads that send and receive snapshots.
#[derive(Default)]
pub(crate) struct FrameRouter(Mutex<FrameRoutes>);

#[derive(Default)]
struct FrameRoutes {
    incoming: Option<SyncSender<ReceivedFrame>>,
    /// The sending threads, by transfer.
    outgoing: HashMap<u64, SyncSender<SnapshotFrame>>,
}

impl FrameRouter {
    /// Returns the frames for the receiving thread; they end when the router is closed.
    pub(crate) fn incoming(&self) -> Receiver<ReceivedFrame> {
        let (sender, receiver) = sync_channel(FRAMES_MAX);
        self.0.lock().incoming = Some(sender);
        receiver
    }

    /// Returns the frames for the sending thread of a transfer, until [`FrameRouter::remove`].
    pub(crate) fn outgoing(&self, transfer: u64) -> Receiver<SnapshotFrame> {
        let (sender, receiver) = sync_channel(FRAMES_MAX);
        self.0.lock().outgoing.insert(transfer, sender);
        receiver
    }

    pub(crate) fn remove(&self, transfer: u64) {
        self.0.lock().outgoing.remove(&transfer);
    }

    /// Passes a frame to its thread. A busy thread misses it, and the protocol repeats it.
    pub(crate) fn route(&self, received: ReceivedFrame) {
        let routes = self.0.lock();
        if let SnapshotFrame::Begin(_) | SnapshotFrame::Chunk { .. } = received.frame {
            let incoming = routes.incoming.as_ref();
            let _ = incoming.map(|incoming| incoming.try_send(received));
        } else if let Some(outgoing) = routes.outgoing.get(&received.transfer) {
            let _ = outgoing.try_send(received.frame);
        }
    }

    pub(crate) fn close(&self) {
        *self.0.lock() = FrameRoutes::default();
    }
}
