//! The parts of `deploy/kubernetes` that need no Kubernetes. `make kubernetes` tests the others.

use std::net::TcpStream;

use raft_rocks_grpc::Party;
use raft_rocks_grpc::certs::Authority;
use raft_rocks_server::testing::{command, exchange};
use raft_rocks_testkit::cluster::Program;
use raft_rocks_testkit::environment::skip;
use tempfile::TempDir;

use crate::harness::PROGRAM;

const CLUSTER: &str = include_str!("../../../../../deploy/kubernetes/cluster.yaml");
const INIT: &str = include_str!("../../../../../deploy/kubernetes/init.yaml");

/// The variable that tells a test that it runs in a network of its own.
const IS_ISOLATED: &str = "HAS_PRIVATE_NETWORK";

/// Returns whether this process has a private network. If not, runs the test again in one.
fn enter_private_network() -> bool {
    if std::env::var_os(IS_ISOLATED).is_some() {
        return true;
    }
    let isolated = || {
        let mut unshare = command("unshare");
        unshare.args(["--net", "sh", "-ec"]);
        unshare.args(["ip link set lo up; exec \"$@\"", "sh"]);
        unshare
    };

    let has_ipv6 = isolated()
        .args(["grep", "lo", "/proc/net/if_inet6"])
        .output();
    if !has_ipv6
        .as_ref()
        .is_ok_and(|output| output.status.success())
    {
        skip("needs root, ip and IPv6", format!("{has_ipv6:?}"));
        return false;
    }

    let output = isolated()
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", std::thread::current().name().unwrap()])
        .env(IS_ISOLATED, "true")
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains("ok. 1 passed"), "{printed}");
    false
}

/// Returns the text between the first `start` and the next `end`.
fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    Some(text.split_once(start)?.1.split_once(end)?.0)
}

/// Runs the script of a container with the variables of pod 1, but with its volumes in `dir`, and
/// without seeds.
fn start_pod(script: &str, dir: &TempDir) -> Program {
    let authority = Authority::new("db").unwrap();
    let node = authority.issue(Party::Node(1)).unwrap();
    std::fs::create_dir(dir.path().join("certs")).unwrap();
    for (name, text) in [
        ("ca.pem", &authority.pem().certificate),
        ("node-1.pem", &node.certificate),
        ("node-1.key", &node.key),
    ] {
        std::fs::write(dir.path().join("certs").join(name), text).unwrap();
    }

    let mut shell = command("sh");
    shell.args(["-c", &script.replace("raft-rocks-server", PROGRAM)]);
    shell.current_dir(dir);
    for line in CLUSTER.lines() {
        if let Some((name, value)) =
            between(line, "{ name: ", ", value: ").zip(between(line, "value: ", " }"))
        {
            let value = value.trim_matches('"').trim_start_matches("/mnt/");
            shell.env(name, value.replace("$(RAFT_ROCKS_NUMBER)", "1"));
        }
    }
    shell.env_remove("RAFT_ROCKS_JOIN");
    shell.envs([("RAFT_ROCKS_NUMBER", "1"), ("RAFT_ROCKS_RESERVE_MIB", "0")]);

    let process = Program::start_alone(&mut shell, dir.path().join("log")).unwrap();
    process.wait_for_text("it has no cluster yet");
    process
}

/// Returns whether the ports for Redis, for the peers and for HTTP answer at this host.
fn answers_at(host: &str) -> [bool; 3] {
    let pong = exchange(&format!("{host}:7481"), b"PING\r\nQUIT\r\n");
    let page = exchange(&format!("{host}:7483"), b"GET /livez HTTP/1.0\r\n\r\n");
    [
        pong.is_some_and(|reply| reply.starts_with("+PONG")),
        TcpStream::connect(format!("{host}:7482")).is_ok(),
        page.is_some_and(|response| response.starts_with("HTTP/1.0 200")),
    ]
}

#[test]
fn pod_listens_in_both_ip_families_or_in_the_one_of_its_kernel() {
    if !enter_private_network() {
        return;
    }
    let script = between(CLUSTER, "- |\n", "env:").unwrap();
    let without_ipv6 = script.replace("/proc/net/if_inet6", "/proc/net/missing");

    for (script, has_ipv6) in [(script, true), (without_ipv6.as_str(), false)] {
        let dir = TempDir::new().unwrap();
        let _pod = start_pod(script, &dir);

        assert_eq!(answers_at("127.0.0.1"), [true; 3]);
        assert_eq!(answers_at("[::1]"), [has_ipv6; 3]);
    }
}

/// A rule without sources, or with an empty selector, would admit every pod.
#[test]
fn network_policy_admits_only_members_and_labelled_clients() {
    let policy = CLUSTER
        .split("---")
        .find(|object| object.contains("kind: NetworkPolicy"));
    let (target, rules) = policy.unwrap().split_once("  ingress:").unwrap();
    assert!(target.contains("podSelector:\n    matchLabels: { app: db }"));

    let mut admitted = Vec::new();
    for rule in rules.split("\n    - ").skip(1) {
        let sources = between(rule, "from:", "ports:").unwrap();
        for source in sources.split("- ").skip(1) {
            let label = between(source, "podSelector: { matchLabels: { ", " }");
            admitted.push((label.unwrap(), between(rule, "ports: [", "]").unwrap()));
        }
    }

    let label = r#"db-client: "true""#;
    let client = (label, "{ port: 7481 }, { port: 7482 }, { port: 7483 }");
    assert_eq!(admitted, [("app: db", "{ port: 7482 }"), client, client]);
    assert!(INIT.contains(&format!("    metadata:\n      labels: {{ {label} }}")));
}
