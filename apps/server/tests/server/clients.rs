//! The clients of other projects.
//!
//! `scripts/setup clients` installs them. A test without its client is skipped, but fails under
//! `RAFT_ROCKS_FORBID_SKIPS=true`.

use std::path::Path;
use std::process::Command;

use raft_rocks_server::testing::{InProcess, command};
use raft_rocks_testkit::cluster::Program;
use raft_rocks_testkit::environment::skip;
use raft_rocks_testkit::until_work_ends;
use tempfile::TempDir;

use crate::harness::{PROGRAM, assert_reply};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/server/clients");
/// The place of Debian's libraries for Go.
const GO_PATH: &str = "/usr/share/gocode";

/// Returns whether this call succeeds, and otherwise reports the test as skipped.
fn is_installed(program: &str, arguments: &[&str]) -> bool {
    let output = Command::new(program).args(arguments).output();
    let is_installed = output.is_ok_and(|output| output.status.success());

    if !is_installed {
        skip(
            &format!("it needs {program} {arguments:?}"),
            "run scripts/setup clients",
        );
    }
    is_installed
}

/// Runs a command that has to succeed, and returns its output.
fn output_of(command: &mut Command) -> String {
    let logs = TempDir::new().unwrap();
    let process = Program::start_alone(command, logs.path().join("log")).unwrap();

    let status = until_work_ends("the end of a client", || process.exit_status());
    assert!(status.success(), "{command:?}");
    process.log()
}

fn port_of(address: &str) -> &str {
    address.rsplit_once(':').unwrap().1
}

/// Returns a Python with a redis-py that has version 3 of the protocol, which Debian's may lack.
fn python() -> Option<&'static str> {
    let own = concat!(env!("CARGO_TARGET_TMPDIR"), "/../clients/bin/python3");
    let python = if Path::new(own).exists() {
        own
    } else {
        "python3"
    };

    let check = "import redis; assert int(redis.VERSION[0]) >= 5";
    is_installed(python, &["-c", check]).then_some(python)
}

#[test]
fn redis_cli_works() {
    if !is_installed("redis-cli", &["--version"]) {
        return;
    }
    let cluster = InProcess::of(1, "");
    let cli = format!("redis-cli -p {}", port_of(&cluster.nodes[0].redis));

    let script = format!(
        "{cli} set colour blue; {cli} -3 get colour; echo 'incr n' | {cli}; \
         printf 'INCR n\\r\\nINCR n\\r\\n' | {cli} --pipe | tail -n 1; {cli} get n"
    );
    let output = output_of(Command::new("sh").args(["-ec", &script]));
    assert_eq!(output, "OK\nblue\n1\nerrors: 0, replies: 2\n3\n");
}

/// Regression: redis-cli 7.0 connects again after a close, and sent the rest of the transaction.
#[test]
fn redis_cli_applies_no_part_of_a_transaction() {
    if !is_installed("redis-cli", &["--version"]) {
        return;
    }
    let cluster = InProcess::of(1, "");
    let node = &cluster.nodes[0];

    let port = port_of(&node.redis);
    let script = format!("printf 'MULTI\\nINCR a\\nINCR b\\nEXEC\\n' | redis-cli -p {port}");
    let output = output_of(Command::new("sh").args(["-ec", &script]));

    assert_reply(node, "KEYS *", "*0\r\n");
    assert!(output.contains("no transactions"), "{output}");
}

#[test]
fn redis_benchmark_reports_no_errors_and_no_warnings() {
    if !is_installed("redis-benchmark", &["--version"]) {
        return;
    }
    let cluster = InProcess::of(1, "");
    let node = &cluster.nodes[0];

    let mut benchmark = Command::new("redis-benchmark");
    benchmark.args(["-p", port_of(&node.redis), "-t", "ping,set,get,incr"]);
    let output = output_of(benchmark.args(["-q", "-n", "800", "-P", "4"]));

    assert_eq!(output.matches("requests per second").count(), 5, "{output}");
    assert!(
        !output.contains("rror") && !output.contains("WARN"),
        "{output}"
    );
}

#[test]
fn redis_py_works_with_both_protocol_versions() {
    let Some(python) = python() else { return };
    let cluster = InProcess::of(2, "");

    for node in &cluster.nodes {
        let script = format!("{SCRIPTS}/redis_py.py");
        let output = output_of(Command::new(python).args([&script, &node.redis]));
        assert!(output.starts_with("done, redis-py"), "{output}");
    }
}

#[test]
fn redigo_works() {
    let library = format!("{GO_PATH}/src/github.com/gomodule/redigo");
    if !is_installed("go", &["version"]) || !is_installed("ls", &[&library]) {
        return;
    }
    let cluster = InProcess::of(1, "");

    let mut go = Command::new("go");
    go.args([
        "run",
        &format!("{SCRIPTS}/redigo.go"),
        &cluster.nodes[0].redis,
    ]);
    go.env("GOCACHE", concat!(env!("CARGO_TARGET_TMPDIR"), "/go-cache"));
    go.envs([
        ("GOPATH", GO_PATH),
        ("GO111MODULE", "off"),
        ("CGO_ENABLED", "0"),
    ]);

    assert_eq!(output_of(&mut go), "done, redigo\n");
}

/// Runs the commands of the manual's first section as they are printed, apart from the build.
#[test]
fn local_cluster_of_the_manual_works_as_printed() {
    // `make test-rest` builds the tool next to the server.
    let programs = Path::new(PROGRAM).parent().unwrap();
    let tool = programs.join("raft-rocks-ctl");
    let Some(python) = python() else { return };
    if !is_installed("redis-cli", &["--version"])
        || !is_installed("curl", &["--version"])
        || !is_installed(tool.to_str().unwrap(), &["init", "--help"])
    {
        return;
    }

    let manual = include_str!("../../README.md");
    let (_, section) = manual.split_once("## Local cluster\n").unwrap();
    let (section, _) = section.split_once("\n## ").unwrap();
    let blocks = section.split("```sh\n").skip(1);
    let commands = String::from_iter(blocks.map(|block| block.split_once("```").unwrap().0));

    let build = "cargo build --release -p raft-rocks-server -p raft-rocks-ctl\n";
    let commands = commands.strip_prefix(build).unwrap();
    let dir = TempDir::new().unwrap();
    std::fs::create_dir(dir.path().join("target")).unwrap();
    std::os::unix::fs::symlink(programs, dir.path().join("target/release")).unwrap();

    let script = format!(
        "trap 'kill $(jobs -p) || true; wait' EXIT; exec 2>errors
         python3() {{ command '{python}' \"$@\"; }}
         {commands}"
    );
    let mut shell = command("timeout");
    shell
        .args(["120", "bash", "-ec", &script])
        .current_dir(&dir);

    let output = output_of(&mut shell);
    assert!(
        output.contains("OK\nblue\n1\ngreen{\"cluster_id\":"),
        "{output}"
    );
}
