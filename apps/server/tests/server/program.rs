//! Flags, variables, directories, signals and exit codes.

mod manifest;

use std::collections::BTreeMap;
use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};

use expect_test::expect_file;
use raft_rocks::{RaftStore, StoreOptions};
use raft_rocks_server::testing::{command, exchange, free_address};
use raft_rocks_testkit::Signal;
use raft_rocks_testkit::cluster::Program;
use tempfile::TempDir;

use crate::harness::{Cluster, PROGRAM, bulk, until_reply};

const FREE_PORTS: &str = "--listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --http-listen 127.0.0.1:0";

/// Runs the program in `dir` until it exits, and returns its exit code and its output.
fn run_in(dir: &Path, flags: &str) -> (Option<i32>, String) {
    run_with_variables(dir, flags, &[])
}

fn run_with_variables(
    dir: &Path,
    flags: &str,
    variables: &[(&str, &str)],
) -> (Option<i32>, String) {
    let mut command = command(PROGRAM);
    command.current_dir(dir).args(flags.split(' '));
    command.envs(variables.iter().copied());

    let logs = TempDir::new().unwrap();
    let process = Program::start_alone(&mut command, logs.path().join("log")).unwrap();
    (process.wait().code(), process.log())
}

/// Returns the contents of all files below `dir`.
fn files_in(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_in(&path));
        }
        files.insert(path.clone(), fs::read(path).unwrap_or_default());
    }
    files
}

#[test]
fn help_lists_options() {
    let (code, help) = run_in(Path::new("."), "--help");

    assert_eq!(code, Some(0));
    expect_file!["golden/help.txt"].assert_eq(&help);
}

/// Regression: `--join :7481` got advice about TLS.
#[test]
fn invalid_flags_exit_with_2_and_create_nothing() {
    let dir = TempDir::new().unwrap();
    let mut errors = String::new();

    for flags in [
        "--join :7481",
        "--join ,",
        "--join 127.0.0.1:7482;localhost",
        "--join 127.0.0.1:1|127.0.0.1:2",
        "--join http://localhost:7482",
        "--client-advertise a\nb:7481",
        "--http-advertise a\u{1b}[2J:7483",
        "--unknown\nflag",
        "--join 10.0.0.1:7482",
        "--listen 10.0.0.1:7481",
        "--http-listen 10.0.0.1:7483",
        "--peer-listen 10.0.0.1:7482",
        "--advertise 0.0.0.0:7482 --insecure",
        "--client-advertise 0.0.0.0:7481",
        "--tls-cert node.pem",
        "--number 0",
        "--force-new-cluster blue",
        "--log-level loud",
    ] {
        let (code, output) = run_in(dir.path(), flags);
        assert_eq!(code, Some(2), "{flags}: {output}");
        let first_line = output.lines().next().unwrap();
        errors += &format!("{}\n{first_line}\n\n", flags.escape_debug());
    }

    expect_file!["golden/usage_errors.txt"].assert_eq(&errors);
    assert!(files_in(dir.path()).is_empty());
}

/// Flags with which a start fails, but only after its options have been accepted.
const MISSING_CERTIFICATES: &str = "--tls-ca a --tls-cert b --tls-key c";

/// Regression: the server created an empty cluster, in which acknowledged keys were missing.
#[test]
fn mangled_directory_and_unknown_variable_exit_with_2_and_create_nothing() {
    let dir = TempDir::new().unwrap();

    for (name, value, cause) in [
        ("RAFT_ROCKS_DIR", "store\r", "line ends"),
        ("RAFT_ROCKS_WAL_DIR", "wal\r", "line ends"),
        ("RAFT_ROCKS_DIR", "store ", "space"),
        ("RAFT_ROCKS_DIR", "\"store\"", "quote"),
        ("RAFT_ROCKS_DIR", "~/store", "tilde"),
        ("RAFT_ROCKS_DATA_DIR", "store", "RAFT_ROCKS_DATA_DIR"),
        ("raft_rocks_dir", "store", "raft_rocks_dir"),
        ("\u{feff}RAFT_ROCKS_DIR", "store", "\\u{feff}RAFT_ROCKS_DIR"),
        ("RAFT_ROCKS_PORT", "7481", "RAFT_ROCKS_PORT"),
    ] {
        let (code, output) = run_with_variables(dir.path(), MISSING_CERTIFICATES, &[(name, value)]);
        assert!(
            code == Some(2) && output.contains(cause),
            "{name}: {output}"
        );
    }

    assert!(files_in(dir.path()).is_empty());
}

#[test]
fn variables_of_the_tool_and_of_kubernetes_are_harmless() {
    let dir = TempDir::new().unwrap();
    let variables = [
        ("RAFT_ROCKS_DIR", "my störe"),
        ("RAFT_ROCKS_NODE", "127.0.0.1:7482"),
        ("RAFT_ROCKS_SERVICE_HOST", "127.0.0.1"),
        ("RAFT_ROCKS_SERVICE_PORT", "7481"),
        ("RAFT_ROCKS_PORT", "tcp://127.0.0.1:7481"),
        ("RAFT_ROCKS_PORT_7481_TCP", "tcp://127.0.0.1:7481"),
        ("RAFT_ROCKS_CLIENTS_SERVICE_PORT_REDIS", "7481"),
        ("RAFT_ROCKS_CLIENTS_PORT", "tcp://127.0.0.1:7481"),
        ("RAFT_ROCKS_CLIENTS_PORT_7481_TCP_PORT", "7481"),
        ("MY_RAFT_ROCKS_VERSION", "1"),
    ];

    let flags = format!("{FREE_PORTS} {MISSING_CERTIFICATES}");
    let (code, output) = run_with_variables(dir.path(), &flags, &variables);

    assert!(code == Some(1) && output.contains("--tls-ca"), "{output}");
}

#[test]
fn failed_start_exits_with_1_and_names_the_flag() {
    let dir = TempDir::new().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = listener.local_addr().unwrap();

    for (flags, part) in [
        (format!("--listen {taken}"), "give --listen a free port"),
        (
            format!("--http-listen {taken}"),
            "--http-listen a free port",
        ),
        (format!("--peer-listen {taken}"), "pass a free port"),
        ("--tls-ca a --tls-cert b --tls-key c".to_owned(), "--tls-ca"),
    ] {
        let (code, output) = run_in(dir.path(), &format!("{FREE_PORTS} {flags}"));
        assert!(code == Some(1) && output.contains(part), "{output}");
    }
}

/// Regression: the only evidence was "frame with invalid size".
#[test]
fn seed_that_is_a_redis_port_gets_advice_about_the_peer_port() {
    let cluster = Cluster::single("");
    let joiner = cluster.start(2, &format!("--join {}", cluster.nodes[0].redis));

    joiner.process.wait_for_text("must be the peer port");
}

#[test]
fn flag_overrides_its_variable() {
    let dir = TempDir::new().unwrap();
    let [from_flag, from_variable] = [(); 2].map(|()| free_address());

    let mut command = command(PROGRAM);
    command.args(["--listen", &from_flag]).envs([
        ("RAFT_ROCKS_LISTEN", from_variable.as_str()),
        ("RAFT_ROCKS_DIR", dir.path().join("own").to_str().unwrap()),
        ("RAFT_ROCKS_PEER_LISTEN", "127.0.0.1:0"),
        ("RAFT_ROCKS_HTTP_LISTEN", "off"),
        ("RAFT_ROCKS_AWAIT_INVITATION", "true"),
    ]);
    let process = Program::start_alone(&mut command, dir.path().join("log")).unwrap();
    process.wait_for_text("it has no cluster yet");

    let replies = exchange(&from_flag, b"PING\r\nQUIT\r\n");
    assert_eq!(replies.as_deref(), Some("+PONG\r\n+OK\r\n"));
    assert!(TcpStream::connect(from_variable).is_err());
    assert!(dir.path().join("own/db").exists());
    assert!(!process.log().contains("status page"));
}

#[test]
fn systemd_unit_sets_only_variables_of_flags() {
    let unit = include_str!("../../deploy/raft-rocks-server.service");
    let manual = include_str!("../../README.md");
    let (_, help) = run_in(Path::new("."), "--help");

    let lines = unit.lines().chain(manual.lines());
    let lines = lines.map(|line| line.trim_start_matches("Environment="));
    let settings = Vec::from_iter(lines.filter_map(|line| line.strip_prefix("RAFT_ROCKS_")));

    assert!(settings.len() > 5, "{settings:?}");
    for setting in settings {
        let (name, _) = setting.split_once('=').unwrap();
        let flag = format!("--{} <", name.to_lowercase().replace('_', "-"));
        assert!(help.contains(&flag), "{setting}");
    }
}

/// Regression: connections to the peer port took the descriptors that the store needed.
#[test]
#[cfg(target_os = "linux")]
fn program_raises_its_limit_of_open_files() {
    let dir = TempDir::new().unwrap();
    let flags = "--listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --http-listen off --reserve-mib 0";
    let script = format!("ulimit -Sn 1024; ulimit -Hn 2048; exec \"$0\" {flags}");

    let mut shell = command("sh");
    shell.current_dir(&dir).args(["-ec", &script, PROGRAM]);
    let process = Program::start_alone(&mut shell, dir.path().join("log")).unwrap();
    process.wait_for_text("a member with a copy of the data");

    let pid = process.pid().unwrap();
    let limits = fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
    let files = limits.lines().find(|line| line.contains("open files"));
    assert_eq!(files.unwrap().matches("2048").count(), 2, "{limits}");
}

#[test]
fn signals_shut_down_gracefully() {
    let mut cluster = Cluster::of(2, "");
    let mut waiting = cluster.start(3, "--await-invitation");
    until_reply(&cluster.nodes[0], "SET k v", "+OK\r\n");

    let [first, second] = &mut cluster.nodes[..] else {
        unreachable!();
    };
    for (node, signal) in [
        (&mut *first, Signal::SIGTERM),
        (&mut *second, Signal::SIGINT),
        (&mut waiting, Signal::SIGTERM),
    ] {
        let _idle = [&node.redis, &node.http].map(|port| TcpStream::connect(port).unwrap());
        node.process.signal(signal).unwrap();
        assert!(node.process.wait().success());
    }

    first.restart("");
    second.restart("");
    until_reply(second, "GET k", &bulk("v"));
}

/// Regression: the error blamed the store on an earlier version.
#[test]
fn parent_of_a_store_is_refused_unchanged_and_the_store_is_named() {
    let dir = TempDir::new().unwrap();
    let mut options = StoreOptions::default();
    options.reserve_bytes = Some(0);
    drop(RaftStore::create(dir.path().join("data/store"), options).unwrap());
    let before = files_in(dir.path());

    let (code, output) = run_in(dir.path(), &format!("{FREE_PORTS} --dir data"));

    assert_eq!(code, Some(1), "{output}");
    assert!(output.contains("has a store in a subdirectory"), "{output}");
    assert!(output.contains("data/store"), "{output}");
    assert!(files_in(dir.path()) == before);
}

/// Regression: these seeds got the advice `--insecure`.
#[test]
fn seeds_may_have_semicolons_and_capitals() {
    let cluster = Cluster::of(1, "");
    let seed = cluster.nodes[0].peer.replace("127.0.0.1", "LOCALHOST");

    let joiner = cluster.start(2, &format!("--join {};{seed}", free_address()));
    joiner.wait_until_ready();
}

#[test]
fn log_lines_and_the_last_error_have_no_control_characters() {
    let text = "a\u{1b}[2J\u{9b}b";
    let escaped = r"a\u001b[2J\u009bb";
    let cluster = Cluster::single("");

    let waiting = cluster.start(2, &format!("--force-new-cluster {text}/1"));
    waiting.process.wait_for_text("no cluster was created");
    let log = waiting.process.log();
    assert!(log.contains(escaped), "{log:?}");

    let flags = format!("{FREE_PORTS} --tls-ca {text} --tls-cert b --tls-key c");
    let (_, output) = run_in(cluster.processes.root(), &flags);
    assert!(output.contains(escaped), "{output:?}");
}
