//! Keys and values.

use std::sync::Arc;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::{self, FromRequest, Request};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use headers::HeaderMapExt as _;
use http_body_util::BodyExt as _;
use serde::Deserialize;
use serde::de::IgnoredAny;
use utoipa::IntoParams;

use super::conditions::{Conditions, etag};
use super::error::{ApiError, Failures, Problem};
use super::extract::{Binary, Key, QueryParams};
use super::state::{AppState, Started};
use crate::kv::{Entry, Expiry, OnlyIf, Operation, OperationResult, Reader};

/// The longest time to live: 100 years.
const TTL_MS_MAX: i64 = 3_153_600_000_000;

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct TimeToLive {
    /// Time to live in milliseconds. Default: unlimited.
    #[param(minimum = 1, maximum = 3_153_600_000_000i64)]
    ttl_ms: Option<i64>,
    /// The key, if it is not in the path.
    #[serde(default, rename = "key")]
    #[param(ignore)]
    _key: Option<IgnoredAny>,
}

/// Bounds the number of requests that hold values in memory, until their responses are sent.
pub async fn bound_memory(
    extract::State(state): extract::State<AppState>,
    request: Request,
    next: Next,
) -> Response {
    let Ok(permit) = Arc::clone(&state.value_requests).acquire_owned().await else {
        // The semaphore is never closed.
        return ApiError::unavailable(state.slot.progress()).into_response();
    };

    let response = next.run(request).await;
    response.map(|body| {
        if body.is_end_stream() {
            return body;
        }
        Body::new(body.map_frame(move |frame| {
            let _held_until_sent = &permit;
            frame
        }))
    })
}

/// Get a value
#[utoipa::path(
    get, operation_id = "get_value", path = "/kv/{key}", tag = "keys",
    security(("token" = ["read"])),
    params(
        ("key" = String, Path, description = "One or more bytes, percent-encoded.", min_length = 1),
        ("If-Match" = Option<String>, Header, description = "Returns only a value with one of these ETags; *: any."),
        ("If-None-Match" = Option<String>, Header, description = "ETags that the value must not have; *: any."),
    ),
    responses(
        (status = 200, description = "The value.", content_type = "application/octet-stream", body = Binary,
            headers(("ETag" = String, description = "Identifies the value and its expiry."))),
        (status = 304, description = "The value has one of the given ETags."),
        (status = 412, description = "The key has another version.", body = Problem),
        Failures,
    )
)]
pub async fn get(
    Started(served): Started,
    Key(key): Key,
    conditions: Conditions,
) -> Result<Response, ApiError> {
    let query = || {
        let key = key.clone();
        move |reader: &Reader| reader.get(&key)
    };
    let found = served.frontend.query(query).await?;
    let found: Option<Entry> = found.map_err(|e| ApiError::unreadable_state(&e))?;
    let entry = found.ok_or_else(unknown_key)?;

    let version = entry.version();
    conditions.check_match(Some(version))?;
    let mut response = if conditions.knows(version) {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        ([(CONTENT_TYPE, "application/octet-stream")], entry.data).into_response()
    };

    if let Some(etag) = etag(version) {
        response.headers_mut().typed_insert(etag);
    }
    Ok(response)
}

/// Set a value
#[utoipa::path(
    put, operation_id = "set_value", path = "/kv/{key}", tag = "keys",
    security(("token" = ["write"])),
    params(
        ("key" = String, Path, description = "One or more bytes, percent-encoded.", min_length = 1),
        TimeToLive,
        ("If-Match" = Option<String>, Header, description = "Changes only a value with one of these ETags; *: any."),
        ("If-None-Match" = Option<String>, Header, description = "ETags that the value must not have; *: any."),
    ),
    request_body(content = Option<Binary>,
        content_type = "application/octet-stream", description = "The value, up to 1 MiB."),
    responses(
        (status = 204, description = "The value is set."),
        (status = 412, description = "The key has another version.", body = Problem),
        Failures,
    )
)]
pub async fn put(
    Started(served): Started,
    Key(key): Key,
    QueryParams(TimeToLive { ttl_ms, .. }): QueryParams<TimeToLive>,
    conditions: Conditions,
    request: Request,
) -> Result<StatusCode, ApiError> {
    let value = Bytes::from_request(request, &()).await;
    let value = value.map_err(|rejection| match rejection.status() {
        StatusCode::PAYLOAD_TOO_LARGE => {
            ApiError::new(rejection.status(), "the value exceeds 1 MiB; split it")
        }
        status => ApiError::new(status, rejection.body_text()),
    })?;

    let expiry = expiry(ttl_ms)?;
    let set = Operation::Set {
        key: key.clone(),
        value,
        expiry,
        only_if: OnlyIf::Always,
        return_old: false,
    };
    match conditions.execute(&served, key, set).await? {
        OperationResult::Failed(error) => Err(ApiError::new(StatusCode::BAD_REQUEST, error)),
        _ => Ok(StatusCode::NO_CONTENT),
    }
}

/// Delete a key
#[utoipa::path(
    delete, operation_id = "delete_key", path = "/kv/{key}", tag = "keys",
    security(("token" = ["write"])),
    params(
        ("key" = String, Path, description = "One or more bytes, percent-encoded.", min_length = 1),
        ("If-Match" = Option<String>, Header, description = "Changes only a value with one of these ETags; *: any."),
    ),
    responses(
        (status = 204, description = "The key is deleted."),
        (status = 412, description = "The key has another version.", body = Problem),
        Failures,
    )
)]
pub async fn delete(
    Started(served): Started,
    Key(key): Key,
    conditions: Conditions,
) -> Result<StatusCode, ApiError> {
    let delete = Operation::Delete(vec![key.clone()]);
    match conditions.execute(&served, key, delete).await? {
        OperationResult::Integer(0) => Err(unknown_key()),
        _ => Ok(StatusCode::NO_CONTENT),
    }
}

/// Returns the expiry of a value with this time to live.
pub fn expiry(ttl_ms: Option<i64>) -> Result<Expiry, ApiError> {
    match ttl_ms {
        None => Ok(Expiry::Never),
        Some(ms @ 1..=TTL_MS_MAX) => Ok(Expiry::In(ms)),
        Some(ms) => {
            let message = format!("invalid ttl_ms={ms}; give 1 to {TTL_MS_MAX}");
            Err(ApiError::new(StatusCode::BAD_REQUEST, message))
        }
    }
}

fn unknown_key() -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, "the key does not exist")
}
