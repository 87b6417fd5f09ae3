//! The limit on requests that are still arriving.
//!
//! tonic reads a whole request before its handler can refuse it, and one connection can send a
//! thousand at once. Nodes limit their own calls, but clients in other languages do not.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::map_request;
use tokio_stream::StreamExt;
use tonic::Status;
use tonic::service::Routes;

use super::access::overloaded;
use crate::net::budget::Budget;

const BUDGET_BYTES: u32 = 32 << 20;
/// The size up to which a request is not counted, so that an operator gets through a flood.
const UNCOUNTED_BYTES: usize = 1 << 10;

/// Makes the request bodies of these routes share a memory budget. A request is refused as soon as
/// the next part of its body does not fit.
pub(super) fn limit(routes: Routes) -> Routes {
    let budget = Arc::new(Budget::new(BUDGET_BYTES));
    let layer = map_request(move |request: Request| {
        std::future::ready(request.map(|body| counted(body, Arc::clone(&budget))))
    });
    routes.into_axum_router().route_layer(layer).into()
}

/// Wraps a body so that each received part reserves its bytes, until the body is dropped.
fn counted(body: Body, budget: Arc<Budget>) -> Body {
    let mut received_bytes = 0;
    let mut reservations = Vec::new();

    Body::from_stream(body.into_data_stream().map(move |part| {
        let part = part.map_err(|error| Status::from_error(error.into()))?;
        received_bytes += part.len();

        if received_bytes > UNCOUNTED_BYTES {
            reservations.push(budget.try_reserve(part.len()).ok_or_else(overloaded)?);
        }
        Ok::<_, Status>(part)
    }))
}
