//! Mutual TLS with certificates of a private authority that name the cluster and the node.
//!
//! Invariants:
//! 1. Both sides need a certificate of their cluster's authority before any data is exchanged.
//! 2. A client expects the receiver's node name in the certificate, so that rustls itself refuses
//!    the certificate of another node.
//! 3. The certificate alone decides the number of a sender.
//! 4. A renewal changes neither the cluster nor the party.
//! 5. A node's certificate is not loaded if peers would refuse it at all times.

use std::fmt;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{self, RootCertStore, ServerConfig, version};
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::acceptance::Acceptance;
use super::incoming::{BoundedIncoming, TlsIncoming};
use super::pem::{self, Role};
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};

/// The suffix of all names in certificates. They identify parties, and are never resolved.
const DOMAIN: &str = "raft-rocks.internal";

/// Protocol above TLS, for ALPN.
const HTTP_2: &[u8] = b"h2";

/// The party that a certificate names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Party {
    /// The node with this number, from 1.
    Node(u64),
    /// An operator or application, which may use the service for administration alone.
    Client,
}

/// The certificate and key of one party, with the certificate of its authority. Clones share
/// [renewals](Tls::renew).
#[derive(Clone)]
pub struct Tls {
    credentials: Arc<Mutex<Credentials>>,
    /// `None` unless the credentials stem from [`Tls::read`].
    files: Option<Arc<Files>>,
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

/// The files of the authority, the certificate and the key.
struct Files {
    paths: [PathBuf; 3],
    /// Their contents when they were last put to use. They differ from the credentials after a call
    /// of [`Tls::renew`], which unchanged files must not undo.
    used: Mutex<[String; 3]>,
}

#[derive(Clone)]
struct Credentials {
    /// The authority, the certificate and the key.
    pem: [String; 3],
    /// For a node's own port, which demands a certificate of each caller.
    server: Arc<ServerConfig>,
    /// For the port of an application, which also admits callers without one.
    open_server: Arc<ServerConfig>,
    acceptance: Arc<Acceptance>,
    /// The time in which the certificate and its intermediates are all valid. rustls ignores the
    /// validity of the authority.
    validity: Range<SystemTime>,
}

impl Tls {
    /// Reads the certificate of the authority, the certificate of this party and its key from PEM
    /// files.
    ///
    /// A running node reads the files again once per election timeout, and [renews](Tls::renew) its
    /// certificates if they have changed. If the new files are unusable, it logs a warning and
    /// keeps the old certificates.
    ///
    /// # Errors
    /// [`ErrorKind::Failed`]: a file cannot be read. Otherwise as [`from_pem`](Tls::from_pem).
    pub fn read(
        authority: impl AsRef<Path>,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Self> {
        let paths = [authority.as_ref(), certificate.as_ref(), key.as_ref()].map(Path::to_owned);
        let texts = read_files(&paths)?;

        let [authority, certificate, key] = &texts;
        let tls = Tls::from_pem(authority, certificate, key)?;
        let used = Mutex::new(texts);
        Ok(Tls {
            files: Some(Arc::new(Files { paths, used })),
            ..tls
        })
    }

    /// Loads the certificates and the key like [`read`](Tls::read), but from PEM texts.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: the texts are malformed or do not match, the certificate names
    /// no [`Party`], or nodes would refuse it for its names, its usages or, if it is a node's, its
    /// issuer. The time of its validity does not matter here. The error names the text and the
    /// cause, and quotes no bytes of a key.
    pub fn from_pem(authority: &str, certificate: &str, key: &str) -> Result<Self> {
        let parsed = Parsed::new(authority, certificate, key)?;
        let (cluster, party) = party_in_certificate(&parsed.leaf).map_err(|cause| {
            Error::invalid(format!(
                "the certificate names no node or client of a raft-rocks cluster ({cause}); give it \
                 a DNS name such as node-1.CLUSTER.{DOMAIN}"
            ))
        })?;

        let server_names = match party {
            Party::Node(number) => vec![node_name(&cluster, number), member_name(&cluster)],
            Party::Client => Vec::new(),
        };
        let pem = [authority, certificate, key].map(str::to_owned);
        let credentials = load_credentials(parsed, server_names, pem).map_err(|cause| {
            Error::invalid(format!(
                "cannot use the certificates: {cause}; give PEM files with a matching certificate \
                 and key"
            ))
        })?;

        credentials.acceptance.check_usable(&credentials.validity)?;
        Ok(Tls {
            credentials: Arc::new(Mutex::new(credentials)),
            files: None,
            cluster,
            party,
        })
    }

    /// Uses the certificates of `new` for all later connections, and returns whether they have
    /// changed.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: the new certificate names another party, is not valid now, or
    /// is not signed by its authority. The old certificates stay in use.
    pub fn renew(&self, new: &Tls) -> Result<bool> {
        if new.cluster != self.cluster || new.party != self.party {
            return Err(Error::invalid(
                "the new certificate belongs to another node or cluster; install that of this node",
            ));
        }

        let new = new.credentials.lock().clone();
        let mut credentials = self.credentials.lock();
        if credentials.pem == new.pem {
            return Ok(false);
        }

        new.acceptance.check_now()?;
        *credentials = new;
        Ok(true)
    }

    /// Renews the certificates if their files have changed, and returns whether it has. The errors
    /// are those of `read` and `renew`.
    pub(crate) async fn reload(&self) -> Result<bool> {
        let Some(files) = self.files.clone() else {
            return Ok(false);
        };
        let tls = self.clone();

        let reloading = tokio::task::spawn_blocking(move || {
            let texts = read_files(&files.paths)?;
            let mut used = files.used.lock();
            if *used == texts {
                return Ok(false);
            }

            let [authority, certificate, key] = &texts;
            let is_renewed = tls.renew(&Tls::from_pem(authority, certificate, key)?)?;
            *used = texts;
            Ok(is_renewed)
        });

        // The task is cancelled only if the runtime shuts down.
        reloading.await.unwrap_or(Ok(false))
    }

    /// Fails unless other nodes accept this party's own certificate now.
    pub(crate) fn check_own_certificate(&self) -> Result<()> {
        let acceptance = Arc::clone(&self.credentials.lock().acceptance);
        acceptance.check_now()
    }

    /// Returns the time in which other nodes accept the current certificate.
    pub(crate) fn validity(&self) -> Range<SystemTime> {
        self.credentials.lock().validity.clone()
    }

    /// Returns the name of the cluster.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the party that this certificate names.
    pub fn party(&self) -> Party {
        self.party
    }

    /// Returns the connections to `listener` after their handshakes in TLS 1.3, for
    /// `serve_with_incoming` of the application's own tonic server. Each handshake uses the current
    /// certificates, so that server follows the renewals. Give it no `tls_config`.
    ///
    /// A caller needs no certificate, unless it calls the services of the node.
    pub fn incoming(
        &self,
        listener: TcpListener,
    ) -> impl Stream<
        Item = io::Result<impl Connected + AsyncRead + AsyncWrite + Send + Unpin + use<>>,
    > + Send
    + use<> {
        let never_aborted = CancellationToken::new();
        let connections = BoundedIncoming::new(listener, Semaphore::MAX_PERMITS, never_aborted);

        let tls = self.clone();
        let acceptor = move || Arc::clone(&tls.credentials.lock().open_server).into();
        TlsIncoming::new(connections, acceptor)
    }

    /// Returns the configuration for a tonic client of such a server, on any node of the cluster.
    pub fn client_config(&self) -> ClientTlsConfig {
        self.client_config_for(None)
    }

    /// Returns the acceptor of a server, which refuses clients without a certificate.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        Arc::clone(&self.credentials.lock().server).into()
    }

    /// Returns the configuration of a client that expects the node `number`, or else any node.
    pub(crate) fn client_config_for(&self, number: Option<u64>) -> ClientTlsConfig {
        let [authority, certificate, key] = self.credentials.lock().pem.clone();
        ClientTlsConfig::new()
            .identity(Identity::from_pem(certificate, key))
            .ca_certificate(Certificate::from_pem(authority))
            .domain_name(match number {
                Some(number) => node_name(&self.cluster, number),
                None => member_name(&self.cluster),
            })
    }

    /// Refuses a certificate that this cluster's authority has not signed.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer,
        intermediates: &[CertificateDer],
    ) -> Result<()> {
        let verifier = Arc::clone(&self.credentials.lock().acceptance.client_verifier);
        match verifier.verify_client_cert(leaf, intermediates, UnixTime::now()) {
            Ok(_) => Ok(()),
            Err(error) => Err(Error::denied(error.to_string())),
        }
    }

    /// Returns the party in a verified certificate, unless it belongs to another cluster.
    pub(crate) fn identify(&self, leaf: &CertificateDer) -> Result<Party> {
        let (cluster, party) = party_in_certificate(leaf)
            .map_err(|cause| Error::denied(format!("the certificate is invalid: {cause}")))?;
        if cluster != self.cluster {
            return Err(Error::denied(format!(
                "the certificate belongs to cluster {cluster}, not {}",
                self.cluster
            )));
        }
        Ok(party)
    }
}

fn read_files([authority, certificate, key]: &[PathBuf; 3]) -> Result<[String; 3]> {
    Ok([
        pem::read(Role::Authority, authority)?,
        pem::read(Role::Certificate, certificate)?,
        pem::read(Role::Key, key)?,
    ])
}

/// The contents of the three PEM texts.
struct Parsed {
    roots: Vec<CertificateDer<'static>>,
    leaf: CertificateDer<'static>,
    intermediates: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Parsed {
    fn new(authority: &str, certificate: &str, key: &str) -> Result<Self> {
        let (first_root, mut roots) = pem::certificates(Role::Authority, authority)?;
        roots.insert(0, first_root);
        let (leaf, intermediates) = pem::certificates(Role::Certificate, certificate)?;

        Ok(Parsed {
            roots,
            leaf,
            intermediates,
            key: pem::private_key(key)?,
        })
    }
}

/// Returns the time in which all certificates of a chain are valid.
fn common_validity(
    chain: &[CertificateDer],
) -> Result<Range<SystemTime>, Box<dyn std::error::Error>> {
    let mut start = 0;
    let mut end = i64::MAX;
    for certificate in chain {
        let (_, certificate) = X509Certificate::from_der(certificate)?;
        start = start.max(certificate.validity().not_before.timestamp());
        end = end.min(certificate.validity().not_after.timestamp());
    }

    let time = |seconds: i64| UNIX_EPOCH + Duration::from_secs(seconds.max(0).unsigned_abs());
    Ok(time(start)..time(end))
}

/// Builds the configurations of a server, and the verifiers. Peers call it by `server_names`.
fn load_credentials(
    parsed: Parsed,
    server_names: Vec<String>,
    pem: [String; 3],
) -> Result<Credentials, Box<dyn std::error::Error>> {
    let mut roots = RootCertStore::empty();
    for root in &parsed.roots {
        roots.add(root.clone())?;
    }

    #[allow(
        deprecated,
        reason = "rustls 0.23.48 deprecates ring for its lack of post-quantum algorithms"
    )]
    let provider = Arc::new(ring::default_provider());
    let roots = Arc::new(roots);
    let verifiers =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
    let client_verifier = verifiers.clone().build()?;
    let open_verifier = verifiers.allow_unauthenticated().build()?;
    let server_verifier =
        WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider)).build()?;

    let mut chain = vec![parsed.leaf.clone()];
    chain.extend_from_slice(&parsed.intermediates);
    let validity = common_validity(&chain)?;

    let server_with = |verifier| -> Result<_, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&version::TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), parsed.key.clone_key())?;
        config.alpn_protocols.push(HTTP_2.to_vec());
        Ok(Arc::new(config))
    };

    let server_names = server_names.into_iter().map(ServerName::try_from);
    Ok(Credentials {
        pem,
        server: server_with(Arc::clone(&client_verifier))?,
        open_server: server_with(open_verifier)?,
        acceptance: Arc::new(Acceptance {
            leaf: parsed.leaf,
            intermediates: parsed.intermediates,
            server_names: server_names.collect::<Result<_, _>>()?,
            client_verifier,
            server_verifier,
        }),
        validity,
    })
}

/// Returns the DNS name of a node.
pub(crate) fn node_name(cluster: &str, number: u64) -> String {
    format!("node-{number}.{cluster}.{DOMAIN}")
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

/// Parses `node-NUMBER.CLUSTER.DOMAIN` or `client.CLUSTER.DOMAIN` into the cluster and the party.
/// Returns `None` for any other DNS name, including the name that all nodes share.
fn party_in_name(name: &str) -> Option<(String, Party)> {
    let rest = name.strip_suffix(DOMAIN)?.strip_suffix('.')?;
    let (party, cluster) = rest.split_once('.')?;

    let party = match party.strip_prefix("node-") {
        Some(number) => Party::Node(number.parse::<NonZeroU64>().ok()?.get()),
        None if party == "client" => Party::Client,
        None => return None,
    };
    Some((cluster.to_owned(), party))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_maps_to_one_party_of_one_cluster() {
        assert_eq!(
            party_in_name(&node_name("blue", 7)),
            Some(("blue".to_owned(), Party::Node(7)))
        );
        let client = party_in_name("client.blue.raft-rocks.internal");
        assert_eq!(client, Some(("blue".to_owned(), Party::Client)));

        for other in [
            &member_name("blue")[..],
            "node-0.blue.raft-rocks.internal",
            "node-x.blue.raft-rocks.internal",
            "node-1.raft-rocks.internal",
            "node-1.blue.raft-rocks.internal.example.com",
            "node-1.blue.evilraft-rocks.internal",
            "",
        ] {
            assert_eq!(party_in_name(other), None, "{other}");
        }
    }
}
