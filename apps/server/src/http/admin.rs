//! Membership, leadership, snapshots and backups.

use axum::Json;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::backup::ARCHIVE_NAME;
use super::error::{ApiError, Failures};
use super::extract::{Binary, Body, Id, WholeNumber};
use super::state::Started;
use crate::service::admin::{self, Newcomer};

/// A node to be added.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewMember {
    /// Id of the node. Default: assigned by the leader.
    #[schema(value_type = Option<u64>)]
    id: Option<WholeNumber>,
    /// Address of the node for other nodes or for clients, `host:port`.
    address: String,
    /// Whether the node gets a vote. Default: true.
    voter: Option<bool>,
}

/// An added member.
#[derive(Debug, Serialize, ToSchema)]
pub struct AddedMember {
    id: u64,
}

/// A transfer of leadership.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    /// Id of a voter.
    #[schema(value_type = u64)]
    to: WholeNumber,
}

/// A snapshot in progress.
#[derive(Debug, Serialize, ToSchema)]
pub struct RequestedSnapshot {
    requested: bool,
    /// Index of the previous snapshot, or 0.
    snapshot_index: u64,
}

/// Add a member, or promote a learner
#[utoipa::path(
    post, operation_id = "add_member", path = "/cluster/members", tag = "cluster",
    security(("token" = ["admin"])),
    request_body = NewMember,
    responses((status = 200, description = "The node is a member.", body = AddedMember), Failures)
)]
pub async fn add(
    Started(served): Started,
    Body(member): Body<NewMember>,
) -> Result<Json<AddedMember>, ApiError> {
    let mut newcomer = Newcomer::new(member.address);
    newcomer.id = member.id.map(|WholeNumber(id)| id);
    newcomer.as_voter = member.voter.unwrap_or(true);
    let id = admin::add(&served.frontend, newcomer).await?;
    Ok(Json(AddedMember { id }))
}

/// Remove a member, whose id is never used again
#[utoipa::path(
    delete, operation_id = "remove_member", path = "/cluster/members/{id}", tag = "cluster",
    security(("token" = ["admin"])),
    params(("id" = u64, Path, description = "Id of the member.")),
    responses((status = 204, description = "The node is no longer a member."), Failures)
)]
pub async fn remove(Started(served): Started, Id(id): Id) -> Result<StatusCode, ApiError> {
    admin::remove(&served.frontend, &id.to_string()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Transfer leadership
#[utoipa::path(
    post, operation_id = "transfer_leadership", path = "/cluster/transfer", tag = "cluster",
    security(("token" = ["admin"])),
    request_body = Transfer,
    responses((status = 204, description = "The node is the leader."), Failures)
)]
pub async fn transfer(
    Started(served): Started,
    Body(Transfer { to }): Body<Transfer>,
) -> Result<StatusCode, ApiError> {
    admin::transfer(&served.frontend, &to.0.to_string()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Start a snapshot of this node's state in the background
#[utoipa::path(
    post, operation_id = "create_snapshot", path = "/snapshot", tag = "node",
    security(("token" = ["admin"])),
    responses(
        (status = 202, description = "The snapshot has started.", body = RequestedSnapshot),
        Failures,
    )
)]
pub async fn snapshot(
    Started(served): Started,
) -> Result<(StatusCode, Json<RequestedSnapshot>), ApiError> {
    let status = served.frontend.status();
    admin::start_snapshot(&served.frontend);

    let requested = RequestedSnapshot {
        requested: true,
        snapshot_index: status.snapshot_index,
    };
    Ok((StatusCode::ACCEPTED, Json(requested)))
}

/// Back up this node's store; see `raft-rocks-ctl restore`
#[utoipa::path(
    get, operation_id = "get_backup", path = "/backup", tag = "node",
    security(("token" = ["admin"])),
    responses(
        (status = 200, description = "A tar archive. Discard it if the response is incomplete.",
         content_type = "application/x-tar", body = Binary),
        Failures,
    )
)]
pub async fn backup(Started(served): Started) -> Result<Response, ApiError> {
    let id = served.frontend.status().id;
    let body = served.backups.create().await?;
    let name = format!("attachment; filename=\"{ARCHIVE_NAME}-of-node-{id}.tar\"");
    let headers = [
        (CONTENT_TYPE, "application/x-tar".to_owned()),
        (CONTENT_DISPOSITION, name),
    ];
    Ok((headers, body).into_response())
}
