//! The starts, refusals and outcomes of single calls.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::channel;

use raft::ReadOnlyOption;
use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft::eraftpb::{Message, MessageType};
use raft_rocks::{RaftMachineStorage, RaftStore};
use raft_rocks_node::ErrorKind::{
    AlreadyExists, Busy, Corruption, Failed, InvalidInput, NotFound, NotLeader,
};
use raft_rocks_node::{DataLocation, Envelope, NodeConfig, Outcome};
use raft_rocks_testkit::{fail_wal_writes, small_files};

use crate::common::logging::warnings;
use crate::common::{entry, hard_state};
use crate::harness::counters::{Machine, PLACES, Place};
use crate::harness::foreign::assert_durable_node_refuses;
use crate::harness::running::Running;
use crate::harness::setup::CLUSTER;
use crate::harness::wire::{Inspect, envelope_of};
use crate::harness::{
    Cluster, ELECTION_TICKS, HEARTBEAT_TICKS, Node, REQUEST_TIMEOUT_TICKS, assert_refused,
};

fn config(id: u64) -> NodeConfig {
    NodeConfig::new(CLUSTER, id)
}

impl Cluster {
    /// Restarts node 1 so that its compactions keep at most `count` entries. Later starts of any
    /// node have the same limit.
    pub(crate) fn keep_entries(&mut self, count: u64) {
        self.setup.config.kept_entries = Some(count);
        self.start(1, Node::restart).unwrap();
    }

    /// Ticks the leader `from` until it sends heartbeats, and returns the one for node `to`. None
    /// of its messages is delivered.
    fn heartbeat(&mut self, from: u64, to: u64) -> Envelope {
        (0..HEARTBEAT_TICKS).for_each(|_| self.node(from).tick());
        let mut sent = self.output(from);
        sent.retain(|m| m.to() == to && m.kind() == Some(MessageType::MsgHeartbeat));
        sent.remove(0)
    }
}

/// Node 1 has run before, node 2 has an empty store, and node 3 has the store of a plain `RawNode`.
/// Each unsuitable constructor must fail with an error that names the suitable one.
#[test]
fn wrong_start_names_the_right_one() {
    let mut cluster = Cluster::new(1, Place::Memory);
    let bootstrap = |s, c, m| Node::bootstrap(s, c, m, &[1, 3]);

    assert_refused(cluster.start(1, bootstrap), AlreadyExists, "::restart");
    assert_refused(cluster.start(1, Node::join), AlreadyExists, "::restart");
    assert_refused(cluster.start(1, Node::adopt), AlreadyExists, "::restart");

    assert_refused(cluster.start(2, Node::restart), NotFound, "::join");
    assert_refused(cluster.start(2, Node::adopt), NotFound, "::bootstrap");
    assert_refused(cluster.start(2, bootstrap), InvalidInput, "::join");

    cluster
        .storage(3)
        .set_hard_state(&hard_state(2, 1, 0))
        .unwrap();
    assert_refused(cluster.start(3, bootstrap), AlreadyExists, "::adopt");
    assert_refused(cluster.start(3, Node::join), AlreadyExists, "::adopt");
    assert_refused(cluster.start(3, Node::restart), NotFound, "::adopt");
}

/// A start is refused with another node's id, with another cluster's name, and on a copy of the
/// store.
#[test]
fn node_starts_only_on_its_own_store() {
    let mut cluster = Cluster::new(1, Place::Memory);

    let as_other = |s, _, m| Node::restart(s, config(2), m);
    assert_refused(
        cluster.start(1, as_other),
        InvalidInput,
        "belongs to node 1",
    );
    let of_other = |s, _, m| Node::restart(s, NodeConfig::new("other", 1), m);
    assert_refused(cluster.start(1, of_other), InvalidInput, "cluster \"test\"");

    // Copy the store of node 1 to the directory of node 2, and try to run node 1 there.
    let root = cluster.root.path();
    RaftStore::restore(root.join("1"), root.join("2")).unwrap();
    let restart = |s, _, m| Node::restart(s, config(1), m);
    let adopt = |s, _, m| Node::adopt(s, config(1), m);
    assert_refused(cluster.start(2, restart), InvalidInput, "restored copy");
    assert_refused(cluster.start(2, adopt), InvalidInput, "restored copy");
}

#[test]
fn start_refuses_a_group_of_the_former_driver() {
    let dir = raft_rocks_testkit::scratch().unwrap();
    let storage = RaftMachineStorage::create(&dir, small_files()).unwrap();
    let batch = storage.batch().put_metadata("driver/identity", "any");
    batch.write().unwrap();

    assert_durable_node_refuses(&storage, "raft-rocks-driver");
}

#[test]
fn start_refuses_invalid_and_unsafe_options() {
    let mut cluster = Cluster::without_nodes(Place::Memory);

    // Each configuration has one fault, which the error must name. That of the first is its id 0.
    let mut configs = [0, 1, 1, 1].map(config);
    configs[1].raft.priority = 1;
    configs[2].raft.batch_append = true;
    configs[3].raft.read_only_option = ReadOnlyOption::LeaseBased;
    // raft-rs accepts lease-based reads only together with this option.
    configs[3].raft.check_quorum = true;

    for (config, name) in configs
        .into_iter()
        .zip(["node id", "priority", "batch", "read_only"])
    {
        assert_refused(
            cluster.start(1, |s, _, m| Node::join(s, config, m)),
            InvalidInput,
            name,
        );
    }
}

/// The log is compacted, and the machine's data file moves from node 1 to the new node 2. Node 1
/// cannot rebuild its state, and node 2 has data ahead of its log.
#[test]
fn start_refuses_external_data_that_is_lost_or_belongs_to_another_log() {
    let mut cluster = Cluster::new(1, Place::File);
    cluster.keep_entries(0);
    cluster.propose(1);

    let root = cluster.root.path();
    fs::rename(root.join("data-1"), root.join("data-2")).unwrap();
    assert_refused(cluster.start(1, Node::restart), InvalidInput, "no snapshot");
    assert_refused(
        cluster.start(2, Node::join),
        InvalidInput,
        "the log ends at 0",
    );

    // Nor can node 1 start with a machine that expects its data in the store.
    cluster.setup.place = Place::Store;
    assert_refused(cluster.start(1, Node::restart), InvalidInput, "no snapshot");
}

/// A `DurableNode` takes over a store with 12 entries. If some are already applied, it needs a
/// snapshot that its machine can restore.
#[test]
fn adopted_store_keeps_its_data_and_can_add_a_node() {
    for (place, applied) in PLACES
        .into_iter()
        .flat_map(|place| [(place, 0), (place, 10)])
    {
        let mut cluster = Cluster::without_nodes(place);

        // Write the store as a plain `RawNode` would: 12 commands of term 2, of which 11 are
        // committed, and node 1 as the only voter.
        let imported = cluster.storage(1);
        let log = Vec::from_iter((1..13).map(|i| entry(i, 2, "x")));
        let batch = imported
            .batch()
            .append(&log)
            .set_hard_state(&hard_state(2, 1, 11));
        batch
            .set_applied_and_conf_state(applied, &([1], []).into())
            .write()
            .unwrap();
        drop(imported);

        if applied > 0 {
            // The store has no snapshot of the applied commands.
            assert_refused(
                cluster.start(1, Node::adopt),
                InvalidInput,
                "create_snapshot",
            );

            // The machine cannot parse this snapshot.
            let members = ([1], []).into();
            cluster
                .storage(1)
                .create_snapshot(10, &members, b"no counters")
                .unwrap();
            assert_refused(cluster.start(1, Node::adopt), Failed, "restore");

            // A valid snapshot of the first 11 commands makes the adoption possible.
            cluster
                .storage(1)
                .create_snapshot(11, &members, br#"{"x":11}"#)
                .unwrap();
        }

        // The adopted node commits the last command, and passes all 12 to a new learner.
        cluster.start(1, Node::adopt).unwrap();
        cluster.start(1, Node::restart).unwrap();
        cluster.start(2, Node::join).unwrap();
        cluster.settle();
        cluster.change(AddLearnerNode, 2);

        assert_eq!([1, 2].map(|id| cluster.count(id)), [12; 2], "{place:?}");
    }
}

/// Node 1 promotes node 2, and restarts while cut off from it. Node 1 must have its three commands,
/// and must not lead alone, as it would if its snapshot had the old configuration.
#[test]
fn restart_keeps_data_and_promotion_with_and_without_a_compaction() {
    // With 0 kept entries the whole log is compacted, and with 100 none of it.
    for (place, kept) in PLACES
        .into_iter()
        .flat_map(|place| [(place, 0), (place, 100)])
    {
        let mut cluster = Cluster::new(1, place);
        cluster.keep_entries(kept);
        cluster.start(2, Node::join).unwrap();

        let lines = warnings(|| {
            // The last change leaves the members as they are.
            for action in [AddLearnerNode, AddNode, AddNode] {
                cluster.propose(1);
                cluster.change(action, 2);
            }
        });
        assert_eq!(lines, [""; 0]);
        assert_eq!(cluster.node(1).storage().log_range().is_empty(), kept == 0);

        cluster.cut_off(&[1]);
        cluster.start(1, Node::restart).unwrap();
        cluster.tick(&[1], 5 * ELECTION_TICKS);

        assert_refused(cluster.node(1).propose("x"), NotLeader, "election");
        assert_eq!(cluster.count(1), 3, "{place:?}");
    }
}

/// The commands are far too small to reach `kept_bytes`. The node must compact all the same, once
/// its log has more than twice `kept_entries`.
#[test]
fn limit_of_entries_compacts_a_small_log() {
    let mut cluster = Cluster::new(1, Place::Memory);
    cluster.keep_entries(10_000);

    // The leaders' empty entries bring the log above 20,000 entries.
    for _ in 0..20_000 {
        cluster.node(1).propose("x").unwrap();
    }
    cluster.settle();

    cluster.start(1, Node::restart).unwrap();
    assert_eq!(cluster.node(1).storage().log_range().count(), 10_000);
    assert_eq!(cluster.count(1), 20_000);
}

#[test]
fn invalid_requests_are_refused_before_they_reach_the_log() {
    // Nodes 1 and 2 are voters, node 3 is a learner that never starts, and node 4 is no member.
    let mut cluster = Cluster::new(2, Place::Memory);
    cluster.change(AddLearnerNode, 3);

    let follower = cluster.node(2);
    assert_refused(follower.propose(""), InvalidInput, "empty");
    assert_refused(
        follower.change_members(&[(AddNode, 3)]),
        NotLeader,
        "node 1",
    );
    let leader = cluster.node(1);
    assert_refused(leader.propose(""), InvalidInput, "empty");
    assert_refused(leader.set_election_timeout(40), InvalidInput, "20..40");

    for (changes, kind, advice) in [
        (&[][..], InvalidInput, "empty"),
        (&[(AddLearnerNode, 0)], InvalidInput, "id 0"),
        (&[(AddNode, 4)], InvalidInput, "AddLearnerNode"),
        (&[(RemoveNode, 4)], InvalidInput, "not a member"),
        (&[(AddNode, 3)], Busy, "acknowledged"),
        (
            &[(RemoveNode, 1), (AddLearnerNode, 2)],
            InvalidInput,
            "one voter",
        ),
    ] {
        assert_refused(leader.change_members(changes), kind, advice);
    }

    // None of the refused requests has left anything to write or send.
    assert!(!leader.raw().has_ready());

    // A change is also refused while an earlier one is incomplete.
    leader.change_members(&[(RemoveNode, 3)]).unwrap();
    assert_refused(leader.change_members(&[(RemoveNode, 2)]), Busy, "earlier");
}

#[test]
fn change_that_exceeds_the_uncommitted_size_does_not_block_the_next() {
    let mut cluster = Cluster::new(1, Place::Memory);
    let mut config = config(1);
    config.raft.max_uncommitted_size = 1;
    config.raft.max_size_per_msg = 1;
    cluster
        .start(1, |s, _, m| Node::restart(s, config, m))
        .unwrap();
    cluster.settle();

    // This command takes the one byte that may be uncommitted, so the change does not fit.
    cluster.node(1).propose("x").unwrap();
    assert_refused(
        cluster.node(1).change_members(&[(AddLearnerNode, 2)]),
        Busy,
        "uncommitted",
    );

    // Once the command is committed, the same change succeeds.
    cluster.settle();
    cluster.change(AddLearnerNode, 2);
}

/// A leader that is cut off keeps accepting proposals. The one that times out during the partition
/// is `Unknown`. Later ones are `Dropped` once the new leader's entries arrive.
#[test]
fn proposals_of_a_deposed_leader_are_dropped_or_unknown() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let leader = cluster.replace_leader();

    // Node 1 still takes itself for the leader. Wait until only its first proposal has timed out.
    let delay_ticks = 10;
    let early = cluster.propose(1);
    cluster.tick(&[1], delay_ticks);
    let late = [cluster.propose(1), cluster.propose(1)];
    cluster.tick(&[1], REQUEST_TIMEOUT_TICKS - delay_ticks);
    assert_eq!(cluster.outcome(early), Some(Outcome::Unknown));

    cluster.cut_off(&[]);
    cluster.tick(&[leader], 2 * HEARTBEAT_TICKS);
    for request in late {
        assert_eq!(cluster.outcome(request), Some(Outcome::Dropped));
    }
}

/// A proposal reaches the followers just before its leader is cut off, and later returns to that
/// node inside a snapshot. It was applied, so its outcome must be `Unknown` and not `Dropped`.
#[test]
fn proposal_that_a_snapshot_contains_is_not_dropped() {
    let mut cluster = Cluster::without_nodes(Place::Memory);

    // The nodes keep no applied entries, even for a lagging node, which so needs a snapshot.
    cluster.setup.config.kept_entries = Some(0);
    cluster.setup.config.kept_bytes = 0;
    cluster.bootstrap(3);

    // One exchange delivers the entry, but not its acknowledgements.
    let request = cluster.node(1).propose("x").unwrap();
    cluster.exchange();
    let leader = cluster.replace_leader();

    cluster.cut_off(&[]);
    cluster.tick(&[leader], 2 * HEARTBEAT_TICKS);
    cluster.propose(leader);

    // Node 1 has both its own command and that of the new leader.
    assert_eq!(cluster.count(1), 2);
    assert_eq!(cluster.outcome(request), Some(Outcome::Unknown));
}

/// The messages of a completed read are replayed while two new reads are pending and the network is
/// down. Neither read may succeed. raft-rs alone would take the old responses as answers to the
/// repeated `ReadIndex` request, and confirm all reads before it.
#[test]
fn repeated_messages_confirm_no_later_read() {
    let mut cluster = Cluster::new(3, Place::Memory);

    // This filter loses nothing, but records a copy of each message.
    let (copy, sent) = channel();
    cluster.lose(move |envelope| copy.send(envelope.clone()).is_err());

    let first = cluster.node(2).read();
    cluster.settle();
    assert_eq!(cluster.outcome(first), Some(Outcome::Readable));
    let copies = Vec::from_iter(sent.try_iter());

    // The restart makes the follower number its requests from the beginning again.
    cluster.lose(|_| true);
    cluster.start(2, Node::restart).unwrap();
    let reads = [1, 2].map(|id| cluster.node(id).read());
    cluster.settle();

    // Replay the old messages, and let the new reads time out.
    for copy in copies {
        cluster.node(copy.to()).step(copy).unwrap();
    }
    cluster.tick(&[1, 2], REQUEST_TIMEOUT_TICKS);

    for read in reads {
        assert_eq!(cluster.outcome(read), Some(Outcome::Dropped));
    }
}

/// Node 2 acknowledges an entry, loses its store, and joins again under the same id. It must not
/// elect node 3, which lacks the entry, and must stop when a heartbeat reveals the loss.
#[test]
fn empty_store_under_an_old_id_does_not_vote_and_stops_at_a_heartbeat() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.cut_off(&[3]);
    cluster.propose(1);
    cluster.lose_store(2);
    cluster.start(2, Node::join).unwrap();

    cluster.cut_off(&[1]);
    cluster.tick(&[2, 3], 5 * ELECTION_TICKS);
    assert_eq!(cluster.node(3).leader(), None);

    // The commit index in this heartbeat names an entry that node 2 no longer has.
    let heartbeat = cluster.heartbeat(1, 2);
    assert_refused(cluster.node(2).step(heartbeat), Corruption, "new Raft id");
    assert_refused(cluster.node(2).handle_readies(drop), Failed, "new Raft id");
}

/// A restarted sole voter leads at once, in a new term that it has yet to write. If this write
/// fails, its learner must get no message of that term.
#[test]
fn sole_voter_sends_nothing_if_its_term_is_not_durable() {
    let mut cluster = Cluster::new(1, Place::Store);
    cluster.change(AddLearnerNode, 2);
    cluster.start(1, Node::restart).unwrap();
    let node = cluster.node(1);

    fail_wal_writes(node.storage().store()).unwrap();
    assert_refused(node.handle_readies(|m| panic!("sent {m:?}")), Failed, "");
}

/// The command `0xff` is not UTF-8, so the machine fails to apply it. The command has index 3, so
/// the applied index must stay at 2, and all later calls must fail.
#[test]
fn node_stays_stopped_after_a_failure_of_its_machine() {
    let mut cluster = Cluster::new(1, Place::Store);
    let node = cluster.node(1);
    node.propose([0xff]).unwrap();

    assert_refused(node.handle_readies(drop), Failed, "at index 3");
    assert_refused(node.propose("x"), Failed, "has stopped");
    assert_refused(node.handle_readies(drop), Failed, "has stopped");
    assert_eq!(node.storage().applied_index(), 2);
}

/// raft-rs panics if a node wins an election while its log is not durable, and a sole voter wins as
/// soon as it campaigns. Here a sole voter receives an entry, and gets two reasons to campaign
/// before it can write that entry. It must wait for the write, and then become the leader.
#[test]
fn sole_voter_does_not_campaign_before_it_has_written_received_entries() {
    // Node 2 becomes the sole voter, and still takes node 1 for its leader.
    let mut cluster = Cluster::new(2, Place::Memory);
    cluster.lose_kind(MessageType::MsgTimeoutNow);
    cluster.change(RemoveNode, 1);
    cluster.stop(1);

    let status = cluster.node(2).status();
    assert_eq!(cluster.node(2).members().voters, [2]);
    assert_eq!(status.leader, Some(1));

    // A late append of that leader arrives. It is followed by the first reason: `MsgTimeoutNow`
    // requests a campaign at once.
    let mut message = Message::default();
    message.from = 1;
    message.to = 2;
    message.term = status.term;
    message.index = status.last_index;
    message.log_term = status.term;
    let late_entry = entry(status.last_index + 1, status.term, "x");
    message.entries.push(late_entry);

    for kind in [MessageType::MsgAppend, MessageType::MsgTimeoutNow] {
        message.set_msg_type(kind);
        cluster.node(2).step(envelope_of(message.clone())).unwrap();
    }

    // The second reason is that the longest election timeout passes. These ticks handle no Ready,
    // so the entry stays unwritten.
    (0..2 * ELECTION_TICKS).for_each(|_| cluster.node(2).tick());

    // `Cluster::tick` does handle Readies. The node writes the entry after the first tick, and the
    // other ticks leave time for an election.
    cluster.tick(&[2], 1 + 2 * ELECTION_TICKS);
    assert_eq!(cluster.node(2).leader(), Some(2));
    assert_eq!(cluster.count(2), 1);
}

/// Node 3 must refuse a leader's heartbeat if it was bootstrapped on its own, or belongs to a
/// cluster of another name.
///
/// Regression: node 3 took the leader's log as the continuation of its own, and diverged.
#[test]
fn messages_of_another_cluster_or_bootstrap_are_refused() {
    // The refusal must also work if the leader is no initial member. So replace node 1 by node 2,
    // and add node 3 as a learner that does not run yet.
    let mut cluster = Cluster::new(1, Place::Memory);
    cluster.start(2, Node::join).unwrap();
    for (action, id) in [
        (AddLearnerNode, 2),
        (AddNode, 2),
        (AddLearnerNode, 3),
        (RemoveNode, 1),
    ] {
        cluster.change(action, id);
    }

    // Each message carries the origin of its group, a checksum of the initial state and voters.
    // Node 2 has joined later and learned the origin, and must still know it after a restart.
    cluster.start(2, Node::restart).unwrap();
    cluster.tick(&[2], 50);
    let heartbeat = cluster.heartbeat(2, 3);

    // Node 3 has the same cluster name, but other initial voters.
    cluster
        .start(3, |s, c, m| Node::bootstrap(s, c, m, &[3]))
        .unwrap();
    assert_refused(
        cluster.node(3).step(heartbeat.clone()),
        InvalidInput,
        "other voters",
    );

    // Node 3 has another cluster name.
    cluster.lose_store(3);
    cluster
        .start(3, |s, _, m| Node::join(s, NodeConfig::new("other", 3), m))
        .unwrap();
    assert_refused(
        cluster.node(3).step(heartbeat),
        InvalidInput,
        "another name",
    );
    assert!(!cluster.node(3).raw().has_ready());
}

/// Node 3 has been silent for an election timeout. Without node 2, only one of two voters would
/// respond, so that removal is refused. The removal of node 3 itself succeeds.
#[test]
fn change_that_would_lose_the_majority_is_refused() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.cut_off(&[3]);
    cluster.tick(&[1], ELECTION_TICKS);

    assert_refused(
        cluster.node(1).change_members(&[(RemoveNode, 2)]),
        Busy,
        "majority",
    );
    cluster.change(RemoveNode, 3);
}

/// A follower's machine panics at index 5, the third of 11 commands. The follower must name that
/// index, refuse all work, and have all 11 commands after a restart.
///
/// Regression: the follower skipped its remaining committed entries, and served reads without them.
#[test]
fn panic_of_the_machine_stops_the_node_until_a_restart() {
    for place in PLACES {
        let mut cluster = Cluster::new(3, place);
        let restart_with_bug = |storage, config, mut machine: Machine| {
            machine.on_change = Box::new(|index| assert_ne!(index, 5, "a planned panic"));
            Node::restart(storage, config, machine)
        };
        cluster.start(2, restart_with_bug).unwrap();
        for _ in 0..11 {
            cluster.node(1).propose("x").unwrap();
        }

        // The cluster runs without the follower, whose error the harness would not accept.
        let Some(Running::Durable(mut follower, _)) = cluster.member(2).running.take() else {
            unreachable!()
        };
        let error = (0..10).find_map(|_| {
            for envelope in cluster.output(1) {
                match envelope.to() {
                    2 => follower.step(envelope).unwrap(),
                    _ => cluster.node(3).step(envelope).unwrap(),
                }
            }
            let mut responses = cluster.output(3);
            follower.storage().sync().unwrap();
            let result = follower.handle_readies(|envelope| responses.push(envelope));
            for response in responses {
                cluster.node(1).step(response).unwrap();
            }
            result.err()
        });
        assert_eq!(error.as_ref().unwrap().index(), Some(5));
        assert_refused(Err::<(), _>(error.unwrap()), Failed, "a planned panic");

        let heartbeat = cluster.heartbeat(1, 2);
        follower.tick();
        follower.read();
        assert_refused(follower.step(heartbeat), Failed, "panic");
        assert_refused(follower.handle_readies(drop), Failed, "panic");

        drop(follower);
        cluster.start(2, Node::restart).unwrap();
        cluster.wait_seconds(1);
        assert_eq!(cluster.count(2), 11, "{place:?}");
    }
}

#[test]
fn panic_of_the_transport_stops_the_node() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let leader = cluster.node(1);
    leader.propose("x").unwrap();

    let send = |_| panic!("a planned panic");
    catch_unwind(AssertUnwindSafe(|| leader.handle_readies(send))).unwrap_err();

    assert_eq!(leader.leader(), None);
    assert_refused(leader.propose("x"), Failed, "panic");
    assert_refused(leader.change_members(&[(RemoveNode, 3)]), Failed, "panic");
    assert_refused(leader.handle_readies(drop), Failed, "panic");
}

/// A machine writes to the store, but its `location` names another place. The node must fail at the
/// first such write, and store none of it.
///
/// Regression: each restart applied the commands again, on top of their own results.
#[test]
fn change_of_the_store_is_refused_unless_the_data_is_located_there() {
    for location in [
        DataLocation::Memory,
        DataLocation::External { applied_index: 0 },
    ] {
        let mut cluster = Cluster::without_nodes(Place::Store);
        let mislocate = |mut machine: Machine| {
            machine.wrong_location = Some(location);
            machine
        };

        // On node 1, the machine first writes to the store when it applies a command.
        cluster
            .start(1, |s, c, m| Node::bootstrap(s, c, mislocate(m), &[1]))
            .unwrap();
        cluster.node(1).propose("x").unwrap();
        let handled = cluster.node(1).handle_readies(drop);
        assert_refused(handled, Failed, "DataLocation::Store");
        assert_eq!(cluster.count(1), 0);

        // The corrected machine applies this command once.
        cluster.start(1, Node::restart).unwrap();
        cluster.settle();
        assert_eq!(cluster.count(1), 1);

        // On node 2, the machine first writes to the store when it restores a snapshot.
        cluster
            .storage(2)
            .bootstrap(([2], []), br#"{"x":1}"#)
            .unwrap();
        let adopted = cluster.start(2, |s, c, m| Node::adopt(s, c, mislocate(m)));
        assert_refused(adopted, Failed, "DataLocation::Store");
    }
}

#[test]
fn bootstrap_with_invalid_ids_is_refused() {
    let mut cluster = Cluster::new(1, Place::Memory);

    for voters in [[0, 2], [2, 2]] {
        let start = cluster.start(2, |s, c, m| Node::bootstrap(s, c, m, &voters));

        assert_refused(start, InvalidInput, "correct the list");
    }
}

/// Node 2 loses its store while the leader is down, and is started with `bootstrap` again. It must
/// not vote for node 3, which lacks all ten acknowledged commands.
#[test]
fn repeated_bootstrap_elects_no_lagging_member() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.cut_off(&[3]);
    for _ in 0..10 {
        cluster.propose(1);
    }
    cluster.stop(1);
    cluster.cut_off(&[]);

    cluster.lose_store(2);
    cluster
        .start(2, |s, c, m| Node::bootstrap(s, c, m, &[1, 2, 3]))
        .unwrap();
    let lines = warnings(|| cluster.tick(&[2, 3], 10 * ELECTION_TICKS));
    assert!(lines.iter().any(|line| line.contains("does not vote")));
    assert_eq!(cluster.node(3).leader(), None);

    // Once node 1 returns with the commands, all nodes get them.
    cluster.start(1, Node::restart).unwrap();
    cluster.tick(&[1, 2, 3], 5 * ELECTION_TICKS);
    assert_eq!([1, 2, 3].map(|id| cluster.count(id)), [10; 3]);
}

/// Node 3 is live but has no entries, so it would not vote. The removal of node 2 must be refused
/// until node 3 has caught up, or the remaining voters could never elect a leader.
#[test]
fn change_does_not_count_on_a_voter_without_entries() {
    let mut cluster = Cluster::without_nodes(Place::Memory);
    for id in 1..=3 {
        cluster
            .start(id, |s, c, m| Node::bootstrap(s, c, m, &[1, 2, 3]))
            .unwrap();
    }

    // Node 1 wins the first election without node 3, which thus misses even the empty entry.
    cluster.cut_off(&[3]);
    cluster.tick(&[1], 2 * ELECTION_TICKS);

    // Node 3 responds to a heartbeat, but gets no entries.
    let heartbeat = cluster.heartbeat(1, 3);
    cluster.node(3).step(heartbeat).unwrap();
    let mut responses = Vec::new();
    cluster
        .node(3)
        .handle_readies(|m| responses.push(m))
        .unwrap();
    cluster.node(1).step(responses.remove(0)).unwrap();

    let changed = cluster.node(1).change_members(&[(RemoveNode, 2)]);
    assert_refused(changed, Busy, "acknowledged an entry");

    cluster.cut_off(&[]);
    cluster.tick(&[1], 2 * HEARTBEAT_TICKS);
    cluster.change(RemoveNode, 2);
}
