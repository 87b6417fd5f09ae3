//! All error texts of the server, in golden files.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod common;

use common::{Cluster, Connect};
use expect_test::expect_file;
use raft_rocks::node::MachineTester;
use raft_rocks_server::kv::{CommandError, Machine};
use raft_rocks_server::resp::FramingError;
use raft_rocks_server::service::admin::AdminError;
use raft_rocks_server::service::frontend::FrontendError;
use raft_rocks_server::status::NodeInfo;
use reqwest::{Client, Method};

#[test]
fn error_types() {
    let node = || {
        Some(Box::new(NodeInfo {
            id: 2,
            ..NodeInfo::default()
        }))
    };
    let errors: [&dyn std::error::Error; 18] = [
        &FrontendError::NotLeader(node()),
        &FrontendError::NotLeader(None),
        &FrontendError::OutcomeUnknown,
        &FrontendError::ResultLost(None),
        &FrontendError::ResultLost(Some("malformed".to_owned())),
        &AdminError::UnknownMember("a:1".to_owned()),
        &AdminError::AmbiguousAddress {
            address: "a:1".to_owned(),
            ids: vec![1, 2],
        },
        &AdminError::OtherId {
            address: "a:1".to_owned(),
            found: 2,
            expected: 3,
        },
        &AdminError::IsVoter(2),
        &CommandError::Version(9),
        &CommandError::Malformed("too short".to_owned()),
        &FramingError::Inline(10),
        &FramingError::Arguments(10),
        &FramingError::Bulk(10),
        &FramingError::Request(10),
        &FramingError::Expected(b'*'),
        &FramingError::End,
        &restore_error(),
    ];
    let report: String = errors.iter().map(|error| format!("{error}\n")).collect();
    expect_file!["golden/error_types.txt"].assert_eq(&report);
}

fn restore_error() -> raft_rocks::Error {
    MachineTester::new(Machine::in_memory())
        .restore(b"nonsense")
        .unwrap_err()
}

/// The texts of Redis itself are in the unit tests of `resp/table.rs`.
#[tokio::test(flavor = "multi_thread")]
async fn error_replies_and_responses() {
    let cluster = Cluster::of(1).await;
    let mut client = cluster.client(1).await;
    client.run::<()>("SET n text").await;
    let value = "x".repeat(1 << 20);
    client.run::<()>(&format!("SET large {value}")).await;

    let mut report = String::new();
    let mget = format!("MGET{}", " large".repeat(9));
    for command in [
        "AUTH x",
        "SELECT 1",
        "CONFIG SET save x",
        "SCAN x",
        "INCR n",
        "APPEND large x",
        &mget,
        "RAFTTRANSFER 9",
        "RAFTREMOVEPEER 9",
        "RAFTADDPEER nonsense",
    ] {
        let error = client.fails(command).await;
        report += &format!("{command}\n{error}\n\n");
    }
    expect_file!["golden/error_replies.txt"].assert_eq(&report);

    let mut report = String::new();
    for (method, path, body) in [
        (Method::GET, "/unknown", ""),
        (Method::POST, "/cluster", ""),
        (Method::GET, "/kv/unknown", ""),
        (Method::DELETE, "/kv/unknown", ""),
        (Method::PUT, "/kv/k?ttl_ms=0", ""),
        (
            Method::GET,
            "/cluster/history?since=9223372036854775808",
            "",
        ),
        (Method::DELETE, "/cluster/members/9", ""),
        (Method::POST, "/cluster/transfer", r#"{"to": 9}"#),
        (Method::POST, "/cluster/transfer", r#"{"to": 1.5}"#),
        (
            Method::POST,
            "/cluster/members",
            r#"{"address": "nonsense"}"#,
        ),
        (Method::POST, "/raft/api/set", r#"{"key": "", "value": ""}"#),
        (
            Method::POST,
            "/raft/api/addNode",
            r#"{"id": "x", "host": ""}"#,
        ),
    ] {
        let request = Client::new().request(method.clone(), cluster.url(1, path));
        let request = request.header("content-type", "application/json");
        let response = request.body(body).send().await.unwrap();
        let status = response.status().as_u16();
        let error: serde_json::Value = response.json().await.unwrap();
        let error = error["error"].as_str().unwrap();
        report += &format!("{method} {path} {body}\n{status} {error}\n\n");
    }

    let other_site = Client::new().get(cluster.url(1, "/cluster"));
    let other_site = other_site.header("origin", "http://example.com").send();
    report += &other_site.await.unwrap().text().await.unwrap();
    report += "\n";
    expect_file!["golden/error_responses.txt"].assert_eq(&report);
    drop(client);
    cluster.shutdown().await;
}
