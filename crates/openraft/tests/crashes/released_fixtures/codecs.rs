//! Entries of each codec. Each version of openraft has written a group, and has to read both.

use std::fmt;
use std::io::{self, Cursor};
use std::ops::Range;
use std::path::Path;

use raft_rocks_openraft::raft_rocks::{ErrorKind, RaftMachineStorage, RaftStore};
use raft_rocks_openraft::{Codec, MessagePack, Postcard};
use raft_rocks_testkit::fixtures::plain_loop::small_memtables;
use raft_rocks_testkit::fixtures::{End, Fixture, describe};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{describe_log, open_store};
use crate::block_on;

const GROUP_OF_0_9: u64 = 9;
const GROUP_OF_0_10: u64 = 10;

/// The codecs of the [`commands`] in the archives of format 8.
const RELEASED_CODECS: [&str; 5] = ["@msgpack", "@msgpack-packed", "@ron", "@postcard", "json"];

/// The fixtures contain this type, so it must not change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    Put { key: String, value: Vec<u8> },
    SetLimit(Option<Option<u32>>),
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// Returns the commands of a group. The default codec gets the first three: it packs the long
/// value, and needs another encoding than MessagePack for `Some(None)`.
fn commands() -> [Command; 5] {
    let put = |key: &str, value_bytes: u8| Command::Put {
        key: key.to_owned(),
        value: (0..=u8::MAX).rev().take(value_bytes.into()).collect(),
    };
    [
        put("short", 3),
        put("long", 200),
        Command::SetLimit(Some(None)),
        put("compact", 3),
        put("application", 3),
    ]
}

/// The codec of the application.
#[derive(Debug)]
struct Json;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn name(&self) -> &str {
        "json"
    }

    fn encode(&self, entry: &T) -> io::Result<Vec<u8>> {
        Ok(serde_json::to_vec(entry)?)
    }

    fn decode(&self, bytes: &[u8]) -> io::Result<T> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

/// Defines the writer and the reader for one version of openraft.
macro_rules! version {
    ($module:ident, $openraft:ident, $leader_id:path, $storage:path) => {
        mod $module {
            use $leader_id;
            use $openraft::storage::RaftLogStorageExt;
            use $openraft::{Entry, EntryPayload, LogId, RaftLogReader};
            use $storage;

            use super::*;

            $openraft::declare_raft_types!(Types: D = Command, R = ());

            const LEADER: (u64, u64) = (3, 2);

            fn append(mut log: LogStorage<Types>, indexes: Range<u64>) {
                let (term, node_id) = LEADER;
                let entries = indexes.map(|index| Entry {
                    log_id: LogId::new(LeaderId { term, node_id }, index),
                    payload: EntryPayload::Normal(commands()[index as usize].clone()),
                });
                block_on(log.blocking_append(entries)).unwrap();
            }

            pub fn write(group: &RaftMachineStorage) {
                append(LogStorage::with_codec(group.clone(), MessagePack).unwrap(), 0..3);
                append(LogStorage::with_codec(group.clone(), Postcard).unwrap(), 3..4);
                append(LogStorage::with_codec(group.clone(), Json).unwrap(), 4..5);
            }

            pub fn assert_reads_only_with_its_codec(group: &RaftMachineStorage) {
                let error = LogStorage::<Types>::new(group.clone()).map(drop).unwrap_err();
                assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
                assert!(error.to_string().contains("the codec \"json\""), "{error}");

                let mut log = LogStorage::<Types>::with_codec(group.clone(), Json).unwrap();
                let entries = block_on(log.try_get_log_entries(..)).unwrap();
                let read = entries.into_iter().map(|entry| {
                    let leader = entry.log_id.leader_id;
                    assert_eq!((leader.term, leader.node_id), LEADER);
                    entry.payload
                });
                assert_eq!(Vec::from_iter(read), commands().map(EntryPayload::Normal));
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

fn write(dir: &Path, end: End) {
    let store = RaftStore::create(dir.join("log"), small_memtables()).unwrap();
    v0_9::write(&store.group(GROUP_OF_0_9).unwrap());
    v0_10::write(&store.group(GROUP_OF_0_10).unwrap());
    end.kill_if_due();
}

fn stored_codecs(group: &RaftMachineStorage) -> Vec<String> {
    let entries = group.read_entries(group.log_range(), None).unwrap();
    let names = entries.iter().map(|entry| entry.context.to_vec());
    names.map(|name| String::from_utf8(name).unwrap()).collect()
}

#[test]
fn entries_of_each_codec_are_read_by_both_versions() {
    let fixture = Fixture {
        name: "openraft-codecs",
        write: &write,
        describe: &describe_log,
    };

    fixture.test(|archive| {
        let copy = archive.unpack();
        let store = open_store(copy.path());
        copy.assert_contents(&describe(&store));

        for id in [GROUP_OF_0_9, GROUP_OF_0_10] {
            let group = store.group(id).unwrap();
            // Later code may choose other codecs for these commands.
            if archive.is_of_release("format-8") {
                assert_eq!(stored_codecs(&group), RELEASED_CODECS);
            }

            v0_9::assert_reads_only_with_its_codec(&group);
            v0_10::assert_reads_only_with_its_codec(&group);
        }
    });
}
