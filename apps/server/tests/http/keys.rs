//! Keys and values.

use std::time::{Duration, Instant};

use raft_rocks_server::settings::config::Redirect;
use reqwest::{Body, Client, Method, Response, StatusCode};
use serde_json::json;

use crate::common::{Cluster, Connect, assert_ttl, until};
use crate::{ask, refused};

async fn put(url: &str, value: impl Into<Body>) -> Response {
    Client::new().put(url).body(value).send().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn value_is_read_at_all_nodes() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;

    // The key and the value contain special bytes.
    let path = "/kv/a%2Fb%00%FF%20c";
    let value: Vec<u8> = (0..=255).collect();
    let set = put(&cluster.url(follower, path), value.clone()).await;
    assert_eq!(set.status(), StatusCode::NO_CONTENT);

    for id in 1..=3 {
        let found = reqwest::get(cluster.url(id, path)).await.unwrap();
        assert_eq!(found.headers()["content-type"], "application/octet-stream");
        assert_eq!(found.bytes().await.unwrap(), value);
    }

    let mut client = cluster.client(leader).await;
    let redis = redis::cmd("GET")
        .arg(b"a/b\0\xff c")
        .query_async::<Vec<u8>>(client.connection())
        .await;
    assert_eq!(redis.unwrap(), value);

    let url = cluster.url(follower, path);
    let gone = ask(Method::DELETE, &url, None).await;
    assert_eq!(gone.status(), StatusCode::NO_CONTENT);
    let none = ask(Method::DELETE, &url, None).await;
    refused(none, StatusCode::NOT_FOUND).await;
    let none = reqwest::get(cluster.url(leader, path)).await.unwrap();
    refused(none, StatusCode::NOT_FOUND).await;
    drop(client);
    cluster.shutdown().await;
}

/// Clients change paths with dots before they send a request.
#[tokio::test(flavor = "multi_thread")]
async fn key_can_be_in_the_query() {
    let cluster = Cluster::of(1).await;
    let url = cluster.url(1, "/kv?ttl_ms=100000&key=%2e%2e+%FF");
    assert_eq!(put(&url, "v").await.status(), StatusCode::NO_CONTENT);
    let found = reqwest::get(&url).await.unwrap();
    assert_eq!(found.text().await.unwrap(), "v");
    let mut client = cluster.client(1).await;
    let get = redis::cmd("GET").arg(b".. \xff").clone();
    let found: String = get.query_async(client.connection()).await.unwrap();
    assert_eq!(found, "v");
    let missing = reqwest::get(cluster.url(1, "/kv")).await.unwrap();
    refused(missing, StatusCode::BAD_REQUEST).await;
    drop(client);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn value_expires_after_ttl() {
    let cluster = Cluster::of(1).await;
    let url = cluster.url(1, "/kv/k");
    let start = Instant::now();
    let set = put(&format!("{url}?ttl_ms=100000"), "v").await;
    assert_eq!(set.status(), StatusCode::NO_CONTENT);
    let mut client = cluster.client(1).await;
    let left = client.run::<i64>("PTTL k").await;
    assert_ttl(left, 100_000, start);

    put(&format!("{url}?ttl_ms=30"), "v").await;
    until("the expiry", || async {
        let found = reqwest::get(&url).await.unwrap();
        (found.status() == StatusCode::NOT_FOUND).then_some(())
    })
    .await;

    for wrong in ["0", "-1", "x", "3153600000001"] {
        let answer = put(&format!("{url}?ttl_ms={wrong}"), "v").await;
        refused(answer, StatusCode::BAD_REQUEST).await;
    }
    let unknown = put(&format!("{url}?ttl=1"), "v").await;
    refused(unknown, StatusCode::BAD_REQUEST).await;
    drop(client);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn put_refuses_value_above_1_mib() {
    let cluster = Cluster::of(1).await;
    let url = cluster.url(1, "/kv/k");
    let most = put(&url, vec![1; 1 << 20]).await;
    assert_eq!(most.status(), StatusCode::NO_CONTENT);
    let more = put(&url, vec![1; (1 << 20) + 1]).await;
    refused(more, StatusCode::PAYLOAD_TOO_LARGE).await;
    let found = reqwest::get(&url).await.unwrap().bytes().await.unwrap();
    assert_eq!(found.len(), 1 << 20);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_with_redirect_try_redirects_to_leader() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| settings.config.redirect = Redirect::Try);
    cluster.start_all(2).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let elsewhere = cluster.url(leader, "/kv/k?ttl_ms=9000");
    let url = cluster.url(follower, "/kv/k?ttl_ms=9000");

    let redirected = until("a redirect", || async {
        let answer = ask(Method::PUT, &url, None).await;
        (answer.status() == StatusCode::TEMPORARY_REDIRECT).then_some(answer)
    })
    .await;
    assert_eq!(redirected.headers()["location"], elsewhere.as_str());

    // Clients that follow the redirect succeed.
    let set = put(&url, "v").await;
    assert_eq!(set.status(), StatusCode::NO_CONTENT);
    let found = reqwest::get(cluster.url(follower, "/kv/k")).await.unwrap();
    assert_eq!(found.text().await.unwrap(), "v");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn put_without_leader_is_unavailable() {
    let mut cluster = Cluster::of(2).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    cluster.kill(leader).await;
    cluster.kill(follower).await;
    cluster.configure = Box::new(|settings| settings.limits.request_timeout = Duration::ZERO);
    cluster.start(follower).await;

    let answer = put(&cluster.url(follower, "/kv/k"), "v").await;
    assert_eq!(answer.headers()["retry-after"], "1");
    refused(answer, StatusCode::SERVICE_UNAVAILABLE).await;
    cluster.kill(follower).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_requests_compare_versions() {
    let cluster = Cluster::of(1).await;
    let url = cluster.url(1, "/kv/k");
    let send = async |method: Method, header: &str, tag: &str, value: &'static str| {
        let request = Client::new().request(method, &url).header(header, tag);
        request.body(value).send().await.unwrap()
    };
    let etag = async || {
        let found = reqwest::get(&url).await.unwrap();
        found.headers()["etag"].to_str().unwrap().to_owned()
    };
    let put = Method::PUT;
    let delete = Method::DELETE;

    refused(
        send(put.clone(), "if-match", "*", "1").await,
        StatusCode::PRECONDITION_FAILED,
    )
    .await;
    let created = send(put.clone(), "if-none-match", "*", "1").await;
    assert_eq!(created.status(), StatusCode::NO_CONTENT);
    refused(
        send(put.clone(), "if-none-match", "*", "2").await,
        StatusCode::PRECONDITION_FAILED,
    )
    .await;

    let first = etag().await;
    assert_eq!(
        send(Method::GET, "if-none-match", &first, "")
            .await
            .status(),
        StatusCode::NOT_MODIFIED
    );
    assert_eq!(
        send(Method::GET, "if-none-match", "\"x\"", "")
            .await
            .status(),
        StatusCode::OK
    );

    let tags = format!("\"x\", {first}");
    let changed = send(put.clone(), "if-match", &tags, "2").await;
    assert_eq!(changed.status(), StatusCode::NO_CONTENT);
    // The same value again is another change: a client may count by it.
    let again = send(put.clone(), "if-match", &tags, "2").await;
    refused(again, StatusCode::PRECONDITION_FAILED).await;

    for invalid in ["x", "*, *", "\"x"] {
        for header in ["if-match", "if-none-match"] {
            let invalid = send(put.clone(), header, invalid, "3").await;
            refused(invalid, StatusCode::BAD_REQUEST).await;
        }
    }

    let second = etag().await;
    assert_ne!(first, second);
    refused(
        send(put, "if-match", &first, "3").await,
        StatusCode::PRECONDITION_FAILED,
    )
    .await;
    refused(
        send(delete.clone(), "if-match", &first, "").await,
        StatusCode::PRECONDITION_FAILED,
    )
    .await;

    let deleted = send(delete, "if-match", &second, "").await;
    assert_eq!(deleted.status(), StatusCode::NO_CONTENT);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_compares_and_applies_together() {
    let cluster = Cluster::of(1).await;
    put(&cluster.url(1, "/kv/a"), "1").await;
    let run = async |body: serde_json::Value| {
        let url = cluster.url(1, "/txn");
        let answer = Client::new().post(url).json(&body).send().await.unwrap();
        assert_eq!(answer.status(), StatusCode::OK);
        answer.json::<serde_json::Value>().await.unwrap()
    };
    let read = run(json!({"then": [{"get": {"key": "a"}}, {"get": {"key": "none"}}]})).await;
    let version = read["results"][0]["version"].clone();
    let expected = json!({
        "succeeded": true,
        "results": [{"value": "1", "version": version}, {}],
    });
    assert_eq!(read, expected);

    let replace = json!({
        "if": [{"key": "a", "version": version}, {"key": "none", "version": null}],
        "then": [
            {"set": {"key": "a", "value": {"base64": "/w=="}}},
            {"delete": {"key": "none"}},
        ],
        "else": [{"get": {"key": "a"}}],
    });
    let done = run(replace.clone()).await;
    let expected = json!({"succeeded": true, "results": [{}, {"deleted": false}]});
    assert_eq!(done, expected);
    let late = run(replace).await;
    assert_eq!(late["succeeded"], false);
    assert_eq!(late["results"][0]["value"], json!({"base64": "/w=="}));

    let url = cluster.url(1, "/txn");
    for (body, part) in [
        (
            json!({"if": [{"key": "a", "version": "x"}]}),
            "32 hexadecimal digits",
        ),
        (json!({"then": [{"frob": {"key": "a"}}]}), "frob"),
        (
            json!({"then": [{"get": {"key": {"base64": "?"}}}]}),
            "invalid Base64",
        ),
        (
            json!({"then": [{"set": {"key": "a", "value": "", "ttl_ms": 0}}]}),
            "ttl_ms=0",
        ),
    ] {
        let answer = Client::new().post(&url).json(&body).send().await.unwrap();
        assert_eq!(answer.status(), StatusCode::BAD_REQUEST);
        let error = answer.text().await.unwrap();
        assert!(error.contains(part), "{error}");
    }
    cluster.shutdown().await;
}

/// Regression: each of these requests got 200.
#[tokio::test(flavor = "multi_thread")]
async fn requests_that_would_be_misread_are_refused() {
    let cluster = Cluster::of(1).await;
    put(&cluster.url(1, "/kv/k"), "v").await;
    for (path, header, value, status) in [
        // The client removes the dots.
        (
            "/kv/%2e%2e",
            "accept",
            "application/json",
            StatusCode::NOT_ACCEPTABLE,
        ),
        (
            "/kv/k",
            "if-match",
            "\"other\"",
            StatusCode::PRECONDITION_FAILED,
        ),
    ] {
        let request = Client::new().get(cluster.url(1, path));
        refused(request.header(header, value).send().await.unwrap(), status).await;
    }

    let without_version = json!({ "if": [{ "key": "k" }] });
    let response = ask(Method::POST, &cluster.url(1, "/txn"), Some(without_version)).await;
    assert!(response.status().is_client_error());
    cluster.shutdown().await;
}
