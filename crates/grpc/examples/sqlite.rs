//! A replicated SQLite with users and their notes. The chapter "Data in another database" of the
//! book walks through this file.
//!
//! Run it in three terminals, and type `init` in one of them:
//!
//! ```sh
//! cargo run -p raft-rocks-grpc --example sqlite data/1 1 127.0.0.1:7001 127.0.0.1:700{1,2,3}
//! cargo run -p raft-rocks-grpc --example sqlite data/2 2 127.0.0.1:7002 127.0.0.1:700{1,2,3}
//! cargo run -p raft-rocks-grpc --example sqlite data/3 3 127.0.0.1:7003 127.0.0.1:700{1,2,3}
//! ```
//!
//! Then try `user ada`, `note ada hello`, `notes ada`, `delete ada` and `backup DIR`.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use raft_rocks_grpc::node::{Context, DataLocation, FrozenState, MachineResult, StateMachine};
use raft_rocks_grpc::{Consistency, Node, Options};
use rusqlite::{Connection, ErrorCode, OpenFlags, params};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

/// The name of the database in the node's directory.
pub(crate) const FILE: &str = "data.sqlite";

/// All constraints are immediate, so a violation undoes only its own statement.
const SCHEMA: &str = "
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    PRAGMA foreign_keys = ON;
    CREATE TABLE IF NOT EXISTS users (name TEXT PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS notes (
        id INTEGER PRIMARY KEY,
        user TEXT NOT NULL REFERENCES users,
        text TEXT NOT NULL
    );
    CREATE INDEX IF NOT EXISTS notes_by_user ON notes (user);
    CREATE TABLE IF NOT EXISTS raft (id INTEGER PRIMARY KEY, applied INTEGER, syncs INTEGER);
    INSERT OR IGNORE INTO raft VALUES (0, 0, 0);
";

/// Each command has one fixed statement. Arbitrary SQL could call `random()` or read the clock.
#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    AddUser { name: String },
    DeleteUser { name: String },
    AddNote { user: String, text: String },
}

/// The number of changed rows, or the text of a violated constraint.
pub(crate) type Output = Result<usize, String>;

/// A row in a snapshot.
#[derive(Serialize, Deserialize)]
enum Row {
    User(String),
    Note(i64, String, String),
}

/// Invariants:
/// 1. Each transaction that changes the data also records its log index.
/// 2. A transaction is open only from the first command of a batch to the end of that batch.
/// 3. No other process changes the database from the open on, or `initial_index` could be outdated.
pub(crate) struct Database {
    path: PathBuf,
    connection: Connection,
    /// The recorded index at the time of the open.
    initial_index: u64,
    _lock: File,
}

impl Database {
    pub fn open(dir: &Path) -> MachineResult<Database> {
        std::fs::create_dir_all(dir)?;
        let _lock = File::create(dir.join("data.lock"))?;
        _lock
            .try_lock()
            .map_err(|error| format!("cannot lock {}: {error}; stop its node", dir.display()))?;

        let path = dir.join(FILE);
        let connection = Connection::open(&path)?;
        connection.execute_batch(SCHEMA)?;

        Ok(Database {
            initial_index: applied_index(&connection)?,
            path,
            connection,
            _lock,
        })
    }

    fn execute(&self, statement: &str, values: impl rusqlite::Params) -> rusqlite::Result<usize> {
        self.connection.prepare_cached(statement)?.execute(values)
    }

    /// Ends the open transaction, whose changes are those up to `index`. It needs no sync, because
    /// the node can apply these commands again.
    fn commit(&self, index: u64) -> MachineResult<()> {
        self.execute("UPDATE raft SET applied = ?", [i64::try_from(index)?])?;
        self.execute("COMMIT", [])?;
        Ok(())
    }
}

impl StateMachine for Database {
    type Output = Output;

    fn location(&self) -> DataLocation {
        DataLocation::External {
            applied_index: self.initial_index,
        }
    }

    fn has_data(&self, _: &Context) -> MachineResult<bool> {
        // Each note has a user.
        let query = "SELECT EXISTS (SELECT * FROM users)";
        Ok(self.connection.query_row(query, [], |row| row.get(0))?)
    }

    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        serde_json::from_slice::<Command>(command)?;
        Ok(())
    }

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<Output> {
        if self.connection.is_autocommit() {
            self.execute("BEGIN IMMEDIATE", [])?;
        }

        let result = match serde_json::from_slice(command)? {
            Command::AddUser { name } => self.execute("INSERT INTO users VALUES (?)", [name]),
            Command::DeleteUser { name } => {
                self.execute("DELETE FROM users WHERE name = ?", [name])
            }
            Command::AddNote { user, text } => {
                self.execute("INSERT INTO notes VALUES (NULL, ?, ?)", [user, text])
            }
        };

        match result {
            Ok(changed_rows) => Ok(Ok(changed_rows)),
            // Every node finds the same violation.
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) => {
                Ok(Err(error.to_string()))
            }
            // Any other error is local, such as a full disk. As an output, it would let this node
            // skip a command that the others have applied.
            Err(error) => Err(error.into()),
        }
    }

    fn end_batch(&mut self, context: &Context) -> MachineResult<()> {
        self.commit(context.index())
    }

    fn sync(&mut self, index: u64) -> MachineResult<bool> {
        // This commit syncs the whole WAL. SQLite 3.53 would skip one that changes no byte, and
        // with it the sync, so the counter has to grow.
        self.connection.execute_batch("PRAGMA synchronous = FULL")?;
        self.execute("BEGIN IMMEDIATE", [])?;
        self.execute("UPDATE raft SET syncs = syncs + 1", [])?;
        self.commit(index)?;

        self.connection
            .execute_batch("PRAGMA synchronous = NORMAL")?;
        Ok(true)
    }

    fn freeze(&mut self, _: &Context) -> MachineResult<Option<FrozenState>> {
        // `BEGIN` alone fixes no state. The transaction sees the data from its first read.
        let reader = open_reader(&self.path)?;
        reader.execute_batch("BEGIN")?;
        applied_index(&reader)?;

        Ok(Some(Box::new(move |out| write_rows(&reader, out))))
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        write_rows(&self.connection, out)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        self.connection
            .execute_batch("BEGIN IMMEDIATE; DELETE FROM notes; DELETE FROM users")?;

        for row in serde_json::Deserializer::from_reader(snapshot).into_iter() {
            match row? {
                Row::User(name) => self.execute("INSERT INTO users VALUES (?)", [name])?,
                Row::Note(id, user, text) => self.execute(
                    "INSERT INTO notes VALUES (?, ?, ?)",
                    params![id, user, text],
                )?,
            };
        }
        self.commit(context.index())
    }
}

pub(crate) fn open_reader(path: &Path) -> rusqlite::Result<Connection> {
    Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY)
}

fn applied_index(connection: &Connection) -> MachineResult<u64> {
    let index: i64 = connection.query_row("SELECT applied FROM raft", [], |row| row.get(0))?;
    Ok(index.try_into()?)
}

/// Writes all rows in a fixed order, each after those that it refers to.
pub(crate) fn write_rows(connection: &Connection, out: &mut dyn Write) -> MachineResult<()> {
    let mut users = connection.prepare("SELECT name FROM users ORDER BY name")?;
    let users = users.query_map([], |row| Ok(Row::User(row.get(0)?)))?;

    let mut notes = connection.prepare("SELECT id, user, text FROM notes ORDER BY id")?;
    let notes = notes.query_map([], |row| {
        Ok(Row::Note(row.get(0)?, row.get(1)?, row.get(2)?))
    })?;

    for row in users.chain(notes) {
        out.write_all(&serde_json::to_vec(&row?)?)?;
    }
    Ok(())
}

/// Returns the notes of a user, including all that were acknowledged before the call.
async fn read_notes(node: &Node<Database>, user: String) -> MachineResult<Vec<String>> {
    // The node has committed its last batch before a query runs, so any connection sees it.
    let path = node.query(Consistency::Linearizable, |database, _| {
        database.path.clone()
    });
    let path = path.await?;

    let read = tokio::task::spawn_blocking(move || {
        let reader = open_reader(&path)?;
        let mut notes = reader.prepare("SELECT text FROM notes WHERE user = ? ORDER BY id")?;
        notes
            .query_map([user], |row| row.get(0))?
            .collect::<Result<_, _>>()
    });
    Ok(read.await??)
}

#[tokio::main]
async fn main() -> MachineResult<()> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let arguments = Vec::from_iter(std::env::args());
    let [_, dir, number, address, seeds @ ..] = arguments.as_slice() else {
        return Err("usage: sqlite DIR NUMBER ADDRESS SEED...".into());
    };

    let mut options = Options::new(address).number(number.parse()?).seeds(seeds);
    if let Ok(survivor) = std::env::var("FORCE_NEW_CLUSTER") {
        options = options.force_new_cluster(survivor);
    }
    if let Ok(count) = std::env::var("KEPT_ENTRIES") {
        let count = count.parse()?;
        options = options.node_config(|config| config.kept_entries = Some(count));
    }
    let node = Node::start(dir, Database::open(dir.as_ref())?, options).await?;

    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        println!("{:?}", respond(&node, &line).await);
    }
    Ok(node.shutdown().await?)
}

async fn respond(node: &Node<Database>, line: &str) -> MachineResult<String> {
    let command = match Vec::from_iter(line.splitn(3, ' ')).as_slice() {
        ["init"] => return Ok(node.init().await.map(|()| "created".into())?),
        ["backup", dir] => return Ok(node.backup(dir).await.map(|()| "written".into())?),
        ["notes", user] => return Ok(read_notes(node, user.to_string()).await?.join(", ")),
        ["user", name] => Command::AddUser {
            name: name.to_string(),
        },
        ["delete", name] => Command::DeleteUser {
            name: name.to_string(),
        },
        ["note", user, text] => Command::AddNote {
            user: user.to_string(),
            text: text.to_string(),
        },
        _ => {
            let usage = "expected init, user NAME, delete NAME, note NAME TEXT, notes NAME or \
                         backup DIR";
            return Err(usage.into());
        }
    };

    match node.propose(serde_json::to_vec(&command)?).await? {
        Ok(changed_rows) => Ok(format!("changed rows: {changed_rows}")),
        Err(violation) => Ok(format!("refused: {violation}")),
    }
}
