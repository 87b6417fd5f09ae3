//! The four paths of eosc's raft. Their responses have the status 200, and an envelope.
//!
//! Go matches the names in JSON regardless of their case, so its clients send `Key` as well as `key`.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::error::{ApiError, parse_json};
use crate::kv::Write;
use crate::service::{Newcomer, RequestError, Service};

#[derive(Deserialize)]
struct Setting {
    key: String,
    value: String,
}

#[derive(Deserialize)]
struct Addition {
    id: Id,
    /// The peer address, with or without a scheme.
    host: String,
}

#[derive(Deserialize)]
struct Removal {
    id: Id,
}

/// The number of a node, which some clients send as text.
#[derive(Deserialize)]
#[serde(try_from = "Value")]
struct Id(u64);

impl TryFrom<Value> for Id {
    type Error = &'static str;

    fn try_from(value: Value) -> Result<Id, Self::Error> {
        let number = match value {
            Value::String(digits) => digits.parse().ok(),
            other => other.as_u64(),
        };
        number.map(Id).ok_or("the id is no number")
    }
}

enum Failure {
    Malformed(ApiError),
    Refused(RequestError),
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        Failure::Refused(error)
    }
}

pub async fn set(State(service): State<Arc<Service>>, body: Bytes) -> Json<Value> {
    let result = async {
        let setting: Setting = parse(&body)?;
        let key = setting.key.into();
        let value = setting.value.into();

        service.write_one(Write::Set { key, value }).await?;
        Ok(Value::Null)
    };
    envelope(result.await)
}

pub async fn add_node(State(service): State<Arc<Service>>, body: Bytes) -> Json<Value> {
    let result = async {
        let Addition { id, host } = parse(&body)?;
        let address = host.split_once("://").map_or(&*host, |(_, rest)| rest);
        let newcomer = Newcomer {
            name: address.trim_end_matches('/').to_owned(),
            number: Some(id.0),
            is_voter: true,
        };

        service.add(newcomer).await?;
        Ok(Value::Null)
    };
    envelope(result.await)
}

pub async fn delete_node(State(service): State<Arc<Service>>, body: Bytes) -> Json<Value> {
    let result = async {
        let Removal { id } = parse(&body)?;

        service.remove(&id.0.to_string()).await?;
        Ok(Value::Null)
    };
    envelope(result.await)
}

/// Returns the peer address of each member, by its number.
pub async fn peer_list(State(service): State<Arc<Service>>) -> Json<Value> {
    let result = async {
        let members = service.status()?.members.into_iter();
        let peers = BTreeMap::from_iter(members.map(|member| (member.number, member.address)));

        Ok(json!({ "peers": peers, "count": peers.len() }))
    };
    envelope(result.await)
}

/// Parses an object after changing its names to lower case.
fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    let fields: Map<String, Value> = parse_json(body).map_err(Failure::Malformed)?;
    let fields = fields.into_iter();
    let fields = Value::from_iter(fields.map(|(name, value)| (name.to_lowercase(), value)));

    parse_json(fields.to_string().as_bytes()).map_err(Failure::Malformed)
}

fn envelope(result: Result<Value, Failure>) -> Json<Value> {
    let failure =
        |code, error| json!({ "code": code, "msg": "fail", "data": null, "error": error });

    Json(match result {
        Ok(data) => json!({ "code": "000000", "msg": "success", "data": data, "error": "" }),
        Err(Failure::Malformed(error)) => failure("000001", error.text),
        Err(Failure::Refused(error)) => failure("000002", error.to_string()),
    })
}
