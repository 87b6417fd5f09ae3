//! Bad input from peers. Each is refused with its reason, stops no node and changes no address.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use raft_rocks::raft::eraftpb::{Message, MessageType};
use raft_rocks_grpc::internal::peer::forward_request::Action;
use raft_rocks_grpc::internal::peer::peer_client::PeerClient;
use raft_rocks_grpc::internal::peer::{
    Contact, Edit, ForwardRequest, Frame, Header, Invitation, Join, ProbeRequest, ProbeResponse,
    edit, frame,
};
use raft_rocks_grpc::{AdminClient, ErrorKind, Party};
use raft_rocks_testkit::envelope::Wire;
use raft_rocks_testkit::until;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::cluster::{Cluster, new_address, wait_for};
use crate::logging::OwnLines;
use crate::steady::{assert_fails, hang, in_time, steady};

/// A caller of node 1, which claims to have moved to a new address.
struct Caller {
    client: PeerClient<Channel>,
    cluster: String,
    sender: Contact,
    receiver: u64,
}

impl Caller {
    fn new(cluster: &Cluster, certified: Party, number: u64, id: u64) -> Caller {
        let endpoint = Endpoint::from_shared(format!("https://{}", cluster.address(1))).unwrap();
        let tls = cluster.tls(certified).unwrap().client_config();
        Caller {
            client: PeerClient::new(endpoint.tls_config(tls).unwrap().connect_lazy()),
            cluster: cluster.node(1).status().cluster.unwrap(),
            sender: Contact {
                id,
                number,
                address: new_address(),
                address_version: 1,
            },
            receiver: 1,
        }
    }

    fn header(&self) -> Option<Header> {
        Some(Header {
            cluster: self.cluster.clone(),
            sender: Some(self.sender.clone()),
            receiver: self.receiver,
            instance: String::new(),
        })
    }

    fn first_frame(&self) -> Frame {
        Frame {
            kind: self.header().map(frame::Kind::Header),
        }
    }

    /// Returns a valid message that a leader ignores.
    fn message(&self, from: u64, to: u64, padding: usize) -> Frame {
        let mut message = Message {
            from,
            to,
            term: 1,
            context: std::iter::repeat_n(0, padding).collect(),
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgRequestPreVoteResponse);
        frame(Wire::raft(&self.cluster, message).encode())
    }

    async fn send(&self, frames: Vec<Frame>) -> Result<(), Status> {
        in_time(self.send_stream(tokio_stream::iter(frames))).await
    }

    async fn send_stream(
        &self,
        frames: impl Stream<Item = Frame> + Send + 'static,
    ) -> Result<(), Status> {
        let mut receipts = self.client.clone().send(frames).await?.into_inner();
        while receipts.message().await?.is_some() {}
        Ok(())
    }

    async fn send_message(&self) -> Result<(), Status> {
        let message = self.message(self.sender.id, self.receiver, 0);
        self.send(vec![self.first_frame(), message]).await
    }

    async fn forward(&self, action: Option<Action>) -> Result<(), Status> {
        let request = ForwardRequest {
            header: self.header(),
            action,
        };
        in_time(self.client.clone().forward(request))
            .await
            .map(drop)
    }

    async fn probe(&self) -> Result<ProbeResponse, Status> {
        let request = ProbeRequest {
            header: self.header(),
            ..ProbeRequest::default()
        };
        Ok(self.client.clone().probe(request).await?.into_inner())
    }

    /// Asserts that the caller can send no message and no request, and learns no members.
    async fn assert_is_refused(&self, code: Code, reason: &str) {
        assert_status(self.send_message().await, code, reason);
        assert_status(self.forward(Some(Action::HandOver(1))).await, code, reason);
        assert_eq!(self.probe().await.unwrap_or_default().members, []);
    }
}

fn frame(envelope: Vec<u8>) -> Frame {
    frame::Kind::Envelope(envelope.into()).into()
}

#[track_caller]
fn assert_status(result: Result<(), Status>, code: Code, reason: &str) {
    let status = result.unwrap_err();
    assert_eq!(status.code(), code, "{status}");
    assert!(status.message().contains(reason), "{status}");
}

async fn assert_is_undisturbed(cluster: &Cluster) {
    let members = cluster.node(1).status().members;
    assert_eq!(members.len(), cluster.nodes().len());
    for member in members {
        assert_eq!(member.address, cluster.address(member.number));
    }
    assert_eq!(cluster.node(1).propose("x").await.unwrap(), 1);
}

#[tokio::test]
async fn call_for_another_cluster_or_receiver_is_refused() {
    let cluster = steady(2).with_tls().formed().await;

    let mut foreign = Caller::new(&cluster, Party::Node(2), 2, 2);
    foreign.cluster = "another".into();
    foreign
        .assert_is_refused(Code::Unavailable, "another cluster")
        .await;

    let mut misdirected = Caller::new(&cluster, Party::Node(2), 2, 2);
    misdirected.receiver = 7;
    misdirected
        .assert_is_refused(Code::Unavailable, "not 7")
        .await;

    assert_is_undisturbed(&cluster).await;
}

/// Regression: the refusal of another cluster is retryable, so the node did not log it.
#[tokio::test]
async fn refused_stream_of_another_cluster_is_logged() {
    let cluster = steady(1).with_tls().formed().await;
    let lines = OwnLines::record();
    let mut foreign = Caller::new(&cluster, Party::Node(2), 2, 2);
    foreign.cluster = "another".into();

    foreign.send_message().await.unwrap_err();

    lines.wait_for("from a node of another cluster").await;
}

#[tokio::test]
async fn certificate_covers_only_the_ids_of_its_number() {
    let cluster = steady(2).with_tls().formed().await;

    for (certified, number, id, reason) in [
        (Party::Client, 2, 2, "belongs to a client"),
        (Party::Node(3), 2, 2, "certificate of node 3"),
        (Party::Node(3), 2, 9, "certificate of node 3"),
        (Party::Node(3), 3, 2, "Raft id of node 2"),
        (Party::Node(2), 2, 1, "Raft id of node 1"),
    ] {
        let caller = Caller::new(&cluster, certified, number, id);
        caller
            .assert_is_refused(Code::PermissionDenied, reason)
            .await;
    }
    assert_is_undisturbed(&cluster).await;
}

#[tokio::test]
async fn id_newer_than_the_table_may_send_messages_but_no_requests() {
    let cluster = steady(1).with_tls().formed().await;
    let caller = Caller::new(&cluster, Party::Node(5), 5, 9);

    caller.send_message().await.unwrap();
    let request = caller.forward(Some(Action::HandOver(1))).await;
    assert_status(request, Code::Unavailable, "not known as a member");
    assert_is_undisturbed(&cluster).await;
}

/// Regression: the certificate was valid again under an unused id.
#[tokio::test]
async fn certificate_of_a_removed_member_is_refused_under_every_id() {
    let mut cluster = steady(2).with_tls().formed().await;
    cluster.node(1).remove(2).await.unwrap();
    cluster.take(2);

    // The member is heard until the leader has dropped its row.
    let mut caller = Caller::new(&cluster, Party::Node(2), 2, 2);
    until("a refusal", async || caller.send_message().await.err()).await;
    assert!(caller.probe().await.unwrap().is_removed);

    for (id, reason) in [
        (1, "Raft id of node 1"),
        (2, "removed"),
        (3, "removed"),
        (u64::MAX, "removed"),
    ] {
        caller.sender.id = id;
        caller
            .assert_is_refused(Code::PermissionDenied, reason)
            .await;
    }

    caller.sender.id = 0;
    let kind = Some(edit::Kind::Join(Join::default()));
    let join = caller.forward(Some(Action::Edit(Edit { kind }))).await;
    assert_status(join, Code::PermissionDenied, "removed");
    let invitation = caller.client.invite(Invitation::default()).await;
    assert_status(invitation.map(drop), Code::PermissionDenied, "removed");

    let tls = cluster.tls(Party::Node(2));
    let operator = AdminClient::connect(&cluster.address(1), tls.as_ref()).await;
    assert_fails(operator, ErrorKind::Removed, "removed");
    assert_is_undisturbed(&cluster).await;
}

#[tokio::test]
async fn oversized_and_malformed_input_is_refused() {
    let cluster = steady(2).with_tls().formed().await;
    let mut caller = Caller::new(&cluster, Party::Node(2), 2, 2);
    let invalid = Code::InvalidArgument;
    let lines = OwnLines::record();

    for (bad, code, reason) in [
        (frame(Vec::new()), invalid, "too short"),
        (frame(vec![0xff; 100]), invalid, "checksum"),
        (frame(vec![0; 5 << 20]), invalid, "too large"),
        (caller.first_frame(), invalid, "unexpected kind"),
        (
            caller.message(3, 1, 0),
            Code::PermissionDenied,
            "from 3 to 1",
        ),
        (
            caller.message(2, 3, 0),
            Code::PermissionDenied,
            "from 2 to 3",
        ),
    ] {
        assert_status(
            caller.send(vec![caller.first_frame(), bad]).await,
            code,
            reason,
        );
    }
    lines.wait_for("refused a stream").await;

    for frames in [vec![], vec![caller.message(2, 1, 0)]] {
        assert_status(caller.send(frames).await, invalid, "no sender");
    }

    let part = Frame::from(frame::Kind::Part(vec![0; 3 << 20].into()));
    let endless = vec![caller.first_frame(), part.clone(), part];
    assert_status(caller.send(endless).await, invalid, "too large");

    let publication = |len| {
        let kind = Some(edit::Kind::Publish(vec![0; len]));
        Some(Action::Edit(Edit { kind }))
    };
    for (action, code, reason) in [
        (None, invalid, "upgrade"),
        (Some(Action::Edit(Edit::default())), invalid, "upgrade"),
        (publication(2000), invalid, "bytes"),
        (publication(5 << 20), Code::OutOfRange, "too large"),
    ] {
        assert_status(caller.forward(action).await, code, reason);
    }

    caller.sender.address = "nowhere".into();
    caller.assert_is_refused(invalid, "HOST:PORT").await;
    assert_is_undisturbed(&cluster).await;
}

#[tokio::test]
async fn hanging_node_stops_reading_a_flood_of_messages() {
    let cluster = steady(1).with_tls().formed().await;
    let node = cluster.node(1);
    let caller = Caller::new(&cluster, Party::Node(2), 2, 2);
    let gate = hang(node).await;

    let sent = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&sent);
    let flood = tokio_stream::iter(vec![caller.message(2, 1, 1 << 20); 64]).map(move |frame| {
        counter.fetch_add(1, Ordering::SeqCst);
        frame
    });
    let frames = tokio_stream::once(caller.first_frame()).chain(flood);
    let sending = tokio::spawn(async move { caller.send_stream(frames).await });

    // The mailbox and the HTTP/2 window hold 16 MiB each. A node without a limit would read the
    // rest as fast as the beginning.
    until("a full queue", async || {
        (sent.load(Ordering::SeqCst) >= 24).then_some(())
    })
    .await;
    let later = 2 * node.status().disk_wait + Duration::from_millis(200);
    wait_for(node, |status| status.disk_wait > later).await;
    assert!(sent.load(Ordering::SeqCst) < 40, "{sent:?}");

    drop(gate);
    in_time(sending).await.unwrap().unwrap();
    assert_is_undisturbed(&cluster).await;
}
