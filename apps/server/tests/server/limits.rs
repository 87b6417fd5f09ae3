//! Malformed and oversized requests, and clients that take too much.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use raft_rocks_server::testing::{InProcess, Server, exchange};
use raft_rocks_testkit::{DEADLINE, proc_counter, until_blocking};

use crate::harness::{Cluster, array, assert_error, assert_reply, bulk, http, until_reply};

const MIB: usize = 1 << 20;

/// Returns the peak of the resident memory in bytes, on Linux.
fn peak_memory(node: &Server) -> Option<usize> {
    let pid = node.process.pid().unwrap();
    let kib = proc_counter(&format!("/proc/{pid}/status"), "VmHWM:").ok()?;
    Some((kib as usize) << 10)
}

#[test]
fn largest_key_and_value_are_stored_and_larger_ones_refused() {
    let cluster = InProcess::of(1, "");
    let node = &cluster.nodes[0];
    let key = "k".repeat(4096);
    let value = "v".repeat(MIB);

    // Together these exceed the runtime's limit for one command.
    let sets = array(&["SET", &key, &value]).repeat(6);
    assert_reply(node, &sets, &"+OK\r\n".repeat(6));
    assert_reply(node, &array(&["GET", &key]), &bulk(&value));

    let longer_key = format!("{key}k");
    let longer_value = format!("{value}v");
    assert_error(node, &array(&["SET", &longer_key, "v"]), "at most 4096");
    assert_error(node, &array(&["SET", "k", &longer_value]), "1048576");
    assert_error(node, &array(&["KEYS", &longer_key]), "too long");
    assert_eq!(http(node, &format!("PUT /kv/{longer_key}"), "").status, 400);
    assert_eq!(http(node, "PUT /kv/k", &longer_value).status, 413);
    assert_reply(node, "KEYS *", &array(&[&key]));
}

#[test]
fn protocol_error_follows_the_earlier_replies_and_ends_the_connection() {
    let cluster = InProcess::of(1, "");
    let node = &cluster.nodes[0];

    for (sent, part) in [
        ("*1\r\n:1\r\n".to_owned(), "expected '$'"),
        (array(&["SET", "k", &"v".repeat(20 * MIB)]), "at most"),
        ("POST / HTTP/1.1\r\n\r\n".to_owned(), "the Redis port"),
    ] {
        let request = format!("PING\r\n{sent}SET k v\r\n");
        let replies = exchange(&node.redis, request.as_bytes()).unwrap();

        let replies = Vec::from_iter(replies.lines());
        assert!(matches!(replies[..], ["+PONG", error] if error.contains(part)));
    }
    assert_reply(node, "EXISTS k", ":0\r\n");
}

/// The replies amount to 500 MiB, and all requests fit in one read of the server.
#[test]
fn replies_to_a_pipeline_take_bounded_memory() {
    let cluster = Cluster::single("");
    let node = &cluster.nodes[0];
    let value = "v".repeat(MIB);
    node.ask(&array(&["SET", "k", &value]));
    let before = peak_memory(node);

    let mut stream = TcpStream::connect(&node.redis).unwrap();
    let requests = "GET k\r\n".repeat(500) + "QUIT\r\n";
    stream.write_all(requests.as_bytes()).unwrap();
    let received = std::io::copy(&mut stream, &mut std::io::sink()).unwrap();

    assert_eq!(
        received as usize,
        500 * bulk(&value).len() + "+OK\r\n".len()
    );
    if let Some((before, after)) = before.zip(peak_memory(node)) {
        assert!(after - before < 100 * MIB, "from {before} to {after}");
    }
}

/// Regression: each connection kept the buffer of its largest replies.
#[test]
fn idle_connections_free_their_buffers() {
    let cluster = Cluster::single("");
    let node = &cluster.nodes[0];
    let value = "v".repeat(MIB);
    node.ask(&array(&["SET", "k", &value]));
    let before = peak_memory(node);

    let mut replies = vec![0; 7 * bulk(&value).len()];
    let mut idle = Vec::new();
    for _ in 0..40 {
        let mut stream = TcpStream::connect(&node.redis).unwrap();
        stream.write_all(&b"GET k\r\n".repeat(7)).unwrap();
        stream.read_exact(&mut replies).unwrap();
        idle.push(stream);
    }

    if let Some((before, after)) = before.zip(peak_memory(node)) {
        assert!(after - before < 150 * MIB, "from {before} to {after}");
    }
}

/// Regression: such clients kept their places forever, and so made `/livez` fail.
#[test]
fn http_client_that_does_not_read_is_disconnected() {
    let cluster = InProcess::of(1, "");
    let node = &cluster.nodes[0];
    node.ask(&array(&["SET", "k", &"v".repeat(MIB)]));

    let mut stream = TcpStream::connect(&node.http).unwrap();
    let request = b"GET /kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n";
    stream.write_all(&request.repeat(64)).unwrap();

    until_blocking("the end of the connection", || stream.write(b"\n").err());
}

#[test]
fn keys_refuses_an_oversized_reply() {
    let cluster = InProcess::of(1, "");
    let node = &cluster.nodes[0];
    let sets = (0..2100).map(|number| format!("SET {number:04096} v\r\n"));
    node.ask(&String::from_iter(sets));

    assert_error(node, "KEYS *", "narrower pattern");
    assert!(node.ask("KEYS *2099").unwrap().starts_with("*1\r\n"));
}

#[test]
fn client_beyond_the_limit_is_refused_at_once_until_another_leaves() {
    let cluster = Cluster::single("");
    let node = &cluster.nodes[0];
    let connect = |_| TcpStream::connect(&node.redis).unwrap();
    let mut idle = Vec::from_iter((0..513).map(connect));

    let mut last = idle.pop().unwrap();
    let mut refusal = String::new();
    last.set_read_timeout(Some(DEADLINE)).unwrap();
    last.read_to_string(&mut refusal).unwrap();
    assert_eq!(refusal, "-ERR max number of clients reached\r\n");
    assert_eq!(http(node, "GET /readyz", "").status, 200);

    idle.pop();
    until_reply(node, "PING", "+PONG\r\n");
}
