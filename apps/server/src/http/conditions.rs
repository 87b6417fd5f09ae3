//! Changes of keys, also by conditional requests (RFC 9110, section 13): the version of a value is
//! its ETag.

use std::time::Instant;

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use headers::{ETag, Header, HeaderMapExt as _, IfMatch, IfNoneMatch};
use raft_rocks_grpc::Consistency;

use super::error::ApiError;
use super::state::ServedNode;
use crate::kv::{Condition, Operation, OperationResult, Reader, Version};

/// The conditions of a request.
pub struct Conditions {
    if_match: Option<IfMatch>,
    if_none_match: Option<IfNoneMatch>,
}

impl<S: Send + Sync> FromRequestParts<S> for Conditions {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Ok(Conditions {
            if_match: header(parts)?,
            if_none_match: header(parts)?,
        })
    }
}

/// Parses a header that has a list of ETags or `*`, if the request has that header.
fn header<H: Header>(parts: &Parts) -> Result<Option<H>, ApiError> {
    let invalid = || {
        let message = format!(
            "invalid header {}; expected ETags in quotes, or *",
            H::name()
        );
        ApiError::new(StatusCode::BAD_REQUEST, message)
    };

    // The crate `headers` does not check the items of the list.
    for value in parts.headers.get_all(H::name()) {
        let text = value.to_str().map_err(|_| invalid())?.trim();
        let is_etag = |part: &str| part.trim().parse::<ETag>().is_ok();
        if text != "*" && !text.split(',').all(is_etag) {
            return Err(invalid());
        }
    }
    parts.headers.typed_try_get().map_err(|_| invalid())
}

/// Applies one operation.
pub async fn execute(
    served: &ServedNode,
    operation: Operation,
) -> Result<OperationResult, ApiError> {
    let mut results = served.frontend.execute(&[operation]).await?;
    // There is one result per operation.
    Ok(results.pop().unwrap_or(OperationResult::Done))
}

/// Returns the ETag of a version.
pub fn etag(version: Version) -> Option<ETag> {
    // A hexadecimal number in quotes is valid.
    format!("\"{version}\"").parse().ok()
}

fn precondition_failed(version: Option<Version>) -> ApiError {
    let message = match version {
        Some(version) => format!("the key has another ETag: \"{version}\""),
        None => "the key does not exist".to_owned(),
    };
    ApiError::new(StatusCode::PRECONDITION_FAILED, message)
}

impl Conditions {
    /// Returns whether the client has this version already.
    pub fn knows(&self, version: Version) -> bool {
        match (&self.if_none_match, etag(version)) {
            (Some(known), Some(etag)) => !known.precondition_passes(&etag),
            _ => false,
        }
    }

    /// Checks `If-Match` against the key's version, which is `None` if the key does not exist.
    pub fn check_match(&self, version: Option<Version>) -> Result<(), ApiError> {
        let matches = |expected: &IfMatch| {
            let etag = version.and_then(etag);
            etag.is_some_and(|etag| expected.precondition_passes(&etag))
        };
        if self.if_match.as_ref().is_none_or(matches) {
            return Ok(());
        }
        Err(precondition_failed(version))
    }

    /// Applies an operation on a key if the conditions hold.
    pub async fn execute(
        &self,
        served: &ServedNode,
        key: Bytes,
        operation: Operation,
    ) -> Result<OperationResult, ApiError> {
        if self.if_match.is_none() && self.if_none_match.is_none() {
            return execute(served, operation).await;
        }

        let frontend = &served.frontend;
        let deadline = frontend.deadline();
        while Instant::now() < deadline {
            // The read is linearizable, because a stale version would fail in every attempt.
            let read = || {
                let key = key.clone();
                move |reader: &Reader| reader.get(&key)
            };
            let found = frontend
                .query_with(Consistency::Linearizable, deadline, read)
                .await?;
            let found = found.map_err(|e| ApiError::unreadable_state(&e))?;

            let version = found.map(|entry| entry.version());
            self.check_match(version)?;
            if version.is_some_and(|version| self.knows(version)) {
                return Err(precondition_failed(version));
            }

            // Apply the operation only if the key still has the version that was checked.
            let condition = Condition {
                key: key.clone(),
                version,
            };
            let operation = std::slice::from_ref(&operation);
            let mut branch = frontend
                .execute_if(&[condition], operation, &[], deadline)
                .await?;
            if branch.is_taken {
                // There is one result per operation.
                return Ok(branch.results.pop().unwrap_or(OperationResult::Done));
            }
            // Another client has changed the key since the read, so try again.
        }
        Err(ApiError::unavailable(
            "other clients keep changing the key; retry later",
        ))
    }
}
