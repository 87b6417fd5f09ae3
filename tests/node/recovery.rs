//! New clusters from a backup, or from the survivor of a lost majority.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;

use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft_rocks::ErrorKind::{InvalidInput, NotFound};
use raft_rocks::RaftStore;

use crate::common::{assert_refused, logging};
use crate::harness::counters::{PLACES, Place};
use crate::harness::{Cluster, Node};

/// Leaves node 1 of three with five commands. The last two and a change are not committed.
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

    cluster.setup.config.cluster = "new".to_owned();
    cluster
}

#[test]
fn survivor_forms_a_cluster_with_every_command_and_can_grow() {
    for place in PLACES {
        let mut cluster = survivor(place);

        cluster.start(1, Node::recover).unwrap();
        assert_eq!(cluster.count(1), 5, "{place:?}");
        cluster.propose(1);
        cluster.start(1, Node::restart).unwrap();
        cluster.settle();

        // The former snapshot also has a node 2.
        cluster.setup.place = Place::Memory;
        cluster.start(2, Node::join).unwrap();
        cluster.change(AddLearnerNode, 2);
        cluster.change(AddNode, 2);
        assert_eq!(cluster.node(2).members(), &([1, 2], []).into());
        assert_eq!([1, 2].map(|id| cluster.count(id)), [6; 2], "{place:?}");
    }
}

/// Nodes 2 and 3 each recover a new cluster of the same name from one backup. Node 2 must refuse
/// messages from both the old leader and node 3.
#[test]
fn recovered_backup_refuses_former_members_and_other_recoveries() {
    for place in [Place::Memory, Place::Store] {
        let mut cluster = Cluster::new(3, place);
        cluster.propose(1);
        let backup = cluster.root.path().join("backup");
        cluster.node(2).storage().store().backup(&backup).unwrap();

        cluster.setup.config.cluster = "new".to_owned();
        for id in [2, 3] {
            cluster.lose_store(id);
            RaftStore::restore(&backup, cluster.dir(id)).unwrap();
            assert_refused(cluster.start(id, Node::restart), InvalidInput, "::recover");
            cluster.start(id, Node::recover).unwrap();
            cluster.propose(id);
            assert_eq!(cluster.count(id), 2);
        }

        cluster.node(1).propose("x").unwrap();
        cluster
            .node(3)
            .change_members(&[(AddLearnerNode, 2)])
            .unwrap();
        for (sender, fault) in [(1, "another name"), (3, "another recovery")] {
            let envelope = cluster.output(sender).remove(0);
            assert_refused(cluster.node(2).step(envelope), InvalidInput, fault);
        }
    }
}

#[test]
fn recovery_refuses_the_stored_name_and_a_store_without_state() {
    let mut cluster = Cluster::new(1, Place::Memory);
    cluster.start(2, Node::join).unwrap();
    assert_refused(cluster.start(1, Node::recover), InvalidInput, "new one");

    cluster.setup.config.cluster = "new".to_owned();
    assert_refused(cluster.start(2, Node::recover), NotFound, "no state");
    assert_refused(cluster.start(3, Node::recover), NotFound, "no state");

    cluster.start(1, Node::recover).unwrap();
    assert_refused(cluster.start(1, Node::recover), InvalidInput, "::restart");
}

/// A recovery is interrupted by a panic, each time one step later: at a log line, or within a
/// command. After each interruption `restart` must be refused, and the final recovery must have all
/// five commands.
#[test]
fn interrupted_recovery_can_only_be_repeated() {
    for place in PLACES {
        let mut cluster = survivor(place);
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
            assert!(steps < 1000, "the recovery never completes");
            steps_left.set(steps);
            let step = step.clone();
            let recover = || {
                cluster.start(1, |storage, config, mut machine| {
                    // An earlier index is that of the restore, before which nothing has changed.
                    machine.on_change = Box::new(move |index| {
                        if index > 5 {
                            step()
                        }
                    });
                    Node::recover(storage, config, machine)
                })
            };
            if let Ok(recovered) = catch_unwind(AssertUnwindSafe(recover)) {
                recovered.unwrap();
                assert!(steps > 1);
                break;
            }
            assert_refused(cluster.start(1, Node::restart), InvalidInput, "incomplete");
        }

        assert_eq!(cluster.count(1), 5, "{place:?}");
    }
}
