//! Memory, limits, backups and corruption of one log.

use std::cell::Cell;
use std::fmt;
use std::io::Cursor;
use std::ops::Range;

use raft_rocks_testkit::{scratch, small_files};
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
