//! Verifies a party's own certificate as its peers would.
//!
//! Invariant: the verifiers of rustls decide, as they do in a handshake. The peers are assumed to
//! trust the same authorities as the party.

use std::ops::Range;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::{self, CertificateError};

use crate::error::{Error, Result};

/// A party's certificate, with the verifiers that its peers apply to it.
pub(super) struct Acceptance {
    pub leaf: CertificateDer<'static>,
    pub intermediates: Vec<CertificateDer<'static>>,
    /// The names under which peers call a node. A client has none.
    pub server_names: Vec<ServerName<'static>>,
    pub client_verifier: Arc<dyn ClientCertVerifier>,
    pub server_verifier: Arc<dyn ServerCertVerifier>,
}

impl Acceptance {
    /// Fails unless peers accept the certificate now.
    pub(super) fn check_now(&self) -> Result<()> {
        self.verify(SystemTime::now())
            .map_err(|cause| self.refusal(&cause))
    }

    /// Fails if peers refuse the certificate even within its `validity`.
    ///
    /// The present time does not count, because a node may start before its clock is set, and can
    /// get its renewal while it runs. Nor does the issuer of a client's certificate: during a
    /// change of the authority, the nodes trust one that the client may not know yet.
    pub(super) fn check_usable(&self, validity: &Range<SystemTime>) -> Result<()> {
        let now = SystemTime::now();
        let valid_time = now.max(validity.start).min(validity.end);

        // The present comes first, because the chain may have an expired certificate to spare.
        match self.verify(now).or_else(|_| self.verify(valid_time)) {
            Err(cause) if self.is_client() && has_other_issuer(&cause) => Ok(()),
            result => result.map_err(|cause| self.refusal(&cause)),
        }
    }

    fn is_client(&self) -> bool {
        self.server_names.is_empty()
    }

    fn verify(&self, time: SystemTime) -> Result<(), rustls::Error> {
        let time = UnixTime::since_unix_epoch(time.duration_since(UNIX_EPOCH).unwrap_or_default());
        let leaf = &self.leaf;
        let intermediates = &self.intermediates;

        self.client_verifier
            .verify_client_cert(leaf, intermediates, time)?;
        for name in &self.server_names {
            self.server_verifier
                .verify_server_cert(leaf, intermediates, name, &[], time)?;
        }
        Ok(())
    }

    fn refusal(&self, cause: &rustls::Error) -> Error {
        let remedy = if has_other_issuer(cause) {
            "give the certificate of the authority that has signed it, and append any intermediate \
             ones to the certificate"
                .to_owned()
        } else if self.is_client() {
            "give a valid one with the usage clientAuth, and without CA:TRUE".to_owned()
        } else {
            let names = Vec::from_iter(self.server_names.iter().map(ServerName::to_str));
            format!(
                "give a valid one with the usages serverAuth and clientAuth, without CA:TRUE, and \
                 from an authority that may sign its DNS names {}",
                names.join(" and ")
            )
        };
        Error::invalid(format!(
            "other nodes would refuse the certificate: {cause}; {remedy}"
        ))
    }
}

/// Returns whether none of the trusted authorities has signed the certificate. One of them may have
/// the name of the issuer, but another key.
fn has_other_issuer(cause: &rustls::Error) -> bool {
    matches!(
        cause,
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer
                | CertificateError::BadSignature
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
        )
    )
}
