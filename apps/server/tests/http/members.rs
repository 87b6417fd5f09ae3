//! Membership, leadership and snapshots.

use reqwest::{Method, StatusCode};
use serde_json::json;

use crate::common::{Cluster, Connect, until};
use crate::{ask, refused};

#[tokio::test(flavor = "multi_thread")]
async fn any_node_transfers_leadership_and_removes_members() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let transfer = cluster.url(follower, "/cluster/transfer");
    // Some clients send whole numbers in the form 2.0.
    let to = json!({ "to": follower as f64 });
    let moved = ask(Method::POST, &transfer, Some(to)).await;
    assert_eq!(moved.status(), StatusCode::NO_CONTENT);
    assert_eq!(cluster.leader().await, follower);

    for wrong in [
        json!({ "to": 1.5 }),
        json!({ "to": -1 }),
        json!({ "to": "1" }),
    ] {
        let wrong = ask(Method::POST, &transfer, Some(wrong)).await;
        refused(wrong, StatusCode::BAD_REQUEST).await;
    }
    let unknown = ask(Method::POST, &transfer, Some(json!({ "to": 9 }))).await;
    refused(unknown, StatusCode::NOT_FOUND).await;

    // Remove the leader by a request to a follower.
    let member = format!("/cluster/members/{follower}");
    let gone = ask(Method::DELETE, &cluster.url(leader, &member), None).await;
    assert_eq!(gone.status(), StatusCode::NO_CONTENT);
    until("the removal", || async {
        let view = crate::json(&cluster.url(leader, "/cluster")).await;
        (view["members"].as_array().unwrap().len() == 2).then_some(())
    })
    .await;

    let again = ask(Method::DELETE, &cluster.url(leader, &member), None).await;
    refused(again, StatusCode::NOT_FOUND).await;
    let wrong = cluster.url(leader, "/cluster/members/x");
    let wrong = ask(Method::DELETE, &wrong, None).await;
    assert_eq!(wrong.status(), StatusCode::BAD_REQUEST);
    cluster.kill(follower).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn adding_member_is_idempotent_and_unreachable_node_is_refused() {
    let cluster = Cluster::of(2).await;
    let url = cluster.url(1, "/cluster/members");
    let address = cluster.nodes[&2].peer_address().to_string();
    for body in [
        json!({ "address": address }),
        json!({ "address": address, "id": 2, "voter": true }),
        json!({ "address": cluster.client_address(2) }),
    ] {
        let known = ask(Method::POST, &url, Some(body)).await;
        assert_eq!(known.status(), StatusCode::OK);
        let known: serde_json::Value = known.json().await.unwrap();
        assert_eq!(known, json!({ "id": 2 }));
    }

    let other = json!({ "address": address, "id": 3 });
    let other = ask(Method::POST, &url, Some(other)).await;
    refused(other, StatusCode::CONFLICT).await;
    let learner = json!({ "address": address, "voter": false });
    let learner = ask(Method::POST, &url, Some(learner)).await;
    refused(learner, StatusCode::CONFLICT).await;
    let stranger = json!({ "address": "127.0.0.1:1" });
    let stranger = ask(Method::POST, &url, Some(stranger)).await;
    refused(stranger, StatusCode::CONFLICT).await;

    for wrong in [json!({}), json!({ "address": 1 }), json!({ "addres": "a" })] {
        let wrong = ask(Method::POST, &url, Some(wrong)).await;
        refused(wrong, StatusCode::BAD_REQUEST).await;
    }
    let form = reqwest::Client::new().post(&url).body("address=a");
    let form = form.send().await.unwrap();
    refused(form, StatusCode::UNSUPPORTED_MEDIA_TYPE).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_is_created_on_request() {
    let cluster = Cluster::of(1).await;
    let mut client = cluster.client(1).await;
    client.run::<()>("SET a 1").await;
    let url = cluster.url(1, "/snapshot");
    let asked = ask(Method::POST, &url, None).await;
    assert_eq!(asked.status(), StatusCode::ACCEPTED);
    let before: serde_json::Value = asked.json().await.unwrap();
    assert_eq!(before["requested"], true);
    until("the snapshot", || async {
        let view = crate::json(&cluster.url(1, "/cluster")).await;
        let at = view["node"]["snapshot_index"].as_u64().unwrap();
        (at > before["snapshot_index"].as_u64().unwrap()).then_some(())
    })
    .await;
    drop(client);
    cluster.shutdown().await;
}
