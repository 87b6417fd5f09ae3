//! Invalid and malicious input: the nodes refuse it, log it, keep serving and use no memory for it.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

#[path = "../common/mod.rs"]
mod common;
mod proxy;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use common::{PROGRAM, free_address, processes, processes_with};
use proxy::Proxy;
use raft_rocks_grpc::Party;
use raft_rocks_grpc::certs::Authority;
use raft_rocks_grpc::internal::peer::Frame;
use raft_rocks_grpc::internal::peer::frame::Kind;
use raft_rocks_grpc::internal::peer::peer_client::PeerClient;
use raft_rocks_server::testing::{Server, command};
use raft_rocks_testkit::environment::skip;
use raft_rocks_testkit::{DEADLINE, until_blocking as until};
use tonic::Code;
use tonic::transport::Endpoint;

/// Tolerated memory growth of a node in MiB, which includes its normal work.
const GROWTH_MIB: u64 = 64;

/// Resets the peak of a node's memory use, and returns the current use in MiB.
fn reset_peak(node: &Server) -> u64 {
    fs::write(format!("/proc/{}/clear_refs", node.pid()), "5").unwrap();
    peak_mib(node)
}

fn peak_mib(node: &Server) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.unwrap().trim().trim_end_matches(" kB");
    kib.parse::<u64>().unwrap() / 1024
}

#[test]
fn node_of_other_cluster_is_refused() {
    let mut cluster = processes(&[]);
    // Node 2 takes over the address of another cluster's stopped node, whose peers still send to
    // it.
    let mut other = processes(&[]);
    let address = other.nodes[1].peers.clone();
    other.nodes[1].kill();
    cluster.nodes[1].kill();
    let mut command = cluster.command(&["--id", "2"]);
    let dir = cluster.nodes[1].dir.clone();
    let clients = free_address();
    cluster.nodes[1] = Server::start_at(&mut command, &dir, &clients, &address);
    cluster.nodes[1].confirm_move();

    cluster.nodes[1].wait_for_line("another cluster", 1);
    cluster.assert_serving();
}

#[test]
fn node_with_foreign_certificate_is_refused() {
    let dirs = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    // Both authorities have the same name.
    for (authority, nodes) in [("own", 1..=3), ("foreign", 4..=4)] {
        for node in nodes {
            let dir = dirs.path().join(authority);
            let created = command(PROGRAM, None)
                .args(["certs", "--cluster", "blue", "--node", &node.to_string()])
                .arg("--dir")
                .arg(dir)
                .output()
                .unwrap();
            assert!(created.status.success(), "{created:?}");
        }
    }

    let flags = |authority: &str, node: u64| -> Vec<String> {
        let file = |name: String| dirs.path().join(authority).join(name).display().to_string();
        [
            ("--tls-ca", "ca.pem".to_owned()),
            ("--tls-cert", format!("node-{node}.pem")),
            ("--tls-key", format!("node-{node}.key")),
        ]
        .into_iter()
        .flat_map(|(flag, name)| [flag.to_owned(), file(name)])
        .collect()
    };

    let cluster = processes_with(&[], |id| flags("own", id));
    let mut stranger = cluster.join(4, &flags("foreign", 4));
    cluster
        .first()
        .wait_for_line("the TLS handshake has failed", 1);
    cluster.assert_serving();
    stranger.kill();

    // A node without certificates is refused, too.
    let without = cluster.join(5, &[""; 0]);
    let first = cluster.first();
    first.wait_for_line("the TLS handshake has failed", 2);
    drop(without);
    cluster.assert_serving();
}

#[test]
fn oversized_packet_is_refused() {
    let cluster = processes(&[]);
    let first = cluster.first();
    let before = reset_peak(first);

    let url = format!("http://{}", first.peers);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for _ in 0..20 {
        let code = runtime.block_on(async {
            let channel = Endpoint::from_shared(url.clone()).unwrap();
            let mut client = PeerClient::new(channel.connect().await.unwrap());
            let frame = Frame::from(Kind::Envelope(vec![7; 9 << 20].into()));
            let response = client.send(tokio_stream::iter([frame])).await.unwrap();
            response.into_inner().message().await.unwrap_err().code()
        });
        assert_eq!(code, Code::InvalidArgument);
    }

    first.wait_for_line("decoded message length too large", 1);
    let growth = peak_mib(first).saturating_sub(before);
    assert!(growth < GROWTH_MIB, "{growth} MiB more");
    cluster.assert_serving();
}

#[test]
fn excessive_declared_length_allocates_nothing() {
    let cluster = processes(&[]);
    let first = cluster.first();
    let before = reset_peak(first);

    // These lengths are above the limit, or negative.
    for length in ["$1000000000\r\n", "$9223372036854775807\r\n", "$-5\r\n"] {
        let mut stream = TcpStream::connect(&first.clients).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        let request = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{length}abc");
        stream.write_all(request.as_bytes()).unwrap();
        let mut reply = String::new();
        // Unread bytes can reset the connection.
        let _ = stream.read_to_string(&mut reply);
        assert!(
            reply.starts_with("-ERR Protocol error"),
            "{length}: {reply}"
        );
    }
    first.wait_for_line("invalid bulk length", 1);

    // A thousand clients declare the largest valid length, 1 GiB in total, and send nothing.
    let clients: Vec<TcpStream> = (0..1_000)
        .map(|_| {
            let mut stream = TcpStream::connect(&first.clients).unwrap();
            let request = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1048576\r\nabc";
            stream.write_all(request).unwrap();
            stream
        })
        .collect();
    until("all connections", || {
        (connected(first)? >= clients.len()).then_some(())
    });

    let growth = peak_mib(first).saturating_sub(before);
    assert!(growth < GROWTH_MIB, "{growth} MiB more");
    cluster.assert_serving();
}

/// Returns the number of client connections.
fn connected(node: &Server) -> Option<usize> {
    let info = node.ask("INFO clients")?;
    let line = info
        .lines()
        .find_map(|line| line.strip_prefix("connected_clients:"));
    line?.parse().ok()
}

#[test]
fn node_holds_10000_idle_connections() {
    /// The server's default limit.
    const CONNECTIONS_MAX: usize = 10_000;
    /// The connections that remain for the test's own commands.
    const SPARE: usize = 10;
    /// The connections beyond the limit, which the server has to refuse.
    const EXCESS: usize = 20;

    let limit = rlimit::increase_nofile_limit(20_000).unwrap();
    if limit < 11_000 {
        return skip(
            "it needs 11,000 descriptors",
            format!("ulimit -Hn is {limit}"),
        );
    }

    let cluster = processes(&[]);
    let first = cluster.first();
    let before = reset_peak(first);

    let mut idle: Vec<TcpStream> = Vec::new();
    while idle.len() < CONNECTIONS_MAX - SPARE {
        idle.push(TcpStream::connect(&first.clients).unwrap());
    }
    until("all connections", || {
        (connected(first)? >= idle.len()).then_some(())
    });
    let growth = peak_mib(first).saturating_sub(before);
    // Buffers are allocated with the first request.
    assert!(growth < 2 * GROWTH_MIB, "{growth} MiB more");
    cluster.assert_serving();

    let first = cluster.first();
    while idle.len() < CONNECTIONS_MAX + EXCESS {
        idle.push(TcpStream::connect(&first.clients).unwrap());
    }
    first.wait_for_line("connection refused: limit of 10000 reached", 1);

    drop(idle);
    cluster.assert_serving();
}

#[test]
fn interrupted_snapshot_is_sent_again() {
    let compaction = ["--keep-entries", "5"];
    let mut cluster = processes(&compaction);
    // Random letters keep their size in a compressed snapshot.
    let mut rng = fastrand::Rng::with_seed(1);
    let value = String::from_iter((0..512 << 10).map(|_| rng.alphanumeric()));
    for n in 0..40 {
        let set = format!("SET large-{n} {value}");
        cluster.first().until_reply(&set, "+OK\r\n");
    }
    let before: Vec<u64> = cluster.nodes.iter().map(reset_peak).collect();

    // A proxy drops the snapshot for node 4 after 6 of 20 MB.
    let between = free_address();
    let joins = cluster.join(4, &["--advertise", &between]);
    let proxy = Proxy::start(&between, &joins.peers, 6 << 20);
    until("the interruption", || proxy.is_exhausted().then_some(()));
    cluster.assert_serving();

    until("an error in the leader's log", || {
        let has_said = |node: &Server| node.log().contains("cannot send to node 4");
        cluster.nodes.iter().any(has_said).then_some(())
    });
    for (node, before) in cluster.nodes.iter().zip(before) {
        let growth = peak_mib(node).saturating_sub(before);
        assert!(growth < GROWTH_MIB, "{growth} MiB more");
    }

    proxy.remove_limit();
    cluster.add_voter(joins);
    cluster.assert_serving();
    let expected = format!("${}\r\n", value.len());
    let last = cluster.nodes[3].ask("GET large-39").unwrap();
    assert!(last.starts_with(&expected));
}

/// A malicious page can make a user's browser send requests to local ports.
#[test]
fn http_request_executes_no_commands() {
    let cluster = processes(&[]);
    let first = cluster.first();
    first.ask("SET kept 1");

    let mut stream = TcpStream::connect(&first.clients).unwrap();
    let sent = "POST / HTTP/1.1\r\nHost: 127.0.0.1:7481\r\n\r\nFLUSHALL\r\nSET kept 2\r\n";
    stream.write_all(sent.as_bytes()).unwrap();
    let mut reply = String::new();
    // Unread bytes can reset the connection.
    let _ = stream.read_to_string(&mut reply);

    assert_eq!(reply, "");
    assert_eq!(first.ask("GET kept").unwrap(), "$1\r\n1\r\n");
    first.wait_for_line("HTTP request", 1);
}

#[test]
fn nodes_renew_certificates_and_refuse_wrong_ones() {
    let dir = tempfile::tempdir().unwrap();
    let file = |id: u64, kind: &str| format!("{}/{id}.{kind}", dir.path().display());
    let install = |authority: &Authority, id: u64, named: u64| {
        let own = authority.issue(Party::Node(named)).unwrap();
        fs::write(file(id, "cert"), own.certificate).unwrap();
        fs::write(file(id, "key"), own.key).unwrap();
        fs::write(file(id, "ca"), &authority.pem().certificate).unwrap();
    };
    let flags = |id| ["ca", "cert", "key"].map(|kind| format!("--tls-{kind}={}", file(id, kind)));
    let [old, new] = [(); 2].map(|()| Authority::new("blue").unwrap());
    (1..=3).for_each(|id| install(&old, id, id));
    let mut cluster = processes_with(&[], |id| flags(id).into());

    install(&old, 1, 2);
    fs::write(file(2, "key"), "broken").unwrap();
    fs::write(file(3, "ca"), &new.pem().certificate).unwrap();
    cluster.nodes[2].wait_for_line("would refuse the new certificate", 1);
    cluster.nodes[0].wait_for_line("belongs to another node", 1);
    cluster.nodes[1].wait_for_line("keeps its old certificates", 1);
    cluster.assert_serving();

    (1..=3).for_each(|id| install(&new, id, id));
    // After a restart of node 3, its connections in both directions need the new certificates of
    // the running nodes.
    let mut command = cluster.command(&flags(3));
    let node = &mut cluster.nodes[2];
    node.kill();
    *node = Server::start_at(&mut command, &node.dir, &node.clients, &node.peers);
    cluster.assert_serving();
}
