//! Third-party clients, at the leader and at a follower.
//!
//! `scripts/setup clients` installs them. Tests without their client are skipped, but fail under
//! `RAFT_ROCKS_FORBID_SKIPS=true`.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod common;

use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use common::Cluster;
use raft_rocks_grpc::certs::Authority;
use raft_rocks_server::settings::client_tls::ClientTls;
use raft_rocks_testkit::environment::skip;

/// Returns the output of a program; `None` if it is not installed.
async fn run(program: &str, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new(program);
    command.args(arguments);
    let (sender, output) = tokio::sync::oneshot::channel();
    // A failed test would wait for a task of the runtime, but not for a thread.
    std::thread::spawn(move || sender.send(command.output()));
    let output = match output.await.unwrap() {
        Ok(output) => output,
        Err(e) => {
            skip(&format!("it needs {program}"), e);
            return None;
        }
    };
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{program} {arguments:?}: {text}");
    Some(text)
}

/// Starts three nodes and returns the addresses of the leader and a follower.
async fn cluster() -> (Cluster, [String; 2]) {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let addresses = [leader, follower].map(|id| cluster.client_address(id));
    (cluster, addresses)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_cli_works() {
    let (cluster, addresses) = cluster().await;
    for address in &addresses {
        let port = address.rsplit(':').next().unwrap();
        for (words, expected) in [
            ("PING", "PONG"),
            ("SET colour blue EX 100", "OK"),
            ("GET colour", "blue"),
            ("-3 HGETALL colour", "ERR unknown command"),
            ("COMMAND DOCS get", ""),
            ("CONFIG GET save", "save"),
            ("INFO server", "redis_version"),
            ("RAFTPEERS", "Leader"),
            ("CLUSTER INFO", "cluster_state:ok"),
            ("DEL colour", "1"),
        ] {
            let arguments: Vec<&str> = ["-p", port].into_iter().chain(words.split(' ')).collect();
            let Some(text) = run("redis-cli", &arguments).await else {
                return;
            };
            assert!(text.contains(expected), "{words}: {text}");
        }
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_benchmark_reports_no_errors() {
    let (cluster, addresses) = cluster().await;
    for address in &addresses {
        let port = address.rsplit(':').next().unwrap();
        let tests = ["-t", "ping,set,get,incr,mset", "-n", "200", "-c", "32"];
        // The program stops at the first error.
        let arguments = [&["-p", port, "-q"][..], &tests].concat();
        let Some(text) = run("redis-benchmark", &arguments).await else {
            return;
        };
        // This matches both "Error" and "error".
        assert!(!text.contains("rror"), "{text}");
        for test in ["PING_INLINE", "SET", "GET", "INCR", "MSET (10 keys)"] {
            let done = format!("{test}: ");
            assert!(text.contains(&done), "{test} in {text}");
        }
    }
    cluster.shutdown().await;
}

/// `RAFT_ROCKS_BENCHMARK_REQUESTS` sets the number of requests per command (default: 500). Use
/// `--release` to measure the throughput.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_benchmark_reports_no_errors_while_another_node_restarts() {
    // A skip within the task below would report the name of a worker thread.
    if run("redis-benchmark", &["--version"]).await.is_none() {
        return;
    }

    let requests = std::env::var("RAFT_ROCKS_BENCHMARK_REQUESTS");
    let requests = requests.unwrap_or_else(|_| "500".to_owned());
    let durable = ["--durability", "high"];
    let mut cluster = common::processes(&durable);
    let leader = common::until_blocking("a leader", || {
        let answer = cluster.first().ask("RAFTLEADER")?;
        let leads = |node: &common::Server| answer.contains(&node.clients);
        cluster.nodes.iter().position(leads)
    });
    let follower = (leader + 1) % 3;
    let third = (leader + 2) % 3;

    let mut kills = 0;
    for (name, at) in [("leader", leader), ("follower", follower)] {
        let port = cluster.nodes[at].clients.rsplit(':').next().unwrap();
        let tests = ["-t", "set,get,incr,mset", "-c", "64", "-P", "1"];
        let arguments = [&["-p", port, "-q", "-n", &requests][..], &tests].concat();
        let arguments: Vec<String> = arguments.into_iter().map(str::to_owned).collect();
        let done = tokio::spawn(async move {
            let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
            run("redis-benchmark", &arguments).await
        });

        let deadline = Instant::now() + Duration::from_secs(600);
        while !done.is_finished() {
            assert!(Instant::now() < deadline, "{name}: timeout");
            cluster.nodes[third].kill();
            cluster.restart(third);
            common::until_blocking("a read after the restart", || {
                let read = cluster.nodes[third].ask("GET nothing")?;
                (read == "$-1\r\n").then_some(())
            });
            kills += 1;
        }

        let Some(text) = done.await.unwrap() else {
            return;
        };
        assert!(!text.contains("rror"), "{text}");
        let last = |line: &str| line.rsplit('\r').next().unwrap_or_default().to_owned();
        for test in ["SET", "GET", "INCR", "MSET (10 keys)"] {
            let done = format!("{test}: ");
            let of_test = |line: &String| line.trim().starts_with(&done);
            let result = text.lines().map(last).find(of_test);
            println!("{name}: {}", result.expect(test).trim());
        }
    }

    assert!(kills > 1, "no restart during the benchmark");
    println!("{requests} requests per command and node, {kills} restarts of the third node");
}

/// Typical commands of a program with redis-py.
const PYTHON: &str = r#"
import sys, redis
r = redis.Redis.from_url("redis://" + sys.argv[1], decode_responses=True, **OPTIONS)
assert r.ping()
assert r.set("a", "1", ex=100) and r.get("a") == "1" and 0 < r.ttl("a") <= 100
assert r.incr("a", 4) == 5 and r.decr("a") == 4
assert r.mset({"b": "x", "c": "y"}) and r.mget("b", "c", "none") == ["x", "y", None]
assert r.set("b", "z", nx=True) is None and r.append("b", "!") == 2 and r.strlen("b") == 2
with r.pipeline(transaction=False) as pipe:
    for n in range(100):
        pipe.set("p%d" % n, n)
    assert all(pipe.execute())
assert sorted(r.scan_iter("p*", count=7)) == sorted("p%d" % n for n in range(100))
assert r.exists("a", "b", "none") == 2 and r.dbsize() == 103 and r.type("a") == "string"
assert r.info("server")["redis_version"] and r.config_get("save") is not None
try:
    r.execute_command("LPUSH", "l", "1")
    raise SystemExit("LPUSH was understood")
except redis.ResponseError as e:
    assert "unknown command" in str(e), e
client = r
for holder, left in (("mine", 0), ("other", 1)):
    value = "mine"
    assert r.set("lock", holder, nx=True, px=10000)
    exec(UNLOCK)
    assert r.exists("lock") == left
host, port = sys.argv[1].rsplit(":", 1)
cluster = redis.RedisCluster(host=host, port=int(port), read_from_replicas=True, **OPTIONS)
assert [cluster.get("c") for _ in range(6)] == [b"y"] * 6
assert r.flushall() and r.dbsize() == 0
print("done, redis-py", redis.__version__)
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_py_works_with_both_protocol_versions() {
    // The system's redis-py may lack version 3 of the protocol.
    let venv = concat!(env!("CARGO_TARGET_TMPDIR"), "/../clients/bin/python3");
    let is_installed = std::path::Path::new(venv).exists();
    let python = if is_installed { venv } else { "python3" };
    let find = "import importlib.util; \
        print(importlib.util.find_spec('redis') and int(__import__('redis').VERSION[0]) >= 5)";
    if run(python, &["-c", find])
        .await
        .is_none_or(|found| found.trim() != "True")
    {
        return skip("it needs redis-py 5 or later", "run scripts/setup clients");
    }

    let (cluster, addresses) = cluster().await;
    let guide = include_str!("../docs/redis.md");
    let unlock = guide
        .split("```")
        .find_map(|block| block.strip_prefix("python\n"));
    let unlock = unlock.expect("the code that releases a lock");

    for address in &addresses {
        for options in ["{}", "{\"protocol\": 3}"] {
            let script = format!("OPTIONS = {options}\nUNLOCK = {unlock:?}\n{PYTHON}");
            let Some(text) = run(python, &["-c", &script, address]).await else {
                return;
            };
            assert!(text.contains("done, redis-py"), "{text}");
        }
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn curl_works() {
    let (cluster, _) = cluster().await;
    for (id, node) in cluster.nodes.iter() {
        let url = format!("http://{}", node.http_address().unwrap());
        let key = format!("{url}/kv/of-{id}");
        for (arguments, expected) in [
            (
                &["-fsS", "-X", "PUT", "--data-binary", "some value", &key][..],
                "",
            ),
            (&["-fsS", &key], "some value"),
            // A node on a busy machine can be unready for a moment.
            (&["-fsS", "--retry", "6", &format!("{url}/readyz")], "ok"),
            (&["-fsS", &format!("{url}/cluster")], "\"from_leader\":true"),
            (
                &["-fsS", &format!("{url}/metrics")],
                "raft_rocks_server_without_leader 0",
            ),
            (
                &[
                    "-fsS",
                    &format!("{url}/raft/api/set"),
                    "-H",
                    "Content-Type: application/json",
                    "-d",
                    "{\"key\":\"k\",\"value\":\"v\"}",
                ],
                "\"code\":\"000000\"",
            ),
        ] {
            let Some(text) = run("curl", arguments).await else {
                return;
            };
            assert!(text.contains(expected), "{arguments:?}: {text}");
        }
    }
    cluster.shutdown().await;
}

/// A broken certificate does not replace the one in use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_use_tls_and_new_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let ca = path("ca.pem");
    let cert = path("cert.pem");
    let key = path("key.pem");
    let renew = || {
        let authority = Authority::new("blue").unwrap();
        let own = authority.issue_to_host(vec!["127.0.0.1".to_owned()]);
        let own = own.unwrap();
        fs::write(&key, own.key).unwrap();
        fs::write(&cert, own.certificate).unwrap();
        fs::write(&ca, &authority.pem().certificate).unwrap();
        // The modification time never changes, as with files from Nix or a reproducible image.
        for file in [&key, &cert].map(fs::File::open) {
            file.unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
    };
    renew();

    let mut cluster = Cluster::default();
    let tls = ClientTls::read((&cert).into(), (&key).into()).unwrap();
    let tls = Arc::new(tls);
    let reloaded = Arc::clone(&tls);
    cluster.configure = Box::new(move |settings| settings.client_tls = Some(Arc::clone(&tls)));
    cluster.start(1).await;
    cluster.leader().await;

    let address = cluster.client_address(1);
    let port = address.rsplit(':').next().unwrap();
    let ping = ["-p", port, "--tls", "--cacert", &ca, "PING"];
    let Some(text) = run("redis-cli", &ping).await else {
        return;
    };
    assert_eq!(text.trim(), "PONG");

    let set = [
        "-p", port, "--tls", "--cacert", &ca, "SETRANGE", "long", "1048575", "x",
    ];
    assert_eq!(run("redis-cli", &set).await.unwrap().trim(), "1048576");
    let get = ["-p", port, "--tls", "--cacert", &ca, "GET", "long"];
    assert_eq!(run("redis-cli", &get).await.unwrap().len(), 1_048_577);

    let http = cluster.nodes[&1].http_address().unwrap();
    let url = format!("https://{http}/livez");
    let curl = ["-fsS", "--cacert", &ca, &url];
    assert!(run("curl", &curl).await.is_none_or(|text| text == "ok"));

    fs::write(&cert, "broken").unwrap();
    let error = reloaded.reload_now().unwrap_err();
    assert!(error.contains("cert.pem"), "{error}");
    assert_eq!(run("redis-cli", &ping).await.unwrap().trim(), "PONG");

    let mut expired = rcgen::CertificateParams::default();
    expired.not_after = rcgen::date_time_ymd(2000, 1, 1);
    let pair = rcgen::KeyPair::generate().unwrap();
    fs::write(&cert, expired.self_signed(&pair).unwrap().pem()).unwrap();
    fs::write(&key, pair.serialize_pem()).unwrap();
    let error = reloaded.reload_now().unwrap_err();
    assert!(error.contains("has expired"), "{error}");

    // The client knows only the authority of the new certificate.
    renew();
    reloaded.reload_now().unwrap();
    assert_eq!(run("redis-cli", &ping).await.unwrap().trim(), "PONG");
    cluster.shutdown().await;
}

/// Operators paste the commands as one block, also while the nodes still start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_cluster_of_the_documents_starts_as_one_block() {
    for program in ["redis-cli", "curl"] {
        if run(program, &["--version"]).await.is_none() {
            return;
        }
    }

    let document = include_str!("../docs/operations.md");
    let (_, section) = document.split_once("## Local cluster\n").unwrap();
    let (section, _) = section.split_once("\n## ").unwrap();
    let blocks = section.split("```sh\n").skip(1);
    let commands: String = blocks
        .filter_map(|block| Some(block.split_once("```")?.0))
        .collect();

    let build = "cargo build --release -p raft-rocks-server -p raft-rocks-ctl --features cluster\n";
    assert!(commands.contains(build), "{commands}");
    let commands = commands.replace(build, "").replace(
        "target/release/raft-rocks-server",
        env!("CARGO_BIN_EXE_raft-rocks-server"),
    );

    // This package cannot build the tool, so the test makes the tool's call.
    let init = "target/release/raft-rocks-ctl init --node 127.0.0.1:7182";
    assert!(commands.contains(init), "{commands}");
    let commands = commands.replace(init, "true");
    let init = common::until("the new cluster", async || {
        let client = raft_rocks_grpc::AdminClient::connect("127.0.0.1:7182", None).await;
        client.ok()?.init().await.ok()
    });

    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().display();
    let script = format!(
        "set -e; cd '{dir}'; trap 'kill $(jobs -p); wait' EXIT; exec 2>server.log\n{commands}"
    );
    let arguments = ["60", "bash", "-c", &script];
    let (text, ()) = tokio::join!(run("timeout", &arguments), init);
    let text = text.unwrap();
    let expected = "OK\nblue\nblue{\"cluster_id\":";
    assert!(text.contains(expected), "{text}");
}

/// Uses `--location-trusted`, as apps/server/docs/operations.md advises: without that flag, curl
/// sends no token to another node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn curl_keeps_its_token_at_a_redirect() {
    let tokens = common::TokenFile::new("secret");
    let mut cluster = Cluster::default();
    let with_tokens = tokens.configure();
    cluster.configure = Box::new(move |settings| {
        with_tokens(settings);
        settings.config.redirect = raft_rocks_server::settings::config::Redirect::Try;
    });
    cluster.start_all(2).await;

    common::until("a write after one redirect", || async {
        let url = cluster.url(cluster.follower().await, "/kv/k");
        let token = "-HAuthorization: Bearer secret";
        let format = "-w%{num_redirects} %{http_code}";
        let put = ["-sXPUT", "-dv", "--location-trusted", token, format, &url];
        run("curl", &put)
            .await
            .is_none_or(|text| text == "1 204")
            .then_some(())
    })
    .await;
    cluster.shutdown().await;
}
