//! The encoding of packets: protobuf, with raft's messages as byte fields, so that both codecs of
//! raft-rs produce the same bytes.

use std::sync::Arc;

use prost::{Message as _, Oneof};
use raft::eraftpb::Message;
use raft_rocks::RaftMessage;

use crate::apply::comparison::DigestReport;
use crate::model::membership::{Membership, MembershipError, NodeInfo};
use crate::model::request::{Applied, Request, RequestError, RequestKey, RequestResult, Response};
use crate::protocol::transport::{Body, PROTOCOL, Packet, SnapshotFrame};

/// The limit of raft messages in a received packet.
const MESSAGES_MAX: usize = 4096;

/// The bytes or the content of a packet are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid packet: {0}")]
pub struct PacketError(String);

fn bad(why: impl ToString) -> PacketError {
    PacketError(why.to_string())
}

fn too_long(bytes: usize) -> PacketError {
    bad(format!("{bytes} bytes exceed {}", Packet::BYTES_MAX))
}

#[derive(Clone, PartialEq, prost::Message)]
struct WirePacket {
    #[prost(bytes = "vec", tag = "1")]
    cluster_id: Vec<u8>,
    #[prost(uint64, tag = "2")]
    from: u64,
    #[prost(bytes = "vec", tag = "3")]
    from_store: Vec<u8>,
    #[prost(uint64, tag = "4")]
    to: u64,
    #[prost(bytes = "vec", tag = "10")]
    to_store: Vec<u8>,
    #[prost(string, tag = "11")]
    from_address: String,
    #[prost(uint32, tag = "12")]
    protocol: u32,
    #[prost(uint64, tag = "13")]
    group: u64,
    #[prost(uint32, tag = "14")]
    level: u32,
    #[prost(oneof = "WireBody", tags = "5, 6, 7, 21, 22, 23, 24, 25, 26")]
    body: Option<WireBody>,
}

/// Earlier versions of the protocol have used the tags 8, 9 and 20.
#[derive(Clone, PartialEq, Oneof)]
enum WireBody {
    #[prost(message, tag = "5")]
    Raft(WireMessages),
    #[prost(message, tag = "6")]
    Request(WireRequest),
    #[prost(message, tag = "7")]
    Response(WireResponse),
    #[prost(message, tag = "21")]
    Snapshot(WireFrame),
    #[prost(message, tag = "22")]
    Removed(WireNodes),
    #[prost(message, tag = "23")]
    Digest(DigestReport),
    #[prost(bool, tag = "24")]
    Moved(bool),
    #[prost(message, tag = "25")]
    Members(WireNodes),
    #[prost(bytes, tag = "26")]
    Recovery(Vec<u8>),
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireNodes {
    #[prost(message, repeated, tag = "1")]
    nodes: Vec<NodeInfo>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireMessages {
    #[prost(bytes = "vec", repeated, tag = "1")]
    messages: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireRequest {
    #[prost(fixed64, tag = "1")]
    incarnation: u64,
    #[prost(uint64, tag = "2")]
    counter: u64,
    #[prost(oneof = "Request", tags = "4, 5, 6, 7, 8, 9")]
    request: Option<Request>,
}

/// `code` determines the fields in use.
#[derive(Clone, PartialEq, prost::Message)]
struct WireResponse {
    #[prost(fixed64, tag = "1")]
    incarnation: u64,
    #[prost(uint64, tag = "2")]
    counter: u64,
    #[prost(uint32, tag = "3")]
    code: u32,
    #[prost(uint64, tag = "4")]
    number: u64,
    #[prost(bytes = "vec", optional, tag = "5")]
    output: Option<Vec<u8>>,
    #[prost(string, tag = "6")]
    text: String,
    #[prost(message, optional, tag = "7")]
    leader: Option<NodeInfo>,
    #[prost(message, optional, tag = "8")]
    membership: Option<Membership>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireFrame {
    #[prost(fixed64, tag = "1")]
    stream: u64,
    #[prost(oneof = "SnapshotFrame", tags = "2, 3, 4, 5, 6")]
    frame: Option<SnapshotFrame>,
}

impl Packet {
    /// Encodes the packet.
    ///
    /// # Errors
    /// It exceeds [`Packet::BYTES_MAX`].
    pub fn encode(self) -> Result<Vec<u8>, PacketError> {
        let wire = WirePacket {
            group: self.group,
            protocol: self.protocol,
            cluster_id: self.cluster_id,
            from: self.from,
            from_store: self.from_store,
            from_address: self.from_address,
            level: self.level,
            to: self.to,
            to_store: self.to_store,
            body: Some(encode_body(self.body)?),
        };
        match wire.encoded_len() {
            len if len > Packet::BYTES_MAX => Err(too_long(len)),
            _ => Ok(wire.encode_to_vec()),
        }
    }

    /// Decodes a packet of any cluster. Transports use
    /// [`TransportHandle::decode`](crate::TransportHandle::decode).
    ///
    /// # Errors
    /// The bytes are invalid, or exceed [`Packet::BYTES_MAX`].
    pub fn decode(bytes: &[u8]) -> Result<Self, PacketError> {
        Packet::decode_for(bytes, |_, _| true)
    }

    /// Decodes a packet; without its raft messages unless `is_own` accepts its group and cluster, and without
    /// any content if its protocol is an earlier one.
    pub(crate) fn decode_for(
        bytes: &[u8],
        is_own: impl FnOnce(u64, &[u8]) -> bool,
    ) -> Result<Self, PacketError> {
        if bytes.len() > Packet::BYTES_MAX {
            return Err(too_long(bytes.len()));
        }
        let wire = WirePacket::decode(bytes).map_err(bad)?;
        let body = match wire.body {
            _ if (1..PROTOCOL).contains(&wire.protocol) => Body::Raft(Vec::new()),
            Some(WireBody::Raft(_)) if !is_own(wire.group, &wire.cluster_id) => {
                Body::Raft(Vec::new())
            }
            body => decode_body(body.ok_or_else(|| bad("no body"))?)?,
        };
        Ok(Packet {
            group: wire.group,
            protocol: wire.protocol,
            cluster_id: wire.cluster_id,
            from: wire.from,
            from_store: wire.from_store,
            from_address: wire.from_address,
            level: wire.level,
            to: wire.to,
            to_store: wire.to_store,
            body,
        })
    }
}

pub(crate) fn message_bytes(message: &Message) -> Result<Vec<u8>, PacketError> {
    message.to_bytes().map_err(bad)
}

pub(crate) fn message_from(bytes: &[u8]) -> Result<Message, PacketError> {
    Message::from_bytes(bytes).map_err(bad)
}

fn encode_body(body: Body) -> Result<WireBody, PacketError> {
    Ok(match body {
        Body::Raft(messages) => {
            let messages: Result<_, _> = messages.iter().map(message_bytes).collect();
            WireBody::Raft(WireMessages {
                messages: messages?,
            })
        }
        Body::Request(key, request) => WireBody::Request(WireRequest {
            incarnation: key.incarnation,
            counter: key.counter,
            request: Some(request),
        }),
        Body::Shed(_) => return Err(bad("a request without its content")),
        Body::Response(key, result) => WireBody::Response(encode_response(key, result)),
        Body::Snapshot(stream, frame) => WireBody::Snapshot(WireFrame {
            stream,
            frame: Some(frame),
        }),
        Body::Removed(successor) => WireBody::Removed(WireNodes {
            nodes: Vec::from_iter(successor),
        }),
        Body::Digest(report) => WireBody::Digest(report),
        Body::Moved => WireBody::Moved(true),
        Body::Members(nodes) => WireBody::Members(WireNodes { nodes }),
        Body::Recovery(message) => WireBody::Recovery(message),
    })
}

fn decode_body(body: WireBody) -> Result<Body, PacketError> {
    Ok(match body {
        WireBody::Raft(WireMessages { messages }) => {
            if messages.len() > MESSAGES_MAX {
                return Err(bad(format!(
                    "{} messages exceed {MESSAGES_MAX}",
                    messages.len()
                )));
            }
            let messages: Result<_, _> = messages.iter().map(|bytes| message_from(bytes)).collect();
            Body::Raft(messages?)
        }
        WireBody::Request(wire) => {
            let (incarnation, counter) = (wire.incarnation, wire.counter);
            let request = wire.request.ok_or_else(|| bad("empty request"))?;
            Body::Request(
                RequestKey {
                    incarnation,
                    counter,
                },
                request,
            )
        }
        WireBody::Response(wire) => decode_response(wire)?,
        WireBody::Snapshot(wire) => {
            Body::Snapshot(wire.stream, wire.frame.ok_or_else(|| bad("empty frame"))?)
        }
        WireBody::Removed(mut wire) => Body::Removed(wire.nodes.pop()),
        WireBody::Digest(report) => Body::Digest(report),
        WireBody::Moved(_) => Body::Moved,
        WireBody::Members(wire) => Body::Members(wire.nodes),
        WireBody::Recovery(message) => Body::Recovery(message),
    })
}

fn encode_response(key: RequestKey, result: RequestResult) -> WireResponse {
    let mut wire = WireResponse {
        incarnation: key.incarnation,
        counter: key.counter,
        ..WireResponse::default()
    };
    match result {
        Ok(Response::Applied(Applied { index, output })) => {
            (wire.code, wire.number, wire.output) = (1, index, output);
        }
        Ok(Response::Joined { id, membership }) => {
            (wire.code, wire.number, wire.membership) = (3, id, Some(membership));
        }
        Ok(Response::LeaderTransferred) => wire.code = 4,
        Err(RequestError::NotLeader { leader }) => {
            (wire.code, wire.leader) = (10, leader.map(|node| *node));
        }
        Err(RequestError::Dropped) => wire.code = 11,
        Err(RequestError::OutcomeUnknown) => wire.code = 12,
        Err(RequestError::Busy) => wire.code = 13,
        Err(RequestError::ChangeInProgress) => wire.code = 14,
        Err(RequestError::Rejected(text)) => (wire.code, wire.text) = (15, text),
        Err(RequestError::StaleSequence) => wire.code = 16,
        Err(RequestError::SessionExpired) => wire.code = 31,
        Err(RequestError::TooLarge { bytes, max }) => {
            (wire.code, wire.number) = (17, bytes as u64);
            wire.text = max.to_string();
        }
        Err(RequestError::Removed) => wire.code = 18,
        Err(RequestError::Stopped { cause }) => (wire.code, wire.text) = (19, cause.to_string()),
        Err(RequestError::InvalidChange(error)) => {
            (wire.code, wire.number, wire.text) = match error {
                MembershipError::RetiredId(id) => (20, id, String::new()),
                MembershipError::StoreMismatch(id) => (21, id, String::new()),
                MembershipError::UnknownNode(id) => (22, id, String::new()),
                MembershipError::Raft(text) => (23, 0, text),
                MembershipError::InvalidId(id) => (24, id, String::new()),
                MembershipError::UnexpectedNode(id) => (25, id, String::new()),
                MembershipError::TooLarge => (26, 0, String::new()),
                MembershipError::EarlierVersion => (27, 0, String::new()),
                MembershipError::ConfigurationChanged => (29, 0, String::new()),
                MembershipError::AddressInUse(id) => (30, id, String::new()),
            };
        }
    }
    wire
}

fn decode_response(wire: WireResponse) -> Result<Body, PacketError> {
    let (index, id, text) = (wire.number, wire.number, wire.text);
    let result = match wire.code {
        1 => Ok(Response::Applied(Applied {
            index,
            output: wire.output,
        })),
        3 => Ok(Response::Joined {
            id,
            membership: wire.membership.unwrap_or_default(),
        }),
        4 => Ok(Response::LeaderTransferred),
        10 => Err(RequestError::NotLeader {
            leader: wire.leader.map(Box::new),
        }),
        11 => Err(RequestError::Dropped),
        12 => Err(RequestError::OutcomeUnknown),
        13 => Err(RequestError::Busy),
        14 => Err(RequestError::ChangeInProgress),
        15 => Err(RequestError::Rejected(text)),
        16 => Err(RequestError::StaleSequence),
        17 => Err(RequestError::TooLarge {
            bytes: usize::try_from(wire.number).map_err(bad)?,
            max: text.parse().map_err(bad)?,
        }),
        18 => Err(RequestError::Removed),
        19 => Err(RequestError::Stopped {
            cause: Arc::from(text),
        }),
        20 => Err(MembershipError::RetiredId(id).into()),
        21 => Err(MembershipError::StoreMismatch(id).into()),
        22 => Err(MembershipError::UnknownNode(id).into()),
        23 => Err(MembershipError::Raft(text).into()),
        24 => Err(MembershipError::InvalidId(id).into()),
        25 => Err(MembershipError::UnexpectedNode(id).into()),
        26 => Err(MembershipError::TooLarge.into()),
        27 => Err(MembershipError::EarlierVersion.into()),
        29 => Err(MembershipError::ConfigurationChanged.into()),
        30 => Err(MembershipError::AddressInUse(id).into()),
        31 => Err(RequestError::SessionExpired),
        other => return Err(bad(format!("response of kind {other}"))),
    };
    let key = RequestKey {
        incarnation: wire.incarnation,
        counter: wire.counter,
    };
    Ok(Body::Response(key, result))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::membership::MembershipChange;
    use crate::model::request::{Proposal, Session};

    fn packet(body: Body) -> Packet {
        Packet {
            cluster_id: vec![7; 16],
            from: 1,
            from_store: vec![1; 16],
            from_address: "one:1".to_owned(),
            group: 3,
            protocol: PROTOCOL,
            level: 1,
            to: 2,
            to_store: vec![2; 16],
            body,
        }
    }

    fn bodies() -> Vec<Body> {
        let key = RequestKey::default();
        let node = NodeInfo {
            id: 4,
            address: "four:1".to_owned(),
            ..NodeInfo::default()
        };
        let mut message = Message::default();
        (message.from, message.to, message.term) = (1, 2, 5);
        let mut bodies = vec![
            Body::Raft(vec![message; 3]),
            Body::Removed(None),
            Body::Removed(Some(node.clone())),
            Body::Moved,
            Body::Members(vec![node.clone()]),
            Body::Recovery(vec![1]),
            Body::Digest(DigestReport::default()),
        ];
        let (client, sequence) = (1, 2);
        let requests = [
            Request::Propose(Proposal {
                session: Some(Session {
                    client,
                    sequence,
                    since: 4,
                }),
                command: vec![1, 2],
                key: Some(key),
                term: 3,
            }),
            Request::ChangeMembership(MembershipChange {
                change: vec![3],
                nodes: vec![node.clone()],
                seen: vec![4],
            }),
            Request::Join(node.clone()),
            Request::TransferLeader(3),
            Request::Publish(node.clone()),
            Request::Replace(node.clone()),
        ];
        bodies.extend(requests.map(|request| Body::Request(key, request)));
        // Every code, and the gaps between them.
        let responses = (0..40).filter_map(|code| {
            let wire = WireResponse {
                code,
                number: 4,
                output: Some(vec![]),
                text: "8".to_owned(),
                leader: Some(node.clone()),
                membership: Some(Membership::new([7; 16], [node.clone()])),
                ..WireResponse::default()
            };
            decode_response(wire).ok()
        });
        bodies.extend(responses);
        let (offset, crc, data) = (2, 3, vec![4]);
        let chunk = SnapshotFrame::Chunk(crate::protocol::transport::Chunk { offset, crc, data });
        let frames = [
            SnapshotFrame::Begin(vec![1]),
            SnapshotFrame::Resume(1),
            chunk,
            SnapshotFrame::Ack(6),
            SnapshotFrame::Done(true),
        ];
        bodies.extend(frames.map(|frame| Body::Snapshot(9, frame)));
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

    /// The node panicked, with the prost codec.
    #[test]
    fn messages_of_later_versions_are_refused() {
        let (message_type, entry_type) = ([0x08, 99], [0x3a, 2, 0x08, 99]);
        assert!(message_from(&message_type).is_err());
        assert!(message_from(&entry_type).is_err());
        assert!(message_from(&[0x08, 3, 0x3a, 2, 0x08, 2]).is_ok());
    }

    /// protobuf 2 keeps unknown fields, so raft-rs parsed those of a forwarded change again.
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
            let message = message_from(&[outer, &unknown].concat()).unwrap();
            assert_eq!(message_bytes(&message).unwrap(), expected);
        }
        let change = crate::model::membership::decode_conf_change(&unknown);
        assert_eq!(change.unwrap().size(), 0);
    }

    #[test]
    fn packet_over_the_limit_is_refused() {
        let frame = SnapshotFrame::Begin(vec![0; Packet::BYTES_MAX]);
        let body = Body::Snapshot(9, frame);
        assert!(packet(body).encode().is_err());
        assert!(Packet::decode(&vec![0; Packet::BYTES_MAX + 1]).is_err());
    }
}
