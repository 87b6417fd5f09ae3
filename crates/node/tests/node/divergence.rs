//! Clusters in which some stores are put back from older copies, as from snapshots of volumes.

use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode};
use raft::eraftpb::{Entry, Message, MessageType};
use raft_rocks::RaftStore;
use raft_rocks_node::ErrorKind::Corruption;
use raft_rocks_node::Outcome;
use std::path::PathBuf;

use crate::common::copy_live;
use crate::harness::counters::Place;
use crate::harness::wire::{Inspect, envelope_of};
use crate::harness::{Cluster, ELECTION_TICKS, Node, assert_refused, force_new_cluster};

/// A copy of the store of a node.
struct Volume {
    id: u64,
    dir: PathBuf,
}

impl Cluster {
    fn copy_volume(&mut self, id: u64) -> Volume {
        let original = self.dir(id);
        let dir = original.with_extension("copy");
        copy_live(self.node(id).storage().store(), &original, &dir);
        Volume { id, dir }
    }

    /// Stops all nodes, and replaces some stores by their copies.
    fn put_back(&mut self, volumes: impl IntoIterator<Item = Volume>) {
        for member in self.members.values_mut() {
            member.close();
            member.may_diverge = true;
        }
        for Volume { id, dir } in volumes {
            self.roll_back(id, &dir);
        }
    }

    /// Restarts these nodes, and lets the first one win the next term.
    fn restart_under(&mut self, ids: &[u64]) {
        for id in ids {
            self.start(*id, Node::restart).unwrap();
        }
        self.node(ids[0]).campaign();
        self.settle();
        assert_eq!(self.leader(), Some(ids[0]));
    }

    fn write(&mut self, leader: u64, command: &str, count: usize) {
        for _ in 0..count {
            self.node(leader).propose(command).unwrap();
            self.settle();
        }
    }

    /// Checks that only node `id` stops, for good, and that the others apply a further command.
    #[track_caller]
    fn assert_only_stop(&mut self, id: u64, evidence: &str) {
        self.wait_until(|cluster| cluster.member(id).failure.is_some());
        let error = self.member(id).failure.take().unwrap();
        assert!(error.to_string().contains(evidence), "{error}");

        let refusal = self.start(id, Node::restart);
        assert!(refusal.as_ref().is_err_and(|error| error.is_divergence()));
        assert_refused(refusal, Corruption, "the only copy");

        self.wait_seconds(15);
        let leader = self.leader().unwrap();
        let count = self.count(leader);
        self.propose(leader);
        for other in Vec::from_iter(self.members.keys().copied()) {
            assert!(self.member(other).failure.is_none(), "node {other}");
            if other != id {
                assert_eq!(self.count(other), count + 1);
            }
        }
    }
}

/// Returns stopped nodes, of which 1 and 2 have forgotten five commands. Before these commands,
/// node 1 has won some `elections`.
fn majority_from_the_past(elections: usize) -> Cluster {
    let mut cluster = Cluster::new(3, Place::Store);
    cluster.write(1, "first", 1);
    let volumes = [1, 2].map(|id| cluster.copy_volume(id));
    for _ in 0..elections {
        cluster.restart_under(&[1, 2, 3]);
    }
    cluster.write(1, "old", 5);
    cluster.put_back(volumes);
    cluster
}

/// Node 3 returns while the log of the majority is shorter than its own, or once it is longer. It
/// must serve no read meanwhile.
///
/// Regression: it never applied again, or mixed both histories. If the two had the same term, its
/// linearizable reads missed the new commands.
#[test]
fn member_stops_if_the_majority_has_forgotten_its_commands() {
    for elections in [0, 1] {
        for new_commands in [1, 10] {
            let mut cluster = majority_from_the_past(elections);
            cluster.restart_under(&[1, 2]);
            cluster.write(1, "new", new_commands);

            cluster.start(3, Node::restart).unwrap();
            let read = cluster.node(3).read();
            cluster.assert_only_stop(3, "node 1 leads term 3");
            assert_ne!(cluster.outcome(read), Some(Outcome::Readable));
        }
    }
}

/// The responses of node 3 are lost, so only its requests for a read reach the leader.
#[test]
fn leader_confirms_no_read_of_a_follower_that_has_not_matched_its_log() {
    let mut cluster = majority_from_the_past(1);
    cluster.restart_under(&[1, 2]);
    cluster.write(1, "new", 1);
    cluster.lose(|envelope| {
        envelope.sender() == 3 && envelope.kind() != Some(MessageType::MsgReadIndex)
    });

    cluster.start(3, Node::restart).unwrap();
    let read = cluster.node(3).read();

    assert_eq!(cluster.wait_for_outcome(read), Outcome::Dropped);
}

#[test]
fn stopped_store_serves_for_a_backup_and_a_forced_cluster() {
    let mut cluster = majority_from_the_past(0);
    cluster.restart_under(&[1, 2, 3]);
    cluster.assert_only_stop(3, "has committed an entry");

    let backup = cluster.root.path().join("backup");
    cluster.storage(3).store().backup(&backup).unwrap();
    RaftStore::restore(&backup, cluster.dir(4)).unwrap();
    for id in [3, 4] {
        cluster.setup.config.cluster = format!("new {id}");
        cluster.start(id, force_new_cluster).unwrap();
        cluster.start(id, Node::restart).unwrap();
        assert_eq!(cluster.count(id), 6);
    }
}

/// Node 3 returns with a higher term and wins an election, so it is the majority that finds the
/// contradiction.
#[test]
fn leader_stops_if_its_followers_have_another_history() {
    let mut cluster = majority_from_the_past(3);
    cluster.restart_under(&[1, 2]);
    cluster.write(1, "new", 2);

    cluster.restart_under(&[3, 1, 2]);
    cluster.wait_until(|cluster| cluster.node(1).status().disputed.contains(&3));

    cluster.assert_only_stop(3, "another history");
    assert_eq!(cluster.count(1), 4);
}

/// Without node 2, neither side has a majority.
#[test]
fn no_member_stops_until_a_majority_works() {
    let mut cluster = majority_from_the_past(3);
    cluster.restart_under(&[1, 2]);
    cluster.write(1, "new", 2);
    cluster.stop(2);

    cluster.start(3, Node::restart).unwrap();
    cluster.wait_seconds(30);
    assert_eq!([1, 3].map(|id| cluster.count(id)), [3, 6]);

    cluster.start(2, Node::restart).unwrap();
    cluster.assert_only_stop(3, "another history");
}

/// Node 1 returns from the time when it was the only voter, with or without learners. Its term is
/// lower than that of the others, the same, or higher.
///
/// Regression: two leaders shared a term, and both accepted writes.
#[test]
fn former_sole_voter_stops() {
    for learners in [0, 2] {
        for (own_starts, other_starts) in [(1, 2), (1, 1), (3, 1)] {
            let mut cluster = Cluster::new(1, Place::Memory);
            let mut volume = None;
            for id in [2, 3] {
                if learners == 0 && id == 2 {
                    volume = Some(cluster.copy_volume(1));
                }
                cluster.start(id, Node::join).unwrap();
                cluster.change(AddLearnerNode, id);
            }
            let volume = volume.unwrap_or_else(|| cluster.copy_volume(1));
            cluster.change(AddNode, 2);
            cluster.change(AddNode, 3);

            cluster.put_back([volume]);
            for _ in 0..other_starts {
                cluster.restart_under(&[2, 3]);
            }
            cluster.cut_off(&[1]);
            for _ in 0..own_starts {
                cluster.start(1, Node::restart).unwrap();
                cluster.write(1, "alone", 1);
            }
            cluster.cut_off(&[]);

            cluster.assert_only_stop(1, "another history");
        }
    }
}

/// The former sole voter reaches its learner while the third node is down. Its own vote is no
/// majority that the learner, by now a voter, has to yield to.
#[test]
fn former_sole_voter_stops_no_member_of_the_grown_cluster() {
    let mut cluster = Cluster::new(1, Place::Memory);
    for id in [2, 3] {
        cluster.start(id, Node::join).unwrap();
        cluster.change(AddLearnerNode, id);
    }
    let volume = cluster.copy_volume(1);
    cluster.change(AddNode, 2);
    cluster.change(AddNode, 3);

    cluster.put_back([volume]);
    cluster.restart_under(&[1, 2]);
    cluster.wait_seconds(15);
    assert!(cluster.node(2).status().disputed.contains(&1));

    cluster.start(3, Node::restart).unwrap();
    cluster.assert_only_stop(1, "another history");
}

/// Node 1 returns with an uncommitted entry at the index that it has since acknowledged to another
/// leader. A heartbeat must not commit that entry.
#[test]
fn older_copy_commits_no_replaced_entry() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.cut_off(&[1]);
    cluster.write(1, "replaced", 1);
    let volume = cluster.copy_volume(1);
    let leader = cluster.replace_leader();
    cluster.cut_off(&[]);
    cluster.tick(&[leader], ELECTION_TICKS);

    cluster.roll_back(1, &volume.dir);
    cluster.member(1).may_diverge = true;
    cluster.start(1, Node::restart).unwrap();

    cluster.assert_only_stop(1, "has acknowledged entry 3");
}

/// Returns a message to node 2 about the entry at `index`.
fn message(kind: MessageType, from: u64, term: u64, index: u64, log_term: u64) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.from = from;
    message.to = 2;
    message.term = term;
    message.index = index;
    message.log_term = log_term;
    message
}

fn with_entry(mut message: Message, term: u64, data: &'static str) -> Message {
    let mut entry = Entry::default();
    entry.index = message.index + 1;
    entry.term = term;
    entry.data = data.as_bytes().to_vec().into();
    message.entries.push(entry);
    message
}

fn snapshot(term: u64, index: u64, log_term: u64) -> Message {
    let mut message = message(MessageType::MsgSnapshot, 3, term, 0, 0);
    let metadata = message.mut_snapshot().mut_metadata();
    metadata.index = index;
    metadata.term = log_term;
    metadata.set_conf_state(([1, 2, 3], []).into());
    message
}

/// Otherwise a leader with another history could step down and win again, instead of meeting a
/// leader of the majority.
#[test]
fn disputed_leader_gets_no_vote() {
    for is_disputed in [false, true] {
        let mut cluster = Cluster::new(3, Place::Memory);
        cluster.restart_under(&[1, 2, 3]);
        let mut receive = |message| {
            let envelope = envelope_of(message);
            cluster.node(2).step(envelope).unwrap();
            cluster.output(2)
        };
        if is_disputed {
            receive(message(MessageType::MsgHeartbeat, 3, 3, 0, 0));
        }

        // The context of a handover overrides the lease of the current leader.
        let mut request = message(MessageType::MsgRequestVote, 3, 9, 9, 8);
        request.context = raft_rocks::raft::CAMPAIGN_TRANSFER.to_vec().into();
        request.commit = 2;
        assert_eq!(receive(request).is_empty(), is_disputed);
    }
}

/// Node 2 follows node 1 in term 2, and has committed the command `x` at index 3. Each message
/// begins a dispute, unless it is from an earlier term.
#[test]
fn impossible_messages_begin_a_dispute_and_change_no_entry() {
    use MessageType::{MsgAppend, MsgHeartbeat, MsgReadIndexResp};

    let impossible = [
        message(MsgHeartbeat, 3, 2, 0, 0),
        message(MsgAppend, 3, 3, 3, 3),
        message(MsgAppend, 3, 3, 9, 1),
        with_entry(message(MsgAppend, 3, 3, 2, 2), 3, "x"),
        with_entry(message(MsgAppend, 1, 2, 2, 2), 2, "y"),
        with_entry(message(MsgReadIndexResp, 3, 3, 3, 0), 0, "context"),
        snapshot(3, 2, 3),
        snapshot(3, 3, 3),
        snapshot(3, 9, 1),
    ];
    for message in impossible {
        for is_late in [false, true] {
            let mut cluster = Cluster::new(3, Place::Memory);
            cluster.propose(1);
            if is_late {
                cluster.restart_under(&[1, 2, 3]);
                cluster.restart_under(&[1, 2, 3]);
            }
            let before = cluster.node(2).status();

            let envelope = envelope_of(message.clone());
            cluster.node(2).step(envelope).unwrap();
            cluster.output(2);

            let after = cluster.node(2).status();
            assert_eq!(after.disputed.is_empty(), is_late, "{message:?}");
            assert_eq!(after.last_index, before.last_index);
        }
    }
}

/// As in figure 8 of the Raft paper, node 2 has an entry of term 2 that the leader of term 3 lacks,
/// and that term 4 commits. Node 2 learns of that from a pre-vote, and then gets a late append.
#[test]
fn commit_from_a_pre_vote_makes_no_late_append_impossible() {
    use MessageType::{MsgAppend, MsgHeartbeat, MsgRequestPreVote};

    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.lose_kind(MessageType::MsgAppendResponse);
    cluster.write(1, "x", 2);
    let step = |cluster: &mut Cluster, message| {
        let envelope = envelope_of(message);
        cluster.node(2).step(envelope).unwrap();
        cluster.output(2);
    };
    step(&mut cluster, message(MsgHeartbeat, 3, 3, 0, 0));
    cluster.start(2, Node::restart).unwrap();

    let mut pre_vote = message(MsgRequestPreVote, 1, 5, 3, 2);
    pre_vote.commit = 3;
    pre_vote.commit_term = 2;
    step(&mut cluster, pre_vote);
    assert_eq!(cluster.node(2).status().commit_index, 3);
    step(
        &mut cluster,
        with_entry(message(MsgAppend, 3, 3, 2, 2), 3, ""),
    );

    assert!(cluster.node(2).status().disputed.is_empty());
}
