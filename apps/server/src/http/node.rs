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
use crate::status::NodeStatus;
use crate::telemetry::metrics::{NodeMetrics, render};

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
    let limit = Duration::from_millis(served.frontend.settings().config.disk_stall_ms);
    if !limit.is_zero() && status.disk_stall >= limit {
        let seconds = status.disk_stall.as_secs_f64();
        return Some(format!(
            "a write has been waiting for the disk for {seconds:.1} s"
        ));
    }

    if let Err(reason) = served.frontend.node().check_ready().await {
        return Some(reason.to_string());
    }
    if !accepts_learner && !served.frontend.status().is_voter() {
        return Some(
            "learner: the node does not count for a majority; see /readyz?learner".to_owned(),
        );
    }
    None
}
