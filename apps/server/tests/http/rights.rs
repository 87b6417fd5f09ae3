//! Tokens and their rights.

use std::fmt::Write as _;

use expect_test::expect;
use reqwest::{Client, Method, StatusCode};
use serde_json::Value;

use crate::common::{Cluster, TokenFile};

const RIGHTS: [&str; 3] = ["read", "write", "admin"];

/// Tries each operation with each token, and expects the rights that the OpenAPI document names.
#[tokio::test(flavor = "multi_thread")]
async fn operations_need_rights() {
    let tokens = TokenFile::new("a read read\nb write write\nc admin admin\n");
    let mut cluster = Cluster::default();
    cluster.configure = tokens.configure();
    cluster.start(1).await;
    cluster.leader().await;

    let ask = async |method: &str, path: &str, token: Option<&str>| {
        let method = Method::from_bytes(method.to_uppercase().as_bytes()).unwrap();
        let request = Client::new().request(method, cluster.url(1, path));
        let request = match token {
            Some(token) => request.bearer_auth(token),
            None => request,
        };
        request.send().await.unwrap()
    };

    let document = ask("get", "/openapi.json", Some("read")).await;
    let document: Value = document.json().await.unwrap();
    assert_eq!(document["servers"], serde_json::json!([{"url": "/"}]));

    let mut report = String::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let needed = operation["security"][0]["token"][0].as_str();
            for status in ["401", "403"] {
                assert_eq!(
                    operation["responses"][status].is_object(),
                    needed.is_some(),
                    "{path}"
                );
            }
            writeln!(report, "{method} {path}: {}", needed.unwrap_or("none")).unwrap();

            let needed =
                needed.map(|needed| RIGHTS.iter().position(|right| *right == needed).unwrap());
            let path = path.replace("{key}", "k").replace("{id}", "9");
            let without = ask(method, &path, None).await.status();
            assert_eq!(
                without == StatusCode::UNAUTHORIZED,
                needed.is_some(),
                "{path}"
            );

            for (level, token) in RIGHTS.iter().enumerate() {
                let response = ask(method, &path, Some(token)).await;
                assert_ne!(response.status(), StatusCode::UNAUTHORIZED, "{path}");
                let is_refused = response.status() == StatusCode::FORBIDDEN;
                assert_eq!(is_refused, needed > Some(level), "{method} {path} {token}");
                if is_refused {
                    crate::refused(response, StatusCode::FORBIDDEN).await;
                }
            }
        }
    }

    expect![[r#"
        get /: none
        get /backup: admin
        get /cluster: read
        get /cluster/history: read
        post /cluster/members: admin
        delete /cluster/members/{id}: admin
        post /cluster/transfer: admin
        delete /kv: write
        get /kv: read
        put /kv: write
        delete /kv/{key}: write
        get /kv/{key}: read
        put /kv/{key}: write
        get /livez: none
        get /metrics: read
        get /openapi.json: read
        post /raft/api/addNode: admin
        post /raft/api/deleteNode: admin
        get /raft/api/getPeerList: read
        post /raft/api/set: write
        get /readyz: none
        post /snapshot: admin
        post /txn: write
    "#]]
    .assert_eq(&report);

    tokens.replace("a read other\n").unwrap();
    let removed = ask("get", "/cluster", Some("read")).await;
    crate::refused(removed, StatusCode::UNAUTHORIZED).await;
    let new = ask("get", "/cluster", Some("other")).await;
    assert_eq!(new.status(), StatusCode::OK);
    cluster.shutdown().await;
}
