//! Rules of the storage that openraft's suite does not test.
#![allow(clippy::unwrap_used, reason = "a test may stop")]

use std::ops::Range;
use std::thread;

use machine::{Put, TypeConfig};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{
    CommittedLeaderId, Entry, EntryPayload, LogId, LogState, RaftLogReader, StorageError, Vote,
};
use raft_rocks_openraft::LogStorage;
use raft_rocks_openraft::raft_rocks::{self, ErrorKind, RaftStore};
use raft_rocks_testkit::{scratch, small_files};

#[path = "../examples/three_nodes/machine.rs"]
#[expect(dead_code, reason = "these tests need no state machine")]
mod machine;

type Log = LogStorage<TypeConfig>;

fn log_id(node: u64, index: u64) -> LogId<u64> {
    LogId::new(CommittedLeaderId::new(1, node), index)
}

/// Returns entries of term 1 that a node has written as leader.
fn entries(node: u64, range: Range<u64>) -> Vec<Entry<TypeConfig>> {
    let entry = |index: u64| Entry {
        log_id: log_id(node, index),
        payload: EntryPayload::Normal(Put {
            key: index.to_string(),
            value: node.to_string(),
        }),
    };
    range.map(entry).collect()
}

/// Two leaders of one term write entries with the same indexes. A message to a follower that
/// contained entries of both would corrupt its log.
#[tokio::test]
async fn reader_sees_entries_of_one_leader_during_truncations() {
    let dir = scratch().unwrap();
    // Without a cache, all reads come from the disk.
    let options = small_files().with_entry_cache_bytes(0);
    let mut log = Log::open_or_create(dir.path(), options).unwrap();
    log.blocking_append(entries(0, 0..300)).await.unwrap();

    let mut reader = log.get_log_reader().await;
    let writer = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.unwrap().block_on(async {
            for node in 1..200 {
                log.truncate(log_id(node - 1, 0)).await.unwrap();
                log.blocking_append(entries(node, 0..300)).await.unwrap();
            }
        });
    });

    while !writer.is_finished() {
        let read = reader.try_get_log_entries(..).await.unwrap();
        let leaders = read.chunk_by(|a, b| a.log_id.leader_id == b.log_id.leader_id);
        assert!(leaders.count() <= 1, "entries of several leaders");
    }
    writer.join().unwrap();
}

#[tokio::test]
async fn messages_are_limited_in_size_but_not_empty() {
    let dir = scratch().unwrap();
    let mut log = Log::open_or_create(dir.path(), small_files()).unwrap();

    // The limit is 1 MiB. Any two entries together exceed it, and the last one does so alone.
    let mut large = entries(1, 0..6);
    for entry in &mut large {
        let key = String::new();
        let value = "x".repeat(700_000);
        entry.payload = EntryPayload::Normal(Put { key, value });
    }
    let key = String::new();
    let value = "x".repeat(3_000_000);
    large[5].payload = EntryPayload::Normal(Put { key, value });
    log.blocking_append(large.clone()).await.unwrap();

    assert_eq!(log.limited_get_log_entries(0, 6).await.unwrap(), large[..1]);
    assert_eq!(log.limited_get_log_entries(5, 6).await.unwrap(), large[5..]);
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), large);
}

#[tokio::test]
async fn copied_log_equals_the_source() {
    let dir = scratch().unwrap();
    let copy_dir = scratch().unwrap();
    let mut source = Log::open_or_create(dir.path(), small_files()).unwrap();
    let mut copy = Log::open_or_create(copy_dir.path(), small_files()).unwrap();
    // The copy of so many entries takes several writes.
    source.blocking_append(entries(1, 0..10_000)).await.unwrap();
    source.purge(log_id(1, 9)).await.unwrap();
    source.save_committed(Some(log_id(1, 2400))).await.unwrap();
    source.save_vote(&Vote::new(3, 2)).await.unwrap();

    copy.copy_from(&mut source).await.unwrap();
    let refused = copy.copy_from(&mut source).await.unwrap_err();
    assert!(
        refused.to_string().contains("copy into an empty group"),
        "{refused}"
    );

    drop(copy);
    let mut copy = Log::open_or_create(copy_dir.path(), small_files()).unwrap();
    let state = source.get_log_state().await.unwrap();
    assert_eq!(copy.get_log_state().await.unwrap(), state);
    let all = source.try_get_log_entries(..).await.unwrap();
    assert_eq!(copy.try_get_log_entries(..).await.unwrap(), all);
    assert_eq!(copy.read_vote().await.unwrap(), Some(Vote::new(3, 2)));
    assert_eq!(copy.read_committed().await.unwrap(), Some(log_id(1, 2400)));
}

#[tokio::test]
async fn interrupted_copy_is_repeated_after_a_destruction() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(dir.path(), small_files()).unwrap();
    let open = |id| Log::new(store.group(id).unwrap()).unwrap();
    let mut source = open(1);
    source.blocking_append(entries(1, 0..5)).await.unwrap();
    source.save_vote(&Vote::new(3, 2)).await.unwrap();

    open(2).blocking_append(entries(1, 0..2)).await.unwrap();
    open(2).copy_from(&mut source).await.unwrap_err();

    store.destroy_group(2).unwrap();
    let mut copy = open(2);
    copy.copy_from(&mut source).await.unwrap();
    assert_eq!(
        copy.try_get_log_entries(..).await.unwrap(),
        entries(1, 0..5)
    );
    assert_eq!(copy.read_vote().await.unwrap(), Some(Vote::new(3, 2)));
}

#[tokio::test]
async fn purged_and_empty_logs_can_be_copied() {
    for purged in [None, Some(9)] {
        let dir = scratch().unwrap();
        let copy_dir = scratch().unwrap();
        let mut source = Log::open_or_create(dir.path(), small_files()).unwrap();
        if let Some(last) = purged {
            source
                .blocking_append(entries(1, 0..last + 1))
                .await
                .unwrap();
            source.purge(log_id(1, last)).await.unwrap();
            source.save_vote(&Vote::new(1, 1)).await.unwrap();
        }

        let mut copy = Log::open_or_create(copy_dir.path(), small_files()).unwrap();
        copy.copy_from(&mut source).await.unwrap();
        let state = copy.get_log_state().await.unwrap();
        assert_eq!(state.last_log_id, purged.map(|last| log_id(1, last)));
        let next = purged.map_or(0, |last| last + 1);
        copy.blocking_append(entries(1, next..next + 1))
            .await
            .unwrap();
    }
}

/// A follower would append such a message directly after its last entry, and so skip the purged
/// ones.
#[tokio::test]
async fn message_does_not_begin_after_purged_entries() {
    let dir = scratch().unwrap();
    let mut log = Log::open_or_create(dir.path(), small_files()).unwrap();
    log.blocking_append(entries(1, 0..5)).await.unwrap();
    log.purge(log_id(1, 2)).await.unwrap();
    assert_eq!(log.limited_get_log_entries(2, 5).await.unwrap(), []);
    let read = log.limited_get_log_entries(3, 5).await.unwrap();
    assert_eq!(read, entries(1, 3..5));
}

/// The replication tasks of a leader continue for a while after it has lost its leadership.
#[tokio::test]
async fn reader_of_a_former_leader_sends_no_entries_of_the_next_one() {
    let dir = scratch().unwrap();
    let mut log = Log::open_or_create(dir.path(), small_files()).unwrap();
    log.blocking_append(entries(1, 0..5)).await.unwrap();
    let mut former = log.get_log_reader().await;
    let read = former.limited_get_log_entries(0, 3).await.unwrap();
    assert_eq!(read, entries(1, 0..3));

    log.truncate(log_id(1, 2)).await.unwrap();
    log.blocking_append(entries(2, 2..5)).await.unwrap();
    assert_eq!(former.limited_get_log_entries(3, 5).await.unwrap(), []);

    let mut next = log.get_log_reader().await;
    let read = next.limited_get_log_entries(3, 5).await.unwrap();
    assert_eq!(read, entries(2, 3..5));
}

/// A leader's snapshot can end with an entry of an older leader than the follower's last one.
#[tokio::test]
async fn purge_replaces_a_log_of_a_later_leader() {
    let dir = scratch().unwrap();
    let mut log = Log::open_or_create(dir.path(), small_files()).unwrap();
    log.blocking_append(entries(9, 0..5)).await.unwrap();
    log.purge(log_id(3, 10)).await.unwrap();
    let state = log.get_log_state().await.unwrap();
    assert_eq!(state.last_log_id, Some(log_id(3, 10)));
    assert_eq!(state.last_purged_log_id, Some(log_id(3, 10)));
    log.blocking_append(entries(11, 11..13)).await.unwrap();
    let read = log.try_get_log_entries(..).await.unwrap();
    assert_eq!(read, entries(11, 11..13));
}

#[tokio::test]
async fn another_leader_of_the_same_term_replaces_the_tail() {
    let dir = scratch().unwrap();
    let mut log = Log::open_or_create(dir.path(), small_files()).unwrap();
    log.blocking_append(entries(1, 0..9)).await.unwrap();
    log.blocking_append(entries(2, 0..7)).await.unwrap();
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), entries(2, 0..7));
    log.purge(log_id(3, 4)).await.unwrap();
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), []);
}

#[tokio::test]
async fn append_refuses_a_gap_and_changes_nothing() {
    let dir = scratch().unwrap();
    let mut log = Log::open_or_create(dir.path(), small_files()).unwrap();
    log.blocking_append(entries(1, 0..3)).await.unwrap();
    let refused = log.blocking_append(entries(1, 4..5)).await.unwrap_err();
    assert!(refused.to_string().contains("log gap"), "{refused}");

    log.purge(log_id(1, 9)).await.unwrap();
    log.blocking_append(entries(1, 11..12)).await.unwrap_err();
    log.blocking_append(entries(1, 10..11)).await.unwrap();
    let read = log.try_get_log_entries(..).await.unwrap();
    assert_eq!(read, entries(1, 10..11));
}

#[tokio::test]
async fn committed_entries_cannot_be_truncated() {
    let dir = scratch().unwrap();
    let mut log = Log::open_or_create(dir.path(), small_files()).unwrap();
    log.blocking_append(entries(1, 0..5)).await.unwrap();
    log.save_committed(Some(log_id(1, 2))).await.unwrap();
    log.truncate(log_id(1, 2)).await.unwrap_err();
    log.truncate(log_id(1, 3)).await.unwrap();
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 2)));
}

#[tokio::test]
async fn groups_are_independent_and_can_be_destroyed() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(dir.path(), small_files()).unwrap();
    let open = |id| Log::new(store.group(id).unwrap()).unwrap();
    for id in 0..3 {
        let mut log = open(id);
        log.save_vote(&Vote::new(1, id)).await.unwrap();
        log.blocking_append(entries(id, 0..5)).await.unwrap();
        log.purge(log_id(id, id)).await.unwrap();
    }

    let mut held = open(1);
    store.destroy_group(1).unwrap();
    held.blocking_append(entries(1, 5..6)).await.unwrap_err();
    for id in [0, 2] {
        let mut log = open(id);
        assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(1, id)));
        let read = log.try_get_log_entries(..).await.unwrap();
        assert_eq!(read, entries(id, id + 1..5));
    }

    // The destroyed group looks new, so that openraft accepts an initialization.
    let mut log = open(1);
    assert_eq!(log.read_vote().await.unwrap(), None);
    assert_eq!(log.get_log_state().await.unwrap(), LogState::default());
}

/// Regression: vote and purged log id were stored outside the group, and returned after its
/// deletion.
#[tokio::test]
async fn store_lists_and_destroys_the_vote_with_its_group() {
    let dir = scratch().unwrap();
    let open = || RaftStore::open_or_create(dir.path(), small_files()).unwrap();
    let store = open();
    let mut log = Log::new(store.group(7).unwrap()).unwrap();
    log.save_vote(&Vote::new(1, 1)).await.unwrap();
    assert_eq!(store.groups().unwrap(), [7]);
    log.blocking_append(entries(1, 0..100)).await.unwrap();
    log.purge(log_id(1, 49)).await.unwrap();
    store.destroy_group(7).unwrap();
    drop((log, store));

    let store = open();
    let mut log = Log::new(store.group(7).unwrap()).unwrap();
    assert!(store.groups().unwrap().is_empty());
    assert_eq!(log.read_vote().await.unwrap(), None);
    assert_eq!(log.get_log_state().await.unwrap(), LogState::default());
    log.blocking_append(entries(1, 0..1)).await.unwrap();
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), entries(1, 0..1));
}

#[tokio::test]
async fn entries_of_another_type_are_refused() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(dir.path(), small_files()).unwrap();
    let group = store.group(0).unwrap();
    let mut entry = raft_rocks::raft::eraftpb::Entry::default();
    entry.index = 1;
    entry.term = 1;
    entry.data = b"\xff".to_vec().into();
    entry.context = b"@postcard".to_vec().into();
    group.append(&[entry]).unwrap();

    let mut log = Log::new(group).unwrap();
    let refused = log.get_log_state().await.unwrap_err();
    assert!(
        refused.to_string().contains("entry 1 of group 0"),
        "{refused}"
    );
}

/// After a failed write, openraft must not get an acknowledgement for any later one.
#[tokio::test]
async fn nothing_is_acknowledged_after_a_failed_write() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(dir.path(), small_files()).unwrap();
    raft_rocks_testkit::fail_wal_writes(&store).unwrap();
    let mut log = Log::new(store.group(0).unwrap()).unwrap();

    let first = log.blocking_append(entries(1, 0..1)).await.unwrap_err();
    assert!(
        first.to_string().contains("RocksDB cannot write"),
        "{first}"
    );

    let refused: [StorageError<u64>; 4] = [
        log.blocking_append(entries(1, 1..2)).await.unwrap_err(),
        log.save_vote(&Vote::new(1, 1)).await.unwrap_err(),
        log.truncate(log_id(1, 0)).await.unwrap_err(),
        log.purge(log_id(1, 4)).await.unwrap_err(),
    ];
    for error in refused {
        assert!(error.to_string().contains("refuses writes"), "{error}");
    }
}

#[test]
fn open_never_creates_a_store() {
    let dir = scratch().unwrap();
    let missing = dir.path().join("missing");
    let refused = Log::open(&missing, small_files()).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::NotFound, "{refused}");
    assert!(!missing.exists());
}

#[tokio::test]
async fn create_can_be_repeated_until_the_store_has_raft_state() {
    for state in ["vote", "entry", "purged log id"] {
        let dir = scratch().unwrap();
        let create = || Log::create(dir.path(), small_files());
        create().unwrap();
        let mut log = create().unwrap();
        match state {
            "vote" => log.save_vote(&Vote::new(1, 1)).await.unwrap(),
            "entry" => log.blocking_append(entries(1, 0..1)).await.unwrap(),
            _ => log.purge(log_id(1, 0)).await.unwrap(),
        }
        let stored = (
            log.read_vote().await.unwrap(),
            log.get_log_state().await.unwrap(),
        );
        assert_eq!(log.store().groups().unwrap(), [0]);
        drop(log);

        let refused = create().expect_err(state);
        assert_eq!(refused.kind(), ErrorKind::AlreadyExists, "{refused}");
        let mut log = Log::open(dir.path(), small_files()).unwrap();
        assert_eq!(log.read_vote().await.unwrap(), stored.0);
        assert_eq!(log.get_log_state().await.unwrap(), stored.1);
    }
}
