//! `/cluster`: the status, and changes of the members and of the leader.

use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use bytes::Bytes;
use raft_rocks_grpc::{Member, Status};
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{ApiError, parse_json};
use crate::members::{Addresses, Role};
use crate::service::{Newcomer, Service};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Addition {
    address: String,
    id: Option<u64>,
    /// The default is `true`.
    voter: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Transfer {
    to: u64,
}

/// Returns the cluster as this node knows it, also while its disk hangs.
pub async fn get(State(service): State<Arc<Service>>) -> Result<Json<Value>, ApiError> {
    let status = service.status()?;
    let members = status.members.iter();
    let members = Vec::from_iter(members.map(|member| describe_member(member, &status)));

    Ok(Json(json!({
        "cluster_id": status.cluster,
        "version": env!("CARGO_PKG_VERSION"),
        "node": describe_node(&status),
        "members": members,
    })))
}

fn describe_node(status: &Status) -> Option<Value> {
    let raft = status.raft.as_ref()?;

    Some(json!({
        "id": status.number,
        "role": Role::own(status),
        "term": raft.term,
        "leader": status.leader.as_ref().map(|leader| leader.number),
        "first_index": raft.first_index,
        "last_index": raft.last_index,
        "commit": raft.commit_index,
        "applied": raft.applied_index,
        "snapshot_index": raft.snapshot_index,
        "disk_stall_s": status.disk_wait.as_secs_f64(),
        "disk_full": raft.is_disk_full,
        "corrupt": status.is_corrupt,
    }))
}

fn describe_member(member: &Member, status: &Status) -> Value {
    let addresses = Addresses::of(member);
    // Only the leader knows the progress, and only that of the other members.
    let progress = member.progress.as_ref();

    json!({
        "id": member.number,
        "role": Role::of(member, status),
        "voter": member.is_voter,
        "address": member.address,
        "client_address": addresses.redis,
        "http_address": addresses.http,
        "active": progress.map(|progress| progress.is_live),
        "lag": progress.map(|progress| progress.lag),
        "awaits_snapshot": progress.map(|progress| progress.awaits_snapshot),
    })
}

pub async fn add(
    State(service): State<Arc<Service>>,
    body: Bytes,
) -> Result<Json<Value>, ApiError> {
    let addition: Addition = parse_json(&body)?;
    let newcomer = Newcomer {
        name: addition.address,
        number: addition.id,
        is_voter: addition.voter.unwrap_or(true),
    };

    let id = service.add(newcomer).await?;
    Ok(Json(json!({ "id": id })))
}

pub async fn remove(
    State(service): State<Arc<Service>>,
    id: Result<Path<u64>, PathRejection>,
) -> Result<StatusCode, ApiError> {
    // axum's own response would quote the path without escapes.
    let Path(id) = id.map_err(|error| ApiError::new(error.status(), error.body_text()))?;
    service.remove(&id.to_string()).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn transfer(
    State(service): State<Arc<Service>>,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let Transfer { to } = parse_json(&body)?;
    service.transfer(&to.to_string()).await?;
    Ok(StatusCode::NO_CONTENT)
}
