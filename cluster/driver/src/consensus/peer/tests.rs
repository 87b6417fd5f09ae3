//! Tests of a single peer.

use raft::eraftpb::ConfState;
use raft_rocks::RaftMachineStorage;

use self::Circumstance::{CorruptStore, FollowerNeedsSnapshot, JointConfiguration};
use super::*;
use crate::apply::applier::Applier;
use crate::model::{CommandContext, NodeId, NodeInfo};
use crate::scratch::{Count, Scratch};

const INCARNATION: u64 = 0;

/// Starts node 1 of three voters.
fn started(scratch: &Scratch, lease: Option<Duration>) -> Peer<RaftMachineStorage> {
    let mut applier = Applier::open(scratch.store.clone(), Count(0)).unwrap();
    let conf_state = ConfState::from((vec![1, 2, 3], vec![]));
    applier.begin(&conf_state, Membership::default()).unwrap();
    let mut options = PeerOptions::default();
    options.lease = lease;
    peer_of(&applier, options)
}

/// Starts node 1 at the state of an applier.
fn peer_of(
    applier: &Applier<RaftMachineStorage, Count>,
    options: PeerOptions,
) -> Peer<RaftMachineStorage> {
    let store = applier.store().clone();
    let membership = applier.membership().clone();
    Peer::new(
        1,
        INCARNATION,
        options,
        store,
        applier.applied(),
        membership,
    )
    .unwrap()
}

/// Returns a message of node 2 for node 1.
fn from_node_2(kind: MessageType, term: u64) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.from = 2;
    message.to = 1;
    message.term = term;
    message
}

fn never_durable(_number: u64, _acknowledgements: Vec<Message>) -> OnDurable {
    Box::new(drop)
}

/// Returns the number of votes that a node requests when it campaigns after this many ticks.
fn requested_votes(lease: Option<Duration>, ticks: u64) -> usize {
    let scratch = Scratch::new();
    let mut peer = started(&scratch, lease);
    for tick in 0..ticks {
        peer.tick(Duration::from_millis(tick));
    }
    peer.drain(&never_durable).unwrap();

    peer.campaign();
    let messages = peer.drain(&never_durable).unwrap().messages;
    let is_vote = |message: &&Message| message.get_msg_type() == MessageType::MsgRequestPreVote;
    messages.iter().filter(is_vote).count()
}

/// Regression: a restarted follower had forgotten that it confirmed a lease. Asked to campaign, it
/// won with the vote of a third node that had missed the leader for a while, and the old leader
/// still served reads alone. Found by the simulator: seed 1005149.
#[test]
fn restarted_node_does_not_campaign_against_a_lease() {
    let lease = Some(Duration::from_millis(500));
    // The election timeout is 10 ticks.
    assert_eq!(requested_votes(lease, 0), 0);
    assert_eq!(requested_votes(lease, 9), 0);
    assert_eq!(requested_votes(lease, 10), 2);
    assert_eq!(requested_votes(None, 0), 2);
}

/// Regression: only submitted writes prevented a campaign. Found by the simulator: seed 17002554.
#[test]
fn node_does_not_campaign_in_the_turn_in_which_its_log_grows() {
    for kind in [MessageType::MsgAppend, MessageType::MsgSnapshot] {
        let scratch = Scratch::new();
        let mut peer = started(&scratch, None);
        let mut message = from_node_2(kind, 1);
        message.index = 1;
        message.log_term = 1;
        let mut entry = raft::eraftpb::Entry::default();
        entry.index = 2;
        entry.term = 1;
        message.mut_entries().push(entry);
        let metadata = message.mut_snapshot().mut_metadata();
        metadata.index = 2;
        metadata.term = 1;
        metadata.set_conf_state(peer.members.conf_state().clone());

        peer.core.raw.step(message).unwrap();
        peer.campaign();

        let status = peer.status();
        assert_eq!(
            (status.last_index, status.role),
            (2, raft::StateRole::Follower)
        );
    }
}

#[test]
fn heartbeat_responses_do_not_accumulate_behind_a_slow_disk() {
    let scratch = Scratch::new();
    // Its writes are never reported as durable.
    let mut peer = started(&scratch, None);
    let mut append = from_node_2(MessageType::MsgAppend, 2);
    append.index = 1;
    append.log_term = 1;
    let mut entry = raft::eraftpb::Entry::default();
    entry.index = 2;
    entry.term = 2;
    append.set_entries(vec![entry].into());
    peer.step(append);

    for _ in 0..100 {
        peer.drain(&never_durable).unwrap();
        peer.step(from_node_2(MessageType::MsgHeartbeat, 2));
    }
    assert!(peer.drain(&never_durable).unwrap().messages.is_empty());

    // The append's Ready holds no message, and all later Readies share one response.
    (1..=100).for_each(|number| peer.on_persisted(number, Ok(())));
    let waiting = std::iter::from_fn(|| peer.persistence.pop_durable());
    let messages = waiting.map(|ready| ready.messages.len());
    assert_eq!(messages.collect::<Vec<_>>(), [0, 1]);
}

/// A node without others.
struct Alone {
    peer: Peer<RaftMachineStorage>,
}

impl Alone {
    /// Starts the node, which becomes the leader.
    fn lead(scratch: &Scratch, options: PeerOptions) -> Self {
        let mut applier = Applier::open(scratch.store.clone(), Count(0)).unwrap();
        let conf_state = ConfState::from((vec![1], vec![]));
        applier.begin(&conf_state, Membership::default()).unwrap();
        let peer = peer_of(&applier, options);
        let mut alone = Alone { peer };
        alone.peer.campaign();
        alone.settle();
        assert!(alone.peer.core.is_leader());
        alone
    }

    fn propose(&mut self, bytes: usize) {
        let context = CommandContext::default();
        self.peer.core.propose(vec![0; bytes], context).unwrap();
    }

    /// Waits until everything is durable.
    fn settle(&mut self) {
        let (reports, persisted) = std::sync::mpsc::channel();
        let acknowledge = |number, _| -> OnDurable {
            let reports = reports.clone();
            Box::new(move |_| reports.send(number).unwrap())
        };
        self.peer.drain(&acknowledge).unwrap();
        while self.peer.persistence.is_writing() {
            let number = persisted.recv().unwrap();
            self.peer.on_persisted(number, Ok(()));
            self.peer.drain(&acknowledge).unwrap();
        }
    }
}

/// Regression: a change was refused because too many proposals were in progress, and then every
/// later one because of it.
#[test]
fn refused_change_does_not_block_the_next() {
    let scratch = Scratch::new();
    let mut options = PeerOptions::default();
    options.message_bytes_max = 10;
    options.uncommitted_bytes_max = 11;
    let mut alone = Alone::lead(&scratch, options);
    let change = |alone: &mut Alone| {
        let node = NodeInfo {
            id: NodeId(2),
            address: "b".to_owned(),
            store_id: vec![2; 16],
            ..NodeInfo::default()
        };
        let change = vec![MemberChange::Learner(node)];
        alone.peer.propose_change(change, None, None)
    };

    alone.propose(100);
    assert_eq!(change(&mut alone), Err(RequestError::Dropped));

    alone.settle();
    change(&mut alone).unwrap();
    alone.settle();
    assert_eq!(alone.peer.members.conf_state().get_learners(), [2]);
}

/// The replacement of a lost node has another id. Without a zone, it would make commits wait for
/// all voters.
#[test]
fn new_members_and_replacements_get_their_commit_zones() {
    let scratch = Scratch::new();
    let mut options = PeerOptions::default();
    options.commit_zones = [(NodeId(1), 7), (NodeId(2), 8)].into();
    let mut alone = Alone::lead(&scratch, options);
    let replacement_of_2 = 1_000_000_002;
    let added = [2, replacement_of_2, 3].map(|id| {
        MemberChange::Learner(NodeInfo {
            id: NodeId(id),
            address: id.to_string(),
            store_id: vec![id as u8; 16],
            ..NodeInfo::default()
        })
    });

    for change in added {
        alone.peer.propose_change(vec![change], None, None).unwrap();
        alone.settle();
    }

    let progress = alone.peer.core.raw.raft.prs().iter();
    let mut zones: Vec<_> = progress
        .map(|(id, node)| (*id, node.commit_group_id))
        .collect();
    zones.sort_unstable();
    // raft-rs gets each zone plus one, because its 0 means no zone.
    assert_eq!(zones, [(1, 8), (2, 9), (3, 0), (replacement_of_2, 9)]);
}

/// Regression: after a restart, one output had all committed entries of the log.
#[test]
fn unapplied_entries_are_output_in_bounded_parts() {
    let scratch = Scratch::new();
    let mut options = PeerOptions::default();
    options.committed_bytes_max = 4000;
    let mut alone = Alone::lead(&scratch, options.clone());
    for _ in 0..250 {
        alone.propose(1000);
        alone.settle();
    }

    let store = scratch.store.clone();
    let applied = 1;
    let mut peer = Peer::new(
        1,
        INCARNATION,
        options,
        store,
        applied,
        Membership::default(),
    )
    .unwrap();
    // The campaign has to wait, because raft-rs would read all entries at once for it.
    peer.campaign();

    let mut entries = 0;
    while entries < 250 {
        let was_leader = peer.core.is_leader();
        let committed = peer.drain(&never_durable).unwrap().committed;
        let part: usize = committed.into_iter().map(|part| part.indexes.count()).sum();
        assert!((1..=8).contains(&part), "{part} entries");
        assert!(!was_leader);
        entries += part;
    }
    peer.drain(&never_durable).unwrap();
    assert!(peer.core.is_leader());
}

#[test]
fn pauses_between_failed_snapshots_grow() {
    let scratch = Scratch::new();
    let mut peer = Alone::lead(&scratch, PeerOptions::default()).peer;
    let mut checkpoint = crate::model::retention::Checkpoint::default();
    checkpoint.index = 2;
    checkpoint.needs_snapshot = true;
    peer.compaction.on_checkpoint(checkpoint);

    let mut attempts = Vec::new();
    for tick in 0..2000 {
        if peer.drain(&never_durable).unwrap().snapshot_wanted {
            attempts.push(tick);
            peer.compaction
                .on_snapshot(&peer.core, SnapshotOutcome::Failed);
        }
        peer.tick(Duration::ZERO);
    }
    // The pause doubles from 2 to 64 election timeouts of 10 ticks.
    assert_eq!(attempts, [0, 20, 60, 140, 300, 620, 1260, 1900]);
    assert_eq!(peer.status().snapshot_failures, 8);
}

/// Returns the ticks at which streams begin, if raft-rs wants one at each tick and they end with
/// `status`.
fn stream_ticks(status: raft::SnapshotStatus) -> Vec<u64> {
    let scratch = Scratch::new();
    let mut peer = started(&scratch, None);
    let mut message = Message::default();
    message.to = 2;
    message.set_snapshot(raft::Storage::snapshot(&scratch.store, 0, 2).unwrap());

    let mut attempts = Vec::new();
    for tick in 0..250 {
        peer.compaction
            .send_snapshot(&mut peer.core, message.clone());
        if !peer.drain(&never_durable).unwrap().snapshots.is_empty() {
            attempts.push(tick);
            peer.compaction.report_snapshot(&mut peer.core, 2, status);
        }
        peer.tick_quietly(Duration::ZERO);
    }
    attempts
}

#[test]
fn pauses_between_failed_streams_grow() {
    let ticks = stream_ticks(raft::SnapshotStatus::Failure);
    // Two failures are repeated at once. Then the pause doubles, from 20 ticks.
    assert_eq!(ticks, [0, 1, 2, 22, 62, 142]);
}

/// Regression: a stream that took longer than `kept_entries_max` writes was repeated forever,
/// without an alarm.
#[test]
fn pauses_grow_between_streams_that_do_not_help() {
    let ticks = stream_ticks(raft::SnapshotStatus::Finish);
    assert_eq!(ticks, [0, 1, 2, 23, 64, 145]);
}

/// The circumstances of a leader that may hand over.
#[derive(PartialEq)]
enum Circumstance {
    FollowerNeedsSnapshot,
    JointConfiguration,
    CorruptStore,
}

/// Returns whether a leader hands over to the preferred node 2.
fn hands_over(circumstances: &[Circumstance]) -> bool {
    let scratch = Scratch::new();
    let mut peer = started(&scratch, None);
    if circumstances.contains(&JointConfiguration) {
        let mut joint = ConfState::from((vec![1, 3], vec![]));
        joint.set_voters_outgoing(vec![1, 2, 3]);
        peer.members = Members::new(&mut peer.core, joint, Membership::default());
    }

    let raft = &mut peer.core.raw.raft;
    raft.become_candidate();
    raft.become_leader();
    raft.raft_log.committed = 2;
    raft.raft_log.applied = 2;
    let needs_snapshot = circumstances.contains(&FollowerNeedsSnapshot);
    raft.mut_prs().get_mut(3).unwrap().matched = if needs_snapshot { 0 } else { 1 };
    raft.mut_prs().get_mut(2).unwrap().matched = 2;

    for _ in 0..10 {
        let mut response = Message::default();
        response.set_msg_type(MessageType::MsgHeartbeatResponse);
        response.from = 2;
        response.priority = 1;
        peer.priorities.receive(&mut response);
        peer.end_round(circumstances.contains(&CorruptStore));
    }
    peer.core.raw.raft.lead_transferee == Some(2)
}

/// Regression: leadership returned to a preferred node whose disk was too full for the snapshot.
#[test]
fn leader_does_not_hand_over_while_a_member_waits_for_its_snapshot() {
    assert!(hands_over(&[]));
    assert!(!hands_over(&[FollowerNeedsSnapshot]));
}

#[test]
fn corrupt_leader_waits_for_no_snapshot_and_no_change() {
    assert!(hands_over(&[FollowerNeedsSnapshot, CorruptStore]));
    assert!(hands_over(&[JointConfiguration, CorruptStore]));
    assert!(!hands_over(&[JointConfiguration]));
}

/// Returns the number of responses to a request for a pre-vote after this many quiet ticks.
fn granted_votes(quiet_ticks: usize) -> usize {
    let scratch = Scratch::new();
    let mut peer = started(&scratch, None);
    for _ in 0..quiet_ticks {
        peer.tick_quietly(Duration::ZERO);
    }

    peer.step(from_node_2(MessageType::MsgRequestPreVote, 2));
    peer.drain(&never_durable).unwrap().messages.len()
}

/// Regression: one of two nodes removed itself, and the other missed the commit, so that it needed
/// the vote of the removed one. That one's clock had stopped: it refused as after a start.
#[test]
fn removed_node_still_votes() {
    let options = PeerOptions::default();
    assert_eq!(granted_votes(options.election_ticks - 1), 0);
    assert_eq!(granted_votes(options.election_ticks), 1);
}

#[test]
fn corrupt_follower_reports_the_lowest_priority() {
    let scratch = Scratch::new();
    let mut peer = started(&scratch, None);
    let reported = [false, true].map(|is_corrupt| {
        peer.end_round(is_corrupt);
        let mut response = Message::default();
        response.set_msg_type(MessageType::MsgHeartbeatResponse);
        peer.priorities.send(&mut response, 5);
        response.priority
    });
    assert_eq!(reported, [5, i64::MIN]);
}

/// Regression: a follower's `ReadIndex` request arrived twice. raft-rs took a late response to the
/// first copy for one to the second, and so confirmed the leader's own read between them. A deposed
/// leader then served old data.
#[test]
fn repeated_question_of_a_follower_confirms_no_later_read() {
    let scratch = Scratch::new();
    let mut peer = started(&scratch, None);
    let raft = &mut peer.core.raw.raft;
    raft.become_candidate();
    raft.become_leader();
    raft.raft_log.commit_to(2);

    let mut question = from_node_2(MessageType::MsgReadIndex, 0);
    let mut response = from_node_2(MessageType::MsgHeartbeatResponse, 0);
    question.entries.push(raft::eraftpb::Entry::default());
    question.entries[0].data = vec![7; 24].into();

    peer.step(question.clone());
    let heartbeat = peer.core.raw.raft.msgs.pop().unwrap();
    response.term = heartbeat.term;
    response.context = heartbeat.context;
    peer.step(response.clone());
    assert_eq!(peer.core.raw.raft.pending_read_count(), 0);

    peer.reads.request(&mut peer.core, Duration::ZERO);
    peer.step(question);
    peer.step(response);
    assert_eq!(peer.core.raw.raft.read_states, []);
}
