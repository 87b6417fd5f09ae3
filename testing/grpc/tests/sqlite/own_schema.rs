//! The example on a database with a schema of which its code knows nothing.

use std::path::Path;

use raft_rocks_node::MachineTester;
use raft_rocks_testkit::scratch;
use rusqlite::Connection;
use rusqlite::types::Value;

use crate::example::{Database, FILE, open_reader};
use crate::{add_note, add_user, delete_user, nodes};

/// The deletion of a user deletes the newest notes too, whose ids must not be used again. The text
/// `bad` fails after its row is inserted, and `FAIL` does not undo that. `events` has a row for
/// each other command, so it shows a lost and a repeated one.
const SCHEMA: &str = "
    CREATE TABLE users (name TEXT PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE notes (id INTEGER PRIMARY KEY AUTOINCREMENT, user REFERENCES users, text TEXT);
    CREATE TABLE events (number INTEGER PRIMARY KEY AUTOINCREMENT, subject TEXT);
    CREATE INDEX events_by_subject ON events (subject);
    CREATE TRIGGER user_added AFTER INSERT ON users BEGIN
        INSERT INTO events VALUES (NULL, new.name);
    END;
    CREATE TRIGGER user_deleted BEFORE DELETE ON users BEGIN
        DELETE FROM notes WHERE user = old.name;
        INSERT INTO events VALUES (NULL, old.name);
    END;
    CREATE TRIGGER note_added AFTER INSERT ON notes BEGIN
        INSERT INTO events VALUES (NULL, new.id);
        SELECT RAISE(FAIL, 'bad text') WHERE new.text = 'bad';
    END;
";

/// Creates a database with that schema and an unusual page size, and opens the machine on it.
pub fn create(dir: &Path) -> Database {
    std::fs::create_dir_all(dir).unwrap();
    let connection = Connection::open(dir.join(FILE)).unwrap();
    connection
        .execute_batch(&format!("PRAGMA page_size = 1024; BEGIN; {SCHEMA} COMMIT"))
        .unwrap();
    drop(connection);
    Database::open(dir).unwrap()
}

/// Returns commands of which each adds one event. Each fifth deletes the newest notes.
pub fn commands(count: usize) -> Vec<Vec<u8>> {
    let command = |number: usize| {
        let user = format!("user {}", number / 5);
        match number % 5 {
            0 => add_user(&user),
            4 if number > 4 => delete_user(&user),
            2 => add_note(&user, "short"),
            1 => add_note("user 0", &format!("{number:03000}")),
            _ => add_note(&user, &format!("{number:0700}")),
        }
    };
    (0..count).map(command).collect()
}

/// Returns the schema and all rows, apart from the node's records. Checks the indexes too.
pub fn dump(dir: &Path) -> Vec<Vec<Value>> {
    let reader = open_reader(&dir.join(FILE)).unwrap();
    let rows = |query: &str| {
        let mut statement = reader.prepare(query).unwrap();
        let columns = 0..statement.column_count();
        let rows = statement.query_map([], |row| columns.clone().map(|at| row.get(at)).collect());
        Vec::<Vec<Value>>::from_iter(rows.unwrap().map(Result::unwrap))
    };
    assert_eq!(rows("PRAGMA integrity_check"), [[Value::Text("ok".into())]]);

    let mut dump = rows("SELECT type, name, sql FROM sqlite_schema ORDER BY name");
    for entry in dump.clone() {
        if let [Value::Text(kind), Value::Text(name), _] = entry.as_slice()
            && kind == "table"
            && !name.starts_with("raft")
        {
            dump.extend(rows(&format!("SELECT * FROM {name} ORDER BY 1")));
        }
    }
    dump
}

/// The snapshots follow a deletion of the newest notes, and each node then adds further ones.
#[test]
fn founder_joined_node_and_restored_backup_have_equal_dumps() {
    let root = scratch().unwrap();
    let [first, joined, restored, backup] =
        ["first", "joined", "restored", "backup"].map(|name| root.path().join(name));
    let commands = commands(33);
    let (earlier, later) = commands.split_at(20);

    let mut leader = nodes::bootstrap(&first, create(&first));
    nodes::apply(&mut leader, earlier);
    let mut learner = nodes::join(&mut leader, &joined, Database::open(&joined).unwrap());
    nodes::catch_up(&mut leader, &mut learner);
    let begun = learner.begin_backup();
    nodes::work(&mut learner);
    begun.write(&backup).unwrap();

    nodes::apply(&mut leader, &later[..3]);
    nodes::catch_up(&mut leader, &mut learner);
    assert_eq!(dump(&joined), dump(&first));

    nodes::apply(&mut leader, &later[3..]);
    nodes::catch_up(&mut leader, &mut learner);
    nodes::apply(&mut nodes::restore(&backup, &restored).unwrap(), later);

    let expected = dump(&first);
    assert!(expected.contains(&vec![Value::Text("events".into()), Value::Integer(33)]));
    assert_eq!(dump(&joined), expected);
    assert_eq!(dump(&restored), expected);
}

#[test]
fn refused_command_leaves_none_of_its_changes() {
    let [with_refusal, without] = [(); 2].map(|()| scratch().unwrap());
    let [user, bad, good] = [
        add_user("ada"),
        add_note("ada", "bad"),
        add_note("ada", "good"),
    ];

    let mut tester = MachineTester::new(create(with_refusal.path()));
    let outputs = tester.apply_batch(&[&user, &bad, &good]).unwrap();
    let mut control = MachineTester::new(create(without.path()));
    control.apply_batch(&[&user, &good]).unwrap();

    assert_eq!(outputs, [Ok(1), Err("bad text".into()), Ok(1)]);
    assert_eq!(dump(with_refusal.path()), dump(without.path()));
}
