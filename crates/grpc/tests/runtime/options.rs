//! Invalid and extreme options.

use std::time::Duration;

use raft_rocks_grpc::{ErrorKind, NewMember, Node, Options, Party, proto};
use tonic::transport::server::TcpConnectInfo;

use crate::admin::connect;
use crate::cluster::{customize, fast_options};
use crate::machine::{Counter, count};
use crate::steady::{assert_fails, single, steady, without_elections};

/// An address that is reserved for documentation. No test connects to it.
const REMOTE: &str = "192.0.2.1:7482";

#[tokio::test]
async fn invalid_options_are_refused_before_the_directory_is_created() {
    let cluster = steady(1).with_tls();
    let tls = |party| cluster.tls(party).unwrap();
    let valid = || Options::new("127.0.0.1:0");

    let malformed_addresses = [
        (Options::new(""), "HOST:PORT"),
        (Options::new("localhost"), "HOST:PORT"),
        (Options::new("a\n\u{1b}b:1"), r"a\n\u001bb:1"),
        (Options::new("http://localhost:1"), "HOST:PORT"),
        (Options::new("localhost:65536"), "HOST:PORT"),
        (valid().seeds(["localhost:1,localhost:2"]), "HOST:PORT"),
    ];

    let unusable_addresses = [
        (Options::new("0.0.0.0:1").insecure(), "listen_on"),
        (Options::new("[::]:1").insecure(), "listen_on"),
        (Options::new(REMOTE), "beyond loopback"),
        (
            Options::new("db.example:1").without_listener(),
            "beyond loopback",
        ),
        (valid().listen_on("0.0.0.0:0"), "beyond loopback"),
        (valid().seeds([REMOTE]), "beyond loopback"),
        (valid().without_listener(), "no other node can connect"),
    ];

    let identities = [
        (valid().number(0), "start at 1"),
        (valid().tls(tls(Party::Client)), "belongs to a client"),
        (
            valid().number(1).tls(tls(Party::Node(2))),
            "belongs to node 2",
        ),
    ];

    let limits = [
        (valid().tick(Duration::ZERO), "1 ms to 1 min"),
        (valid().tick(Duration::MAX), "1 ms to 1 min"),
        (valid().metadata([0; 1025]), "at most 1024"),
        (
            valid().node_config(|config| config.envelope_bytes_max += 1),
            "limit of gRPC",
        ),
        (
            valid().node_config(|config| config.raft.election_tick = 0),
            "election tick",
        ),
    ];

    let cases = malformed_addresses
        .into_iter()
        .chain(unusable_addresses)
        .chain(identities)
        .chain(limits);
    for (options, reason) in cases {
        let start = Node::start(cluster.dir(1), Counter, options).await;
        assert_fails(start, ErrorKind::InvalidInput, reason);
        assert!(!cluster.dir(1).exists());
    }
}

#[tokio::test]
async fn localhost_is_loopback_in_any_case() {
    let (mut cluster, first) = single().await;
    let seed = first.status().address.replace("127.0.0.1", "LOCALHOST");

    cluster
        .start_with(2, cluster.options(2).seeds([seed]))
        .await;
    cluster.wait_for_voters(&[1, 2]).await;
}

#[tokio::test]
async fn address_beyond_loopback_needs_tls_or_the_insecure_option() {
    let (mut cluster, node) = single().await;
    let invitation = node.add(NewMember::voter(REMOTE)).await;
    assert_fails(invitation, ErrorKind::InvalidInput, "beyond loopback");

    let options = fast_options(REMOTE).listen_on("127.0.0.1:0");
    let tls = steady(1).with_tls().tls(Party::Node(3)).unwrap();
    cluster.start_with(2, options.clone().insecure()).await;
    cluster.start_with(3, options.tls(tls)).await;
}

/// The server of an application can listen on more interfaces than the node's address says.
#[tokio::test]
async fn routes_without_tls_refuse_a_caller_beyond_loopback() {
    let (_cluster, node) = single().await;
    let mut request = tonic::Request::new(proto::Empty {});
    request.extensions_mut().insert(TcpConnectInfo {
        local_addr: None,
        remote_addr: REMOTE.parse().ok(),
    });

    let mut client = proto::admin_client::AdminClient::new(node.routes());
    let status = client.status(request).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::PermissionDenied);
    assert!(status.message().contains("beyond loopback"), "{status}");
}

#[tokio::test]
async fn start_refuses_a_port_or_a_directory_in_use() {
    let (cluster, node) = single().await;

    let same_port = Node::start(cluster.dir(2), Counter, cluster.options(1)).await;
    assert_fails(same_port, ErrorKind::Failed, "free port");
    let same_dir = Node::start(cluster.dir(1), Counter, cluster.options(2).number(1)).await;
    same_dir.unwrap_err();

    node.propose("x").await.unwrap();
}

#[tokio::test]
async fn nodes_announce_the_ports_that_the_system_has_chosen() {
    let mut cluster = steady(0);
    let options = without_elections(fast_options("127.0.0.1:0"));

    let first = cluster.start_with(1, options.clone()).await;
    first.init().await.unwrap();
    cluster
        .start_with(2, options.seeds([first.status().address]))
        .await;
    cluster.wait_for_voters(&[1, 2]).await;
}

#[tokio::test]
async fn timeouts_can_be_zero_or_endless() {
    let mut cluster = steady(2);
    customize(&mut cluster, |options| {
        without_elections(options).timeout(Duration::MAX)
    });
    let cluster = cluster.formed().await;

    for (number, node) in cluster.nodes() {
        let hasty = node.with_timeout(Duration::ZERO).propose("x").await;
        assert_fails(hasty, ErrorKind::Unavailable, "timed out");
        assert_eq!(node.propose("x").await.unwrap(), *number);
    }

    let client = connect(&cluster, 2).await.with_timeout(Duration::MAX);
    client.promote(2).await.unwrap();
    assert_eq!(count(cluster.node(2), "x").await, 2);
    cluster.node(1).shutdown().await.unwrap();
}
