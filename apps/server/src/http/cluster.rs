//! State and history of the cluster.

use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use raft_rocks_grpc::Consistency;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use utoipa::{IntoParams, ToSchema};

use super::error::{ApiError, Failures};
use super::extract::QueryParams;
use super::history::{INTERVAL, Sample};
use super::state::{ServedNode, Started};
use crate::service::address::{PublishedAddresses, client_address};
use crate::service::leader_view::LeaderView;
use crate::status::{NodeInfo, NodeStatus};

/// Role of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    Learner,
}

/// State of the cluster, as this node knows it.
#[derive(Debug, Serialize, ToSchema)]
pub struct Cluster {
    /// Id of the cluster, 32 hexadecimal digits.
    cluster_id: String,
    /// Version of the server.
    version: &'static str,
    node: ThisNode,
    members: Vec<Member>,
    /// Whether the leader reported the progress of the members.
    from_leader: bool,
}

/// The node that responds.
#[derive(Debug, Serialize, ToSchema)]
pub struct ThisNode {
    id: u64,
    role: Role,
    term: u64,
    /// Id of the known leader.
    leader: Option<u64>,
    /// Highest known committed index.
    commit: u64,
    /// Highest applied index.
    applied: u64,
    /// First index of the log.
    first_index: u64,
    /// Last index of the log.
    last_index: u64,
    /// Index of the last snapshot, or 0.
    snapshot_index: u64,
    /// Seconds since the node started to serve clients.
    uptime_s: f64,
    /// Whether the node was removed from its cluster.
    removed: bool,
    /// Seconds for which the oldest unfinished write has been waiting for the disk.
    disk_stall_s: f64,
    /// Seconds by which the node's clock is ahead of the other members; 0 if the difference is small.
    clock_ahead_s: f64,
    /// Whether no majority of the members agrees on the time.
    clocks_disagree: bool,
    /// Ids of the members whose state has differed from that of this node since its start.
    differing_members: Vec<u64>,
    /// Requests in progress.
    requests: usize,
    /// Open connections of Redis clients.
    connections: usize,
    /// Number of keys, unless the state machine is busy or waits for the disk.
    keys: Option<u64>,
}

/// A member of the cluster.
#[derive(Debug, Serialize, ToSchema)]
pub struct Member {
    id: u64,
    /// Address for other nodes.
    address: String,
    /// Address for Redis clients.
    client_address: String,
    /// Address for HTTP clients.
    http_address: Option<String>,
    role: Role,
    /// Whether the node has a vote.
    voter: bool,
    /// Highest index that the node is known to have stored.
    matched: Option<u64>,
    /// Entries by which the node lags behind the leader.
    lag: Option<u64>,
    /// Whether the leader recently received a message of the node.
    active: Option<bool>,
    /// Index of the snapshot that is being sent to the node, or 0.
    pending_snapshot: Option<u64>,
}

/// Samples of the last five minutes.
#[derive(Debug, Serialize, ToSchema)]
pub struct Samples {
    /// Seconds between two samples.
    interval_s: u64,
    /// Up to 300 samples, the oldest first.
    samples: Vec<Sample>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct Since {
    /// Return only later samples; in milliseconds since 1970.
    since: Option<u64>,
}

/// Timeout for the number of keys. A node that cannot count them still reports its state.
const KEYS_TIMEOUT: Duration = Duration::from_millis(500);

/// Largest value of an int64 in OpenAPI.
const SINCE_MAX: u64 = i64::MAX as u64;

/// State of the cluster
#[utoipa::path(
    get, operation_id = "get_cluster", path = "/cluster", tag = "cluster",
    security(("token" = ["read"])),
    responses((status = 200, description = "The state, as this node knows it.", body = Cluster), Failures)
)]
pub async fn get(Started(served): Started) -> Result<Json<Cluster>, ApiError> {
    let node = served.frontend.node();
    let status = served.frontend.status();
    let keys = node.query(Consistency::Local, |machine, _| machine.len());
    let keys = timeout(KEYS_TIMEOUT, keys).await.ok().transpose()?;
    let leader = served.frontend.leader_view(&status).await;

    let members = status.members.iter();
    let members = members.map(|node| member(node, &status, leader.as_ref()));
    Ok(Json(Cluster {
        cluster_id: status.cluster.clone(),
        version: env!("CARGO_PKG_VERSION"),
        members: members.collect(),
        from_leader: leader.is_some(),
        node: this_node(&served, &status, keys),
    }))
}

/// Metrics of the last five minutes, of this node
#[utoipa::path(
    get, operation_id = "get_history", path = "/cluster/history", tag = "cluster",
    security(("token" = ["read"])),
    params(Since),
    responses((status = 200, description = "One sample per second.", body = Samples), Failures)
)]
pub async fn history(
    Started(served): Started,
    QueryParams(Since { since }): QueryParams<Since>,
) -> Result<Json<Samples>, ApiError> {
    let since = since.unwrap_or(0);
    if since > SINCE_MAX {
        let message = format!("invalid since={since}; give milliseconds since 1970");
        return Err(ApiError::new(StatusCode::BAD_REQUEST, message));
    }

    Ok(Json(Samples {
        interval_s: INTERVAL.as_secs(),
        samples: served.history.since(since),
    }))
}

fn this_node(served: &ServedNode, status: &NodeStatus, keys: Option<u64>) -> ThisNode {
    ThisNode {
        id: status.id,
        role: own_role(status),
        term: status.term,
        leader: status.leader_id(),
        commit: status.commit,
        applied: status.applied,
        first_index: status.first_index,
        last_index: status.last_index,
        snapshot_index: status.snapshot_index,
        uptime_s: served.frontend.uptime().as_secs_f64(),
        removed: status.own().is_none(),
        disk_stall_s: status.disk_stall.as_secs_f64(),
        clock_ahead_s: served.frontend.clock().ahead_ms() as f64 / 1_000.0,
        clocks_disagree: served.frontend.clock().is_disputed(),
        differing_members: status.differing_members(),
        requests: served.frontend.proposals().pending.count() + served.frontend.pending_reads(),
        connections: served.clients.connections(),
        keys,
    }
}

fn member(node: &NodeInfo, status: &NodeStatus, leader: Option<&LeaderView>) -> Member {
    let progress = leader.and_then(|leader| leader.node(node.raft_id));
    let last_index = leader.map_or(0, |leader| leader.last_index);
    Member {
        id: node.id,
        address: node.address.clone(),
        client_address: client_address(node),
        http_address: PublishedAddresses::of(node).http,
        role: role_of(status, node),
        voter: node.is_voter,
        matched: progress.map(|node| node.matched),
        lag: progress.map(|node| last_index.saturating_sub(node.matched)),
        active: progress.map(|node| node.active),
        pending_snapshot: progress.map(|node| node.pending_snapshot),
    }
}

fn own_role(status: &NodeStatus) -> Role {
    if status.is_candidate {
        return Role::Candidate;
    }
    status
        .own()
        .map_or(Role::Learner, |own| role_of(status, own))
}

/// Returns the role of a member as other nodes see it. Only a candidate knows that it is one.
fn role_of(status: &NodeStatus, node: &NodeInfo) -> Role {
    if status.is_led_by(node) {
        Role::Leader
    } else if node.is_voter {
        Role::Follower
    } else {
        Role::Learner
    }
}
