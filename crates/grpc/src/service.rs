//! The gRPC services of a node: one for its [`peer`]s, and one for [administration](admin).
//!
//! Each call first passes the checks in [`access`]. No message exceeds tonic's default limit of
//! 4 MiB, so the services work in any server.

mod access;
mod admin;
mod convert;
mod peer;
mod uploads;

use std::sync::Arc;

use tonic::service::Routes;

use self::admin::AdminService;
use self::peer::PeerService;
use crate::generated::admin::admin_server::AdminServer;
use crate::generated::peer::peer_server::PeerServer;
use crate::shared::Shared;

pub(crate) use self::admin::TIMEOUT_KEY;

/// Returns both services. The limit on uploads covers only the service for administration, because
/// nodes limit their own calls.
pub(crate) fn routes(shared: &Arc<Shared>) -> Routes {
    shared.callers.lock().begin_listening();

    let peer = PeerServer::new(PeerService::new(shared));
    let admin = AdminServer::new(AdminService::new(shared));
    uploads::limit(Routes::new(admin)).add_service(peer)
}
