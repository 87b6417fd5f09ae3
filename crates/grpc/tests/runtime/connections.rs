//! Connections that stay open, but lead to another node or nowhere.

use std::collections::BTreeMap;

use raft_rocks_grpc::{AdminClient, Consistency, ErrorKind};
use raft_rocks_testkit::until;

use crate::cluster::{Cluster, TICK, customize, new_address, prepared, wait_for};
use crate::failovers::without_timeouts;
use crate::machine::count;
use crate::operator::{SHORT_TIMEOUT, assert_never, quick_elections, write};
use crate::own_server::serve_at;
use crate::proxy::{Proxy, Relay, SMALL_BYTES_MAX};
use crate::steady::{COMMAND_BYTES_MAX, assert_fails, begin, form, steady};

/// The proxy in front of a node, and the address behind it.
struct Front {
    proxy: Proxy,
    listen: String,
}

/// Forms a cluster whose nodes announce the addresses of proxies.
async fn form_behind_proxies(cluster: &mut Cluster) -> BTreeMap<u64, Front> {
    let mut fronts = BTreeMap::new();
    for number in 1..=cluster.seeds().len() as u64 {
        let listen = new_address();
        let proxy = Proxy::new(std::slice::from_ref(&listen)).await;
        cluster.set_address(number, proxy.address.clone());
        fronts.insert(number, Front { proxy, listen });
    }

    cluster.set_seeds(Vec::from_iter(
        fronts.values().map(|front| front.proxy.address.clone()),
    ));
    for (number, front) in &fronts {
        let options = cluster.options(*number).listen_on(&front.listen);
        cluster.start_with(*number, options).await;
    }
    form(cluster).await;
    fronts
}

/// Regression: the cluster stood still until an HTTP/2 ping failed, after 350 s.
#[tokio::test]
async fn cluster_replaces_connections_that_swallow_data() {
    let mut cluster = prepared(3).with_tls();
    let fronts = form_behind_proxies(&mut cluster).await;
    write_on_each_node(&cluster).await;

    for relay in [Relay::Nothing, Relay::OnlyResponses] {
        for front in fronts.values() {
            front.proxy.set_open_connections(relay);
        }
        write_on_each_node(&cluster).await;
    }
}

/// Repeats each command, because the elections that dead connections cause can outlast its timeout.
async fn write_on_each_node(cluster: &Cluster) {
    for node in cluster.nodes().values() {
        let node = node.with_timeout(100 * TICK);
        until("a command", async || node.propose("x").await.ok()).await;
    }
}

/// The first attempt is lost with its connection. A fence on the next connection settles it.
#[tokio::test]
async fn forwarded_command_is_applied_once_although_its_connection_breaks() {
    let mut cluster = steady(2);
    let fronts = form_behind_proxies(&mut cluster).await;
    let follower = cluster.node(2);
    assert_eq!(follower.propose("x").await.unwrap(), 1);

    fronts[&1].proxy.set_open_connections(Relay::Close);

    assert_eq!(follower.propose("x").await.unwrap(), 2);
    assert_eq!(count(cluster.node(1), "x").await, 2);
}

/// The leader's streams end, but its port accepts connections.
#[tokio::test]
async fn broken_connections_of_a_running_leader_cause_no_election() {
    let mut cluster = steady(3);
    let fronts = form_behind_proxies(&mut cluster).await;
    let term = cluster.node(1).status().leading_term;

    for front in fronts.values() {
        front.proxy.set_open_connections(Relay::Close);
    }
    for node in cluster.nodes().values() {
        node.propose("x").await.unwrap();
    }

    assert_never(cluster.node(1), SHORT_TIMEOUT, |status| {
        status.leading_term != term
    })
    .await;
}

/// The proxy accepts connections, like a leader's port after a quick restart.
///
/// Regression: the followers waited for an election timeout.
#[tokio::test]
async fn restart_of_the_leader_is_noticed_without_a_refused_connection() {
    let mut cluster = prepared(3);
    customize(&mut cluster, without_timeouts);
    let fronts = form_behind_proxies(&mut cluster).await;
    write_on_each_node(&cluster).await;

    cluster.kill(1).await;
    let options = cluster.options(1).listen_on(&fronts[&1].listen);
    cluster.start_with(1, options).await;

    write(cluster.node(3), "y").await;
}

/// For a while, the leader's address leads to node 3, as after an exchange of IP addresses.
///
/// Regression: the follower kept that connection, and its commands failed until the next handover.
#[tokio::test]
async fn follower_replaces_a_connection_to_another_node_than_its_leader() {
    let mut cluster = steady(3);
    let fronts = form_behind_proxies(&mut cluster).await;
    let follower = cluster.node(2);
    write(follower, "x").await;

    let proxy = &fronts[&1].proxy;
    proxy.set_target(&fronts[&3].listen);
    proxy.set_open_connections(Relay::Close);
    until("a refusal by node 3", async || {
        let result = follower.with_timeout(SHORT_TIMEOUT).promote(2).await;
        result
            .err()
            .filter(|error| error.to_string().contains("has the Raft id"))
    })
    .await;

    proxy.set_target(&fronts[&1].listen);
    write(follower, "y").await;
    assert!(count(follower, "y").await > 0);
}

/// The command needs more than twice as long as a connection may be silent.
#[tokio::test]
async fn slow_connection_carries_the_largest_command() {
    let mut cluster = prepared(1);
    customize(&mut cluster, quick_elections);
    let mut cluster = cluster.formed().await;

    let listen = new_address();
    let proxy = Proxy::new(std::slice::from_ref(&listen)).await;
    proxy.set_new_connections(Relay::Slowly);
    cluster.set_address(2, proxy.address.clone());
    let options = cluster.options(2).listen_on(listen).learner();
    let learner = cluster.start_with(2, options).await;
    wait_for(&learner, |status| status.voters() == [1]).await;

    let mut incompressible = fastrand::Rng::with_seed(1);
    let command = Vec::from_iter((0..COMMAND_BYTES_MAX).map(|_| incompressible.u8(..)));
    cluster.node(1).propose(command).await.unwrap();

    let index = cluster.node(1).status().raft.unwrap().applied_index;
    wait_for(&learner, |status| {
        status.raft.as_ref().unwrap().applied_index >= index
    })
    .await;
}

#[tokio::test]
async fn client_connects_again_after_a_call_without_a_response() {
    let cluster = steady(1).formed().await;
    let proxy = Proxy::new(&cluster.seeds()).await;
    let client = AdminClient::connect(&proxy.address, None).await.unwrap();

    proxy.set_open_connections(Relay::Nothing);
    let result = client.with_timeout(SHORT_TIMEOUT).status().await;
    assert_fails(result, ErrorKind::Unavailable, "no response");

    client.status().await.unwrap();
    assert_eq!(proxy.connection_count(), 2);
}

/// Regression: heartbeats and their responses waited behind large commands, which caused elections.
#[tokio::test]
async fn reads_pass_a_large_command_that_is_stuck_on_its_way() {
    for proposer in [1, 2] {
        let mut cluster = steady(2);
        let fronts = form_behind_proxies(&mut cluster).await;
        write_on_each_node(&cluster).await;

        let proxy = &fronts[&(3 - proposer)].proxy;
        proxy.set_open_connections(Relay::OnlySmall);
        proxy.set_new_connections(Relay::Nothing);
        let stuck_bytes = proxy.client_bytes() + 2 * SMALL_BYTES_MAX;

        let _command = begin(cluster.node(proposer).propose(vec![1; 3 << 20]));
        until("a stuck command", async || {
            (proxy.client_bytes() >= stuck_bytes).then_some(())
        })
        .await;

        // Each read needs a heartbeat and its response.
        for node in cluster.nodes().values() {
            node.rows(Consistency::Linearizable).await.unwrap();
        }
    }
}

/// The leader gets no update of an HTTP/2 window, as during a long round trip.
///
/// Regression: it sent only 1 MiB per round trip.
#[tokio::test]
async fn leader_sends_its_whole_window_without_a_response_of_the_server() {
    for has_own_server in [false, true] {
        let mut cluster = steady(1).formed().await;
        let listen = new_address();
        let proxy = Proxy::new(std::slice::from_ref(&listen)).await;
        cluster.set_address(2, &proxy.address);

        let options = cluster.options(2).learner();
        if has_own_server {
            let learner = cluster.start_with(2, options.without_listener()).await;
            serve_at(&learner, &listen, None);
        } else {
            cluster.start_with(2, options.listen_on(&listen)).await;
        }
        cluster.node(2).propose("x").await.unwrap();

        proxy.set_open_connections(Relay::OnlyRequests);
        proxy.set_new_connections(Relay::Nothing);
        for _ in 0..2 {
            let command = vec![1; COMMAND_BYTES_MAX];
            let applied = cluster.node(1).propose_with_index(command).await.unwrap();
            cluster.node(2).wait_for_index(applied.index).await.unwrap();
        }
    }
}
