//! The application of `scripts/dependencies`: `application open|with_db DIRECTORY ACKNOWLEDGED`.
//!
//! It verifies that the log reaches the acknowledged index. Then it runs a single voter until it is
//! killed, and prints the last index of each durable write.

use raft::{GetEntriesContext, Storage};
use raft_rocks::{RaftMachineStorage, RaftStore, StoreOptions};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Returns the data of an entry. Some are longer than a block of the WAL.
fn command(index: u64) -> Vec<u8> {
    let words = if index % 16 == 0 { 10_000 } else { 20 };
    let word = |at: u64| (index + at).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (0..words).flat_map(|at| word(at).to_le_bytes()).collect()
}

#[cfg(feature = "with-db")]
fn with_db(dir: &str) -> Result<RaftStore> {
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_wal_compression_type(rocksdb::DBCompressionType::Zstd);
    let db = rocksdb::DB::open_cf(&options, dir, ["raft"])?;
    let options = StoreOptions::default();
    Ok(RaftStore::open_or_create_with_db(
        db.into(),
        "raft",
        options,
    )?)
}

fn verify(storage: &RaftMachineStorage, acknowledged: u64) -> Result<()> {
    let first = storage.first_index()?;
    let last = storage.last_index()?;
    assert!(last >= acknowledged, "the log ends at {last}");
    let entries = storage.entries(first, last + 1, None, GetEntriesContext::empty(false))?;
    // The snapshot of the bootstrap has index 1.
    assert!(entries.iter().map(|entry| entry.index).eq(2..=last));
    // The first entry of each term is empty.
    for pair in entries.windows(2) {
        assert!(pair[0].term < pair[1].term || pair[1].data == command(pair[1].index));
    }
    let state = storage.initial_state()?.hard_state;
    assert_eq!((state.term, state.vote), (storage.term(last)?, 1));
    Ok(())
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let store = match arguments[1].as_str() {
        "open" => RaftStore::open_or_create(&arguments[2], StoreOptions::default())?,
        #[cfg(feature = "with-db")]
        "with_db" => with_db(&arguments[2])?,
        other => return Err(format!("unknown mode {other}").into()),
    };
    let storage = store.group(0)?;
    match arguments[3].parse()? {
        0 => storage.bootstrap((vec![1], vec![]), b"")?,
        acknowledged => verify(&storage, acknowledged)?,
    }
    let config = raft_rocks::raft_config(1);
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    #[cfg(not(feature = "jopemachine"))]
    let logger = &logger;
    #[cfg(feature = "jopemachine")]
    let logger = std::sync::Arc::new(raft::logger::Slogger { slog: logger });
    let mut node = storage.clone().start_node(&config, raft_rocks::StateIndex::Store, logger)?;
    node.campaign()?;
    loop {
        let index = node.raft.raft_log.last_index() + 1;
        node.propose(vec![], command(index))?;
        let ready = node.ready();
        storage.write_ready(&ready)?;
        println!("{index}");
        node.advance(ready);
    }
}
