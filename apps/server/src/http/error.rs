//! Errors as responses. Only the status 504 leaves the outcome of a request unknown.

use std::fmt::Display;

use axum::extract::Request;
use axum::http::header::LOCATION;
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use raft_rocks::printable;
use raft_rocks_grpc::ErrorKind;
use serde::de::DeserializeOwned;

use crate::service::RequestError;

/// A failed request. The body of its response is one line of text.
pub struct ApiError {
    status: StatusCode,
    pub text: String,
    leader: Option<LeaderAddress>,
}

/// The HTTP address of the leader, on its way from a handler to [`complete_redirect`].
#[derive(Clone)]
struct LeaderAddress(String);

impl ApiError {
    pub fn new(status: StatusCode, text: impl Display) -> Self {
        ApiError {
            status,
            text: printable(&text.to_string()),
            leader: None,
        }
    }
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        let status = match &error {
            RequestError::Invalid(_) => StatusCode::BAD_REQUEST,
            RequestError::UnknownMember(_) => StatusCode::NOT_FOUND,
            RequestError::Runtime(error) => status_of(error.kind()),
            RequestError::NotRunning(_)
            | RequestError::NoLeader
            | RequestError::NotLeader { .. } => StatusCode::SERVICE_UNAVAILABLE,
        };

        let mut response = ApiError::new(status, &error);
        if let RequestError::NotLeader { addresses, .. } = error {
            response.leader = addresses.http.map(LeaderAddress);
        }
        response
    }
}

fn status_of(kind: ErrorKind) -> StatusCode {
    match kind {
        ErrorKind::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
        ErrorKind::StorageFull => StatusCode::INSUFFICIENT_STORAGE,
        ErrorKind::InvalidInput | ErrorKind::Rejected => StatusCode::BAD_REQUEST,
        ErrorKind::AlreadyExists => StatusCode::CONFLICT,
        ErrorKind::Corruption | ErrorKind::Failed => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (self.status, self.text + "\n").into_response();
        if let Some(leader) = self.leader {
            response.extensions_mut().insert(leader);
        }
        response
    }
}

/// Turns an error that names the leader into a redirect to the same path there.
pub async fn complete_redirect(request: Request, next: Next) -> Response {
    let uri = request.uri().clone();
    let mut response = next.run(request).await;

    // A path may have raw UTF-8, which a header accepts only as bytes.
    if let Some(LeaderAddress(address)) = response.extensions_mut().remove()
        && let url = format!("http://{address}{}", uri.path())
        && let Ok(location) = HeaderValue::from_bytes(url.as_bytes())
    {
        *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
        response.headers_mut().insert(LOCATION, location);
    }
    response
}

/// Parses a body as JSON whatever its content type, because `curl -d` declares a form.
pub fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body).map_err(|error| {
        let text = format!("the body is not the expected JSON: {error}");
        ApiError::new(StatusCode::BAD_REQUEST, text)
    })
}
