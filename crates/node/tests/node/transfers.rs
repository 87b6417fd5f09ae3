//! Snapshots that travel in chunks.

use std::sync::mpsc::channel;
use std::time::Duration;

use raft::eraftpb::ConfChangeType::{AddLearnerNode, RemoveNode};
use raft::eraftpb::{Message, MessageType};
use raft_rocks_node::ErrorKind::InvalidInput;
use raft_rocks_node::{Envelope, Result};
use raft_rocks_testkit::envelope::Chunk;

use crate::common::logging::warnings;
use crate::common::{flip_bit, snapshot_files};
use crate::harness::counters::{PLACES, Place};
use crate::harness::link::{LINK_KINDS, LinkKind};
use crate::harness::network::Links;
use crate::harness::setup::{KIB, MBIT, MIB, Setup, scaled};
use crate::harness::wire::{Inspect, envelope_of};
use crate::harness::{Cluster, Load, Node, assert_refused};
use crate::heap::peak_bytes;

const STATE_BYTES: u64 = 5 * MIB;
const CHUNK_BYTES: u64 = 256 * KIB;
const LEARNER: u64 = 4;

/// Returns the default options, with a state of [`STATE_BYTES`] from the first command on.
fn setup(place: Place) -> Setup {
    Setup {
        ballast: |count| count.min(1) * STATE_BYTES,
        ..Setup::new(place)
    }
}

/// Returns a cluster with one command, whose leader has just proposed the learner.
fn propose_learner(voters: u64, setup: Setup) -> Cluster {
    let mut cluster = Cluster::with(voters, setup);
    cluster.propose(1);
    cluster.start(LEARNER, Node::join).unwrap();
    cluster
        .node(1)
        .change_members(&[(AddLearnerNode, LEARNER)])
        .unwrap();
    cluster
}

/// Returns a cluster that has run the first two seconds of a transfer of five.
fn in_transfer(voters: u64, mut setup: Setup) -> Cluster {
    setup.config.in_flight_bytes = 2 * CHUNK_BYTES;
    let mut cluster = propose_learner(voters, setup);
    cluster.network().links = Links::of(MIB);
    cluster.wait_seconds(2);

    assert_eq!(cluster.count(LEARNER), 0);
    assert_eq!(learner_files(&mut cluster), 1);
    cluster
}

fn learner_files(cluster: &mut Cluster) -> usize {
    snapshot_files(&cluster.dir(LEARNER)).len()
}

#[track_caller]
fn wait_for_join(cluster: &mut Cluster) -> Duration {
    cluster.wait_until(|cluster| cluster.count(LEARNER) > 0)
}

/// Runs the cluster until it sends a message for which `filter` holds, and returns that message
/// instead of delivering it.
fn intercept(cluster: &mut Cluster, filter: fn(&Envelope) -> bool) -> Envelope {
    let (copy, intercepted) = channel();
    cluster.lose(move |envelope| filter(envelope) && copy.send(envelope.clone()).is_ok());
    let found = (0..1000).find_map(|_| {
        cluster.step();
        intercepted.try_recv().ok()
    });
    found.unwrap()
}

fn altered_chunk(envelope: &Envelope, change: impl FnOnce(&mut Chunk)) -> Result<Envelope> {
    envelope.altered(|wire| change(wire.header.chunk.as_mut().unwrap()))
}

fn with_offset(chunk: &Envelope, offset: u64) -> Result<Envelope> {
    altered_chunk(chunk, |chunk| chunk.offset = offset)
}

/// Returns a chunk with the right header and wrong data.
fn with_wrong_data(chunk: &Envelope) -> Envelope {
    altered_chunk(chunk, |chunk| chunk.data = vec![0; chunk.data.len()].into()).unwrap()
}

fn with_size(offer: &Envelope, bytes: u64) -> Result<Envelope> {
    offer.altered(|wire| {
        let attachment = wire.header.raft.as_mut().unwrap();
        attachment.offer.as_mut().unwrap().snapshot.data_bytes = bytes;
    })
}

/// Regression: a snapshot was one message, which the transport dropped.
#[test]
fn node_joins_a_state_above_the_limit_of_the_transport() {
    for place in PLACES {
        let mut cluster = propose_learner(1, setup(place));
        cluster.network().links.message_bytes_max = Some(CHUNK_BYTES + KIB);

        wait_for_join(&mut cluster);

        assert_eq!(cluster.take_traffic(LEARNER).oversized, 0);
        cluster.start(LEARNER, Node::restart).unwrap();
        assert_eq!(cluster.count(LEARNER), 1);
    }
}

/// A rejection from before the transfer arrives just after the acknowledgement of the snapshot.
///
/// Regression: the leader offered that snapshot again and again, and sent no entry.
#[test]
fn late_rejection_does_not_repeat_an_acknowledged_snapshot() {
    let mut cluster = in_transfer(1, setup(Place::Memory));
    let acknowledgement = intercept(&mut cluster, |envelope| {
        envelope.kind() == Some(MessageType::MsgAppendResponse)
    });

    let mut rejection = Message::default();
    rejection.set_msg_type(MessageType::MsgAppendResponse);
    rejection.from = LEARNER;
    rejection.to = 1;
    rejection.term = cluster.node(1).status().term;
    rejection.index = cluster.node(LEARNER).status().snapshot_index;
    rejection.reject = true;

    cluster.lose(|_| false);
    cluster.node(1).step(acknowledgement).unwrap();
    cluster.node(1).step(envelope_of(rejection)).unwrap();
    cluster.propose(1);

    cluster.wait_until(|cluster| cluster.count(LEARNER) == 2);
}

/// Only one of the two nodes has the small limit, as during a rolling change of the option.
#[test]
fn chunks_respect_the_lower_of_two_limits() {
    for id in [1, LEARNER] {
        let mut cluster = propose_learner(1, setup(Place::Memory));
        cluster.output(1);
        cluster.setup.config.envelope_bytes_max = 64 * KIB;
        cluster.start(id, Node::restart).unwrap();
        cluster.network().links.message_bytes_max = Some(64 * KIB);

        wait_for_join(&mut cluster);
    }
}

/// Both nodes and the network share this thread's heap.
#[test]
fn transfer_needs_memory_for_one_window() {
    let mut cluster = propose_learner(1, Setup::scaled(Place::Memory, |_| scaled(512 * MIB)));

    let peak = peak_bytes(|| {
        wait_for_join(&mut cluster);
    });

    assert!(peak < scaled(8 * MIB) + 2 * MIB, "{peak}");
}

/// Adds a learner to a state of 32 MiB, and returns the simulated time and the bytes of the
/// transfer. A lossy link loses each 20th message.
fn transfer_over(kind: LinkKind, mbit: u64, is_lossy: bool) -> (Duration, u64) {
    let mut cluster = propose_learner(1, Setup::scaled(Place::Memory, |_| scaled(32 * MIB)));
    cluster.network().links = Links {
        kind,
        latency: Duration::from_millis(20),
        ..Links::of(scaled(mbit * MBIT))
    };
    let mut sent = 0;
    cluster.lose(move |_| {
        sent += 1;
        is_lossy && sent % 20 == 0
    });

    let time = wait_for_join(&mut cluster);

    let bytes = cluster.take_traffic(LEARNER).snapshot_bytes;
    println!("{kind:?}, {mbit} Mbit/s, lossy {is_lossy}: {time:?}, {bytes} bytes");
    (time, bytes)
}

/// A state of 32 MiB crosses each kind of link, with and without the loss of each 20th message.
#[test]
fn transfer_repeats_few_chunks_on_any_link() {
    let state_bytes = scaled(32 * MIB);
    for kind in LINK_KINDS {
        for (mbit, is_lossy) in [(10, false), (100, false), (100, true)] {
            let (time, bytes) = transfer_over(kind, mbit, is_lossy);

            assert!(bytes < state_bytes * 3 / 2);
            assert!(time.as_secs() * scaled(mbit * MBIT) < 3 * state_bytes);
        }
    }
}

/// A window takes seven seconds on this link, and a lost chunk keeps it from moving.
///
/// Regression: after the last chunk of such a window, the link was idle for up to two windows.
#[test]
fn lost_chunk_is_requested_soon_after_the_rest_of_its_window() {
    for kind in LINK_KINDS {
        let (time, _) = transfer_over(kind, 10, true);

        assert!(time.as_secs() * 10 * MBIT < 32 * MIB * 3 / 2);
    }
}

/// Node 3 needs a snapshot when node 2 fails. Nothing can be committed before the end of the
/// transfer, and for ten seconds no heartbeat passes the chunks.
#[test]
fn leader_keeps_the_lead_while_a_transfer_is_its_only_way_to_a_majority() {
    let mut setup = Setup::scaled(Place::Memory, |_| scaled(32 * MIB));
    setup.config.kept_entries = Some(0);
    let mut cluster = Cluster::with(3, setup);
    cluster.cut_off(&[3]);
    cluster.wait_seconds(17);
    cluster.propose(1);

    cluster.network().links = Links::of(scaled(MIB));
    cluster.cut_off(&[2]);
    cluster.propose(1);
    cluster.wait_seconds(1);
    cluster.lose(|envelope| envelope.kind() == Some(MessageType::MsgHeartbeat));
    cluster.wait_seconds(10);
    cluster.lose(|_| false);

    cluster.wait_until(|cluster| {
        assert_eq!([1, 3].map(|id| cluster.node(id).leader()), [Some(1); 2]);
        cluster.count(3) == 2
    });
    assert_eq!(cluster.node(1).status().term, 2);
}

#[test]
fn stray_chunks_and_offers_change_nothing() {
    let mut cluster = propose_learner(1, setup(Place::Memory));
    let offer = intercept(&mut cluster, Envelope::is_snapshot);
    cluster.node(LEARNER).step(offer.clone()).unwrap();
    let first = intercept(&mut cluster, Envelope::is_chunk);
    let wrong = with_wrong_data(&first);

    for offset in [STATE_BYTES, u64::MAX] {
        assert_refused(with_offset(&wrong, offset), InvalidInput, "no node sends");
    }

    // Only one of these chunks has the right data. Any other would fail the checksum.
    let envelopes = [
        // Of another snapshot.
        altered_chunk(&wrong, |chunk| chunk.snapshot.index = 99).unwrap(),
        // Not requested.
        with_offset(&wrong, 1).unwrap(),
        with_offset(&wrong, 9 * CHUNK_BYTES).unwrap(),
        first,
        // Repeated.
        wrong,
        offer,
    ];

    // In the second round, all of them are late.
    for _ in 0..2 {
        for envelope in &envelopes {
            cluster.node(LEARNER).step(envelope.clone()).unwrap();
        }
        cluster.settle();
        assert_eq!(cluster.node(LEARNER).machine().restores, 1);
        assert_eq!(learner_files(&mut cluster), 1);
    }
    assert!(cluster.take_traffic(LEARNER).snapshot_bytes < STATE_BYTES + KIB);
}

#[test]
fn announced_size_reserves_no_memory() {
    let mut cluster = propose_learner(1, setup(Place::Memory));
    let offer = intercept(&mut cluster, Envelope::is_snapshot);
    assert_refused(with_size(&offer, u64::MAX), InvalidInput, "no node sends");

    let peak = peak_bytes(|| {
        for bytes in [64 * MIB, 1 << 56] {
            let offer = with_size(&offer, bytes).unwrap();
            cluster.node(LEARNER).step(offer).unwrap();
            cluster.settle();
        }
    });

    assert!(peak < MIB, "{peak}");
    wait_for_join(&mut cluster);
}

#[test]
fn transfer_with_a_wrong_checksum_begins_again() {
    let mut cluster = propose_learner(1, setup(Place::Memory));
    let chunk = intercept(&mut cluster, Envelope::is_chunk);

    cluster.node(LEARNER).step(with_wrong_data(&chunk)).unwrap();
    let lines = warnings(|| cluster.settle());

    assert!(lines[0].contains("wrong checksum"), "{lines:?}");
    assert_eq!(learner_files(&mut cluster), 0);
    wait_for_join(&mut cluster);
}

#[test]
fn leader_replaces_a_snapshot_that_turns_out_corrupt() {
    let mut cluster = propose_learner(1, setup(Place::Memory));
    intercept(&mut cluster, Envelope::is_snapshot);
    let dir = cluster.dir(1);
    flip_bit(&dir.join("snapshots").join(&snapshot_files(&dir)[0]));

    let lines = warnings(|| {
        wait_for_join(&mut cluster);
    });

    assert!(
        lines.iter().any(|line| line.contains("will be replaced")),
        "{lines:?}"
    );
}

#[test]
fn transfer_begins_again_after_a_kill_of_either_side_or_a_handover() {
    let faults: [fn(&mut Cluster); 3] = [
        |cluster| {
            cluster.member(LEARNER).crash();
            cluster.start(LEARNER, Node::restart).unwrap();
            assert_eq!(learner_files(cluster), 0);
        },
        |cluster| cluster.member(1).crash(),
        |cluster| assert!(cluster.node(1).hand_over().is_ok()),
    ];

    for fault in faults {
        let mut cluster = in_transfer(3, setup(Place::Memory));
        fault(&mut cluster);
        wait_for_join(&mut cluster);
        assert_eq!(learner_files(&mut cluster), 1);
    }
}

#[test]
fn removed_learner_deletes_its_partial_file() {
    let mut cluster = in_transfer(1, setup(Place::Memory));

    cluster.change(RemoveNode, LEARNER);
    let lines = warnings(|| cluster.wait_seconds(18));

    assert!(
        lines.iter().any(|line| line.contains("gets no chunk")),
        "{lines:?}"
    );
    assert_eq!(learner_files(&mut cluster), 0);
}

/// Each command makes the leader replace its snapshot, and would let it delete its whole log.
#[test]
fn transfer_keeps_its_file_and_the_log_until_the_follower_stays_silent() {
    for (silent_seconds, is_kept) in [(5, true), (18, false)] {
        let mut setup = setup(Place::Memory);
        setup.config.kept_entries = Some(0);
        let mut cluster = in_transfer(1, setup);
        let first_index = cluster.node(1).status().first_index;

        cluster.cut_off(&[LEARNER]);
        cluster.run(2, Load::writes(1, 10));
        cluster.wait_seconds(silent_seconds - 2);
        assert_eq!(cluster.node(1).status().first_index == first_index, is_kept);

        cluster.cut_off(&[]);
        cluster.take_traffic(LEARNER);
        cluster.wait_until(|cluster| cluster.count(LEARNER) == 3);
        let has_resumed = cluster.take_traffic(LEARNER).snapshot_bytes < STATE_BYTES;
        assert_eq!(has_resumed, is_kept);
    }
}

/// The learner has got its last chunk, and is silent during a restore of half a minute.
#[test]
fn log_is_kept_during_a_long_restore() {
    let mut setup = setup(Place::Memory);
    setup.config.kept_entries = Some(0);
    let mut cluster = in_transfer(1, setup);
    intercept(&mut cluster, |envelope| {
        envelope.kind() == Some(MessageType::MsgAppendResponse)
    });

    cluster.cut_off(&[LEARNER]);
    cluster.propose(1);
    cluster.wait_seconds(30);
    cluster.cut_off(&[]);

    cluster.wait_until(|cluster| cluster.count(LEARNER) == 2);
    assert_eq!(cluster.node(LEARNER).machine().restores, 1);
}
