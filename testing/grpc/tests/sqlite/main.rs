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
mod machine;
mod processes;

use std::path::Path;

use example::{Command, FILE, open_reader, write_rows};

#[cfg(target_os = "linux")]
raft_rocks_testkit::slow_syncs!();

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

/// Returns all rows of the database in `dir`, as another connection sees them.
fn tables(dir: &Path) -> String {
    let reader = open_reader(&dir.join(FILE)).unwrap();
    let mut rows = Vec::new();
    write_rows(&reader, &mut rows).unwrap();
    String::from_utf8(rows).unwrap()
}
