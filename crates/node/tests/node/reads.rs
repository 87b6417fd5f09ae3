//! Linearizable reads with lost messages, lagging nodes and changes of the leader.

use raft::eraftpb::MessageType::{MsgAppend, MsgReadIndex, MsgReadIndexResp};
use raft_rocks_node::{Outcome, RequestId, Role};

use crate::harness::counters::Place;
use crate::harness::wire::Inspect;
use crate::harness::{Cluster, FIRST_PROPOSAL_INDEX, HEARTBEAT_TICKS, REQUEST_TIMEOUT_TICKS};

/// Starts a read, and asserts that it is still pending when no message is left.
#[track_caller]
fn pending_read(cluster: &mut Cluster, id: u64) -> RequestId {
    let read = cluster.node(id).read();
    cluster.settle();
    assert_eq!(cluster.outcome(read), None);
    read
}

/// Waits for a read on node `id`, and asserts that it sees the only command of its test.
#[track_caller]
fn assert_sees_command(cluster: &mut Cluster, id: u64, read: RequestId) {
    assert_eq!(cluster.wait_for_outcome(read), Outcome::Readable);
    assert_eq!(cluster.count(id), 1);
}

#[test]
fn deposed_leader_serves_no_read_until_it_has_caught_up() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let leader = cluster.replace_leader();
    cluster.propose(leader);
    assert_eq!(cluster.node(1).status().role, Role::Leader);

    let expired = pending_read(&mut cluster, 1);
    cluster.tick(&[1], REQUEST_TIMEOUT_TICKS);
    assert_eq!(cluster.outcome(expired), Some(Outcome::Dropped));

    let read = pending_read(&mut cluster, 1);
    cluster.cut_off(&[]);
    assert_sees_command(&mut cluster, 1, read);
}

/// The leader confirms both reads of node 2, which gets no entries until the first has expired.
#[test]
fn confirmed_read_waits_for_its_entries_or_expires() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.lose(|envelope| envelope.to() == 2 && envelope.kind() == Some(MsgAppend));
    cluster.propose(1);

    let expired = pending_read(&mut cluster, 2);
    cluster.tick(&[1, 2], REQUEST_TIMEOUT_TICKS - 1);
    let read = pending_read(&mut cluster, 2);
    cluster.tick(&[1, 2], 1);
    assert_eq!(cluster.outcome(expired), Some(Outcome::Dropped));

    cluster.lose(|_| false);
    assert_sees_command(&mut cluster, 2, read);
}

#[test]
fn read_is_repeated_a_tick_after_the_loss_of_its_request_or_response() {
    let mut cluster = Cluster::new(2, Place::Memory);
    for kind in [MsgReadIndex, MsgReadIndexResp] {
        cluster.lose_kind(kind);
        let read = pending_read(&mut cluster, 2);

        cluster.lose(|_| false);
        cluster.tick(&[2], 1);
        assert_eq!(cluster.outcome(read), Some(Outcome::Readable));
    }
}

/// Regression: the former leader forwarded the request under the id of node 2. The gRPC runtime
/// refused that message, and closed the stream to the new leader.
#[test]
fn former_leader_forwards_no_read_request() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let read = cluster.node(2).read();
    let request = cluster.output(2).remove(0);
    assert_eq!(request.kind(), Some(MsgReadIndex));

    cluster.node(1).hand_over_to(3).unwrap();
    cluster.settle();
    assert_eq!(cluster.node(1).leader(), Some(3));

    cluster.node(1).step(request).unwrap();
    assert!(cluster.output(1).is_empty());
    assert_eq!(cluster.outcome(read), Some(Outcome::Readable));
}

/// Two reads begin after the follower has confirmed the round of an earlier one.
#[test]
fn reads_during_a_round_share_the_next_one() {
    let mut cluster = Cluster::new(2, Place::Memory);
    let first = cluster.node(1).read();
    cluster.exchange();
    let response = cluster.output(2).remove(0);
    let later = [cluster.node(1).read(), cluster.node(1).read()];
    cluster.take_traffic(2);

    cluster.node(1).step(response).unwrap();
    cluster.exchange();
    assert_eq!(cluster.outcome(first), Some(Outcome::Readable));
    assert_eq!(later.map(|read| cluster.outcome(read)), [None, None]);

    cluster.settle();
    for read in later {
        assert_eq!(cluster.outcome(read), Some(Outcome::Readable));
    }
    assert_eq!(cluster.take_traffic(2).messages, 1);
}

#[test]
fn one_read_request_is_in_flight_at_a_time() {
    let mut cluster = Cluster::new(2, Place::Memory);
    let mut reads = vec![cluster.node(2).read()];
    let [request] = cluster.output(2).try_into().unwrap();

    for _ in 0..3 {
        reads.push(cluster.node(2).read());
        assert_eq!(cluster.output(2), []);
    }

    cluster.take_traffic(1);
    cluster.network().put_back(request);
    cluster.settle();
    for read in reads {
        assert_eq!(cluster.outcome(read), Some(Outcome::Readable));
    }
    assert_eq!(cluster.take_traffic(1).with_entries, 1);
}

#[test]
fn lost_read_request_is_repeated_in_the_next_term_without_a_tick() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let read = cluster.node(2).read();
    cluster.output(2);

    cluster.node(1).hand_over_to(3).unwrap();
    cluster.settle();

    assert_eq!(cluster.outcome(read), Some(Outcome::Readable));
}

/// The gRPC runtime delays the appends without entries, and relies on this.
#[test]
fn read_on_an_idle_follower_needs_no_append_with_the_commit() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.lose(|envelope| {
        let has_commit = envelope.entries().is_empty() && envelope.commit() >= FIRST_PROPOSAL_INDEX;
        envelope.to() == 2 && has_commit
    });
    cluster.propose(1);
    assert_eq!(cluster.count(2), 0);

    let read = cluster.node(2).read();
    cluster.settle();

    assert_eq!(cluster.outcome(read), Some(Outcome::Readable));
    assert_eq!(cluster.count(2), 1);
}

/// Only node 1 knows that its command is committed, so the commit index of its successor is stale.
#[test]
fn read_on_a_new_leader_waits_for_the_first_commit_of_its_term() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.lose(|envelope| envelope.commit() >= FIRST_PROPOSAL_INDEX);
    cluster.propose(1);
    assert_eq!([1, 2, 3].map(|id| cluster.count(id)), [1, 0, 0]);

    cluster.lose_kind(MsgAppend);
    let leader = cluster.replace_leader();
    let read = pending_read(&mut cluster, leader);
    cluster.tick(&[leader], 2 * HEARTBEAT_TICKS);
    assert_eq!(cluster.outcome(read), None);

    cluster.lose(|_| false);
    assert_sees_command(&mut cluster, leader, read);
}
