//! The gRPC services of a node: one for its [`peer`]s, and one for [administration](admin).
//!
//! Each call first passes the checks in [`access`]. No message exceeds tonic's default limit of
//! 4 MiB, so the services work in any server.

mod access;
mod admin;
mod convert;
mod peer;

use std::sync::Arc;

use tonic::service::Routes;

use self::admin::AdminService;
use self::peer::PeerService;
use crate::generated::admin::admin_server::AdminServer;
use crate::generated::peer::peer_server::PeerServer;
use crate::shared::Shared;

pub(crate) use self::admin::TIMEOUT_KEY;

/// The size of the largest request for administration. tonic reads a whole request before its
/// handler can refuse it, and one connection can send a thousand at once.
const ADMIN_REQUEST_BYTES_MAX: usize = 4 << 10;

/// Returns both services.
pub(crate) fn routes(shared: &Arc<Shared>) -> Routes {
    shared.first_start.callers.lock().begin_listening();

    let peer = PeerServer::new(PeerService::new(shared));
    let admin = AdminServer::new(AdminService::new(shared))
        .max_decoding_message_size(ADMIN_REQUEST_BYTES_MAX);
    Routes::new(admin).add_service(peer)
}
