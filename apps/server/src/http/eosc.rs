//! An API that is compatible with eosc's raft: every response has status 200 and an envelope.

use std::collections::BTreeMap;

use axum::Json;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::conditions::execute;
use super::error::{ApiError, Problem};
use super::extract::{Body, WholeNumber};
use super::state::Started;
use crate::kv::{Expiry, OnlyIf, Operation, OperationResult};
use crate::service::address::client_address;
use crate::service::admin::{self, Newcomer};

const SUCCESS: &str = "000000";
/// The request is invalid.
const BAD_REQUEST: &str = "000001";
/// The request failed.
const FAILED: &str = "000002";

/// The response to every request.
#[derive(Debug, Serialize, ToSchema)]
pub struct Envelope {
    /// 000000: success; 000001: invalid request; 000002: failed request.
    #[schema(example = "000000")]
    code: String,
    /// `success` or `fail`.
    #[schema(example = "success")]
    msg: String,
    /// The result.
    data: Value,
    /// Cause and remedy.
    error: String,
}

/// A key and its value.
#[derive(Debug, Deserialize, ToSchema)]
pub struct Setting {
    #[schema(min_length = 1)]
    key: String,
    value: String,
}

/// A node to be added.
#[derive(Debug, Deserialize, ToSchema)]
pub struct NodeAndHost {
    #[schema(value_type = u64)]
    id: NodeId,
    /// Address of the node, `host:port`.
    host: String,
}

/// A node to be removed.
#[derive(Debug, Deserialize, ToSchema)]
pub struct NodeAlone {
    #[schema(value_type = u64)]
    id: NodeId,
}

/// The id of a node. Some clients send numbers as text.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum NodeId {
    Number(WholeNumber),
    Text(String),
}

impl NodeId {
    fn number(&self) -> Result<u64, Failure> {
        match self {
            NodeId::Number(WholeNumber(id)) => Ok(*id),
            NodeId::Text(text) => text
                .parse()
                .map_err(|_| Failure(BAD_REQUEST, format!("id: {text:?} is not a number"))),
        }
    }
}

/// Code and message of an error.
struct Failure(&'static str, String);

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Failure(FAILED, error.into_message())
    }
}

type BodyResult<T> = Result<Body<T>, ApiError>;

fn parsed<T>(body: BodyResult<T>) -> Result<T, Failure> {
    match body {
        Ok(Body(body)) => Ok(body),
        Err(e) => Err(Failure(BAD_REQUEST, e.into_message())),
    }
}

fn envelope<T: Into<Value>>(result: Result<T, Failure>) -> Json<Envelope> {
    let (code, msg, data, error) = match result {
        Ok(data) => (SUCCESS, "success", data.into(), String::new()),
        Err(Failure(code, error)) => (code, "fail", Value::Null, error),
    };
    Json(Envelope {
        code: code.to_owned(),
        msg: msg.to_owned(),
        data,
        error,
    })
}

/// Set a value
#[utoipa::path(
    post, operation_id = "eosc_set", path = "/raft/api/set", tag = "eosc",
    security(("token" = ["write"])),
    request_body = Setting,
    responses(
        (status = 200, description = "The result.", body = Envelope),
        (status = 401, description = "The token is missing or wrong.", body = Problem),
        (status = 403, description = "The token lacks the rights.", body = Problem),
        (status = "5XX", description = "The node is starting, or timed out.", body = Problem),
    )
)]
pub async fn set(Started(served): Started, setting: BodyResult<Setting>) -> Json<Envelope> {
    let result = async {
        let Setting { key, value } = parsed(setting)?;
        if key.is_empty() {
            return Err(Failure(BAD_REQUEST, "key: must not be empty".to_owned()));
        }
        let set = Operation::Set {
            key: Bytes::from(key),
            value: Bytes::from(value),
            expiry: Expiry::Never,
            only_if: OnlyIf::Always,
            return_old: false,
        };
        match execute(&served, set).await? {
            OperationResult::Failed(error) => Err(Failure(FAILED, error)),
            _ => Ok(Value::Null),
        }
    };
    envelope(result.await)
}

/// Add a member
#[utoipa::path(
    post, operation_id = "eosc_add_node", path = "/raft/api/addNode", tag = "eosc",
    security(("token" = ["admin"])),
    request_body = NodeAndHost,
    responses(
        (status = 200, description = "The result.", body = Envelope),
        (status = 401, description = "The token is missing or wrong.", body = Problem),
        (status = 403, description = "The token lacks the rights.", body = Problem),
        (status = "5XX", description = "The node is starting, or timed out.", body = Problem),
    )
)]
pub async fn add_node(Started(served): Started, node: BodyResult<NodeAndHost>) -> Json<Envelope> {
    let result = async {
        let NodeAndHost { id, host } = parsed(node)?;
        let mut newcomer = Newcomer::new(host);
        newcomer.id = Some(id.number()?);
        let added = admin::add(&served.frontend, newcomer).await;
        added.map_err(|e| ApiError::from(e).into())
    };
    envelope(result.await.map(|_id| Value::Null))
}

/// Remove a member
#[utoipa::path(
    post, operation_id = "eosc_delete_node", path = "/raft/api/deleteNode", tag = "eosc",
    security(("token" = ["admin"])),
    request_body = NodeAlone,
    responses(
        (status = 200, description = "The result.", body = Envelope),
        (status = 401, description = "The token is missing or wrong.", body = Problem),
        (status = 403, description = "The token lacks the rights.", body = Problem),
        (status = "5XX", description = "The node is starting, or timed out.", body = Problem),
    )
)]
pub async fn delete_node(Started(served): Started, node: BodyResult<NodeAlone>) -> Json<Envelope> {
    let result = async {
        let id = parsed(node)?.id.number()?;
        let removed = admin::remove(&served.frontend, &id.to_string()).await;
        removed.map_err(|e| Failure::from(ApiError::from(e)))
    };
    envelope(result.await.map(|()| Value::Null))
}

/// List the members
#[utoipa::path(
    get, operation_id = "eosc_get_peer_list", path = "/raft/api/getPeerList", tag = "eosc",
    security(("token" = ["read"])),
    responses(
        (status = 200, description = "The members.", body = Envelope),
        (status = 401, description = "The token is missing or wrong.", body = Problem),
        (status = 403, description = "The token lacks the rights.", body = Problem),
        (status = "5XX", description = "The node is starting, or timed out.", body = Problem),
    )
)]
pub async fn peer_list(Started(served): Started) -> Json<Envelope> {
    let status = served.frontend.status();
    let peers = status.members.iter();
    let peers: BTreeMap<String, String> = peers
        .map(|node| (node.id.to_string(), client_address(node)))
        .collect();
    let count = peers.len();
    envelope(Ok(serde_json::json!({ "peers": peers, "count": count })))
}
