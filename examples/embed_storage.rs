//! A minimal node with durable storage: it opens a store, passes it to `RawNode`, and writes each
//! `Ready` before it applies entries or sends responses.
//!
//! `cargo run --example embed_storage [DIRECTORY]`; the default is a temporary directory.

use std::error::Error;

use raft_rocks::raft::eraftpb::{ConfState, Entry};
use raft_rocks::raft::{Config, RawNode};
use raft_rocks::{RaftMachineStorage, StoreOptions};

fn main() -> Result<(), Box<dyn Error>> {
    let scratch = tempfile::tempdir()?;
    let dir = std::env::args_os()
        .nth(1)
        .map_or(scratch.path().join("node-1"), Into::into);
    println!(
        "the last value is {:?}",
        propose_one(dir.as_ref(), "hello, disk")?
    );
    Ok(())
}

/// Opens the store in `dir`, proposes `value`, and returns the value that was applied last.
fn propose_one(dir: &std::path::Path, value: &str) -> Result<Option<String>, Box<dyn Error>> {
    // The state machine has a column family in the same database, so that one write changes its
    // data and the applied index.
    let mut options = StoreOptions::default();
    options.column_families = vec!["values".to_owned()];
    let storage = RaftMachineStorage::open_or_create(dir, options)?;
    if storage.conf_state() == ConfState::default() {
        // Only on the first start, and with the same arguments on each initial member. A node that joins starts empty.
        storage.bootstrap((vec![1], vec![]), b"")?;
    }

    // Not the commit index: raft must return the committed entries that are not applied yet.
    let config = Config {
        applied: storage.applied_index(),
        ..Config::new(1)
    };
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let mut node = RawNode::new(&config, storage.clone(), &logger)?;

    node.campaign()?; // The only voter need not wait for its election timeout.
    handle_readies(&mut node, &storage)?;
    node.propose(vec![], value.as_bytes().to_vec())?;
    handle_readies(&mut node, &storage)?;

    let value = storage.store().database().get("values", "last")?;
    Ok(value.map(String::from_utf8).transpose()?)
}

fn handle_readies(
    node: &mut RawNode<RaftMachineStorage>,
    storage: &RaftMachineStorage,
) -> Result<(), Box<dyn Error>> {
    while node.has_ready() {
        let mut ready = node.ready();
        // With other voters: send `ready.take_messages()` here. A sole voter sends them after the write.
        storage.write_ready(&ready)?; // Durable when it returns. On an error, stop the node.
        // With peers: send `ready.take_persisted_messages()` here, never before the write.
        apply(storage, &ready.take_committed_entries())?;
        let mut light = node.advance(ready);
        // With peers: send `light.take_messages()` here.
        apply(storage, &light.take_committed_entries())?;
        node.advance_apply();
    }
    Ok(())
}

fn apply(storage: &RaftMachineStorage, entries: &[Entry]) -> raft_rocks::Result<()> {
    let Some(last) = entries.last() else {
        return Ok(());
    };
    let mut batch = storage.batch().set_applied(last.index);
    // A new leader starts its term with an empty entry.
    for entry in entries.iter().filter(|entry| !entry.data.is_empty()) {
        batch = batch.put("values", "last", &entry.data[..]);
    }
    batch.write()
}

#[cfg(test)]
#[test]
fn each_start_applies_its_value() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    assert_eq!(propose_one(dir.path(), "one")?.as_deref(), Some("one"));
    assert_eq!(propose_one(dir.path(), "two")?.as_deref(), Some("two"));
    Ok(())
}
