//! Clusters, and clients that send the bytes of a request as they are.

use std::path::Path;

use raft_rocks_server::testing::{Endpoints, Server, exchange, start_cluster};
use raft_rocks_testkit::{cluster, until_blocking};
use serde_json::Value;
use tempfile::TempDir;

pub const PROGRAM: &str = env!("CARGO_BIN_EXE_raft-rocks-server");

/// Shortens the first start and the elections, and keeps the directories small.
const COMMON_FLAGS: &str = "--tick-ms 50 --reserve-mib 0";

/// Three members, and a node that replaces one of them.
const NODES_MAX: u64 = 4;

pub struct Cluster {
    /// The node with the id 1 is the first. It leads after the start.
    pub nodes: Vec<Server>,
    pub processes: cluster::Cluster,
}

impl Cluster {
    pub fn of(count: u64, flags: &str) -> Cluster {
        let processes = cluster::Cluster::new(TempDir::new().unwrap(), NODES_MAX).unwrap();
        let flags = format!("{COMMON_FLAGS} {flags}");
        let nodes = start_cluster(Path::new(PROGRAM), &processes, count, &flags);
        Cluster { nodes, processes }
    }

    /// Starts one node, at once: it needs no wait for calls at a port that the system has chosen.
    pub fn single(flags: &str) -> Cluster {
        Cluster::of(1, &format!("--peer-listen 127.0.0.1:0 {flags}"))
    }

    /// Starts a further node, which is not among `nodes`.
    pub fn start(&self, id: u64, flags: &str) -> Server {
        let flags = format!("{COMMON_FLAGS} {flags}");
        Server::start(Path::new(PROGRAM), &self.processes, id, &flags)
    }

    /// Waits until all nodes name the same leader, and returns it with a follower.
    pub fn leader_and_follower(&self) -> (&Server, &Server) {
        let position = until_blocking("a common leader", || {
            self.nodes.iter().position(|candidate| {
                let expected = Some(bulk(&candidate.redis));
                let mut nodes = self.nodes.iter();
                nodes.all(|node| node.ask("RAFTLEADER") == expected)
            })
        });

        let follower = (position + 1) % self.nodes.len();
        (&self.nodes[position], &self.nodes[follower])
    }
}

/// Returns a bulk string as it is sent.
pub fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

/// Returns an array of bulk strings as it is sent.
pub fn array(words: &[&str]) -> String {
    let items = String::from_iter(words.iter().map(|word| bulk(word)));
    format!("*{}\r\n{items}", words.len())
}

#[track_caller]
pub fn assert_reply(node: &Endpoints, lines: &str, expected: &str) {
    assert_eq!(node.ask(lines).as_deref(), Some(expected), "{lines:.100}");
}

#[track_caller]
pub fn assert_error(node: &Endpoints, line: &str, part: &str) {
    let reply = node.ask(line).unwrap();
    assert!(reply.starts_with('-') && reply.contains(part), "{reply}");
}

/// Repeats an idempotent command until it gets this reply.
pub fn until_reply(node: &Endpoints, line: &str, expected: &str) {
    until_blocking(&format!("{expected:?} for {line}"), || {
        (node.ask(line)? == expected).then_some(())
    });
}

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub headers: String,
    pub body: String,
}

impl Response {
    pub fn json(&self) -> Value {
        assert_eq!(self.status, 200, "{}", self.body);
        serde_json::from_str(&self.body).unwrap()
    }
}

/// Sends a request such as `GET /livez`.
pub fn http(node: &Endpoints, method_and_path: &str, body: &str) -> Response {
    let host = format!("Host: {}", node.http);
    http_with_headers(node, method_and_path, &[&host], body)
}

pub fn http_with_headers(
    node: &Endpoints,
    method_and_path: &str,
    headers: &[&str],
    body: &str,
) -> Response {
    let mut request = format!("{method_and_path} HTTP/1.0\r\n");
    for header in headers {
        request += &format!("{header}\r\n");
    }
    request += &format!("Content-Length: {}\r\n\r\n{body}", body.len());

    let response = exchange(&node.http, request.as_bytes()).unwrap();
    let (headers, body) = response.split_once("\r\n\r\n").unwrap();
    Response {
        status: headers.split(' ').nth(1).unwrap().parse().unwrap(),
        headers: headers.to_owned(),
        body: body.to_owned(),
    }
}

/// Returns the ids of the members that a node knows.
pub fn member_ids(node: &Endpoints) -> Vec<u64> {
    let cluster = http(node, "GET /cluster", "").json();
    let members = cluster["members"].as_array().unwrap().iter();
    Vec::from_iter(members.map(|member| member["id"].as_u64().unwrap()))
}
