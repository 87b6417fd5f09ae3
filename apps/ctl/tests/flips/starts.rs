//! The tool offers a repair only if a node can start after it.

use std::fs;

use raft_rocks::keys::{self, Meta};
use raft_rocks_node::{DataLocation, DurableNode};
use raft_rocks_testkit::tamper;

use crate::common::{self, corruption};
use crate::machines::{FAMILY, List, Rows, SNAPSHOT_START, assert_restart, config, make_members};
use crate::store::{Part, Store};

fn flip_snapshot_file(store: &Store) {
    common::flip_bit(&corruption::snapshot_file(&store.path), 50_000);
}

/// Regression: the advised repair discarded the snapshot, and the node could not start.
#[test]
fn snapshot_of_a_machine_in_memory_is_not_discarded() {
    let [sole_voter] = make_members(0, &List::IN_FILE);
    let [_, follower] = make_members(7, &List::IN_FILE);
    let uncompacted = Store::new(&[]);
    DurableNode::bootstrap(uncompacted.group(0), config(1), List::IN_FILE, &[1]).unwrap();

    for store in [sole_voter, follower, uncompacted] {
        flip_snapshot_file(&store);
        store.assert_has_no_repair("the state machine is in memory");
    }
}

#[test]
fn corrupt_inline_snapshot_of_a_machine_in_memory_has_no_repair() {
    let [store] = make_members(0, &List::INLINE);
    store.flip_near(Part::Block, SNAPSHOT_START);

    store.assert_has_no_repair("impossible");
}

/// Regression: `doctor` called this store sound.
#[test]
fn machine_in_memory_without_a_snapshot_is_reported() {
    let [store] = make_members(0, &List::INLINE);
    tamper(&store.path, |db| {
        db.delete(keys::meta(0, Meta::Snapshot)).unwrap()
    });

    store.assert_has_no_repair("the state machine is in memory");
}

#[test]
fn external_machine_restarts_without_its_snapshot() {
    let mut machine = List::IN_FILE;
    machine.location = DataLocation::External { applied_index: 0 };
    let [store] = make_members(0, &machine);
    flip_snapshot_file(&store);

    store.assert_repairs_with_loss();

    assert_restart(&[store], 0, &List::external_after_commands());
}

#[test]
fn snapshot_that_the_rows_contain_is_discarded_without_loss() {
    let [store] = make_members(0, &Rows);
    let storage = store.group(0);
    storage
        .create_snapshot(450, &storage.conf_state(), &[7; 100_000])
        .unwrap();
    storage.close().unwrap();
    flip_snapshot_file(&store);

    store.assert_repairs_without_loss();

    assert_restart(&[store], 0, &Rows);
}

/// A store without its sync marker gets a new id, with which its node can only force a cluster.
#[test]
fn new_store_id_is_not_offered_if_a_forced_cluster_would_fail() {
    let joining = Store::new(&[FAMILY]);
    DurableNode::join(joining.group(0), config(2), Rows).unwrap();

    let corrupt_rows = Store::new(&[FAMILY]);
    DurableNode::bootstrap(corrupt_rows.group(0), config(1), Rows, &[1]).unwrap();
    common::write_large_row(&common::open(&corrupt_rows.path));
    corrupt_rows.group(0).close().unwrap();
    common::flip_bit(&common::largest_table(&corrupt_rows.path), 50_000);

    let corrupt_format = Store::new(&[]);
    corrupt_format.group(0).close().unwrap();
    corrupt_format.flip_near(Part::Block, "/format");

    for (store, reason) in [
        (joining, "has not received a state"),
        (corrupt_rows, "the application is corrupt"),
        (corrupt_format, "cannot list its groups"),
    ] {
        fs::remove_file(store.path.join("sync-marker")).unwrap();
        store.assert_has_no_repair(reason);
    }
}

/// Corrupts each SST file in turn. [`Store::run`] checks the output.
#[test]
fn no_message_names_the_scratch_directory() {
    let [sound] = make_members(0, &Rows);

    for file in common::files(&sound.path, ".sst") {
        let store = sound.copy();
        common::flip_bit(&store.path.join("db").join(file.file_name().unwrap()), 10);

        for command in ["doctor", "inspect", "dump"] {
            store.run(&[command]);
        }
    }
}

/// Regression: the empty family counted as another copy of the state.
#[test]
fn snapshot_of_a_plain_node_with_an_empty_family_is_not_discarded() {
    let store = Store::new(&[FAMILY]);
    store.group(0).bootstrap(([1], []), &[7; 100_000]).unwrap();
    flip_snapshot_file(&store);

    store.assert_has_no_repair("the only known copy");
}
