//! A node starts only from durable state, however its predecessor on the same open store has ended.

use raft::eraftpb::{Message, MessageType};
use raft::{RawNode, Storage, StorageError};
use raft_rocks::internal::Reason;
use raft_rocks::{Error, ErrorKind, RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::{DEADLINE, fail_wal_writes, scratch, until_blocking};

use crate::common::{assert_refused, entries, entry, start_node, unsynced};
use crate::group_commit::{hold_up, report};

/// Returns the error with which `RawNode::new` refuses the storage.
fn refusal(storage: &RaftMachineStorage) -> Error {
    match start_node(2, storage) {
        Err(raft::Error::Store(StorageError::Other(error))) => *error.downcast().unwrap(),
        other => panic!("the node was not refused: {:?}", other.map(drop)),
    }
}

/// Passes entry 1 of the leader 1 to a follower.
fn receive_entry(node: &mut RawNode<RaftMachineStorage>) {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgAppend);
    message.from = 1;
    message.to = 2;
    message.term = 1;
    message.set_entries(vec![entry(1, 1, "command")].into());
    node.step(message).unwrap();
}

/// The submitted write of an entry fails, so the entry exists only in memory. No node may start on
/// any group of this store. After a reopen, the node receives the entry again and persists it.
///
/// Regression: the new node found the entry in memory, and acknowledged it without another write.
#[test]
fn node_does_not_start_after_a_failed_write_until_the_store_is_reopened() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), StoreOptions::default()).unwrap();
    let storage = store.group(1).unwrap();
    let other = store.group(2).unwrap();
    storage.initialize_with_conf_state(([1, 2], [])).unwrap();
    let mut node = start_node(2, &storage).unwrap();
    receive_entry(&mut node);

    fail_wal_writes(&store).unwrap();
    let (callback, result) = report();
    storage.submit_ready(&node.ready(), callback).unwrap();
    assert!(
        result
            .recv_timeout(DEADLINE)
            .unwrap()
            .unwrap_err()
            .is_fatal()
    );
    drop((node, storage));

    let storage = store.group(1).unwrap();
    assert_eq!(storage.last_index(), Ok(1));
    assert_eq!(storage.persisted_index(), 0);
    assert!(matches!(refusal(&storage), Error(Reason::Poisoned { .. })));
    assert!(matches!(refusal(&other), Error(Reason::Poisoned { .. })));

    drop((storage, other, store));
    let store = RaftStore::open_or_create(dir.path(), StoreOptions::default()).unwrap();
    let storage = store.group(1).unwrap();
    let mut node = start_node(2, &storage).unwrap();
    receive_entry(&mut node);
    storage.write_ready(&node.ready()).unwrap();
    assert_eq!(storage.persisted_index(), 1);
}

/// Group 1 has three submitted entries whose write is held up. A node of group 2 must start at
/// once, and a node of group 1 only after these entries are persisted.
#[test]
fn start_waits_for_the_submitted_writes_of_its_group_only() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let storage = store.group(1).unwrap();
    let other = store.group(2).unwrap();

    let release = hold_up(&storage);
    let submitted = entries(1..4, 1);
    storage.batch().append(&submitted).submit(drop).unwrap();
    let writes = store.stats().writes;

    std::thread::scope(|scope| {
        let start = scope.spawn(|| start_node(2, &storage).map(|_| storage.persisted_index()));
        // The start waits by queuing a request for a sync, which counts as a write.
        until_blocking("the start waits or has ended", || {
            (start.is_finished() || store.stats().writes > writes).then_some(())
        });
        start_node(2, &other).unwrap();
        drop(release);
        assert_eq!(start.join().unwrap(), Ok(3));
    });
}

/// The first start of a node must sync the three unsynced entries. The second has nothing to sync.
#[test]
fn start_syncs_unsynced_writes_once() {
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..4, 1)).unwrap();
    let syncs = storage.store().stats().syncs;

    for _ in 0..2 {
        start_node(2, &storage).unwrap();
        assert_eq!(storage.persisted_index(), 3);
        assert_eq!(storage.store().stats().syncs, syncs + 1);
    }
}

#[test]
fn node_does_not_start_on_a_destroyed_group() {
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..4, 1)).unwrap();

    storage.store().destroy_group(0).unwrap();
    assert!(matches!(
        refusal(&storage),
        Error(Reason::GroupDestroyed { .. })
    ));
}

/// Each invalid configuration has no voter, id 0, a repeated id, or inconsistent fields for joint
/// consensus. Each call that stores a configuration must refuse it, and change nothing.
///
/// Regression: after a snapshot with an empty configuration, the restarted node was no member of
/// its group.
#[test]
fn writes_refuse_a_configuration_that_a_node_cannot_start_with() {
    use raft::eraftpb::ConfState;
    use raft_rocks::ErrorKind::InvalidInput;

    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(&dir, StoreOptions::default()).unwrap();
    let [storage, empty] = [1, 2].map(|id| store.group(id).unwrap());
    let members = ConfState::from(([1], [2]));
    storage.bootstrap(members.clone(), b"").unwrap();
    storage.append(&entries(2..4, 1)).unwrap();
    storage.set_applied(2).unwrap();

    let [mut joint, mut demoting, mut leaving] = [(); 3].map(|()| members.clone());
    // These two fields are valid only in a joint configuration, which has outgoing voters.
    demoting.learners_next = vec![3];
    leaving.auto_leave = true;
    // Node 2 cannot be both a learner and an outgoing voter.
    joint.voters_outgoing = vec![1, 2];

    // The pairs are (voters, learners).
    let invalid = [
        ConfState::default(),
        ([], [1]).into(),
        ([1, 0], []).into(),
        ([1, 1], []).into(),
        ([1, 2], [2]).into(),
        joint,
        demoting,
        leaving,
    ];

    for conf in &invalid {
        for result in [
            storage.set_applied_and_conf_state(3, conf),
            storage.create_snapshot(3, conf, b""),
            storage.create_snapshot(1, conf, b""),
        ] {
            assert_eq!(result.map_err(|e| e.kind()), Err(InvalidInput), "{conf:?}");
        }
    }

    // The initialization of a group is checked with all but the empty configuration.
    for conf in &invalid[1..] {
        let result = empty.initialize_with_conf_state(conf.clone());
        assert_eq!(result.map_err(|e| e.kind()), Err(InvalidInput), "{conf:?}");
    }

    assert_eq!(storage.conf_state(), members);
    assert_eq!(storage.applied_index(), 2);
    assert_eq!(store.groups().unwrap(), [1]);
}

/// A joining node has no configuration, and appends a log whose entry 2 adds it. The store must
/// refuse the resulting configuration until the initial members are stored.
///
/// Regression: the node took itself for the only voter, and led alone.
#[test]
fn first_configuration_cannot_follow_from_a_log_without_the_initial_members() {
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::create(&dir, unsynced()).unwrap();
    let mut addition = entry(2, 1, "");
    addition.set_entry_type(raft::eraftpb::EntryType::EntryConfChange);
    storage.append(&[entry(1, 1, ""), addition]).unwrap();

    // Adding node 4 to an empty configuration would make it the only voter.
    let alone = ([4], []).into();
    let applied = storage.set_applied_and_conf_state(2, &alone);
    assert_refused(applied, ErrorKind::InvalidInput, "compact entry 1");
    assert_refused(
        storage.create_snapshot(2, &alone, b""),
        ErrorKind::InvalidInput,
        "compact entry 1",
    );

    // Once the initial members are stored, the addition is accepted.
    storage
        .set_applied_and_conf_state(1, &([1, 2, 3], []).into())
        .unwrap();
    storage
        .set_applied_and_conf_state(2, &([1, 2, 3, 4], []).into())
        .unwrap();
}
