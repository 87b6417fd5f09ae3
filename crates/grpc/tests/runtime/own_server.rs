//! Nodes within the tonic server of an application.

use std::time::Duration;

use raft_rocks_grpc::{AdminClient, ErrorKind, Machine, Node, Party, Tls};
use raft_rocks_node::MachineResult;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tonic::transport::server::TcpIncoming;

use crate::admin::connect;
use crate::echo::{Echo, patterned};
use crate::steady::{COMMAND_BYTES_MAX, assert_fails, form, in_time, steady, steady_of};

/// The time in which the calls of clients can end after the stop of the node.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Runs a server whose shutdown begins with the stop of the node. Returns the cause of that stop.
async fn serve_until_stop<M>(
    node: &Node<M>,
    serving: impl Future<Output = Result<(), tonic::transport::Error>>,
) -> MachineResult<()> {
    // tonic alone would wait forever for a client that is frozen, or keeps a stream open.
    let deadline = async {
        drop(node.stopped().await);
        tokio::time::sleep(GRACE_PERIOD).await;
    };
    tokio::select! {
        result = serving => result?,
        () = deadline => {}
    }
    Ok(node.stopped().await?)
}

/// Serves the routes of a node as the guide does, until the node has stopped.
pub fn serve<M: Machine>(node: &Node<M>, tls: Option<Tls>) -> JoinHandle<()> {
    serve_at(node, &node.status().address, tls)
}

pub fn serve_at<M: Machine>(node: &Node<M>, address: &str, tls: Option<Tls>) -> JoinHandle<()> {
    let router = node.server_builder().add_routes(node.routes());
    let listener = std::net::TcpListener::bind(address).unwrap();
    listener.set_nonblocking(true).unwrap();
    let listener = TcpListener::from_std(listener).unwrap();

    let node = node.clone();
    tokio::spawn(async move {
        let stop = async { drop(node.stopped().await) };
        let result = if let Some(tls) = tls {
            let serving = router.serve_with_incoming_shutdown(tls.incoming(listener), stop);
            serve_until_stop(&node, serving).await
        } else {
            let port = TcpIncoming::from(listener).with_nodelay(Some(true));
            serve_until_stop(&node, router.serve_with_incoming_shutdown(port, stop)).await
        };
        result.unwrap();
    })
}

/// Regression: the guide's server kept running after the shutdown of its node.
#[tokio::test]
async fn server_ends_by_its_deadline_although_a_client_stays() {
    let mut cluster = steady(1);
    let options = cluster.options(1).without_listener();
    let node = cluster.start_with(1, options).await;
    let server = serve(&node, None);

    // This client begins HTTP/2, and then ignores the server's request to end.
    let mut client = TcpStream::connect(&cluster.address(1)).await.unwrap();
    let preface_and_settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    client.write_all(preface_and_settings).await.unwrap();
    client.read_u8().await.unwrap();

    node.shutdown().await.unwrap();
    in_time(server).await.unwrap();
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
            servers.push(serve(&node, tls));
        }
        form(&cluster).await;

        let largest = patterned(COMMAND_BYTES_MAX);
        assert!(cluster.node(2).propose(&*largest).await.unwrap() == largest.repeat(2));
        connect(&cluster, 2).await.snapshot().await.unwrap();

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

    let result = AdminClient::connect(&cluster.address(1), None).await;
    assert_fails(result, ErrorKind::PermissionDenied, "Tls::incoming");
}
