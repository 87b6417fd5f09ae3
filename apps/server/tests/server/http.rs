//! The HTTP API.

use raft_rocks_server::testing::{Endpoints, InProcess};
use raft_rocks_testkit::until_blocking;
use serde_json::{Value, json};

use crate::harness::{
    Cluster, assert_reply, bulk, http, http_with_headers, member_ids, until_reply,
};

#[test]
fn value_is_read_at_all_nodes() {
    let cluster = Cluster::of(2, "--tick-ms 100");
    let (leader, follower) = cluster.leader_and_follower();

    assert_eq!(http(follower, "PUT /kv/a/b%3F", "blue").status, 204);
    for node in [leader, follower] {
        let response = http(node, "GET /kv/a%2Fb%3f", "");
        assert_eq!(response.body, "blue");
        assert!(response.headers.contains("nosniff"));
        assert_reply(node, "GET a/b?", &bulk("blue"));
    }

    assert_eq!(http(follower, "DELETE /kv/a/b%3F", "").status, 204);
    assert_eq!(http(follower, "DELETE /kv/a/b%3F", "").status, 404);
    assert_eq!(http(leader, "GET /kv/a/b%3F", "").status, 404);

    // A key need not be UTF-8.
    assert_eq!(http(leader, "PUT /kv/%FF", "binary").status, 204);
    assert_eq!(http(leader, "GET /kv/%ff", "").body, "binary");
}

#[test]
fn invalid_requests_change_nothing() {
    let cluster = InProcess::of(1, "");
    let node = &cluster.nodes[0];

    for (request, body, status) in [
        ("PUT /kv/k?ttl_ms=1", "v", 400),
        ("POST /kv/k", "v", 405),
        ("PUT /k", "v", 404),
        ("POST /cluster/members", "{", 400),
        ("POST /cluster/members", r#"{"address": "nonsense"}"#, 400),
        ("POST /cluster/transfer", r#"{"to": 9}"#, 404),
        ("DELETE /cluster/members/one", "", 400),
        ("DELETE /cluster/members/1", "", 400),
    ] {
        assert_eq!(http(node, request, body).status, status, "{request}");
    }
    for header in ["If-None-Match: *", "Content-Range: bytes 1-1/2"] {
        let response = http_with_headers(node, "PUT /kv/k", &[header], "v");
        assert_eq!(response.status, 400, "{header}");
    }

    assert_reply(node, "KEYS *", "*0\r\n");
    assert_eq!(member_ids(node), [1]);
}

#[test]
fn pages_of_other_sites_and_unknown_hosts_are_refused() {
    let cluster = InProcess::of(1, "--http-host raft.test --http-advertise own.test:80");
    let node = &cluster.nodes[0];

    for (headers, status) in [
        (&["Host: localhost:1"][..], 204),
        (&["Host: [::1]:1", "Origin: http://[::1]:1"], 204),
        (&["Host: RAFT.test:1"], 204),
        (&["Host: own.test"], 204),
        (&["Host: other.test", "Origin: http://other.test"], 403),
        (&["Host: localhost:1", "Origin: http://other.test"], 403),
        (&["Origin: null"], 403),
    ] {
        let response = http_with_headers(node, "PUT /kv/k", headers, "v");
        assert_eq!(response.status, status, "{headers:?}");
    }

    let status_for_other = |request| http_with_headers(node, request, &["Host: x"], "").status;
    assert_eq!(status_for_other("POST /raft/api/deleteNode"), 403);
    assert_eq!(status_for_other("GET /cluster"), 403);
    assert_eq!(status_for_other("GET /readyz"), 200);
}

#[test]
fn every_node_reports_state_of_cluster() {
    let cluster = Cluster::of(2, "--tick-ms 100");
    let (leader, follower) = cluster.leader_and_follower();
    let [of_leader, of_follower] =
        [leader, follower].map(|node| http(node, "GET /cluster", "").json());

    assert_eq!(of_leader["node"]["role"], "leader");
    assert_eq!(of_follower["node"]["role"], "follower");
    assert_eq!(of_follower["node"]["leader"], of_leader["node"]["id"]);
    assert_eq!(of_follower["cluster_id"], of_leader["cluster_id"]);

    let position = of_follower["node"]["id"].as_u64().unwrap() as usize - 1;
    let member = &of_leader["members"][position];
    assert_eq!(member["address"], follower.peer);
    assert_eq!(member["client_address"], follower.redis);
    assert_eq!(member["http_address"], follower.http);
    assert!(
        member["voter"] == true && member["active"] == true,
        "{member}"
    );
}

#[test]
fn any_node_transfers_leadership_and_removes_members() {
    let cluster = Cluster::of(3, "--tick-ms 100");
    let [_, second, third] = &cluster.nodes[..] else {
        unreachable!();
    };

    assert_eq!(
        http(third, "POST /cluster/transfer", r#"{"to": 2}"#).status,
        204
    );
    until_reply(second, "RAFTSTATE", &bulk("Leader"));

    // The node that leaves still sends its response.
    assert_eq!(http(third, "DELETE /cluster/members/3", "").status, 204);
    assert_eq!(member_ids(second), [1, 2]);
    assert!(cluster.nodes[2].process.wait().success());
}

#[test]
fn raftaddpeer_promotes_a_learner() {
    let cluster = Cluster::of(1, "");
    let member = &cluster.nodes[0];
    let learner = cluster.start(2, "--await-invitation");
    let role = || http(member, "GET /cluster", "").json()["members"][1]["role"].clone();

    let addition = json!({ "address": learner.peer, "voter": false }).to_string();
    let added = http(member, "POST /cluster/members", &addition).json();
    assert_eq!(added, json!({ "id": 2 }));
    assert_eq!(role(), "learner");

    assert_reply(member, &format!("RAFTADDPEER {}", learner.redis), "+OK\r\n");
    until_blocking("a voter", || (role() == "follower").then_some(()));
    assert_eq!(http(member, "POST /cluster/members", &addition).status, 400);
}

#[test]
fn metrics_are_those_of_the_library_with_histograms() {
    let cluster = Cluster::single("");
    let node = &cluster.nodes[0];
    node.ask("SET k v");

    let metrics = http(node, "GET /metrics", "").body;
    assert!(metrics.contains("raft_rocks_node_role{"), "{metrics}");

    let histograms = metrics
        .lines()
        .filter_map(|line| line.strip_suffix(" histogram"));
    let names = histograms.filter_map(|line| line.strip_prefix("# TYPE raft_rocks_"));
    let mut names = Vec::from_iter(names);
    names.sort_unstable();
    assert_eq!(
        names,
        [
            "batch_bytes",
            "batch_writes",
            "grpc_proposal_seconds",
            "sync_seconds"
        ]
    );
    assert!(!metrics.contains(" summary\n"), "{metrics}");

    // Each unit has a bound that would be useless for the two others.
    for (name, own_bound) in [
        ("batch_bytes", "1048576"),
        ("batch_writes", "2"),
        ("sync_seconds", "0.25"),
    ] {
        for bound in ["1048576", "2", "0.25"] {
            let bucket = format!("raft_rocks_{name}_bucket{{le=\"{bound}\"}}");
            assert_eq!(metrics.contains(&bucket), bound == own_bound, "{bucket}");
        }
    }
}

#[test]
fn error_quotes_a_request_as_one_line_of_text() {
    let cluster = InProcess::of(1, "");

    let response = http(&cluster.nodes[0], "DELETE /cluster/members/a%0A%1Bb", "");
    assert_eq!(response.status, 400);
    assert!(response.body.contains(r"a\n\u001bb"), "{response:?}");
}

fn eosc(node: &Endpoints, path: &str, body: Value) -> Value {
    http(node, &format!("POST /raft/api/{path}"), &body.to_string()).json()
}

fn success(data: Value) -> Value {
    json!({ "code": "000000", "msg": "success", "data": data, "error": "" })
}

/// Regression: the names and the `host` that eosc's clients send were refused.
#[test]
fn eosc_clients_set_values_and_change_members() {
    let cluster = Cluster::of(1, "");
    let first = &cluster.nodes[0];
    let second = cluster.start(2, "--await-invitation");
    let done = success(Value::Null);

    assert_eq!(
        eosc(first, "set", json!({ "Key": "a", "Value": "1" })),
        done
    );
    assert_eq!(
        eosc(first, "set", json!({ "key": "b", "value": "2" })),
        done
    );
    assert_reply(first, "GET a\r\nGET b", &(bulk("1") + &bulk("2")));

    let host = format!("http://{}", second.peer);
    assert_eq!(
        eosc(first, "addNode", json!({ "Id": 2, "host": host })),
        done
    );
    // A repetition has no effect.
    let addition = json!({ "id": "2", "Host": second.peer });
    assert_eq!(eosc(first, "addNode", addition), done);

    let peers = json!({ "peers": { "1": first.peer, "2": second.peer }, "count": 2 });
    assert_eq!(
        http(first, "GET /raft/api/getPeerList", "").json(),
        success(peers)
    );

    assert_eq!(eosc(first, "deleteNode", json!({ "Id": "2" })), done);
    assert!(second.process.wait().success());
}

#[test]
fn eosc_failures_have_an_envelope_and_a_code() {
    let cluster = InProcess::of(1, "");
    let node = &cluster.nodes[0];

    for (path, body, code) in [
        ("set", json!(["k"]), "000001"),
        ("set", json!({ "Key": "k" }), "000001"),
        ("addNode", json!({ "Id": "x", "host": "" }), "000001"),
        (
            "addNode",
            json!({ "Id": 2, "host": "127.0.0.1:1" }),
            "000002",
        ),
        ("addNode", json!({ "Id": 2, "host": node.peer }), "000002"),
        ("deleteNode", json!({ "Id": 9 }), "000002"),
    ] {
        let envelope = eosc(node, path, body);
        assert_eq!(envelope["code"], code, "{envelope}");
        assert!(envelope["msg"] == "fail" && envelope["error"] != "");
    }
    assert_eq!(member_ids(node), [1]);
}
