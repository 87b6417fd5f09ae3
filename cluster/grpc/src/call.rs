//! Protocol version of all calls, checks of incoming ones, and errors as gRPC statuses.

use raft_rocks_driver::RequestError;
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;
use tonic::{Code, Request, Status};

use crate::tls::{Party, Tls};

/// Protocol version, sent in the metadata [`PROTOCOL_KEY`] of every call.
pub const PROTOCOL: &str = "1";
/// Metadata key of the protocol version.
pub const PROTOCOL_KEY: &str = "raft-rocks-protocol";
/// Metadata key of the leader's address in an error.
pub const LEADER_KEY: &str = "raft-rocks-leader";
/// The size limit of a gRPC message: the largest packet, and 1 KiB for the message around it.
pub(crate) const MESSAGE_BYTES_MAX: usize = raft_rocks_driver::Packet::BYTES_MAX + (1 << 10);

/// Checks protocol version and certificate of every call.
#[derive(Clone)]
pub(crate) struct Guard {
    pub tls: Option<Tls>,
}

impl Guard {
    /// Checks a call, and returns the party in the caller's certificate, or `None` without TLS.
    pub(crate) fn check<T>(&self, request: &Request<T>) -> Result<Option<Party>, Status> {
        let version = request.metadata().get(PROTOCOL_KEY);
        if version.is_none_or(|version| version != PROTOCOL) {
            return Err(Status::failed_precondition(format!(
                "this server requires protocol version {PROTOCOL} in the metadata {PROTOCOL_KEY}"
            )));
        }

        let Some(tls) = &self.tls else {
            return Ok(None);
        };

        let chain = request.peer_certs();
        let party = tls.check(chain.as_ref().map(|chain| &chain[..]));
        party.map(Some).map_err(Status::unauthenticated)
    }
}

/// Adds the protocol version to every outgoing call.
#[derive(Clone)]
pub(crate) struct AddVersion;

impl Interceptor for AddVersion {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let version = MetadataValue::from_static(PROTOCOL);
        request.metadata_mut().insert(PROTOCOL_KEY, version);
        Ok(request)
    }
}

/// Maps an error of the driver to the status that the .proto file documents.
pub(crate) fn to_status(error: RequestError) -> Status {
    let code = match &error {
        // The group has yet to elect a leader, so the client should retry.
        RequestError::NotLeader { leader: None } => Code::Unavailable,
        RequestError::NotLeader { .. } | RequestError::InvalidChange(_) | RequestError::Removed => {
            Code::FailedPrecondition
        }
        RequestError::Dropped | RequestError::Stopped { .. } => Code::Unavailable,
        RequestError::OutcomeUnknown => Code::Unknown,
        RequestError::Busy | RequestError::StorageFull => Code::ResourceExhausted,
        RequestError::ChangeInProgress => Code::Aborted,
        RequestError::StaleSequence => Code::AlreadyExists,
        RequestError::SessionExpired => Code::NotFound,
        RequestError::TooLarge { .. } | RequestError::Rejected(_) => Code::InvalidArgument,
        _ => Code::Internal,
    };

    let mut status = Status::new(code, error.to_string());
    if let RequestError::NotLeader { leader: Some(node) } = &error
        && let Ok(address) = node.address.parse()
    {
        status.metadata_mut().insert(LEADER_KEY, address);
    }
    status
}
