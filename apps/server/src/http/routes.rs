//! Paths and access control.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use axum::extract::{ConnectInfo, DefaultBodyLimit, Request};
use axum::http::header::{AUTHORIZATION, HOST, LOCATION, ORIGIN, WWW_AUTHENTICATE};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use axum::{Router, extract};
use tokio::time::{sleep, timeout};

use super::error::{ApiError, LeaderAddress};
use super::state::AppState;
use super::{admin, cluster, eosc, kv, node, openapi, txn};
use crate::settings::tokens::Rights;

/// Timeout of a request, including its body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Larger bodies are refused before they are read.
const BODY_BYTES_MAX: usize = 1 << 20;

/// Returns all routes, each behind the check of the rights that it needs.
pub fn router(state: AppState) -> Router {
    let open = Router::new()
        .route("/", get(node::page))
        .route("/livez", get(node::livez))
        .route("/readyz", get(node::readyz));

    let bounded = || from_fn_with_state(state.clone(), kv::bound_memory);
    let reads = Router::new()
        .route("/cluster", get(cluster::get))
        .route("/cluster/history", get(cluster::history))
        .route("/metrics", get(node::metrics))
        .route("/openapi.json", get(openapi::get))
        .route("/kv", get(kv::get).layer(bounded()))
        .route("/kv/{*key}", get(kv::get).layer(bounded()))
        .route("/raft/api/getPeerList", get(eosc::peer_list));

    let change = put(kv::put).delete(kv::delete);
    let writes = Router::new()
        .route("/kv", change.clone().layer(bounded()))
        .route("/kv/{*key}", change.layer(bounded()))
        .route("/txn", post(txn::execute).layer(bounded()))
        .route("/raft/api/set", post(eosc::set).layer(bounded()));

    let administration = Router::new()
        .route("/cluster/members", post(admin::add))
        .route("/cluster/members/{id}", delete(admin::remove))
        .route("/cluster/transfer", post(admin::transfer))
        .route("/snapshot", post(admin::snapshot))
        .route("/raft/api/addNode", post(eosc::add_node))
        .route("/raft/api/deleteNode", post(eosc::delete_node));

    // A backup has no timeout while the client reads it.
    let backup = Router::new().route("/backup", get(admin::backup));

    let require = |rights: Rights| from_fn_with_state((state.clone(), rights), authorize);
    open.merge(reads.route_layer(require(Rights::Read)))
        .merge(writes.route_layer(require(Rights::Write)))
        .merge(administration.route_layer(require(Rights::Admin)))
        .layer(from_fn(limit_time))
        .merge(backup.route_layer(require(Rights::Admin)))
        .fallback(unknown_path)
        .method_not_allowed_fallback(unknown_method)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn_with_state(state.clone(), redirect_to_leader))
        .with_state(state)
}

async fn unknown_path() -> ApiError {
    let message = "unknown path; GET /openapi.json lists all paths";
    ApiError::new(StatusCode::NOT_FOUND, message)
}

async fn unknown_method() -> ApiError {
    let message = "unsupported method; GET /openapi.json lists the supported ones";
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, message)
}

/// Requires a token with these rights. If the node has no tokens, requires a request that no page
/// of another site can send.
async fn authorize(
    extract::State((state, needed)): extract::State<(AppState, Rights)>,
    request: Request,
    next: Next,
) -> Response {
    let Some(tokens) = &state.settings.tokens else {
        let config = &state.settings.config;
        let names = config.http_advertise.iter().chain(&config.http_host);
        if is_same_site(request.headers(), names) {
            return next.run(request).await;
        }
        let message = "request from another site, or to an unknown host name; use the IP address, \
                       set --http-host or --auth-token-file";
        return ApiError::new(StatusCode::FORBIDDEN, message).into_response();
    };

    let presented = request.headers().get(AUTHORIZATION);
    let presented = presented.and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    let Some(token) = presented.and_then(|presented| tokens.find(presented)) else {
        if presented.is_some() {
            if let Some(ConnectInfo(peer)) = request.extensions().get::<ConnectInfo<SocketAddr>>() {
                tokens.log_refusal(peer);
            }
            // The delay slows down guessing, and affects only this connection.
            sleep(state.settings.limits.wrong_token_delay).await;
        }
        let message = "missing or wrong token; send the header `Authorization: Bearer <token>` \
                       with a token of --auth-token-file";
        let mut response = ApiError::new(StatusCode::UNAUTHORIZED, message).into_response();
        let scheme = HeaderValue::from_static("Bearer");
        response.headers_mut().insert(WWW_AUTHENTICATE, scheme);
        return response;
    };

    if token.rights >= needed {
        return next.run(request).await;
    }

    let name = &token.name;
    let rights = token.rights.name();
    let needed = needed.name();
    let message = format!(
        "this request needs the right `{needed}`, and the token '{name}' has `{rights}`; use another \
         token or change --auth-token-file"
    );
    ApiError::new(StatusCode::FORBIDDEN, message).into_response()
}

/// Returns `false` if the request may come from a page of another site in a user's browser. Such a
/// request has the page's origin, or, after DNS rebinding, a host name that is not among `names`.
fn is_same_site<'a>(headers: &HeaderMap, mut names: impl Iterator<Item = &'a String>) -> bool {
    let text = |header| headers.get(header).and_then(|value| value.to_str().ok());
    let Some(host) = text(HOST) else {
        // Browsers always send a host.
        return headers.get(ORIGIN).is_none();
    };

    let without_port = |host: &str| match host.parse::<Authority>() {
        Ok(authority) => authority.host().to_ascii_lowercase(),
        Err(_) => String::new(),
    };
    let host_name = without_port(host);
    let is_address = host_name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    let is_own_name = !host_name.is_empty() && names.any(|name| without_port(name) == host_name);
    let is_own_host = is_address || is_own_name || host_name == "localhost";

    let is_same_origin = |origin: &str| {
        origin
            .split_once("://")
            .is_some_and(|(_, from)| from == host)
    };
    is_own_host && (headers.get(ORIGIN).is_none() || text(ORIGIN).is_some_and(is_same_origin))
}

/// Turns errors that name the leader into redirects.
async fn redirect_to_leader(
    extract::State(state): extract::State<AppState>,
    request: Request,
    next: Next,
) -> Response {
    let scheme = state.settings.http_scheme();
    let path = request.uri().path_and_query().cloned();
    let mut response = next.run(request).await;

    if let Some(LeaderAddress(address)) = response.extensions_mut().remove()
        && let Some(path) = path
        && let Ok(location) = HeaderValue::from_str(&format!("{scheme}://{address}{path}"))
    {
        *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
        response.headers_mut().insert(LOCATION, location);
    }
    response
}

async fn limit_time(request: Request, next: Next) -> Response {
    match timeout(REQUEST_TIMEOUT, next.run(request)).await {
        Ok(response) => response,
        Err(_) => {
            let message = "timed out; the outcome is unknown";
            ApiError::new(StatusCode::GATEWAY_TIMEOUT, message).into_response()
        }
    }
}
