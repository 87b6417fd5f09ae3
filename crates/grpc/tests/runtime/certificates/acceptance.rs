//! Certificates that peers would refuse, when they are loaded, renewed and issued.

use std::fs;

use raft_rocks_grpc::certs::{Authority, Pem};
use raft_rocks_grpc::{AdminClient, ErrorKind, Party, Tls};
use raft_rocks_testkit::scratch;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
    Issuer, KeyPair, NameConstraints, date_time_ymd,
};

use super::{bundle, read_files, write_files};
use crate::cluster::prepared;
use crate::logging::warning;
use crate::steady::assert_fails;

const NODE: &[&str] = &["node-1", "member"];

/// Returns a request for these first labels of the names in the cluster "blue".
fn request(labels: &[&str], usages: &[ExtendedKeyUsagePurpose]) -> CertificateParams {
    let name = |label| format!("{label}.blue.raft-rocks.internal");
    let mut params = CertificateParams::new(Vec::from_iter(labels.iter().map(name))).unwrap();
    params.extended_key_usages = usages.to_vec();
    params
}

fn as_authority(mut params: CertificateParams) -> CertificateParams {
    params.distinguished_name.push(DnType::CommonName, "own");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn expired(mut params: CertificateParams) -> CertificateParams {
    params.not_after = date_time_ymd(2000, 1, 1);
    params
}

fn sign(issuer: &Pem, params: &CertificateParams) -> Pem {
    let issuer_key = KeyPair::from_pem(&issuer.key).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&issuer.certificate, issuer_key).unwrap();

    let key = KeyPair::generate().unwrap();
    Pem {
        certificate: params.signed_by(&key, &issuer).unwrap().pem(),
        key: key.serialize_pem(),
    }
}

fn self_signed(params: &CertificateParams) -> Pem {
    let key = KeyPair::generate().unwrap();
    Pem {
        certificate: params.self_signed(&key).unwrap().pem(),
        key: key.serialize_pem(),
    }
}

fn load(root: &Pem, pem: &Pem) -> raft_rocks_grpc::Result<Tls> {
    Tls::from_pem(&root.certificate, &pem.certificate, &pem.key)
}

#[test]
fn certificate_that_peers_would_refuse_is_not_loaded() {
    let authority = Authority::new("blue").unwrap();
    let root = authority.pem();

    for (params, cause) in [
        (request(NODE, &[ClientAuth]), "for server authentication"),
        (request(NODE, &[ServerAuth]), "for client authentication"),
        (request(&["node-1"], &[]), "for name \"member.blue"),
        (request(&["node-01", "member"], &[]), "for name \"node-1."),
        (as_authority(request(NODE, &[])), "CaUsedAsEndEntity"),
        (request(&["client"], &[ServerAuth]), "usage clientAuth"),
        // The expiry must not hide another defect.
        (expired(request(&["node-1"], &[])), "for name \"member.blue"),
    ] {
        let loaded = load(root, &sign(root, &params));
        assert_fails(loaded, ErrorKind::InvalidInput, cause);
    }

    let foreign = Authority::new("blue").unwrap().issue(Party::Node(1));
    let loaded = load(root, &foreign.unwrap());
    assert_fails(loaded, ErrorKind::InvalidInput, "that has signed it");
}

#[test]
fn certificate_of_an_intermediate_authority_needs_its_chain() {
    let root = self_signed(&as_authority(request(&[], &[])));
    let mut params = as_authority(request(&[], &[]));
    params.distinguished_name.push(DnType::CommonName, "inner");
    let intermediate = sign(&root, &params);
    let mut pem = sign(&intermediate, &request(NODE, &[]));

    let loaded = load(&root, &pem);
    assert_fails(loaded, ErrorKind::InvalidInput, "append any intermediate");

    pem.certificate += &intermediate.certificate;
    assert_eq!(load(&root, &pem).unwrap().party(), Party::Node(1));
}

#[test]
fn certificate_outside_its_validity_is_loaded_but_replaces_no_other() {
    let authority = Authority::new("blue").unwrap();
    let root = authority.pem();
    let tls = authority.issue_tls(Party::Node(1)).unwrap();
    let mut early = request(NODE, &[]);
    early.not_before = date_time_ymd(3000, 1, 1);

    for (params, cause) in [
        (expired(request(NODE, &[])), "expired"),
        (early, "not valid yet"),
    ] {
        let loaded = load(root, &sign(root, &params)).unwrap();
        assert_fails(tls.renew(&loaded), ErrorKind::InvalidInput, cause);
    }
}

/// Regression: the node took such files and stayed ready, but no peer could connect to it again.
#[tokio::test]
async fn node_keeps_its_certificate_if_peers_would_refuse_the_renewed_files() {
    let mut cluster = prepared(1);
    let authority = Authority::new("blue").unwrap();
    let client = authority.issue_tls(Party::Client).unwrap();
    let dir = scratch().unwrap();

    let files = write_files(dir.path(), &authority, Party::Node(1));
    let options = cluster.options(1).tls(read_files(&files));
    cluster.start_with(1, options).await;
    let address = cluster.address(1);

    let [_, certificate, key] = &files;
    for (params, cause) in [
        (request(NODE, &[ClientAuth]), "for server authentication"),
        (request(&["node-1"], &[]), "for name \"member.blue"),
    ] {
        let pem = sign(authority.pem(), &params);
        fs::write(certificate, pem.certificate).unwrap();
        fs::write(key, pem.key).unwrap();

        let line = warning(&address, cause).await;
        assert!(line.contains("keeps its old certificates"), "{line}");
        AdminClient::connect(&address, Some(&client)).await.unwrap();
    }
}

#[test]
fn authority_needs_the_certificate_of_its_key_anywhere_in_its_bundle() {
    let other = Authority::new("blue").unwrap();
    let own = self_signed(&as_authority(request(&[], &[])));
    let with_certificate = |certificate| {
        let key = own.key.clone();
        Authority::from_pem("blue", Pem { certificate, key })
    };

    let mixed_up = with_certificate(bundle(&[&other]));
    assert_fails(mixed_up, ErrorKind::InvalidInput, "does not belong");

    let second = with_certificate(bundle(&[&other]) + &own.certificate).unwrap();
    load(&own, &second.issue(Party::Node(1)).unwrap()).unwrap();
}

#[test]
fn authority_issues_no_certificate_that_peers_would_refuse() {
    let mut params = as_authority(request(&[], &[]));
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName("example.com".to_owned())],
        excluded_subtrees: Vec::new(),
    });
    let constrained = Authority::from_pem("blue", self_signed(&params)).unwrap();

    for party in [Party::Node(1), Party::Client] {
        let issued = constrained.issue(party);
        assert_fails(issued, ErrorKind::InvalidInput, "NameConstraintViolation");
    }

    let without_number = Authority::new("blue").unwrap().issue(Party::Node(0));
    assert_fails(without_number, ErrorKind::InvalidInput, "names no node");
}
