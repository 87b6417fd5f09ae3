//! Mutual TLS with certificates of a private authority that name the cluster and the node.
//!
//! Invariants:
//! 1. Both sides need a certificate of their cluster's authority before any data is exchanged.
//! 2. A client expects the receiver's node name in the certificate, so that rustls itself refuses
//!    the certificate of another node.
//! 3. The certificate alone decides which sender's packets are accepted.
//! 4. A renewal changes neither the cluster nor the party.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use parking_lot::Mutex;
use raft_rocks_driver::{ErrorKind, NodeId, NodeNumber};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig, version};
use tonic::transport::{Certificate, ClientTlsConfig, Identity};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The receiver's number of a connection for which any node of the cluster will do.
pub(crate) const ANY_NODE: u64 = 0;

/// The suffix of all names in certificates. They identify parties, and are never resolved.
const DOMAIN: &str = "raft-rocks.internal";

/// Protocol above TLS, for ALPN.
const HTTP_2: &[u8] = b"h2";

/// An error of loading certificates.
///
/// Programs decide on its [`kind`](Self::kind). The variants are not part of the API.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read.
    #[doc(hidden)]
    #[error("cannot read {path}: {cause}")]
    File {
        /// Path of the file.
        path: String,
        /// Error of the system.
        cause: io::Error,
    },
    /// The certificate names no node or client of a cluster.
    #[doc(hidden)]
    #[error(
        "the certificate names no node or client of a raft-rocks cluster ({0}); create one with \
     `raft-rocks-server certs`"
    )]
    Name(String),
    /// A host was given the certificate of a client.
    #[doc(hidden)]
    #[error(
        "the certificate belongs to a client; create that of a node with `raft-rocks-server \
         certs --node`"
    )]
    NotOfNode,
    /// Certificate, key and authority do not match, or are malformed.
    #[doc(hidden)]
    #[error("cannot use the certificates: {0}; give PEM files with a matching certificate and key")]
    Mismatch(String),
    /// A renewed certificate names another cluster or party than the one in use.
    #[doc(hidden)]
    #[error("the new certificate belongs to another node or cluster; install that of this node")]
    OtherParty,
    /// A renewed certificate has expired, or its authority has not signed it.
    #[doc(hidden)]
    #[error(
        "other nodes would refuse the new certificate: {0}; check its validity and its authority"
    )]
    Untrusted(String),
}

impl TlsError {
    /// Returns the kind of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::File { .. } => ErrorKind::Failed,
            Self::Name(_)
            | Self::NotOfNode
            | Self::Mismatch(_)
            | Self::OtherParty
            | Self::Untrusted(_) => ErrorKind::InvalidInput,
        }
    }
}

/// The party that a certificate names.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Party {
    /// The node with this number, below 10^9.
    Node(NodeNumber),
    /// An operator or application, which may use the `Cluster` service but send no packets.
    Client,
}

/// The certificate and key of one party, with the certificate of its authority. Clones share
/// [renewals](Tls::renew).
#[derive(Clone)]
pub struct Tls {
    credentials: Arc<Mutex<Credentials>>,
    cluster: String,
    party: Party,
}

/// Omits the private key.
impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("cluster", &self.cluster)
            .field("party", &self.party)
            .finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct Credentials {
    /// The authority, the certificate and the key.
    pem: [String; 3],
    server: Arc<ServerConfig>,
    /// Whether the authority accepted the certificate when it was read.
    verified: Result<(), String>,
}

impl Tls {
    /// Reads the certificate of the authority, the certificate of this party and its key from PEM
    /// files.
    ///
    /// # Errors
    /// [`ErrorKind::Failed`]: a file cannot be read. Otherwise as [`from_pem`](Tls::from_pem).
    pub fn read(authority: &Path, certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let read = |path: &Path| {
            fs::read_to_string(path).map_err(|cause| TlsError::File {
                path: path.display().to_string(),
                cause,
            })
        };
        Tls::from_pem(&read(authority)?, &read(certificate)?, &read(key)?)
    }

    /// Loads the certificates and the key like [`read`](Tls::read), but from PEM texts.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: the texts are malformed or do not match, or the certificate
    /// names no [`Party`].
    pub fn from_pem(authority: &str, certificate: &str, key: &str) -> Result<Self, TlsError> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(certificate.as_bytes())
            .map_err(|e| TlsError::Name(e.to_string()))?;
        let (cluster, party) = party_in_certificate(&pem.contents).map_err(TlsError::Name)?;
        let credentials = load_credentials(authority, certificate, key)
            .map_err(|e| TlsError::Mismatch(e.to_string()))?;
        Ok(Tls {
            credentials: Arc::new(Mutex::new(credentials)),
            cluster,
            party,
        })
    }

    /// Uses the certificates of `new` for all later connections, and returns whether they have
    /// changed.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: the new certificate names another party, has expired, or is not
    /// signed by its authority. The old certificates stay in use.
    pub fn renew(&self, new: &Tls) -> Result<bool, TlsError> {
        if new.cluster != self.cluster || new.party != self.party {
            return Err(TlsError::OtherParty);
        }

        let new = new.credentials.lock().clone();
        let mut credentials = self.credentials.lock();
        if credentials.pem == new.pem {
            return Ok(false);
        }

        new.verified.clone().map_err(TlsError::Untrusted)?;
        *credentials = new;
        Ok(true)
    }

    /// Returns the name of the cluster.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the party that this certificate names.
    pub fn party(&self) -> &Party {
        &self.party
    }

    /// Returns the acceptor of a server, which refuses clients without a certificate.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        Arc::clone(&self.credentials.lock().server).into()
    }

    /// Returns the configuration of a client that expects node `to`, or any node of the cluster if
    /// `to` is 0.
    pub(crate) fn client_config(&self, to: u64) -> ClientTlsConfig {
        let [authority, certificate, key] = self.credentials.lock().pem.clone();
        ClientTlsConfig::new()
            .identity(Identity::from_pem(certificate, key))
            .ca_certificate(Certificate::from_pem(authority))
            .domain_name(match to {
                ANY_NODE => member_name(&self.cluster),
                to => node_name(&self.cluster, NodeId(to).number()),
            })
    }

    /// Returns the party in the certificate of the other side, unless it belongs to another
    /// cluster.
    pub(crate) fn check(&self, chain: Option<&[CertificateDer<'static>]>) -> Result<Party, String> {
        let first = chain.and_then(<[_]>::first).ok_or("no certificate")?;
        let (cluster, party) = party_in_certificate(first)?;
        if cluster != self.cluster {
            return Err(format!("the certificate belongs to cluster {cluster}"));
        }
        Ok(party)
    }
}

/// Parses the PEM texts, and builds the configuration of a server from them.
fn load_credentials(
    authority: &str,
    certificate: &str,
    key: &str,
) -> Result<Credentials, Box<dyn std::error::Error>> {
    let pem = [authority, certificate, key].map(str::to_owned);
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(authority.as_bytes()) {
        roots.add(root?)?;
    }
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())?;

    #[allow(
        deprecated,
        reason = "rustls 0.23.48 deprecates ring for its lack of post-quantum algorithms"
    )]
    let provider = Arc::new(ring::default_provider());
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider)).build()?;

    // Verify our own certificate as other nodes would. Only a renewal requires success.
    let chain =
        CertificateDer::pem_slice_iter(certificate.as_bytes()).collect::<Result<Vec<_>, _>>()?;
    let (leaf, intermediates) = chain.split_first().ok_or("no certificate")?;
    let verified = verifier.verify_client_cert(leaf, intermediates, UnixTime::now());

    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    config.alpn_protocols.push(HTTP_2.to_vec());

    Ok(Credentials {
        pem,
        server: Arc::new(config),
        verified: verified.map(drop).map_err(|e| e.to_string()),
    })
}

/// Returns the DNS name of a node.
pub(crate) fn node_name(cluster: &str, id: NodeNumber) -> String {
    format!("node-{id}.{cluster}.{DOMAIN}")
}

/// Returns the DNS name that all nodes of a cluster share.
pub(crate) fn member_name(cluster: &str) -> String {
    format!("member.{cluster}.{DOMAIN}")
}

/// Returns the DNS name of a client.
#[cfg(feature = "certs")]
pub(crate) fn client_name(cluster: &str) -> String {
    format!("client.{cluster}.{DOMAIN}")
}

/// Returns the cluster and the party of a certificate in DER, which must name exactly one party.
fn party_in_certificate(certificate: &[u8]) -> Result<(String, Party), String> {
    let (_, certificate) = X509Certificate::from_der(certificate).map_err(|e| e.to_string())?;
    let names = certificate.subject_alternative_name();
    let names = names.map_err(|e| e.to_string())?.ok_or("no DNS names")?;
    let names = names
        .value
        .general_names
        .iter()
        .filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(*name),
            _ => None,
        });

    let mut parties = names.filter_map(party_in_name);
    let first = parties.next().ok_or("no name of a node or client")?;
    if parties.next().is_some() {
        return Err("several names of nodes or clients".to_owned());
    }
    Ok(first)
}

/// Returns the cluster and the party of a DNS name, or `None` for a foreign name and for the one
/// that all nodes share.
fn party_in_name(name: &str) -> Option<(String, Party)> {
    let rest = name.strip_suffix(DOMAIN)?.strip_suffix('.')?;
    let (party, cluster) = rest.split_once('.')?;

    let party = match party.strip_prefix("node-") {
        Some(number) => {
            let number = NodeNumber(number.parse().ok()?);
            // A number of 10^9 or more does not survive the conversion to an id and back.
            if number == 0 || number.first_id().number() != number {
                return None;
            }
            Party::Node(number)
        }
        None if party == "client" => Party::Client,
        None => return None,
    };
    Some((cluster.to_owned(), party))
}

#[cfg(test)]
mod tests {
    use raft_rocks_driver::NodeNumber;

    use super::*;

    #[test]
    fn name_maps_to_one_party_of_one_cluster() {
        assert_eq!(
            party_in_name(&node_name("blue", NodeNumber(7))),
            Some(("blue".to_owned(), Party::Node(NodeNumber(7))))
        );
        let client = party_in_name("client.blue.raft-rocks.internal");
        assert_eq!(client, Some(("blue".to_owned(), Party::Client)));

        for other in [
            &member_name("blue")[..],
            "node-0.blue.raft-rocks.internal",
            "node-x.blue.raft-rocks.internal",
            "node-1000000007.blue.raft-rocks.internal",
            "node-1.raft-rocks.internal",
            "node-1.blue.raft-rocks.internal.example.com",
            "node-1.blue.evilraft-rocks.internal",
            "",
        ] {
            assert_eq!(party_in_name(other), None, "{other}");
        }
    }
}
