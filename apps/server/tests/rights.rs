//! Tokens of Redis clients and their rights.
#![allow(clippy::unwrap_used, reason = "a failed test may panic")]

mod common;

use std::time::Duration;

use common::{Cluster, Connect, Raw, TokenFile, until};
use reqwest::{Client, StatusCode};

const TOKENS: &str = "reader read r\nwriter write w\nops admin a\n";
const WRONG: &str = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";

async fn start(tokens: &TokenFile) -> Cluster {
    let mut cluster = Cluster::default();
    cluster.configure = tokens.configure();
    cluster.start(1).await;
    cluster.leader().await;
    cluster
}

async fn ask(raw: &mut Raw, line: &str, expected: &str) {
    raw.send(format!("{line}\r\n").as_bytes()).await;
    raw.expect(expected).await;
}

fn refusal(user: &str, command: &str) -> String {
    format!("-NOPERM User {user} has no permissions to run the '{command}' command\r\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_need_rights() {
    let tokens = TokenFile::new(TOKENS);
    let cluster = start(&tokens).await;

    // Each client may send the commands of the previous ones.
    let levels = [
        (
            ["reader", "r"],
            &[
                ("GET a", "$-1\r\n"),
                ("CLIENT SETNAME x", "+OK\r\n"),
                ("RAFTSTATE", "$6\r\nLeader\r\n"),
            ][..],
        ),
        (
            ["writer", "w"],
            &[("SET b 1", "+OK\r\n"), ("FLUSHALL", "+OK\r\n")],
        ),
        (
            ["ops", "a"],
            &[
                ("RAFTSNAPSHOT", "+OK\r\n"),
                ("RAFTTRANSFER 1", "+OK\r\n"),
                ("RAFTREMOVEPEER 9", "-ERR no member"),
                ("RAFTADDPEER x", "-ERR \"x\" is no address"),
                ("CONFIG GET databases", "*2\r\n"),
                ("CLIENT KILL ID 99", ":0\r\n"),
                ("CLIENT LIST", "$"),
                ("ACL LIST", "-ERR ACL supports only WHOAMI"),
            ],
        ),
    ];

    for (level, ([user, token], _)) in levels.iter().enumerate() {
        for (needed, (_, commands)) in levels.iter().enumerate() {
            for (command, reply) in *commands {
                let mut raw = cluster.raw(1).await;
                ask(&mut raw, command, "-NOAUTH Authentication required.\r\n").await;
                ask(&mut raw, &format!("AUTH {token}"), "+OK\r\n").await;
                let whoami = format!("${}\r\n{user}\r\n", user.len());
                ask(&mut raw, "ACL WHOAMI", &whoami).await;

                if level >= needed {
                    ask(&mut raw, command, reply).await;
                    continue;
                }

                let words: Vec<&str> = command.split(' ').collect();
                let name = match words[..] {
                    [container @ ("CLIENT" | "ACL"), subcommand, ..] => {
                        format!("{container}|{subcommand}")
                    }
                    _ => words[0].to_owned(),
                };
                ask(&mut raw, command, &refusal(user, &name.to_lowercase())).await;
            }
        }
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_can_give_name_of_token() {
    let tokens = TokenFile::new(TOKENS);
    let cluster = start(&tokens).await;
    for (line, expected) in [
        ("AUTH writer w", "+OK\r\n"),
        ("AUTH default w", "+OK\r\n"),
        ("AUTH reader w", WRONG),
        ("AUTH w w", WRONG),
        ("HELLO 3 AUTH writer w", "%7\r\n"),
        ("HELLO 3 AUTH reader w", WRONG),
    ] {
        let mut raw = cluster.raw(1).await;
        ask(&mut raw, line, expected).await;
    }

    let mut ops = cluster.client(1).await;
    ops.run::<()>("AUTH a").await;
    let mut writer = cluster.client(1).await;
    writer.run::<()>("AUTH w").await;
    let list: String = ops.run("CLIENT LIST").await;
    assert!(list.contains(" user=writer "), "{list}");
    let error = ops.fails("CLIENT KILL USER unknown").await;
    assert!(error.contains("No such user 'unknown'"), "{error}");
    assert_eq!(ops.run::<u64>("CLIENT KILL USER reader").await, 0);
    assert_eq!(ops.run::<u64>("CLIENT KILL USER writer").await, 1);
    drop((ops, writer));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_command_aborts_transaction() {
    let tokens = TokenFile::new(TOKENS);
    let cluster = start(&tokens).await;
    let mut raw = cluster.raw(1).await;
    ask(
        &mut raw,
        "AUTH r\r\nMULTI\r\nGET a",
        "+OK\r\n+OK\r\n+QUEUED\r\n",
    )
    .await;
    ask(&mut raw, "SET a 1", &refusal("reader", "set")).await;
    ask(&mut raw, "EXEC", "-EXECABORT Transaction discarded").await;
    cluster.shutdown().await;
}

/// Clients that are connected keep what the new file allows.
#[tokio::test(flavor = "multi_thread")]
async fn new_token_file_changes_rights_of_connected_clients() {
    let tokens = TokenFile::new(TOKENS);
    let cluster = start(&tokens).await;
    let mut clients = Vec::new();
    for token in ["r", "w", "a"] {
        let mut raw = cluster.raw(1).await;
        ask(&mut raw, &format!("AUTH {token}"), "+OK\r\n").await;
        clients.push(raw);
    }
    let [reader, writer, ops] = &mut clients[..] else {
        panic!("three clients");
    };
    ask(writer, "MULTI\r\nSET a 1", "+OK\r\n+QUEUED\r\n").await;

    // A broken file changes nothing.
    let error = tokens.replace("reader read r\nnonsense").unwrap_err();
    assert!(error.contains("line 2: give NAME RIGHTS TOKEN"), "{error}");
    ask(ops, "SET b 1", "+OK\r\n").await;

    tokens
        .replace("reader write r\nwriter read w\nnew admin n\n")
        .unwrap();
    ask(reader, "SET b 2", "+OK\r\n").await;
    ask(writer, "EXEC", "-EXECABORT Transaction discarded").await;
    ask(ops, "GET a", "-NOAUTH Authentication required.\r\n").await;
    ask(ops, "AUTH a", WRONG).await;
    ask(ops, "AUTH n\r\nGET a", "+OK\r\n$-1\r\n").await;
    cluster.shutdown().await;
}

/// The server answers five wrong tokens, and then closes the connection.
#[tokio::test(flavor = "multi_thread")]
async fn wrong_tokens_end_connection() {
    let tokens = TokenFile::new(TOKENS);
    let cluster = start(&tokens).await;
    let mut raw = cluster.raw(1).await;
    raw.send(&b"AUTH x\r\n".repeat(9)).await;
    assert_eq!(raw.rest().await, WRONG.repeat(5));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_token_delays_only_its_connection() {
    let tokens = TokenFile::new(TOKENS);
    let configure = tokens.configure();
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(move |settings| {
        configure(settings);
        settings.limits.wrong_token_delay = Duration::from_secs(3_600);
    });
    cluster.start(1).await;
    cluster.leader().await;

    let url = cluster.url(1, "/kv/a");
    let get = |token| Client::new().get(&url).bearer_auth(token).send();
    let mut wrong = Vec::new();
    for _ in 0..100 {
        let mut raw = cluster.raw(1).await;
        raw.send(b"AUTH x\r\n").await;
        wrong.push(tokio::spawn(async move { raw.expect(WRONG).await }));
        let sent = get("x");
        wrong.push(tokio::spawn(async move { drop(sent.await) }));
    }

    let mut ops = cluster.client(1).await;
    ops.run::<()>("AUTH a").await;
    until("all wrong tokens", || async {
        let list: String = ops.clone().run("CLIENT LIST").await;
        (list.matches(" cmd=auth ").count() == 100).then_some(())
    })
    .await;

    let mut raw = cluster.raw(1).await;
    ask(&mut raw, "AUTH r\r\nGET a", "+OK\r\n$-1\r\n").await;
    assert_eq!(get("r").await.unwrap().status(), StatusCode::NOT_FOUND);
    assert!(wrong.iter().all(|request| !request.is_finished()));

    wrong.iter().for_each(|request| request.abort());
    cluster.kill(1).await;
}
