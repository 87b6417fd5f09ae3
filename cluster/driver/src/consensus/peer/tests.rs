//! Tests of a single peer.

use raft::eraftpb::ConfState;
use raft_rocks::RaftMachineStorage;

use super::*;
use crate::apply::applier::Applier;
use crate::model::membership::{MemberChange, NodeInfo};
use crate::model::{CommandContext, NodeId, RequestError};
use crate::scratch::{Count, Scratch};

/// Starts one of three nodes.
fn started(scratch: &Scratch, lease: Option<Duration>) -> Peer<RaftMachineStorage> {
    let store = scratch.store.clone();
    let mut applier = Applier::open(store.clone(), Count(0)).unwrap();
    let conf_state = ConfState::from((vec![1, 2, 3], vec![]));
    applier.begin(&conf_state, Membership::default()).unwrap();
    let mut options = PeerOptions::default();
    options.lease = lease;
    let (applied, membership) = (applier.applied(), applier.membership().clone());
    Peer::new((1, 0), options, store, (applied, membership)).unwrap()
}

fn never_durable(_number: u64, _acknowledgements: Vec<Message>) -> OnDurable {
    Box::new(drop)
}

/// Returns the number of votes that it requests when it campaigns after this many ticks.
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

/// A restarted follower had forgotten that it confirmed a lease. Asked to campaign, it won with
/// the vote of a third node that had missed the leader for a while, and the old leader still
/// served reads alone. Found by the simulator: seed 1005149.
#[test]
fn restarted_node_does_not_campaign_against_a_lease() {
    let lease = Some(Duration::from_millis(500));
    assert_eq!(requested_votes(lease, 0), 0);
    assert_eq!(requested_votes(lease, 9), 0);
    assert_eq!(requested_votes(lease, 10), 2);
    assert_eq!(requested_votes(None, 0), 2);
}

/// Only submitted writes prevented a campaign. Found by the simulator: seed 17002554.
#[test]
fn node_does_not_campaign_in_the_turn_in_which_its_log_grows() {
    for kind in [MessageType::MsgAppend, MessageType::MsgSnapshot] {
        let scratch = Scratch::new();
        let mut peer = started(&scratch, None);
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.from, message.to, message.term) = (2, 1, 1);
        (message.index, message.log_term) = (1, 1);
        let mut entry = raft::eraftpb::Entry::default();
        (entry.index, entry.term) = (2, 1);
        message.mut_entries().push(entry);
        let metadata = message.mut_snapshot().mut_metadata();
        (metadata.index, metadata.term) = (2, 1);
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
    let message = |kind: MessageType| {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.from, message.to, message.term) = (2, 1, 2);
        message
    };
    let mut append = message(MessageType::MsgAppend);
    (append.index, append.log_term) = (1, 1);
    let mut entry = raft::eraftpb::Entry::default();
    (entry.index, entry.term) = (2, 2);
    append.set_entries(vec![entry].into());
    peer.step(append);
    for _ in 0..100 {
        peer.drain(&never_durable).unwrap();
        peer.step(message(MessageType::MsgHeartbeat));
    }
    assert!(peer.drain(&never_durable).unwrap().messages.is_empty());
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
        let (applied, membership) = (applier.applied(), applier.membership().clone());
        let store = scratch.store.clone();
        let peer = Peer::new((1, 0), options, store, (applied, membership)).unwrap();
        let mut alone = Alone { peer };
        alone.peer.campaign();
        alone.settle();
        assert!(alone.peer.core.is_leader());
        alone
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

/// A change was refused because too many proposals were in progress, and then every later one
/// because of it.
#[test]
fn refused_change_does_not_block_the_next() {
    let scratch = Scratch::new();
    let mut options = PeerOptions::default();
    (options.message_bytes_max, options.uncommitted_bytes_max) = (10, 11);
    let mut alone = Alone::lead(&scratch, options);
    let change = |alone: &mut Alone| {
        let node = NodeInfo {
            id: NodeId(2),
            address: "b".to_owned(),
            store_id: vec![2; 16],
            ..NodeInfo::default()
        };
        let change = vec![MemberChange::Learner(node)];
        alone.peer.members.propose_change(
            &mut alone.peer.core,
            &alone.peer.followers,
            change,
            None,
            None,
        )
    };
    alone
        .peer
        .core
        .propose(vec![0; 100], CommandContext::default())
        .unwrap();
    assert_eq!(change(&mut alone), Err(RequestError::Dropped));
    alone.settle();
    change(&mut alone).unwrap();
    alone.settle();
    assert_eq!(alone.peer.members.conf_state().get_learners(), [2]);
}

/// The replacement of a lost node has another id. Without a zone, it would make commits wait for all voters.
#[test]
fn new_members_and_replacements_get_their_commit_zones() {
    let scratch = Scratch::new();
    let mut options = PeerOptions::default();
    options.commit_zones = [(NodeId(1), 7), (NodeId(2), 8)].into();
    let mut alone = Alone::lead(&scratch, options);
    let added = [2, 1_000_000_002, 3].map(|id| {
        MemberChange::Learner(NodeInfo {
            id: NodeId(id),
            address: id.to_string(),
            store_id: vec![id as u8; 16],
            ..NodeInfo::default()
        })
    });
    for change in added {
        alone
            .peer
            .members
            .propose_change(
                &mut alone.peer.core,
                &alone.peer.followers,
                vec![change],
                None,
                None,
            )
            .unwrap();
        alone.settle();
    }
    let progress = alone.peer.core.raw.raft.prs().iter();
    let mut zones: Vec<_> = progress
        .map(|(id, node)| (*id, node.commit_group_id))
        .collect();
    zones.sort_unstable();
    assert_eq!(zones, [(1, 8), (2, 9), (3, 0), (1_000_000_002, 9)]);
}

/// After a restart, one output had all committed entries of the log.
#[test]
fn unapplied_entries_are_output_in_bounded_parts() {
    let scratch = Scratch::new();
    let mut options = PeerOptions::default();
    options.committed_bytes_max = 4000;
    let mut alone = Alone::lead(&scratch, options.clone());
    for _ in 0..250 {
        alone
            .peer
            .core
            .propose(vec![0; 1000], CommandContext::default())
            .unwrap();
        alone.settle();
    }
    let mut peer = Peer::new(
        (1, 0),
        options,
        scratch.store.clone(),
        (1, Membership::default()),
    )
    .unwrap();
    // raft-rs would read all of them at once for it.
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
    (checkpoint.index, checkpoint.needs_snapshot) = (2, true);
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
    assert_eq!(attempts, [0, 20, 60, 140, 300, 620, 1260, 1900]);
    assert_eq!(peer.status().snapshot_failures, 8);
}

/// Returns the ticks at which streams begin, if raft-rs wants one at each tick and they end with `status`.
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
    assert_eq!(ticks, [0, 1, 2, 22, 62, 142]);
}

/// A stream that took longer than `kept_entries_max` writes was repeated forever, without an alarm.
#[test]
fn pauses_grow_between_streams_that_do_not_help() {
    let ticks = stream_ticks(raft::SnapshotStatus::Finish);
    assert_eq!(ticks, [0, 1, 2, 23, 64, 145]);
}

/// Returns whether a leader hands over to the preferred node 2 while node 3 has the log up to `matched`.
fn hands_over(matched: u64, is_joint: bool, is_corrupt: bool) -> bool {
    let scratch = Scratch::new();
    let mut peer = started(&scratch, None);
    if is_joint {
        let mut joint = ConfState::from((vec![1, 3], vec![]));
        joint.set_voters_outgoing(vec![1, 2, 3]);
        peer.members = Members::new(&mut peer.core, joint, Membership::default());
    }
    let raft = &mut peer.core.raw.raft;
    raft.become_candidate();
    raft.become_leader();
    (raft.raft_log.committed, raft.raft_log.applied) = (2, 2);
    raft.mut_prs().get_mut(3).unwrap().matched = matched;
    raft.mut_prs().get_mut(2).unwrap().matched = 2;
    for _ in 0..10 {
        let mut response = Message::default();
        response.set_msg_type(MessageType::MsgHeartbeatResponse);
        (response.from, response.priority) = (2, 1);
        peer.priorities.receive(&mut response);
        peer.end_round(is_corrupt);
    }
    peer.core.raw.raft.lead_transferee == Some(2)
}

/// Leadership returned to a preferred node whose disk was too full for the snapshot.
#[test]
fn leader_does_not_hand_over_while_a_member_waits_for_its_snapshot() {
    assert!(hands_over(1, false, false));
    assert!(!hands_over(0, false, false));
}

#[test]
fn corrupt_leader_waits_for_no_snapshot_and_no_change() {
    assert!(hands_over(0, false, true));
    assert!(hands_over(1, true, true));
    assert!(!hands_over(1, true, false));
}

fn granted_votes(quiet_ticks: usize) -> usize {
    let scratch = Scratch::new();
    let mut peer = started(&scratch, None);
    for _ in 0..quiet_ticks {
        peer.tick_quietly(Duration::ZERO);
    }
    let mut vote = Message::default();
    vote.set_msg_type(MessageType::MsgRequestPreVote);
    (vote.from, vote.to, vote.term) = (2, 1, 2);
    peer.step(vote);
    peer.drain(&never_durable).unwrap().messages.len()
}

/// One of two nodes removed itself, and the other missed the commit, so that it needed the vote
/// of the removed one. That one's clock had stopped: it refused as after a start.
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

/// raft-rs took a late response for that to the copy of a follower's question, and also confirmed the
/// leader's own read before it. A deposed leader then served old data.
#[test]
fn repeated_question_of_a_follower_confirms_no_later_read() {
    let scratch = Scratch::new();
    let mut peer = started(&scratch, None);
    let raft = &mut peer.core.raw.raft;
    raft.become_candidate();
    raft.become_leader();
    raft.raft_log.commit_to(2);
    let [mut question, mut response] =
        [MessageType::MsgReadIndex, MessageType::MsgHeartbeatResponse].map(|kind| {
            let mut message = Message::default();
            message.set_msg_type(kind);
            (message.from, message.to) = (2, 1);
            message
        });
    question.entries.push(raft::eraftpb::Entry::default());
    question.entries[0].data = vec![7; 24].into();
    peer.step(question.clone());
    let heartbeat = peer.core.raw.raft.msgs.pop().unwrap();
    (response.term, response.context) = (heartbeat.term, heartbeat.context);
    peer.step(response.clone());
    assert_eq!(peer.core.raw.raft.pending_read_count(), 0);

    peer.reads.request(&mut peer.core, Duration::ZERO);
    peer.step(question);
    peer.step(response);
    assert_eq!(peer.core.raw.raft.read_states, []);
}
