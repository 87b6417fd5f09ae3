//! TLS for Redis and HTTP clients. A changed certificate is used for new connections without a
//! restart.
//!
//! Invariant: certificate and key fit each other. New files that do not, or have expired, are
//! reported, and the old ones stay.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

/// Disconnects clients that do not complete the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The certificate that clients see.
#[derive(Debug)]
pub struct ClientTls {
    certificate: PathBuf,
    key: PathBuf,
    current: Mutex<Loaded>,
}

#[derive(Clone, Debug)]
struct Loaded {
    config: Arc<ServerConfig>,
    /// The chain shows whether the files have changed. Their times may not, because some installers
    /// set a fixed time.
    chain: Vec<CertificateDer<'static>>,
}

impl Loaded {
    fn is_valid_now(&self) -> bool {
        let Some(leaf) = self.chain.first() else {
            return false;
        };
        x509_parser::parse_x509_certificate(leaf).is_ok_and(|(_, leaf)| leaf.validity().is_valid())
    }
}

impl ClientTls {
    /// Reads PEM files: a certificate with its chain, and its key.
    ///
    /// # Errors
    /// Returns which file cannot be used, and why.
    pub fn read(certificate: PathBuf, key: PathBuf) -> Result<Self, String> {
        let current = Mutex::new(load(&certificate, &key)?);
        Ok(ClientTls {
            certificate,
            key,
            current,
        })
    }

    /// Completes the handshake with a client.
    ///
    /// # Errors
    /// The client does not speak TLS, or not in time.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.current.lock().config));
        timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await?
    }

    /// Reads the files again.
    ///
    /// # Errors
    /// Returns why the files cannot be used; the certificate has not changed.
    pub fn reload_now(&self) -> Result<(), String> {
        let refusal = |problem: String| format!("{problem}; clients get the previous certificate");
        let loaded = load(&self.certificate, &self.key).map_err(refusal)?;
        if !loaded.is_valid_now() {
            let path = self.certificate.display();
            return Err(refusal(format!("{path} has expired or is not valid yet")));
        }

        if loaded.chain != self.current.lock().chain {
            *self.current.lock() = loaded;
            tracing::info!("clients get the new certificate");
        }
        Ok(())
    }
}

fn load(certificate: &PathBuf, key: &PathBuf) -> Result<Loaded, String> {
    let invalid = |path: &PathBuf, e: &dyn std::fmt::Display| {
        format!(
            "cannot use {}: {e}; give PEM files with a certificate and its key",
            path.display()
        )
    };

    let chain: Result<Vec<_>, _> =
        CertificateDer::pem_file_iter(certificate).and_then(|certificates| certificates.collect());
    let chain = chain.map_err(|e| invalid(certificate, &e))?;
    if chain.is_empty() {
        return Err(invalid(certificate, &"no certificate found"));
    }

    let private_key = PrivateKeyDer::from_pem_file(key).map_err(|e| invalid(key, &e))?;
    #[allow(
        deprecated,
        reason = "rustls 0.23.48 deprecates ring for its lack of post-quantum algorithms"
    )]
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|config| {
            config
                .with_no_client_auth()
                .with_single_cert(chain.clone(), private_key)
        });

    Ok(Loaded {
        config: Arc::new(config.map_err(|e| invalid(certificate, &e))?),
        chain,
    })
}
