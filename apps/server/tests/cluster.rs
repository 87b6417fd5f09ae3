//! Clusters: replication, failover, membership and snapshots.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod common;

use std::time::Duration;

use common::{Client, Cluster, Connect, until};
use raft_rocks_grpc::certs::Authority;
use raft_rocks_grpc::{Party, Tls};
use raft_rocks_server::instance::Instance;
use raft_rocks_server::service::address::client_address;
use raft_rocks_server::settings::config::{Backend, ReadConsistency, Redirect};
use raft_rocks_server::testing::admin_client;

type Text = Option<String>;

const DAY_MS: i64 = 86_400_000;

#[tokio::test(flavor = "multi_thread")]
async fn cluster_keeps_data_after_loss_of_leader() {
    for backend in [Backend::Rocksdb, Backend::Memory] {
        let mut cluster = Cluster::default();
        cluster.configure = Box::new(move |settings| {
            settings.config.backend = backend;
            // On a busy machine, the largest request can take longer than the election timeout of
            // other tests.
            settings.config.tick_ms = 100;
        });
        cluster.start_all(3).await;
        let leader = cluster.leader().await;
        let follower = cluster.follower().await;

        let mut client = cluster.client(follower).await;
        for n in 1..=50 {
            assert_eq!(client.run::<i64>("INCR n").await, n);
            // Reads at a follower are linearizable too.
            assert_eq!(client.run::<i64>("GET n").await, n);
        }
        client.run::<()>("SET k v EX 1000").await;

        // These are the largest request, and a forwarded reply of the largest size.
        let large = "x".repeat(1 << 20);
        let half = "y".repeat(1_000_000);
        client.run::<()>(&format!("MSET l {half} m {half}")).await;
        client.run::<()>(&format!("SET l {large}")).await;
        assert_eq!(client.run::<Text>("SET l small GET").await, Some(large));

        cluster.kill(leader).await;
        let mut other = cluster.client(follower).await;
        until("the last write", || {
            let mut connection = other.connection().clone();
            async move {
                let mut get = redis::cmd("GET");
                let found = get.arg("n").query_async::<Text>(&mut connection).await;
                found.ok().flatten().filter(|n| n == "50")
            }
        })
        .await;
        assert_eq!(other.run::<i64>("INCR n").await, 51);

        cluster.start(leader).await;
        let mut back = cluster.client(leader).await;
        assert_eq!(back.run::<i64>("GET n").await, 51);
        let left = back.run::<i64>("TTL k").await;
        assert!((900..=1_000).contains(&left), "{left}");

        drop((client, other, back));
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_keeps_data_after_restart_of_all_nodes() {
    let mut cluster = Cluster::of(3).await;
    let mut client = cluster.client(2).await;
    client.run::<()>("MSET a 1 b 2").await;
    client.run::<()>("SET c 3 EX 1000").await;

    for id in 1..=3 {
        cluster.kill(id).await;
    }
    for id in 1..=3 {
        cluster.start(id).await;
    }

    for id in 1..=3 {
        let mut client = cluster.client(id).await;
        let values: Vec<Text> = client.run("MGET a b c").await;
        let values: Vec<String> = values.into_iter().flatten().collect();
        assert_eq!(values, ["1", "2", "3"]);
        assert_eq!(client.run::<i64>("DBSIZE").await, 3);
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_expire_on_all_nodes() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| settings.config.consistency = ReadConsistency::Low);
    cluster.start_all(3).await;
    let mut client = cluster.client(2).await;
    client.run::<()>("SET stays v").await;
    for n in 0..20 {
        client.run::<()>(&format!("SET gone{n} v PX 50")).await;
    }

    for id in 1..=3 {
        let client = cluster.client(id).await;
        let client = tokio::sync::Mutex::new(client);
        until("the purge of expired keys", || async {
            let size: i64 = client.lock().await.run("DBSIZE").await;
            (size == 1).then_some(())
        })
        .await;
        let mut client = client.into_inner();
        assert_eq!(client.run::<Vec<String>>("KEYS *").await, ["stays"]);
    }
    cluster.shutdown().await;
}

/// Starts a node with other addresses, as on another machine, and waits until all running nodes
/// know them.
async fn start_elsewhere(cluster: &mut Cluster, id: u64) {
    let mut settings = cluster.settings(id);
    settings.config.listen = common::free_address();
    settings.config.peer_listen = common::free_address();
    let clients = settings.config.listen.clone();
    let peers = settings.config.peer_listen.clone();
    let moved = tokio::spawn(Instance::start(settings));

    let operator = admin_client(&peers, None).await.unwrap();
    operator.confirm_move().await.unwrap();
    cluster.nodes.insert(id, moved.await.unwrap().unwrap());

    until("readiness", || async {
        let ready = reqwest::get(cluster.url(id, "/readyz")).await.unwrap();
        ready.status().is_success().then_some(())
    })
    .await;

    until("the new addresses at all nodes", || async {
        for node in cluster.nodes.values() {
            let members = node.node().status().members;
            let known = members.into_iter().find(|member| member.number == id)?;
            if known.address != peers || client_address(&known.into()) != clients {
                return None;
            }
        }
        Some(())
    })
    .await;
}

async fn transfer_leadership(cluster: &Cluster, to: u64) {
    until("the transfer", || async {
        cluster.nodes[&to].node().hand_over_to(to).await.ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_can_move_one_at_a_time() {
    let mut cluster = Cluster::of(3).await;
    cluster.client(1).await.run::<()>("SET k v").await;
    for id in 1..=3 {
        cluster.leader().await;
        cluster.kill(id).await;
        start_elsewhere(&mut cluster, id).await;
        // The leader reaches it at the new address.
        transfer_leadership(&cluster, id).await;
        let mut client = cluster.client(id).await;
        assert_eq!(client.run::<String>("GET k").await, "v");
    }
    cluster.shutdown().await;
}

/// The leader and this member know each other's old address only. The third member has not moved,
/// and knows the leader's new one.
#[tokio::test(flavor = "multi_thread")]
async fn moved_member_finds_a_leader_that_moved_while_it_was_down() {
    let mut cluster = Cluster::of(3).await;
    cluster.kill(2).await;
    cluster.kill(1).await;
    start_elsewhere(&mut cluster, 1).await;
    transfer_leadership(&cluster, 1).await;
    start_elsewhere(&mut cluster, 2).await;
    cluster.shutdown().await;
}

/// The state's time never goes back. If a leader whose clock is a day ahead stamped one command, no
/// key would expire for a day afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn leader_with_wrong_clock_changes_no_expiry() {
    let mut cluster = Cluster::of(3).await;
    let wrong = cluster.follower().await;
    cluster.kill(wrong).await;
    cluster.configure = Box::new(|settings| settings.clock_error_ms = DAY_MS);
    cluster.start(wrong).await;
    cluster.until_voter(wrong).await;

    let mut client = cluster.client(wrong).await;
    client.run::<()>("SET stays v EX 3600").await;
    until("a write before the node hands over", || async {
        transfer_leadership(&cluster, wrong).await;
        client.clone().run::<()>("SET goes v PX 100").await;
        (cluster.leader().await == wrong).then_some(())
    })
    .await;

    let client = tokio::sync::Mutex::new(client);
    until("the expiry", || async {
        let exists: i64 = client.lock().await.run("EXISTS goes").await;
        (exists == 0).then_some(())
    })
    .await;
    let mut client = client.into_inner();
    let left: i64 = client.run("TTL stays").await;
    assert!((3_000..=3_600).contains(&left), "{left}");

    let url = cluster.url(wrong, "/metrics");
    let metrics = reqwest::get(url).await.unwrap().text().await.unwrap();
    assert!(metrics.contains("clock_ahead_seconds 86"), "{metrics}");
    let view = reqwest::get(cluster.url(wrong, "/cluster")).await.unwrap();
    let view: serde_json::Value = view.json().await.unwrap();
    assert!(
        view["node"]["clock_ahead_s"].as_f64() > Some(86_000.0),
        "{view}"
    );

    until("a leader with the right time", || async {
        (cluster.leader().await != wrong).then_some(())
    })
    .await;
    drop(client);
    cluster.shutdown().await;
}

/// Regression: neither node noticed a difference, because each believed its own clock.
#[tokio::test(flavor = "multi_thread")]
async fn two_clocks_that_differ_raise_an_alarm_and_accept_writes() {
    let mut cluster = Cluster::of(1).await;
    cluster.configure = Box::new(|settings| settings.clock_error_ms = DAY_MS);
    cluster.start_all(2).await;
    transfer_leadership(&cluster, 2).await;

    until("the alarm", || async {
        let metrics = reqwest::get(cluster.url(2, "/metrics")).await.unwrap();
        let metrics = metrics.text().await.unwrap();
        metrics
            .contains("\nraft_rocks_server_clocks_disagree 1")
            .then_some(())
    })
    .await;
    cluster.client(2).await.run::<()>("SET k v").await;
    cluster.shutdown().await;
}

/// Without a leader no key expires in the state.
#[tokio::test(flavor = "multi_thread")]
async fn expired_key_is_not_read_without_leader() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| settings.config.consistency = ReadConsistency::Low);
    cluster.start_all(3).await;

    let follower = cluster.follower().await;
    let mut client = cluster.client(follower).await;
    client.run::<()>("SET k v PX 3000").await;
    let client = tokio::sync::Mutex::new(client);
    // Reads of the local state can be older than the acknowledged write.
    until("the key", || async {
        let found: i64 = client.lock().await.run("EXISTS k").await;
        (found == 1).then_some(())
    })
    .await;

    for id in (1..=3).filter(|id| *id != follower) {
        cluster.kill(id).await;
    }
    until("the expiry", || async {
        let left: i64 = client.lock().await.run("PTTL k").await;
        (left == -2).then_some(())
    })
    .await;

    let mut client = client.into_inner();
    assert_eq!(client.run::<Option<String>>("GET k").await, None);
    assert_eq!(client.run::<i64>("EXISTS k").await, 0);
    assert_eq!(client.run::<Vec<String>>("KEYS *").await, [""; 0]);
    assert_eq!(
        client.run::<(u64, Vec<String>)>("SCAN 0").await,
        (0, vec![])
    );
    assert_eq!(client.run::<Vec<Text>>("MGET k k").await, [None, None]);
    let response = reqwest::get(cluster.url(follower, "/kv/k")).await.unwrap();
    assert_eq!(response.status(), reqwest::StatusCode::NOT_FOUND);
    drop(client);
    cluster.shutdown().await;
}

/// Regression: the reply named the leader's port for other nodes.
#[tokio::test(flavor = "multi_thread")]
async fn redirects_name_the_new_ports_of_a_moved_leader() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| settings.config.redirect = Redirect::Try);
    cluster.start_all(3).await;
    cluster.kill(3).await;
    start_elsewhere(&mut cluster, 3).await;

    let expected = format!("-TRY {}\r\n+OK\r\n", cluster.client_address(3));
    until("a redirect to the new address", || async {
        let leader = cluster.nodes[&cluster.leader().await].node();
        leader.hand_over_to(3).await.ok()?;
        let mut raw = cluster.raw(2).await;
        raw.send(b"SET k v\r\nQUIT\r\n").await;
        let reply = raw.rest().await;
        assert!(!reply.contains(&cluster.peer_address(3)), "{reply}");
        let followed = reqwest::get(cluster.url(2, "/kv/k")).await.ok()?;
        (reply == expected && followed.url().as_str() == cluster.url(3, "/kv/k")).then_some(())
    })
    .await;
    cluster.shutdown().await;
}

/// Clients choose their nodes by the role that `HELLO`, `INFO` or `ROLE` reports.
#[tokio::test(flavor = "multi_thread")]
async fn commands_agree_on_roles() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    for (id, [in_hello, in_info, in_role]) in [
        (leader, ["master"; 3]),
        (follower, ["replica", "slave", "slave"]),
    ] {
        let mut client = cluster.client(id).await;
        let hello: Vec<redis::Value> = client.run("HELLO 2").await;
        let at = hello.iter().position(|word| *word == bulk("role")).unwrap();
        assert_eq!(hello[at + 1], bulk(in_hello));

        let info: String = client.run("INFO replication").await;
        assert!(info.contains(&format!("\r\nrole:{in_info}\r\n")), "{info}");

        let role: Vec<redis::Value> = client.run("ROLE").await;
        assert_eq!(role[0], bulk(in_role));
        if id == follower {
            let port = cluster.nodes[&leader].client_address().port();
            assert!(info.contains(&format!("master_port:{port}\r\n")), "{info}");
            assert_eq!(role[2], redis::Value::Int(port.into()));
        }
    }
    cluster.shutdown().await;
}

/// Cluster clients read from the replicas in `CLUSTER SLOTS`, and those of a single server from the
/// ones in `ROLE`.
#[tokio::test(flavor = "multi_thread")]
async fn stopped_replica_is_not_offered_to_clients() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let stopped = cluster.follower().await;
    let port = i64::from(cluster.nodes[&stopped].client_address().port());
    let follower = (1..=3).find(|id| ![leader, stopped].contains(id));

    for count in [3, 2] {
        for id in [leader, follower.unwrap()] {
            until("the replicas", || async {
                let mut client = cluster.client(id).await;
                let slots: Vec<Vec<redis::Value>> = client.run("CLUSTER SLOTS").await;
                // The nodes follow the numbers of the first and the last slot.
                let nodes = slots[0].len() - 2;
                (nodes == count).then_some(())
            })
            .await;

            let mut client = cluster.client(id).await;
            let nodes: String = client.run("CLUSTER NODES").await;
            let failed = nodes.lines().filter(|line| line.contains(",fail "));
            let failed: Vec<_> = failed.collect();
            assert_eq!(failed.len(), 3 - count, "{nodes}");
            let is_stopped = |line: &&str| line.contains(&format!(":{port}@"));
            assert!(failed.iter().all(is_stopped), "{nodes}");
        }

        let mut client = cluster.client(leader).await;
        let (_, _, replicas): (String, i64, Vec<(String, String, String)>) =
            client.run("ROLE").await;
        assert_eq!(replicas.len(), count - 1);
        let info: String = client.run("INFO replication").await;
        let expected = format!(
            "connected_slaves:{}\r\nslave0:ip=127.0.0.1,port=",
            count - 1
        );
        assert!(info.contains(&expected), "{info}");

        if count == 3 {
            cluster.kill(stopped).await;
        }
    }
    cluster.shutdown().await;
}

fn bulk(text: &str) -> redis::Value {
    redis::Value::BulkString(text.as_bytes().to_vec())
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_continues_on_another_node() {
    let cluster = Cluster::of(3).await;
    let mut clients = Vec::new();
    for id in 1..=3 {
        clients.push(cluster.client(id).await);
    }
    for key in 0..50 {
        clients[0].run::<()>(&format!("SET {key} v")).await;
    }

    let mut cursor = 0_u64;
    let mut found = Vec::new();
    for turn in 0.. {
        let line = format!("SCAN {cursor} COUNT 7");
        let (next, keys): (u64, Vec<u32>) = clients[turn % 3].run(&line).await;
        found.extend(keys);
        cursor = next;
        if cursor == 0 {
            break;
        }
    }
    found.sort_unstable();
    assert!(found.into_iter().eq(0..50));
    drop(clients);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_with_redirect_try_names_leader() {
    for consistency in [ReadConsistency::Medium, ReadConsistency::High] {
        let mut cluster = Cluster::default();
        cluster.configure = Box::new(move |settings| {
            settings.config.redirect = Redirect::Try;
            settings.config.consistency = consistency;
        });
        cluster.start(1).await;
        let mut first = cluster.raw(1).await;
        cluster.start(2).await;
        cluster.until_voter(2).await;
        first.send(b"SET a 1\r\nGET a\r\n").await;
        first.expect("+OK\r\n$1\r\n1\r\n").await;

        let leader = cluster.client_address(1);
        let mut second = cluster.raw(2).await;
        until("the leader is known", || async {
            (cluster.nodes[&2].node().status().leader?.number == 1).then_some(())
        })
        .await;
        second
            .send(b"SET a 2\r\nGET a\r\nRAFTLEADER\r\nPING\r\n")
            .await;
        let length = leader.len();
        second
            .expect(&format!(
                "-TRY {leader}\r\n-TRY {leader}\r\n${length}\r\n{leader}\r\n+PONG\r\n"
            ))
            .await;

        cluster.kill(1).await;
        until("the leader is lost", || async {
            (cluster.nodes[&2].node().status().leader.is_none()).then_some(())
        })
        .await;
        second.send(b"SET a 2\r\nRAFTLEADER\r\n").await;
        second.expect("-ERR leader not known\r\n$-1\r\n").await;
        cluster.kill(2).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_commands_list_add_transfer_and_remove() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader).await;
    assert_eq!(client.run::<String>("RAFTSTATE").await, "Leader");
    let peers: Vec<(String, String)> = client.run("RAFTPEERS").await;
    let expected: Vec<_> = (1..=3)
        .map(|id| {
            let state = if id == leader { "Leader" } else { "Follower" };
            (cluster.client_address(id), state.to_owned())
        })
        .collect();
    assert_eq!(peers, expected);

    let stats: Vec<(String, String)> = client.run("RAFTSTATS").await;
    assert!(
        stats.contains(&("state".to_owned(), "Leader".to_owned())),
        "{stats:?}"
    );
    assert!(
        stats.contains(&("num_peers".to_owned(), "2".to_owned())),
        "{stats:?}"
    );

    assert_eq!(client.run::<String>("RAFTSNAPSHOT").await, "OK");
    check_cluster_views(&cluster, &mut client).await;

    let follower = cluster.follower().await;
    let transfer = format!("RAFTTRANSFER {follower}");
    assert_eq!(client.run::<String>(&transfer).await, "OK");
    assert_eq!(cluster.leader().await, follower);
    client.fails("RAFTTRANSFER 10.0.0.1:1").await;

    let known = format!("RAFTADDPEER {}", cluster.client_address(leader));
    assert_eq!(client.run::<String>(&known).await, "OK");
    client.fails("RAFTADDPEER 127.0.0.1:1").await;

    // Remove the leader by a request to a follower.
    let remove = format!("RAFTREMOVEPEER {}", cluster.client_address(follower));
    assert_eq!(client.run::<String>(&remove).await, "OK");
    until("the removal", || {
        let mut connection = client.connection().clone();
        async move {
            let peers = redis::cmd("RAFTPEERS");
            let peers: Vec<String> = peers.query_async(&mut connection).await.unwrap();
            // The reply has an address and a role for each of the two members.
            (peers.len() == 4).then_some(())
        }
    })
    .await;
    assert_eq!(client.run::<String>("SET a 1").await, "OK");
    drop(client);
    cluster.kill(follower).await;
    cluster.shutdown().await;
}

async fn check_cluster_views(cluster: &Cluster, client: &mut Client) {
    let info: String = client.run("CLUSTER INFO").await;
    assert!(info.contains("cluster_state:ok\r\n"), "{info}");
    assert!(info.contains("cluster_known_nodes:3\r\n"), "{info}");
    let nodes: String = client.run("CLUSTER NODES").await;
    assert_eq!(nodes.lines().count(), 3);
    assert!(
        nodes.lines().next().unwrap().contains("myself,master"),
        "{nodes}"
    );
    for id in 1..=3 {
        assert!(nodes.contains(&cluster.client_address(id)), "{nodes}");
    }
    let slots: Vec<redis::Value> = client.run("CLUSTER SLOTS").await;
    assert_eq!(slots.len(), 1);
    let shards: Vec<redis::Value> = client.run("CLUSTER SHARDS").await;
    assert_eq!(shards.len(), 1);
}

/// A new node needs a snapshot when the log is compacted, and so does a member after a long outage,
/// whose state the snapshot replaces.
#[tokio::test(flavor = "multi_thread")]
async fn lagging_node_receives_snapshot() {
    for backend in [Backend::Rocksdb, Backend::Memory] {
        let mut cluster = Cluster::default();
        cluster.configure = Box::new(move |settings| {
            settings.config.backend = backend;
            settings.config.keep_entries = Some(5);
        });
        cluster.start(1).await;
        let mut client = cluster.client(1).await;
        client.run::<()>("SET k v EX 1000").await;
        fill(&mut client, "x").await;
        until_compacted_beyond(&cluster, 1, 10).await;

        cluster.start_all(3).await;
        let leader = cluster.leader().await;
        let follower = cluster.follower().await;
        let mut behind = cluster.client(follower).await;
        assert_eq!(behind.run::<i64>("DBSIZE").await, 101);
        assert_eq!(
            behind.run::<Text>("GET key7").await,
            Some("x".repeat(1_000))
        );
        assert!(behind.run::<i64>("TTL k").await > 900);

        let away = status(&cluster, follower).await.applied_index;
        cluster.kill(follower).await;
        let mut client = cluster.client(leader).await;
        client.run::<()>("FLUSHALL").await;
        // A leader keeps entries for the follower until it notices the failure.
        until("a compaction", async || {
            fill(&mut client, "y").await;
            (status(&cluster, leader).await.first_index > away + 1).then_some(())
        })
        .await;

        cluster.start(follower).await;
        let mut behind = cluster.client(follower).await;
        assert_eq!(behind.run::<i64>("DBSIZE").await, 100);
        assert_eq!(
            behind.run::<Text>("GET key7").await,
            Some("y".repeat(1_000))
        );
        assert_eq!(behind.run::<Text>("GET k").await, None);
        drop((client, behind));
        cluster.shutdown().await;
    }
}

async fn fill(client: &mut Client, letter: &str) {
    let value = letter.repeat(1_000);
    for n in 0..100 {
        client.run::<()>(&format!("SET key{n} {value}")).await;
    }
}

async fn status(cluster: &Cluster, id: u64) -> raft_rocks::node::Status {
    cluster.nodes[&id].node().status().raft.unwrap()
}

async fn until_compacted_beyond(cluster: &Cluster, id: u64, index: u64) {
    until("a compaction", || async {
        (status(cluster, id).await.first_index > index).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_take_ids_from_certificates() {
    let mut cluster = Cluster::default();
    let authority = Authority::new("blue").unwrap();
    cluster.configure = Box::new(move |settings| {
        let party = Party::Node(settings.config.id.take().unwrap());
        let pem = authority.issue(party).unwrap();
        let ca = &authority.pem().certificate;
        settings.tls = Some(Tls::from_pem(ca, &pem.certificate, &pem.key).unwrap());
    });
    cluster.start_all(3).await;
    let mut client = cluster.client(cluster.follower().await).await;
    assert_eq!(client.run::<String>("SET a 1").await, "OK");
    assert_eq!(client.run::<Text>("GET a").await.unwrap(), "1");
    drop(client);
    cluster.shutdown().await;
}

#[test]
fn removed_node_continues_alone_if_configured() {
    let cluster = common::processes(&["--alone-when-removed"]);
    let alone = &cluster.nodes[2];
    cluster.first().until_reply("SET shared before", "+OK\r\n");
    cluster.assert_serving();

    common::until_blocking("the removal of node 3", || {
        cluster
            .first()
            .ask("RAFTREMOVEPEER 3")?
            .contains("no member")
            .then_some(())
    });

    let address = &alone.clients;
    let peers = format!("*2\r\n${}\r\n{address}\r\n$6\r\nLeader\r\n", address.len());
    alone.until_reply("RAFTPEERS", &peers);
    alone.until_reply("GET shared", "$6\r\nbefore\r\n");
    alone.until_reply("SET shared apart", "+OK\r\n");

    // The clusters are separate.
    cluster
        .first()
        .until_reply("GET shared", "$6\r\nbefore\r\n");
}

/// The commands share batches, whose borders differ between the nodes.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_increments_and_transactions_are_exact() {
    for backend in [Backend::Rocksdb, Backend::Memory] {
        let mut cluster = Cluster::default();
        cluster.configure = Box::new(move |settings| {
            settings.config.backend = backend;
            // An election would leave outcomes unknown.
            settings.config.tick_ms = 300;
        });
        cluster.start_all(3).await;

        let mut writers = tokio::task::JoinSet::new();
        for id in [1, 2, 3].repeat(4) {
            let mut client = cluster.client(id).await;
            writers.spawn(async move {
                for _ in 0..25 {
                    client.run::<i64>("INCR n").await;

                    let mut pipeline = redis::pipe();
                    let transfer = pipeline.atomic().incr("a", 1).decr("b", 1);
                    let (a, b): (i64, i64) =
                        transfer.query_async(client.connection()).await.unwrap();
                    assert_eq!(a, -b);
                }
            });
        }
        writers.join_all().await;

        for id in 1..=3 {
            let values: Vec<i64> = cluster.client(id).await.run("MGET n a b").await;
            assert_eq!(values, [300, 300, -300]);
            assert_eq!(status(&cluster, id).await.differences, []);
        }
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_client_address_does_not_identify_member() {
    let mut cluster = Cluster::default();
    // A likely mistake: clients use loopback on every machine.
    cluster.configure = Box::new(|settings| {
        settings.config.client_advertise = Some("127.0.0.1:7481".to_owned());
    });
    cluster.start_all(2).await;
    let mut client = cluster.client(1).await;
    client.fails("RAFTREMOVEPEER 127.0.0.1:7481").await;
    client.run::<String>("RAFTREMOVEPEER 2").await;
    cluster.shutdown().await;
}

/// Regression: each of these commands waited for a leader again, and redis-py repeated the pipeline
/// meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn pipeline_waits_for_a_leader_only_once() {
    const TIMEOUT: Duration = Duration::from_secs(2);
    const REFUSAL: &str = "-ERR leader not known\r\n";
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| settings.limits.request_timeout = TIMEOUT);
    cluster.start_all(2).await;
    cluster.client(2).await.run::<()>("SET n 0").await;
    until("support for transactions", || async {
        let mut client = cluster.client(2).await;
        client.try_run::<Text>("GETDEL none").await.ok()
    })
    .await;

    cluster.kill(1).await;
    until("the loss of the leader", || async {
        (cluster.nodes[&2].node().status().leader.is_none()).then_some(())
    })
    .await;

    // With a timeout each, the replies would miss the deadline of the test.
    let count = 2 * (common::DEADLINE.as_secs() / TIMEOUT.as_secs()) as usize;
    let mut pipelines = Vec::new();
    for (commands, accepted) in [
        ("INCR n\nGET n\n", REFUSAL),
        ("MULTI\nINCR n\nEXEC\n", "+OK\r\n+QUEUED\r\n"),
        ("WATCH n\n", ""),
        ("KEYS *\n", ""),
        ("SCAN 7\n", ""),
    ] {
        let mut raw = cluster.raw(2).await;
        raw.send(commands.repeat(count).as_bytes()).await;
        pipelines.push((raw, [accepted, REFUSAL].concat().repeat(count)));
    }
    for (mut raw, replies) in pipelines {
        raw.expect(&replies).await;
    }

    cluster.start(1).await;
    let value = until("a read", || async {
        cluster.client(2).await.try_run::<i64>("GET n").await.ok()
    });
    assert_eq!(value.await, 0);
    cluster.shutdown().await;
}

/// Regression: the reply asked Redis clients to repeat the command in a session, which they do not
/// have.
#[tokio::test(flavor = "multi_thread")]
async fn unknown_outcome_is_explained_to_redis_clients() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| {
        // The leader must not notice the loss of its majority before the command arrives.
        settings.config.tick_ms = 1_000;
        settings.limits.request_timeout = Duration::from_millis(200);
    });
    cluster.start_all(2).await;
    let mut client = cluster.client(1).await;

    cluster.kill(2).await;
    let reply = client.fails("INCR n").await;
    let expected =
        "outcome unknown: the request may still take effect; repeat it only if that is safe";
    assert!(reply.ends_with(expected), "{reply}");
    cluster.kill(1).await;
}
