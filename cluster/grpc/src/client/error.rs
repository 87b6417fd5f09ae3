//! Errors of requests to a node.

use std::error::Error as StdError;
use std::io;
use std::time::Duration;

use raft_rocks_driver::ErrorKind;
use tokio_rustls::rustls;
use tonic::{Code, Status};

/// An error of a request to a node.
///
/// The request has changed nothing, unless its [outcome is unknown](Self::is_outcome_unknown).
///
/// Programs decide on its [`kind`](Self::kind). The variants are not part of the API.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The address has no valid form.
    #[doc(hidden)]
    #[error("invalid address {0:?}; give HOST:PORT of the node's --peer-listen")]
    Address(String),
    /// The connection failed.
    #[doc(hidden)]
    #[error(
        "cannot connect to {address}: {problem}; check that the node is running and that this is \
         its --peer-listen address"
    )]
    Unreachable {
        /// Address of the node.
        address: String,
        /// Error of the system.
        problem: String,
    },
    /// One side does not accept the other's certificate.
    #[doc(hidden)]
    #[error(
        "certificate error with {address}: {problem}; both sides need certificates from the \
         same authority and for the same cluster"
    )]
    Certificate {
        /// Address of the node.
        address: String,
        /// Error of the TLS handshake.
        problem: String,
    },
    /// The receiver does not speak the protocol of nodes.
    #[doc(hidden)]
    #[error(
        "{address} is not a peer address: {problem}; give the node's --peer-listen address, and \
         certificates if the cluster uses them"
    )]
    NotANode {
        /// The address.
        address: String,
        /// Unexpected response.
        problem: String,
    },
    /// The node cannot serve the request now; a retry may succeed.
    #[doc(hidden)]
    #[error("node at {address}: {problem}")]
    Unavailable {
        /// Address of the node.
        address: String,
        /// Response of the node.
        problem: String,
    },
    /// The node refuses the request.
    #[doc(hidden)]
    #[error("node at {address}: {problem}")]
    Refused {
        /// Address of the node.
        address: String,
        /// Response of the node.
        problem: String,
    },
    /// The cluster has forgotten the session. Earlier attempts of the command may have been
    /// applied.
    #[doc(hidden)]
    #[error("{}", raft_rocks_driver::RequestError::SessionExpired)]
    SessionExpired,
    /// The request may have taken effect, or may still.
    #[doc(hidden)]
    #[error("node at {address}: {problem}; the outcome is unknown")]
    OutcomeUnknown {
        /// Address of the node.
        address: String,
        /// Response of the node, or error of the connection.
        problem: String,
    },
    /// The node did not respond in time. A change may have taken effect, or may still.
    #[doc(hidden)]
    #[error(
        "no response from {address} within {timeout:?}; the outcome of a change is unknown; check \
         that the node is not overloaded or cut off from its cluster"
    )]
    Timeout {
        /// Address of the node.
        address: String,
        /// How long this client waited.
        timeout: Duration,
    },
}

impl ClientError {
    /// Returns the kind of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Address(_) | Self::NotANode { .. } => ErrorKind::InvalidInput,
            Self::Unreachable { .. } | Self::Unavailable { .. } => ErrorKind::Unavailable,
            Self::Certificate { .. } | Self::Refused { .. } | Self::SessionExpired => {
                ErrorKind::Refused
            }
            Self::OutcomeUnknown { .. } | Self::Timeout { .. } => ErrorKind::OutcomeUnknown,
        }
    }

    /// Returns whether nothing was changed and a retry may succeed.
    pub fn is_retryable(&self) -> bool {
        self.kind() == ErrorKind::Unavailable
    }

    /// Returns whether the request may have taken effect, or may still do so.
    pub fn is_outcome_unknown(&self) -> bool {
        self.kind() == ErrorKind::OutcomeUnknown
    }

    /// Returns whether the cluster has forgotten the session. Earlier attempts of the command may
    /// have been applied.
    pub fn is_session_expired(&self) -> bool {
        matches!(self, Self::SessionExpired)
    }

    /// Classifies a failed connection attempt.
    pub(super) fn of_connecting(address: &str, error: &tonic::transport::Error) -> Self {
        of_transport(address, error).unwrap_or_else(|| ClientError::Unreachable {
            address: address.to_owned(),
            problem: root_cause(error),
        })
    }

    /// Classifies the error of a connection's first call. With `uses_tls`, the handshake has
    /// already proved that the receiver's certificate belongs to the cluster.
    pub(crate) fn of_first_call(address: &str, status: &Status, uses_tls: bool) -> Self {
        let address = address.to_owned();

        if let Some(source) = status.source() {
            if let Some(error) = of_transport(&address, source) {
                return error;
            }
            let problem = root_cause(source);
            if !uses_tls {
                return ClientError::NotANode { address, problem };
            }
            // In TLS 1.3 a server checks the client's certificate after the client's handshake.
            let problem = format!("the node refuses our certificate ({problem})");
            return ClientError::Certificate { address, problem };
        }

        let problem = status.message().to_owned();
        match status.code() {
            Code::Unauthenticated | Code::PermissionDenied => {
                ClientError::Certificate { address, problem }
            }
            // The receiver is a node with another protocol version.
            Code::FailedPrecondition => ClientError::Refused { address, problem },
            _ => ClientError::NotANode { address, problem },
        }
    }

    /// Classifies the error of an invitation to a node that has responded before.
    pub(crate) fn of_invitation(address: &str, status: &Status) -> Self {
        match status.code() {
            Code::Unimplemented => ClientError::Refused {
                address: address.to_owned(),
                problem: "it does not wait for an invitation".to_owned(),
            },
            _ => ClientError::of_call(address, status),
        }
    }

    /// Classifies the error of any other call.
    pub(super) fn of_call(address: &str, status: &Status) -> Self {
        let address = address.to_owned();
        // Only the status of a failed connection has a source.
        if let Some(source) = status.source() {
            let problem = root_cause(source);
            if chain(source).any(|e| e.is::<tonic::ConnectError>()) {
                return ClientError::Unreachable { address, problem };
            }
            return ClientError::OutcomeUnknown { address, problem };
        }

        let problem = status.message().to_owned();
        match status.code() {
            Code::Unavailable | Code::ResourceExhausted | Code::Aborted => {
                ClientError::Unavailable { address, problem }
            }
            Code::NotFound => ClientError::SessionExpired,
            Code::Unauthenticated => ClientError::Certificate { address, problem },
            Code::FailedPrecondition
            | Code::InvalidArgument
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::Unimplemented => ClientError::Refused { address, problem },
            _ => ClientError::OutcomeUnknown { address, problem },
        }
    }
}

/// Returns the error of TLS or of the system behind a failed connection, if there is one.
fn of_transport(address: &str, error: &(dyn StdError + 'static)) -> Option<ClientError> {
    let address = address.to_owned();
    if let Some(tls) = chain(error).find_map(tls_error) {
        let problem = tls.to_string();
        return Some(match tls {
            rustls::Error::InvalidMessage(_) => ClientError::NotANode { address, problem },
            _ => ClientError::Certificate { address, problem },
        });
    }

    let io = chain(error).find_map(|e| e.downcast_ref::<io::Error>())?;
    let problem = io.to_string();
    match io.kind() {
        io::ErrorKind::ConnectionRefused
        | io::ErrorKind::HostUnreachable
        | io::ErrorKind::NetworkUnreachable
        | io::ErrorKind::TimedOut => Some(ClientError::Unreachable { address, problem }),
        _ => None,
    }
}

/// Returns `error` as an error of TLS, if it is one or is an I/O error that wraps one. The
/// `source()` of an I/O error skips the wrapped error.
fn tls_error<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a rustls::Error> {
    let wrapped = error
        .downcast_ref::<io::Error>()
        .and_then(io::Error::get_ref);
    let wrapped = wrapped.and_then(|wrapped| wrapped.downcast_ref());
    wrapped.or_else(|| error.downcast_ref())
}

/// Returns an error and all its sources, from the outermost to the innermost.
fn chain<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    // Without the dereference, `source` would be that of the reference.
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Returns the text of the root cause; the outer errors only name layers of the library.
fn root_cause(error: &(dyn StdError + 'static)) -> String {
    chain(error)
        .last()
        .map_or_else(String::new, ToString::to_string)
}
