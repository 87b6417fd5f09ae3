//! Corrupt SST files in the logs of plain `RawNode`s.

use std::ops::Range;

use raft_rocks::RaftMachineStorage;
use raft_rocks::raft::eraftpb::{ConfState, Entry, Snapshot};
use raft_rocks::raft::{Config, RawNode};

use crate::common::{self, entry, hard_state};
use crate::store::Part::{Block, Footer, Index};
use crate::store::{Store, command};

fn sole_voter() -> ConfState {
    ConfState::from(([1], []))
}

fn entries(group: u64, indexes: Range<u64>, term: u64) -> Vec<Entry> {
    Vec::from_iter(indexes.map(|index| entry(index, term, command(group, index))))
}

/// Appends entries of term 1, and commits those up to `commit`.
fn append(storage: &RaftMachineStorage, indexes: Range<u64>, commit: u64) {
    if indexes.start == 1 {
        storage.initialize_with_conf_state(sole_voter()).unwrap();
    }
    storage
        .append(&entries(storage.group_id(), indexes, 1))
        .unwrap();
    storage.set_hard_state(&hard_state(2, 1, commit)).unwrap();
}

fn take_snapshot(storage: &RaftMachineStorage, index: u64) {
    storage
        .create_snapshot(index, &sole_voter(), &[7; 100_000])
        .unwrap();
}

/// Returns a store in which the groups from 1 on share one segment. Each has the committed entries
/// 1 to 100, and a snapshot at the given index.
fn shared_segment(snapshots: &[u64]) -> Store {
    let store = Store::new(&[]);
    let opened = common::open(&store.path);
    for (group, &index) in (1..).zip(snapshots) {
        let storage = opened.group(group).unwrap();
        append(&storage, 1..101, 100);
        take_snapshot(&storage, index);
    }
    opened.close().unwrap();
    store
}

/// Asserts that a `RawNode` gets the commands at `indexes` after its applied index, and commits the
/// entry of a new term.
fn assert_replays(store: &Store, group: u64, indexes: Range<u64>) {
    let storage = store.group(group);
    let mut config = Config::new(1);
    config.applied = storage.applied_index();
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let mut node = RawNode::new(&config, storage, &logger).unwrap();

    node.campaign().unwrap();
    let mut committed = Vec::new();
    while node.has_ready() {
        let mut ready = node.ready();
        node.store().write_ready(&ready).unwrap();
        committed.extend(ready.take_committed_entries());
        committed.extend(node.advance(ready).take_committed_entries());
    }

    assert_eq!(committed.pop().unwrap().index, indexes.end);
    let expected = indexes.map(|index| command(group, index).into_bytes());
    assert!(
        committed
            .iter()
            .map(|entry| entry.data.to_vec())
            .eq(expected)
    );
}

/// One block holds the last entries of group 1 and the first ones of group 2.
#[test]
fn shared_block_is_dropped_if_each_group_covers_its_part() {
    let store = shared_segment(&[100, 50, 1]);
    store.flip(Block, 1, 100);

    store.assert_repairs_without_loss();

    assert_replays(&store, 1, 101..101);
    assert_replays(&store, 2, 51..101);
    assert_replays(&store, 3, 2..101);
}

#[test]
fn shared_block_or_file_is_kept_if_one_group_needs_it() {
    for part in [Block, Index] {
        let store = shared_segment(&[100, 1]);
        store.flip(part, 1, 100);

        store.assert_has_no_repair("group 2: entry 2 is committed and lost");
    }
}

#[test]
fn shared_file_is_dropped_if_each_group_covers_its_part() {
    let store = shared_segment(&[100, 100]);
    store.flip(Footer, 1, 100);

    store.assert_repairs_without_loss();

    assert_replays(&store, 1, 101..101);
    assert_replays(&store, 2, 101..101);
}

#[test]
fn block_of_compacted_entries_does_not_shorten_the_log() {
    let store = shared_segment(&[50, 1, 1]);
    store.group(1).compact(51).unwrap();
    store.flip(Block, 1, 1);

    store.assert_repairs_without_loss();

    assert_replays(&store, 1, 51..101);
}

/// Regression: after a corrupt first block, the tool looked only at the indexes up to a million.
#[test]
fn first_block_of_a_log_with_high_indexes_is_dropped() {
    const BASE: u64 = 1 << 40;
    let mut snapshot = Snapshot::default();
    snapshot.mut_metadata().index = BASE;
    snapshot.mut_metadata().term = 1;
    snapshot.mut_metadata().set_conf_state(sole_voter());

    let store = Store::new(&[]);
    let storage = store.group(0);
    storage.apply_snapshot(&snapshot).unwrap();
    append(&storage, BASE + 1..BASE + 101, BASE + 100);
    take_snapshot(&storage, BASE + 50);
    storage.close().unwrap();
    store.flip(Block, 0, BASE + 1);

    store.assert_repairs_without_loss();

    assert_replays(&store, 0, BASE + 51..BASE + 101);
}

/// The entries that replace those in the corrupt block have the same keys, and are in the WAL.
#[test]
fn block_of_replaced_entries_does_not_shorten_the_log() {
    let store = Store::new(&[]);
    let storage = store.group(0);
    append(&storage, 1..101, 10);
    storage.close().unwrap();
    store.group(0).append(&entries(0, 11..101, 2)).unwrap();
    store.flip(Block, 0, 50);

    store.assert_repairs_without_loss();

    assert_replays(&store, 0, 1..101);
}

#[test]
fn file_of_uncommitted_entries_is_dropped_only_as_a_loss() {
    let store = shared_segment(&[50]);
    let storage = store.group(1);
    append(&storage, 101..111, 100);
    storage.close().unwrap();
    store.flip(Block, 1, 110);

    store.assert_repairs_with_loss();

    assert_replays(&store, 1, 51..101);
}

/// Returns a store with a family of the application, and a corrupt block that ends with the applied
/// entry 100 of term 1. Ten entries of `next_term` follow.
fn without_last_applied_entry(next_term: u64) -> Store {
    let store = Store::new(&["rows"]);
    let storage = store.group(0);
    append(&storage, 1..101, 100);
    let batch = storage.batch().put("rows", "key", "value");
    batch.set_applied(100).write().unwrap();
    storage.close().unwrap();

    store
        .group(0)
        .append(&entries(0, 101..111, next_term))
        .unwrap();
    store.flip(Block, 0, 100);
    store
}

/// The store does not record whether the rows are the data of this group.
#[test]
fn rows_of_a_plain_node_cover_entries_only_if_the_operator_accepts() {
    let store = without_last_applied_entry(1);

    store.assert_repairs_with_loss();

    assert_eq!(store.group(0).term_at(100).unwrap(), 1);
    assert_replays(&store, 0, 101..111);
}

#[test]
fn term_before_the_log_is_not_guessed() {
    without_last_applied_entry(2).assert_has_no_repair("the term of entry 100");
}

#[test]
fn only_copy_of_compacted_commands_is_not_discarded() {
    let store = shared_segment(&[50]);
    store.group(1).compact(11).unwrap();
    common::flip_bit(&common::corruption::snapshot_file(&store.path), 50_000);

    store.assert_has_no_repair("the only known copy");
}
