//! The Redis commands on one node.

use raft_rocks_server::testing::{InProcess, exchange};

use crate::harness::{array, assert_error, assert_reply, bulk, http};

#[test]
fn string_commands_behave_like_redis() {
    let cluster = InProcess::of(1, "");
    let node = &cluster.nodes[0];

    for (line, expected) in [
        ("GET colour", "$-1\r\n"),
        ("set colour blue", "+OK\r\n"),
        ("GET colour", "$4\r\nblue\r\n"),
        ("INCR count", ":1\r\n"),
        ("INCRBY count -3", ":-2\r\n"),
        ("GET count", "$2\r\n-2\r\n"),
        ("EXISTS colour colour size", ":2\r\n"),
        ("KEYS co*", &array(&["colour", "count"])),
        ("KEYS c?l[a-z]*", &array(&["colour"])),
        ("DEL colour colour size", ":1\r\n"),
        ("EXISTS colour", ":0\r\n"),
        (&array(&["SET", "", "a\r\n\0"]), "+OK\r\n"),
        (&array(&["GET", ""]), &bulk("a\r\n\0")),
    ] {
        assert_reply(node, line, expected);
    }
}

#[test]
fn refused_commands_change_nothing_and_keep_the_connection() {
    let cluster = InProcess::of(1, "");
    let node = &cluster.nodes[0];
    let largest = i64::MAX.to_string();
    node.ask(&format!("SET padded 01\r\nSET largest {largest}"));

    for (line, part) in [
        ("INCR padded", "not an integer"),
        ("INCR largest", "overflow"),
        ("INCRBY other one", "not an integer"),
        ("SET other value EX 1", "no options"),
        ("SET other", "wrong number of arguments"),
        ("LPUSH other value", "unknown command 'LPUSH'"),
        ("SELECT 1", "out of range"),
        ("AUTH secret", "no users"),
        ("HELLO 4", "-NOPROTO"),
    ] {
        assert_error(node, line, part);
    }

    let expected = bulk("01") + &bulk(&largest) + ":0\r\n";
    assert_reply(node, "GET padded\r\nGET largest\r\nEXISTS other", &expected);
    // The name of a command cannot end its error early.
    assert_eq!(node.ask(&array(&["A\r\n+B"])).unwrap().lines().count(), 1);
    assert_error(node, &array(&["\u{1b}[2J"]), r"'\u001b[2J'");
}

#[test]
fn commands_of_connecting_clients_are_answered() {
    let cluster = InProcess::of(1, "");
    let node = &cluster.nodes[0];

    for (line, expected) in [
        ("PING", "+PONG\r\n"),
        ("PING a\r\nECHO b", "$1\r\na\r\n$1\r\nb\r\n"),
        ("SELECT 0", "+OK\r\n"),
        ("CLIENT SETINFO lib-name test", "+OK\r\n"),
        ("COMMAND DOCS", "*0\r\n"),
        ("CONFIG GET save", &array(&["save", ""])),
    ] {
        assert_reply(node, line, expected);
    }

    let version_2 = node.ask("HELLO\r\nGET absent").unwrap();
    assert!(version_2.starts_with("*8\r\n") && version_2.ends_with("$-1\r\n"));
    let version_3 = node.ask("HELLO 3 SETNAME a\r\nGET absent").unwrap();
    assert!(version_3.starts_with("%4\r\n") && version_3.ends_with("\r\n_\r\n"));
}

#[test]
fn pipeline_is_executed_in_order() {
    let cluster = InProcess::of(1, "");

    let mut lines = String::new();
    let mut expected = String::new();
    for round in 0..100 {
        let sum = round + 1;
        lines += &format!("SET n {round}\r\nINCR n\r\nGET n\r\nEXISTS n\r\nDEL n\r\nGET n\r\n");
        expected += &format!(
            "+OK\r\n:{sum}\r\n{}:1\r\n:1\r\n$-1\r\n",
            bulk(&sum.to_string())
        );
    }

    assert_reply(&cluster.nodes[0], &lines, &expected);
}

#[test]
fn consecutive_writes_share_a_log_entry() {
    let cluster = InProcess::of(1, "");
    let node = &cluster.nodes[0];
    let last_index = || http(node, "GET /cluster", "").json()["node"]["last_index"].as_u64();

    let replies = node.ask(&"INCR n\r\n".repeat(100)).unwrap();

    assert!(replies.ends_with(":100\r\n"), "{replies}");
    assert!(last_index().unwrap() < 10);
}

/// Regression: a client that had connected again within its transaction was told at `EXEC` that the
/// transaction was refused, although the commands on the new connection had been applied.
#[test]
fn exec_without_multi_says_that_earlier_commands_were_executed() {
    let cluster = InProcess::of(1, "");

    let replies = cluster.nodes[0].ask("INCR n\r\nEXEC\r\nGET n").unwrap();

    assert!(replies.contains("executed one by one"), "{replies}");
    assert!(replies.ends_with(&bulk("1")), "{replies}");
}

#[test]
fn multi_and_quit_end_the_connection_before_later_commands() {
    let cluster = InProcess::of(1, "");
    let node = &cluster.nodes[0];
    let send = |lines: &str| exchange(&node.redis, lines.as_bytes()).unwrap();

    let replies = send("SET before 1\r\nMULTI\r\nSET inside 1\r\nEXEC\r\n");
    let replies = Vec::from_iter(replies.lines());
    assert_eq!(replies.len(), 4, "{replies:?}");
    for reply in &replies[1..] {
        assert!(reply.starts_with("-ERR") && reply.contains("transaction=False"));
    }

    // Most of this transaction arrives after the refusal.
    let long = format!("MULTI\r\n{}EXEC\r\n", "SET inside 1\r\n".repeat(20_000));
    assert_eq!(send(&long).matches("transaction=False").count(), 20_002);
    assert!(send("MULTI\r\n").starts_with("-ERR"));

    assert_eq!(send("QUIT\r\nSET after 1\r\n"), "+OK\r\n");
    assert_reply(node, "KEYS *", &array(&["before"]));
}
