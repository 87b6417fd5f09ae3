//! The example of a replicated SQLite.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may panic"
)]

mod batches;
#[path = "../../../../crates/grpc/examples/sqlite.rs"]
#[allow(dead_code, reason = "the program is tested as a process")]
mod example;
mod existing_data;
mod files;
mod machine;
mod nodes;
mod own_schema;
#[cfg(target_os = "linux")]
mod power_cuts;
mod processes;

use std::path::Path;

use example::{Command, FILE, open_reader};

#[cfg(target_os = "linux")]
raft_rocks_testkit::slow_syncs!();
#[cfg(target_os = "linux")]
raft_rocks_testkit::private_mounts!();

fn encode(command: &Command) -> Vec<u8> {
    serde_json::to_vec(command).unwrap()
}

fn add_user(name: &str) -> Vec<u8> {
    encode(&Command::AddUser { name: name.into() })
}

fn add_note(user: &str, text: &str) -> Vec<u8> {
    encode(&Command::AddNote {
        user: user.into(),
        text: text.into(),
    })
}

fn delete_user(name: &str) -> Vec<u8> {
    encode(&Command::DeleteUser { name: name.into() })
}

/// Returns the users and notes of the database in `dir`, as another connection sees them. The text
/// is a snapshot in the format of earlier versions.
fn tables(dir: &Path) -> String {
    let query = "
        SELECT json_object('User', name), 0, name FROM users UNION ALL
        SELECT json_object('Note', json_array(id, user, text)), 1, id FROM notes ORDER BY 2, 3";

    let reader = open_reader(&dir.join(FILE)).unwrap();
    let mut rows = reader.prepare(query).unwrap();
    let rows = rows.query_map([], |row| row.get::<_, String>(0)).unwrap();
    rows.map(Result::unwrap).collect()
}
