//! The HTTP API.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

#[path = "../common/mod.rs"]
mod common;

mod backup;
mod eosc;
mod keys;
mod limits;
mod members;
mod numbers;
mod rights;
mod views;

use reqwest::{Method, Response, StatusCode};
use serde_json::Value;

/// Sends a GET request and returns its JSON.
async fn json(url: &str) -> Value {
    let response = reqwest::get(url).await.unwrap();
    assert_eq!(response.status(), StatusCode::OK, "{url}");
    response.json().await.unwrap()
}

async fn ask(method: Method, url: &str, body: Option<Value>) -> Response {
    let client = reqwest::Client::builder();
    let client = client.redirect(reqwest::redirect::Policy::none());
    let request = client.build().unwrap().request(method, url);
    let request = match body {
        Some(body) => request.json(&body),
        None => request,
    };
    request.send().await.unwrap()
}

/// Asserts that the response is an error with this status.
async fn refused(response: Response, status: StatusCode) {
    assert_eq!(response.status(), status);
    let problem: Value = response.json().await.unwrap();
    assert!(problem["error"].is_string(), "{problem}");
}
