//! `certs`: its files, and a cluster that uses them.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use raft_rocks_grpc::{Party, Tls};
use raft_rocks_testkit::scratch;
use serde_json::json;

use crate::cluster::{Cluster, prepared, shut_down};
use crate::common::{FAILED, Output, contents, ctl_once};
use crate::{ask, assert_success};

/// Runs `certs` for the cluster `blue`.
fn certs(dir: &Path, flags: &[&str]) -> Output {
    let args = ["certs", "--cluster", "blue", "--dir", dir.to_str().unwrap()];
    ctl_once(args.iter().chain(flags))
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

/// Returns the paths of the authority's certificate, and of the certificate and key `name`.
fn tls_files(dir: &Path, name: &str) -> [String; 3] {
    let dir = dir.display();
    [
        format!("{dir}/ca.pem"),
        format!("{dir}/{name}.pem"),
        format!("{dir}/{name}.key"),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn created_certificates_authenticate_nodes() {
    let dir = scratch().unwrap();
    for party in [&["--node", "1"][..], &["--node", "2"], &["--client"]] {
        assert_success(&certs(dir.path(), party));
    }

    let mut cluster: Cluster = prepared(2);
    for number in [1, 2] {
        let [ca, cert, key] = tls_files(dir.path(), &format!("node-{number}"));
        let tls = Tls::read(ca, cert, key).unwrap();
        assert_eq!(tls.party(), Party::Node(number));
        assert_eq!(tls.cluster(), "blue");
        cluster
            .start_with(number, cluster.options(number).tls(tls))
            .await;
    }
    let cluster = cluster.formed().await;

    let [ca, cert, key] = tls_files(dir.path(), "client");
    assert_eq!(Tls::read(&ca, &cert, &key).unwrap().party(), Party::Client);

    let flags = ["--tls-ca", &ca, "--tls-cert", &cert, "--tls-key", &key];
    let args = [&["status", "--json"][..], &flags].concat();
    let output = ask(&cluster, 2, &args).await;
    assert_eq!(assert_success(&output).json()["node"]["id"], 2);
    shut_down(cluster).await;
}

#[test]
fn certs_creates_private_files_and_names_them() {
    let root = scratch().unwrap();
    let dir = root.path().join("certs");
    let first_files = ["ca.key", "ca.pem", "node-1.key", "node-1.pem"].map(|name| dir.join(name));
    let client_files = ["client.key", "client.pem"].map(|name| dir.join(name));

    let output = certs(&dir, &["--node", "1"]);
    let lines = first_files
        .iter()
        .map(|path| format!("created {}\n", path.display()));
    assert_eq!(assert_success(&output).stdout, String::from_iter(lines));

    let output = certs(&dir, &["--client", "--json"]);
    assert_eq!(
        assert_success(&output).json(),
        json!({ "created": client_files })
    );

    assert_eq!(mode(&dir), 0o700);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 6);
    for path in first_files.iter().chain(&client_files) {
        assert_eq!(mode(path), 0o600, "{}", path.display());
    }
}

/// The key of a certificate may have been moved to its node. A new key would not fit.
#[test]
fn certs_refuses_existing_certificate_with_or_without_key() {
    let dir = scratch().unwrap();
    assert_success(&certs(dir.path(), &["--node", "1"]));
    assert_success(&certs(dir.path(), &["--node", "2"]));
    fs::remove_file(dir.path().join("node-2.key")).unwrap();
    let before = contents(dir.path());

    for number in ["1", "2"] {
        let output = certs(dir.path(), &["--node", number]);

        assert_eq!(output.code, FAILED, "{output}");
        assert_eq!(contents(dir.path()), before);
        assert!(output.stderr.contains("move both away"), "{output}");
    }
}

/// The nodes would not trust the certificates of a new authority.
#[test]
fn certs_refuses_incomplete_authority() {
    for missing in ["ca.key", "ca.pem"] {
        let dir = scratch().unwrap();
        assert_success(&certs(dir.path(), &["--node", "1"]));
        fs::remove_file(dir.path().join(missing)).unwrap();
        let before = contents(dir.path());

        let output = certs(dir.path(), &["--node", "2"]);

        assert_eq!(output.code, FAILED, "{output}");
        assert_eq!(contents(dir.path()), before);
        assert!(output.stderr.contains(missing), "{output}");
    }
}

#[test]
fn certs_refuses_the_key_of_another_authority_and_the_name_of_another_cluster() {
    let [dir, other] = [scratch().unwrap(), scratch().unwrap()];
    assert_success(&certs(dir.path(), &["--node", "1"]));
    assert_success(&certs(other.path(), &["--node", "1"]));
    let assert_refused = |cluster, cause| {
        let before = contents(dir.path());
        let path = dir.path().to_str().unwrap();
        let output = ctl_once(["certs", "--cluster", cluster, "--dir", path, "--node", "2"]);

        assert_eq!(output.code, FAILED, "{output}");
        assert_eq!(contents(dir.path()), before);
        assert!(output.stderr.contains(cause), "{output}");
    };

    assert_refused("bleu", "give --cluster blue");

    fs::copy(other.path().join("ca.key"), dir.path().join("ca.key")).unwrap();
    assert_refused("blue", "does not belong");
}

#[test]
fn certs_creates_nothing_after_usage_error() {
    let root = scratch().unwrap();
    let dir = root.path().join("certs");

    for flags in [
        &["--cluster", "blue"][..],
        &["--cluster", "blue", "--node", "0"],
        &["--cluster", "blue", "--node", "1", "--client"],
        &["--cluster", "Blue", "--client"],
    ] {
        let args = ["certs", "--dir", dir.to_str().unwrap()];
        let output = ctl_once(args.iter().chain(flags));

        assert_eq!(output.code, FAILED, "{output}");
        assert!(!dir.exists(), "{flags:?}");
    }
}

#[test]
fn key_in_a_flag_or_a_variable_is_never_printed() {
    let dir = scratch().unwrap();
    assert_success(&certs(dir.path(), &["--client"]));
    let [ca, certificate, path] = tls_files(dir.path(), "client");
    let key = fs::read_to_string(path).unwrap();
    let secret = key.lines().nth(2).unwrap();

    for (flags, expected) in [
        (&["--tls-key", &key][..], "give the path"),
        (&[], "give the path"),
        (&["--help"], "RAFT_ROCKS_TLS_KEY"),
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_raft-rocks-ctl"))
            .args(["status", "--tls-ca", &ca, "--tls-cert", &certificate])
            .args(flags)
            .env("RAFT_ROCKS_TLS_KEY", &key)
            .output()
            .unwrap();

        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.contains(expected) && !text.contains(secret), "{text}");
    }
}
