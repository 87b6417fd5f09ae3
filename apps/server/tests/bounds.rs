//! Broken framing and excessive requests affect only their own connection.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod common;

use std::time::Duration;

use common::{Cluster, Connect, DEADLINE, Raw, TokenFile};

async fn assert_serving(cluster: &Cluster) {
    let mut raw = cluster.raw(1).await;
    raw.send(b"PING\r\n").await;
    raw.expect("+PONG\r\n").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_framing_closes_only_its_connection() {
    let cluster = Cluster::of(1).await;
    let arguments = "invalid multibulk length: at most 32768 arguments";
    let bulk = "invalid bulk length: at most 1048576 bytes";
    let many = "*1048577\r\n";
    let line = "a".repeat((64 << 10) + 1);

    for (what, sent, error) in [
        (
            "excessive count",
            "*2147483647\r\n$4\r\nPING\r\n",
            arguments,
        ),
        (
            "excessive length",
            "*2\r\n$4\r\nECHO\r\n$9223372036854775807\r\n",
            bulk,
        ),
        ("negative length", "*1\r\n$-5\r\n", bulk),
        ("too many arguments", many, arguments),
        (
            "long line",
            &line,
            "too big inline request: at most 65536 bytes",
        ),
        (
            "nested arrays",
            "*1\r\n*1\r\n*1\r\n",
            "expected '$', got '*'",
        ),
        ("another type", "*1\r\n:1\r\n", "expected '$', got ':'"),
        ("missing end", "*1\r\n$4\r\nPINGPONG\r\n", "missing CRLF"),
    ] {
        let mut raw = cluster.raw(1).await;
        raw.send(b"PING\r\n").await;
        raw.expect("+PONG\r\n").await;

        raw.try_send(sent.as_bytes()).await;
        let reply = raw.rest().await;
        // Unread bytes reset the connection, which can discard the reply.
        let is_cut = sent.len() > 1 << 16 && reply.is_empty();
        let expected = format!("-ERR Protocol error: {error}\r\n");
        assert!(is_cut || reply == expected, "{what}: {reply:?}");
        assert_serving(&cluster).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_is_too_large_is_skipped() {
    let cluster = Cluster::of(1).await;
    let mut raw = cluster.raw(1).await;
    let argument = |bytes| format!("${bytes}\r\n{}\r\n", "a".repeat(bytes));
    for (sent, error) in [
        (
            ["*3\r\n$3\r\nSET\r\n$1\r\na\r\n", &argument(4_000_000)].concat(),
            "an argument exceeds 1048576 bytes",
        ),
        (
            ["*4\r\n$4\r\nMSET\r\n", &argument(1_048_000).repeat(3)].concat(),
            "it exceeds 2097152 bytes",
        ),
        (
            ["*40000\r\n$3\r\nDEL\r\n", &argument(1).repeat(39_999)].concat(),
            "it has more than 32768 arguments",
        ),
    ] {
        raw.send(sent.as_bytes()).await;
        raw.send(b"PING\r\n").await;
        let reply = format!("-ERR the command was not executed: {error}\r\n+PONG\r\n");
        raw.expect(&reply).await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn random_bytes_do_not_stop_server() {
    let cluster = Cluster::of(1).await;
    let mut rng = fastrand::Rng::with_seed(raft_rocks_testkit::environment::seed());
    for _ in 0..100 {
        let mut raw = cluster.raw(1).await;
        // Characters of the protocol reach more code.
        let letters = b"*$\r\n0123456789-+:_%PINGSETx \"'\\\0\xff";
        let length = rng.usize(..2_000);
        let bytes: Vec<u8> = (0..length)
            .map(|_| letters[rng.usize(..letters.len())])
            .collect();
        raw.try_send(&bytes).await;
        raw.try_send(b"\r\n").await;
        raw.end().await;
        raw.rest().await;
    }
    assert_serving(&cluster).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_command_does_not_close_connection() {
    let cluster = Cluster::of(1).await;
    let mut raw = cluster.raw(1).await;
    raw.send(b"*1\r\n$0\r\n\r\n*0\r\n\r\nSET \"a\r\nSET a\r\nPING\r\n")
        .await;
    raw.expect(
        "-ERR unknown command '', with args beginning with: \r\n\
         -ERR Protocol error: unbalanced quotes in request\r\n\
         -ERR wrong number of arguments for 'set' command\r\n\
         +PONG\r\n",
    )
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_client_has_lower_limits() {
    let tokens = TokenFile::new("secret");
    let mut cluster = Cluster::default();
    cluster.configure = tokens.configure();
    cluster.start(1).await;
    for (sent, error) in [
        ("*11\r\n", "invalid multibulk length: at most 10 arguments"),
        (
            "*2\r\n$16385\r\n",
            "invalid bulk length: at most 16384 bytes",
        ),
        (
            "*2\r\n$4\r\nAUTH\r\n$16384\r\n",
            "too big request: at most 16384 bytes",
        ),
    ] {
        let mut raw = cluster.raw(1).await;
        raw.send(sent.as_bytes()).await;
        assert_eq!(
            raw.rest().await,
            format!("-ERR Protocol error: {error}\r\n")
        );
    }

    let mut raw = cluster.raw(1).await;
    raw.send(b"AUTH secret\r\n").await;
    raw.expect("+OK\r\n").await;
    set_largest_value(&mut raw).await;
    cluster.shutdown().await;
}

/// Writes and reads a value of the largest size.
async fn set_largest_value(raw: &mut Raw) {
    let value = "v".repeat(1 << 20);
    let set = format!("*3\r\n$3\r\nSET\r\n$5\r\nlarge\r\n$1048576\r\n{value}\r\n");
    raw.send(set.as_bytes()).await;
    raw.expect("+OK\r\n").await;
    raw.send(b"GET large\r\n").await;
    raw.expect(&format!("$1048576\r\n{value}\r\n")).await;
    raw.send(b"APPEND large x\r\n").await;
    raw.expect("-ERR string exceeds maximum allowed size (1048576 bytes)\r\n")
        .await;
}

/// Concurrent large replies wait for the shared memory budget.
#[tokio::test(flavor = "multi_thread")]
async fn large_replies_share_memory_budget() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| settings.limits.buffer_bytes = 32 << 20);
    cluster.start(1).await;
    let mut raw = cluster.raw(1).await;
    set_largest_value(&mut raw).await;

    let mut readers = tokio::task::JoinSet::new();
    for _ in 0..30 {
        let mut raw = cluster.raw(1).await;
        readers.spawn(async move {
            raw.send(b"MGET large large large large\r\nGET large\r\n")
                .await;
            let value = format!("$1048576\r\n{}\r\n", "v".repeat(1 << 20));
            raw.expect(&format!("*4\r\n{}", value.repeat(5))).await;
        });
    }
    while let Some(read) = readers.join_next().await {
        read.unwrap();
    }

    let mget = format!("MGET{}\r\nPING\r\n", " large".repeat(20));
    raw.send(mget.as_bytes()).await;
    raw.expect("-ERR the values exceed 8388608 bytes; name fewer keys\r\n+PONG\r\n")
        .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_does_not_read_blocks_only_itself() {
    let cluster = Cluster::of(1).await;
    let mut raw = cluster.raw(1).await;
    set_largest_value(&mut raw).await;

    let mut stalled = cluster.raw(1).await;
    let gets = b"GET large\r\n".repeat(1_000);
    for _ in 0..100 {
        // The server stops reading from a client that does not read its replies.
        let sent = stalled.try_send(&gets);
        if tokio::time::timeout(Duration::from_millis(500), sent)
            .await
            .is_err()
        {
            break;
        }
    }

    assert_serving(&cluster).await;
    drop(stalled);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_request_does_not_delay_shutdown() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| settings.limits.shutdown_timeout = 10 * DEADLINE);
    cluster.start_all(1).await;
    let mut half = cluster.raw(1).await;
    half.send(b"*2\r\n$4\r\nECHO\r\n$1000\r\nabc").await;
    assert_serving(&cluster).await;
    tokio::time::timeout(DEADLINE, cluster.shutdown())
        .await
        .unwrap();
    assert_eq!(half.rest().await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_limited_and_closed_when_idle() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| {
        settings.limits.connections_max = 5;
        settings.limits.idle_timeout = Duration::from_millis(500);
    });
    cluster.start(1).await;

    let mut idle = Vec::new();
    for _ in 0..5 {
        let mut raw = cluster.raw(1).await;
        raw.send(b"PING\r\n").await;
        raw.expect("+PONG\r\n").await;
        idle.push(raw);
    }

    let mut beyond = cluster.raw(1).await;
    assert_eq!(
        beyond.rest().await,
        "-ERR max number of clients reached\r\n"
    );

    for mut raw in idle {
        assert_eq!(raw.rest().await, "");
    }
    assert_serving(&cluster).await;
    cluster.shutdown().await;
}

/// Regression: the server waited until the client read, and the client until the server did.
#[tokio::test(flavor = "multi_thread")]
async fn pipeline_that_is_sent_before_any_read_is_answered() {
    let cluster = Cluster::of(1).await;
    let mut raw = cluster.raw(1).await;
    set_largest_value(&mut raw).await;
    let mut raw = Raw::with_small_buffers(cluster.nodes[&1].client_address()).await;

    // The replies fill the buffers of the kernel in one direction, the later requests in the other.
    raw.send(&b"GET large\r\n".repeat(20)).await;
    let absent = format!("*2\r\n$3\r\nGET\r\n$1000\r\n{}\r\n", "k".repeat(1_000));
    raw.send(absent.repeat(7_000).as_bytes()).await;

    let value = format!("$1048576\r\n{}\r\n", "v".repeat(1 << 20));
    raw.expect(&value.repeat(20)).await;
    raw.expect(&"$-1\r\n".repeat(7_000)).await;
    cluster.shutdown().await;
}

/// The test runs on one thread, so that the subscriber gets the lines of all connections.
#[tokio::test]
async fn client_that_does_not_read_is_disconnected_and_logged() {
    let mut cluster = Cluster::default();
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
    let _subscribed = tracing::subscriber::set_default(subscriber.finish());
    cluster.configure =
        Box::new(|settings| settings.limits.send_timeout = Duration::from_millis(500));
    cluster.start(1).await;
    cluster
        .client(1)
        .await
        .run::<()>(&format!("SET large {}", "v".repeat(1 << 20)))
        .await;

    let node = &cluster.nodes[&1];
    let http = "GET /kv/large HTTP/1.1\r\nHost: localhost\r\n\r\n";
    for (lines, address, request) in [
        (1, node.client_address(), "GET large\r\n"),
        (2, node.http_address().unwrap(), http),
    ] {
        let mut stalled = Raw::with_small_buffers(address).await;
        stalled.send(request.repeat(100).as_bytes()).await;
        common::until("the line in the log", || async {
            let log = std::fs::read_to_string(log.path()).unwrap();
            (log.matches("it does not read its replies").count() == lines).then_some(())
        })
        .await;
        assert!(stalled.rest().await.len() < 100 << 20);
    }
    cluster.shutdown().await;
}
