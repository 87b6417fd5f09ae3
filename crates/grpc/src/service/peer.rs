//! The service for the other nodes.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message as _;
use raft_rocks_node::Envelope;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::access::{admit, certified_number, check_header, check_sender};
use crate::calls::attempt::Call;
use crate::calls::joining::accept_invitation;
use crate::calls::stop_check::{call_roll, check_is_fit};
use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::edit::Kind as EditKind;
use crate::generated::peer::forward_request::Action;
use crate::generated::peer::frame::Kind as FrameKind;
use crate::generated::peer::peer_server::Peer;
use crate::generated::peer::{
    Contact, Edit, Empty, ForwardRequest, ForwardResponse, Frame, Header, Invitation,
    InviteResponse, Lineage, ProbeRequest, ProbeResponse, StopRequest,
};
use crate::mailbox::Arrival;
use crate::net::connector::refuses_connections;
use crate::net::frames::FrameReader;
use crate::net::rate_limited_log::RateLimitedLog;
use crate::options::{DEFAULT_TIMEOUT, TIMEOUT_MAX};
use crate::shared::Shared;
use crate::shared::own_member::ANY_RECEIVER;

/// The responses to a stream of frames.
type Receipts = mpsc::Sender<Result<Empty, Status>>;

/// Invariants:
/// 1. Only a message from the sender in the stream's header reaches the node.
/// 2. A refused call changes no address.
#[derive(Clone)]
pub(super) struct PeerService {
    shared: Arc<Shared>,
    refusals: Arc<RateLimitedLog>,
    /// The start that has opened the last stream of each node, by its Raft id.
    instances: Arc<Mutex<HashMap<u64, String>>>,
}

#[tonic::async_trait]
impl Peer for PeerService {
    type SendStream = ReceiverStream<Result<Empty, Status>>;

    async fn send(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::SendStream>, Status> {
        // One waiting receipt is enough to show that frames arrive.
        let (receipts, response) = mpsc::channel(1);
        tokio::spawn(self.clone().serve_stream(request, receipts));
        Ok(Response::new(ReceiverStream::new(response)))
    }

    /// Responds with this node's cluster and leader, or with an empty response if it has no
    /// cluster. Fails while the node is starting, so that two nodes cannot both create a cluster.
    async fn probe(
        &self,
        request: Request<ProbeRequest>,
    ) -> Result<Response<ProbeResponse>, Status> {
        let shared = &self.shared;
        let certified = certified_number(shared, &request)?;
        let request = request.into_inner();

        // Look at the lock first: a start releases it only after the node has its cluster.
        let is_starting = shared.first_start.attempt.try_lock().is_err();
        let has_no_cluster = !is_starting && shared.check_is_empty().is_ok();

        let mut response = ProbeResponse {
            address: shared.options.address.clone(),
            ..ProbeResponse::default()
        };

        // A node can be its own seed under another name, and must not hold up its own `init`.
        let is_own_probe = request.instance == shared.own.instance;
        if has_no_cluster || is_own_probe {
            self.record_caller(request.header.as_ref(), certified)?;
            response.quiet = Some(shared.first_start.callers.lock().quiet());
            return Ok(Response::new(response));
        }

        response.cluster = shared.identity()?.cluster.clone();

        // A hanging thread misses elections, and would send a joining node to a former leader.
        if !shared.is_thread_hanging() {
            response.leader = shared.leader_contact();
            response.takes_writes = shared.published.view().takes_writes();
        }

        let ProbeRequest {
            header, lineage, ..
        } = request;
        match header {
            Some(header) if header.cluster == response.cluster => {
                self.answer_member(header, lineage, certified, &mut response)?;
            }
            Some(header) if self.replaces(&header, lineage.as_ref()) => {
                self.answer_former_member(header, certified, &mut response)?;
            }
            // Only a cluster with a leader is a rival.
            _ if self.yields_to(lineage.as_ref(), &response.cluster) => response.leader = None,
            _ => {}
        }
        Ok(Response::new(response))
    }

    async fn forward(
        &self,
        request: Request<ForwardRequest>,
    ) -> Result<Response<ForwardResponse>, Status> {
        let certified = certified_number(&self.shared, &request)?;
        let request = request.into_inner();
        let _reservation = admit(&self.shared, request.encoded_len())?;

        let sender = check_header(&self.shared, request.header, certified)?;
        let action = request
            .action
            .ok_or_else(|| Error::invalid("the leader does not know this request; upgrade it"))?;
        self.check_may_request(&sender, &action)?;

        // The sender cancels the call at its own deadline.
        let call = Call::new(&self.shared, TIMEOUT_MAX);
        let table = call.lead(action, Arc::new(sender)).await?;
        Ok(Response::new(ForwardResponse { table }))
    }

    async fn invite(
        &self,
        request: Request<Invitation>,
    ) -> Result<Response<InviteResponse>, Status> {
        if let Some(number) = certified_number(&self.shared, &request)? {
            self.shared.table().check_not_retired(number)?;
        }
        let _reservation = admit(&self.shared, request.get_ref().encoded_len())?;

        let call = Call::new(&self.shared, DEFAULT_TIMEOUT);
        let result = Some(accept_invitation(&call, request.into_inner()).await?);
        Ok(Response::new(InviteResponse { result }))
    }

    async fn check_stop(&self, request: Request<StopRequest>) -> Result<Response<Empty>, Status> {
        let certified = certified_number(&self.shared, &request)?;
        let request = request.into_inner();
        self.check_is_member(request.header, certified)?;

        call_roll(&Call::new(&self.shared, TIMEOUT_MAX), request.number).await?;
        Ok(Response::new(Empty {}))
    }

    async fn check_voter(&self, request: Request<Header>) -> Result<Response<Empty>, Status> {
        let certified = certified_number(&self.shared, &request)?;
        self.check_is_member(Some(request.into_inner()), certified)?;

        // The reason of a failure has to reach the leader before its own deadline.
        let timeout = self.shared.options.election_timeout() / 2;
        check_is_fit(&Call::new(&self.shared, timeout)).await?;
        Ok(Response::new(Empty {}))
    }
}

impl PeerService {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        PeerService {
            shared: Arc::clone(shared),
            refusals: Arc::default(),
            instances: Arc::default(),
        }
    }

    /// Receives a stream until either side ends it, and passes a refusal on to the sender.
    async fn serve_stream(self, request: Request<Streaming<Frame>>, receipts: Receipts) {
        let Some((sender, frames)) = self.until_end(&receipts, self.open(request)).await else {
            return;
        };

        let receiving = self.receive(&sender, frames, &receipts);
        self.until_end(&receipts, receiving).await;
        drop(receipts);

        let stopping = &self.shared.tasks.stopping;
        stopping
            .run_until_cancelled(self.report_dead_leader(&sender))
            .await;
    }

    /// Runs a step of a stream. Returns `None` if the step fails, or either side ends the stream.
    async fn until_end<T>(
        &self,
        receipts: &Receipts,
        step: impl Future<Output = Result<T>>,
    ) -> Option<T> {
        let shared = &self.shared;
        let result = tokio::select! {
            // The last messages of a sender that has just stopped may still be readable.
            biased;
            result = step => result,
            () = receipts.closed() => return None,
            // Senders keep their streams open, so the node ends them, or no server could shut down.
            () = shared.tasks.stopping.cancelled() => Err(shared.mailbox.stopped_error()),
        };

        let error = match result {
            Ok(output) => return Some(output),
            Err(error) => error,
        };
        if !error.is_retryable() && error.kind() != ErrorKind::Stopped {
            self.refusals.warn(|| format!("refused a stream: {error}"));
        }
        let _ = receipts.send(Err(error.into())).await;
        None
    }

    /// Reads and checks the header of a stream. Returns its sender, and the remaining frames.
    async fn open(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<(Contact, Streaming<Frame>)> {
        let shared = &self.shared;
        let certified = certified_number(shared, &request)?;
        let mut frames = request.into_inner();

        let first_frame = next_frame(&mut frames).await?.unwrap_or_default();
        let header = match first_frame.kind {
            Some(FrameKind::Header(header)) => Some(header),
            _ => None,
        };

        self.record_caller(header.as_ref(), certified)?;

        // `check_header` refuses another cluster with a retryable error, which `send` does not log.
        if let Some(header) = &header
            && header.cluster != shared.identity()?.cluster
        {
            self.refusals
                .warn(|| "refused a stream from a node of another cluster".to_owned());
            if self.replaces(header, None) {
                self.record_former_caller(header, certified)?;
            }
        }

        let instance = header.as_ref().map(|header| header.instance.clone());
        let sender = check_header(shared, header, certified)?;
        self.report_start(&sender, instance.unwrap_or_default())
            .await;
        Ok((sender, frames))
    }

    /// Tells the node if a stream is the first one of its sender's process, and if that proves the
    /// end of an earlier process. After a quick restart, or behind a proxy, the port of that
    /// process has refused no connection.
    async fn report_start(&self, sender: &Contact, instance: String) {
        if self.shared.address_book.lock().check(sender).is_err() {
            return;
        }

        let earlier = self.instances.lock().insert(sender.id, instance.clone());
        if earlier == Some(instance) {
            return;
        }

        if earlier.is_some() {
            self.report(Arrival::Dead(sender.id)).await;
        }
        self.report(Arrival::Started(sender.id)).await;
    }

    /// Passes the messages of a stream to the node, and confirms their arrival. Stops reading while
    /// the mailbox is full.
    async fn receive(
        &self,
        sender: &Contact,
        mut frames: Streaming<Frame>,
        receipts: &Receipts,
    ) -> Result<()> {
        let mut reader = FrameReader::default();
        while let Some(frame) = next_frame(&mut frames).await? {
            match reader.push(frame)? {
                Some(envelope) => self.deliver(&envelope, sender).await?,
                // `deliver` checks the sender. A ping must end the stream of a removed node too.
                None => self.shared.address_book.lock().check(sender)?,
            }
            if reader.take_receipt() {
                let _ = receipts.try_send(Ok(Empty {}));
            }
        }
        Ok(())
    }

    /// Tells the node if the sender of an ended stream may be its leader, and has ended too.
    ///
    /// A node without a leader needs the report as well. The sender has two streams, and the last
    /// message of this one may be about to undo the report of the other one.
    async fn report_dead_leader(&self, sender: &Contact) {
        let leader = self.shared.leader_contact();
        let may_lead = leader.is_none_or(|leader| leader == *sender);

        if may_lead && refuses_connections(&sender.address).await {
            log::info!("node {} refuses connections", sender.number);
            self.report(Arrival::Dead(sender.id)).await;
        }
    }

    async fn report(&self, arrival: Arrival) {
        let reservation = self.shared.intake.messages.reserve(0).await;
        self.shared.mailbox.push_arrival(arrival, reservation);
    }

    /// Notes the call of a member if this node is empty. Only members send a header.
    fn record_caller(&self, header: Option<&Header>, certified: Option<u64>) -> Result<()> {
        if let Some(header) = header
            && self.shared.check_is_empty().is_ok()
        {
            check_sender(&self.shared, header, certified)?;
            self.shared
                .first_start
                .callers
                .lock()
                .record(header.clone());
        }
        Ok(())
    }

    /// Passes an encoded envelope to the node, unless it names another sender or receiver.
    async fn deliver(&self, envelope: &[u8], sender: &Contact) -> Result<()> {
        let shared = &self.shared;
        let own_id = shared.identity()?.contact.id;
        let reservation = shared.intake.messages.reserve(envelope.len()).await;
        let envelope = Envelope::from_bytes(envelope)?;

        let from = envelope.sender();
        if from != sender.id || envelope.to() != own_id {
            return Err(Error::denied(format!(
                "a message from {from} to {} is on the stream from {} to {own_id}",
                envelope.to(),
                sender.id
            )));
        }

        // Check the sender for each message, because it can be removed or move while its stream is
        // open.
        shared.options.check_reaches(Some(sender.number))?;
        shared.address_book.lock().accept(sender)?;
        let arrival = Arrival::Message(Box::new(envelope));
        shared.mailbox.push_arrival(arrival, reservation);
        Ok(())
    }

    /// Completes the response to a probe from a current or former member: adds whether the sender
    /// was removed or replaced, and the members' addresses. Also records the sender's address,
    /// unless it has probed this node as a seed, and exchanges the lineage with a current member.
    fn answer_member(
        &self,
        header: Header,
        lineage: Option<Lineage>,
        certified: Option<u64>,
        response: &mut ProbeResponse,
    ) -> Result<()> {
        let is_for_seed = header.receiver == ANY_RECEIVER;
        let sender = check_header(&self.shared, Some(header), certified)?;

        let view = self.shared.published.view().clone();
        let is_number_in_use = view.table.member(sender.number).is_ok();
        response.is_removed = view.proves_removal(sender.id);
        response.is_replaced = response.is_removed && is_number_in_use;

        // A copied store may have its original's seeds, so a seed does not adopt the sender's
        // address. Only a current member learns the addresses of the others.
        let mut address_book = self.shared.address_book.lock();
        if !is_for_seed {
            address_book.learn(&sender);
        }
        if address_book.check(&sender).is_ok() {
            response.members = address_book.contacts();
            response.next_id = address_book.table().next_id;

            let succession = &self.shared.succession;
            succession.learn(lineage);
            response.lineage = succession.lineage().cloned();
        }
        Ok(())
    }

    /// Returns whether this node's cluster replaces that of a caller, whose lineage is `lineage`.
    fn replaces(&self, header: &Header, lineage: Option<&Lineage>) -> bool {
        let own = self.shared.succession.lineage();
        own.is_some_and(|own| own.replaces(&header.cluster, lineage))
    }

    /// Turns the response to a probe from a replaced cluster into the order to stop, if the probe
    /// was meant for one of its members, and this cluster is no longer provisional.
    fn answer_former_member(
        &self,
        header: Header,
        certified: Option<u64>,
        response: &mut ProbeResponse,
    ) -> Result<()> {
        if header.receiver == ANY_RECEIVER {
            return Ok(());
        }
        if self.shared.is_provisional() {
            return self.record_former_caller(&header, certified);
        }

        check_sender(&self.shared, &header, certified)?;
        *response = ProbeResponse {
            successor: response.cluster.clone(),
            cluster: header.cluster,
            address: response.address.clone(),
            is_replaced: true,
            ..ProbeResponse::default()
        };
        Ok(())
    }

    /// Notes the call of a replaced cluster's member if this cluster may have to yield to it.
    fn record_former_caller(&self, header: &Header, certified: Option<u64>) -> Result<()> {
        if self.shared.is_provisional() {
            let sender = check_sender(&self.shared, header, certified)?;
            self.shared.succession.record_former_caller(&sender.address);
        }
        Ok(())
    }

    /// Returns whether this node refuses commands for a rival, and a caller's cluster replaces its
    /// own. That cluster must not yield in turn.
    fn yields_to(&self, lineage: Option<&Lineage>, own_cluster: &str) -> bool {
        let own = self.shared.succession.lineage();
        lineage.is_some_and(|lineage| lineage.replaces(own_cluster, own))
            && self.shared.intake.rival.lock().is_some()
    }

    /// Fails unless a header is from a current member to this node.
    fn check_is_member(&self, header: Option<Header>, certified: Option<u64>) -> Result<()> {
        let sender = check_header(&self.shared, header, certified)?;
        self.shared.address_book.lock().check(&sender)
    }

    /// Fails unless `sender` may request `action`. Any node may ask to join. Other actions need a
    /// replica in this node's table, which lists all members if this node leads.
    fn check_may_request(&self, sender: &Contact, action: &Action) -> Result<()> {
        let table = self.shared.table();
        match (action, table.replica(sender.id)) {
            (
                Action::Edit(Edit {
                    kind: Some(EditKind::Join(_)),
                }),
                _,
            ) => Ok(()),
            (_, Some(replica)) if !replica.is_removed() => {
                self.shared.address_book.lock().check(sender)
            }
            // The sender has joined after this table was written, so another node leads by now.
            (_, None) if sender.id >= table.next_id => {
                table.check_not_retired(sender.number)?;
                Err(Error::unavailable(format!(
                    "node {} is not known as a member",
                    sender.number
                )))
            }
            _ => Err(Error::removed(sender.number)),
        }
    }
}

/// Returns the next frame, or `None` at the end of the stream.
async fn next_frame(frames: &mut Streaming<Frame>) -> Result<Option<Frame>> {
    frames.message().await.map_err(|status| {
        // Only the status of a failed connection has a source. That failure is no fault of the
        // sender, because it occurs whenever a sender stops.
        match std::error::Error::source(&status) {
            Some(cause) => Error::unavailable(cause.to_string()),
            None => Error::invalid(format!("malformed frame: {}", status.message())),
        }
    })
}
