//! Memory, limits, backups and corruption of one log.

use std::cell::Cell;
use std::fmt;
use std::io::Cursor;
use std::ops::Range;
use std::path::Path;

use raft_rocks::tools::View;
use raft_rocks::{ErrorKind, RaftMachineStorage, RaftStore, keys};
use raft_rocks_testkit::{Records, scratch, small_files, tamper};
use serde::{Deserialize, Serialize};

thread_local! {
    /// The bytes of the commands that exist in this thread, and their maximum.
    static LIVE_BYTES: Cell<usize> = const { Cell::new(0) };
    static PEAK_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// A command that counts its memory.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "String")]
pub struct Command(String);

impl From<String> for Command {
    fn from(text: String) -> Self {
        LIVE_BYTES.set(LIVE_BYTES.get() + text.len());
        PEAK_BYTES.set(PEAK_BYTES.get().max(LIVE_BYTES.get()));
        Command(text)
    }
}

impl Drop for Command {
    fn drop(&mut self) {
        LIVE_BYTES.set(LIVE_BYTES.get() - self.0.len());
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// Changes a letter in the command of openraft's entry 4.
fn alter_entry_4(records: &Records) {
    let key = keys::entry(0, 5);
    let mut record = records.get(&key).unwrap().unwrap();
    *record.last_mut().unwrap() = b'y';
    records.put(key, record).unwrap();
}

/// Runs the checks of `verify` and `doctor` on the closed store.
fn passes_checks_of_the_tool(dir: &Path) -> bool {
    let scratch = scratch().unwrap();
    let view = View::open(dir, None, scratch.path()).unwrap();
    view.check_group(0).is_ok() && view.check_metadata(0).is_ok()
}

/// Defines the tests for one version.
macro_rules! version {
    ($module:ident, $openraft:ident, $leader_id:path, $storage:path) => {
        mod $module {
            use $leader_id;
            use $openraft::storage::{RaftLogStorage, RaftLogStorageExt};
            use $openraft::{EntryPayload, LogId, RaftLogReader, RaftTypeConfig, Vote};
            use $storage;

            use super::*;

            $openraft::declare_raft_types!(Types: D = Command, R = ());

            type Log = LogStorage<Types>;
            type Entry = <Types as RaftTypeConfig>::Entry;

            fn entry(index: u64, bytes: usize) -> Entry {
                Entry {
                    log_id: LogId::new(LeaderId { term: 1, node_id: 1 }, index),
                    payload: EntryPayload::Normal("x".repeat(bytes).into()),
                }
            }

            async fn append(log: &mut Log, indexes: Range<u64>, bytes: usize) {
                log.save_vote(&Vote::new(1, 1)).await.unwrap();
                let entries = Vec::from_iter(indexes.map(|index| entry(index, bytes)));
                log.blocking_append(entries).await.unwrap();
            }

            /// Regression: a copy held 1,000 entries of any size. The small entries come first, so
            /// that their size is no guide to that of the next ones.
            #[tokio::test]
            async fn copy_holds_few_bytes_whatever_the_size_of_the_entries() {
                let dir = scratch().unwrap();
                let [mut old, mut new] = ["old", "new"]
                    .map(|name| Log::create(dir.path().join(name), small_files()).unwrap());
                append(&mut old, 0..1000, 1).await;
                append(&mut old, 1000..1064, 256 << 10).await;
                PEAK_BYTES.set(0);

                new.copy_from(&mut old).await.unwrap();

                assert!(PEAK_BYTES.get() <= 1 << 20, "{}", PEAK_BYTES.get());
                let writes = new.store().stats().writes;
                assert!((16..32).contains(&writes), "{writes} writes for 16 MiB");
                let copied = new.try_get_log_entries(..).await.unwrap();
                assert!(copied == old.try_get_log_entries(..).await.unwrap());
            }

            #[tokio::test]
            async fn message_holds_few_bytes_whatever_its_range() {
                let dir = scratch().unwrap();
                let mut log = Log::create(dir.path(), small_files()).unwrap();
                append(&mut log, 0..16, 256 << 10).await;
                PEAK_BYTES.set(0);

                let message = log.limited_get_log_entries(0, 16).await.unwrap();

                assert!(!message.is_empty());
                assert!(PEAK_BYTES.get() <= 1 << 20, "{}", PEAK_BYTES.get());
            }

            #[tokio::test]
            async fn entry_beyond_memtable_and_write_queue_is_stored() {
                let dir = scratch().unwrap();
                let options = small_files().with_write_queue_bytes(1 << 20);
                let mut log = Log::create(dir.path(), options).unwrap();

                append(&mut log, 0..1, 12 << 20).await;
                drop(log);

                let mut log = Log::open(dir.path(), small_files()).unwrap();
                let message = log.limited_get_log_entries(0, 1).await.unwrap();
                assert!(message == [entry(0, 12 << 20)]);
            }

            #[tokio::test]
            async fn restored_backup_has_the_log_and_the_vote() {
                let dir = scratch().unwrap();
                let [store, backup, restored] =
                    ["store", "backup", "restored"].map(|name| dir.path().join(name));
                let mut log = Log::create(store, small_files()).unwrap();
                append(&mut log, 0..10, 100).await;

                log.store().backup(&backup).unwrap();
                RaftStore::restore(backup, &restored).unwrap();

                let group = RaftMachineStorage::open(restored, small_files()).unwrap();
                let mut copy = Log::new(group.with_unchecked_node_id()).unwrap();
                let entries = copy.try_get_log_entries(..).await.unwrap();
                assert!(entries == log.try_get_log_entries(..).await.unwrap());
                assert_eq!(copy.read_vote().await.unwrap(), Some(Vote::new(1, 1)));
            }

            /// The record stays a valid command, so only the checksum can reveal the change.
            #[tokio::test]
            async fn altered_entry_is_refused_by_the_open_and_found_by_the_tool() {
                let dir = scratch().unwrap();
                let mut log = Log::create(dir.path(), small_files()).unwrap();
                append(&mut log, 0..10, 100).await;
                drop(log);
                assert!(passes_checks_of_the_tool(dir.path()));

                tamper(dir.path(), alter_entry_4);

                assert!(!passes_checks_of_the_tool(dir.path()));
                let error = Log::open(dir.path(), small_files()).unwrap_err();
                assert_eq!(error.kind(), ErrorKind::Corruption, "{error}");
            }

            #[tokio::test]
            async fn entry_that_is_altered_in_an_open_store_is_reported_and_can_be_purged() {
                let dir = scratch().unwrap();
                let options = small_files().with_entry_cache_bytes(0);
                let mut log = Log::create(dir.path(), options).unwrap();
                append(&mut log, 0..10, 100).await;
                log.save_committed(Some(entry(9, 0).log_id)).await.unwrap();

                alter_entry_4(&Records(log.store().raw_database()));

                log.try_get_log_entries(..).await.map(drop).unwrap_err();
                assert!(!log.store().health().corruption.is_empty());
                log.purge(entry(5, 0).log_id).await.unwrap();
                assert_eq!(log.try_get_log_entries(..).await.unwrap().len(), 4);
            }
        }
    };
}

version!(
    v0_9,
    openraft,
    openraft::LeaderId,
    raft_rocks_openraft::LogStorage
);
version!(
    v0_10,
    openraft_0_10,
    openraft_0_10::vote::leader_id_adv::LeaderId,
    raft_rocks_openraft::v0_10::LogStorage
);
