//! The usual way to store a log in RocksDB: a key per entry, and a synced batch per write. It
//! stores no bounds of the logs, and no checksums of its own.

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use raft_rocks::raft::eraftpb::{Entry, HardState};
use raft_rocks::rocksdb::{
    BlockBasedOptions, DB, DBCompressionType, Options, WriteBatch, WriteOptions,
};

use super::contender::{Append, Contender, Setup};
use super::message;

/// A database with the logs of all groups.
pub struct RocksdbBatch {
    rocks: DB,
    synced: bool,
}

impl RocksdbBatch {
    /// Opens the database with RocksDB's defaults. Its group commit merges concurrent writes.
    pub fn untuned(dir: &Path, setup: Setup) -> Result<Self> {
        Self::open(dir, setup, Options::default())
    }

    /// Opens the database with the best settings for one writer.
    pub fn tuned(dir: &Path, setup: Setup) -> Result<Self> {
        let mut options = Options::default();
        // The sync of an overwritten WAL writes no metadata.
        options.set_recycle_log_file_num(2);
        options.set_write_buffer_size(setup.file_bytes as usize);
        options.set_allow_concurrent_memtable_write(false);

        // A sync of the WAL must not wait until the disk has written a whole SST file.
        let mut options =
            options.get_options_from_string("bytes_per_sync=524288;strict_bytes_per_sync=true")?;
        // Compression only costs time with random bytes.
        options.set_compression_type(if setup.has_text {
            DBCompressionType::Lz4
        } else {
            DBCompressionType::None
        });

        // Reads cover many entries.
        let mut table = BlockBasedOptions::default();
        table.set_block_size(16 << 10);
        options.set_block_based_table_factory(&table);

        Self::open(dir, setup, options)
    }

    fn open(dir: &Path, setup: Setup, mut options: Options) -> Result<Self> {
        options.create_if_missing(true);
        Ok(RocksdbBatch {
            rocks: DB::open(&options, dir)?,
            synced: setup.synced,
        })
    }

    fn write(&self, batch: WriteBatch) -> Result<()> {
        let mut options = WriteOptions::default();
        options.set_sync(self.synced);
        Ok(self.rocks.write_opt(batch, &options)?)
    }
}

/// A key consists of the group (8 bytes), the kind of record (1) and the index (8).
const KEY_LEN: usize = 17;

/// Returns a key; keys sort in the order of the log.
fn key(group: u64, kind: u8, index: u64) -> [u8; KEY_LEN] {
    let mut key = [0; KEY_LEN];
    let (head, tail) = key.split_at_mut(8);
    head.copy_from_slice(&group.to_be_bytes());
    if let Some((first, rest)) = tail.split_first_mut() {
        *first = kind;
        rest.copy_from_slice(&index.to_be_bytes());
    }
    key
}

const HARD_STATE: u8 = 0;
const ENTRY: u8 = 1;

/// Adds an append to a batch. `value` is a buffer.
fn add(
    batch: &mut WriteBatch,
    value: &mut Vec<u8>,
    group: u64,
    entries: &[Entry],
    hard_state: Option<&HardState>,
) -> Result<()> {
    for entry in entries {
        value.clear();
        message::encode(entry, value)?;
        batch.put(key(group, ENTRY, entry.index), &value);
    }
    if let Some(hard_state) = hard_state {
        batch.put(
            key(group, HARD_STATE, 0),
            message::encode_hard_state(hard_state)?,
        );
    }
    Ok(())
}

impl Contender for RocksdbBatch {
    fn close(self: Arc<Self>) -> Result<()> {
        Ok(self.rocks.flush()?)
    }

    fn append(
        &self,
        group: u64,
        entries: &mut Vec<Entry>,
        hard_state: Option<&HardState>,
    ) -> Result<()> {
        let mut batch = WriteBatch::default();
        add(&mut batch, &mut Vec::new(), group, entries, hard_state)?;
        self.write(batch)
    }

    fn append_all(&self, appends: &[Append]) -> Result<()> {
        let mut batch = WriteBatch::default();
        let mut value = Vec::new();
        for (group, entries, hard_state) in appends {
            add(&mut batch, &mut value, *group, entries, hard_state.as_ref())?;
        }
        self.write(batch)
    }

    fn compact(&self, group: u64, first: u64) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.delete_range(key(group, ENTRY, 0), key(group, ENTRY, first));
        // As in the other contenders, a compaction needs no sync.
        Ok(self.rocks.write(batch)?)
    }

    fn fetch(&self, group: u64, low: u64, high: u64, max_size: Option<u64>) -> Result<Vec<Entry>> {
        let capacity = if max_size.is_some() { 0 } else { high - low };
        let mut entries = Vec::with_capacity(capacity as usize);
        let mut bytes = 0;

        let mut records = self.rocks.raw_iterator();
        records.seek(key(group, ENTRY, low));
        while let Some(value) = records.value() {
            entries.push(message::decode(value)?);
            bytes += value.len() as u64;
            if entries.len() as u64 == high - low || max_size.is_some_and(|max| bytes >= max) {
                break;
            }
            records.next();
        }
        records.status()?;
        Ok(entries)
    }
}
