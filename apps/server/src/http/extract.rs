//! Extractors whose errors are [`ApiError`]s.

use axum::Json;
use axum::extract::rejection::{JsonRejection, PathRejection, QueryRejection};
use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use utoipa::ToSchema;

use super::error::ApiError;

/// 2^53: floating point represents smaller whole numbers exactly.
const EXACT_MAX: f64 = 9_007_199_254_740_992.0;

/// A body in JSON.
pub struct Body<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let Json(body) = Json::from_request(request, state).await?;
        Ok(Body(body))
    }
}

impl From<JsonRejection> for ApiError {
    fn from(rejection: JsonRejection) -> Self {
        let status = match rejection.status() {
            StatusCode::UNPROCESSABLE_ENTITY => StatusCode::BAD_REQUEST,
            status => status,
        };
        ApiError::new(status, rejection.body_text())
    }
}

/// The parameters after the question mark.
pub struct QueryParams<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for QueryParams<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let query = Query::from_request_parts(parts, state).await;
        let Query(params) = query.map_err(|rejection: QueryRejection| {
            ApiError::new(StatusCode::BAD_REQUEST, rejection.body_text())
        })?;
        Ok(QueryParams(params))
    }
}

/// A number in the path.
pub struct Id(pub u64);

impl<S: Send + Sync> FromRequestParts<S> for Id {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let id = Path::from_request_parts(parts, state).await;
        let Path(id) = id.map_err(|rejection: PathRejection| {
            ApiError::new(StatusCode::BAD_REQUEST, rejection.body_text())
        })?;
        Ok(Id(id))
    }
}

/// Any bytes, in the OpenAPI document.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "only describes bodies")]
pub struct Binary(Vec<u8>);

/// A whole number in JSON, also in the form 2.0.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "serde_json::Number")]
pub struct WholeNumber(pub u64);

impl TryFrom<serde_json::Number> for WholeNumber {
    type Error = String;

    fn try_from(number: serde_json::Number) -> Result<Self, String> {
        if let Some(whole) = number.as_u64() {
            return Ok(WholeNumber(whole));
        }

        match number.as_f64() {
            Some(float) if float.fract() == 0.0 && (0.0..EXACT_MAX).contains(&float) => {
                Ok(WholeNumber(float as u64))
            }
            _ => Err(format!("{number} is not a whole number of 0 or more")),
        }
    }
}

/// The percent-encoded key, which can have any bytes: `/kv/{key}`, or `/kv?key={key}` for clients
/// that change paths with dots.
pub struct Key(pub Bytes);

impl<S: Send + Sync> FromRequestParts<S> for Key {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let key = match parts.uri.path().strip_prefix("/kv/") {
            Some(key) => key.to_owned(),
            None => {
                let mut parameters = parts.uri.query().unwrap_or_default().split('&');
                let key = parameters.find_map(|parameter| parameter.strip_prefix("key="));
                let message = "missing key; use /kv/{key} or /kv?key={key}";
                let key = key.ok_or_else(|| ApiError::new(StatusCode::BAD_REQUEST, message))?;
                // In a query, forms encode a space as a plus sign.
                key.replace('+', " ")
            }
        };
        let key: Vec<u8> = percent_decode_str(&key).collect();
        Ok(Key(key.into()))
    }
}
