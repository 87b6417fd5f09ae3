//! New clusters from a backup, or from the survivor of a lost majority.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;

use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft_rocks::ErrorKind::{Corruption, InvalidInput, NotFound};
use raft_rocks::RaftStore;
use raft_rocks_testkit::{Effort, brief_and_thorough};

use crate::common::{assert_refused, flip_bit, flushed_table, logging};
use crate::harness::counters::{FAMILY, PLACES, Place};
use crate::harness::{Cluster, Node, force_new_cluster};

/// Returns a cluster of three in which only node 1 still has its store. Its log has five commands:
/// three are committed, at the indexes 3 to 5. The other two and its own removal are not.
fn survivor(place: Place) -> Cluster {
    let mut cluster = Cluster::new(3, place);
    for _ in 0..3 {
        cluster.propose(1);
    }

    cluster.lose_store(2);
    cluster.lose_store(3);
    cluster.propose(1);
    cluster.node(1).change_members(&[(RemoveNode, 1)]).unwrap();
    cluster.propose(1);

    // A forced cluster needs a new name.
    cluster.setup.config.cluster = "new".to_owned();
    cluster
}

#[test]
fn survivor_forms_a_cluster_with_every_command_and_can_grow() {
    for place in PLACES {
        let mut cluster = survivor(place);

        cluster.start(1, force_new_cluster).unwrap();
        assert_eq!(cluster.count(1), 5, "{place:?}");

        // The new cluster accepts a sixth command, and survives a restart.
        cluster.propose(1);
        cluster.start(1, Node::restart).unwrap();
        cluster.settle();

        // A new node joins under the id 2, which the old cluster's snapshot also lists. It must get
        // the new members, and not those of that snapshot.
        cluster.setup.place = Place::Memory;
        cluster.start(2, Node::join).unwrap();
        cluster.change(AddLearnerNode, 2);
        cluster.change(AddNode, 2);
        assert_eq!(cluster.node(2).members(), &([1, 2], []).into());
        assert_eq!([1, 2].map(|id| cluster.count(id)), [6; 2], "{place:?}");
    }
}

/// Nodes 2 and 3 each force a new cluster of the same name from one backup. Node 2 must refuse
/// messages from both the old leader and node 3.
fn forced_cluster_refuses_former_members_and_other_forced_clusters(effort: Effort) {
    for place in effort.first_or_all([Place::Memory, Place::Store]) {
        let mut cluster = Cluster::new(3, place);
        cluster.propose(1);
        let backup = cluster.root.path().join("backup");
        cluster.node(2).storage().store().backup(&backup).unwrap();

        cluster.setup.config.cluster = "new".to_owned();
        for id in [2, 3] {
            cluster.lose_store(id);
            RaftStore::restore(&backup, cluster.dir(id)).unwrap();
            assert_refused(
                cluster.start(id, Node::restart),
                InvalidInput,
                "::force_new_cluster",
            );
            cluster.start(id, force_new_cluster).unwrap();
            cluster.propose(id);

            // One command is from the backup, and one is new.
            assert_eq!(cluster.count(id), 2);
        }

        // Make nodes 1 and 3 each produce a message for node 2.
        cluster.node(1).propose("x").unwrap();
        cluster
            .node(3)
            .change_members(&[(AddLearnerNode, 2)])
            .unwrap();
        for (sender, fault) in [(1, "another name"), (3, "another forced cluster")] {
            let envelope = cluster.output(sender).remove(0);
            assert_refused(cluster.node(2).step(envelope), InvalidInput, fault);
        }
    }
}
brief_and_thorough!(forced_cluster_refuses_former_members_and_other_forced_clusters);

#[test]
fn forced_cluster_refuses_the_stored_name_and_a_store_without_state() {
    let mut cluster = Cluster::new(1, Place::Memory);
    cluster.start(2, Node::join).unwrap();

    // The configuration still has the name of the old cluster.
    assert_refused(cluster.start(1, force_new_cluster), InvalidInput, "new one");

    // Node 2 has joined but never received a snapshot, and node 3 has never run.
    cluster.setup.config.cluster = "new".to_owned();
    assert_refused(cluster.start(2, force_new_cluster), NotFound, "no state");
    assert_refused(cluster.start(3, force_new_cluster), NotFound, "no state");

    // Afterwards the new name is the stored one, so a second call is refused.
    cluster.start(1, force_new_cluster).unwrap();
    assert_refused(
        cluster.start(1, force_new_cluster),
        InvalidInput,
        "::restart",
    );
}

/// The survivor has a corrupt row that no command of its log reads. The call must name the file,
/// and succeed once the file is intact again.
#[test]
fn forced_cluster_refuses_corrupt_rows() {
    let mut cluster = survivor(Place::Store);
    let mut value = vec![0; 64 << 10];
    fastrand::Rng::with_seed(1).fill(&mut value);

    // The row gets an SST file of its own, so that the machine's rows stay readable.
    let storage = cluster.node(1).storage();
    flushed_table(storage.store(), FAMILY);
    storage
        .batch()
        .put(FAMILY, "unread", value)
        .write()
        .unwrap();
    let table = flushed_table(storage.store(), FAMILY);
    let name = table.file_name().unwrap().to_str().unwrap();

    flip_bit(&table);
    assert_refused(cluster.start(1, force_new_cluster), Corruption, name);

    flip_bit(&table);
    cluster.start(1, force_new_cluster).unwrap();
}

/// The call is interrupted by a panic, each time one step later: at a log line, or within a
/// command. After each interruption `restart` must be refused, and the final call must have all
/// five commands.
#[test]
fn interrupted_forced_cluster_can_only_be_repeated() {
    for place in PLACES {
        let mut cluster = survivor(place);

        // `step` counts `steps_left` down, and panics when no step is left.
        let steps_left = Rc::new(Cell::new(0));
        let left = Rc::clone(&steps_left);
        let step = move || {
            if left.replace(left.get() - 1) == 0 {
                resume_unwind(Box::new(()));
            }
        };
        let on_line = step.clone();
        logging::listen(move |line| {
            if line.target() == "raft_rocks::node::start" {
                on_line();
            }
        });

        for steps in 0.. {
            assert!(steps < 1000, "the call never completes");
            steps_left.set(steps);
            let step = step.clone();
            let force = || {
                cluster.start(1, |storage, config, mut machine| {
                    // Interrupt only the uncommitted commands, which follow index 5. An earlier
                    // index may belong to the restore of the machine. The call has not marked
                    // the store by then, so `restart` would still succeed.
                    machine.on_change = Box::new(move |index| {
                        if index > 5 {
                            step()
                        }
                    });
                    force_new_cluster(storage, config, machine)
                })
            };
            if let Ok(forced) = catch_unwind(AssertUnwindSafe(force)) {
                forced.unwrap();
                assert!(steps > 1);
                break;
            }
            assert_refused(cluster.start(1, Node::restart), InvalidInput, "incomplete");
        }

        assert_eq!(cluster.count(1), 5, "{place:?}");
    }
}
