//! The encoding of messages, and the refusal of malformed ones.

use expect_test::expect;
use raft::eraftpb::{Message, MessageType};
use raft_rocks_node::Envelope;
use raft_rocks_node::ErrorKind::InvalidInput;

use crate::common::entry;
use crate::harness::counters::Place;
use crate::harness::setup::CLUSTER;
use crate::harness::{Cluster, Node, assert_refused};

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
    Envelope::from_plain(CLUSTER, append())
        .unwrap()
        .to_bytes()
        .unwrap()
}

#[test]
fn encoding_is_stable() {
    let hex = String::from_iter(encoded().iter().map(|byte| format!("{byte:02x}")));

    expect!["02010200000000000000009ec9f7918d7dfc40000000000000000000000000000803100118022002280230023a07100218032201788aba6668"]
        .assert_eq(&hex);
    assert_eq!(
        Envelope::from_bytes(&encoded()).unwrap().into_plain(),
        append()
    );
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
fn later_version_is_refused() {
    // The first byte is the version. Raise it, and replace the checksum in the last four bytes,
    // so that only the version is wrong.
    let mut bytes = encoded();
    bytes.truncate(bytes.len() - 4);
    bytes[0] += 1;
    bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());

    assert_refused(Envelope::from_bytes(&bytes), InvalidInput, "upgrade");
}

#[test]
fn message_that_no_node_sends_is_refused() {
    let faults: [fn(&mut Message); 5] = [
        // Node ids and terms begin at 1.
        |message| message.from = 0,
        |message| message.term = 0,
        // The entry has a later term than its sender.
        |message| message.entries[0].term = 3,
        // This type never leaves a node.
        |message| message.set_msg_type(MessageType::MsgHup),
        // The message contains no snapshot.
        |message| message.set_msg_type(MessageType::MsgSnapshot),
    ];

    for fault in faults {
        let mut message = append();
        fault(&mut message);
        assert_refused(
            Envelope::from_plain(CLUSTER, message),
            InvalidInput,
            "no node sends",
        );
    }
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
        let envelope = Envelope::from_plain(name, message.clone()).unwrap();
        assert_refused(node.step(envelope), InvalidInput, fault);
        assert_eq!(node.status(), before);
        assert_eq!(cluster.output(id), []);
    }
}

/// Node 2 also runs in group 7 of a store, with the same cluster name, voters and initial state.
/// There it must refuse the messages of group 0, unless a plain `RawNode` has sent them.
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

    let plain = Envelope::from_plain(CLUSTER, append.into_plain()).unwrap();
    other.step(plain).unwrap();
    assert_eq!(other.leader(), Some(1));
}
