//! Rules of openraft 0.10 that its suite does not test.

use raft_rocks::internal::Reason;

use openraft_0_10::entry::RaftEntry;
use openraft_0_10::storage::{IOFlushed, RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use openraft_0_10::type_config::TypeConfigExt;
use openraft_0_10::type_config::alias::EntryOf;
use openraft_0_10::vote::leader_id_adv::LeaderId;
use openraft_0_10::{LogId, Vote};
use raft_rocks_openraft::raft_rocks::{Error, ErrorKind, RaftStore};
use raft_rocks_openraft::v0_10::LogStorage;
use raft_rocks_testkit::{scratch, small_files};

use crate::types::{Log, Types, cause, entries, log_id, open};

/// openraft takes a saved vote as the acknowledgement of all earlier appends.
#[tokio::test]
async fn appends_are_readable_at_once_and_acknowledged_before_a_later_vote() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = open(dir.path());
    let mut reader = log.get_log_reader().await;
    let mut outcomes = Vec::new();
    for index in 0..100 {
        let (sender, outcome) = Types::oneshot();
        let entry = entries(1, index..index + 1);
        let appended = log.append(entry.clone(), IOFlushed::signal(sender));
        appended.await.unwrap();
        assert_eq!(reader.try_get_log_entries(index..).await.unwrap(), entry);
        outcomes.push(outcome);
    }

    log.save_vote(&Vote::new(2, 3)).await.unwrap();
    assert_eq!(reader.read_vote().await.unwrap(), Some(Vote::new(2, 3)));
    for mut outcome in outcomes {
        outcome.try_recv().unwrap().unwrap();
    }
}

#[tokio::test]
async fn message_is_empty_only_if_the_log_lacks_its_first_entry() {
    let dir = scratch().unwrap();
    let mut log = open(dir.path());
    let mut reader = log.get_log_reader().await;
    log.blocking_append(entries(1, 0..5)).await.unwrap();
    log.truncate_after(Some(log_id(1, 2))).await.unwrap();
    let huge = EntryOf::<Types>::new_normal(log_id(2, 3), "x".repeat(2 << 20));
    log.blocking_append([huge.clone()]).await.unwrap();
    log.blocking_append(entries(2, 4..5)).await.unwrap();
    log.purge(log_id(1, 2)).await.unwrap();

    assert!(reader.limited_get_log_entries(3, 5).await.unwrap() == [huge]);
    let after_purge = reader.limited_get_log_entries(2, 5).await.unwrap();
    assert!(after_purge.is_empty());
}

#[tokio::test]
async fn truncation_keeps_committed_entries_and_the_purged_log_id() {
    let dir = scratch().unwrap();
    let mut log = open(dir.path());
    for last in [Some(log_id(1, 1)), None] {
        log.blocking_append(entries(1, 0..5)).await.unwrap();
        log.purge(log_id(1, 1)).await.unwrap();
        log.truncate_after(last).await.unwrap();
        let state = log.get_log_state().await.unwrap();
        assert_eq!(state.last_log_id, Some(log_id(1, 1)));
    }

    log.blocking_append(entries(2, 2..5)).await.unwrap();
    log.save_committed(Some(log_id(2, 3))).await.unwrap();
    for last in [Some(log_id(2, 2)), None] {
        let refused = cause(log.truncate_after(last).await.unwrap_err());
        assert!(
            matches!(
                refused.store_error(),
                Some(Error(Reason::Inconsistent { .. }))
            ),
            "{refused}"
        );
    }

    log.truncate_after(Some(log_id(2, 3))).await.unwrap();
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), entries(2, 2..4));
}

openraft_0_10::declare_raft_types!(WideTerms: Term = u128);

#[tokio::test]
async fn terms_beyond_64_bits_are_stored() {
    let dir = scratch().unwrap();
    let open = || LogStorage::<WideTerms>::open_or_create(dir.path(), small_files()).unwrap();
    let id = |term, index| LogId::new(LeaderId { term, node_id: 1 }, index);
    let ids = [id(1, 0), id(1 << 64, 1), id(1 << 65, 2)];
    let written = ids.map(EntryOf::<WideTerms>::new_blank);
    open().blocking_append(written.clone()).await.unwrap();
    assert_eq!(open().try_get_log_entries(..).await.unwrap(), written);
    open().purge(id(1 << 66, 9)).await.unwrap();
    let state = open().get_log_state().await.unwrap();
    assert_eq!(state.last_log_id, Some(id(1 << 66, 9)));
}

#[tokio::test]
async fn copied_log_equals_the_source() {
    let dir = scratch().unwrap();
    let copy_dir = scratch().unwrap();
    let mut source = open(dir.path());
    source.blocking_append(entries(1, 0..20)).await.unwrap();
    source.purge(log_id(1, 9)).await.unwrap();
    source.save_committed(Some(log_id(1, 15))).await.unwrap();
    source.save_vote(&Vote::new(3, 2)).await.unwrap();

    open(copy_dir.path()).copy_from(&mut source).await.unwrap();
    let mut copy = open(copy_dir.path());
    let refused = cause(copy.copy_from(&mut source).await.unwrap_err());
    assert_eq!(refused.kind(), ErrorKind::AlreadyExists);

    let state = source.get_log_state().await.unwrap();
    assert_eq!(copy.get_log_state().await.unwrap(), state);
    assert_eq!(
        copy.try_get_log_entries(..).await.unwrap(),
        entries(1, 10..20)
    );
    assert_eq!(copy.read_vote().await.unwrap(), Some(Vote::new(3, 2)));
    assert_eq!(copy.read_committed().await.unwrap(), Some(log_id(1, 15)));
}

#[tokio::test]
async fn callback_receives_the_error_of_a_failed_write() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(dir.path(), small_files()).unwrap();
    raft_rocks_testkit::fail_wal_writes(&store).unwrap();
    let mut log = Log::new(store.group(0).unwrap()).unwrap();
    let failed = log.blocking_append(entries(1, 0..1)).await.unwrap_err();
    assert!(
        failed.to_string().contains("RocksDB cannot write"),
        "{failed}"
    );
    let refused = cause(log.save_vote(&Vote::new(1, 1)).await.unwrap_err());
    assert!(
        matches!(refused.store_error(), Some(Error(Reason::Poisoned { .. }))),
        "{refused}"
    );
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
