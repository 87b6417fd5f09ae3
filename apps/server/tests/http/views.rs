//! State of the node and its cluster, probes, page and OpenAPI document.

use std::io::Write as _;

use raft_rocks_server::instance::Instance;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json as value};

use crate::common::{Cluster, Connect, free_address, until};
use crate::{ask, json};

#[tokio::test(flavor = "multi_thread")]
async fn every_node_reports_state_of_cluster() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let mut client = cluster.client(leader).await;
    client.run::<()>("MSET a 1 b 2").await;

    for id in 1..=3 {
        let url = cluster.url(id, "/cluster");
        let view = until("equal logs", || async {
            let view = json(&url).await;
            let is_level = |member: &Value| member["lag"] == 0 && member["active"] == true;
            let all = view["members"].as_array().unwrap().iter().all(is_level);
            let has_applied = view["node"]["applied"] == view["node"]["last_index"];
            (all && has_applied && view["node"]["keys"] == 2).then_some(view)
        })
        .await;

        assert_eq!(view["from_leader"], true);
        assert_eq!(view["cluster_id"].as_str().unwrap().len(), 32);
        assert_eq!(view["version"], env!("CARGO_PKG_VERSION"));

        let node = &view["node"];
        assert_eq!(node["id"], id);
        assert_eq!(node["leader"], leader);
        let role = if id == leader { "leader" } else { "follower" };
        assert_eq!(node["role"], role);
        assert_eq!(node["removed"], false);
        assert!(node["uptime_s"].as_f64().unwrap() > 0.0);
        let connections = u64::from(id == leader);
        assert_eq!(node["connections"], connections);

        let members = view["members"].as_array().unwrap();
        assert_eq!(members.len(), 3);
        for (member, id) in members.iter().zip(1..) {
            let instance = &cluster.nodes[&id];
            assert_eq!(member["id"], id);
            let http = instance.http_address().unwrap().to_string();
            assert_eq!(member["http_address"], http);
            assert_eq!(member["client_address"], cluster.client_address(id));
            assert_eq!(member["address"], instance.peer_address().to_string());
            assert_eq!(member["voter"], true);
            assert_eq!(member["role"] == "leader", id == leader);
            assert_eq!(member["matched"], node["last_index"]);
            assert_eq!(member["pending_snapshot"], 0);
        }
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_leader_is_not_ready() {
    let mut cluster = Cluster::of(2).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let url = cluster.url(follower, "/readyz");
    until("a ready node", || async {
        reqwest::get(&url).await.unwrap().error_for_status().ok()
    })
    .await;

    cluster.kill(leader).await;
    let node = cluster.nodes[&follower].node();
    node.wait_for(|status| status.leader.is_none())
        .await
        .unwrap();

    let answer = reqwest::get(&url).await.unwrap();
    assert_eq!(answer.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(answer.headers()["retry-after"], "1");
    assert!(answer.text().await.unwrap().contains("knows no leader"));

    let live = reqwest::get(cluster.url(follower, "/livez")).await.unwrap();
    assert_eq!(live.text().await.unwrap(), "ok");
    let view = json(&cluster.url(follower, "/cluster")).await;
    assert_eq!(view["from_leader"], false);
    assert_eq!(view["node"]["leader"], Value::Null);
    assert_eq!(view["members"][0]["lag"], Value::Null);
    cluster.kill(follower).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn start_refuses_port_in_use() {
    let taken = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let cluster = Cluster::default();
    let mut settings = cluster.settings(1);
    let address = taken.local_addr().unwrap().to_string();
    settings.config.http_listen = address.clone();
    let refused = Instance::start(settings).await.err().unwrap();
    let cause = refused.downcast_ref::<std::io::Error>().unwrap();
    assert_eq!(cause.kind(), std::io::ErrorKind::AddrInUse);
}

#[tokio::test(flavor = "multi_thread")]
async fn http_can_be_off() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| settings.config.http_listen = "off".to_owned());
    cluster.start(1).await;
    assert_eq!(cluster.nodes[&1].http_address(), None);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_is_not_ready() {
    let mut cluster = Cluster::of(2).await;
    cluster.nodes[&1].node().hand_over_to(1).await.unwrap();
    let url = cluster.url(2, "/readyz");
    cluster.nodes[&1].node().remove(2).await.unwrap();
    until("an unready node", || async {
        let response = reqwest::get(&url).await.unwrap();
        let text = response.text().await.unwrap();
        text.starts_with("removed: ").then_some(())
    })
    .await;
    cluster.kill(2).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_whose_store_is_deleted_is_not_ready() {
    let mut cluster = Cluster::of(1).await;
    let url = cluster.url(1, "/readyz");
    std::fs::remove_dir_all(cluster.settings(1).config.dir.join("store")).unwrap();
    until("an unready node", || async {
        let text = reqwest::get(&url).await.unwrap().text().await.unwrap();
        (text.starts_with("the store has failed") || text.starts_with("stopped")).then_some(())
    })
    .await;
    cluster.kill(1).await;
}

/// A learner does not count for a majority, and raft never makes it doubt its leader.
#[tokio::test(flavor = "multi_thread")]
async fn learner_is_ready_only_for_those_who_ask() {
    let mut cluster = Cluster::of(1).await;
    let mut settings = cluster.settings_of_newcomer(2);
    let address = free_address();
    settings.config.peer_listen = address.clone();
    let starting = tokio::spawn(Instance::start(settings));
    let learner = value!({ "address": address, "voter": false });
    until("the learner", || async {
        let url = cluster.url(1, "/cluster/members");
        let added = ask(Method::POST, &url, Some(learner.clone())).await;
        (added.status() == StatusCode::OK).then_some(())
    })
    .await;
    cluster.nodes.insert(2, starting.await.unwrap().unwrap());

    let ready = async |query: &str| {
        let url = cluster.url(2, &format!("/readyz{query}"));
        reqwest::get(url).await.unwrap().text().await.unwrap()
    };
    until("a ready learner", || async {
        (ready("?learner").await == "ok").then_some(())
    })
    .await;
    assert!(ready("").await.starts_with("learner: "));

    let url = cluster.url(2, "/readyz?learner");
    cluster.kill(1).await;
    until("doubt in the leader", || async {
        let reason = reqwest::get(&url).await.unwrap().text().await.unwrap();
        reason.contains("knows no leader").then_some(())
    })
    .await;

    assert_eq!(cluster.nodes[&2].node().status().leader, None);
    let metrics = reqwest::get(cluster.url(2, "/metrics")).await.unwrap();
    assert!(metrics.text().await.unwrap().contains("_without_leader 1"));
    let leader: Option<String> = cluster.client(2).await.run("RAFTLEADER").await;
    assert_eq!(leader, None);
    cluster.kill(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_node_is_not_ready() {
    let mut cluster = Cluster::of(1).await;
    let node = cluster.nodes[&1].node().clone();
    let url = cluster.url(1, "/readyz");
    node.stop().await.unwrap();
    let response = reqwest::get(&url).await.unwrap();
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    let reason = response.text().await.unwrap();
    assert!(reason.starts_with("stopped: "), "{reason}");
    let view = reqwest::get(cluster.url(1, "/cluster")).await.unwrap();
    crate::refused(view, StatusCode::SERVICE_UNAVAILABLE).await;
    cluster.kill(1).await;
}

/// Regression: a supervisor with a liveness probe restarted a node again and again while it opened
/// a large store.
#[tokio::test(flavor = "multi_thread")]
async fn node_is_alive_while_store_opens() {
    let mut cluster = Cluster::of(1).await;
    cluster.kill(1).await;
    let mut settings = cluster.settings(1);
    let address = free_address();
    settings.config.http_listen = address.clone();

    // A pipe blocks the open until the test writes to it.
    let current = settings.config.dir.join("store/db/CURRENT");
    let kept = current.with_extension("kept");
    std::fs::rename(&current, &kept).unwrap();
    let made = std::process::Command::new("mkfifo").arg(&current).status();
    assert!(made.unwrap().success());
    let starting = tokio::spawn(Instance::start(settings));

    let ask = async |path: &str| {
        let response = reqwest::get(format!("http://{address}{path}")).await;
        Some(response.ok()?.text().await.unwrap())
    };
    let reason = until("a response", || ask("/readyz")).await;
    assert_eq!(reason, "starting: opening the store");
    assert_eq!(ask("/livez").await.unwrap(), "ok");

    let opened = tokio::task::spawn_blocking(move || {
        let text = std::fs::read(&kept).unwrap();
        let mut pipe = std::fs::OpenOptions::new()
            .write(true)
            .open(&current)
            .unwrap();
        // Later opens get the file.
        std::fs::rename(&kept, &current).unwrap();
        pipe.write_all(&text).unwrap();
    });

    let node = starting.await.unwrap().unwrap();
    opened.await.unwrap();
    until("a ready node", || async {
        (ask("/readyz").await? == "ok").then_some(())
    })
    .await;
    node.shutdown().await.unwrap();
}

/// The member that the node joins never responds.
#[tokio::test(flavor = "multi_thread")]
async fn node_is_alive_while_joining() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = free_address();
    let cluster = Cluster::default();
    let mut settings = cluster.settings(1);
    settings.config.join = vec![silent.local_addr().unwrap().to_string()];
    settings.config.http_listen = address.clone();
    let starting = tokio::spawn(Instance::start(settings));

    until("a response", || async {
        let response = reqwest::get(format!("http://{address}/readyz"))
            .await
            .ok()?;
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        let reason = response.text().await.ok()?;
        reason.contains("waiting for a cluster").then_some(())
    })
    .await;

    let live = reqwest::get(format!("http://{address}/livez")).await;
    assert_eq!(live.unwrap().status(), StatusCode::OK);
    let view = reqwest::get(format!("http://{address}/cluster")).await;
    let view = view.unwrap();
    assert_eq!(view.headers()["retry-after"], "1");
    crate::refused(view, StatusCode::SERVICE_UNAVAILABLE).await;

    drop(silent);
    // An empty node waits for its seeds indefinitely.
    starting.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn page_and_openapi_document_are_served() {
    let cluster = Cluster::of(1).await;
    let page = reqwest::get(cluster.url(1, "/")).await.unwrap();
    assert_eq!(page.headers()["content-type"], "text/html; charset=utf-8");
    assert!(page.text().await.unwrap().contains("</html>"));

    let document = json(&cluster.url(1, "/openapi.json")).await;
    let paths = document["paths"].as_object().unwrap();
    for status in ["421", "503"] {
        assert!(paths["/kv"]["put"]["responses"][status].is_object());
    }

    // This server has no tokens, so the document demands none.
    assert_eq!(paths["/backup"]["get"]["security"], value!([{}]));

    let operations = paths.values().flat_map(|path| path.as_object().unwrap());
    let mut ids: Vec<_> = operations
        .map(|(_, operation)| operation["operationId"].as_str().unwrap())
        .collect();
    let count = ids.len();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(
        ids.len(),
        count,
        "a generated client has one function per id"
    );

    let expected = [
        "/",
        "/backup",
        "/cluster",
        "/cluster/history",
        "/cluster/members",
        "/cluster/members/{id}",
        "/cluster/transfer",
        "/kv",
        "/kv/{key}",
        "/livez",
        "/metrics",
        "/openapi.json",
        "/raft/api/addNode",
        "/raft/api/deleteNode",
        "/raft/api/getPeerList",
        "/raft/api/set",
        "/readyz",
        "/snapshot",
        "/txn",
    ];
    assert!(paths.keys().eq(expected), "{:?}", paths.keys());

    let unknown = reqwest::get(cluster.url(1, "/nowhere")).await.unwrap();
    crate::refused(unknown, StatusCode::NOT_FOUND).await;
    let post = crate::ask(reqwest::Method::POST, &cluster.url(1, "/cluster"), None).await;
    assert_eq!(post.headers()["allow"], "GET,HEAD");
    crate::refused(post, StatusCode::METHOD_NOT_ALLOWED).await;
    cluster.shutdown().await;
}
