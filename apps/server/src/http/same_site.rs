//! Keeps the pages of other sites from using the API through the browser of a local user.
//!
//! Such a request has the page's `Origin`. After DNS rebinding the origin looks like ours, but the
//! `Host` is then a name that the operator has not listed.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::Response;

use super::error::ApiError;
use crate::config::Config;
use crate::service::Service;

pub async fn check(
    State(service): State<Arc<Service>>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    if !is_same_site(request.headers(), &service.config) {
        let text = "the request comes from another site, or names an unknown host; use the IP \
                    address, or list the name in --http-host";
        return Err(ApiError::new(StatusCode::FORBIDDEN, text));
    }
    Ok(next.run(request).await)
}

fn is_same_site(headers: &HeaderMap, config: &Config) -> bool {
    let origin = headers.get(ORIGIN);
    let Some(host) = headers.get(HOST) else {
        // Browsers always send a host.
        return origin.is_none();
    };
    let Ok(host) = host.to_str() else {
        return false;
    };

    // A proxy may add TLS.
    let own_origins = [format!("http://{host}"), format!("https://{host}")];
    let is_own_origin = origin.is_none_or(|origin| own_origins.iter().any(|own| origin == own));
    is_own_origin && is_own_host(host, config)
}

fn is_own_host(host: &str, config: &Config) -> bool {
    let Some(name) = without_port(host) else {
        return false;
    };
    if name == "localhost" || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        return true;
    }

    let mut listed = config.http_hosts().chain(&config.http_advertise);
    listed.any(|listed| without_port(listed).as_ref() == Some(&name))
}

fn without_port(host: &str) -> Option<String> {
    let authority: Authority = host.parse().ok()?;
    Some(authority.host().to_ascii_lowercase())
}
