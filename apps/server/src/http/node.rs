//! Status page, probes and metrics of the node.

use std::time::Duration;

use axum::extract;
use axum::http::header::{ACCEPT, CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{Html, IntoResponse, Response};
use raft_rocks_grpc::{ErrorKind, Phase};
use serde::Deserialize;
use tokio::time::timeout;
use utoipa::IntoParams;

use super::error::{ApiError, Failures, Problem};
use super::extract::QueryParams;
use super::state::{AppState, ServedNode, Started};
use crate::service::leader_view::LeaderView;
use crate::status::NodeStatus;
use crate::telemetry::metrics::{NodeMetrics, render};

/// Entries that a ready node may lag behind.
const LAG_MAX: u64 = 1_000;

/// How long a probe waits for the cause of a stop, which is known once the store is closed.
const CAUSE_TIMEOUT: Duration = Duration::from_millis(100);

const REMOVED: &str = "removed: the node is no longer a member of its cluster";

/// Status page
#[utoipa::path(
    get, operation_id = "get_page", path = "/", tag = "node", security(()),
    responses(
        (status = 200, description = "A page for browsers.", content_type = "text/html", body = String),
        (status = 406, description = "The client expects data.", body = Problem),
    )
)]
pub async fn page(headers: HeaderMap) -> Result<Html<&'static str>, ApiError> {
    // fetch and aiohttp turn `/kv/%2e%2e` into `/`; a client that asks for data must not get the
    // page.
    let accepted = headers.get(ACCEPT).and_then(|types| types.to_str().ok());
    let wants_data = |types: &str| types.contains("application/") && !types.contains("text/html");
    if accepted.is_some_and(wants_data) {
        let message =
            "this is the status page; GET /cluster returns its data, /kv?key={key} a value";
        return Err(ApiError::new(StatusCode::NOT_ACCEPTABLE, message));
    }
    Ok(Html(include_str!("page.html")))
}

/// Liveness probe
#[utoipa::path(
    get, operation_id = "get_liveness", path = "/livez", tag = "node", security(()),
    responses((status = 200, description = "The process runs.", content_type = "text/plain", body = String))
)]
pub async fn livez() -> &'static str {
    "ok"
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct Readiness {
    /// Given, with any value: a learner can be ready, too.
    learner: Option<String>,
}

/// Readiness probe
#[utoipa::path(
    get, operation_id = "get_readiness", path = "/readyz", tag = "node", security(()),
    params(Readiness),
    responses(
        (status = 200, description = "The node serves clients.", content_type = "text/plain", body = String),
        (status = 503, description = "Why it does not.", content_type = "text/plain", body = String),
    )
)]
pub async fn readyz(
    extract::State(state): extract::State<AppState>,
    QueryParams(Readiness { learner }): QueryParams<Readiness>,
) -> Response {
    let cause = match state.slot.get() {
        None => Some(state.slot.progress().to_owned()),
        Some(node) => why_not_ready(node, learner.is_some()).await,
    };
    match cause {
        None => "ok".into_response(),
        Some(cause) => {
            let after = [(RETRY_AFTER, "1")];
            (StatusCode::SERVICE_UNAVAILABLE, after, cause).into_response()
        }
    }
}

/// Metrics for Prometheus
#[utoipa::path(
    get, operation_id = "get_metrics", path = "/metrics", tag = "node",
    security(("token" = ["read"])),
    responses(
        (status = 200, description = "Prometheus' text format.", content_type = "text/plain", body = String),
        Failures,
    )
)]
pub async fn metrics(Started(node): Started) -> Result<impl IntoResponse, ApiError> {
    let status = node.frontend.status();
    let text = render(&NodeMetrics {
        status: &status,
        proposals: node.frontend.proposals(),
        commands: node.clients.commands(),
        connections: node.clients.connections(),
        clock_ahead_ms: node.frontend.clock().ahead_ms(),
        clocks_disagree: node.frontend.clock().is_disputed(),
    });
    let format = "text/plain; version=0.0.4; charset=utf-8";
    Ok(([(CONTENT_TYPE, format)], text))
}

/// Returns why clients should not be sent to the node.
async fn why_not_ready(served: &ServedNode, accepts_learner: bool) -> Option<String> {
    let status = served.frontend.node().status();
    if status.phase == Phase::Stopped {
        let cause = match timeout(CAUSE_TIMEOUT, served.frontend.node().stopped()).await {
            Ok(Err(e)) if matches!(e.kind(), ErrorKind::Removed | ErrorKind::Replaced) => REMOVED,
            _ => "stopped: the log names the cause",
        };
        return Some(cause.to_owned());
    }

    // The node notices a failed store only at its next write. The response omits the cause, which
    // contains paths, because the probe needs no token.
    if served.backups.store_failure().is_some() {
        return Some("the store has failed; the log names the cause".to_owned());
    }

    let status = NodeStatus::from(status);
    if status.own().is_none() {
        return Some(REMOVED.to_owned());
    }

    if status.is_disk_full {
        return Some(
            "disk full: the node stores no changes; free space or enlarge the disk".to_owned(),
        );
    }
    let limit = Duration::from_millis(served.frontend.settings().config.disk_stall_ms);
    if !limit.is_zero() && status.disk_stall >= limit {
        let seconds = status.disk_stall.as_secs_f64();
        return Some(format!(
            "a write has been waiting for the disk for {seconds:.1} s"
        ));
    }

    if !accepts_learner && !status.is_voter() {
        return Some(
            "learner: the node does not count for a majority; see /readyz?learner".to_owned(),
        );
    }

    // While the replaced store is a member, the majority of the former voters cannot spare another
    // node.
    let mut others = status
        .members
        .iter()
        .filter(|member| !status.is_own(member));
    if !accepts_learner && others.any(|other| other.id == status.id && other.is_voter) {
        return Some("replacing: the node's former store is still a member".to_owned());
    }

    let leader = served
        .frontend
        .leader_view(&status)
        .await
        .unwrap_or_default();
    why_lagging(&status, &leader)
}

/// Returns why the node's state is too old to serve clients, or `None` if it is recent enough.
fn why_lagging(raft: &NodeStatus, leader: &LeaderView) -> Option<String> {
    if raft.leader.is_none() {
        return Some("no leader known".to_owned());
    }

    // Entries before the log exist only in a snapshot.
    let stored = raft.first_index.saturating_sub(1);
    if raft.applied < stored {
        return Some(format!("restoring a snapshot, at index {stored}"));
    }
    let pending = leader
        .node(raft.raft_id)
        .map_or(0, |own| own.pending_snapshot);
    if pending > raft.applied {
        return Some(format!("restoring a snapshot, at index {pending}"));
    }

    let entries = leader.commit.max(raft.commit).saturating_sub(raft.applied);
    (entries > LAG_MAX).then(|| format!("behind the leader by {entries} entries"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a failed test may panic")]

    use super::*;
    use crate::service::leader_view::NodeProgress;

    /// A follower that has applied its whole log.
    fn follower(applied: u64) -> NodeStatus {
        let mut status = NodeStatus::default();
        status.raft_id = 2;
        status.term = 1;
        status.leader = Some(Default::default());
        status.commit = applied;
        status.applied = applied;
        status.first_index = 1;
        status.last_index = applied;
        status
    }

    /// Returns the view of a leader on the follower. `pending_snapshot` is an index, or 0.
    fn leader(commit: u64, pending_snapshot: u64) -> LeaderView {
        let progress = NodeProgress {
            raft_id: 2,
            matched: 0,
            active: true,
            pending_snapshot,
        };
        LeaderView {
            commit,
            last_index: commit,
            progress: vec![progress],
        }
    }

    #[test]
    fn node_with_small_lag_is_ready() {
        // The lag is exactly `LAG_MAX`.
        assert_eq!(why_lagging(&follower(100), &leader(1_100, 0)), None);
        // The leader has not responded.
        assert_eq!(why_lagging(&follower(100), &LeaderView::default()), None);
        // The snapshot is installed, but the leader does not know yet.
        assert_eq!(why_lagging(&follower(100), &leader(100, 90)), None);
    }

    #[test]
    fn node_with_large_lag_reports_it() {
        let reason = why_lagging(&follower(100), &leader(1_101, 0));
        assert_eq!(reason.unwrap(), "behind the leader by 1001 entries");

        let mut slow = follower(100);
        slow.commit = 2_000;
        let reason = why_lagging(&slow, &LeaderView::default());
        assert_eq!(reason.unwrap(), "behind the leader by 1900 entries");

        let reason = why_lagging(&follower(100), &leader(500, 400));
        assert_eq!(reason.unwrap(), "restoring a snapshot, at index 400");

        // The follower has stored a snapshot up to index 300, but has not restored it yet.
        let mut stored = follower(100);
        stored.first_index = 301;
        let reason = why_lagging(&stored, &leader(500, 0));
        assert_eq!(reason.unwrap(), "restoring a snapshot, at index 300");

        let mut lost = follower(100);
        lost.leader = None;
        let reason = why_lagging(&lost, &LeaderView::default());
        assert_eq!(reason.unwrap(), "no leader known");
    }
}
