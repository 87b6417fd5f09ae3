//! The example on databases that were written before their node started.

use std::fs;
use std::path::Path;

use raft_rocks_node::{DurableNode, ErrorKind};
use raft_rocks_testkit::scratch;
use rusqlite::Connection;

use crate::example::{Database, FILE};
use crate::nodes;

/// Runs statements as another program, and opens the machine on the result.
fn prepared(dir: &Path, statements: &str) -> Database {
    fs::create_dir_all(dir).unwrap();
    let connection = Connection::open(dir.join(FILE)).unwrap();
    connection.execute_batch(statements).unwrap();
    drop(connection);
    Database::open(dir).unwrap()
}

#[track_caller]
fn assert_refused<T>(result: raft_rocks_node::Result<T>, words: &str) {
    let error = result.map(drop).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    assert!(error.to_string().contains(words), "{error}");
}

#[test]
fn row_in_any_table_prevents_a_join_and_an_empty_table_does_not() {
    for (name, definition) in [
        ("orders", "TABLE orders (text)"),
        ("notes", "TABLE notes (text, user)"),
        ("raft_trips", "TABLE raft_trips (text)"),
        (r#"[a "b"]"#, r#"TABLE [a "b"] (text)"#),
        ("words", "VIRTUAL TABLE words USING fts5(text)"),
    ] {
        let dir = scratch().unwrap();
        let storage = nodes::open_store(dir.path()).unwrap();
        let check = |sql: String| DurableNode::check_join(&storage, &prepared(dir.path(), &sql));

        check(format!("CREATE {definition}; ANALYZE")).unwrap();
        let with_row = check(format!("INSERT INTO {name} (text) VALUES ('x')"));
        assert_refused(with_row, "a join would replace");
    }
}
