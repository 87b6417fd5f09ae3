//! A private authority and certificates. You can also use your own authority, if its certificates
//! name the cluster and the party in the same way.

use std::fmt;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use crate::error::{Error, Result};
use crate::net::pem::{self, Role};
use crate::net::tls::{Party, Tls, client_name, member_name, node_name};

/// A certificate and its private key, in PEM.
#[derive(Clone)]
pub struct Pem {
    /// The certificate, which is public.
    pub certificate: String,
    /// The private key, which is secret.
    pub key: String,
}

/// Omits the private key.
impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pem")
            .field("certificate", &self.certificate)
            .finish_non_exhaustive()
    }
}

/// The certificate authority of one cluster.
pub struct Authority {
    cluster: String,
    issuer: Issuer<'static, KeyPair>,
    pem: Pem,
}

/// Omits the private key.
impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority")
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates an authority for a cluster.
    ///
    /// # Errors
    /// The name is invalid, or key generation failed.
    pub fn new(cluster: &str) -> Result<Self> {
        check_name(cluster)?;

        let mut params = CertificateParams::new(Vec::new()).map_err(failure)?;
        params
            .distinguished_name
            .push(DnType::CommonName, format!("raft-rocks cluster {cluster}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];

        let key = KeyPair::generate().map_err(failure)?;
        let pem = Pem {
            certificate: params.self_signed(&key).map_err(failure)?.pem(),
            key: key.serialize_pem(),
        };
        Authority::from_pem(cluster, pem)
    }

    /// Loads an authority.
    ///
    /// # Errors
    /// The name is invalid, or `pem` does not contain a certificate and its key.
    pub fn from_pem(cluster: &str, pem: Pem) -> Result<Self> {
        check_name(cluster)?;

        let key = KeyPair::try_from(&pem::private_key(&pem.key)?).map_err(failure)?;
        let (certificate, _) = pem::certificates(Role::Authority, &pem.certificate)?;
        let issuer = Issuer::from_ca_cert_der(&certificate, key).map_err(failure)?;
        Ok(Authority {
            cluster: cluster.to_owned(),
            issuer,
            pem,
        })
    }

    /// Returns the certificate and the key of the authority. Give the nodes only the certificate.
    pub fn pem(&self) -> &Pem {
        &self.pem
    }

    /// Issues a certificate to a node or a client.
    ///
    /// # Errors
    /// Key generation failed.
    pub fn issue(&self, party: Party) -> Result<Pem> {
        let names = match party {
            Party::Node(number) => {
                vec![node_name(&self.cluster, number), member_name(&self.cluster)]
            }
            Party::Client => vec![client_name(&self.cluster)],
        };
        let mut usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if matches!(party, Party::Node(_)) {
            usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }

        self.sign(names, usages)
    }

    /// Issues a certificate and loads it, for a cluster within one process.
    ///
    /// # Errors
    /// As [`issue`](Self::issue).
    pub fn issue_tls(&self, party: Party) -> Result<Tls> {
        let pem = self.issue(party)?;
        Tls::from_pem(&self.pem.certificate, &pem.certificate, &pem.key)
    }

    /// Issues a certificate for a server that clients reach under these host names and IP
    /// addresses.
    ///
    /// The certificate names no [`Party`], so its owner cannot use it to connect to a node.
    ///
    /// # Errors
    /// A name is not ASCII, or key generation failed.
    pub fn issue_to_host(&self, names: Vec<String>) -> Result<Pem> {
        self.sign(names, vec![ExtendedKeyUsagePurpose::ServerAuth])
    }

    /// Generates a key, and a certificate for it. The first of `names` is also the common name.
    fn sign(&self, names: Vec<String>, usages: Vec<ExtendedKeyUsagePurpose>) -> Result<Pem> {
        let key = KeyPair::generate().map_err(failure)?;
        let mut params = CertificateParams::new(names.clone()).map_err(failure)?;
        if let Some(name) = names.into_iter().next() {
            params.distinguished_name.push(DnType::CommonName, name);
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        // Python 3.13 refuses certificates without this extension.
        params.use_authority_key_identifier_extension = true;

        let certificate = params.signed_by(&key, &self.issuer).map_err(failure)?;
        Ok(Pem {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        })
    }
}

fn failure(error: rcgen::Error) -> Error {
    Error::failed(format!("cannot create the certificate: {error}"))
}

/// Fails unless the name of a cluster can be a label of a DNS name.
fn check_name(cluster: &str) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_valid = (1..=32).contains(&cluster.len())
        && cluster.bytes().all(is_allowed)
        && !cluster.starts_with('-')
        && !cluster.ends_with('-');
    if !is_valid {
        return Err(Error::invalid(format!(
            "invalid cluster name {cluster:?}; use up to 32 lower-case letters, digits and hyphens"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use x509_parser::oid_registry;

    /// Regression: Python 3.13 and later refused the certificates.
    #[test]
    fn certificates_name_the_key_of_their_authority() {
        let authority = Authority::new("blue").unwrap();
        let host = authority.issue_to_host(vec!["10.0.0.1".to_owned()]);
        let node = authority.issue(Party::Node(1));

        for pem in [host.unwrap(), node.unwrap()] {
            let (_, pem) = x509_parser::pem::parse_x509_pem(pem.certificate.as_bytes()).unwrap();
            let certificate = pem.parse_x509().unwrap();
            let key_id = oid_registry::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER;
            assert!(certificate.get_extension_unique(&key_id).unwrap().is_some());
        }
    }
}
