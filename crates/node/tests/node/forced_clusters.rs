//! New clusters from a backup, or from the survivor of a lost majority.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;

use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode};
use raft_rocks::{RaftMachineStorage, RaftStore};
use raft_rocks_node::ErrorKind::{Corruption, InvalidInput, NotFound};
use raft_rocks_node::{DurableNode, NodeConfig, Outcome, Result, stored_node};
use raft_rocks_testkit::{Effort, brief_and_thorough};

use crate::common::{flip_bit, flushed_table, logging};
use crate::harness::counters::{FAMILY, Machine, PLACES, Place};
use crate::harness::own_machines::Rows;
use crate::harness::setup::CLUSTER;
use crate::harness::{Cluster, FIRST_PROPOSAL_INDEX, Node, assert_refused, force_new_cluster};

/// The microseconds since 1970, in the year 2027.
const CLOCK: u64 = 1_800_000_000_000_000;

/// Returns a cluster of three in which only node 1 still has its store. Its log has five commands:
/// three are committed, at the indexes 3 to 5. The other two, and a change between them, are not.
fn survivor(place: Place) -> Cluster {
    let mut cluster = Cluster::new(3, place);
    for _ in 0..3 {
        cluster.propose(1);
    }

    cluster.lose_store(2);
    cluster.lose_store(3);
    cluster.propose(1);
    cluster
        .node(1)
        .change_members(&[(AddLearnerNode, 9)])
        .unwrap();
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

/// Starts node 1 on its store. Unlike `Cluster::start`, this allows a failed start to write.
fn try_start(
    cluster: &mut Cluster,
    start: impl FnOnce(RaftMachineStorage, NodeConfig, Machine) -> Result<Node>,
) -> Result<Node> {
    cluster.stop(1);
    let storage = cluster.storage(1);
    let machine = cluster.member(1).machine();
    start(storage, cluster.setup.config.clone(), machine)
}

/// Forces a new cluster on node 1, whose machine panics at the command at `index`.
fn force_with_bug(cluster: &mut Cluster, index: u64) {
    let result = try_start(cluster, |storage, config, mut machine| {
        machine.on_change = Box::new(move |changed| assert_ne!(changed, index, "a planned panic"));
        Node::force_new_cluster(storage, config, machine, CLOCK)
    });
    assert_eq!(result.unwrap_err().index(), Some(index));
}

fn force_at(cluster: &mut Cluster, id: u64, name: &str, min_index: u64) {
    cluster.setup.config.cluster = name.to_owned();
    let force = |s, c, m| Node::force_new_cluster(s, c, m, min_index);
    cluster.start(id, force).unwrap();
}

/// Lets node 1 apply a command, and returns its index.
fn next_token(cluster: &mut Cluster) -> u64 {
    let request = cluster.propose(1);
    match cluster.outcome(request) {
        Some(Outcome::Applied((index, _))) => index,
        outcome => panic!("{outcome:?}"),
    }
}

/// Regression: a cluster on a restored backup issued the fencing tokens of the lost one again.
#[test]
fn clusters_from_one_backup_repeat_no_index() {
    let mut cluster = Cluster::new(1, Place::Store);
    let backup = cluster.root.path().join("backup");
    cluster.node(1).storage().store().backup(&backup).unwrap();
    let mut token = next_token(&mut cluster);

    for clock in [CLOCK, CLOCK + 1000] {
        cluster.lose_store(1);
        RaftStore::restore(&backup, cluster.dir(1)).unwrap();
        force_at(&mut cluster, 1, "new", clock);

        let former_token = std::mem::replace(&mut token, next_token(&mut cluster));
        assert!(token > clock.max(former_token));
    }
}

/// No command lies between the jumps, so external data still has the index of the first cluster.
/// The clock of the last jump is behind.
#[test]
fn machines_restart_and_are_joined_after_repeated_jumps() {
    for place in PLACES.into_iter().chain([Place::Rows]) {
        let mut cluster = survivor(place);
        for (name, clock) in [("a", CLOCK), ("b", 2 * CLOCK), ("c", CLOCK)] {
            force_at(&mut cluster, 1, name, clock);

            let needs_snapshot = matches!(place, Place::Memory | Place::UnsyncedFile);
            let has_snapshot = cluster.node(1).status().snapshot_index > 0;
            assert_eq!(has_snapshot, needs_snapshot, "{place:?}");

            cluster.member(1).cut_power();
            cluster.start(1, Node::restart).unwrap();
            assert_eq!(cluster.count(1), 5, "{place:?}");
        }
        assert!(next_token(&mut cluster) > 2 * CLOCK);

        cluster.start(4, Node::join).unwrap();
        cluster.change(AddLearnerNode, 4);
        cluster.change(AddNode, 4);
        for id in [1, 4] {
            cluster.start(id, Node::restart).unwrap();
        }
        cluster.wait_until(|cluster| cluster.leader().is_some());
        assert_eq!([1, 4].map(|id| cluster.count(id)), [6; 2], "{place:?}");
    }
}

/// Only the data from just before the jump has the state of the jump.
#[test]
fn jump_does_not_excuse_the_loss_of_external_data() {
    let mut cluster = survivor(Place::File);
    force_at(&mut cluster, 1, "new", CLOCK);
    cluster.stop(1);
    cluster.member(1).lose_data();

    assert_refused(cluster.start(1, Node::restart), InvalidInput, "no snapshot");
}

#[test]
fn index_near_an_overflow_is_refused() {
    let mut cluster = survivor(Place::Memory);
    for min_index in [(1 << 62) + 1, u64::MAX] {
        let force = |s, c, m| Node::force_new_cluster(s, c, m, min_index);
        assert_refused(cluster.start(1, force), InvalidInput, "microseconds");
    }

    force_at(&mut cluster, 1, "new", 1 << 62);
    assert!(next_token(&mut cluster) > 1 << 62);
}

/// Node 1 has a committed change and then a committed command, and has applied neither.
///
/// Regression: after the failed attempt, the corrected program could not restart the store.
#[test]
fn failure_at_a_committed_command_leaves_the_store_in_its_cluster() {
    for place in PLACES {
        let mut cluster = Cluster::new(3, place);
        cluster.stop(1);
        cluster.wait_until(|cluster| cluster.leader().is_some());
        let leader = cluster.leader().unwrap();
        let node = cluster.node(leader);
        node.change_members_with_data(&[(AddLearnerNode, 4)], "four")
            .unwrap();
        cluster.settle();
        cluster.propose(leader);

        let source = cluster.node(leader).storage();
        let hard_state = source.hard_state();
        let index = source.log_range().end - 1;
        let entries = source.read_entries(3..index + 1, None).unwrap();
        let storage = cluster.storage(1);
        let batch = storage.batch().append(&entries).set_hard_state(&hard_state);
        batch.set_commit(index).write().unwrap();
        drop(storage);

        // The leader has not sent these entries, which only a later term cannot know.
        cluster.start(leader, Node::restart).unwrap();
        cluster.wait_until(|cluster| cluster.leader().is_some());

        cluster.setup.config.cluster = "new".to_owned();
        force_with_bug(&mut cluster, index);

        cluster.setup.config.cluster = CLUSTER.to_owned();
        cluster.start(1, Node::restart).unwrap();
        assert_eq!(cluster.node(1).members().learners, [4]);
        assert_eq!(cluster.node(1).membership_data().bytes, b"four");
        cluster.propose(cluster.leader().unwrap());
        cluster.wait_until(|cluster| cluster.count(1) == 2);
    }
}

/// The survivor cannot know whether its commands at the indexes 6 and 8 are committed. It may
/// return to its cluster as long as its durable data has neither.
#[test]
fn failure_at_an_uncommitted_command_bars_a_restart_only_after_a_durable_change() {
    for place in PLACES {
        for index in [6, 8] {
            let mut cluster = survivor(place);
            force_with_bug(&mut cluster, index);

            cluster.setup.config.cluster = CLUSTER.to_owned();
            let restarted = cluster.start(1, Node::restart);
            if index == 8 && place != Place::Memory {
                assert_refused(restarted, InvalidInput, "incomplete");

                // A further attempt must not take the applied command for committed.
                cluster.setup.config.cluster = "new".to_owned();
                force_with_bug(&mut cluster, index);
                cluster.setup.config.cluster = CLUSTER.to_owned();
                assert_refused(cluster.start(1, Node::restart), InvalidInput, "incomplete");
            } else {
                restarted.unwrap();
                assert_eq!(cluster.count(1), 3, "{place:?}");
            }

            force_at(&mut cluster, 1, "new", CLOCK);
            assert_eq!(cluster.count(1), 5, "{place:?}");
        }
    }
}

/// The call is interrupted, each time one step later: at a log line, or at a change of the machine.
/// The store must never restart in the former cluster with an uncommitted command, and must end in
/// the new cluster with all five commands.
#[test]
fn interrupted_forced_cluster_can_be_repeated() {
    for place in PLACES {
        let mut cluster = survivor(place);

        // `step` counts `steps_left` down, and panics when no step is left.
        let steps_left = Rc::new(Cell::new(-1));
        let left = Rc::clone(&steps_left);
        let step = move || {
            if left.replace(left.get() - 1) == 0 {
                resume_unwind(Box::new(()));
            }
        };
        let on_line = step.clone();
        logging::listen(move |line| {
            if line.target() == "raft_rocks_node::start::force" {
                on_line();
            }
        });

        for steps in 0.. {
            assert!(steps < 1000, "the call never completes");
            steps_left.set(steps);
            let step = step.clone();
            let force = |storage, config, mut machine: Machine| {
                machine.on_change = Box::new(move |_| step());
                Node::force_new_cluster(storage, config, machine, CLOCK)
            };
            let _ = catch_unwind(AssertUnwindSafe(|| try_start(&mut cluster, force)));
            steps_left.set(-1);

            if stored_node(&cluster.storage(1)).unwrap().unwrap().cluster == "new" {
                assert!(steps > 1);
                break;
            }

            cluster.setup.config.cluster = CLUSTER.to_owned();
            match cluster.start(1, Node::restart) {
                Ok(()) => assert_eq!(cluster.count(1), 3, "{place:?}"),
                refusal => assert_refused(refusal, InvalidInput, "incomplete"),
            }
            cluster.setup.config.cluster = "new".to_owned();
        }

        cluster.start(1, Node::restart).unwrap();
        assert_eq!(cluster.count(1), 5, "{place:?}");
        assert!(next_token(&mut cluster) > CLOCK);
    }
}

/// A machine passes on the store's refusal, which does not name the command.
#[test]
fn refused_call_of_the_store_names_the_index_of_its_command() {
    let misspelled = Rows {
        family: FAMILY,
        apply: |key, context| Ok(context.get("missing", key).map(drop)?),
    };

    let mut cluster = Cluster::without_nodes(Place::Rows);
    let config = cluster.setup.config.clone();
    let mut node = DurableNode::bootstrap(cluster.storage(1), config, misspelled, &[1]).unwrap();
    node.propose("x").unwrap();

    let error = node.handle_readies(drop).unwrap_err();
    assert_eq!(error.index(), Some(FIRST_PROPOSAL_INDEX), "{error}");
}
