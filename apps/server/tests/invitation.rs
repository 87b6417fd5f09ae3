//! Nodes that wait for an invitation, which each protocol can send.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod common;

use common::{Cluster, Connect, free_address, until};
use raft_rocks_server::instance::Instance;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

/// A node that starts once it is invited.
struct Waiting {
    peers: String,
    http: String,
    starting: JoinHandle<anyhow::Result<Instance>>,
}

impl Waiting {
    async fn start(cluster: &Cluster, id: u64) -> Self {
        let mut settings = cluster.settings_of_newcomer(id);
        settings.config.id = None;
        settings.config.http_listen = free_address();
        let waiting = Waiting {
            peers: settings.config.peer_listen.clone(),
            http: settings.config.http_listen.clone(),
            starting: tokio::spawn(Instance::start(settings)),
        };
        until("the node waits", || async {
            let response = reqwest::get(format!("http://{}/readyz", waiting.http)).await;
            let cause = response.ok()?.text().await.unwrap();
            cause.starts_with("waiting").then_some(())
        })
        .await;
        waiting
    }

    /// Waits until the node has joined and returns its id.
    async fn joined(self, cluster: &mut Cluster) -> u64 {
        let instance = self.starting.await.unwrap().unwrap();
        let id = instance.node().status().number.unwrap();
        cluster.nodes.insert(id, instance);
        id
    }
}

/// Returns whether node 1 knows a node as a voter.
async fn is_voter(cluster: &Cluster, id: u64) -> bool {
    cluster.nodes[&1].node().status().voters().contains(&id)
}

async fn post(url: String, body: Value) -> (u16, Value) {
    let asked = reqwest::Client::new().post(url);
    let asked = asked.header("content-type", "application/json");
    let answer = asked.body(body.to_string()).send().await.unwrap();
    let status = answer.status().as_u16();
    let text = answer.text().await.unwrap();
    (status, serde_json::from_str(&text).unwrap_or(Value::Null))
}

#[tokio::test(flavor = "multi_thread")]
async fn member_invites_waiting_node() {
    let mut cluster = Cluster::of(1).await;
    let mut client = cluster.client(1).await;
    let http = cluster.nodes[&1].http_address().unwrap();

    let waiting = Waiting::start(&cluster, 2).await;
    let add = format!("RAFTADDPEER {}", waiting.peers);
    assert_eq!(client.run::<String>(&add).await, "OK");
    // The reply comes only after the promotion.
    assert!(is_voter(&cluster, 2).await);
    assert_eq!(waiting.joined(&mut cluster).await, 2);
    assert_eq!(client.run::<String>(&add).await, "OK");

    let waiting = Waiting::start(&cluster, 7).await;
    let body = json!({ "address": waiting.peers, "id": 7, "voter": true });
    let (status, answer) = post(format!("http://{http}/cluster/members"), body).await;
    assert_eq!((status, &answer["id"]), (200, &json!(7)), "{answer}");
    assert!(is_voter(&cluster, 7).await);
    assert_eq!(waiting.joined(&mut cluster).await, 7);

    let waiting = Waiting::start(&cluster, 9).await;
    let body = json!({ "id": 9, "host": waiting.peers });
    let (_, answer) = post(format!("http://{http}/raft/api/addNode"), body).await;
    assert_eq!(answer["code"], "000000", "{answer}");
    assert_eq!(waiting.joined(&mut cluster).await, 9);
    let mut last = cluster.client(9).await;
    assert_eq!(last.run::<String>("SET a 1").await, "OK");
    drop((client, last));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invitation_of_other_nodes_fails() {
    let cluster = Cluster::of(1).await;
    let mut client = cluster.client(1).await;
    client
        .fails(&format!("RAFTADDPEER {}", free_address()))
        .await;

    // A member of another cluster cannot be invited either.
    let other = Cluster::of(1).await;
    let address = other.nodes[&1].peer_address();
    client.fails(&format!("RAFTADDPEER {address}")).await;
    drop(client);
    other.shutdown().await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_ignores_await_invitation_after_restart() {
    let mut cluster = Cluster::of(1).await;
    let waiting = Waiting::start(&cluster, 2).await;
    let mut client = cluster.client(1).await;
    let add = format!("RAFTADDPEER {}", waiting.peers);
    assert_eq!(client.run::<String>(&add).await, "OK");
    let mut settings = cluster.settings_of_newcomer(2);
    settings.config.peer_listen = waiting.peers.clone();
    assert_eq!(waiting.joined(&mut cluster).await, 2);

    cluster.kill(2).await;
    let back = Instance::start(settings).await.unwrap();
    assert_eq!(back.node().status().number.unwrap(), 2);
    drop(client);
    cluster.nodes.insert(2, back);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn raftaddpeer_promotes_a_learner() {
    let mut cluster = Cluster::of(1).await;
    let waiting = Waiting::start(&cluster, 2).await;
    let add = format!("RAFTADDPEER {}", waiting.peers);

    let body = json!({ "address": waiting.peers, "voter": false });
    let (status, answer) = post(cluster.url(1, "/cluster/members"), body).await;
    assert_eq!(status, 200, "{answer}");
    let id = waiting.joined(&mut cluster).await;
    assert!(!is_voter(&cluster, id).await);

    // The request can time out on a busy machine.
    until("the promotion", async || {
        let mut client = cluster.client(1).await;
        client.try_run::<String>(&add).await.ok()?;
        is_voter(&cluster, id).await.then_some(())
    })
    .await;
    cluster.shutdown().await;
}
