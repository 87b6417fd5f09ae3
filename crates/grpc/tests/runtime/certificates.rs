//! Wrong and renewed certificates, at a node's own port and in the server of an application.

mod acceptance;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use raft_rocks_grpc::certs::{Authority, Pem};
use raft_rocks_grpc::proto::{self, Empty};
use raft_rocks_grpc::{AdminClient, ErrorKind, Party, Phase, Tls};
use raft_rocks_testkit::{scratch, until};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};
use tonic::{Code, Status};

use crate::admin::connect;
use crate::cluster::{new_address, prepared};
use crate::logging::{OwnLines, warning};
use crate::operator::bare_options;
use crate::own_server::serve;
use crate::steady::{assert_fails, form, steady};

const HOUR: Duration = Duration::from_secs(3600);

fn bundle(authorities: &[&Authority]) -> String {
    String::from_iter(
        authorities
            .iter()
            .map(|authority| authority.pem().certificate.as_str()),
    )
}

fn issue(issuer: &Authority, party: Party, trusted: &[&Authority]) -> Tls {
    let pem = issuer.issue(party).unwrap();
    Tls::from_pem(&bundle(trusted), &pem.certificate, &pem.key).unwrap()
}

/// Writes the files of a party into `dir`, and returns their paths.
fn write_files(dir: &Path, issuer: &Authority, party: Party) -> [PathBuf; 3] {
    let pem = issuer.issue(party).unwrap();
    let paths = ["ca.pem", "own.pem", "own.key"].map(|name| dir.join(name));
    for (path, text) in paths
        .iter()
        .zip([bundle(&[issuer]), pem.certificate, pem.key])
    {
        fs::write(path, text).unwrap();
    }
    paths
}

fn read_files([authority, certificate, key]: &[PathBuf; 3]) -> Tls {
    Tls::read(authority, certificate, key).unwrap()
}

/// Returns a certificate of node 1 that is valid between two times, in hours since 1970.
pub fn issue_for_hours(authority: &Authority, hours: Range<u64>) -> Tls {
    let root = authority.pem();
    let root_key = rcgen::KeyPair::from_pem(&root.key).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&root.certificate, root_key).unwrap();

    let names = ["node-1", "member"].map(|name| format!("{name}.blue.raft-rocks.internal"));
    let mut params = rcgen::CertificateParams::new(names).unwrap();
    params.not_before = rcgen::date_time_ymd(1970, 1, 1) + HOUR * hours.start as u32;
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + HOUR * hours.end as u32;

    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    Tls::from_pem(&root.certificate, &certificate.pem(), &key.serialize_pem()).unwrap()
}

/// Returns the error with which a node of the cluster "blue" refuses to tell its status.
async fn refusal(address: &str, tls: ClientTlsConfig) -> Status {
    let endpoint = Endpoint::from_shared(format!("https://{address}")).unwrap();
    let tls = tls.domain_name("member.blue.raft-rocks.internal");
    let channel = endpoint.tls_config(tls).unwrap().connect_lazy();

    let status = proto::admin_client::AdminClient::new(channel)
        .status(Empty {})
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    status
}

#[tokio::test]
async fn certificate_of_another_authority_or_cluster_is_refused() {
    let cluster = steady(1).with_tls().formed().await;
    let address = &cluster.address(1);
    let blue = cluster.authority().unwrap();
    let impostor = Authority::new("blue").unwrap();

    let distrusting = issue(blue, Party::Client, &[&impostor]);
    let result = AdminClient::connect(address, Some(&distrusting)).await;
    assert_fails(result, ErrorKind::PermissionDenied, "one authority");

    // The client may see only a closed connection, so the error varies.
    for tls in [
        Some(issue(&impostor, Party::Node(2), &[blue, &impostor])),
        None,
    ] {
        until("an error with advice", async || {
            let error = AdminClient::connect(address, tls.as_ref())
                .await
                .unwrap_err();
            error.to_string().contains("one authority").then_some(())
        })
        .await;
    }

    let red = Authority::from_pem("red", blue.pem().clone()).unwrap();
    let tls = issue(&red, Party::Node(2), &[blue]).client_config();
    assert!(
        refusal(address, tls)
            .await
            .message()
            .contains("cluster red")
    );

    connect(&cluster, 1).await.snapshot().await.unwrap();
}

#[tokio::test]
async fn joiner_without_a_certificate_of_the_authority_stays_out_and_is_logged() {
    let mut cluster = steady(1).with_tls().formed().await;
    let lines = OwnLines::record();
    let blue = cluster.authority().unwrap();
    let impostor = Authority::new("blue").unwrap();
    let forged = issue(&impostor, Party::Node(2), &[blue, &impostor]);

    let joiner = cluster.start_with(2, cluster.options(2).tls(forged)).await;

    lines.wait_for("the TLS handshake has failed").await;
    assert_eq!(joiner.status().phase, Phase::Empty);
    assert_eq!(cluster.node(1).status().members.len(), 1);
}

#[tokio::test]
async fn nodes_take_their_numbers_from_their_certificates() {
    let mut cluster = steady(1).with_tls();
    for number in [1, 7] {
        let tls = cluster.tls(Party::Node(number)).unwrap();
        let options = bare_options(&cluster, number)
            .seeds(cluster.seeds())
            .tls(tls);
        cluster.start_with(number, options).await;
    }

    form(&cluster).await;

    assert_eq!(cluster.node(7).status().number, Some(7));
}

#[tokio::test]
async fn node_verifies_callers_that_the_server_of_the_application_admits() {
    for has_own_port in [false, true] {
        let mut cluster = steady(1).with_tls();
        let options = if has_own_port {
            cluster.options(1).listen_on(new_address())
        } else {
            cluster.options(1).without_listener()
        };
        let node = cluster.start_with(1, options).await;

        let address = &cluster.address(1);
        let blue = cluster.authority().unwrap();
        let further = Authority::new("blue").unwrap();
        serve(&node, Some(issue(blue, Party::Node(1), &[blue, &further])));

        let anonymous =
            ClientTlsConfig::new().ca_certificate(Certificate::from_pem(bundle(&[blue])));
        assert!(
            refusal(address, anonymous)
                .await
                .message()
                .contains("no certificate")
        );
        let forged = issue(&further, Party::Client, &[blue]).client_config();
        assert!(
            refusal(address, forged)
                .await
                .message()
                .contains("invalid peer certificate")
        );

        connect(&cluster, 1).await.init().await.unwrap();
    }
}

#[tokio::test]
async fn renewal_applies_to_new_connections_unless_it_is_invalid() {
    let mut cluster = steady(1).with_tls();
    let tls = cluster.tls(Party::Node(1)).unwrap();
    cluster
        .start_with(1, cluster.options(1).tls(tls.clone()))
        .await;
    let old = cluster.authority().unwrap();
    let new = Authority::new("blue").unwrap();

    assert!(!tls.renew(&tls).unwrap());
    let of_another_node = tls.renew(&issue(old, Party::Node(2), &[old]));
    assert_fails(of_another_node, ErrorKind::InvalidInput, "another node");
    let client = issue(old, Party::Client, &[old]);
    let unsigned = client.renew(&issue(&new, Party::Client, &[old]));
    assert_fails(unsigned, ErrorKind::InvalidInput, "would refuse");
    let earlier = connect(&cluster, 1).await;

    assert!(tls.renew(&issue(&new, Party::Node(1), &[&new])).unwrap());
    earlier.status().await.unwrap();
    let outdated = issue(old, Party::Client, &[&new]);
    AdminClient::connect(earlier.address(), Some(&outdated))
        .await
        .unwrap_err();

    cluster.set_authority(new);
    connect(&cluster, 1).await;
}

#[tokio::test]
async fn follower_forwards_with_its_renewed_certificate() {
    let mut cluster = steady(2);
    let old = Authority::new("blue").unwrap();
    let new = Authority::new("blue").unwrap();
    let [first, second] = [1, 2].map(|number| issue(&old, Party::Node(number), &[&old, &new]));

    let options = cluster.options(1).tls(first.clone()).without_listener();
    serve(&cluster.start_with(1, options).await, Some(first.clone()));
    cluster
        .start_with(2, cluster.options(2).tls(second.clone()))
        .await;
    form(&cluster).await;

    second
        .renew(&issue(&new, Party::Node(2), &[&old, &new]))
        .unwrap();
    first.renew(&issue(&new, Party::Node(1), &[&new])).unwrap();
    cluster.node(2).hand_over_to(1).await.unwrap();
}

/// Regression: that server kept its first certificate, while the status showed the renewed one.
#[tokio::test]
async fn server_of_the_application_serves_the_renewed_files() {
    let mut cluster = prepared(1);
    let old = Authority::new("blue").unwrap();
    let new = Authority::new("blue").unwrap();
    let dir = scratch().unwrap();

    let tls = read_files(&write_files(dir.path(), &old, Party::Node(1)));
    let options = cluster.options(1).tls(tls.clone()).without_listener();
    serve(&cluster.start_with(1, options).await, Some(tls));
    let address = cluster.address(1);
    let connect_as = async |authority: &Authority| {
        let tls = authority.issue_tls(Party::Client).unwrap();
        AdminClient::connect(&address, Some(&tls)).await.ok()
    };
    assert!(connect_as(&old).await.is_some());

    write_files(dir.path(), &new, Party::Node(1));

    until("the new certificate", async || connect_as(&new).await).await;
    assert!(connect_as(&old).await.is_none());
}

/// Regression: only the server read its files again, so a restart was needed after each renewal.
#[tokio::test]
async fn node_and_client_follow_their_files_and_ignore_bad_ones() {
    let mut cluster = prepared(1);
    let old = Authority::new("blue").unwrap();
    let new = Authority::new("blue").unwrap();
    let [node_dir, client_dir] = [scratch().unwrap(), scratch().unwrap()];

    let node_files = write_files(node_dir.path(), &old, Party::Node(1));
    let options = cluster.options(1).tls(read_files(&node_files));
    cluster.start_with(1, options.clone()).await;
    let address = cluster.address(1);

    let [_, certificate, _] = &node_files;
    fs::write(certificate, "half-written").unwrap();
    warning(&address, "keeps its old certificates").await;
    let client_tls = read_files(&write_files(client_dir.path(), &old, Party::Client));
    let client = AdminClient::connect(&address, Some(&client_tls)).await;
    let client = client.unwrap();

    write_files(node_dir.path(), &new, Party::Node(1));
    let new_tls = new.issue_tls(Party::Client).unwrap();
    until("the new certificate", async || {
        AdminClient::connect(&address, Some(&new_tls)).await.ok()
    })
    .await;

    // The restart ends the connection of the client.
    write_files(client_dir.path(), &new, Party::Client);
    cluster.kill(1).await;
    cluster.start_with(1, options).await;
    until("a status", async || client.status().await.ok()).await;
}

#[tokio::test]
async fn status_and_log_announce_the_expiry() {
    let mut cluster = steady(1).with_tls();
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs() / HOUR.as_secs();
    let authority = cluster.authority().unwrap();
    let tls = issue_for_hours(authority, now - 95..now + 5);
    let renewed = issue_for_hours(authority, now..now + 100);

    let options = cluster.options(1).tls(tls.clone());
    let node = cluster.start_with(1, options).await;
    warning(&cluster.address(1), "expires in").await;
    let expiry = HOUR * (now + 5) as u32;
    assert_eq!(node.status().certificate_expiry, Some(UNIX_EPOCH + expiry));

    tls.renew(&renewed).unwrap();
    let status = connect(&cluster, 1).await.status().await.unwrap();
    let expiry = HOUR * (now + 100) as u32;
    assert_eq!(status.certificate_expiry_ms(), expiry.as_millis() as u64);
}

#[tokio::test]
async fn node_with_an_expired_certificate_is_not_ready() {
    let mut cluster = steady(1).with_tls();
    let expired = issue_for_hours(cluster.authority().unwrap(), 1..2);
    let options = cluster.options(1).tls(expired);
    let node = cluster.start_with(1, options).await;
    node.init().await.unwrap();

    warning(&cluster.address(1), "has expired").await;
    assert_fails(
        node.check_ready().await,
        ErrorKind::Unavailable,
        "has expired",
    );
}

#[test]
fn unusable_certificates_are_refused() {
    let authority = Authority::new("blue").unwrap();
    let root = bundle(&[&authority]);
    let node = authority.issue(Party::Node(1)).unwrap();
    let host = authority.issue_to_host(vec!["localhost".into()]).unwrap();

    for (result, reason) in [
        (Tls::from_pem("", &node.certificate, &node.key), "PEM"),
        (
            Tls::from_pem(&root, &node.certificate, &host.key),
            "matching",
        ),
        (
            Tls::from_pem(&root, &host.certificate, &host.key),
            "names no node",
        ),
    ] {
        assert_fails(result, ErrorKind::InvalidInput, reason);
    }
    assert_fails(
        Tls::read("missing.pem", "", ""),
        ErrorKind::Failed,
        "missing.pem",
    );
}

/// Asserts that an error names this role and cause, and has no six bytes of the key's base64, be it
/// as text or as a list of numbers.
#[track_caller]
fn assert_names_cause_but_no_key(error: &raft_rocks_grpc::Error, key: &str, words: [&str; 2]) {
    let text = format!("{error} {error:?}");
    assert!(
        words.iter().all(|word| text.contains(word)),
        "{words:?}: {text}"
    );

    let base64 = String::from_iter(key.lines().filter(|line| !line.starts_with('-')));
    for part in base64.as_bytes().windows(6) {
        let numbers = format!("{part:?}");
        assert!(!text.contains(str::from_utf8(part).unwrap()), "{text}");
        assert!(!text.contains(numbers.trim_matches(['[', ']'])), "{text}");
    }
}

#[test]
fn error_for_a_mangled_key_names_the_cause_and_quotes_nothing() {
    let authority = Authority::new("blue").unwrap();
    let Pem { certificate, key } = authority.pem();

    for (text, cause) in [
        (key.replace('\n', " "), "line breaks"),
        (key.replace('\n', "\\n"), "line breaks"),
        (format!("\u{feff}{key}"), "byte order mark"),
        (format!("  {}", key.replace('\n', "\n  ")), "indented"),
        (key.replace("PRIVATE", "ENCRYPTED PRIVATE"), "encrypted"),
        (
            key.replacen('\n', "\nProc-Type: 4,ENCRYPTED\n", 1),
            "encrypted",
        ),
        (key.replacen('\n', "", 1), "malformed"),
        (key[..key.len() - 30].to_owned(), "truncated"),
        (key.replace("-----", ""), "no line"),
    ] {
        let as_key = Tls::from_pem(certificate, certificate, &text).unwrap_err();
        assert_names_cause_but_no_key(&as_key, key, ["the private key", cause]);

        let pem = Pem {
            certificate: certificate.clone(),
            key: text.clone(),
        };
        let of_authority = Authority::from_pem("blue", pem).unwrap_err();
        assert_names_cause_but_no_key(&of_authority, key, ["the private key", cause]);

        // The files are mixed up.
        let as_authority = Tls::from_pem(&text, certificate, key).unwrap_err();
        assert_names_cause_but_no_key(&as_authority, key, ["the authority's certificate", ";"]);
        let as_certificate = Tls::from_pem(certificate, &text, key).unwrap_err();
        assert_names_cause_but_no_key(&as_certificate, key, ["the certificate", ";"]);
    }
}

#[test]
fn key_in_place_of_its_path_is_not_quoted_but_a_missing_path_is() {
    let dir = scratch().unwrap();
    let authority = Authority::new("blue").unwrap();
    let [ca, certificate, path] = write_files(dir.path(), &authority, Party::Client);
    let key = fs::read_to_string(&path).unwrap();
    let base64 = String::from_iter(key.lines().filter(|line| !line.starts_with('-')));

    for text in [
        &key,
        &key.replace('\n', "\\n"),
        &base64,
        &format!(r#"{{"tls.key": "{base64}"}}"#),
        &format!("{}/{base64}.key", dir.path().display()),
        &format!("/{}", &base64[..42]),
    ] {
        let error = Tls::read(&ca, &certificate, text).unwrap_err();
        assert_names_cause_but_no_key(&error, &key, ["the private key", "give the path"]);
    }

    fs::remove_file(&path).unwrap();
    let error = Tls::read(&ca, &certificate, &path).unwrap_err();
    assert_names_cause_but_no_key(&error, &key, ["the private key", path.to_str().unwrap()]);

    let mount = dir.path().join("secrets/raft-rocks/production/node-1");
    fs::create_dir_all(&mount).unwrap();
    for (name, shown) in [("tls-key", "node-1/tls-key"), (&base64, "node-1/...")] {
        let error = Tls::read(&ca, &certificate, mount.join(name)).unwrap_err();
        assert_names_cause_but_no_key(&error, &key, ["the private key", shown]);
    }
}

/// Regression: the parser skipped such a block, so its authority was silently not trusted.
#[test]
fn bundle_with_a_block_that_the_parser_would_skip_is_refused() {
    let authorities = [(); 2].map(|()| Authority::new("blue").unwrap());
    let [old, new] = [0, 1].map(|number| authorities[number].pem().certificate.as_str());
    let pem = authorities[0].issue(Party::Client).unwrap();
    let (_, new_without_start) = new.split_once('\n').unwrap();

    for (text, cause) in [
        (format!("\u{feff}{old}{new}"), "byte order mark"),
        (format!("{old}\u{feff}{new}"), "byte order mark"),
        (format!("{}{new}", old.trim_end()), "put a line break"),
        (format!("{old}  {new}"), "indented"),
        (format!("{old}{new_without_start}"), "truncated"),
        (
            format!("{old}{}", new.replace("CERTIFICATE", "TRUSTED CERTIFICATE")),
            "unknown kind",
        ),
    ] {
        let as_roots = Tls::from_pem(&text, &pem.certificate, &pem.key);
        assert_fails(as_roots, ErrorKind::InvalidInput, cause);

        let as_chain = Tls::from_pem(old, &format!("{}{text}", pem.certificate), &pem.key);
        assert_fails(as_chain, ErrorKind::InvalidInput, cause);
    }
}

#[test]
fn bundle_may_have_windows_line_ends_comments_and_a_key() {
    let authorities = [(); 2].map(|()| Authority::new("blue").unwrap());
    let [old, new] = [0, 1].map(|number| authorities[number].pem().certificate.as_str());
    let Pem { certificate, key } = authorities[1].issue(Party::Client).unwrap();
    let roots = format!(
        "# The old CERTIFICATE\n{old}\nsubject=new\n{}",
        new.trim_end()
    );

    let [roots, with_key] = [roots, certificate + &key].map(|text| text.replace('\n', "\r\n"));

    Tls::from_pem(&roots, &with_key, &with_key).unwrap();
}
