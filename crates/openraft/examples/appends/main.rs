//! Durable appends per second:
//! `cargo run --release -p raft-rocks-openraft --example appends [DIRECTORY]`.
#![expect(clippy::unwrap_used, reason = "a benchmark may stop")]

mod measure;

use std::io::Cursor;

use openraft::storage::RaftLogStorageExt;
use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId};
use raft_rocks_openraft::LogStorage;
use raft_rocks_openraft::raft_rocks::StoreOptions;

openraft::declare_raft_types!(TypeConfig: D = String, R = ());

#[tokio::main]
async fn main() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = std::env::args_os().nth(1);
    let dir = dir.map_or(scratch.path().join("log"), Into::into);
    let log = LogStorage::<TypeConfig>::create(dir, StoreOptions::default()).unwrap();
    measure::measure(|index| {
        let mut log = log.clone();
        let entry = Entry {
            log_id: LogId::new(CommittedLeaderId::new(1, 1), index),
            payload: EntryPayload::Normal("x".repeat(256)),
        };
        async move { log.blocking_append([entry]).await.unwrap() }
    })
    .await;
}
