//! Nodes within the tonic server of an application.

use raft_rocks_grpc::{AdminClient, ErrorKind, Machine, Node, Party};
use tokio::task::JoinHandle;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Server, ServerTlsConfig};

use crate::admin::connect;
use crate::echo::{Echo, patterned};
use crate::steady::{COMMAND_BYTES_MAX, assert_fails, form, in_time, steady, steady_of};

/// Serves the routes of a node with tonic's default limits, until the node has stopped.
pub fn serve<M: Machine>(node: &Node<M>, tls: Option<ServerTlsConfig>) -> JoinHandle<()> {
    let mut server = Server::builder();
    if let Some(tls) = tls {
        server = server.tls_config(tls).unwrap();
    }
    let router = server.add_routes(node.routes());
    let incoming = TcpIncoming::bind(node.status().address.parse().unwrap()).unwrap();

    let node = node.clone();
    let end = async move { drop(node.stopped().await) };
    let serving = router.serve_with_incoming_shutdown(incoming.with_nodelay(Some(true)), end);
    tokio::spawn(async { serving.await.unwrap() })
}

#[tokio::test]
async fn default_server_carries_the_largest_command_and_ends_with_its_node() {
    for mut cluster in [steady_of::<Echo>(2), steady_of(2).with_tls()] {
        let mut servers = Vec::new();
        for number in [1, 2] {
            let node = cluster
                .start_with(number, cluster.options(number).without_listener())
                .await;
            let tls = cluster.tls(Party::Node(number));
            servers.push(serve(&node, tls.map(|tls| tls.server_config())));
        }
        form(&cluster).await;

        let largest = patterned(COMMAND_BYTES_MAX);
        let client = connect(&cluster, 2).await;
        assert!(client.propose(&*largest).await.unwrap() == largest.repeat(2));

        cluster.node(1).shutdown().await.unwrap();
        in_time(&mut servers[0]).await.unwrap();
    }
}

#[tokio::test]
async fn node_with_tls_refuses_the_calls_of_a_server_without_it() {
    let mut cluster = steady(1).with_tls();
    let node = cluster
        .start_with(1, cluster.options(1).without_listener())
        .await;
    serve(&node, None);

    let result = AdminClient::connect(&cluster.addresses[&1], None).await;
    assert_fails(result, ErrorKind::PermissionDenied, "Tls::server_config");
}
