//! All commands, sent by the crate `redis` to one node.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod common;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use common::{Client, Cluster, Connect, TokenFile, assert_ttl, until};
use raft_rocks_server::settings::config::Backend;
use redis::Value;

type Text = Option<String>;

#[tokio::test(flavor = "multi_thread")]
async fn string_commands_behave_like_redis() {
    for backend in [Backend::Rocksdb, Backend::Memory] {
        let mut cluster = Cluster::default();
        cluster.configure = Box::new(move |settings| settings.config.backend = backend);
        cluster.start(1).await;
        let mut client = cluster.client(1).await;
        check_values(&mut client).await;
        check_numbers(&mut client).await;
        check_derived_commands(&mut client).await;
        check_expiry(&mut client).await;
        check_keys(&mut client).await;
        check_errors(&mut client).await;
        check_transactions(&mut client, &mut cluster.client(1).await).await;
        drop(client);
        cluster.shutdown().await;
    }
}

/// Checks the commands of Redis 7.2 that combine or refine the basic ones.
async fn check_derived_commands(client: &mut Client) {
    client.run::<()>("FLUSHDB").await;
    let start = Instant::now();
    for (line, reply) in [
        ("SETNX a 1", Value::Int(1)),
        ("SETNX a 2", Value::Int(0)),
        ("GETSET a 3", text("1")),
        ("GETDEL a", text("3")),
        ("GETDEL a", Value::Nil),
        ("MSETNX a 1 b 2", Value::Int(1)),
        ("MSETNX b 1 c 2", Value::Int(0)),
        ("PSETEX e 100000 v", Value::Okay),
        ("EXPIREAT e 99999999999 XX", Value::Int(1)),
        ("EXPIRETIME e", Value::Int(99_999_999_999)),
        ("EXPIRE a 100 XX", Value::Int(0)),
        ("READWRITE", Value::Okay),
        ("SETEX e 100 v", Value::Okay),
        ("TTL e", Value::Int(100)),
        ("GETEX e PERSIST", text("v")),
        ("TTL e", Value::Int(-1)),
        ("GETEX e PXAT 99999999999999", text("v")),
        ("PEXPIRETIME e", Value::Int(99_999_999_999_999)),
        ("EXPIRETIME e", Value::Int(100_000_000_000)),
        ("EXPIRE e 100 GT", Value::Int(0)),
        ("EXPIRE e 100 LT", Value::Int(1)),
        ("EXPIRE e 200 NX", Value::Int(0)),
        ("RENAME e f", Value::Okay),
        ("TTL f", Value::Int(100)),
        ("RENAMENX f a", Value::Int(0)),
        ("COPY f a", Value::Int(0)),
        ("COPY f a REPLACE", Value::Int(1)),
        ("TTL a", Value::Int(100)),
        ("COPY none a REPLACE", Value::Int(0)),
        ("SETRANGE r 2 xy", Value::Int(4)),
        ("GETRANGE r -2 -1", text("xy")),
        ("SUBSTR r 2 2", text("x")),
        ("SETBIT r 7 1", Value::Int(0)),
        ("GETBIT r 7", Value::Int(1)),
        ("INCRBYFLOAT n 0.1", text("0.1")),
        ("INCRBYFLOAT n 0.2", text("0.3")),
        ("TOUCH a f none", Value::Int(2)),
        ("UNLINK a f none", Value::Int(2)),
        ("OBJECT ENCODING n", text("raw")),
        ("MEMORY USAGE n", Value::Int(20)),
        ("MEMORY USAGE none", Value::Nil),
        ("WAIT 0 100", Value::Int(0)),
        (
            "COMMAND GETKEYS MSET x 1 y 2",
            Value::Array(vec![text("x"), text("y")]),
        ),
    ] {
        match (client.run::<Value>(line).await, reply) {
            (Value::Int(left), Value::Int(given @ 1..)) if line.starts_with("TTL") => {
                assert_ttl(left * 1000, given * 1000, start);
            }
            (found, reply) => assert_eq!(found, reply, "{line}"),
        }
    }

    let key: String = client.run("RANDOMKEY").await;
    assert!(["b", "n", "r"].contains(&&key[..]), "{key}");
    let names: Vec<String> = client.run("COMMAND LIST FILTERBY PATTERN get*").await;
    let expected = ["get", "getbit", "getdel", "getex", "getrange", "getset"];
    assert_eq!(names, expected);
}

fn text(text: &str) -> Value {
    Value::BulkString(text.as_bytes().to_vec())
}

async fn check_transactions(client: &mut Client, other: &mut Client) {
    client.run::<()>("FLUSHALL").await;
    let words = |word: &str| {
        (0..2_000)
            .map(|key| format!(" {key}{word}"))
            .collect::<String>()
    };
    client.run::<()>(&format!("MSET{}", words(" v"))).await;
    client.run::<()>(&format!("WATCH{}", words(""))).await;
    client.run::<()>("UNWATCH").await;
    let values: Vec<String> = client.run(&format!("MGET{}", words(""))).await;
    assert_eq!(values, ["v"; 2_000]);
    assert_eq!(
        client.run::<i64>(&format!("EXISTS{}", words(""))).await,
        2_000
    );
    assert_eq!(client.run::<i64>(&format!("DEL{}", words(""))).await, 2_000);

    client.run::<()>("MSET a 1 b text").await;
    client.run::<()>("EXPIRE b 100").await;
    assert_eq!(client.run::<String>("MULTI").await, "OK");
    for line in [
        "INCR a",
        "GET a",
        "SET c 3 GET",
        "MGET a c x",
        "STRLEN b",
        "TYPE a",
        "TYPE x",
        "TTL b",
        "EXISTS a a x",
        "DBSIZE",
        "PING",
        "UNWATCH",
        "SET a 5 NX",
    ] {
        assert_eq!(client.run::<String>(line).await, "QUEUED", "{line}");
    }

    // Nothing was applied.
    assert_eq!(other.run::<String>("GET a").await, "1");

    let Value::Array(replies) = client.run("EXEC").await else {
        panic!("no array");
    };
    let status = |text: &str| Value::SimpleString(text.to_owned());
    let expected = [
        (0, Value::Int(2)),
        (1, text("2")),
        (2, Value::Nil),
        (3, Value::Array(vec![text("2"), text("3"), Value::Nil])),
        (4, Value::Int(4)),
        (5, status("string")),
        (6, status("none")),
        (7, Value::Int(100)),
        (8, Value::Int(2)),
        (9, Value::Int(3)),
        (10, status("PONG")),
        (11, Value::Okay),
        (12, Value::Nil),
    ];
    for (at, expected) in expected {
        assert_eq!(replies[at], expected, "reply {at}");
    }

    // An invalid command, or one that is not allowed, discards all of them.
    for invalid in [
        "FOO",
        "SET a",
        "KEYS *",
        "SCAN 0",
        "RAFTLEADER",
        "HELLO 3",
        "WATCH a",
        "MULTI",
    ] {
        client.run::<()>("MULTI").await;
        client.run::<()>("SET a 9").await;
        client.fails(invalid).await;
        assert_eq!(client.run::<String>("SET a 10").await, "QUEUED");
        if ["WATCH a", "MULTI"].contains(&invalid) {
            client.run::<()>("DISCARD").await;
            continue;
        }
        let aborted = client.fails("EXEC").await;
        assert!(
            aborted.contains("EXECABORT") || aborted.contains("discarded"),
            "{aborted}"
        );
    }
    assert_eq!(client.run::<String>("GET a").await, "2");

    for line in ["EXEC", "DISCARD"] {
        let refused = client.fails(line).await;
        assert!(refused.contains("without MULTI"), "{refused}");
    }
    client.run::<()>("MULTI").await;
    assert_eq!(client.run::<Vec<Value>>("EXEC").await, []);

    // WATCH notices every change of a value or an expiry, and of keys that did not exist.
    for (watched, change, is_applied) in [
        ("a b", "GET a", true),
        ("a", "SET c 4", true),
        ("a b", "SET b other", false),
        ("b", "EXPIRE b 5", false),
        ("x", "SET x 1", false),
        ("x", "DEL x", false),
        ("x", "DEL x", true),
        ("a", "FLUSHALL", false),
    ] {
        client.run::<()>(&format!("WATCH {watched}")).await;
        other.run::<Value>(change).await;
        client.run::<()>("MULTI").await;
        client.run::<()>("INCR count").await;
        let executed: Value = client.run("EXEC").await;
        assert_eq!(
            executed != Value::Nil,
            is_applied,
            "{watched}, {change}: {executed:?}"
        );
    }

    // A client may have read the value in between.
    client.run::<()>("SET a 1").await;
    client.run::<()>("WATCH a x").await;
    for change in ["SET x 2", "DEL x"] {
        other.run::<Value>(change).await;
    }
    client.run::<()>("MULTI").await;
    assert_eq!(client.run::<Value>("EXEC").await, Value::Nil);

    // An expired key has changed, but not one that had expired before.
    client.run::<()>("SET x 1 PX 200").await;
    client.run::<()>("WATCH x").await;
    while other.run::<i64>("EXISTS x").await == 1 {}
    for expected in [Value::Nil, Value::Array(vec![])] {
        client.run::<()>("MULTI").await;
        assert_eq!(client.run::<Value>("EXEC").await, expected);
        client.run::<()>("WATCH x").await;
        other.run::<()>("DEL x").await;
    }

    // An EXEC without MULTI does not end the watch, and a failed WATCH protects from the next EXEC.
    client.run::<()>("WATCH a").await;
    client.fails("EXEC").await;
    other.run::<()>("SET a 2").await;
    client.run::<()>("MULTI").await;
    assert_eq!(client.run::<Value>("EXEC").await, Value::Nil);
    client
        .fails(&format!("WATCH {}", "x".repeat(1 << 20)))
        .await;
    client.run::<()>("MULTI").await;
    client.fails("EXEC").await;

    // The first WATCH counts, and UNWATCH, DISCARD and EXEC forget it.
    for (forget, is_applied) in [
        ("WATCH a", false),
        ("UNWATCH", true),
        ("DISCARD", true),
        ("EXEC", true),
    ] {
        client.run::<()>("WATCH a").await;
        other.run::<()>("INCR a").await;
        if ["DISCARD", "EXEC"].contains(&forget) {
            client.run::<()>("MULTI").await;
        }
        client.run::<Value>(forget).await;
        client.run::<()>("MULTI").await;
        client.run::<()>("PING").await;
        let executed: Value = client.run("EXEC").await;
        assert_eq!(executed != Value::Nil, is_applied, "{forget}");
    }
    client.run::<()>("FLUSHALL").await;
}

async fn check_values(client: &mut Client) {
    assert_eq!(client.run::<Text>("GET a").await, None);
    assert_eq!(client.run::<String>("SET a 1").await, "OK");
    assert_eq!(client.run::<Text>("GET a").await.unwrap(), "1");
    assert_eq!(client.run::<Text>("SET a 2 NX").await, None);
    assert_eq!(client.run::<Text>("SET b 2 XX").await, None);
    assert_eq!(client.run::<Text>("SET a 2 GET").await.unwrap(), "1");

    assert_eq!(client.run::<String>("MSET b 3 c 4").await, "OK");
    let values: Vec<Text> = client.run("MGET a x c").await;
    assert_eq!(values, [Some("2".into()), None, Some("4".into())]);
    assert_eq!(client.run::<i64>("EXISTS a b x a").await, 3);
    assert_eq!(client.run::<i64>("DBSIZE").await, 3);
    assert_eq!(client.run::<i64>("DEL a b x").await, 2);

    assert_eq!(client.run::<i64>("APPEND c 56").await, 3);
    assert_eq!(client.run::<i64>("STRLEN c").await, 3);
    assert_eq!(client.run::<i64>("STRLEN x").await, 0);
    assert_eq!(client.run::<String>("TYPE c").await, "string");
    assert_eq!(client.run::<String>("TYPE x").await, "none");

    assert_eq!(client.run::<String>("FLUSHALL").await, "OK");
    assert_eq!(client.run::<i64>("DBSIZE").await, 0);
}

async fn check_numbers(client: &mut Client) {
    assert_eq!(client.run::<i64>("INCR n").await, 1);
    assert_eq!(client.run::<i64>("INCRBY n 41").await, 42);
    assert_eq!(client.run::<i64>("DECR n").await, 41);
    assert_eq!(client.run::<i64>("DECRBY n 50").await, -9);
    let overflow = client.fails("DECRBY n 9223372036854775807").await;
    assert!(overflow.contains("would overflow"), "{overflow}");
    client.run::<()>("SET t text").await;
    let no_integer = client.fails("INCR t").await;
    assert!(no_integer.contains("not an integer"), "{no_integer}");
}

async fn check_expiry(client: &mut Client) {
    let start = Instant::now();
    client.run::<()>("SET k v").await;
    assert_eq!(client.run::<i64>("TTL k").await, -1);
    assert_eq!(client.run::<i64>("TTL x").await, -2);
    assert_eq!(client.run::<i64>("EXPIRE k 100").await, 1);
    assert_eq!(client.run::<i64>("EXPIRE x 100").await, 0);
    let left = client.run::<i64>("TTL k").await;
    assert_ttl(left * 1000, 100_000, start);

    assert_eq!(client.run::<i64>("PERSIST k").await, 1);
    assert_eq!(client.run::<i64>("PERSIST k").await, 0);
    assert_eq!(client.run::<i64>("PTTL k").await, -1);

    client.run::<()>("SET k v PX 60000").await;
    client.run::<()>("SET k w KEEPTTL").await;
    let left = client.run::<i64>("PTTL k").await;
    assert_ttl(left, 60_000, start);
    assert_eq!(client.run::<i64>("EXPIRE k -1").await, 1);
    assert_eq!(client.run::<Text>("GET k").await, None);

    // The key is purged without a read.
    let before = client.run::<i64>("DBSIZE").await;
    client.run::<()>("SET gone v PX 30").await;
    until("the purge", || {
        let mut client = client.connection().clone();
        async move {
            let left: i64 = redis::cmd("DBSIZE").query_async(&mut client).await.unwrap();
            (left == before).then_some(())
        }
    })
    .await;
}

async fn check_keys(client: &mut Client) {
    client.run::<()>("FLUSHALL").await;
    let expected: BTreeSet<String> = (0..500).map(|n| format!("key:{n}")).collect();
    for chunk in expected.iter().collect::<Vec<_>>().chunks(100) {
        let pairs: Vec<_> = chunk.iter().map(|key| format!("{key} v")).collect();
        client.run::<()>(&format!("MSET {}", pairs.join(" "))).await;
    }
    client.run::<()>("SET other v").await;

    let found: BTreeSet<String> = client.run("KEYS key:*").await;
    assert_eq!(found, expected);
    let found: Vec<String> = client.run("KEYS key:1?").await;
    assert_eq!(found.len(), 10);

    let mut found = BTreeSet::new();
    let mut cursor = 0_u64;
    let mut calls = 0;
    loop {
        let line = format!("SCAN {cursor} MATCH key:* COUNT 50");
        let (next, some): (u64, Vec<String>) = client.run(&line).await;
        calls += 1;
        for key in some {
            assert!(found.insert(key), "SCAN returns each key once");
        }
        cursor = next;
        if cursor == 0 {
            break;
        }
    }
    assert_eq!(found, expected);
    // 501 keys need at least 11 pages of 50.
    assert!((11..=12).contains(&calls), "{calls}");

    let (_, none): (u64, Vec<String>) = client.run("SCAN 0 TYPE list").await;
    assert!(none.is_empty());
    // The key of a cursor may be gone: the iteration starts again.
    let (_, some): (u64, Vec<String>) = client.run("SCAN 12345 MATCH key:*").await;
    assert!(!some.is_empty());
}

async fn check_errors(client: &mut Client) {
    for (line, part) in [
        ("FROB a", "unknown command 'FROB'"),
        ("GET", "wrong number of arguments for 'get'"),
        ("SET k v EX 0", "invalid expire time in 'set'"),
        ("SET k v FROB", "syntax error"),
        ("SELECT 1", "DB index is out of range"),
        ("CONFIG SET save x", "unknown subcommand"),
        ("AUTH x", "without any password configured"),
    ] {
        let error = client.fails(line).await;
        assert!(
            error.to_lowercase().contains(&part.to_lowercase()),
            "{line}: {error}"
        );
    }
    assert_eq!(client.run::<String>("PING").await, "PONG");
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_of_connecting_clients_are_answered() {
    let cluster = Cluster::of(1).await;
    for url in ["", "?protocol=resp3"] {
        let url = format!("redis://{}/{url}", cluster.client_address(1));
        let mut client = Client::connect(&url).await.unwrap();
        assert_eq!(client.run::<String>("PING hello").await, "hello");
        assert_eq!(client.run::<String>("ECHO hello").await, "hello");

        let commands: Vec<Value> = client.run("COMMAND").await;
        assert_eq!(client.run::<usize>("COMMAND COUNT").await, commands.len());
        type Docs = BTreeMap<String, BTreeMap<String, String>>;
        let docs: Docs = client.run("COMMAND DOCS").await;
        let names: Vec<String> = client.run("COMMAND LIST").await;
        assert_eq!(
            Vec::from_iter(docs.into_keys()),
            names,
            "apps/server/docs/commands.md"
        );
        let docs: Docs = client.run("COMMAND DOCS Get none").await;
        assert_eq!(docs.len(), 1);
        assert_eq!(docs["get"]["summary"], "Returns a value.");
        assert_eq!(docs["get"]["group"], "string");

        let config: BTreeMap<String, String> = client.run("CONFIG GET save appendonly").await;
        assert_eq!(config["save"], "");
        assert_eq!(config["appendonly"], "yes");
        assert_eq!(client.run::<String>("CLIENT SETNAME me").await, "OK");
        assert_eq!(client.run::<Text>("CLIENT GETNAME").await.unwrap(), "me");
        assert!(client.run::<i64>("CLIENT ID").await > 0);
        assert_eq!(client.run::<String>("SELECT 0").await, "OK");

        // The write waits for a leader.
        client.run::<()>("SET a 1").await;
        let info: String = client.run("INFO").await;
        assert!(info.contains("\r\nrole:master\r\n"), "{info}");
        assert!(info.contains("\r\nloading:0\r\n"), "{info}");
        let info: String = client.run("INFO replication").await;
        assert!(info.starts_with("# Replication\r\n"), "{info}");
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_require_token() {
    let tokens = TokenFile::new("open-sesame\n");
    let mut cluster = Cluster::default();
    cluster.configure = tokens.configure();
    cluster.start(1).await;
    let mut raw = cluster.raw(1).await;
    raw.send(b"GET a\r\n").await;
    raw.expect("-NOAUTH Authentication required.\r\n").await;
    raw.send(b"AUTH \"open-sesam\"\r\n").await;
    raw.expect("-WRONGPASS invalid username-password pair or user is disabled.\r\n")
        .await;
    raw.send(b"HELLO 3\r\n").await;
    raw.expect("-NOAUTH HELLO must be called").await;

    let mut raw = cluster.raw(1).await;
    raw.send(b"AUTH default \"open-sesame\"\r\nGET a\r\n").await;
    raw.expect("+OK\r\n$-1\r\n").await;

    let url = format!(
        "redis://:open-sesame@{}/?protocol=resp3",
        cluster.client_address(1)
    );
    let mut client = Client::connect(&url).await.unwrap();
    assert_eq!(client.run::<String>("SET a 1").await, "OK");
    drop(client);
    cluster.shutdown().await;
}

/// Each pipelined command sees the effects of the earlier ones.
#[tokio::test(flavor = "multi_thread")]
async fn pipeline_is_executed_in_order() {
    let cluster = Cluster::of(1).await;
    let mut raw = cluster.raw(1).await;
    let mut sent = String::new();
    let mut expected = String::new();
    for n in 1..=300 {
        sent.push_str(&format!(
            "INCR n\r\n*2\r\n$3\r\nGET\r\n$1\r\nn\r\nSET x {n} GET\r\n"
        ));
        let old = match n {
            1 => "$-1\r\n".to_owned(),
            n => format!("${}\r\n{}\r\n", (n - 1).to_string().len(), n - 1),
        };
        let length = n.to_string().len();
        expected.push_str(&format!(":{n}\r\n${length}\r\n{n}\r\n{old}"));
        if n % 10 == 0 {
            sent.push_str("FROB\r\nPING\r\nINCR n\r\nDECR n\r\nDECR x y\r\n");
            let unknown = "-ERR unknown command 'FROB', with args beginning with: \r\n";
            let wrong = "-ERR wrong number of arguments for 'decr' command\r\n";
            expected.push_str(&format!("{unknown}+PONG\r\n:{}\r\n:{n}\r\n{wrong}", n + 1));
        }
    }

    raw.send(sent.as_bytes()).await;
    raw.expect(&expected).await;

    let increments = "INCR m\r\n".repeat(1_000);
    raw.send(increments.as_bytes()).await;
    let expected: String = (1..=1_000).map(|n| format!(":{n}\r\n")).collect();
    raw.expect(&expected).await;

    raw.send(b"QUIT\r\nPING\r\n").await;
    assert_eq!(raw.rest().await, "+OK\r\n");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn error_in_transaction_does_not_undo_it() {
    let cluster = Cluster::of(1).await;
    let mut raw = cluster.raw(1).await;
    raw.send(b"SET t text\r\nMULTI\r\nINCR t\r\nSET a 1\r\nEXEC\r\nGET a\r\n")
        .await;
    raw.expect("+OK\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n")
        .await;
    raw.expect("-ERR value is not an integer or out of range\r\n+OK\r\n$1\r\n1\r\n")
        .await;

    // Version 2 of the protocol has a null of its own for lists.
    raw.send(b"WATCH a\r\nSET a 2\r\nMULTI\r\nPING\r\nEXEC\r\n")
        .await;
    raw.expect("+OK\r\n+OK\r\n+OK\r\n+QUEUED\r\n*-1\r\n").await;
    drop(raw);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn size_of_transaction_is_limited() {
    let cluster = Cluster::of(1).await;
    let mut client = cluster.client(1).await;
    let value = "x".repeat(1_000_000);
    for key in 0..5 {
        client.run::<()>(&format!("SET {key} {value}")).await;
    }

    client.run::<()>("MULTI").await;
    client.run::<()>("MGET 0 1 2").await;
    client.run::<()>("SET a 1").await;
    client.run::<()>("MGET 3 4").await;
    client.run::<()>("SET 3 new GET").await;
    client.run::<()>("SET 4 new GET").await;
    let too_long = client.fails("EXEC").await;
    assert!(
        too_long.contains("the replies of the transaction exceed"),
        "{too_long}"
    );
    assert_eq!(client.run::<i64>("EXISTS a").await, 0, "nothing is applied");
    assert_eq!(client.run::<i64>("STRLEN 3").await, 1_000_000);

    // Nodes read a limited number of bytes for each transaction.
    client.run::<()>("MULTI").await;
    client
        .run::<()>(&format!("EXISTS{}", " 0".repeat(70)))
        .await;
    let too_long = client.fails("EXEC").await;
    assert!(too_long.contains("reads more than"), "{too_long}");

    // Short commands can create long values.
    client.run::<()>("MULTI").await;
    for key in 0..5 {
        client
            .run::<()>(&format!("SETRANGE new{key} 1048575 x"))
            .await;
    }
    let too_long = client.fails("EXEC").await;
    assert!(too_long.contains("writes more than"), "{too_long}");
    assert_eq!(client.run::<i64>("DBSIZE").await, 5);

    client.run::<()>("MULTI").await;
    client.run::<()>(&format!("SET a {value}")).await;
    client.run::<()>(&format!("SET b {value}")).await;
    let too_long = client.fails(&format!("SET c {value}")).await;
    assert!(too_long.contains("split it"), "{too_long}");
    client.fails("EXEC").await;
    assert_eq!(client.run::<i64>("EXISTS a").await, 0);

    drop(client);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watched_key_is_compared_after_change_of_leader() {
    let mut cluster = Cluster::of(3).await;
    for is_changed in [false, true] {
        let leader = cluster.leader().await;
        let follower = cluster.follower().await;
        let mut client = cluster.client(follower).await;
        client.run::<()>("SET a 1").await;
        client.run::<()>("WATCH a").await;

        cluster.kill(leader).await;
        until("another leader", || async {
            let mut other = cluster.client(follower).await;
            let line = if is_changed { "INCR a" } else { "PERSIST a" };
            other.try_run::<i64>(line).await.ok()
        })
        .await;

        client.run::<()>("MULTI").await;
        client.run::<()>("INCR a").await;
        let executed: Value = client.run("EXEC").await;
        let expected = if is_changed {
            Value::Nil
        } else {
            Value::Array(vec![Value::Int(2)])
        };
        assert_eq!(executed, expected);

        drop(client);
        cluster.start(leader).await;
        cluster.until_voter(leader).await;
    }
    cluster.shutdown().await;
}

/// Redis 7.0.15 checks only the name and the number of arguments before EXEC.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_argument_in_transaction_fails_only_its_command() {
    let cluster = Cluster::of(1).await;
    let mut raw = cluster.raw(1).await;
    raw.send(b"SET n 1\nMULTI\nINCRBY n x\nSET n 7 EX 0\nINCR n\nEXEC\n")
        .await;
    raw.expect(
        "+OK\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n*3\r\n\
         -ERR value is not an integer or out of range\r\n\
         -ERR invalid expire time in 'set' command\r\n:2\r\n",
    )
    .await;
    cluster.shutdown().await;
}
