//! Errors as JSON, with matching status codes.

use axum::Json;
use axum::http::header::RETRY_AFTER;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use raft_rocks_grpc::{Error, ErrorKind};
use serde::Serialize;
use utoipa::{IntoResponses, ToSchema};

use crate::service::address::PublishedAddresses;
use crate::service::admin::AdminError;
use crate::service::frontend::FrontendError;

/// The pause that a client should make before a retry. Most elections take less time.
const RETRY_AFTER_SECONDS: u32 = 1;

/// An error response.
#[derive(Debug)]
pub struct ApiError {
    status: StatusCode,
    message: String,
    /// The leader's address for HTTP, if the request should be sent there.
    leader: Option<String>,
}

/// An error.
#[derive(Serialize, ToSchema)]
pub struct Problem {
    /// Cause and remedy.
    error: String,
}

/// Errors that every request can have.
#[derive(IntoResponses)]
#[expect(dead_code, reason = "only describes responses in the OpenAPI document")]
pub enum Failures {
    /// The request is invalid.
    #[response(status = 400)]
    BadRequest(#[to_schema] Problem),
    /// The token is missing or wrong.
    #[response(status = 401)]
    Unauthorized(#[to_schema] Problem),
    /// The token lacks the rights; or the node has no tokens, and the request comes from a page of another site or
    /// names an unknown host.
    #[response(status = 403)]
    Forbidden(#[to_schema] Problem),
    /// The key, member or path does not exist.
    #[response(status = 404)]
    NotFound(#[to_schema] Problem),
    /// The request conflicts with the state of the cluster.
    #[response(status = 409)]
    Conflict(#[to_schema] Problem),
    /// The body is too large.
    #[response(status = 413)]
    TooLarge(#[to_schema] Problem),
    /// The body has an unsupported media type.
    #[response(status = 415)]
    OtherType(#[to_schema] Problem),
    /// With `--redirect try`: repeat the request at the leader.
    #[response(status = 307)]
    Elsewhere(#[to_schema] Problem),
    /// With `--redirect try`: the leader must serve the request, but its HTTP address is unknown.
    #[response(status = 421)]
    ElsewhereUnknown(#[to_schema] Problem),
    /// The node has an internal error.
    #[response(status = 500)]
    Broken(#[to_schema] Problem),
    /// The node cannot serve the request now. Nothing was changed; retry.
    #[response(status = 503)]
    NotNow(#[to_schema] Problem),
    /// The outcome is unknown: the request may have taken effect, or may still.
    #[response(status = 504)]
    OutcomeUnknown(#[to_schema] Problem),
    /// The disks of the cluster are full. Nothing was changed; retry when they have space.
    #[response(status = 507)]
    StorageFull(#[to_schema] Problem),
}

/// The leader's address for HTTP, `host:port`, in the extensions of a response.
#[derive(Clone)]
pub struct LeaderAddress(pub String);

impl ApiError {
    pub fn new(status: StatusCode, message: impl ToString) -> Self {
        ApiError {
            status,
            message: message.to_string(),
            leader: None,
        }
    }

    pub fn unavailable(message: &str) -> Self {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// Logs an error of reading the state machine, whose details are of no use to the client.
    pub fn unreadable_state(error: &std::io::Error) -> Self {
        tracing::error!("cannot read the state: {error}");
        let message = "cannot read the state; see the log of this node";
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    pub fn into_message(self) -> String {
        self.message
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let error = self.message;
        let mut response = (self.status, Json(Problem { error })).into_response();
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            let seconds = HeaderValue::from(RETRY_AFTER_SECONDS);
            response.headers_mut().insert(RETRY_AFTER, seconds);
        }
        if let Some(address) = self.leader {
            response.extensions_mut().insert(LeaderAddress(address));
        }
        response
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        let status = match error.kind() {
            ErrorKind::NotLeader
            | ErrorKind::Unavailable
            | ErrorKind::Stopped
            | ErrorKind::Removed => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::StorageFull => StatusCode::INSUFFICIENT_STORAGE,
            ErrorKind::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
            ErrorKind::InvalidInput | ErrorKind::AlreadyExists => StatusCode::CONFLICT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        ApiError::new(status, error)
    }
}

impl From<FrontendError> for ApiError {
    fn from(error: FrontendError) -> Self {
        match error {
            FrontendError::Request(error) => error.into(),
            FrontendError::ResultLost(_) => ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error),
            FrontendError::TooLarge(_) => ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, error),
            FrontendError::StorageFull => ApiError::new(StatusCode::INSUFFICIENT_STORAGE, error),
            FrontendError::OutcomeUnknown => ApiError::new(StatusCode::GATEWAY_TIMEOUT, error),
            FrontendError::NotLeader(None) | FrontendError::Unavailable(_) => {
                ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error)
            }
            FrontendError::NotLeader(Some(ref node)) => {
                let leader = PublishedAddresses::of(node).http;
                let message = match &leader {
                    Some(address) => format!("{error} at {address}"),
                    None => format!("{error}, whose HTTP address is unknown"),
                };
                ApiError {
                    leader,
                    ..ApiError::new(StatusCode::MISDIRECTED_REQUEST, message)
                }
            }
        }
    }
}

impl From<AdminError> for ApiError {
    fn from(error: AdminError) -> Self {
        let status = match error {
            AdminError::Frontend(error) => return error.into(),
            AdminError::UnknownMember(_) => {
                let message = format!("{error}; GET /cluster lists the members");
                return ApiError::new(StatusCode::NOT_FOUND, message);
            }
            AdminError::Add(ref e) if e.is_outcome_unknown() => StatusCode::GATEWAY_TIMEOUT,
            AdminError::Add(_)
            | AdminError::OtherId { .. }
            | AdminError::IsVoter(_)
            | AdminError::AmbiguousAddress { .. } => StatusCode::CONFLICT,
        };
        ApiError::new(status, error)
    }
}
