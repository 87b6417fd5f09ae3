//! A private authority and certificates. You can also use your own authority, if its certificates
//! name the cluster and the party in the same way.

use std::fmt;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::error::{Error, Result};
use crate::net::pem::{self, Role};
use crate::net::tls::{Party, Tls, client_name, member_name, node_name};

/// The common name of an authority from [`Authority::new`] is this text and its cluster.
const NAME_PREFIX: &str = "raft-rocks cluster ";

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
    /// The certificate of the issuer, in DER.
    #[cfg(feature = "internal")]
    certificate: Vec<u8>,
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
            .push(DnType::CommonName, format!("{NAME_PREFIX}{cluster}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];

        let key = generate_key()?;
        let pem = Pem {
            certificate: params.self_signed(&key).map_err(failure)?.pem(),
            key: key.serialize_pem(),
        };
        Authority::from_pem(cluster, pem)
    }

    /// Loads an authority. Its certificate may be any one of a bundle.
    ///
    /// # Errors
    /// The name is invalid, or `pem` does not contain a certificate and its key.
    pub fn from_pem(cluster: &str, pem: Pem) -> Result<Self> {
        check_name(cluster)?;

        let key = KeyPair::try_from(&pem::private_key(&pem.key)?).map_err(failure)?;
        let (first, further) = pem::certificates(Role::Authority, &pem.certificate)?;
        let mut bundle = [first].into_iter().chain(further);
        let Some(certificate) = bundle.find(|certificate| has_key(certificate, &key)) else {
            return Err(Error::invalid(
                "the private key does not belong to the authority's certificate, so nodes would \
                 refuse all that it signs; give the key that was created with this certificate",
            ));
        };

        let issuer = Issuer::from_ca_cert_der(&certificate, key).map_err(failure)?;
        Ok(Authority {
            cluster: cluster.to_owned(),
            issuer,
            #[cfg(feature = "internal")]
            certificate: certificate.to_vec(),
            pem,
        })
    }

    /// Returns the certificate and the key of the authority. Give the nodes only the certificate.
    pub fn pem(&self) -> &Pem {
        &self.pem
    }

    /// Returns the cluster for which [`new`](Self::new) has created this authority, or `None` for
    /// an authority of another origin.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    pub fn original_cluster(&self) -> Option<String> {
        let (_, certificate) = X509Certificate::from_der(&self.certificate).ok()?;
        let name = certificate.subject().iter_common_name().next()?;
        let cluster = name.as_str().ok()?.strip_prefix(NAME_PREFIX)?;
        Some(cluster.to_owned())
    }

    /// Issues a certificate to a node or a client.
    ///
    /// # Errors
    /// Key generation failed, or nodes would refuse the certificate, for instance because the
    /// authority may not sign these names.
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

        let pem = self.sign(names, usages)?;
        Tls::from_pem(&self.pem.certificate, &pem.certificate, &pem.key)
            .and_then(|tls| tls.check_own_certificate())
            // For instance, rcgen cannot copy the name of an authority that repeats an attribute.
            .map_err(|error| {
                error.with_advice("if another program has created the authority, sign with that")
            })?;
        Ok(pem)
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
        let key = generate_key()?;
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

/// Generates a key for P-256. The default of rcgen is P-384, which doubles the CPU time of a
/// handshake.
fn generate_key() -> Result<KeyPair> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failure)
}

/// Returns whether a certificate in DER has the public half of `key`.
fn has_key(certificate: &[u8], key: &KeyPair) -> bool {
    X509Certificate::from_der(certificate).is_ok_and(|(_, certificate)| {
        *certificate.public_key().subject_public_key.data == *key.public_key_raw()
    })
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

    #[test]
    fn all_keys_are_for_p_256() {
        let authority = Authority::new("blue").unwrap();
        let host = authority
            .issue_to_host(vec!["10.0.0.1".to_owned()])
            .unwrap();
        let node = authority.issue(Party::Node(1)).unwrap();

        for pem in [authority.pem(), &host, &node] {
            let key = KeyPair::from_pem(&pem.key).unwrap();
            assert_eq!(key.algorithm(), &PKCS_ECDSA_P256_SHA256);
        }
    }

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
