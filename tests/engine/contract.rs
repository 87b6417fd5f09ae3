//! Calls with which applications have broken the contract between raft-rs and its storage.

use std::sync::{Arc, mpsc};

use raft::eraftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, Message, MessageType,
};
use raft::{RawNode, Storage};
use raft_rocks::internal::Reason;
use raft_rocks::{Error, RaftMachineStorage, RaftMessage, SnapshotRequest, VerifyOnOpen};
use raft_rocks_testkit::scratch;
use tempfile::TempDir;

use crate::common::{conf_state, entries, entry, hard_state, snapshot, start_node, unsynced};
use crate::scenarios::cluster::{Cluster, count};

// The arguments with which `Storage::snapshot` demands no minimum index, and checks no receiver.
const ANY_INDEX: u64 = 0;
const ANY_NODE: u64 = 0;

pub fn empty() -> (TempDir, RaftMachineStorage) {
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    (dir, storage)
}

/// Returns the storage of one of the voters 1, 2 and 3. It has the bootstrap snapshot at index 1,
/// and the committed entries 2 to 10 of term 2.
pub fn member() -> (TempDir, RaftMachineStorage) {
    let (dir, storage) = empty();
    storage.bootstrap(([1, 2, 3], []), b"initial").unwrap();
    storage.append(&entries(2..11, 2)).unwrap();
    storage.set_hard_state(&hard_state(2, 0, 10)).unwrap();
    (dir, storage)
}

/// Node 4 joins a group of three whose leader has never compacted its log, and must end up with all
/// four voters.
///
/// Regression: the new node replayed the log from index 1, and took itself for the only voter.
#[test]
fn joiner_learns_the_initial_members_from_an_uncompacted_log() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.increment(2);
    cluster.change(ConfChangeType::AddNode, 4);

    // Node 4 accepts only a snapshot that lists it as a member, so create one.
    let leader = &cluster.leader().storage;
    let index = leader.applied_index();
    let data = count(leader).to_le_bytes();
    leader
        .create_snapshot(index, &leader.conf_state(), &data)
        .unwrap();

    cluster.start(4, &[]).unwrap();
    cluster.until("the new node catches up", |c| {
        c.nodes[&4].storage.applied_index() >= index
    });

    let mut voters = cluster.nodes[&4].storage.conf_state().voters;
    voters.sort_unstable();
    assert_eq!(voters, [1, 2, 3, 4]);
}

#[test]
fn bootstrap_refuses_invalid_members_and_used_groups() {
    let (_dir, storage) = empty();

    // The pairs of voters and learners have no voter, the invalid id 0, and one node in both roles.
    for members in [(vec![], vec![1]), (vec![0], vec![]), (vec![1], vec![1])] {
        let error = storage.bootstrap(members, b"").unwrap_err();
        assert!(
            matches!(error, Error(Reason::InvalidArgument { .. })),
            "{error}"
        );
    }

    // A snapshot at index 0 cannot set the initial members. The error recommends `bootstrap`.
    let error = storage
        .apply_snapshot(&snapshot(0, 0, &[1], ""))
        .unwrap_err();
    assert!(error.to_string().contains("bootstrap"), "{error}");

    // A valid bootstrap stores a snapshot at index 1 of term 1, and cannot be repeated.
    storage.bootstrap(([1], []), b"initial").unwrap();
    assert_eq!(
        storage.snapshot(ANY_INDEX, 1),
        Ok(snapshot(1, 1, &[1], "initial"))
    );

    let error = storage.bootstrap(([2], []), b"").unwrap_err();
    assert!(
        matches!(error, Error(Reason::AlreadyInitialized { .. })),
        "{error}"
    );
}

/// Node 4 became a member after the stored snapshot. A request for node 4 must therefore go to the
/// producer. The new snapshot then serves a voter, a learner and an outgoing voter.
#[test]
fn snapshot_without_its_receiver_is_requested_from_the_producer() {
    let (_dir, storage) = member();
    let (sender, requests) = mpsc::channel();
    let producer =
        move |request: SnapshotRequest| sender.send((request.to(), request.index())).unwrap();
    storage.set_snapshot_producer(Some(Arc::new(producer)));

    // From index 7 on, nodes 1 and 2 are voters, 4 is a learner, and 5 is only an outgoing voter.
    let mut joint = ConfState::from(([1, 2], [4]));
    joint.voters_outgoing = vec![1, 5];
    storage.set_applied_and_conf_state(7, &joint).unwrap();

    // The stored snapshot is available, but not for node 4. The producer gets one request, for node
    // 4 and index 7.
    storage.snapshot(ANY_INDEX, ANY_NODE).unwrap();
    storage.snapshot(ANY_INDEX, 4).unwrap_err();
    assert_eq!(Vec::from_iter(requests.try_iter()), [(4, 7)]);

    storage.create_snapshot(7, &joint, b"").unwrap();
    for to in [2, 4, 5] {
        let served = storage.snapshot(ANY_INDEX, to).unwrap();
        assert_eq!(served.get_metadata().index, 7);
    }
}

/// The caller takes the entries out of a follower's Ready before `write_ready`. The write must be
/// refused, and succeed once the entries are added to the batch.
#[test]
fn ready_without_its_taken_entries_is_refused() {
    // Two clues reveal missing entries: a response that acknowledges them, and a `must_sync`
    // without another reason. Each must suffice alone. The new term 3 needs a sync anyway, which
    // leaves only the response. In term 2, the test takes the response too, which leaves only
    // `must_sync`.
    for term in [2, 3] {
        let (_dir, storage) = member();
        let mut node = start_node(2, &storage).unwrap();

        let mut append = Message::default();
        append.set_msg_type(MessageType::MsgAppend);
        append.from = 1;
        append.to = 2;
        append.term = term;
        append.index = 10;
        append.log_term = 2;
        append.set_entries(entries(11..13, term).into());
        node.step(append).unwrap();

        let mut ready = node.ready();
        let taken = ready.take_entries();
        if term == 2 {
            ready.take_persisted_messages();
        }

        let error = storage.write_ready(&ready).unwrap_err();
        assert!(
            matches!(error, Error(Reason::IncompleteReady { last: 10, .. })),
            "{error}"
        );
        assert_eq!(storage.hard_state().term, 2);

        storage
            .batch()
            .ready(&ready)
            .append(&taken)
            .write()
            .unwrap();
        assert_eq!(storage.last_index(), Ok(12));
    }
}

/// A single voter wins its election, and appends the empty entry of a new leader. The caller takes
/// this entry out of the Ready, so `write_ready` must refuse it.
#[test]
fn ready_of_a_new_leader_without_its_entry_is_refused() {
    let (_dir, storage) = empty();
    storage.bootstrap(([1], []), b"").unwrap();
    let mut node = start_node(1, &storage).unwrap();
    node.campaign().unwrap();

    let mut ready = node.ready();
    ready.take_entries();
    let error = storage.write_ready(&ready).unwrap_err();
    assert!(
        matches!(error, Error(Reason::IncompleteReady { .. })),
        "{error}"
    );
}

/// A snapshot at the applied index sets the stored configuration. A received snapshot of term 1 is
/// refused, because entries of term 2 are committed.
#[test]
fn snapshots_agree_with_configuration_and_committed_terms() {
    let (_dir, storage) = member();
    storage.set_applied(8).unwrap();
    let four = conf_state(&[1, 2, 3, 4]);
    storage.create_snapshot(8, &four, b"").unwrap();
    assert_eq!(storage.conf_state(), four);

    let error = storage
        .apply_snapshot(&snapshot(20, 1, &[1], ""))
        .unwrap_err();
    assert!(
        matches!(error, Error(Reason::InvalidSnapshot { .. })),
        "{error}"
    );
}

/// A group applies its own snapshot as if it had received it, and must keep its log. The first
/// snapshot is stored inline, and the second is large enough for a file.
#[test]
fn applying_the_stored_snapshot_changes_nothing() {
    let (_dir, storage) = member();
    for (index, bytes) in [(5, 10), (6, 100_000)] {
        storage
            .create_snapshot(index, &storage.conf_state(), &vec![7; bytes])
            .unwrap();
        storage
            .apply_snapshot(&storage.snapshot(ANY_INDEX, ANY_NODE).unwrap())
            .unwrap();
        assert_eq!(storage.log_range(), 2..11);
        assert_eq!(storage.applied_index(), index);
    }
}

/// Returns the addition of a voter as a change, and as an entry of term 2.
fn addition(index: u64, id: u64) -> (ConfChange, Entry) {
    let mut change = ConfChange::default();
    change.node_id = id;
    let mut entry = entry(index, 2, change.to_bytes().unwrap());
    entry.set_entry_type(EntryType::EntryConfChange);
    (change, entry)
}

/// Entry 11 adds a voter. Setting the applied index to 11 or beyond without a configuration is
/// refused, also after each kind of open.
///
/// Regression: an application with external data recorded index 11 at its start, and never learned
/// of the new voter.
#[test]
fn applied_index_does_not_skip_a_configuration_change() {
    let (dir, mut storage) = member();
    storage.set_applied(10).unwrap();
    let (change, added) = addition(11, 4);
    storage.append(&[added.clone(), entry(12, 2, "")]).unwrap();
    storage.set_commit(11).unwrap();

    let mut quick = unsynced();
    quick.verify = VerifyOnOpen::Quick;
    for options in [unsynced(), quick, unsynced()] {
        // A configuration for index 10 does not help, because it precedes the change.
        let outdated = storage
            .batch()
            .set_applied_and_conf_state(10, &storage.conf_state());
        for refused in [storage.set_applied(11), outdated.set_applied(12).write()] {
            assert!(
                matches!(
                    refused,
                    Err(Error(Reason::ConfChangeSkipped { change: 11, .. }))
                ),
                "{refused:?}"
            );
        }
        storage.close().unwrap();
        storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();
    }

    // The remedy that the error recommends works: apply the change, and store its result.
    let mut node = start_node(2, &storage).unwrap();
    assert_eq!(node.ready().committed_entries(), &[added]);
    let members = node.apply_conf_change(&change).unwrap();
    storage.set_applied_and_conf_state(11, &members).unwrap();
    storage.set_applied(12).unwrap();
    assert_eq!(storage.conf_state().voters.len(), 4);
}

/// A leader proposes configuration changes at indexes 3 and 4, and never stores the commit index of
/// a `LightReady`. Writing the second change must store commit index 3.
///
/// Regression: after a restart, such a leader was the only voter again.
#[test]
fn ready_with_a_configuration_change_commits_the_previous_one() {
    let (_dir, storage) = empty();
    storage.bootstrap(([1], []), b"").unwrap();
    let mut node = start_node(1, &storage).unwrap();
    let persist = |node: &mut RawNode<_>| {
        let ready = node.ready();
        storage.write_ready(&ready).unwrap();
        node.advance(ready);
        node.advance_apply();
    };

    // The bootstrap snapshot has index 1, and the empty entry of the new leader gets index 2.
    node.campaign().unwrap();
    persist(&mut node);

    // The leader commits the first change alone, but the stored commit index stays at 1.
    let (first, _) = addition(3, 2);
    let (second, _) = addition(4, 3);
    node.propose_conf_change(vec![], first.clone()).unwrap();
    persist(&mut node);
    assert_eq!(storage.hard_state().commit, 1);

    // raft-rs accepts a change only after the previous one is applied. The second change therefore
    // proves to the store that the first is committed.
    node.apply_conf_change(&first).unwrap();
    node.propose_conf_change(vec![], second).unwrap();
    persist(&mut node);
    assert_eq!(storage.hard_state().commit, 3);
    assert_eq!(storage.last_index(), Ok(4));
}

#[test]
fn next_conf_change_follows_appends_truncations_and_the_applied_index() {
    let dir = tempfile::tempdir().unwrap();
    let open = || RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    let storage = open();
    storage.bootstrap(([1], []), b"").unwrap();
    let mut log = entries(2..9, 1);
    for index in [3, 5, 8] {
        log[index - 2].set_entry_type(EntryType::EntryConfChangeV2);
    }
    storage.append(&log).unwrap();

    let changes_after =
        |storage: &RaftMachineStorage| [0, 3, 4, 5, 8].map(|index| storage.next_conf_change(index));
    assert_eq!(
        changes_after(&storage),
        [Some(3), Some(5), Some(5), Some(8), None]
    );

    storage.append(&entries(7..9, 2)).unwrap();
    storage
        .set_applied_and_conf_state(3, &conf_state(&[1, 2]))
        .unwrap();
    let expected = [Some(5), Some(5), Some(5), None, None];
    assert_eq!(changes_after(&storage), expected);

    drop(storage);
    assert_eq!(changes_after(&open()), expected);
}
