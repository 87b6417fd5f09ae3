//! Writes and reads logs of any command type.

use std::io;
use std::path::Path;

use openraft::storage::RaftLogStorageExt;
use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, RaftLogReader, RaftTypeConfig};
use raft_rocks_openraft::raft_rocks::RaftMachineStorage;
use raft_rocks_openraft::{Codec, LogStorage};
use raft_rocks_testkit::small_files;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub fn log_id(index: u64) -> LogId<u64> {
    LogId::new(CommittedLeaderId::new(1, 1), index)
}

pub fn entries<C: RaftTypeConfig<NodeId = u64>>(
    first: u64,
    commands: impl IntoIterator<Item = C::D>,
) -> Vec<Entry<C>> {
    let entry = |(index, command)| Entry {
        log_id: log_id(index),
        payload: EntryPayload::Normal(command),
    };
    (first..).zip(commands).map(entry).collect()
}

pub fn open<C: RaftTypeConfig>(dir: &Path) -> LogStorage<C> {
    LogStorage::open_or_create(dir, small_files()).unwrap()
}

pub async fn read<C: RaftTypeConfig>(dir: &Path) -> Vec<C::Entry> {
    open::<C>(dir).try_get_log_entries(..).await.unwrap()
}

pub async fn append<C: RaftTypeConfig>(dir: &Path, entries: Vec<C::Entry>) {
    open::<C>(dir).blocking_append(entries).await.unwrap();
}

/// Regression: postcard read `Touch` as `Delete`, and could not read `Put`.
pub fn group(dir: &Path) -> RaftMachineStorage {
    RaftMachineStorage::open_or_create(dir, small_files()).unwrap()
}

#[derive(Debug)]
pub struct Json(pub &'static str);

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn name(&self) -> &str {
        self.0
    }

    fn encode(&self, entry: &T) -> io::Result<Vec<u8>> {
        Ok(serde_json::to_vec(entry)?)
    }

    fn decode(&self, bytes: &[u8]) -> io::Result<T> {
        Ok(serde_json::from_slice(bytes)?)
    }
}
