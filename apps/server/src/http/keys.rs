//! `/kv/KEY`: the value is the body.

use std::sync::Arc;

use axum::extract::{FromRequestParts, State};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_RANGE, IF_MATCH, IF_NONE_MATCH, X_CONTENT_TYPE_OPTIONS};
use axum::http::request::Parts;
use axum::response::IntoResponse;
use bytes::Bytes;
use percent_encoding::percent_decode_str;

use super::error::ApiError;
use crate::kv::{FAMILY, Outcome, Write};
use crate::service::Service;

/// The rest of the path after `/kv/`. Its percent-encoding can give any bytes.
pub struct Key(Bytes);

impl<S: Sync> FromRequestParts<S> for Key {
    type Rejection = ApiError;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Key, ApiError> {
        // Ignoring a range, a condition or an expiry would change the meaning of the request.
        let unsupported = [CONTENT_RANGE, IF_MATCH, IF_NONE_MATCH];
        let has_unsupported = unsupported
            .iter()
            .any(|name| request.headers.contains_key(name));
        if has_unsupported || request.uri.query().is_some() {
            let text = "a key takes no parameters, ranges or conditions; encode a ? in it as %3F";
            return Err(ApiError::new(StatusCode::BAD_REQUEST, text));
        }

        let encoded = request.uri.path().strip_prefix("/kv/").unwrap_or_default();
        Ok(Key(percent_decode_str(encoded).collect()))
    }
}

pub async fn get(
    State(service): State<Arc<Service>>,
    Key(key): Key,
) -> Result<impl IntoResponse, ApiError> {
    let view = service.view().await?;
    let value = view.read(|rows| rows.get(FAMILY, key)).await?;

    // A browser must not run a value as a page of this site.
    let headers = [(X_CONTENT_TYPE_OPTIONS, "nosniff")];
    Ok((headers, value.ok_or_else(no_such_key)?))
}

pub async fn put(
    State(service): State<Arc<Service>>,
    Key(key): Key,
    value: Bytes,
) -> Result<StatusCode, ApiError> {
    service.write_one(Write::Set { key, value }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn delete(
    State(service): State<Arc<Service>>,
    Key(key): Key,
) -> Result<StatusCode, ApiError> {
    match service.write_one(Write::Delete { keys: vec![key] }).await? {
        Some(Outcome::Deleted(0)) => Err(no_such_key()),
        _ => Ok(StatusCode::NO_CONTENT),
    }
}

fn no_such_key() -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, "no such key")
}
