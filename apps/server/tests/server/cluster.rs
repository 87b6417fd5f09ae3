//! Clusters, through the Redis protocol.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::thread;

use raft_rocks_grpc::Party;
use raft_rocks_grpc::certs::Authority;
use raft_rocks_server::testing::{Endpoints, InProcess};
use raft_rocks_testkit::{DEADLINE, Signal, until_blocking};

use crate::harness::{
    Cluster, array, assert_error, assert_reply, bulk, http, member_ids, until_reply,
};

/// Makes elections unlikely in the tests that repeat no command, also on a busy machine.
const DEFAULT_TICK: &str = "--tick-ms 100";

/// Sends `INCR` a number of times, each after the last reply, and returns the sums.
fn increment(node: &Endpoints, times: usize) -> Vec<usize> {
    let mut stream = TcpStream::connect(&node.redis).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut replies = BufReader::new(stream.try_clone().unwrap()).lines();

    let mut sums = Vec::new();
    for _ in 0..times {
        stream.write_all(b"INCR n\r\n").unwrap();
        let reply = replies.next().unwrap().unwrap();

        assert!(reply.starts_with(':'), "{reply}");
        sums.push(reply[1..].parse().unwrap());
    }
    sums
}

#[test]
fn concurrent_increments_on_three_nodes_are_exact() {
    let cluster = InProcess::of(3, "");

    let mut sums = thread::scope(|scope| {
        let nodes = cluster.nodes.iter().cycle().take(12);
        let clients = Vec::from_iter(nodes.map(|node| scope.spawn(|| increment(node, 50))));
        Vec::from_iter(
            clients
                .into_iter()
                .flat_map(|client| client.join().unwrap()),
        )
    });

    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=600));
    for node in &cluster.nodes {
        assert_reply(node, "GET n", &bulk("600"));
    }
}

#[test]
fn cluster_keeps_data_after_loss_of_leader() {
    let mut cluster = Cluster::of(3, "");
    until_reply(&cluster.nodes[1], "SET before 1", "+OK\r\n");

    cluster.nodes[0].process.kill();
    until_reply(&cluster.nodes[1], "SET after 2", "+OK\r\n");
    cluster.nodes[0].restart("");

    let both = bulk("1") + &bulk("2");
    for node in &cluster.nodes {
        until_reply(node, "GET before\r\nGET after", &both);
    }
}

#[test]
fn single_node_becomes_a_cluster_and_passes_on_its_compacted_data() {
    let cluster = Cluster::of(1, "--keep-entries 4");
    let first = &cluster.nodes[0];
    increment(first, 20);
    until_blocking("a compacted log", || {
        let status = http(first, "GET /cluster", "").json();
        (status["node"]["first_index"].as_u64() > Some(10)).then_some(())
    });

    let second = cluster.start(2, &format!("--join {} --consistency low", first.peer));
    second.wait_until_ready();

    assert_reply(&second, "GET n", &bulk("20"));
    assert_eq!(member_ids(&second), [1, 2]);
}

/// Regression: the node kept the commands of its clients, and ran them after its join. An abandoned
/// `SET` thus overwrote a later, acknowledged one.
#[test]
fn waiting_node_refuses_commands_at_once_and_joins_by_invitation() {
    let cluster = Cluster::of(1, "");
    let member = &cluster.nodes[0];
    let waiting = cluster.start(2, "--await-invitation");

    for line in ["SET k abandoned", "GET k", "RAFTPEERS", "RAFTSNAPSHOT"] {
        assert_error(&waiting, line, "it has no cluster yet");
    }
    let response = http(&waiting, "PUT /kv/k", "abandoned");
    assert!(response.status == 503 && response.body.contains("it has no cluster yet"));
    assert_eq!(http(&waiting, "GET /livez", "").status, 200);
    assert_eq!(http(&waiting, "GET /readyz", "").status, 503);

    assert_reply(member, "SET k acknowledged", "+OK\r\n");
    assert_error(
        member,
        &format!("RAFTADDPEER {}", waiting.redis),
        "peer port",
    );
    assert_reply(member, &format!("RAFTADDPEER {}", waiting.peer), "+OK\r\n");
    until_reply(&waiting, "GET k", &bulk("acknowledged"));
}

#[test]
fn raft_commands_list_transfer_and_remove() {
    let mut cluster = Cluster::of(3, DEFAULT_TICK);
    let [first, second, third] = &cluster.nodes[..] else {
        unreachable!();
    };

    until_reply(third, &format!("RAFTTRANSFER {}", second.redis), "+OK\r\n");
    until_reply(first, "RAFTLEADER", &bulk(&second.redis));
    assert_reply(first, "RAFTSTATE", &bulk("Follower"));
    assert_reply(second, "RAFTSTATE", &bulk("Leader"));

    let [a, b, c] = [first, second, third].map(|node| node.redis.as_str());
    let peers = array(&[a, "Follower", b, "Leader", c, "Follower"]);
    assert_reply(first, "RAFTPEERS", &peers);

    let no_snapshot = bulk("last_snapshot_index") + &bulk("0");
    let stats = first.ask("RAFTSTATS").unwrap();
    assert!(stats.contains(&(bulk("num_peers") + &bulk("2"))), "{stats}");

    // The read waits until this follower has applied the write.
    assert_reply(first, "SET k v\r\nEXISTS k", "+OK\r\n:1\r\n");
    assert_reply(first, "RAFTSNAPSHOT", "+OK\r\n");
    until_blocking("a newer snapshot", || {
        let status = http(first, "GET /cluster", "").json();
        (status["node"]["snapshot_index"] == status["node"]["applied"]).then_some(())
    });
    assert!(!first.ask("RAFTSTATS").unwrap().contains(&no_snapshot));

    assert_error(first, "RAFTREMOVEPEER 9", "no member has");
    assert_reply(first, &format!("RAFTREMOVEPEER {c}"), "+OK\r\n");
    assert_eq!(member_ids(second), [1, 2]);

    // A service manager must not keep restarting the removed node.
    let removed = &mut cluster.nodes[2];
    assert!(removed.process.wait().success());
    removed.restart("");
    assert!(removed.process.wait().success());
}

#[test]
fn address_that_two_members_share_names_neither() {
    let cluster = InProcess::of(2, "--client-advertise localhost:1");

    assert_error(
        &cluster.nodes[0],
        "RAFTREMOVEPEER localhost:1",
        "give an id",
    );
    assert_eq!(member_ids(&cluster.nodes[0]), [1, 2]);
}

#[test]
fn follower_with_redirect_try_names_leader() {
    let cluster = Cluster::of(2, &format!("--redirect try {DEFAULT_TICK}"));
    let (leader, follower) = cluster.leader_and_follower();

    let redirect = format!("-TRY {}\r\n", leader.redis);
    assert_reply(
        follower,
        "SET k v\r\nGET k\r\nRAFTTRANSFER 2",
        &redirect.repeat(3),
    );
    assert_reply(leader, "GET k\r\nSET k v", "$-1\r\n+OK\r\n");

    for path in ["/kv/a%20b", "/kv/größe"] {
        let response = http(follower, &format!("PUT {path}"), "v");
        let location = format!("location: http://{}{path}\r\n", leader.http);
        assert!(response.status == 307 && response.headers.contains(&location));
    }

    leader.process.signal(Signal::SIGKILL).unwrap();
    until_reply(follower, "SET k v", "-ERR leader not known\r\n");
    assert_reply(follower, "RAFTLEADER", "$-1\r\n");
}

#[test]
fn only_consistency_low_reads_without_a_majority() {
    let mut cluster = Cluster::of(2, "--consistency medium");
    until_reply(&cluster.nodes[0], "SET k v", "+OK\r\n");
    until_reply(&cluster.nodes[1], "GET k", &bulk("v"));

    cluster.nodes[0].process.kill();
    let node = &mut cluster.nodes[1];

    for level in ["medium", "high"] {
        node.restart(&format!("--consistency {level}"));
        until_reply(node, "GET k", "-ERR leader not known\r\n");
    }
    node.restart("--consistency low");
    until_reply(node, "GET k", &bulk("v"));
}

/// Regression: each 64 KiB of a pipeline got a new timeout, so an abandoned `SET` could overwrite a
/// later one.
#[test]
fn rest_of_a_pipeline_is_not_executed_after_a_failure() {
    let mut cluster = Cluster::of(2, DEFAULT_TICK);
    cluster.nodes[1].process.kill();

    let lines = format!("INCR n\r\nGET {}\r\n", "k".repeat(4000)).repeat(20);
    let replies = cluster.nodes[0].ask(&lines).unwrap();
    let replies = Vec::from_iter(replies.lines());

    // A second attempt would find no leader, while the first has an unknown outcome.
    assert!(replies[0].starts_with("-ERR") && replies[1].starts_with("-ERR"));
    assert_eq!(replies[1..], [replies[1]; 39]);
    assert!(!replies[1].contains("the outcome is unknown"));

    cluster.nodes[1].restart("");
    cluster.nodes[0].wait_until_ready();
    let sum = cluster.nodes[0].ask("INCR n").unwrap();
    assert!(sum == ":1\r\n" || sum == ":2\r\n", "{sum}");
}

#[test]
fn connection_serves_again_after_a_failure() {
    let cluster = Cluster::of(1, "");
    let waiting = cluster.start(2, "--await-invitation");

    let mut stream = TcpStream::connect(&waiting.redis).unwrap();
    let mut replies = BufReader::new(stream.try_clone().unwrap()).lines();
    let mut increment = || {
        stream.write_all(b"INCR n\r\n").unwrap();
        replies.next().unwrap().unwrap()
    };
    assert!(increment().starts_with("-ERR"));

    let addition = format!("RAFTADDPEER {}", waiting.peer);
    assert_reply(&cluster.nodes[0], &addition, "+OK\r\n");
    waiting.wait_until_ready();
    assert_eq!(increment(), ":1");
}

/// The runtime's advice, an empty directory, would give this node a cluster of its own.
#[test]
fn removed_node_without_seeds_is_told_to_await_an_invitation() {
    let cluster = Cluster::of(2, "");
    let first = &cluster.nodes[0];

    first.ask("RAFTREMOVEPEER 1");
    first.process.wait_for_text("add --await-invitation");
}

#[test]
fn removed_node_continues_alone_if_configured() {
    let mut cluster = Cluster::of(2, "--alone-when-removed");
    until_reply(&cluster.nodes[1], "SET k shared", "+OK\r\n");
    until_reply(&cluster.nodes[1], "GET k", &bulk("shared"));

    assert_reply(&cluster.nodes[0], "RAFTREMOVEPEER 2", "+OK\r\n");
    let alone = array(&[&cluster.nodes[1].redis, "Leader"]);
    until_reply(&cluster.nodes[1], "RAFTPEERS", &alone);
    until_reply(&cluster.nodes[1], "GET k", &bulk("shared"));
    until_reply(&cluster.nodes[1], "SET k own", "+OK\r\n");

    cluster.nodes[1].restart("");
    until_reply(&cluster.nodes[1], "GET k", &bulk("own"));
    assert_reply(&cluster.nodes[0], "GET k", &bulk("shared"));
}

#[test]
fn replaced_store_never_continues_alone() {
    let mut cluster = Cluster::of(3, "--alone-when-removed");
    cluster.nodes[2].process.kill();

    let flags = format!("--number 3 --join {}", cluster.nodes[0].peer);
    let replacement = cluster.start(4, &flags);
    replacement.wait_until_ready();
    replacement.process.kill();

    let outdated = &mut cluster.nodes[2];
    outdated.restart("");
    assert!(outdated.process.wait().success());
    outdated.process.wait_for_text("has replaced this one");
}

#[test]
fn survivor_forces_a_new_cluster_with_its_data() {
    let mut cluster = Cluster::of(2, "");
    until_reply(&cluster.nodes[0], "SET k v", "+OK\r\n");
    let status = http(&cluster.nodes[0], "GET /cluster", "").json();
    let former = status["cluster_id"].as_str().unwrap();

    cluster.nodes[1].process.kill();
    cluster.nodes[0].restart(&format!("--force-new-cluster {former}/1"));

    until_reply(&cluster.nodes[0], "GET k", &bulk("v"));
    assert_eq!(member_ids(&cluster.nodes[0]), [1]);
}

/// The first node has no seeds, so only the calls of its former peer keep it from a new cluster.
#[test]
fn first_node_creates_no_second_cluster_after_the_loss_of_its_directory() {
    let mut cluster = Cluster::of(3, DEFAULT_TICK);
    let first = &mut cluster.nodes[0];

    cluster.processes.wipe(1).unwrap();
    first.restart("");

    first.process.wait_for_text("no cluster was created");
    assert_error(first, "SET k v", "it has no cluster yet");
}

#[test]
fn nodes_with_certificates_admit_only_their_like() {
    let cluster = Cluster::of(0, "");
    let authority = Authority::new("blue").unwrap();
    let write = |name: String, contents: &str| {
        let path = cluster.processes.root().join(name);
        std::fs::write(&path, contents).unwrap();
        path.display().to_string()
    };
    let start = |id: u64, flags: &str| {
        let pem = authority.issue(Party::Node(id)).unwrap();
        let ca = write("ca.pem".to_owned(), &authority.pem().certificate);
        let cert = write(format!("{id}.pem"), &pem.certificate);
        let key = write(format!("{id}.key"), &pem.key);
        cluster.start(
            id,
            &format!("--tls-ca {ca} --tls-cert {cert} --tls-key {key} {flags}"),
        )
    };

    let first = start(1, "");
    let second = start(2, "--await-invitation");
    let plain = cluster.start(3, "--await-invitation");
    first.wait_until_ready();

    assert_reply(&first, &format!("RAFTADDPEER {}", second.peer), "+OK\r\n");
    assert_error(
        &first,
        &format!("RAFTADDPEER {}", plain.peer),
        "certificates",
    );
    until_reply(&second, "SET k v", "+OK\r\n");
    assert_eq!(member_ids(&first), [1, 2]);
}
