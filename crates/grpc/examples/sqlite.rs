//! A replicated SQLite with users and their notes. The chapter "Data in another database" of the
//! book has the rules that it follows.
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

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_rocks_grpc::node::{Context, DataLocation, FrozenState, MachineResult, StateMachine};
use raft_rocks_grpc::{Consistency, Node, Options};
use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, ErrorCode, OpenFlags, params};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

/// The name of the database in the node's directory.
pub(crate) const FILE: &str = "data.sqlite";

/// The folders next to the database for the copy that a snapshot reads, and a restore writes.
const OUTGOING: &str = "sqlite-outgoing";
const INCOMING: &str = "sqlite-incoming";

/// The first bytes of each database file.
const MAGIC: &[u8] = b"SQLite format 3\0";

/// The growth of the WAL after which the node waits for readers, to empty it.
const WAL_GROWTH_BYTES_MAX: u64 = 8 << 20;
const WAIT_FOR_READERS: Duration = Duration::from_millis(100);
const WAIT_FOR_LOCKS: Duration = Duration::from_secs(5);

const SETTINGS: &str = "
    PRAGMA journal_mode = WAL;
    PRAGMA journal_size_limit = 4194304;
    PRAGMA synchronous = NORMAL;
    PRAGMA foreign_keys = ON;
";

/// All constraints are immediate, so a violation is found within its command.
const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS users (name TEXT PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS notes (
        id INTEGER PRIMARY KEY,
        user TEXT NOT NULL REFERENCES users,
        text TEXT NOT NULL
    );
    CREATE INDEX IF NOT EXISTS notes_by_user ON notes (user);
    CREATE TABLE IF NOT EXISTS raft (id INTEGER PRIMARY KEY, applied INTEGER, syncs INTEGER);
    INSERT OR IGNORE INTO raft VALUES (0, 0, 0);
    CREATE TABLE IF NOT EXISTS raft_history (id INTEGER PRIMARY KEY, history_id INTEGER);
    INSERT OR IGNORE INTO raft_history VALUES (0, NULL);
";

/// Lists all tables but those for the records of this program and of SQLite. The shadow tables of a
/// virtual table have rows even if it is empty.
const DATA_TABLES: &str = "
    SELECT name FROM pragma_table_list WHERE type IN ('table', 'virtual')
    AND name NOT IN ('raft', 'raft_history') AND name NOT GLOB 'sqlite_*'
";

/// Each command has fixed statements. Arbitrary SQL could call `random()` or read the clock.
#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    AddUser { name: String },
    DeleteUser { name: String },
    AddNote { user: String, text: String },
}

/// The number of changed rows, or the text of a violated constraint.
pub(crate) type Output = Result<usize, String>;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A row in the snapshots of earlier versions, which stores and backups can still have.
#[derive(Deserialize)]
enum Row {
    User(String),
    Note(i64, String, String),
}

/// Invariants:
/// 1. Each transaction that changes the data also records its log index and the history id.
/// 2. A transaction is open only from the first command of a batch to the end of that batch.
/// 3. No other process changes the database from the open on, or `initial_index` could be outdated.
pub(crate) struct Database {
    path: PathBuf,
    connection: Connection,
    /// The recorded values at the time of the open.
    initial_index: u64,
    initial_history_id: Option<u64>,
    /// The smallest size of the WAL since the last attempt to empty it.
    wal_bytes: u64,
    _lock: File,
}

impl Database {
    pub fn open(dir: &Path) -> MachineResult<Database> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let _lock = File::create(dir.join("data.lock"))?;
        _lock
            .try_lock()
            .map_err(|error| format!("cannot lock {}: {error}; stop its node", dir.display()))?;

        // SQLite gives the mode of this file to its WAL too.
        let path = dir.join(FILE);
        if !path.try_exists()? {
            let mut options = File::options();
            options.create(true).append(true).mode(0o600).open(&path)?;
        }

        // A kill can leave a copy behind.
        drop(Scratch::next_to(&path, OUTGOING));
        drop(Scratch::next_to(&path, INCOMING));

        let connection = open_writer(&path)?;
        connection.execute_batch(SCHEMA)?;

        let query = "SELECT history_id FROM raft_history";
        let history_id: Option<i64> = connection.query_row(query, [], |row| row.get(0))?;
        Ok(Database {
            initial_index: applied_index(&connection)?,
            initial_history_id: history_id.map(i64::cast_unsigned),
            wal_bytes: 0,
            path,
            connection,
            _lock,
        })
    }

    fn execute(&self, statement: &str, values: impl rusqlite::Params) -> rusqlite::Result<usize> {
        self.connection.prepare_cached(statement)?.execute(values)
    }

    /// Runs the statements of a command.
    fn run(&self, command: Command) -> rusqlite::Result<usize> {
        match command {
            Command::AddUser { name } => self.execute("INSERT INTO users VALUES (?)", [name]),
            Command::DeleteUser { name } => {
                self.execute("DELETE FROM users WHERE name = ?", [name])
            }
            Command::AddNote { user, text } => {
                self.execute("INSERT INTO notes VALUES (NULL, ?, ?)", [user, text])
            }
        }
    }

    /// Empties a WAL that a restore or overlapping readers have inflated. If a reader takes too
    /// long, the next attempt follows after further growth.
    fn trim_wal(&mut self) -> MachineResult<()> {
        let wal = format!("{}-wal", self.connection.path().unwrap_or_default());
        let wal_bytes = || fs::metadata(&wal).map_or(0, |file| file.len());

        let bytes = wal_bytes();
        self.wal_bytes = self.wal_bytes.min(bytes);
        if bytes - self.wal_bytes > WAL_GROWTH_BYTES_MAX {
            self.connection.busy_timeout(WAIT_FOR_READERS)?;
            self.connection
                .execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")?;
            self.connection.busy_timeout(WAIT_FOR_LOCKS)?;
            self.wal_bytes = wal_bytes();
        }
        Ok(())
    }

    /// Replaces the database by the one in `file`, in one transaction.
    fn restore_file(&mut self, mut file: impl Read, context: &Context) -> MachineResult<()> {
        let scratch = Scratch::next_to(&self.path, INCOMING);
        let path = scratch.create()?;
        io::copy(&mut file, &mut File::create(&path)?)?;

        // The copy gets its index first, so that it arrives together with the data.
        let copy = open_copy(&path)?;
        copy.execute_batch(SCHEMA)?;
        record(&copy, context)?;

        // A new node may lack the page size of its cluster, which cannot change in WAL mode.
        if page_size(&copy)? != page_size(&self.connection)? {
            leave_wal_mode(&self.connection)?;
        }
        copy_pages(&copy, &mut self.connection, || Ok(()))?;

        // A connection keeps its text encoding, and the copy may have brought another one.
        self.connection = open_writer(&self.path)?;
        Ok(())
    }

    fn restore_rows(&self, rows: impl Read, context: &Context) -> MachineResult<()> {
        self.connection
            .execute_batch("BEGIN IMMEDIATE; DELETE FROM notes; DELETE FROM users")?;

        for row in serde_json::Deserializer::from_reader(rows).into_iter() {
            match row? {
                Row::User(name) => self.execute("INSERT INTO users VALUES (?)", [name])?,
                Row::Note(id, user, text) => self.execute(
                    "INSERT INTO notes VALUES (?, ?, ?)",
                    params![id, user, text],
                )?,
            };
        }

        record(&self.connection, context)?;
        Ok(self.connection.execute_batch("COMMIT")?)
    }
}

impl StateMachine for Database {
    type Output = Output;

    fn location(&self) -> DataLocation {
        DataLocation::External {
            applied_index: self.initial_index,
        }
    }

    fn history_id(&self) -> Option<u64> {
        self.initial_history_id
    }

    fn has_data(&self, _: &Context) -> MachineResult<bool> {
        let mut tables = self.connection.prepare(DATA_TABLES)?;
        for name in tables.query_map([], |row| row.get::<_, String>(0))? {
            let query = format!("SELECT 1 FROM \"{}\"", name?.replace('"', "\"\""));
            if self.connection.prepare(&query)?.exists([])? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        serde_json::from_slice::<Command>(command)?;
        Ok(())
    }

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<Output> {
        if self.connection.is_autocommit() {
            self.execute("BEGIN IMMEDIATE", [])?;
        }

        self.execute("SAVEPOINT command", [])?;
        let output = match self.run(serde_json::from_slice(command)?) {
            Ok(changed_rows) => Ok(changed_rows),
            // Every node finds the same violation.
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) => {
                self.execute("ROLLBACK TO command", [])?;
                Err(error.to_string())
            }
            // Any other error is local, such as a full disk. As an output, it would let this node
            // skip a command that the others have applied.
            Err(error) => return Err(error.into()),
        };

        self.execute("RELEASE command", [])?;
        Ok(output)
    }

    fn end_batch(&mut self, context: &Context) -> MachineResult<()> {
        // The commit needs no sync, because the node can apply these commands again.
        record(&self.connection, context)?;
        self.execute("COMMIT", [])?;
        self.trim_wal()
    }

    fn sync(&mut self, index: u64) -> MachineResult<bool> {
        // This commit syncs the whole WAL. SQLite 3.53 would skip one that changes no byte, and
        // with it the sync, so the counter has to grow.
        self.connection.execute_batch("PRAGMA synchronous = FULL")?;
        let update = "UPDATE raft SET applied = ?, syncs = syncs + 1";
        self.execute(update, [i64::try_from(index)?])?;

        self.connection
            .execute_batch("PRAGMA synchronous = NORMAL")?;
        Ok(true)
    }

    fn freeze(&mut self, _: &Context) -> MachineResult<Option<FrozenState>> {
        // `BEGIN` alone fixes no state. The transaction sees the data from its first read.
        let reader = open_reader(&self.path)?;
        reader.execute_batch("BEGIN")?;
        applied_index(&reader)?;

        let path = self.path.clone();
        Ok(Some(Box::new(move |out| write_file(reader, &path, out))))
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        write_file(open_reader(&self.path)?, &self.path, out)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        let mut start = Vec::new();
        snapshot.take(MAGIC.len() as u64).read_to_end(&mut start)?;

        let whole = start.as_slice().chain(snapshot);
        if start == MAGIC {
            self.restore_file(whole, context)?;
        } else {
            self.restore_rows(whole, context)?;
        }
        self.trim_wal()
    }
}

fn open_writer(path: &Path) -> rusqlite::Result<Connection> {
    let connection = Connection::open(path)?;
    connection.execute_batch(SETTINGS)?;
    Ok(connection)
}

pub(crate) fn open_reader(path: &Path) -> rusqlite::Result<Connection> {
    Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY)
}

/// Opens a temporary database, which need not survive a crash.
fn open_copy(path: &Path) -> rusqlite::Result<Connection> {
    let copy = Connection::open(path)?;
    copy.execute_batch("PRAGMA synchronous = OFF; PRAGMA journal_mode = OFF")?;
    Ok(copy)
}

fn applied_index(connection: &Connection) -> MachineResult<u64> {
    let index: i64 = connection.query_row("SELECT applied FROM raft", [], |row| row.get(0))?;
    Ok(index.try_into()?)
}

fn page_size(connection: &Connection) -> rusqlite::Result<i64> {
    connection.query_row("PRAGMA page_size", [], |row| row.get(0))
}

fn leave_wal_mode(connection: &Connection) -> MachineResult<()> {
    match connection.execute_batch("PRAGMA journal_mode = DELETE") {
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => {
            let reason = "the database needs the page size of its cluster, which another open \
                          connection prevents; close that, even if it is idle, and start again";
            Err(reason.into())
        }
        result => Ok(result?),
    }
}

/// Records the index that the data has reached, and the history to which that index refers.
fn record(connection: &Connection, context: &Context) -> MachineResult<()> {
    let mut update = connection.prepare_cached("UPDATE raft SET applied = ?")?;
    update.execute([i64::try_from(context.index())?])?;

    let mut update = connection.prepare_cached("UPDATE raft_history SET history_id = ?")?;
    update.execute([context.history_id().map(u64::cast_signed)])?;
    Ok(())
}

/// Writes the whole database at `path` as a file, in the state that `reader` sees.
fn write_file(reader: Connection, path: &Path, out: &mut dyn Write) -> MachineResult<()> {
    let scratch = Scratch::next_to(path, OUTGOING);
    let copy = scratch.create()?;

    // A flush fails once the node no longer needs the snapshot.
    let copied = open_copy(&copy)
        .map_err(Into::into)
        .and_then(|mut copy| copy_pages(&reader, &mut copy, || out.flush()));
    copied.map_err(mark_full_disk)?;
    drop(reader);

    io::copy(&mut File::open(copy)?, out)?;
    Ok(())
}

/// Gives a lack of space the kind of error after which the node postpones a snapshot, and continues.
///
/// SQLite reports a full quota only as a failed write. Any such failure here is of the disposable
/// copy, so it is safe to try again.
fn mark_full_disk(error: Failure) -> Failure {
    let code = error
        .downcast_ref()
        .and_then(rusqlite::Error::sqlite_error)
        .map(|sqlite| sqlite.extended_code);
    if let Some(rusqlite::ffi::SQLITE_FULL | rusqlite::ffi::SQLITE_IOERR_WRITE) =
        code.map(i32::from)
    {
        return io::Error::new(io::ErrorKind::StorageFull, error).into();
    }
    error
}

/// Replaces a database by another one with SQLite's backup, which is one transaction.
fn copy_pages(
    from: &Connection,
    to: &mut Connection,
    mut check_is_needed: impl FnMut() -> io::Result<()>,
) -> MachineResult<()> {
    let backup = Backup::new(from, to)?;
    loop {
        match backup.step(1024)? {
            StepResult::Done => return Ok(()),
            StepResult::More => check_is_needed()?,
            _ => return Err("the database is locked; stop the other program that uses it".into()),
        }
    }
}

/// A private folder for a copy of the database. The drop deletes it.
struct Scratch(PathBuf);

impl Scratch {
    fn next_to(database: &Path, name: &str) -> Scratch {
        Scratch(database.with_file_name(name))
    }

    /// Creates the folder, and returns the path for the copy.
    fn create(&self) -> io::Result<PathBuf> {
        DirBuilder::new().mode(0o700).create(&self.0)?;
        Ok(self.0.join(FILE))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // The folder may not exist. If it remains, the next `create` fails.
        let _ = fs::remove_dir_all(&self.0);
    }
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
