//! The OpenAPI document.

use axum::{Json, extract};
use utoipa::openapi::path::ParameterIn;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{RefOr, Server};
use utoipa::{Modify, OpenApi};

use super::error::Failures;
use super::state::AppState;
use super::{admin, cluster, eosc, kv, node, txn};

const TOKEN: &str = "token";

#[derive(OpenApi)]
#[openapi(
    info(
        title = "raft-rocks-server",
        description = "A node of a replicated key-value store."
    ),
    paths(
        node::page,
        node::metrics,
        get,
        node::livez,
        node::readyz,
        cluster::get,
        cluster::history,
        admin::add,
        admin::remove,
        admin::transfer,
        admin::snapshot,
        admin::backup,
        kv::get,
        kv::put,
        kv::delete,
        txn::execute,
        eosc::set,
        eosc::add_node,
        eosc::delete_node,
        eosc::peer_list,
    ),
    modifiers(&TokenScheme, &KeyInQuery),
)]
struct Api;

/// Adds the security scheme of the token.
struct TokenScheme;

impl Modify for TokenScheme {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        let scheme = HttpBuilder::new()
            .scheme(HttpAuthScheme::Bearer)
            .description(Some(
                "A token of --auth-token-file, if the node has one. The roles of an operation are the rights that \
                 the token needs: read, write or admin, each of which includes the previous ones.",
            ));
        let components = api.components.get_or_insert_default();
        components.add_security_scheme(TOKEN, SecurityScheme::Http(scheme.build()));
    }
}

/// Adds the operations of `/kv/{key}` again as `/kv?key=`.
struct KeyInQuery;

impl Modify for KeyInQuery {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        let Some(mut path) = api.paths.paths.get("/kv/{key}").cloned() else {
            return;
        };

        let operations = [&mut path.get, &mut path.put, &mut path.delete];
        for operation in operations.into_iter().flatten() {
            operation
                .operation_id
                .get_or_insert_default()
                .push_str("_by_query");
            for parameter in operation.parameters.iter_mut().flatten() {
                if let RefOr::T(key) = parameter
                    && key.name == "key"
                {
                    key.parameter_in = ParameterIn::Query;
                }
            }
        }
        api.paths.paths.insert("/kv".to_owned(), path);
    }
}

/// This document
#[utoipa::path(
    get, operation_id = "get_openapi_document", path = "/openapi.json", tag = "node",
    security(("token" = ["read"])),
    responses((status = 200, description = "OpenAPI 3.1.", content_type = "application/json"), Failures)
)]
pub async fn get(
    extract::State(state): extract::State<AppState>,
) -> Json<utoipa::openapi::OpenApi> {
    let mut api = Api::openapi();
    // A node without tokens requires none for any operation.
    if state.settings.tokens.is_none() {
        for path in api.paths.paths.values_mut() {
            let operations = [
                &mut path.get,
                &mut path.put,
                &mut path.post,
                &mut path.delete,
            ];
            for operation in operations.into_iter().flatten() {
                operation.security = Some(vec![SecurityRequirement::default()]);
            }
        }
    }

    api.servers = Some(vec![Server::new("/")]);
    Json(api)
}
