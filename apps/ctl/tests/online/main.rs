//! The commands for running clusters, and `certs`: their output and exit codes.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

mod certs;
mod cluster;
#[path = "../common/mod.rs"]
mod common;
mod machines;

use std::io::Write;
use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use raft_rocks::keys;
use raft_rocks::tools::{Change, Locked};
use raft_rocks_grpc::certs::Authority;
use raft_rocks_grpc::{Consistency, Options, Party};
use raft_rocks_testkit::{DEADLINE, Process, Signal, free_address, until};
use serde_json::Value;
use tempfile::TempDir;

use cluster::{Cluster, client_address, cluster_of, prepared, shut_down, until_running};
use common::{FAILED, LOST, Output, ctl_once};
use machines::{InMemory, change_row};

const REFUSED: i32 = 7;
const UNREACHABLE: i32 = 6;
const OUTCOME_UNKNOWN: i32 = 8;

/// A command that waits only briefly for its node.
const BRIEF_STATUS: [&str; 3] = ["status", "--timeout", "1"];

/// Runs a command against a node of the cluster.
async fn ask(cluster: &Cluster, id: u64, args: &[&str]) -> Output {
    let node = cluster.address(id);
    ask_at(&node, args).await
}

async fn ask_at(node: &str, args: &[&str]) -> Output {
    let args = args.iter().map(ToString::to_string);
    let args: Vec<String> = args.chain(["--node".to_owned(), node.to_owned()]).collect();
    tokio::task::spawn_blocking(move || ctl_once(args))
        .await
        .unwrap()
}

/// Returns the line of a member in the output of `members`.
fn line_of(output: &Output, id: u64) -> Option<&str> {
    let mut lines = output.stdout.lines();
    lines.find(|line| line.starts_with(&format!("{id} ")))
}

fn assert_success(output: &Output) -> &Output {
    assert_eq!(output.code, 0, "{output}");
    output
}

#[tokio::test(flavor = "multi_thread")]
async fn status_of_any_node_covers_cluster() {
    let mut cluster = cluster_of(3).await;
    let leader = cluster.leader().await;

    for id in 1..=3 {
        let output = ask(&cluster, id, &["status", "--json"]).await;
        let json = assert_success(&output).json();
        assert_eq!(json["node"]["id"], id);
        assert_eq!(json["node"]["leader"], leader);
        let role = if id == leader { "leader" } else { "follower" };
        assert_eq!(json["node"]["role"], role);
        assert_eq!(json["from_leader"], true, "{output}");
        assert_eq!(json["cluster_id"].as_str().unwrap().len(), 32);
        let members = json["members"].as_array().unwrap();
        assert_eq!(members.len(), 3);
        for member in members {
            let id = member["id"].as_u64().unwrap();
            assert_eq!(member["address"], cluster.address(id));
            assert_eq!(member["client_address"], client_address(id));
            assert_eq!(member["voter"], true);
            assert!(member["lag"].is_u64(), "{output}");
        }
    }

    let output = ask(&cluster, 1, &["members"]).await;
    let lines: Vec<_> = assert_success(&output).stdout.lines().collect();
    assert_eq!(lines.len(), 4, "{output}");
    assert!(lines[0].starts_with("id  nodes"), "{output}");
    let line = line_of(&output, leader).unwrap();
    assert!(
        line.contains(&cluster.address(leader)) && line.contains("leader"),
        "{output}"
    );
    let output = ask(&cluster, 1, &["status"]).await;
    assert!(
        assert_success(&output).stdout.contains("snapshot_index: "),
        "{output}"
    );

    let stopped = cluster.follower().await;
    cluster.kill(stopped).await;
    until("the failure", || async {
        let output = ask(&cluster, leader, &["members"]).await;
        let responds = |id| line_of(&output, id).is_some_and(|line| line.ends_with("yes"));
        ((1..=3).all(|id| responds(id) == (id != stopped))).then_some(())
    })
    .await;
    shut_down(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn text_from_members_and_arguments_is_printed_as_text() {
    let text = "é\n2 \u{1b}[2J\u{9b}\u{202e}:1";
    let escaped = r"é\n2 \u001b[2J\u009b\u202e:1";
    let mut cluster: Cluster = prepared(1);
    let published = serde_json::json!({ "client": text }).to_string();
    let options = cluster.options(1).metadata(published);
    cluster.start_with(1, options).await;
    let cluster = cluster.formed().await;

    for args in [
        &["members"][..],
        &["status"],
        &["status", "--json"],
        &["transfer", &format!("no-{text}")],
        &["status", "--timeout", text],
        &[text],
    ] {
        let output = ask(&cluster, 1, args).await;
        let printed = format!("{}{}", output.stdout, output.stderr);
        assert!(printed.contains(escaped), "{args:?}: {printed:?}");
        assert!(!printed.contains(['\u{1b}', '\u{9b}']), "{printed:?}");
    }

    let json = ask(&cluster, 1, &["members", "--json"]).await.json();
    assert_eq!(json["members"][0]["client_address"], text);
    shut_down(cluster).await;
}

/// A value of node 2 is changed while it is down. Later the leader reports that the other differs.
#[tokio::test(flavor = "multi_thread")]
async fn status_names_members_with_another_state() {
    let mut cluster = cluster_of(2).await;
    let second = cluster.node(2);
    second.propose("blue").await.unwrap();
    second
        .query(Consistency::Linearizable, |_, _| ())
        .await
        .unwrap();

    cluster.kill(2).await;
    change_row(&cluster.dir(2));
    cluster.start(2).await;

    until("the difference", || async {
        let leader = cluster.leader().await;
        cluster.node(leader).propose("blue").await.ok()?;

        let output = ask(&cluster, leader, &["status", "--json"]).await;
        let differing = &output.json()["node"]["differing_members"];
        (*differing == serde_json::json!([3 - leader])).then_some(())
    })
    .await;
    shut_down(cluster).await;
}

/// Starts a node that waits for the operator's `command`, and returns the result of its repetition.
async fn start_by_command(
    cluster: &mut Cluster,
    number: u64,
    options: Options,
    command: &str,
) -> Output {
    let address = cluster.address(number);
    cluster.start_with(number, options).await;

    let status = ask_at(&address, &["status"]).await;
    assert_eq!(status.code, REFUSED, "{status}");
    assert!(status.stderr.contains(command), "{status}");

    assert_success(&ask_at(&address, &[command]).await);
    let again = ask_at(&address, &[command]).await;
    until_running(cluster.node(number)).await;
    again
}

#[tokio::test(flavor = "multi_thread")]
async fn init_creates_cluster_once() {
    let mut cluster = prepared(1);
    let options = cluster.options(1).seeds([cluster.address(1)]);

    let again = start_by_command(&mut cluster, 1, options, "init").await;
    assert!(
        assert_success(&again)
            .stdout
            .contains("nothing has changed")
    );
    assert_eq!(cluster.leader().await, 1);
    shut_down(cluster).await;
}

/// Regression: a job that began before its node failed at once, despite its timeout.
#[tokio::test(flavor = "multi_thread")]
async fn init_waits_for_the_port() {
    let mut cluster: Cluster = prepared(1);
    let mut command = Command::new("sh");
    command.args([
        "-c",
        "exec \"$@\" 2>&1",
        "sh",
        env!("CARGO_BIN_EXE_raft-rocks-ctl"),
    ]);
    command.args(["init", "--node", &cluster.address(1)]);

    let (sender, mut lines) = tokio::sync::mpsc::unbounded_channel();
    let _job = Process::spawn(&mut command, move |line| drop(sender.send(line))).unwrap();
    assert!(lines.recv().await.unwrap().starts_with("waiting"));

    cluster.start(1).await;
    assert!(lines.recv().await.unwrap().contains("has created"));
    shut_down(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn init_fails_on_an_empty_node_that_members_call() {
    let mut cluster = cluster_of(3).await;
    cluster.wipe(3).await;
    cluster.set_seeds([""; 0]);
    cluster.start(3).await;

    let output = ask(&cluster, 3, &["init"]).await;

    assert_eq!(output.code, REFUSED, "{output}");
    assert!(output.stderr.contains("calls the empty node"), "{output}");
    shut_down(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ok_to_stop_names_the_missing_voter_and_can_wait_for_it() {
    let mut cluster = cluster_of(3).await;
    cluster.kill(3).await;
    assert_success(&ask(&cluster, 1, &["ok-to-stop", "3", "--wait"]).await);

    let output = ask(&cluster, 2, &["ok-to-stop"]).await;
    assert_eq!(output.code, REFUSED, "{output}");
    assert!(output.stderr.contains("node 2 must not stop"), "{output}");
    assert!(output.stderr.contains("node 3"), "{output}");

    let address = cluster.address(2);
    let waiting = ask_at(&address, &["ok-to-stop", "--wait", "--json"]);
    let (output, _) = tokio::join!(waiting, cluster.start(3));
    assert_eq!(assert_success(&output).json()["id"], 2);
    shut_down(cluster).await;
}

/// Regression: it named calls of `DurableNode`, and did not say what a forced cluster loses.
#[tokio::test(flavor = "multi_thread")]
async fn doctor_advises_in_the_words_of_the_runtime() {
    let mut cluster = cluster_of(1).await;
    let former = cluster.node(1).status().cluster.unwrap();
    let root = TempDir::new().unwrap();
    let [backup, store] = ["backup", "store"].map(|name| root.path().join(name));
    cluster.node(1).backup(&backup).await.unwrap();
    cluster.kill(1).await;
    raft_rocks::RaftStore::restore(&backup, &store).unwrap();

    let doctor = ctl_once(["doctor", store.to_str().unwrap()]);

    assert!(!doctor.stdout.contains("DurableNode"), "{doctor}");
    let (_, choices) = doctor.stdout.split_once("  1. ").unwrap();
    let (best, last) = choices.split_once("  2. ").unwrap();
    assert!(best.contains("aside"), "{doctor}");
    assert!(
        last.contains(&format!("force_new_cluster {former}/")),
        "{doctor}"
    );
    assert!(last.contains("loses all writes"), "{doctor}");
    assert!(last.contains("the most recent one"), "{doctor}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ready_waits_for_a_restart_and_names_a_lost_majority() {
    let mut cluster = cluster_of(2).await;
    let address = cluster.address(2);
    cluster.kill(2).await;

    assert_eq!(ask_at(&address, &["ready"]).await.code, UNREACHABLE);
    let output = ask(&cluster, 1, &["ready"]).await;
    assert_eq!(output.code, REFUSED, "{output}");
    assert!(output.stderr.contains("a read has failed"), "{output}");

    let waiting = ask_at(&address, &["ready", "--wait", "--timeout", "60"]);
    let (output, _) = tokio::join!(waiting, cluster.start(2));
    assert!(assert_success(&output).stdout.contains("is ready"));
    shut_down(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn confirm_move_lets_node_run_at_new_address() {
    let mut cluster = cluster_of(2).await;
    cluster.kill(2).await;
    cluster.set_address(2, free_address().unwrap().to_string());
    let options = cluster.options(2).seeds([cluster.address(1)]);

    let again = start_by_command(&mut cluster, 2, options, "confirm-move").await;
    assert_eq!(again.code, REFUSED, "{again}");
    assert_success(&ask(&cluster, 1, &["transfer", "2"]).await);
    shut_down(cluster).await;
}

/// Logs of different clusters can have the same indexes and terms.
#[tokio::test(flavor = "multi_thread")]
async fn repair_refuses_entries_of_other_cluster() {
    let other = cluster_of(1).await;
    let mut cluster = prepared::<InMemory>(1).formed().await;
    other.node(1).propose("blue").await.unwrap();
    cluster.node(1).propose("blue").await.unwrap();

    let last = cluster.node(1).status().raft.unwrap().last_index;
    cluster.kill(1).await;
    let store = cluster.dir(1);
    raft_rocks_testkit::tamper(&store, |db| db.delete(keys::entry(0, last)).unwrap());

    let output = ctl_once([
        "repair",
        store.to_str().unwrap(),
        "--yes",
        "--from",
        &other.address(1),
    ]);
    assert_eq!(output.code, LOST, "{output}");
    assert!(output.stderr.contains("another cluster"), "{output}");

    let verified = ctl_once(["verify", store.to_str().unwrap()]);
    assert_eq!(verified.code, LOST, "{verified}");
    shut_down(other).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_without_leader_lacks_progress() {
    let mut cluster = cluster_of(2).await;
    let leader = cluster.leader().await;
    let follower = 3 - leader;
    cluster.kill(leader).await;
    let output = ask(&cluster, follower, &["members", "--json"]).await;
    let json = assert_success(&output).json();
    assert_eq!(json["from_leader"], false);
    assert_eq!(json["members"][0]["lag"], Value::Null);
    let output = ask(&cluster, follower, &["transfer", "9"]).await;
    assert_eq!(output.code, REFUSED, "{output}");
    // Without a quorum no change can commit.
    let remove = ["remove", &leader.to_string(), "--timeout", "1"];
    let output = ask(&cluster, follower, &remove).await;
    assert!(
        [REFUSED, OUTCOME_UNKNOWN].contains(&output.code),
        "{output}"
    );
    cluster.kill(follower).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_and_remove_wait_for_effect() {
    let mut cluster = cluster_of(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let client = client_address(follower);
    let output = ask(&cluster, leader, &["transfer", &client, "--json"]).await;
    assert_eq!(assert_success(&output).json()["leader"], follower);
    assert_eq!(cluster.leader().await, follower);
    assert_success(&ask(&cluster, leader, &["transfer", &client]).await);

    let unknown = ask(&cluster, leader, &["remove", "9"]).await;
    assert_eq!(unknown.code, REFUSED, "{unknown}");

    // The roles are swapped now, so this request to a follower removes the leader.
    let output = ask(&cluster, leader, &["remove", &follower.to_string()]).await;
    assert_eq!(
        assert_success(&output).stdout.lines().count(),
        1,
        "{output}"
    );
    cluster.kill(follower).await;

    let again = ask(&cluster, leader, &["remove", &follower.to_string()]).await;
    assert!(
        assert_success(&again)
            .stdout
            .contains("nothing has changed")
    );

    // A node can also remove itself.
    let output = ask(&cluster, leader, &["remove", &leader.to_string(), "--json"]).await;
    assert_eq!(assert_success(&output).json()["removed"], true);
    cluster.kill(leader).await;

    let last = (1 + 2 + 3) - leader - follower;
    let output = ask(&cluster, last, &["members", "--json"]).await;
    let json = assert_success(&output).json();
    assert_eq!(json["members"].as_array().unwrap().len(), 1, "{output}");
    let output = ask(&cluster, last, &["remove", &last.to_string()]).await;
    assert_eq!(output.code, REFUSED, "the only voter: {output}");
    shut_down(cluster).await;
}

/// Regression: the tool removed a member that the asked node did not know yet, and denied that.
#[tokio::test(flavor = "multi_thread")]
async fn remove_at_a_lagging_node_reports_its_effect() {
    let mut cluster = cluster_of(3).await;
    cluster.isolate(3);
    until_running(&cluster.start(4).await).await;

    let output = ask(&cluster, 3, &["members"]).await;
    assert!(line_of(&output, 4).is_none(), "{output}");

    let address = cluster.address(3);
    let removal = ask_at(&address, &["remove", "4", "--json"]);
    let healing = async {
        // This gives the first command the time to read the outdated status.
        ask(&cluster, 3, &["members"]).await;
        cluster.heal();
    };
    let (output, ()) = tokio::join!(removal, healing);

    assert_eq!(assert_success(&output).json()["changed"], true);
}

/// Both members publish loopback for their clients, as they may on different machines.
#[tokio::test(flavor = "multi_thread")]
async fn shared_client_address_does_not_identify_member() {
    const SHARED: &str = "127.0.0.1:7481";

    let cluster = cluster_of(2).await;
    let published = serde_json::json!({ "client": SHARED }).to_string();
    for node in cluster.nodes().values() {
        node.set_metadata(published.as_str()).unwrap();
    }
    until("the shared address", || async {
        let output = ask(&cluster, 1, &["members"]).await;
        (output.stdout.matches(SHARED).count() == 2).then_some(())
    })
    .await;

    for command in ["remove", "transfer", "add"] {
        let output = ask(&cluster, 1, &[command, SHARED]).await;
        assert_eq!(output.code, REFUSED, "{output}");
        assert!(output.stderr.contains("several members"), "{output}");
    }

    assert_eq!(cluster.node(1).status().voters(), [1, 2]);
    shut_down(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_waits_for_creation() {
    let cluster = cluster_of(1).await;
    cluster.leader().await;
    let node = cluster.node(1);
    for _ in 0..20 {
        node.propose("blue").await.unwrap();
    }
    let applied = node.status().raft.unwrap().applied_index;
    let output = ask(&cluster, 1, &["snapshot", "--json"]).await;
    let json = assert_success(&output).json();
    assert!(
        json["snapshot_index"].as_u64().unwrap() >= applied,
        "{output}"
    );
    assert!(json["was"].as_u64().unwrap() < applied, "{output}");
    // Nothing was applied since.
    assert_success(&ask(&cluster, 1, &["snapshot"]).await);
    let output = ask(&cluster, 1, &["scrub", "--json"]).await;
    assert_eq!(assert_success(&output).json()["id"], 1);
    shut_down(cluster).await;
}

/// Opens a port that answers like a Redis server, and returns its address.
fn start_redis_port() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();

    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.write_all(b"-ERR unknown command 'PRI'\r\n");
            let _ = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_refuse_wrong_address_or_options() {
    let cluster = cluster_of(1).await;
    let free = free_address().unwrap().to_string();
    let output = ask_at(&free, &BRIEF_STATUS).await;
    assert_eq!(output.code, UNREACHABLE, "{output}");
    assert_eq!(output.stdout, "");

    let output = ask_at(&start_redis_port(), &BRIEF_STATUS).await;
    assert_eq!(output.code, UNREACHABLE, "{output}");
    assert!(output.stderr.contains("peer port"), "{output}");

    for args in [
        &["status", "--timeout", "0"][..],
        &["status", "--tls-ca", "x"],
        &["add"],
    ] {
        let output = ask(&cluster, 1, args).await;
        assert_eq!(output.code, FAILED, "{output}");
    }
    let output = ask_at("nonsense", &["status"]).await;
    assert_eq!(output.code, FAILED, "{output}");
    let output = ask(&cluster, 1, &["add", &free, "--timeout", "3"]).await;
    assert_eq!(output.code, REFUSED, "{output}");
    shut_down(cluster).await;
}

/// The files of the flags `--tls-ca`, `--tls-cert` and `--tls-key`.
struct Files(TempDir);

impl Files {
    /// Writes a certificate that `authority` issues to `party`, which trusts `ca`.
    fn of(authority: &Authority, ca: &Authority, party: Party) -> Self {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let pem = authority.issue(party).unwrap();
        let ca = &ca.pem().certificate;
        for (name, text) in [("ca", ca), ("cert", &pem.certificate), ("key", &pem.key)] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        Files(dir)
    }

    fn flags(&self) -> Vec<String> {
        let names = ["ca", "cert", "key"].into_iter();
        let flags = names.flat_map(|name| {
            let path = self.0.path().join(name);
            [format!("--tls-{name}"), path.to_str().unwrap().to_owned()]
        });
        flags.collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_require_certificate_of_cluster() {
    let authority = Authority::new("blue").unwrap();
    let impostor = Authority::new("blue").unwrap();
    let client = Files::of(&authority, &authority, Party::Client);
    let strangers = [
        Files::of(&impostor, &authority, Party::Client),
        Files::of(&impostor, &impostor, Party::Client),
    ];

    let mut cluster: Cluster = prepared(2);
    cluster.set_authority(authority);
    let cluster = cluster.formed().await;

    let ask_as = async |files: &Files, args: &[&str]| {
        let flags = files.flags();
        let args: Vec<&str> = args
            .iter()
            .copied()
            .chain(flags.iter().map(String::as_str))
            .collect();
        ask(&cluster, 2, &args).await
    };

    let output = ask_as(&client, &["members", "--json"]).await;
    assert_eq!(assert_success(&output).json()["from_leader"], true);
    let output = ask_as(&client, &["transfer", "2"]).await;
    assert_success(&output);

    for stranger in &strangers {
        let output = ask_as(stranger, &BRIEF_STATUS).await;
        assert_eq!(output.code, UNREACHABLE, "{output}");
    }
    let output = ask(&cluster, 2, &BRIEF_STATUS).await;
    assert_eq!(output.code, UNREACHABLE, "{output}");
    shut_down(cluster).await;
}

/// Node 2 alone has no majority, but supplies the entry to a client with a valid certificate.
#[tokio::test(flavor = "multi_thread")]
async fn repair_copies_entries_from_node_without_leader() {
    let authority = Authority::new("blue").unwrap();
    let impostor = Authority::new("blue").unwrap();
    let client = Files::of(&authority, &authority, Party::Client);
    let stranger = Files::of(&impostor, &authority, Party::Client);

    let mut cluster = prepared::<InMemory>(2);
    cluster.set_authority(authority);
    let mut cluster = cluster.formed().await;

    let node = cluster.address(2);
    let store = cluster.dir(1);
    let status = cluster.node(1).status().raft.unwrap();
    let last = status.last_index;
    cluster.kill(1).await;
    let editor = Locked::take(&store).unwrap().edit(None).unwrap();
    editor
        .write(&[Change::Delete(keys::entry(0, last))])
        .unwrap();
    drop(editor);

    let doctor = ctl_once(["doctor", "--json", store.to_str().unwrap()]);
    let best_choice = doctor.json()["choices"][0].to_string();
    assert!(best_choice.contains("--from"), "{doctor}");

    for (files, code) in [(stranger, LOST), (client, 0)] {
        let mut args = vec!["repair".to_owned(), store.to_str().unwrap().to_owned()];
        args.extend(["--yes", "--from", &node].map(str::to_owned));
        args.extend(files.flags());
        let repaired = tokio::task::spawn_blocking(move || ctl_once(args)).await;
        let repaired = repaired.unwrap();
        assert_eq!(repaired.code, code, "{repaired}");
    }
    cluster.start(1).await;
    cluster.leader().await;
    shut_down(cluster).await;
}

/// A running `watch` command; the drop kills it.
struct Watching {
    child: Process,
    lines: tokio::sync::mpsc::UnboundedReceiver<String>,
}

impl Watching {
    fn start(node: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_raft-rocks-ctl"));
        command.args(["watch", "--json", "--interval", "20", "--node", node]);

        let (sender, lines) = tokio::sync::mpsc::unbounded_channel();
        let child = Process::spawn(&mut command, move |line| drop(sender.send(line))).unwrap();
        Watching { child, lines }
    }

    async fn sees(&mut self, what: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
        let seen = tokio::time::timeout(DEADLINE, async {
            loop {
                let line = self.lines.recv().await.expect(what);
                let value: Value = serde_json::from_str(&line).unwrap();
                assert!(value["at_ms"].is_u64(), "{value}");
                if is_expected(&value) {
                    return value;
                }
            }
        });
        seen.await.expect(what)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_prints_changes_until_interrupted() {
    let mut cluster = cluster_of(2).await;
    let leader = cluster.leader().await;
    let follower = 3 - leader;
    let mut watching = Watching::start(&cluster.address(leader));
    let is_led_by =
        |id: u64| move |value: &Value| value["event"] == "leader" && value["leader"] == id;
    watching.sees("the leader", is_led_by(leader)).await;
    let output = ask(&cluster, leader, &["transfer", &follower.to_string()]).await;
    assert_success(&output);
    watching.sees("the next leader", is_led_by(follower)).await;

    cluster.start(3).await;
    let joined = |value: &Value| value["event"] == "member" && value["id"] == 3;
    watching.sees("the new member", joined).await;
    cluster.wait_for_voters(&[1, 2, 3]).await;

    // The watched node leaves; `watch` switches to another one.
    let output = ask(&cluster, follower, &["remove", &leader.to_string()]).await;
    assert_success(&output);
    cluster.kill(leader).await;
    let left = |value: &Value| value["event"] == "left" && value["id"] == leader;
    watching.sees("the removal", left).await;

    let lag = |value: &Value| value["event"] == "lag" && value["lag"].as_u64() > Some(0);
    cluster.kill(3).await;
    for _ in 0..3 {
        // Without a quorum the command is appended but not committed.
        let proposed = cluster.node(follower).propose("blue");
        let _ = tokio::time::timeout(Duration::from_millis(200), proposed).await;
    }
    watching.sees("a lag", lag).await;

    watching.child.signal(Signal::SIGINT).unwrap();
    let ended = tokio::task::spawn_blocking(move || watching.child.wait().unwrap().code());
    assert_eq!(ended.await.unwrap(), Some(0));
    cluster.kill(follower).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn add_invites_waiting_node() {
    let authority = Authority::new("blue").unwrap();
    let client = Files::of(&authority, &authority, Party::Client);

    let mut cluster: Cluster = prepared(1);
    cluster.set_authority(authority);
    let mut cluster = cluster.formed().await;

    // Without seeds, the node waits for an invitation.
    cluster.set_seeds([""; 0]);
    cluster.start(2).await;
    let address = cluster.address(2);
    let flags = client.flags();

    let ask_as = async |node: &str, args: &[&str]| {
        let flags = flags.iter().map(String::as_str);
        let args: Vec<&str> = args.iter().copied().chain(flags).collect();
        ask_at(node, &args).await
    };

    let output = ask_as(&address, &["status"]).await;
    assert_eq!(output.code, REFUSED, "{output}");

    let first = cluster.address(1);
    let output = ask_as(&first, &["add", &address, "--number", "3"]).await;
    assert_eq!(output.code, REFUSED, "{output}");
    let output = ask_as(&first, &["add", &address, "--learner", "--json"]).await;
    let json = assert_success(&output).json();
    assert_eq!(
        (json["id"].as_u64(), json["voter"].as_bool()),
        (Some(2), Some(false))
    );
    until_running(cluster.node(2)).await;
    assert!(!cluster.node(2).status().voters().contains(&2));

    let output = ask_as(&first, &["add", "2"]).await;
    assert_success(&output);
    cluster.wait_for_voters(&[1, 2]).await;
    shut_down(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fetched_backup_is_reported_and_restores_the_acknowledged_writes() {
    let cluster = cluster_of(2).await;
    cluster.node(1).propose("blue").await.unwrap();
    let root = TempDir::new().unwrap();
    let [backup, store] = ["backup", "store"].map(|name| root.path().join(name));
    let [backup, store] = [backup.to_str().unwrap(), store.to_str().unwrap()];

    let output = ask(&cluster, 2, &["fetch-backup", backup, "--json"]).await;
    assert!(assert_success(&output).json()["bytes"].as_u64() > Some(0));
    assert!(output.stderr.contains("received 0 B of "), "{output}");

    let again = ask(&cluster, 2, &["fetch-backup", backup]).await;
    assert_eq!(again.code, REFUSED, "{again}");
    assert!(again.stderr.contains("new or empty directory"), "{again}");

    assert_success(&ctl_once(["restore", backup, store]));
    let dump = ctl_once(["dump", store]);
    assert!(assert_success(&dump).stdout.contains("blue"), "{dump}");
    shut_down(cluster).await;
}
