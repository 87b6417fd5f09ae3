//! A plain `RawNode` with blocking writes, and with its data in the store. It writes each `Ready`
//! before it applies entries. `embed_async.rs` adds snapshots and configuration changes.
//!
//! `cargo run --example embed_storage` starts a group of one twice.

use std::error::Error;

use raft_rocks::raft::eraftpb::Entry;
use raft_rocks::raft::{Config, RawNode};
use raft_rocks::{RaftMachineStorage, StoreOptions};

fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    // Each initial member does this once, with the same arguments. A node that joins starts empty.
    RaftMachineStorage::create(&dir, StoreOptions::default())?.bootstrap(([1], []), b"")?;
    for value in ["one", "two"] {
        let last = propose_one(dir.path(), value)?;
        println!("the last value is {last:?}");
        assert_eq!(last.as_deref(), Some(value));
    }
    Ok(())
}

/// Opens the store in `dir`, proposes `value`, and returns the value that was applied last.
fn propose_one(dir: &std::path::Path, value: &str) -> Result<Option<String>, Box<dyn Error>> {
    // The state machine has a column family in the same database, so that one write changes its
    // data and the applied index.
    let mut options = StoreOptions::default();
    options.column_families = vec!["values".to_owned()];
    let storage = RaftMachineStorage::open(dir, options)?;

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
        // With other voters: send `ready.take_messages()` here. A sole voter sends them after the
        // write.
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

#[test]
fn each_start_applies_its_value() -> Result<(), Box<dyn Error>> {
    main()
}
