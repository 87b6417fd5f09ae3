//! The example on databases that were written before their node started.

use std::fs;
use std::path::Path;

use raft_rocks_node::{DurableNode, ErrorKind, MachineTester};
use raft_rocks_testkit::scratch;
use rusqlite::Connection;

use crate::example::{Database, FILE, open_reader};
use crate::{add_user, nodes, tables};

const ONE_USER: &str =
    "CREATE TABLE users (name TEXT PRIMARY KEY); INSERT INTO users VALUES ('old')";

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

fn restart(store: &Path, id: u64, data: &Path) -> raft_rocks_node::Result<DurableNode<Database>> {
    let storage = nodes::open_store(store).unwrap();
    let database = Database::open(data).unwrap();
    DurableNode::restart(storage, nodes::config("first", id), database)
}

#[test]
fn member_refuses_rows_without_an_index_and_rebuilds_an_empty_database() {
    let root = scratch().unwrap();
    let [first, joined, plain] = ["first", "joined", "plain"].map(|name| root.path().join(name));
    drop(prepared(&plain, ONE_USER));
    let mut leader = nodes::bootstrap(&first, prepared(&first, ONE_USER));

    // The join is interrupted before its snapshot.
    drop(nodes::join(
        &mut leader,
        &joined,
        Database::open(&joined).unwrap(),
    ));
    assert_refused(restart(&joined, 2, &plain), "move the data aside");
    let mut learner = restart(&joined, 2, &joined).unwrap();
    nodes::apply(&mut leader, &[add_user("ada")]);
    nodes::catch_up(&mut leader, &mut learner);
    drop((leader, learner));

    for (id, store) in [(1, &first), (2, &joined)] {
        assert_refused(restart(store, id, &plain), "move the data aside");
        assert_eq!(tables(&plain), r#"{"User":"old"}"#);

        let empty = root.path().join(id.to_string());
        nodes::work(&mut restart(store, id, &empty).unwrap());
        assert_eq!(tables(&empty), r#"{"User":"ada"}{"User":"old"}"#);
    }
}

/// A file in the place of its folder makes the restore fail that would record the first index.
#[test]
fn founder_continues_after_a_failure_before_its_first_index() {
    let dir = scratch().unwrap();
    let obstacle = dir.path().join("sqlite-incoming");
    let database = prepared(dir.path(), ONE_USER);
    fs::write(&obstacle, "").unwrap();
    let storage = nodes::open_store(dir.path()).unwrap();
    assert!(DurableNode::bootstrap(storage, nodes::config("first", 1), database, &[1]).is_err());
    fs::remove_file(obstacle).unwrap();

    let mut node = restart(dir.path(), 1, dir.path()).unwrap();
    nodes::apply(&mut node, &[add_user("ada")]);

    assert_eq!(tables(dir.path()), r#"{"User":"ada"}{"User":"old"}"#);
}

#[test]
fn database_of_a_cluster_without_commands_is_refused_by_another() {
    let [idle, busy] = [(); 2].map(|()| scratch().unwrap());
    drop(nodes::bootstrap(
        idle.path(),
        prepared(idle.path(), ONE_USER),
    ));
    let mut node = nodes::bootstrap(busy.path(), prepared(busy.path(), ONE_USER));
    nodes::apply(&mut node, &[add_user("ada")]);
    drop(node);

    assert_refused(restart(busy.path(), 1, idle.path()), "another cluster");
    restart(idle.path(), 1, idle.path()).unwrap();
}

#[test]
fn restore_brings_another_text_encoding() {
    for settings in ["", "PRAGMA page_size = 8192;"] {
        let [source, target] = [(); 2].map(|()| scratch().unwrap());
        let statements = format!("{settings} PRAGMA encoding = 'UTF-16le'; {ONE_USER}");
        let snapshot = MachineTester::new(prepared(source.path(), &statements)).snapshot();
        let mut tester = MachineTester::new(Database::open(target.path()).unwrap());

        tester.restore(&snapshot.unwrap()).unwrap();
        tester.apply(add_user("ada")).unwrap().unwrap();

        assert_eq!(tables(target.path()), r#"{"User":"ada"}{"User":"old"}"#);
    }
}

#[test]
fn restore_names_the_idle_connection_that_prevents_another_page_size() {
    let [source, target] = [(); 2].map(|()| scratch().unwrap());
    let statements = format!("PRAGMA page_size = 8192; {ONE_USER}");
    let source = MachineTester::new(prepared(source.path(), &statements)).snapshot();
    let snapshot = source.unwrap();
    let restore = || MachineTester::new(Database::open(target.path()).unwrap()).restore(&snapshot);

    drop(Database::open(target.path()).unwrap());
    let idle = open_reader(&target.path().join(FILE)).unwrap();
    idle.execute_batch("SELECT * FROM users").unwrap();
    let error = restore().unwrap_err();
    assert!(error.to_string().contains("page size"), "{error}");

    drop(idle);
    restore().unwrap();
    assert_eq!(tables(target.path()), r#"{"User":"old"}"#);
}

#[test]
fn database_of_a_lost_cluster_founds_a_new_one_after_the_step_that_the_error_names() {
    let [data, lost, new] = [(); 3].map(|()| scratch().unwrap());
    let open = || Database::open(data.path()).unwrap();
    nodes::apply(
        &mut nodes::bootstrap(lost.path(), open()),
        &[add_user("old")],
    );

    let storage = nodes::open_store(new.path()).unwrap();
    let refused = DurableNode::bootstrap(storage, nodes::config("first", 1), open(), &[1]);
    assert_refused(refused, "set its applied index to 0");

    let database = prepared(data.path(), "UPDATE raft SET applied = 0");
    drop(nodes::bootstrap(new.path(), database));
    assert_refused(restart(lost.path(), 1, data.path()), "another cluster");

    let mut node = restart(new.path(), 1, data.path()).unwrap();
    nodes::apply(&mut node, &[add_user("ada")]);
    assert_eq!(tables(data.path()), r#"{"User":"ada"}{"User":"old"}"#);
}
