//! The encoding of messages, and the refusal of malformed ones.

use expect_test::expect;
use raft::eraftpb::{Entry, Message, MessageType};
use raft_rocks::SnapshotReference;
use raft_rocks_node::Envelope;
use raft_rocks_node::ErrorKind::InvalidInput;
use raft_rocks_testkit::envelope::Wire;

use crate::common::entry;
use crate::harness::counters::Place;
use crate::harness::setup::CLUSTER;
use crate::harness::wire::{Inspect, envelope_of};
use crate::harness::{Cluster, Node, assert_refused};
use crate::heap;

const SEEDS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/seeds/envelope");

/// Returns a valid message from node 2 to node 1, which appends entry 3 in term 2.
fn append() -> Message {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgAppend);
    message.from = 2;
    message.to = 1;
    message.term = 2;
    message.index = 2;
    message.log_term = 2;
    message.entries.push(entry(3, 2, "x"));
    message
}

fn encoded() -> Vec<u8> {
    envelope_of(append()).to_bytes().unwrap()
}

/// Returns the fuzzer's seed of this name.
fn seed(name: &str) -> Vec<u8> {
    std::fs::read(format!("{SEEDS}/{name}")).unwrap()
}

#[test]
fn encoding_is_stable() {
    let hex = String::from_iter(encoded().iter().map(|byte| format!("{byte:02x}")));

    expect!["030f0a090940fc7d8d91f7c99e18022a000803100118022002280230023a0710021803220178a533fc3a"]
        .assert_eq(&hex);
    let decoded = Envelope::from_bytes(&encoded()).unwrap();
    assert_eq!(decoded.message(), Some(&append()));
}

/// Nodes of this version have sent the seeds. Each must keep its meaning, which the second
/// implementation confirms.
#[test]
fn envelope_of_each_kind_survives_both_decoders() {
    let names = [
        "append",
        "chunk",
        "chunk-request",
        "digests",
        "forward",
        "heartbeat",
        "offer",
        "refusal",
        "turn",
    ];

    for name in names {
        let bytes = seed(name);

        let envelope = Envelope::from_bytes(&bytes).unwrap();
        assert_eq!(envelope.to_bytes().unwrap(), bytes, "{name}");
        assert_eq!(envelope.wire().encode(), bytes, "{name}");
        assert_eq!(envelope.is_snapshot(), ["chunk", "offer"].contains(&name));
        assert_eq!(envelope.is_forward(), name == "forward");
        assert_eq!(envelope.is_turn(), name == "turn");
    }
}

#[test]
fn truncated_and_altered_bytes_are_refused() {
    let bytes = encoded();
    for len in 0..bytes.len() {
        assert_refused(
            Envelope::from_bytes(&bytes[..len]),
            InvalidInput,
            "transport",
        );
    }

    for bit in 0..8 * bytes.len() {
        let mut altered = bytes.clone();
        altered[bit / 8] ^= 1 << (bit % 8);
        assert_refused(Envelope::from_bytes(&altered), InvalidInput, "transport");
    }
}

#[test]
fn former_and_later_versions_are_refused() {
    let former = Envelope::from_bytes(&seed("version-2"));
    assert_refused(former, InvalidInput, "version 2, not 3; upgrade");

    let later = envelope_of(append()).altered(|wire| wire.version += 1);
    assert_refused(later, InvalidInput, "version 4, not 3; upgrade");

    let unknown_kind = envelope_of(append()).altered(|wire| wire.header.raft = None);
    assert_refused(unknown_kind, InvalidInput, "upgrade");
}

#[test]
fn message_that_no_node_sends_is_refused() {
    let faults: [fn(&mut Message); 8] = [
        // Node ids and terms begin at 1.
        |message| message.from = 0,
        |message| message.term = 0,
        // No group has had so many elections.
        |message| message.term = (1 << 62) + 1,
        // The entry has a later term than its sender.
        |message| message.entries[0].term = 3,
        // These types never leave a node.
        |message| message.set_msg_type(MessageType::MsgHup),
        |message| message.set_msg_type(MessageType::MsgPropose),
        |message| message.set_msg_type(MessageType::MsgTransferLeader),
        // The message contains no snapshot.
        |message| message.set_msg_type(MessageType::MsgSnapshot),
    ];

    for fault in faults {
        let altered = envelope_of(append()).altered(|wire| fault(&mut wire.message));
        assert_refused(altered, InvalidInput, "no node sends");
    }
}

#[test]
fn parts_that_do_not_belong_together_are_refused() {
    type Fault = fn(&mut Wire);
    let faults: [(&str, Fault); 9] = [
        // An attachment is on another type of message.
        ("heartbeat", |wire| wire.message = append()),
        ("digests", |wire| wire.message = append()),
        ("offer", |wire| wire.message = append()),
        // An offer contradicts its snapshot.
        ("offer", |wire| {
            wire.message.mut_snapshot().mut_metadata().index += 1
        }),
        ("offer", |wire| {
            wire.message.mut_snapshot().data = vec![1].into()
        }),
        // A Raft message follows another kind.
        ("forward", |wire| wire.message = append()),
        // A range is empty, or exceeds its snapshot.
        ("chunk", |wire| {
            wire.header.chunk.as_mut().unwrap().data.clear()
        }),
        ("chunk-request", |wire| {
            wire.header.chunk_request.as_mut().unwrap().len = u64::MAX
        }),
        // A field has an unknown value.
        ("append", |wire| wire.header.space_for = 3),
    ];

    for (name, fault) in faults {
        let envelope = Envelope::from_bytes(&seed(name)).unwrap();
        assert_refused(envelope.altered(fault), InvalidInput, "transport");
    }
}

/// Regression: an envelope of 4 MB took 366 MiB before it was refused.
#[test]
fn message_of_empty_entries_is_refused_before_they_take_memory() {
    let mut wire = envelope_of(append()).wire();
    wire.message.entries = vec![Entry::default(); 100_000].into();
    let bytes = wire.encode();

    let peak_bytes = heap::peak_bytes(|| {
        let result = Envelope::from_bytes(&bytes);
        assert_refused(result, InvalidInput, "entries are empty");
    });

    assert!(peak_bytes < 10_000, "{peak_bytes}");
}

/// Each new leader appends an entry without data, so a log can consist of these.
#[test]
fn append_of_many_entries_without_data_is_accepted() {
    let mut message = append();
    message.entries = (3..100_000).map(|index| entry(index, 2, "")).collect();

    let envelope = envelope_of(message.clone());

    assert!(envelope.message() == Some(&message));
}

/// A list that grows by doubling would have room for 2,048 entries.
#[test]
fn decoded_append_has_no_room_for_further_entries() {
    let mut message = append();
    message.entries = (3..1028).map(|index| entry(index, 2, "")).collect();

    let envelope = envelope_of(message);

    assert_eq!(envelope.message().unwrap().entries.capacity(), 1025);
}

#[test]
fn forward_has_a_limit_of_fences_but_not_of_commands() {
    let forward = Envelope::from_bytes(&seed("forward")).unwrap();
    let with_commands = |command: &[u8], count| {
        forward.altered(|wire| {
            wire.header.forward.as_mut().unwrap().commands = vec![command.to_vec(); count];
        })
    };

    with_commands(b"x", 100_000).unwrap();
    with_commands(b"", 4096).unwrap();
    assert_refused(with_commands(b"", 4097), InvalidInput, "no node sends");
}

/// raft-rs would panic at such a snapshot.
#[test]
fn snapshot_with_invalid_members_is_refused() {
    let offer = Envelope::from_bytes(&seed("offer")).unwrap();
    let with_voters = |voters: &[u64]| {
        offer.altered(|wire| {
            let metadata = wire.message.mut_snapshot().mut_metadata();
            metadata.set_conf_state((voters.to_vec(), []).into());
        })
    };

    with_voters(&[1, 2]).unwrap();
    for voters in [&[][..], &[0, 1], &[1, 1]] {
        assert_refused(with_voters(voters), InvalidInput, "no node sends");
    }
}

/// The store would refuse such a snapshot, and the node would have to stop.
#[test]
fn reference_to_a_file_without_an_offer_is_refused() {
    let offer = Envelope::from_bytes(&seed("offer")).unwrap();

    let altered = offer.altered(|wire| {
        let offer = wire.header.raft.as_mut().unwrap().offer.take().unwrap();
        let reference = SnapshotReference {
            index: offer.snapshot.index,
            term: offer.snapshot.term,
            data_bytes: offer.snapshot.data_bytes,
            data_crc: offer.snapshot.data_crc,
        };
        wire.message.mut_snapshot().data = reference.to_bytes().to_vec().into();
    });

    assert_refused(altered, InvalidInput, "no node sends");
}

/// A message for node 1 arrives with the name of another cluster, or at node 2. Its term is higher
/// than that of the nodes, so accepting it would change their status.
#[test]
fn misdirected_envelope_changes_nothing() {
    let mut cluster = Cluster::new(2, Place::Memory);
    let mut message = append();
    message.term = 9;

    for (name, id, fault) in [("other", 1, "another name"), (CLUSTER, 2, "another node")] {
        let node = cluster.node(id);
        let before = node.status();
        let envelope = Envelope::from_bytes(&Wire::raft(name, message.clone()).encode()).unwrap();
        assert_refused(node.step(envelope), InvalidInput, fault);
        assert_eq!(node.status(), before);
        assert_eq!(cluster.output(id), []);
    }
}

/// Node 2 also runs in group 7 of a store, with the same cluster name, voters and initial state.
/// There it must refuse the messages of group 0.
///
/// Regression: the replica applied the command of the other group.
#[test]
fn envelope_of_another_group_is_refused() {
    let mut cluster = Cluster::new(2, Place::Memory);
    let storage = cluster.storage(3).store().group(7).unwrap();
    let member = cluster.member(2);
    let mut other = Node::bootstrap(storage, member.config(), member.machine(), &[1, 2]).unwrap();

    cluster.node(1).propose("x").unwrap();
    let append = cluster.output(1).remove(0);
    let append = Envelope::from_bytes(&append.to_bytes().unwrap()).unwrap();
    assert_refused(other.step(append.clone()), InvalidInput, "another group");
    assert_eq!(other.leader(), None);

    let renamed = append.altered(|wire| wire.header.cluster.group = 7);
    other.step(renamed.unwrap()).unwrap();
    assert_eq!(other.leader(), Some(1));
}
