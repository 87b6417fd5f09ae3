//! A copy of a store does not vote, also if its node bypasses `start_node`. The tests of the crate
//! `raft-rocks-openraft` have a table of the starts on copies, for all drivers.

use std::fs;
use std::path::Path;

use raft::eraftpb::MessageType;
use raft_rocks::{ErrorKind, Provenance, RaftMachineStorage, RaftStore, Result, StoreOptions};
use raft_rocks_testkit::scratch;

use super::identities::{assert_id_refused, open, restored_copy, start_as, step, store_of_node_1};
use crate::common::sole_voter::drain;
use crate::common::{assert_refused, copy_live, start_node};

/// Creates node 1 with `RawNode::new`, and writes its vote for node 2 in the next term.
fn vote_without_start(storage: &RaftMachineStorage) -> Result<()> {
    let mut node = start_node(1, storage).unwrap();
    let term = node.raft.term + 1;
    step(&mut node, MessageType::MsgRequestVote, term);
    storage.write_ready(&node.ready())
}

fn bootstrap(dir: &Path, voters: &[u64]) -> RaftMachineStorage {
    let storage = RaftMachineStorage::create(dir, StoreOptions::default()).unwrap();
    storage.bootstrap((voters.to_vec(), []), b"").unwrap();
    storage
}

/// Copies the open store in `dir/original`, and opens the copy.
fn copy_of(storage: &RaftMachineStorage, dir: &Path) -> RaftMachineStorage {
    copy_live(storage.store(), &dir.join("original"), &dir.join("copy"));
    open(&dir.join("copy"))
}

#[track_caller]
fn assert_vote_refused(storage: &RaftMachineStorage, provenance: Provenance) {
    let before = storage.hard_state();
    let error = vote_without_start(storage).unwrap_err();

    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    assert_eq!(error.provenance(), Some(provenance), "{error}");
    assert_eq!(storage.provenance(), provenance);
    assert_eq!(storage.hard_state(), before);
}

#[test]
fn copy_of_a_started_group_stores_no_vote_until_its_move_is_confirmed() {
    let dir = scratch().unwrap();
    let original = store_of_node_1(&dir.path().join("original"), ([1, 2], []));
    let copy = copy_of(&original, dir.path());

    assert_vote_refused(&copy, Provenance::Copy);
    assert_id_refused(1, &copy, "move-confirmed");

    copy.store().confirm_move().unwrap();
    vote_without_start(&copy).unwrap();
}

#[test]
fn group_that_only_raw_node_new_has_run_notices_its_copy() {
    let dir = scratch().unwrap();
    let original = bootstrap(&dir.path().join("original"), &[1, 2]);
    vote_without_start(&original).unwrap();

    let copy = copy_of(&original, dir.path());

    assert_vote_refused(&copy, Provenance::Copy);
    assert_id_refused(1, &copy, "move-confirmed");
    vote_without_start(&original).unwrap();
}

/// An operator prepares one directory, and gives each initial member a copy of it.
#[test]
fn copy_of_a_group_that_has_never_run_starts() {
    let dir = scratch().unwrap();
    let original = bootstrap(&dir.path().join("original"), &[1, 2]);

    start_as(2, &copy_of(&original, dir.path())).unwrap();
}

/// The backup has no record of a start, as that of an earlier release.
#[test]
fn restored_backup_without_a_record_refuses_each_member_and_its_vote() {
    let dir = scratch().unwrap();
    let original = bootstrap(&dir.path().join("original"), &[1, 2]);
    let restored = restored_copy(&original, dir.path());

    assert_vote_refused(&restored, Provenance::Restored);
    let confirmed = restored.store().confirm_move();
    assert_refused(confirmed, ErrorKind::InvalidInput, "restored copy");

    // A new id may run and vote, and leaves the members refused.
    let mut node = start_as(9, &restored).unwrap();
    step(&mut node, MessageType::MsgRequestVote, 5);
    drain(&mut node, |_, _| {});
    for id in [1, 2] {
        assert_id_refused(id, &restored, "restored copy");
    }
}

#[test]
fn only_member_votes_on_its_restored_backup_without_a_start() {
    let dir = scratch().unwrap();
    let original = bootstrap(&dir.path().join("original"), &[1]);
    let restored = restored_copy(&original, dir.path());

    let mut node = start_node(1, &restored).unwrap();
    node.campaign().unwrap();
    drain(&mut node, |_, _| {});

    assert_eq!(restored.hard_state().vote, 1);
    assert_eq!(restored.provenance(), Provenance::Original);
}

/// The operator has created the file while the store was open.
#[test]
fn confirmation_by_a_call_leaves_no_file_that_confirms_a_further_copy() {
    let dir = scratch().unwrap();
    let original = store_of_node_1(&dir.path().join("original"), ([1, 2], []));
    let copy = copy_of(&original, dir.path());
    fs::write(dir.path().join("copy/move-confirmed"), "").unwrap();
    copy.store().confirm_move().unwrap();

    let further = dir.path().join("further");
    copy_live(copy.store(), &dir.path().join("copy"), &further);

    assert_vote_refused(&open(&further), Provenance::Copy);
}

/// Group 7 is new in the restored store, which then moves.
#[test]
fn restored_store_starts_and_moves_only_its_new_groups() {
    let dir = scratch().unwrap();
    let original = store_of_node_1(&dir.path().join("first"), ([1, 2], []));
    let store = restored_copy(&original, dir.path()).store().clone();
    store
        .group(7)
        .unwrap()
        .bootstrap(([1, 2], []), b"")
        .unwrap();
    start_as(1, &store.group(7).unwrap()).unwrap();

    let moved = dir.path().join("moved");
    copy_live(&store, &dir.path().join("restored"), &moved);
    let store = RaftStore::open(moved, StoreOptions::default()).unwrap();
    assert_id_refused(1, &store.group(7).unwrap(), "move-confirmed");
    store.confirm_move().unwrap();

    start_as(1, &store.group(7).unwrap()).unwrap();
    assert_id_refused(1, &store.group(0).unwrap(), "restored copy");
}
