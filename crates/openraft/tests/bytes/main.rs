//! Entries with a `Vec<u8>`, which the default codec packs.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

mod types;

use std::collections::BTreeMap;
use std::io::Cursor;
use std::path::Path;

use openraft::storage::RaftLogStorageExt;
use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, RaftLogReader, RaftTypeConfig};
use raft_rocks_openraft::LogStorage;
use raft_rocks_openraft::raft_rocks::RaftMachineStorage;
use raft_rocks_openraft::raft_rocks::raft::eraftpb;
use raft_rocks_testkit::{scratch, small_files};
use serde::{Deserialize, Serialize};

use self::types::{Command, Number, Untagged, bytes, commands};

const EXACT: &[u8] = b"@exact";
const PACKED: &[u8] = b"@msgpack-packed";

openraft::declare_raft_types!(Commands: D = Command, R = ());
openraft::declare_raft_types!(Lists: D = Vec<Command>, R = ());
openraft::declare_raft_types!(Upgraded: D = Later, R = ());

/// Stores a command as the only entry of a new log, and returns the engine's entry.
async fn store(dir: &Path, command: Command) -> eraftpb::Entry {
    let entry = Entry {
        log_id: LogId::new(CommittedLeaderId::new(1, 1), 0),
        payload: EntryPayload::Normal(command),
    };
    let group = RaftMachineStorage::create(dir, small_files()).unwrap();
    let mut log = LogStorage::<Commands>::new(group.clone()).unwrap();
    log.blocking_append([entry]).await.unwrap();
    group.read_entries(1..2, None).unwrap().remove(0)
}

/// Returns the command of the first entry of a log.
async fn read<C: RaftTypeConfig<Entry = Entry<C>>>(dir: &Path) -> C::D {
    let mut log = LogStorage::<C>::open(dir, small_files()).unwrap();
    match log.try_get_log_entries(..).await.unwrap().remove(0).payload {
        EntryPayload::Normal(command) => command,
        _ => panic!("the entry has no command"),
    }
}

/// Regression: each byte from 128 on took two.
#[tokio::test]
async fn vector_of_bytes_keeps_its_size_in_any_type() {
    const LEN: usize = 64 << 10;
    for (position, command) in commands(&bytes(LEN)).into_iter().enumerate() {
        let dir = scratch().unwrap();

        let stored = store(dir.path(), command.clone()).await;

        let stored_len = stored.data.len();
        assert!(stored_len < LEN + 256, "{position}: {stored_len}");
        assert!(read::<Commands>(dir.path()).await == command, "{position}");
    }
}

/// Regression: such an entry became text of 3.6 times its size.
#[tokio::test]
async fn vector_of_bytes_keeps_its_size_next_to_a_nested_option() {
    const LEN: usize = 1 << 20;
    for (position, command) in commands(&bytes(LEN)).into_iter().enumerate() {
        let dir = scratch().unwrap();
        let command = Command::Patched(Some(None), Box::new(command));

        let stored = store(dir.path(), command.clone()).await;

        let stored_len = stored.data.len();
        assert_eq!(&*stored.context, EXACT, "{position}");
        assert!(stored_len < LEN + 512, "{position}: {stored_len}");
        assert!(read::<Commands>(dir.path()).await == command, "{position}");
    }
}

/// serde reserves at most 1 MiB for a sequence, so a vector to which it pushes each byte doubles to
/// 4 MiB.
#[tokio::test]
async fn vector_of_bytes_is_read_in_one_copy() {
    const LEN: usize = 3 << 20;
    let dir = scratch().unwrap();
    let exact_dir = scratch().unwrap();
    store(dir.path(), Command::Patch(None, bytes(LEN))).await;
    store(exact_dir.path(), Command::Patch(Some(None), bytes(LEN))).await;

    for dir in [dir, exact_dir] {
        let Command::Patch(_, vector) = read::<Commands>(dir.path()).await else {
            panic!("the command has another variant");
        };

        assert_eq!((vector.len(), vector.capacity()), (LEN, LEN));
    }
}

#[tokio::test]
async fn entry_that_packing_would_not_help_or_would_change_is_not_packed() {
    let mut numbers = vec![Number::Narrow(1); 100];
    numbers.push(Number::Wide(1000));
    for (command, codec) in [
        (Command::Plain(bytes(10)), "@msgpack"),
        (Command::Numbers(numbers), "@exact"),
        (Command::Patch(Some(None), bytes(100)), "@exact"),
    ] {
        let dir = scratch().unwrap();

        let stored = store(dir.path(), command.clone()).await;

        assert_eq!(&*stored.context, codec.as_bytes(), "{command:?}");
        assert_eq!(read::<Commands>(dir.path()).await, command);
    }
}

/// A later version of [`Command`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Later {
    Plain(Untagged),
    Optional(Vec<Option<Level>>),
    Patched(Option<Option<u8>>, Box<Later>),
    Fields {
        #[serde(flatten)]
        fields: BTreeMap<String, serde_json::Value>,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Level(u32);

#[tokio::test]
async fn entry_with_bytes_survives_the_changes_of_types_that_json_allows() {
    // These bytes are valid text, and must not be read as the earlier variant `Text`.
    let value = vec![b'a'; 100];
    let fields = BTreeMap::from([("value".to_owned(), value.clone().into())]);
    for (command, later) in [
        (
            Command::Plain(value.clone()),
            Later::Plain(Untagged::Raw(value.clone())),
        ),
        (
            Command::Optional(Some(value.clone().into())),
            Later::Optional(vec![Some(Level(b'a'.into())); 100]),
        ),
        (Command::Fields { value }, Later::Fields { fields }),
    ] {
        let patched = Command::Patched(Some(None), Box::new(command.clone()));
        let later_patched = Later::Patched(Some(None), Box::new(later.clone()));
        for (command, later, codec) in [(command, later, PACKED), (patched, later_patched, EXACT)] {
            let dir = scratch().unwrap();

            let stored = store(dir.path(), command).await;

            assert_eq!(&*stored.context, codec);
            assert_eq!(read::<Upgraded>(dir.path()).await, later);
        }
    }
}

/// Creates a log whose only entry has these bytes.
fn store_bytes(dir: &Path, codec: &[u8], data: &[u8]) {
    let mut entry = eraftpb::Entry::default();
    entry.index = 1;
    entry.term = 2;
    entry.context = codec.to_vec().into();
    entry.data = data.to_vec().into();
    let group = RaftMachineStorage::create(dir, small_files()).unwrap();
    group.append(&[entry]).unwrap();
}

/// Regression: the causes were "Pop", "TrailingBytes" and the like.
#[tokio::test]
async fn error_of_a_postcard_entry_has_its_cause_in_words() {
    // Term, leader, index, and the variant of the payload with a command.
    let head = [1, 1, 0, 1];
    for (command, cause) in [
        (&[0, 3, 7][..], "the bytes end within a value"),
        (&[0, 1, 7, 7], "bytes remain after the value"),
        (&[1, 2], "an option is neither None nor Some"),
        (&[0xff; 6], "a number is too large for its type"),
        (&[6], "postcard stores no names"),
        (&[99], "expected variant index"),
    ] {
        let dir = scratch().unwrap();
        store_bytes(dir.path(), b"@postcard", &[&head, command].concat());
        let mut log = LogStorage::<Commands>::open(dir.path(), small_files()).unwrap();

        let error = log.try_get_log_entries(..).await.unwrap_err().to_string();

        assert!(error.contains(cause), "{error}");
    }
}

/// The file has the entry that the last release encodes for these commands.
#[tokio::test]
async fn entry_of_the_release_is_read() {
    let dir = scratch().unwrap();
    store_bytes(dir.path(), b"@msgpack", include_bytes!("released.msgpack"));

    assert_eq!(read::<Lists>(dir.path()).await, commands(&bytes(100)));
}

/// Later code has to read this file, so never write it again.
#[tokio::test]
async fn stored_entry_of_the_exact_encoding_is_read() {
    let dir = scratch().unwrap();
    let patched = |command| Command::Patched(Some(None), Box::new(command));
    let expected = Vec::from_iter(commands(&bytes(100)).into_iter().map(patched));
    store_bytes(dir.path(), EXACT, include_bytes!("stored.exact"));

    assert_eq!(read::<Lists>(dir.path()).await, expected);
}
