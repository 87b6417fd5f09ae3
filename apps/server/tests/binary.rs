//! The program: options, start, shutdown and certificates.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::process::{Command, Output};

use expect_test::expect_file;
use raft_rocks_grpc::Party;
use raft_rocks_grpc::certs::Authority;
use raft_rocks_server::testing::{Server, Signal, command, free_address, until_response};
use raft_rocks_testkit::environment::skip;
use raft_rocks_testkit::until_blocking;
use tempfile::TempDir;

const PROGRAM: &str = env!("CARGO_BIN_EXE_raft-rocks-server");

fn scratch() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

fn program() -> Command {
    command(PROGRAM, None)
}

/// Runs the program, and returns its exit code and its output.
fn run(arguments: &[&str]) -> (Option<i32>, String) {
    let Output {
        status,
        stdout,
        stderr,
    } = program().args(arguments).output().unwrap();
    let text = [stdout, stderr].concat();
    (status.code(), String::from_utf8(text).unwrap())
}

fn start(dir: &Path, more: &[&str]) -> Server {
    start_by(program(), dir, more)
}

/// Starts a server and waits until it serves clients.
fn start_by(mut command: Command, dir: &Path, more: &[&str]) -> Server {
    command.args(["--http-listen", "127.0.0.1:0", "--tick-ms", "20"]);
    let server = Server::start(command.args(more), dir);
    server.wait_for_line(&format!("serving clients at {}", server.clients), 1);
    assert!(!server.log().contains('\x1b'), "colours are for terminals");
    server
}

fn ask(server: &Server, line: &str, expected: &str) {
    let reply = server.ask(line).unwrap();
    assert!(reply.starts_with(expected), "{line}: {reply}");
}

/// Sends a signal and returns the exit code and the log.
fn end(mut server: Server, signal: Signal) -> (Option<i32>, String) {
    server.signal(signal).unwrap();
    (server.wait().code(), server.log())
}

#[test]
fn signals_shut_down_gracefully() {
    let dir = scratch();
    let dir = dir.path().join("node");
    for (n, signal) in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGTERM]
        .into_iter()
        .enumerate()
    {
        // At a restart the node is a member already, and ignores the unreachable address.
        let flags: &[&str] = if n == 0 {
            &[]
        } else {
            &["--join", "127.0.0.1:1"]
        };
        let server = start(&dir, flags);
        let is_member = server.log().contains("is already a member");
        assert_eq!(is_member, n > 0, "{}", server.log());
        ask(&server, "INCR n", &format!(":{}\r\n", n + 1));

        // An idle connection does not delay the shutdown.
        let idle = TcpStream::connect(&server.clients).unwrap();
        // `systemctl reload` sends this signal, which must not end the server.
        server.signal(Signal::SIGHUP).unwrap();
        ask(&server, "GET n", &format!("$1\r\n{}\r\n", n + 1));

        let (code, log) = end(server, signal);
        assert_eq!(code, Some(0), "{log}");
        assert!(log.contains("shutting down"), "{log}");
        drop(idle);
    }

    let mode = fs::metadata(&dir).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
}

#[test]
fn waiting_node_shuts_down_on_signal() {
    let dir = scratch();
    let tokens = dir.path().join("tokens");
    fs::write(&tokens, "secret").unwrap();
    let mut command = program();
    command.args(["--await-invitation", "--auth-token-file"]);
    let server = Server::start(command.arg(tokens), &dir.path().join("node"));
    server.wait_for_line("waiting for an invitation", 1);

    // Regression: SIGHUP ended a node that did not serve clients yet.
    server.signal(Signal::SIGHUP).unwrap();
    let (code, log) = end(server, Signal::SIGTERM);
    assert_eq!(code, Some(0), "{log}");
}

/// Regression: the first node created a second cluster on its new volume.
#[test]
fn unchanged_command_lines_keep_the_data_when_all_volumes_are_replaced() {
    let dir = scratch();
    let authority = Authority::new("blue").unwrap();
    let addresses = || [(); 3].map(|()| free_address().unwrap().to_string());
    let clients = addresses();
    let peers = addresses();
    let http = addresses();
    let members = peers.join(",");

    let start = |at: usize| {
        let own = authority.issue(Party::Node(at as u64 + 1));
        let own = own.unwrap();
        let ca = &authority.pem().certificate;
        let mut command = program();
        for (name, pem) in [("ca", ca), ("cert", &own.certificate), ("key", &own.key)] {
            let file = dir.path().join(format!("{name}-{at}"));
            fs::write(&file, pem).unwrap();
            command.arg(format!("--tls-{name}")).arg(file);
        }
        command.args(["--join", &members, "--tick-ms", "20"]);
        command.args(["--http-listen", &http[at]]);
        let data = dir.path().join(at.to_string());
        Server::start_at(&mut command, &data, &clients[at], &peers[at])
    };

    let until_ready = |at: usize| {
        until_blocking("a ready node", || {
            let mut stream = TcpStream::connect(&http[at]).ok()?;
            let mut response = String::new();
            write!(stream, "GET /readyz HTTP/1.0\r\nHost: localhost\r\n\r\n").ok()?;
            stream.read_to_string(&mut response).ok()?;
            response.contains("200 OK").then_some(())
        });
    };

    let first = start(0);
    let second = start(1);
    first.wait_for_line(&format!("cannot connect to {}", peers[2]), 1);
    assert_eq!(end(first, Signal::SIGTERM).0, Some(0));
    let mut servers = [start(0), second, start(2)];
    servers[0].init(Some(&authority.issue_tls(Party::Client).unwrap()));
    (0..3).for_each(until_ready);

    for (at, server) in servers.iter_mut().enumerate() {
        server.until_reply(&format!("SET {at} kept"), "+OK\r\n");
        server.kill();
        fs::remove_dir_all(&server.dir).unwrap();
        *server = start(at);
        until_ready(at);
    }

    for server in &servers {
        server.until_reply("EXISTS 0 1 2", ":3\r\n");
        assert!(!server.log().contains("second cluster"));
    }
}

#[test]
fn node_warns_of_a_listed_host_with_another_cluster() {
    let dir = scratch();
    let [mut first, second] = ["1", "2"].map(|id| start(&dir.path().join(id), &["--id", id]));
    first.until_reply("SET a b", "+OK\r\n");
    first.kill();
    let members = format!("{},{}", first.peers, second.peers);
    let first = start(&first.dir, &["--id", "1", "--join", &members]);
    first.wait_for_line("belongs to another cluster", 1);
}

#[test]
fn grown_node_without_a_list_warns() {
    let dir = scratch();
    let first = start(&dir.path().join("1"), &[]);
    let _second = start(&dir.path().join("2"), &["--join", &first.peers]);
    first.wait_for_line("list all nodes in --join", 1);
}

/// The limit of clients is derived from that of the file descriptors.
#[test]
fn clients_learn_how_many_may_connect() {
    let dir = scratch();
    let command = command(PROGRAM, Some(256));
    let server = start_by(command, &dir.path().join("node"), &[]);
    let info = "# Clients\r\nconnected_clients:1\r\nmaxclients:85\r\n\r\n";
    ask(
        &server,
        "INFO clients",
        &format!("${}\r\n{info}", info.len()),
    );
    end(server, Signal::SIGTERM);
}

/// The operator of a client with another certificate or without TLS finds the reason in the
/// server's log.
#[test]
fn client_without_tls_is_logged() {
    let dir = scratch();
    let pem = Authority::new("blue").unwrap();
    let pem = pem.issue(Party::Node(1)).unwrap();
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let cert = file("cert", &pem.certificate);
    let key = file("key", &pem.key);
    let options = ["--client-tls-cert", &cert, "--client-tls-key", &key];
    let server = start(&dir.path().join("node"), &options);
    server.wait_for_line("status page at", 1);

    // A probe of the port is not logged.
    drop(TcpStream::connect(&server.clients).unwrap());
    let mut client = TcpStream::connect(&server.clients).unwrap();
    client.write_all(b"PING\r\n").unwrap();
    let own = client.local_addr().unwrap();
    server.wait_for_line(&format!("client {own}: no TLS"), 1);

    let log = server.log();
    let after_start = log
        .lines()
        .skip_while(|line| !line.contains("status page at"));
    assert_eq!(after_start.count(), 2, "{log}");
    end(server, Signal::SIGTERM);
}

/// Some clients send commands that the server lacks again and again, without telling their user.
#[test]
fn repeated_refusals_are_logged() {
    let dir = scratch();
    let server = start(&dir.path().join("node"), &[]);
    let mut client = TcpStream::connect(&server.clients).unwrap();
    client
        .write_all(&b"EVALSHA secret 0\r\nPING\r\n".repeat(150))
        .unwrap();

    let log = server.wait_for_line("refused commands", 1);
    let own = client.local_addr().unwrap();
    let expected =
        format!("client {own}: 100 refused commands, the last: ERR unknown command 'EVALSHA'");
    assert!(log.ends_with(&expected), "{log}");
    end(server, Signal::SIGTERM);
}

#[test]
fn acknowledged_write_survives_kill() {
    let dir = scratch();
    let dir = dir.path().join("node");
    let more = ["--log-format", "json", "--durability", "high"];
    let server = start(&dir, &more);
    ask(&server, "SET k v", "+OK\r\n");
    let (code, _) = end(server, Signal::SIGKILL);
    assert_eq!(code, None);

    let server = start(&dir, &[]);
    ask(&server, "GET k", "$1\r\nv\r\n");
    end(server, Signal::SIGTERM);
}

#[test]
fn node_keeps_its_logs_in_wal_dir() {
    let dir = scratch();
    let node = dir.path().join("node");
    let logs = dir.path().join("logs");
    let wal_dir = ["--wal-dir", logs.to_str().unwrap()];
    let server = start(&node, &wal_dir);
    ask(&server, "SET a 1", "+OK\r\n");
    end(server, Signal::SIGKILL);
    assert_eq!(fs::read_dir(&logs).unwrap().count(), 1);

    let without = ["--dir", node.to_str().unwrap(), "--listen", "127.0.0.1:0"];
    let ports = ["--peer-listen", "127.0.0.1:0", "--http-listen", "off"];
    let (code, text) = run(&[&without[..], &ports].concat());
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("invalid wal_dir"), "{text}");

    let server = start(&node, &wal_dir);
    ask(&server, "GET a", "$1\r\n1\r\n");
    end(server, Signal::SIGTERM);
}

#[test]
fn flag_overrides_variable_and_variable_overrides_file() {
    let dir = scratch();
    let file = dir.path().join("node.toml");
    let node = dir.path().join("node");
    fs::write(
        &file,
        format!("dir = {node:?}\nid = 5\nconsistency = \"low\"\ntick-ms = 1\njoin = []\n"),
    )
    .unwrap();
    let file = file.to_str().unwrap();
    let refused = |command: &mut Command| {
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(2));
        String::from_utf8(output.stderr).unwrap()
    };

    let text = refused(program().args(["--config", file]));
    assert!(text.contains("'1' for '--tick-ms"), "{text}");

    let text = refused(
        program()
            .args(["--config", file])
            .env("RAFT_ROCKS_TICK_MS", "2"),
    );
    assert!(text.contains("'2' for '--tick-ms"), "{text}");

    let text = refused(
        program()
            .args(["--config", file, "--tick-ms", "3"])
            .env("RAFT_ROCKS_TICK_MS", "2"),
    );
    assert!(text.contains("'3' for '--tick-ms"), "{text}");

    // The flags of `start` override the invalid tick.
    let server = start(&node, &["--config", file]);
    ask(&server, "SET a 1", "+OK\r\n");
    ask(&server, "CLUSTER MYID", &format!("$40\r\n{:040x}\r\n", 5));
    end(server, Signal::SIGTERM);
}

#[test]
fn token_file_is_read_again() {
    let dir = scratch();
    let file = dir.path().join("tokens");
    let replace = |text: &str| {
        let new = dir.path().join("new");
        fs::write(&new, text).unwrap();
        fs::rename(&new, &file).unwrap();
    };
    replace("old\n");
    let options = ["--auth-token-file", file.to_str().unwrap()];
    let server = start(&dir.path().join("node"), &options);
    ask(&server, "AUTH old", "+OK\r\n");

    let page = server.wait_for_line("status page at http://", 1);
    let address = page
        .split("http://")
        .nth(1)
        .unwrap()
        .trim()
        .trim_end_matches('/');
    let mut client = TcpStream::connect(address).unwrap();
    let request = "GET /metrics HTTP/1.1\r\nhost: node\r\nauthorization: Bearer other\r\n\r\n";
    client.write_all(request.as_bytes()).unwrap();
    let log = server.wait_for_line("wrong token", 1);
    let own = client.local_addr().unwrap();
    assert!(log.contains(&format!("client {own}: wrong token")), "{log}");

    replace("ops admin new\nshop secret\n");
    // Without the signal, the error is logged only once.
    for count in 1..=2 {
        server.signal(Signal::SIGHUP).unwrap();
        let log = server.wait_for_line("the previous tokens stay valid", count);
        assert!(log.contains("ERROR"), "{log}");
        assert!(log.contains("line 2: give NAME RIGHTS TOKEN"), "{log}");
        assert!(!server.log().contains("secret"), "{}", server.log());
    }
    ask(&server, "AUTH old", "+OK\r\n");

    replace("ops admin new\nshop write secret\n");
    server.wait_for_line("the tokens in ", 1);
    ask(&server, "AUTH shop secret", "+OK\r\n");
    ask(&server, "AUTH old", "-WRONGPASS");

    let (code, log) = end(server, Signal::SIGTERM);
    assert_eq!(code, Some(0), "{log}");
}

#[test]
fn invalid_options_exit_with_2() {
    let dir = scratch();
    let path = |name: &str, text: &str| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let unknown = path("unknown.toml", "dirr = 1\n");
    let broken = path("broken.toml", "dir = \n");
    let empty = path("empty", "\n");
    let hash = path("hash", "sha256:abc\n");
    let tokens = path("tokens", "# NAME RIGHTS TOKEN\nshop rw abc\n");
    let nothing = dir.path().join("nothing");
    let nothing = nothing.to_str().unwrap();
    let tls = [
        "--tls-ca",
        nothing,
        "--tls-cert",
        nothing,
        "--tls-key",
        nothing,
    ];

    let mut report = String::new();
    for arguments in [
        &["--frob"][..],
        &["--durability", "extreme"],
        &["--id", "x"],
        &["--id", "0"],
        &["--snapshot-entries", "1"],
        &["--digest-entries", "1"],
        &["--on-corruption", "heal"],
        &["--replace"],
        &["--config", nothing],
        &["--config", &unknown],
        &["--config", &broken],
        &["--auth-token-file", nothing],
        &["--auth-token-file", &empty],
        &["--auth-token-file", &hash],
        &["--auth-token-file", &tokens],
        &["--tls-ca", nothing],
        &tls,
        &["--await-invitation", "--join", "127.0.0.1:1"],
        &["--members", "1=a:1"],
        &["certs", "--cluster", "x", "--dir", nothing],
    ] {
        let (code, text) = run(arguments);
        assert_eq!(code, Some(2), "{arguments:?}: {text}");
        report += &format!("$ raft-rocks-server {}\n{text}\n", arguments.join(" "));
    }

    let report = report.replace(dir.path().to_str().unwrap(), "DIR");
    expect_file!["golden/usage_errors.txt"].assert_eq(&report);
}

#[test]
fn help_lists_options() {
    for (flag, golden) in [
        ("-h", expect_file!["golden/help_short.txt"]),
        ("--help", expect_file!["golden/help.txt"]),
    ] {
        let (code, text) = run(&[flag]);
        assert_eq!(code, Some(0));
        golden.assert_eq(&text);
    }
}

#[test]
fn failed_start_exits_with_1() {
    let dir = scratch();
    let node = dir.path().join("node");
    let node = node.to_str().unwrap();
    let any = "127.0.0.1:0";
    let mut report = String::new();
    // Neither the test kit nor the kernel assigns the port 32001 to other tests.
    for arguments in [
        &["--listen", "nowhere"][..],
        &["--peer-listen", "0.0.0.0:32001"],
        &["--peer-listen", "0.0.0.0:32001", "--insecure"],
        &["--advertise", "[::]:7482"],
        &["--advertise", "somewhere"],
        &["--listen", "0.0.0.0:32001"],
        &["--listen", "0.0.0.0:32001", "--insecure-clients"],
        &["--http-listen", "0.0.0.0:32001"],
        &["--advertise", "10.0.0.1:7482"],
        &["--dir", "/dev/null/x"],
        &["--force-new-cluster", "xy"],
    ] {
        let mut command = program();
        let defaults = [
            ("--listen", any),
            ("--peer-listen", any),
            ("--http-listen", any),
            ("--dir", node),
        ];
        for (flag, value) in defaults {
            if !arguments.contains(&flag) {
                command.args([flag, value]);
            }
        }

        let output = command.args(arguments).output().unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{arguments:?}: {text}");
        let error = text.lines().find(|line| line.starts_with("error"));
        report += &format!("{}\n{}\n\n", arguments.join(" "), error.unwrap());
    }
    expect_file!["golden/start_errors.txt"].assert_eq(&report);

    let server = start(Path::new(node), &["--id", "3"]);
    let listen = ["--listen", any, "--peer-listen", any];
    let flags = [&listen[..], &["--http-listen", any, "--dir", node]].concat();
    let (code, text) = run(&flags);
    assert_eq!(code, Some(1), "one process for a directory: {text}");
    end(server, Signal::SIGTERM);

    let other = [&flags[..], &["--id", "4"]].concat();
    let (code, text) = run(&other);
    assert_eq!(code, Some(1), "{text}");
}

#[test]
fn created_certificates_authenticate_nodes() {
    let scratch = scratch();
    let certs = scratch.path().join("certs");
    let dir = certs.to_str().unwrap();
    let make =
        |more: &[&str]| run(&[&["certs", "--cluster", "blue", "--dir", dir][..], more].concat());
    for party in [
        &["--node", "1"][..],
        &["--node", "2"],
        &["--client"],
        &["--host", "10.0.0.1,a.example"],
    ] {
        let (code, text) = make(party);
        assert_eq!(code, Some(0), "{text}");
    }

    let mut found = Vec::new();
    for entry in fs::read_dir(&certs).unwrap() {
        let entry = entry.unwrap();
        assert_eq!(
            entry.metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
        found.push(entry.file_name().into_string().unwrap());
    }
    assert_eq!(
        fs::metadata(&certs).unwrap().permissions().mode() & 0o777,
        0o700
    );
    found.sort();
    let names = ["ca", "client", "host-10.0.0.1", "node-1", "node-2"];
    let expected: Vec<_> = names
        .iter()
        .flat_map(|name| [format!("{name}.key"), format!("{name}.pem")])
        .collect();
    assert_eq!(found, expected);

    let (code, text) = make(&["--node", "1"]);
    assert_eq!(code, Some(1), "it must not overwrite the first one: {text}");

    let file = |name: &str| certs.join(name).to_str().unwrap().to_owned();
    let flags = |party: &str| {
        let [ca, cert, key] = [
            file("ca.pem"),
            file(&format!("{party}.pem")),
            file(&format!("{party}.key")),
        ];
        ["--tls-ca", &ca, "--tls-cert", &cert, "--tls-key", &key].map(str::to_owned)
    };

    let node_1 = flags("node-1");
    let mut node_1: Vec<&str> = node_1.iter().map(String::as_str).collect();
    let first = start(&scratch.path().join("1"), &node_1);
    ask(&first, "SET a 1", "+OK\r\n");
    end(first, Signal::SIGTERM);

    // The certificate belongs to another node.
    let node = scratch.path().join("1");
    node_1.extend([
        "--id",
        "2",
        "--listen",
        "127.0.0.1:0",
        "--peer-listen",
        "127.0.0.1:0",
        "--http-listen",
        "off",
    ]);
    node_1.extend(["--dir", node.to_str().unwrap()]);
    let (code, text) = run(&node_1);
    assert_eq!(code, Some(1), "{text}");

    let client = flags("client");
    let mut client: Vec<&str> = client.iter().map(String::as_str).collect();
    client.extend(["--dir", node.to_str().unwrap()]);
    let (code, text) = run(&client);
    assert_eq!(code, Some(1), "{text}");
}

/// The procedure of an operator who has lost all nodes but has a backup.
#[test]
fn restored_backup_starts_new_cluster() {
    let scratch = scratch();
    let old = scratch.path().join("old");
    let new = scratch.path().join("new");
    let server = start(&old, &["--id", "3"]);
    ask(&server, "SET k v", "+OK\r\n");
    end(server, Signal::SIGTERM);

    fs::create_dir(&new).unwrap();
    raft_rocks::RaftStore::restore(old.join("store"), new.join("store")).unwrap();

    let any = "127.0.0.1:0";
    let refused = |more: &[&str]| {
        let flags = [
            "--listen",
            any,
            "--peer-listen",
            any,
            "--http-listen",
            "off",
        ];
        let (code, text) = run(&[&flags[..], more].concat());
        assert_eq!(code, Some(1), "{text}");
        text
    };

    let dir = new.to_str().unwrap();
    let text = refused(&["--dir", dir]);
    let (_, value) = text.split_once("force_new_cluster ").unwrap();
    let force = ["--force-new-cluster", value.trim(), "--id", "3"];
    refused(&[&force[..2], &["--dir", dir, "--id", "4"]].concat());

    let server = start(&new, &force);
    ask(&server, "GET k", "$1\r\nv\r\n");
    ask(&server, "SET k w", "+OK\r\n");
    end(server, Signal::SIGTERM);

    // The flag has no effect at the next start.
    let server = start(&new, &force);
    assert!(
        server.log().contains("force_new_cluster has no effect"),
        "{}",
        server.log()
    );
    ask(&server, "GET k", "$1\r\nw\r\n");
    end(server, Signal::SIGTERM);
}

/// Regression: after a restore into `--dir` itself, the server started a new cluster without the
/// data.
#[test]
fn unusable_directory_is_refused_with_its_cause() {
    let refusal = |dir: &Path| {
        let ports = [
            "--listen=127.0.0.1:0",
            "--peer-listen=127.0.0.1:0",
            "--http-listen=off",
        ];
        let (code, text) = run(&[&ports[..], &["--dir", dir.to_str().unwrap()]].concat());
        assert_eq!(code, Some(1), "{text}");
        text
    };

    let dir = scratch();
    let store = dir.path().join("store");
    fs::create_dir_all(store.join("lock")).unwrap();
    assert_eq!(refusal(dir.path()).matches("os error").count(), 1);

    fs::remove_dir(store.join("lock")).unwrap();
    raft_rocks::RaftStore::open_or_create(&store, raft_rocks_testkit::small_files()).unwrap();
    assert!(refusal(&store).contains("is a store"));

    for place in ["", "db", "store", "store/db"] {
        let old = scratch();
        raft_rocks::rocksdb::DB::open_default(old.path().join(place)).unwrap();
        let files = || fs::read_dir(old.path()).unwrap().count();
        let before = files();
        assert!(
            refusal(old.path()).contains("holds another RocksDB"),
            "{place}"
        );
        assert_eq!(files(), before, "{place}");
    }

    match chown(store.join("db"), Some(4321), None) {
        Ok(()) => assert!(refusal(dir.path()).contains("belongs to user 4321")),
        Err(error) => skip("its last check needs root", error),
    }
}

/// Regression: the server created its cluster again, and the counter began at 0.
#[test]
fn only_node_returns_from_a_backup_after_the_loss_of_its_store() {
    let root = scratch();
    let dir = root.path().join("node");
    let backup = root.path().join("backup");
    let store = dir.join("store");
    let name = dir.to_str().unwrap();
    let refusal = || {
        let ports = ["--listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0"];
        let (code, text) = run(&[&ports[..], &["--http-listen=off", "--dir", name]].concat());
        assert_eq!(code, Some(1), "{text}");
        text
    };
    let count = |flags: &[&str], expected: &str| {
        let server = start(&dir, flags);
        ask(&server, "INCR n", expected);
        end(server, Signal::SIGTERM);
    };

    count(&[], ":1\r\n");
    fs::rename(&store, &backup).unwrap();
    let text = refusal();
    assert!(text.contains("restore a backup"), "{text}");

    raft_rocks::RaftStore::restore(&backup, &store).unwrap();
    let text = refusal();
    let (_, value) = text.split_once("force_new_cluster ").unwrap();
    count(
        &["--force-new-cluster", value.trim(), "--id", "1"],
        ":2\r\n",
    );

    fs::remove_dir_all(&store).unwrap();
    refusal();
    fs::remove_file(dir.join("member-rocksdb")).unwrap();
    count(&[], ":1\r\n");
}

#[test]
fn directory_of_the_former_server_is_refused_unchanged() {
    // A restored backup lacks the record.
    for has_record in [true, false] {
        let dir = scratch();
        let mut options = raft_rocks_testkit::small_files();
        if has_record {
            fs::write(dir.path().join("member.toml"), "").unwrap();
        } else {
            options.column_families = vec!["raft-driver".to_owned()];
        }
        raft_rocks::RaftStore::open_or_create(dir.path().join("store"), options).unwrap();

        let contents = || {
            let mut archive = tar::Builder::new(Vec::new());
            archive.append_dir_all("node", dir.path()).unwrap();
            archive.into_inner().unwrap()
        };
        let before = contents();

        let (code, text) = run(&["--dir", dir.path().to_str().unwrap()]);
        assert_eq!(code, Some(1), "{text}");
        assert!(text.contains("an earlier version of the server"), "{text}");
        assert!(contents() == before);
    }
}

#[test]
fn removed_options_are_refused_as_flags_variables_and_keys() {
    let dir = scratch();
    let file = dir.path().join("node.toml");
    for name in [
        "digest-entries",
        "members",
        "on-corruption",
        "replace",
        "snapshot-entries",
    ] {
        let variable = format!("RAFT_ROCKS_{}", name.replace('-', "_").to_uppercase());
        fs::write(&file, format!("{name} = 1")).unwrap();

        for command in [
            program().arg(format!("--{name}=1")),
            program().env(variable, "1"),
            program().arg("--config").arg(&file),
        ] {
            let output = command.arg("--dir=/dev/null/x").output().unwrap();
            let text = String::from_utf8(output.stderr).unwrap();
            assert_eq!(output.status.code(), Some(2), "{command:?}");
            assert!(text.contains("was removed; "), "{text}");
        }
    }
}

#[test]
fn empty_node_that_other_machines_reach_waits_for_init() {
    let dir = scratch();
    let flags = ["--advertise", "node.invalid:7482", "--insecure"];
    let server = Server::start(program().args(flags), &dir.path().join("node"));
    server.wait_for_line("waiting for a cluster", 1);

    server.init(None);
    server.until_reply("SET a 1", "+OK\r\n");
}

#[test]
fn node_with_another_backend_is_refused_and_returns_with_the_right_one() {
    for (right, wrong) in [("rocksdb", "memory"), ("memory", "rocksdb")] {
        let dir = scratch();
        let first = start(&dir.path().join("1"), &["--backend", right]);
        first.until_reply("SET k v", "+OK\r\n");

        let [clients, peers] = [(); 2].map(|()| free_address().unwrap().to_string());
        let start_second = |backend: &str| {
            let mut command = program();
            command.args([
                "--id=2",
                "--tick-ms=20",
                "--join",
                &first.peers,
                "--backend",
                backend,
            ]);
            Server::start_at(&mut command, &dir.path().join("2"), &clients, &peers)
        };

        // The first round is a join, and the second a restart.
        for _ in 0..2 {
            let mut refused = start_second(wrong);
            assert_eq!(refused.wait().code(), Some(1));
            assert!(refused.log().contains(&format!("--backend {right}")));

            start_second(right).until_reply("GET k", "$1\r\nv\r\n");
        }
    }
}

/// A node exits on corruption, so only its next start can raise the alert.
#[test]
fn earlier_corruption_is_reported_until_a_scrub_finds_none() {
    let root = scratch();
    let dir = root.path().join("node");
    let marker = dir.join("corruption-found");
    fs::create_dir(&dir).unwrap();
    fs::write(&marker, "").unwrap();

    for (scrub, expected) in [("--scrub-kib=0", 1), ("--scrub-kib=10000", 0)] {
        let http = free_address().unwrap();
        let _server = start(&dir, &[scrub, "--http-listen", &http.to_string()]);

        let metric = format!("\nraft_rocks_server_store_corrupt {expected}");
        until_response(http, "GET /metrics", "200", &metric);
    }
    assert!(!marker.exists());
}
