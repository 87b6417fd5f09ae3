//! Each test provokes refused calls, and then does what the texts of their errors say.

use std::io::{Write, read_to_string};
use std::sync::{Arc, mpsc};

use raft::Storage;
use raft::eraftpb::{Message, MessageType};
use raft_rocks::internal::Reason;
use raft_rocks::{
    Error, RaftMachineStorage, RaftStore, SnapshotReference, SnapshotRequest, rocksdb,
};
use raft_rocks_testkit::{DEADLINE, scratch};

use crate::common::{conf_state, entries, snapshot, start_node, unsynced};
use crate::contract::{empty, member};

/// Asserts that a call fails with this variant, and binds its fields.
macro_rules! refused {
    ($variant:pat = $call:expr) => {
        let error = $call.map(drop).unwrap_err();
        let $variant = error else { panic!("{error}") };
    };
}

#[test]
fn refused_entries_are_written_after_their_remedies() {
    let (_dir, storage) = member();

    // The log ends at 10, so entry 13 would leave a gap. One remedy is to add the missing entries.
    refused!(Error(Reason::Gap { last, first }) = storage.append(&entries(13..15, 2)));
    storage.append(&entries(last + 1..first + 2, 2)).unwrap();

    // The other remedy for a gap is a snapshot that ends directly before the new entries.
    refused!(Error(Reason::Gap { first, .. }) = storage.append(&entries(21..25, 2)));
    storage
        .apply_snapshot(&snapshot(first - 1, 2, &[1], ""))
        .unwrap();

    // Entries need `write` instead of `write_unsynced`.
    let later = entries(first..25, 2);
    refused!(Error(Reason::SyncRequired) = storage.batch().append(&later).write_unsynced());
    storage
        .batch()
        .append(&later)
        .set_commit(21)
        .write()
        .unwrap();

    // The snapshot at 20 has replaced entry 5, so the caller reads the snapshot and the rest.
    refused!(Error(Reason::Compacted { first, .. }) = storage.read_entries(5..25, None));
    assert_eq!(storage.read_entries(first..25, None).unwrap(), later);
    assert_eq!(storage.snapshot(5, 1).unwrap().get_metadata().index, 20);

    // Repeating the entries 21 and 22 would delete 23 and 24, which needs an explicit `truncate`.
    refused!(Error(Reason::AlreadyInLog { index, .. }) = storage.append(&later[..2]));
    storage
        .batch()
        .append(&later[..2])
        .truncate(index + 1)
        .write()
        .unwrap();

    // Entry 21 is committed, so a truncation can only begin after it.
    refused!(Error(Reason::Inconsistent { .. }) = storage.batch().truncate(21).write());
    storage.batch().truncate(22).write().unwrap();
    assert_eq!(storage.log_range(), 21..22);
}

/// Two `RawNode`s share one storage. The first votes in term 4, so the store refuses the vote of
/// the second for another candidate. A node that starts again from the store, as the error advises,
/// rejects that candidate.
#[test]
fn node_with_a_refused_vote_starts_again_from_the_store() {
    // The second request is for an earlier term than the stored vote, or for the same term.
    for term in [3, 4] {
        let (_dir, storage) = member();
        let mut nodes = [(); 2].map(|()| start_node(2, &storage).unwrap());

        // Asks `node` to vote for the candidate `from`, whose log is as long as its own. Writes the
        // Ready, and returns whether the vote was granted.
        let grants = |node: &mut raft::RawNode<_>, from, term| {
            let mut request = Message::default();
            request.set_msg_type(MessageType::MsgRequestVote);
            request.from = from;
            request.to = 2;
            request.term = term;
            request.index = 10;
            request.log_term = 2;
            node.step(request).unwrap();
            let ready = node.ready();
            let is_granted = ready.persisted_messages().iter().any(|m| !m.reject);
            storage.write_ready(&ready).map(|()| is_granted)
        };

        assert!(grants(&mut nodes[0], 1, 4).unwrap());
        refused!(
            Error(Reason::AlreadyVoted { .. } | Reason::HardStateOutOfDate { .. }) =
                grants(&mut nodes[1], 3, term)
        );

        drop(nodes);
        assert!(!grants(&mut start_node(2, &storage).unwrap(), 3, term).unwrap());
    }
}

#[test]
fn refused_snapshots_and_compactions_succeed_after_their_remedies() {
    let (_dir, storage) = member();
    let members = storage.conf_state();

    // The log is committed up to its last entry, 10. A compaction first needs a snapshot.
    refused!(Error(Reason::CompactUnsafe { to, .. }) = storage.compact(4));
    storage.create_snapshot(to - 1, &members, b"three").unwrap();
    storage.compact(to).unwrap();

    // The applied index cannot go back. A state machine that is behind it restores the snapshot,
    // and replays the entries up to that index.
    storage.set_applied(5).unwrap();
    refused!(Error(Reason::AppliedOutOfDate { current, .. }) = storage.set_applied(2));
    let restored = read_to_string(storage.open_snapshot().unwrap().unwrap());
    assert_eq!(restored.unwrap(), "three");
    assert_eq!(
        storage.read_entries(4..current + 1, None).unwrap(),
        entries(4..6, 2)
    );

    // A producer alone does not allow the compaction: the entries must also be applied.
    storage.set_snapshot_producer(Some(Arc::new(|_: SnapshotRequest| {})));
    refused!(Error(Reason::CompactUnsafe { to, .. }) = storage.compact(8));
    storage.set_applied(to - 1).unwrap();
    storage.compact(to).unwrap();

    // A snapshot of term 1 contradicts the committed entry 10 of term 2. A snapshot of the node's
    // own state needs `create_snapshot`, which looks up the term.
    refused!(
        Error(Reason::InvalidSnapshot { index, .. }) =
            storage.apply_snapshot(&snapshot(10, 1, &[1], ""))
    );
    storage.create_snapshot(index, &members, b"").unwrap();

    // Installing a snapshot at 11 would delete the entries 12 and 13. `create_snapshot` keeps them.
    storage.append(&entries(11..14, 2)).unwrap();
    refused!(
        Error(Reason::AlreadyInLog { index, .. }) =
            storage.apply_snapshot(&snapshot(11, 2, &[1], ""))
    );
    storage.create_snapshot(index, &members, b"").unwrap();

    // A new snapshot must not be older than the stored one at 11.
    refused!(
        Error(Reason::SnapshotOutOfDate { current, .. }) =
            storage.create_snapshot(9, &members, b"")
    );
    storage.create_snapshot(current + 1, &members, b"").unwrap();
    assert_eq!(storage.log_range(), 8..14);
    assert_eq!(storage.applied_index(), 12);
}

#[test]
fn referenced_snapshot_is_installed_after_its_remedies() {
    let dirs = scratch().unwrap();
    let members = conf_state(&[1, 2]);
    let create = |name| RaftMachineStorage::create(dirs.path().join(name), unsynced()).unwrap();
    let follower = create("follower");
    let leader = create("leader");
    leader.bootstrap(members.clone(), b"state").unwrap();

    // The leader sends the data, but the follower expects a reference.
    let inline = leader.snapshot(0, 2).unwrap();
    refused!(Error(Reason::InvalidArgument { .. }) = SnapshotReference::from_bytes(&inline.data));
    let sent = leader.with_snapshot_references().snapshot(0, 2).unwrap();

    // A reference has no data, so the follower must first receive the data into a staged file.
    refused!(Error(Reason::SnapshotNotStaged { index, term }) = follower.apply_snapshot(&sent));
    let receive = |data: &[u8]| {
        let mut file = follower.stage_snapshot(index, term, &members)?;
        file.write_all(data).unwrap();
        follower
            .batch()
            .apply_snapshot(&sent)
            .staged_snapshot(file.finish()?)
            .write()
    };

    // An incomplete transfer must be repeated.
    refused!(Error(Reason::StagedSnapshotMismatch { .. }) = receive(b"sta"));
    receive(b"state").unwrap();
    assert_eq!(follower.conf_state(), members);
}

/// A bootstrapped group restarts without a second bootstrap, and a destroyed group restarts under a
/// new node id. With its old id, the node could vote twice in a term.
#[test]
fn used_and_destroyed_groups_start_as_their_errors_say() {
    let (_dir, storage) = member();
    refused!(Error(Reason::AlreadyInitialized { .. }) = storage.bootstrap(([1, 2, 3], []), b""));
    assert_eq!(start_node(2, &storage).unwrap().raft.term, 2);

    let store = storage.store().clone();
    store.destroy_group(0).unwrap();
    let error = storage.set_applied(5).unwrap_err();
    assert!(error.to_string().ends_with("under a new id"), "{error}");
    drop(storage);
    assert_eq!(
        start_node(4, &store.group(0).unwrap()).unwrap().raft.term,
        0
    );
}

#[test]
fn call_from_a_callback_succeeds_on_another_thread() {
    let (_dir, storage) = member();
    let inner = storage.clone();
    let (sender, notified) = mpsc::channel();
    let callback = move |_| sender.send((inner.set_applied(5), inner)).unwrap();
    storage.batch().must_sync().submit(callback).unwrap();

    refused!(Error(Reason::CalledFromCallback) = notified.recv_timeout(DEADLINE).unwrap().0);
    storage.set_applied(5).unwrap();
}

#[test]
fn refused_column_family_is_renamed_and_listed_or_created() {
    let put = |storage: &RaftMachineStorage, family| storage.batch().put(family, "k", "v").write();

    // A store with its own database refuses its internal families, and any that it does not have.
    // The remedy is another name, which the options list.
    let (dir, storage) = empty();
    for family in raft_rocks::COLUMN_FAMILIES.iter().copied().chain(["data"]) {
        refused!(Error(Reason::ColumnFamily { .. }) = put(&storage, family));
    }

    storage.close().unwrap();
    let listed = unsynced().with_column_families(["data"]);
    put(
        &RaftMachineStorage::open_or_create(dir.path(), listed).unwrap(),
        "data",
    )
    .unwrap();

    // In a borrowed database, the application must create the family itself.
    let dir = scratch().unwrap();
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let borrowed = |families: &[&str]| {
        let db = rocksdb::DB::open_cf(&options, dir.path().join("db"), families).unwrap();
        put(
            &RaftStore::open_or_create_with_db(Arc::new(db), "raft", unsynced())?.group(0)?,
            "data",
        )
    };

    refused!(Error(Reason::ColumnFamily { .. }) = borrowed(&["raft"]));
    borrowed(&["raft", "data"]).unwrap();
}

/// The group begins like `MemStorage`, so its log does not name the initial members. A joining node
/// must refuse that log, and learn the members from a snapshot.
///
/// Regression: the node took itself for the only voter.
#[test]
fn joiner_is_refused_until_the_first_entry_is_compacted() {
    let [(_first_dir, first), (_second_dir, second)] = [empty(), empty()];
    first.initialize_with_conf_state(([1], [2])).unwrap();
    let mut leader = start_node(1, &first).unwrap();
    leader.campaign().unwrap();

    // Starts node 2, exchanges ten rounds of messages, and returns the members that it has stored.
    let mut join = || {
        let mut joiner = start_node(2, &second).unwrap();
        let mut messages = Vec::new();
        for _ in 0..10 {
            for node in [&mut leader, &mut joiner] {
                node.tick();
                messages.drain(..).for_each(|m| node.step(m).unwrap());
                let mut ready = node.ready();
                node.store().write_ready(&ready)?;
                messages = [ready.take_messages(), ready.take_persisted_messages()].concat();
                messages.extend(node.advance(ready).take_messages());
            }
        }
        Ok(second.conf_state())
    };

    refused!(Error(Reason::ConfStateMissing { .. }) = join());

    // Without entry 1, the leader has to send a snapshot, which names the members.
    first.create_snapshot(1, &first.conf_state(), b"").unwrap();
    first.compact(2).unwrap();
    assert_eq!(join().unwrap(), first.conf_state());
}

/// A store has only group 7, as after an import. The constructors for group 0 must refuse it.
///
/// Regression: the node opened an empty group 0, and voted a second time.
#[test]
fn store_without_group_zero_names_its_group() {
    let (dir, zero) = empty();
    zero.store()
        .group(7)
        .unwrap()
        .append(&entries(1..3, 2))
        .unwrap();
    zero.close().unwrap();

    for open in [RaftMachineStorage::open_or_create, RaftMachineStorage::open] {
        refused!(Error(Reason::InvalidArgument { reason, .. }) = open(dir.path(), unsynced()));
        assert!(reason.ends_with("group(7)"), "{reason}");
    }

    let store = RaftStore::open(dir.path(), unsynced()).unwrap();
    assert_eq!(store.group(7).unwrap().log_range(), 1..3);
}
