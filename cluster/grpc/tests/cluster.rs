//! Clusters in one process, over gRPC on loopback.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod common;

use std::net::SocketAddr;
use std::time::Duration;

use common::{Cluster, until};
use raft_rocks_driver::{
    HostOptions, NodeId, NodeInfo, NodeNumber, Packet, PacketError, ReceiveError, SendError,
    Transport,
};
use raft_rocks_driver_grpc::certs::Authority;
use raft_rocks_driver_grpc::internal::client_config;
use raft_rocks_driver_grpc::proto::cluster_client::ClusterClient;
use raft_rocks_driver_grpc::proto::peer_client::PeerClient;
use raft_rocks_driver_grpc::proto::{Empty, Frame, ProposeRequest, ReadRequest};
use raft_rocks_driver_grpc::{
    GrpcTransport, LEADER_KEY, PROTOCOL_KEY, Party, Tls, TransportOptions,
};
use tokio::net::TcpSocket;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

/// The numbers of the variants of a packet's body on the wire.
const REQUEST_BODY: u8 = 1;
const RECOVERY_BODY: u8 = 8;
/// The number of the request to join on the wire.
const JOIN_REQUEST: u8 = 2;

/// The numbers of raft's message types.
const MSG_APPEND: u8 = 3;
const MSG_HEARTBEAT: u8 = 8;
const MSG_UNKNOWN: u8 = 99;

/// Sends packets on a stream that stays open, and returns when the server ends the stream.
async fn send_frames(channel: Channel, packets: Vec<Vec<u8>>) -> Result<(), Status> {
    let frames = packets.into_iter().map(|packet| Frame {
        packet: packet.into(),
    });
    let (hold, held) = tokio::sync::mpsc::channel(8);
    for frame in frames {
        hold.send(frame).await.unwrap();
    }
    let stream = tokio_stream::wrappers::ReceiverStream::new(held);
    let mut client = PeerClient::new(channel);
    let sent = client.messages(versioned(stream));
    let ended = tokio::time::timeout(common::DEADLINE, sent).await.unwrap();
    drop(hold);
    ended.map(drop)
}

/// Adds the protocol version.
fn versioned<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let version = "1".parse().unwrap();
    request.metadata_mut().insert(PROTOCOL_KEY, version);
    request
}

/// Returns a packet as it is on the wire, for group 0. `body` has the number of its variant first.
fn wire_packet(cluster_id: &[u8], from: u64, body: Vec<u8>) -> Vec<u8> {
    let version = 36_u8;
    let from_store = vec![9_u8; 16];
    let report = (0, 0, 0, false, false);
    let header = (
        version, 0, cluster_id, from, from_store, "", 0, 0, "", report,
    );
    [postcard::to_allocvec(&header).unwrap(), body].concat()
}

/// Returns a packet in which node `from` asks that `node_id` may join.
fn join_packet(cluster_id: Vec<u8>, from: u64, node_id: u64) -> Packet {
    let mut node = NodeInfo::new(node_id, "127.0.0.1:1");
    node.store_id = vec![9; 16];
    let key = (0_u64, fastrand::u64(..));
    let body = postcard::to_allocvec(&(REQUEST_BODY, key, JOIN_REQUEST, node)).unwrap();
    Packet::decode(&wire_packet(&cluster_id, from, body)).unwrap()
}

/// Returns a packet with one raft message of this type.
fn wire_message(cluster_id: &[u8], message_type: u8) -> Vec<u8> {
    // The body has variant 0, and one message of two bytes: the protobuf tag of the type, and the
    // type.
    wire_packet(cluster_id, 0, vec![0, 1, 2, 0x08, message_type])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_with_mutual_tls_joins_replicates_and_recovers() {
    let mut cluster = Cluster::with_tls();
    cluster.bootstrap().await;
    cluster.join(2).await;
    cluster.join(3).await;
    for command in 0..50 {
        cluster.propose(command).await;
    }
    cluster.wait_for_commands(50).await;

    // A follower forwards a proposal.
    let leader = cluster.leader().await;
    let follower = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    cluster.propose_at(follower, 50).await;

    // A node that lags behind the log's first entry receives a snapshot.
    cluster.stop(follower).await;
    for command in 51..200 {
        cluster.propose(command).await;
    }
    cluster.reopen(follower).await;
    cluster.wait_for_commands(200).await;
    let first = cluster.nodes[&follower].status().await.unwrap().raft;
    assert!(first.first_index > 60, "no snapshot: {first:?}");

    // Replace the leader.
    cluster.stop(leader).await;
    cluster.propose(200).await;
    cluster.reopen(leader).await;
    cluster.wait_for_commands(201).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_service_proposes_reads_and_changes_membership() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    cluster.join(2).await;
    let address = cluster.address(2);
    let channel = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let mut client = ClusterClient::new(channel.connect().await.unwrap());

    let command = ProposeRequest {
        command: b"from a client".to_vec().into(),
        client: Some(7),
        sequence: 1,
        since: 0,
    };
    let first = client.propose(versioned(command.clone())).await.unwrap();
    let again = client.propose(versioned(command)).await.unwrap();
    assert_eq!(first.get_ref().answer, again.get_ref().answer);

    let read = client
        .read(versioned(ReadRequest::default()))
        .await
        .unwrap();
    assert!(read.get_ref().index >= first.get_ref().index);

    let status = client
        .status(versioned(Empty {}))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((status.id, status.members.len()), (2, 2));

    let bad = ReadRequest { consistency: 99 };
    let refused = client.read(versioned(bad)).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);

    client.snapshot(versioned(Empty {})).await.unwrap();
    until("a removal", || async {
        // An election on a busy machine would fail the request.
        let _ = client.clone().leave(versioned(Empty {})).await;
        let status = cluster.nodes[&1].status().await.unwrap();
        (*status.raft.conf_state.get_voters() == [1]).then_some(())
    })
    .await;

    let unversioned = client.status(Request::new(Empty {})).await.unwrap_err();
    assert_eq!(unversioned.code(), Code::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_without_forwarding_names_leader() {
    let mut cluster = Cluster::without_tls();
    cluster.redirect = true;
    cluster.bootstrap().await;
    cluster.join(2).await;
    let channel = Endpoint::from_shared(format!("http://{}", cluster.address(2))).unwrap();
    let client = ClusterClient::new(channel.connect().await.unwrap());
    let expected = cluster.address(1);

    let named = until("a redirect", || async {
        let mut client = client.clone();
        let refused = client.propose(versioned(ProposeRequest::default())).await;
        let refused = refused.unwrap_err();
        let named = refused.metadata().get(LEADER_KEY).cloned();
        let expected = match named {
            Some(_) => Code::FailedPrecondition,
            None => Code::Unavailable,
        };
        assert_eq!(refused.code(), expected, "{refused}");
        named
    });
    assert_eq!(named.await.to_str().unwrap(), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_ends_stream_with_malformed_or_earlier_packet_but_not_with_foreign_one() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    let channel = Endpoint::from_shared(format!("http://{}", cluster.address(1))).unwrap();
    let channel = channel.connect().await.unwrap();

    let garbage = send_frames(channel.clone(), vec![vec![0xff; 100]]).await;
    assert_eq!(garbage.unwrap_err().code(), Code::InvalidArgument);

    let mut stranger = join_packet(vec![8; 16], 2, 2);
    stranger.to = NodeId(1);
    // A raft message of an unknown type is decoded only for the node's own cluster.
    let own = cluster.nodes[&1].cluster_id();
    let refused = send_frames(channel.clone(), vec![wire_message(&own, MSG_UNKNOWN)]).await;
    assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);

    // Other groups may share the stream, so foreign packets do not end it. The last packet does,
    // because it has the protobuf encoding of the earlier protocol.
    let protobuf = [&[0x0a, 16], &own[..], &[0x60, 6]].concat();
    let frames = vec![
        stranger.encode().unwrap(),
        wire_message(&[8; 16], MSG_UNKNOWN),
        protobuf,
    ];
    let earlier = send_frames(channel.clone(), frames).await.unwrap_err();
    assert_eq!(earlier.code(), Code::FailedPrecondition);
    assert_eq!(earlier.message(), PacketError::EarlierProtocol.to_string());
    until("both foreign packets are refused", || async {
        (cluster.nodes[&1].status().await.unwrap().packets_refused == 2).then_some(())
    })
    .await;

    // tonic checks the declared length.
    let oversized = send_frames(channel.clone(), vec![vec![0; 9 << 20]]).await;
    assert_eq!(oversized.unwrap_err().code(), Code::OutOfRange);

    let other_version = PeerClient::new(channel)
        .messages(tokio_stream::empty::<Frame>())
        .await;
    assert_eq!(other_version.unwrap_err().code(), Code::FailedPrecondition);
    cluster.propose(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_authenticates_only_its_own_node() {
    let mut cluster = Cluster::with_tls();
    cluster.bootstrap().await;
    let uri = format!("https://{}", cluster.address(1));
    let connect = |tls: Tls, to| {
        let endpoint = Endpoint::from_shared(uri.clone()).unwrap();
        let endpoint = endpoint.tls_config(client_config(&tls, to)).unwrap();
        async move { endpoint.connect().await }
    };
    let tls = |authority: &Authority, party: &Party| {
        let pem = authority.issue(party).unwrap();
        Tls::from_pem(&authority.pem().certificate, &pem.certificate, &pem.key).unwrap()
    };
    let authority = cluster.authority.as_ref().unwrap();

    // Node 2 asks to join as node 3.
    let second = connect(tls(authority, &Party::Node(NodeNumber(2))), 1)
        .await
        .unwrap();
    let lie = join_packet(Vec::new(), 0, 3);
    let refused = send_frames(second.clone(), vec![lie.encode().unwrap()]).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    let lie = join_packet(cluster.nodes[&1].cluster_id(), 3, 3);
    let refused = send_frames(second.clone(), vec![lie.encode().unwrap()]).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    // Node 2 joins under its own id, with the identity of node 3.
    let lie = join_packet(Vec::new(), 2, 3);
    let refused = send_frames(second, vec![lie.encode().unwrap()]).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);

    // A client may call the service but send no packets.
    let client = connect(tls(authority, &Party::Client), 0).await.unwrap();
    let refused = send_frames(client.clone(), vec![]).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    let status = ClusterClient::new(client).status(versioned(Empty {})).await;
    assert_eq!(status.unwrap().get_ref().id, 1);

    // The receiver is not node 7.
    let expecting_another = connect(tls(authority, &Party::Node(NodeNumber(2))), 7).await;
    assert!(expecting_another.is_err());

    // Calls fail with another authority of the same name, another cluster, another cluster of the
    // same authority, and a connection without TLS.
    let impostor = Authority::new("blue").unwrap();
    for tls in [
        tls(&impostor, &Party::Node(NodeNumber(2))),
        tls(&Authority::new("red").unwrap(), &Party::Node(NodeNumber(2))),
    ] {
        let connected = connect(tls, 1).await;
        assert!(connected.is_err());
    }

    let red = Authority::from_pem("red", authority.pem().clone()).unwrap();
    let pem = red.issue(&Party::Node(NodeNumber(2))).unwrap();
    let red = Endpoint::from_shared(uri.clone()).unwrap().tls_config(
        tonic::transport::ClientTlsConfig::new()
            .identity(tonic::transport::Identity::from_pem(
                &pem.certificate,
                &pem.key,
            ))
            .ca_certificate(tonic::transport::Certificate::from_pem(
                &authority.pem().certificate,
            ))
            .domain_name("node-1.blue.raft-rocks.internal"),
    );
    let red = red.unwrap().connect().await.unwrap();
    let refused = ClusterClient::new(red).status(versioned(Empty {})).await;
    assert_eq!(refused.unwrap_err().code(), Code::Unauthenticated);

    let plain = Endpoint::from_shared(uri.replace("https", "http")).unwrap();
    let plain = plain.connect().await;
    let answered = match plain {
        Err(_) => false,
        Ok(plain) => ClusterClient::new(plain)
            .status(versioned(Empty {}))
            .await
            .is_ok(),
    };
    assert!(!answered);
    cluster.propose(0).await;
}

/// Sends to an address until the transport refuses it.
async fn until_unreachable(transport: &GrpcTransport, address: SocketAddr) {
    let receiver = address.to_string();
    until("an unreachable receiver", || async {
        let sent = transport.send(&receiver, join_packet(vec![1; 16], 1, 1));
        (sent == Err(SendError::Unreachable)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receiver_that_does_not_read_fills_only_its_own_queue() {
    // This receiver accepts the connection and stays silent.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut options = TransportOptions::default();
    options.packets_max = 10;
    let transport = GrpcTransport::new(options, None).unwrap();
    let silent = silent.local_addr().unwrap().to_string();

    // Small packets would all fit into the initial window of HTTP/2, which is 64 KiB.
    let large = || join_packet(vec![1; 64 << 10], 1, 1);
    let mut ends = (0..100).map(|_| transport.send(&silent, large()));
    assert!(ends.any(|end| end == Err(SendError::Full)));

    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    let first = cluster.address(1);
    transport
        .send(&first, join_packet(vec![1; 16], 1, 1))
        .unwrap();
    // Nothing listens there.
    until_unreachable(&transport, "127.0.0.1:1".parse().unwrap()).await;
}

/// The TCP timeout must end the connection. Frequent pings would too, but proxies refuse them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receiver_whose_kernel_accepts_no_data_is_unreachable() {
    let silent = TcpSocket::new_v4().unwrap();
    silent.set_recv_buffer_size(1).unwrap();
    silent.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let silent = silent.listen(1).unwrap();
    let mut options = TransportOptions::default();
    options.keep_alive = Duration::from_millis(300);
    let transport = GrpcTransport::new(options, None).unwrap();
    until_unreachable(&transport, silent.local_addr().unwrap()).await;
}

/// Regression: the handshake had no timeout, and packets sent meanwhile counted as sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receiver_without_tls_handshake_is_unreachable() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let authority = Authority::new("blue").unwrap();
    let pem = authority.issue(&Party::Node(NodeNumber(1))).unwrap();
    let tls = Tls::from_pem(&authority.pem().certificate, &pem.certificate, &pem.key);
    let mut options = TransportOptions::default();
    options.connect_timeout = Duration::from_millis(200);
    let transport = GrpcTransport::new(options, Some(tls.unwrap())).unwrap();
    until_unreachable(&transport, silent.local_addr().unwrap()).await;
}

/// Regression: a silent connection was never closed and blocked the server's shutdown.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connection_is_closed_and_does_not_block_shutdown() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    let connect = || tokio::net::TcpStream::connect(cluster.address(1));
    let mut silent = connect().await.unwrap();
    let mut half = connect().await.unwrap();
    half.write_all(b"PRI").await.unwrap();

    for stream in [&mut silent, &mut half] {
        let mut settings = Vec::new();
        let closed = stream.read_to_end(&mut settings);
        // Any end of the connection will do.
        drop(
            tokio::time::timeout(common::DEADLINE, closed)
                .await
                .unwrap(),
        );
    }

    let _late = connect().await.unwrap();
    let stopped = tokio::time::timeout(common::DEADLINE, cluster.stop(1)).await;
    stopped.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_is_reached_after_address_change() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    cluster.join(2).await;
    cluster.join(3).await;
    cluster.stop(2).await;
    cluster.move_to(2, &common::free_address());
    cluster.reopen(2).await;
    cluster.propose(7).await;
    cluster.wait_for_commands(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packets_of_other_cluster_are_refused() {
    let mut blue = Cluster::without_tls();
    let mut red = Cluster::without_tls();
    blue.bootstrap().await;
    red.bootstrap().await;
    red.join(2).await;
    for command in 0..10 {
        red.propose(command).await;
    }

    // Blue's node 1 takes the address at which red expects its node 2.
    red.stop(2).await;
    let place = red.address(2);
    blue.stop(1).await;
    blue.move_to(1, &place);
    blue.reopen(1).await;
    let before = blue.nodes[&1].status().await.unwrap();

    for command in 10..20 {
        let _ = tokio::time::timeout(
            Duration::from_millis(20),
            red.nodes[&1].propose(vec![command]),
        )
        .await;
    }
    until("refused packets", || async {
        let status = blue.nodes[&1].status().await.unwrap();
        (status.packets_refused > before.packets_refused).then_some(())
    })
    .await;

    blue.propose(0).await;
    assert_eq!(blue.wait_for_commands(1).await.len(), 1);
}

/// Regression: a separate task held the listener after the server had ended, so that a node that
/// restarted at once found its port in use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_is_free_after_server_has_ended() {
    for new_cluster in [Cluster::without_tls, Cluster::with_tls] {
        let mut cluster = new_cluster();
        cluster.bootstrap().await;
        for _ in 0..20 {
            cluster.crash(1).await;
            drop(std::net::TcpListener::bind(cluster.address(1)).unwrap());
            cluster.reopen(1).await;
        }
    }
}

/// Regression: the certificate of a removed node was valid again under an id that no node had had.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_of_removed_node_is_refused_under_every_id() {
    let mut cluster = Cluster::with_tls();
    cluster.bootstrap().await;
    cluster.join(2).await;
    until("a removal", || async {
        let _ = cluster.nodes[&1].remove(2).await;
        cluster.nodes[&1].membership().is_retired(2).then_some(())
    })
    .await;
    cluster.stop(2).await;

    let tls = cluster.tls_of(&Party::Node(NodeNumber(2))).unwrap();
    let endpoint = Endpoint::from_shared(format!("https://{}", cluster.address(1))).unwrap();
    let endpoint = endpoint.tls_config(client_config(&tls, 1)).unwrap();
    let channel = endpoint.connect().await.unwrap();

    let before = cluster.nodes[&1].status().await.unwrap().packets_refused;
    // This id has the number 2 of the certificate, but the next generation.
    let unused_id = 1_000_000_002;
    let joins = join_packet(Vec::new(), 0, unused_id);
    let mut adds_another = join_packet(cluster.nodes[&1].cluster_id(), unused_id, 9);
    adds_another.to = NodeId(1);
    // The node refuses the first packet, and the server the second.
    let frames = [adds_another, joins].map(|packet| packet.encode().unwrap());
    let refused = send_frames(channel, frames.into()).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    until("the refusal", || async {
        (cluster.nodes[&1].status().await.unwrap().packets_refused > before).then_some(())
    })
    .await;
    assert_eq!(cluster.nodes[&1].membership().nodes.len(), 1);
}

/// Regression: heartbeats waited behind the entries of other groups, which caused elections.
#[tokio::test]
async fn heartbeats_do_not_wait_behind_entries() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let mut options = TransportOptions::default();
    options.packets_max = 10;
    let transport = GrpcTransport::new(options, None).unwrap();
    let raft_packet = |message_type| Packet::decode(&wire_message(&[], message_type)).unwrap();

    let mut ends = (0..100).map(|_| transport.send(&address, raft_packet(MSG_APPEND)));
    assert!(ends.any(|end| end == Err(SendError::Full)));
    transport
        .send(&address, raft_packet(MSG_HEARTBEAT))
        .unwrap();
}

/// Regression: the receiver ended the stream of all groups.
#[tokio::test]
async fn packet_that_the_certificate_does_not_cover_is_not_sent() {
    let authority = Authority::new("blue").unwrap();
    let pem = authority.issue(&Party::Node(NodeNumber(2))).unwrap();
    let tls = Tls::from_pem(&authority.pem().certificate, &pem.certificate, &pem.key).unwrap();
    let transport = GrpcTransport::new(TransportOptions::default(), Some(tls)).unwrap();
    let join = |id| transport.send("127.0.0.1:1", join_packet(Vec::new(), 0, id));
    assert_eq!((join(3), join(2)), (Err(SendError::Unreachable), Ok(())));
}

#[tokio::test]
async fn host_without_recovery_counts_the_packets_for_it() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    let message = vec![1_u8];
    let body = postcard::to_allocvec(&(RECOVERY_BODY, message)).unwrap();
    let packet = Packet::decode(&wire_packet(&[7; 16], 2, body)).unwrap();
    let host = cluster.nodes[&1].host();
    let received = host.transport_handle().receive(packet);
    assert!(matches!(received, Err(ReceiveError::UnknownGroup)));
    assert_eq!(host.status().packets_dropped, 1);
}

#[tokio::test]
async fn closed_port_can_be_bound_again_at_once() {
    let address = common::free_address();
    for _ in 0..2 {
        let listening = raft_rocks_driver_grpc::listen(HostOptions::new(&address), None);
        let (_host, port) = listening.await.unwrap();
        // The yield lets the server begin to accept connections.
        tokio::task::yield_now().await;
        port.close().await;
    }
}
