//! Routine actions of an orchestrator that must not create a second cluster.

use std::net::{Ipv6Addr, SocketAddr};

use raft_rocks_grpc::{ErrorKind, NewMember, Node, Options, Phase};
use raft_rocks_testkit::until;

use crate::cluster::{Cluster, TICK, fast_options, new_address, prepared};
use crate::logging::warning;
use crate::machine::Counter;
use crate::operator::{has, write};
use crate::own_server::serve;
use crate::proxy::Proxy;
use crate::steady::{assert_fails, form, steady};

/// A name that only the tests resolve.
const SERVICE: &str = "db.test:7482";

/// Forms a cluster whose only seed is node 1. The long election timeout keeps the others from
/// sending any message after its loss.
async fn cluster_with_one_seed() -> Cluster {
    let mut cluster = steady(1).with_tls();
    for number in 1..=3 {
        cluster.start(number).await;
    }
    form(&cluster).await;
    write(cluster.node(1), "x").await;
    cluster
}

/// Returns options whose only seed is a name with these addresses.
fn options_with_service(cluster: &Cluster, number: u64, sockets: &[SocketAddr]) -> Options {
    let options = cluster.options(number).insecure().seeds([SERVICE]);
    options.resolve(SERVICE, sockets.iter().copied())
}

fn sockets(cluster: &Cluster) -> Vec<SocketAddr> {
    Vec::from_iter(cluster.seeds().iter().map(|seed| seed.parse().unwrap()))
}

async fn assert_init_lacks_evidence(node: &Node<Counter>, reason: &str) {
    // Only a busy machine ends the request before its first attempt has a result.
    let init = async || {
        let error = node.with_timeout(60 * TICK).init().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        error.to_string().contains(reason).then_some(())
    };
    until(reason, init).await;
}

/// Regression: the repeated job created a second cluster, as the node's log had advised.
#[tokio::test]
async fn only_seed_refuses_init_after_the_loss_of_its_store() {
    let mut cluster = cluster_with_one_seed().await;
    cluster.node(1).hand_over_to(2).await.unwrap();
    cluster.wipe(1).await;
    let node = cluster.start(1).await;

    let error = assert_fails(node.init().await, ErrorKind::AlreadyExists, "invite it");
    let names_caller = |number| error.to_string().contains(&cluster.address(number));
    assert!(names_caller(2) || names_caller(3), "{error}");
    assert_eq!(node.status().phase, Phase::Empty);

    let invited = NewMember::voter(cluster.address(1));
    assert_eq!(cluster.node(3).add(invited).await.unwrap(), 1);
    assert!(has(&node, "x").await);
}

/// The lost node has led, so the others are followers without any message to send.
#[tokio::test]
async fn neither_a_wiped_leader_nor_a_node_with_that_seed_accepts_init() {
    let mut cluster = cluster_with_one_seed().await;
    cluster.wipe(1).await;

    for number in [1, 4] {
        let result = cluster.start(number).await.init().await;
        assert_fails(result, ErrorKind::AlreadyExists, "lost its store");
    }
}

/// Regression: the seed did not know node 2, and advised and accepted a second `init`.
#[tokio::test]
async fn seed_refuses_init_after_that_of_a_node_which_is_no_seed() {
    let mut cluster = prepared(1);
    let seed = cluster.start(1).await;
    cluster.start(2).await.init().await.unwrap();

    warning(&cluster.address(1), "add the caller to its seeds").await;
    assert_fails(seed.init().await, ErrorKind::AlreadyExists, "node 2 at");
}

#[tokio::test]
async fn init_succeeds_once_the_calling_cluster_is_stopped() {
    let mut cluster = cluster_with_one_seed().await;
    cluster.wipe(1).await;
    let node = cluster.start(1).await;
    assert_fails(
        node.init().await,
        ErrorKind::AlreadyExists,
        "stop its nodes",
    );

    cluster.kill(2).await;
    cluster.kill(3).await;

    // A last call can still be on its way.
    until("a new cluster", async || node.init().await.ok()).await;
}

#[tokio::test]
async fn log_suggests_no_init_that_the_node_would_refuse() {
    let mut cluster = cluster_with_one_seed().await;
    cluster.wipe(1).await;
    cluster.start(1).await;

    let waits = format!("{} waits", cluster.address(1));
    let line = warning(&waits, "lost its store").await;
    assert!(!line.contains("run init"), "{line}");
}

#[tokio::test]
async fn init_waits_for_callers_unless_the_system_has_chosen_the_port() {
    let mut cluster = prepared(0);
    let slow_tick = std::time::Duration::from_secs(60);

    let known = fast_options(&new_address()).tick(slow_tick);
    let node = cluster.start_with(1, known).await;
    assert_init_lacks_evidence(&node, "has listened for only").await;

    let chosen = fast_options("127.0.0.1:0").tick(slow_tick);
    cluster.start_with(2, chosen).await.init().await.unwrap();
}

#[tokio::test]
async fn init_waits_for_the_server_of_the_application() {
    let mut cluster = prepared(1);
    let options = cluster.options(1).without_listener();
    let node = cluster.start_with(1, options).await;
    assert_init_lacks_evidence(&node, "serve its port").await;

    serve(&node, None);
    node.init().await.unwrap();
}

/// Regression: each node asked only one address of the name, so no node joined, and a second `init`
/// succeeded. The name also has an address in an IP family that no node uses.
#[tokio::test]
async fn nodes_ask_all_addresses_of_a_seed() {
    let mut cluster = prepared(3);
    let mut sockets = sockets(&cluster);
    sockets.push(SocketAddr::new(
        Ipv6Addr::LOCALHOST.into(),
        sockets[0].port(),
    ));

    for number in [1, 2] {
        let options = options_with_service(&cluster, number, &sockets);
        cluster.start_with(number, options).await;
    }
    assert_init_lacks_evidence(cluster.node(2), &cluster.address(3)).await;

    let options = options_with_service(&cluster, 3, &sockets);
    cluster.start_with(3, options).await.init().await.unwrap();

    let second = cluster.node(1).init().await;
    assert_fails(second, ErrorKind::AlreadyExists, "already belongs");
    cluster.wait_for_voters(&[1, 2, 3]).await;
}

/// Regression: concurrent inits behind a balancer created several clusters.
#[tokio::test]
async fn load_balancer_serves_for_joins_but_not_for_init() {
    let mut cluster = prepared(3);
    let balancer = Proxy::new(&cluster.seeds()).await;
    cluster.set_seeds(vec![balancer.address.clone()]);
    for number in 1..=3 {
        cluster.start(number).await;
    }
    assert_init_lacks_evidence(cluster.node(1), "as a load balancer would").await;

    cluster.kill(1).await;
    let direct = cluster
        .options(1)
        .seeds([1, 2, 3].map(|number| cluster.address(number)));
    cluster.start_with(1, direct).await.init().await.unwrap();
    cluster.wait_for_voters(&[1, 2, 3]).await;
}
