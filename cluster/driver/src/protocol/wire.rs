//! The encoding of packets: the version of the protocol in one byte, and then [postcard]. That
//! identifies fields and variants by their order, so every change other than a new last variant
//! needs a new version.
//!
//! [postcard]: https://postcard.jamesmunns.com/wire-format

use crate::model::{GroupId, NodeId, NodeReport};
use crate::protocol::transport::Packet;

/// The version of the protocol.
const PROTOCOL: u8 = 36;
/// The number of the variant with raft's messages in a body.
const RAFT: u32 = 0;
/// An allowance for the numbers and lengths that [`Packet::bytes`] does not count.
const OVERHEAD_BYTES: usize = 64;

/// The fields of a [`Packet`] before its body.
type Header<'a> = (
    GroupId,
    &'a [u8],
    NodeId,
    &'a [u8],
    &'a str,
    u32,
    NodeId,
    &'a [u8],
    NodeReport,
);

/// The reason why a packet cannot be encoded or decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PacketError {
    /// The sender's version of the protocol is no longer supported.
    #[error("sender runs an earlier version of the protocol; upgrade all nodes")]
    EarlierProtocol,
    /// The packet has this many bytes, more than [`Packet::BYTES_MAX`].
    #[error("invalid packet: {0} bytes exceed {max}", max = Packet::BYTES_MAX)]
    #[non_exhaustive]
    TooLarge(usize),
    /// The packet's bytes or its content are invalid.
    #[error("invalid packet: {0}")]
    #[non_exhaustive]
    Invalid(String),
}

fn invalid(why: impl ToString) -> PacketError {
    PacketError::Invalid(why.to_string())
}

impl Packet {
    /// Encodes the packet.
    ///
    /// # Errors
    /// The packet exceeds [`Packet::BYTES_MAX`].
    pub fn encode(self) -> Result<Vec<u8>, PacketError> {
        let buffer = Vec::with_capacity(self.bytes() + OVERHEAD_BYTES);
        let bytes = postcard::to_extend(&(PROTOCOL, self), buffer).map_err(invalid)?;
        if bytes.len() > Packet::BYTES_MAX {
            return Err(PacketError::TooLarge(bytes.len()));
        }
        Ok(bytes)
    }

    /// Decodes a packet of any cluster. Transports use
    /// [`TransportHandle::decode`](crate::TransportHandle::decode).
    ///
    /// # Errors
    /// The bytes are invalid, of another version, or exceed [`Packet::BYTES_MAX`].
    #[cfg(feature = "core")]
    pub fn decode(bytes: &[u8]) -> Result<Self, PacketError> {
        Packet::decode_for(bytes, |_, _| true)
    }

    /// Decodes a packet, but skips its raft messages unless `is_own` accepts its group and cluster.
    pub(crate) fn decode_for(
        bytes: &[u8],
        is_own: impl FnOnce(GroupId, &[u8]) -> bool,
    ) -> Result<Self, PacketError> {
        if bytes.len() > Packet::BYTES_MAX {
            return Err(PacketError::TooLarge(bytes.len()));
        }
        let bytes = match bytes {
            [PROTOCOL, bytes @ ..] => bytes,
            [first, ..] if *first < PROTOCOL => return Err(PacketError::EarlierProtocol),
            _ => return Err(invalid("unknown version of the protocol")),
        };

        let (header, body) = postcard::take_from_bytes::<Header<'_>>(bytes).map_err(invalid)?;
        let (group, cluster_id, ..) = header;
        if postcard::from_bytes(body) == Ok(RAFT) && !is_own(group, cluster_id) {
            // Decode the same header with an empty list of messages.
            let empty = postcard::to_allocvec(&(header, RAFT, 0_usize)).map_err(invalid)?;
            return postcard::from_bytes(&empty).map_err(invalid);
        }
        postcard::from_bytes(bytes).map_err(invalid)
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use raft::eraftpb::{ConfChangeV2, Message};
    use raft_rocks::RaftMessage;

    use super::*;
    use crate::apply::comparison::DigestReport;
    use crate::model::membership::{MemberChange, Membership, MembershipError, NodeInfo};
    use crate::model::request::{
        Applied, Proposal, Request, RequestError, RequestKey, Response, Session,
    };
    use crate::protocol::inquiry::{Answer, Question};
    use crate::protocol::transport::{Body, SnapshotFrame};

    fn packet(body: Body) -> Packet {
        Packet {
            cluster_id: vec![7; 16],
            from: NodeId(1),
            from_store: vec![1; 16],
            from_address: "one:1".to_owned(),
            group: GroupId(3),
            level: 1,
            to: NodeId(2),
            to_store: vec![2; 16],
            report: NodeReport {
                applied: 9,
                host_leaders: 8,
                replicated: 7,
                is_disk_full: true,
                is_disk_stalled: false,
            },
            body,
        }
    }

    /// Returns samples of the bodies, requests, results and frames.
    fn bodies() -> Vec<Body> {
        let key = RequestKey::default();
        let node = NodeInfo {
            id: NodeId(4),
            address: "four:1".to_owned(),
            ..NodeInfo::default()
        };
        let mut message = Message::default();
        message.from = 1;
        message.to = 2;
        message.term = 5;
        let mut bodies = vec![
            Body::Raft(vec![message; 3]),
            Body::Removed(None),
            Body::Removed(Some(node.clone())),
            Body::Moved,
            Body::Members(vec![node.clone()]),
            Body::Recovery(vec![1]),
            Body::Digest(DigestReport::default()),
        ];

        let requests = [
            Request::Propose(Proposal {
                session: Some(Session {
                    client: 1,
                    sequence: 2,
                    since: 4,
                }),
                command: vec![1, 2],
                term: Some(3),
            }),
            Request::ChangeMembership(
                vec![
                    MemberChange::Learner(node.clone()),
                    MemberChange::Voter(node.clone()),
                    MemberChange::Promote(NodeId(5)),
                    MemberChange::Remove(NodeId(6)),
                ],
                Some([1, 2, 3, 4].map(|id| [id].into())),
            ),
            Request::Join(node.clone()),
            Request::TransferLeader(NodeId(3)),
            Request::Publish(node.clone()),
        ];
        bodies.extend(requests.map(|request| Body::Request(key, request)));

        let index = 4;
        let output = Some(vec![8]);
        let id = 4;
        let membership = Membership::new([7; 16], [node.clone()]);
        let responses = [
            Response::Applied(Applied { index, output }),
            Response::Joined {
                id: NodeId(id),
                membership,
                abandoned: vec![node.clone()],
            },
        ];
        let leader = Some(Box::new(node.clone()));
        let cause = "8".into();
        let errors = [
            RequestError::NotLeader { leader },
            RequestError::Dropped,
            RequestError::OutcomeUnknown,
            RequestError::Busy,
            RequestError::ChangeInProgress,
            RequestError::Rejected("8".to_owned()),
            RequestError::StaleSequence,
            RequestError::SessionExpired,
            RequestError::TooLarge { bytes: 9, max: 8 },
            RequestError::Removed,
            RequestError::Stopped { cause },
            RequestError::StorageFull,
        ];
        let invalid_changes = [
            MembershipError::RetiredId(NodeId(4)),
            MembershipError::StoreMismatch(NodeId(4)),
            MembershipError::AddressInUse(NodeId(4)),
            MembershipError::UnknownNode(NodeId(4)),
            MembershipError::InvalidId(NodeId(4)),
            MembershipError::UnexpectedNode(NodeId(4)),
            MembershipError::TooLarge,
            MembershipError::EarlierVersion,
            MembershipError::ConfigurationChanged,
            MembershipError::Raft("8".to_owned()),
            MembershipError::NoLiveMajority {
                silent: vec![NodeId(4)],
            },
        ];
        let errors = errors.into_iter().chain(invalid_changes.map(Into::into));
        let results = responses.map(Ok).into_iter().chain(errors.map(Err));
        bodies.extend(results.map(|result| Body::Response(key, result)));

        let offset = 2;
        let crc = 3;
        let data = vec![4];
        let chunk = SnapshotFrame::Chunk(crate::protocol::transport::Chunk { offset, crc, data });
        let frames = [
            SnapshotFrame::Begin(vec![1]),
            SnapshotFrame::Resume(1),
            chunk,
            SnapshotFrame::Ack(6),
            SnapshotFrame::Done(true),
        ];
        bodies.extend(frames.map(|frame| Body::Snapshot(9, frame)));

        let answers = [
            Answer::Node {
                membership: Membership::new([7; 16], [node.clone()]),
                is_initial: true,
            },
            Answer::Empty {
                numbers: vec![node.id.number()],
                level: 2,
                node,
            },
        ];
        bodies.push(Body::Question(Question::default()));
        bodies.extend(answers.map(|answer| Body::Answer(Question::default(), answer)));
        bodies
    }

    #[test]
    fn packet_round_trips() {
        for body in bodies() {
            let sent = packet(body);
            let bytes = sent.clone().encode().unwrap();
            assert_eq!(Packet::decode(&bytes).unwrap(), sent);
        }
    }

    /// A field or a variant in the middle would change the meaning of other builds' packets.
    #[test]
    fn encoding_changes_only_with_the_version() {
        let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
        let mut text = format!("{}\n", hex(&packet(Body::Moved).encode().unwrap()));
        for body in bodies() {
            let name = match &body {
                // The codecs of raft-rs print messages differently.
                Body::Raft(_) => "Raft".to_owned(),
                Body::Request(_, request) => format!("{request:?}"),
                Body::Response(_, result) => format!("{result:?}"),
                other => format!("{other:?}"),
            };
            let bytes = postcard::to_allocvec(&body).unwrap();
            writeln!(text, "{name:40.40} {}", hex(&bytes)).unwrap();
        }
        expect_test::expect_file!["../../tests/packets.txt"].assert_eq(&text);
    }

    #[test]
    fn packets_of_other_versions_are_refused() {
        assert_eq!(
            Packet::decode(&[PROTOCOL - 1, 0]),
            Err(PacketError::EarlierProtocol)
        );
        let mut later = packet(Body::Moved).encode().unwrap();
        later[0] += 1;
        assert!(matches!(
            Packet::decode(&later),
            Err(PacketError::Invalid(_))
        ));
    }

    #[test]
    fn only_raft_messages_of_other_clusters_are_skipped() {
        for body in bodies() {
            let is_raft = matches!(body, Body::Raft(_));
            let bytes = packet(body.clone()).encode().unwrap();
            let foreign = Packet::decode_for(&bytes, |group, cluster| {
                (group, cluster) != (GroupId(3), &[7; 16])
            });
            let body = if is_raft {
                Body::Raft(Vec::new())
            } else {
                body
            };
            assert_eq!(foreign, Ok(packet(body)));
        }
    }

    /// postcard accepts a number with leading zeros.
    #[test]
    fn raft_messages_of_other_clusters_are_skipped_in_every_encoding() {
        let mut bytes = packet(Body::Moved).encode().unwrap();
        // Replace the body: variant 0 in two bytes, and then one message of length 0.
        bytes.pop();
        bytes.extend([0x80, 0, 1, 0]);
        assert_eq!(Packet::decode(&bytes).unwrap().raft_messages().len(), 1);
        assert_eq!(
            Packet::decode_for(&bytes, |_, _| false)
                .unwrap()
                .raft_messages(),
            []
        );
    }

    #[test]
    fn packet_with_too_many_messages_is_refused() {
        let decode = |count| {
            Packet::decode(
                &packet(Body::Raft(vec![Message::default(); count]))
                    .encode()
                    .unwrap(),
            )
        };
        assert!(decode(4096).is_ok() && decode(4097).is_err());
    }

    /// Regression: a packet of 8 MiB from any cluster took 400 MB.
    #[test]
    fn packet_with_too_many_nodes_or_changes_is_refused() {
        for (count, is_valid) in [(256, true), (257, false)] {
            let key = RequestKey::default();
            let nodes = vec![NodeInfo::default(); count];
            let changes =
                Request::ChangeMembership(vec![MemberChange::Remove(NodeId(1)); count], None);
            let mut membership = Membership::default();
            membership.nodes.clone_from(&nodes);

            for body in [
                Body::Members(nodes),
                Body::Request(key, changes),
                Body::Response(
                    key,
                    Ok(Response::Joined {
                        id: NodeId(1),
                        membership,
                        abandoned: Vec::new(),
                    }),
                ),
            ] {
                let decoded = Packet::decode(&packet(body).encode().unwrap());
                assert_eq!(decoded.is_ok(), is_valid, "{count}");
            }
        }
    }

    #[test]
    fn decode_never_panics() {
        for body in bodies() {
            let bytes = packet(body).encode().unwrap();
            for cut in 0..bytes.len() {
                let _ = Packet::decode(&bytes[..cut]);
                let mut bent = bytes.clone();
                bent[cut] ^= 0x55;
                let _ = Packet::decode(&bent);
            }
        }
    }

    /// Regression: the node panicked, with the prost codec.
    #[test]
    fn messages_of_later_versions_are_refused() {
        // These messages have the unknown type 99, or an entry with that type.
        let message_type = [0x08, 99];
        let entry_type = [0x3a, 2, 0x08, 99];
        assert!(Message::from_bytes(&message_type).is_err());
        assert!(Message::from_bytes(&entry_type).is_err());
        assert!(Message::from_bytes(&[0x08, 3, 0x3a, 2, 0x08, 2]).is_ok());
    }

    /// Regression: protobuf 2 keeps unknown fields, so raft-rs parsed those of a forwarded change
    /// again.
    #[test]
    fn unknown_fields_are_dropped() {
        // Field 100 with the value 1: alone, in an entry, and in the configuration of a snapshot.
        let unknown = [0xa0, 0x06, 1];
        let cases: [(&[u8], &[u8]); 3] = [
            (&[], &[]),
            (&[0x3a, 3], &[0x3a, 0]),
            (&[0x4a, 7, 0x12, 5, 0x0a, 3], &[0x4a, 4, 0x12, 2, 0x0a, 0]),
        ];
        for (outer, expected) in cases {
            let message = Message::from_bytes(&[outer, &unknown].concat()).unwrap();
            assert_eq!(message.to_bytes().unwrap(), expected);
        }
        let change = ConfChangeV2::from_bytes(&unknown);
        assert_eq!(change.unwrap().size(), 0);
    }

    #[test]
    fn packet_over_the_limit_is_refused() {
        let frame = SnapshotFrame::Begin(vec![0; Packet::BYTES_MAX]);
        let body = Body::Snapshot(9, frame);
        assert!(matches!(
            packet(body).encode(),
            Err(PacketError::TooLarge(_))
        ));
        let decoded = Packet::decode(&vec![PROTOCOL; Packet::BYTES_MAX + 1]);
        assert!(matches!(decoded, Err(PacketError::TooLarge(_))));
    }
}
