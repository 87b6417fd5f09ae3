//! The HTTP API, the probes, the metrics and the status page.

mod cluster;
mod eosc;
mod error;
mod keys;
mod same_site;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{Html, IntoResponse as _, Response};
use axum::routing::{delete, get, post};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_io_timeout::TimeoutStream;
use tokio_util::sync::CancellationToken;

use self::error::{ApiError, complete_redirect};
use crate::kv::VALUE_BYTES_MAX;
use crate::port::{self, Limit};
use crate::service::Service;

/// The timeout of the headers of a request, of the rest, and of each write of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

const LIMIT: Limit = Limit {
    connections: 256,
    refusal: "HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\n\r\ntoo many connections\n",
};

/// Serves HTTP clients until `stop`.
pub async fn serve(
    listener: TcpListener,
    service: Arc<Service>,
    metrics: PrometheusHandle,
    stop: CancellationToken,
) {
    let router = router(service, metrics);
    let serve_one = |stream| serve_connection(stream, router.clone(), stop.clone());
    port::serve(listener, LIMIT, &stop, serve_one).await;
}

async fn serve_connection(stream: TcpStream, router: Router, stop: CancellationToken) {
    let mut stream = TimeoutStream::new(stream);
    stream.set_write_timeout(Some(REQUEST_TIMEOUT));
    let stream = TokioIo::new(Box::pin(stream));

    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_TIMEOUT)
        .serve_connection(stream, TowerToHyperService::new(router));
    let mut connection = std::pin::pin!(connection);

    // A failed connection concerns only its client.
    if stop.run_until_cancelled(&mut connection).await.is_none() {
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
    }
}

fn router(service: Arc<Service>, metrics: PrometheusHandle) -> Router {
    let key = get(keys::get).put(keys::put).delete(keys::delete);
    let api = Router::new()
        .route("/kv/{*key}", key)
        .route("/cluster", get(cluster::get))
        .route("/cluster/members", post(cluster::add))
        .route("/cluster/members/{id}", delete(cluster::remove))
        .route("/cluster/transfer", post(cluster::transfer))
        .route("/metrics", get(async move || metrics.render()))
        .route("/raft/api/set", post(eosc::set))
        .route("/raft/api/addNode", post(eosc::add_node))
        .route("/raft/api/deleteNode", post(eosc::delete_node))
        .route("/raft/api/getPeerList", get(eosc::peer_list))
        .route_layer(from_fn_with_state(Arc::clone(&service), same_site::check));

    // These reveal no data, and an orchestrator may ask for them under any name.
    let open = Router::new()
        .route("/", get(Html(include_str!("http/page.html"))))
        .route("/livez", get("ok\n"))
        .route("/readyz", get(readyz));

    api.merge(open)
        .fallback((StatusCode::NOT_FOUND, "unknown path; keys are at /kv/KEY\n"))
        .layer(DefaultBodyLimit::max(VALUE_BYTES_MAX))
        .layer(from_fn(complete_redirect))
        .layer(from_fn(limit_time))
        .with_state(service)
}

async fn readyz(State(service): State<Arc<Service>>) -> Result<&'static str, ApiError> {
    match service.node.check_ready().await {
        Ok(()) => Ok("ok\n"),
        Err(reason) => Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason)),
    }
}

async fn limit_time(request: Request, next: Next) -> Response {
    match timeout(REQUEST_TIMEOUT, next.run(request)).await {
        Ok(response) => response,
        Err(_) => {
            let text = "timed out; the outcome is unknown";
            ApiError::new(StatusCode::GATEWAY_TIMEOUT, text).into_response()
        }
    }
}
