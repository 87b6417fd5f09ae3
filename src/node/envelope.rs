//! The messages between nodes, and their encoding. This module does no I/O.
//!
//! ```text
//! | version: 1 | is plain: 1 | free space: 1 | applied index: 8 |
//! | cluster: 8 | origin: 4 | group: 8 |
//! | Raft message | CRC-32C of the rest: 4 |
//! ```
//!
//! Integers are big-endian. The checksum is necessary because many prefixes of a Raft message are
//! valid messages too.

use std::fmt;

use raft::INVALID_ID;
use raft::eraftpb::{Message, MessageType};

#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::format::crc;
use crate::format::messages::{RaftMessage, append_message};
use crate::log::batch::check_members;

const VERSION: u8 = 2;
/// The bytes of an encoded envelope around its Raft message: the header and the checksum.
const FRAMING_LEN: usize = 35;
/// The most data in a snapshot. The codec `protobuf` counts a message's bytes in 32 bits.
const SNAPSHOT_LEN_MAX: usize = u32::MAX as usize - (1 << 20);

/// The writes for which a node has disk space. Each variant includes the earlier ones, so a greater
/// value means more space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SpaceFor {
    /// The node can store its votes, but no commands.
    Votes = 0,
    /// The node can also store the entries of a leader, and so can follow.
    Entries = 1,
    /// The node can also accept proposals, and so can lead.
    #[default]
    Proposals = 2,
}

/// The facts that a node reports about itself in each message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    /// Whether the node is a plain `RawNode`, whose space, applied index and group are unknown.
    pub is_plain: bool,
    pub space: SpaceFor,
    /// An index that the node has applied. It may have applied further entries since.
    pub applied_index: u64,
}

impl Report {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend([u8::from(self.is_plain), self.space as u8]);
        out.extend(self.applied_index.to_be_bytes());
    }

    fn decode(input: &mut &[u8]) -> Result<Self> {
        let is_plain = take(input)? != [0];
        let space = match take(input)? {
            [0] => SpaceFor::Votes,
            [1] => SpaceFor::Entries,
            [2] => SpaceFor::Proposals,
            _ => return Err(malformed("its header is invalid")),
        };
        let applied_index = u64::from_be_bytes(take(input)?);

        Ok(Report {
            is_plain,
            space,
            applied_index,
        })
    }
}

/// Identifies a group in its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClusterId {
    /// A hash of the name.
    pub name: u64,
    /// Distinguishes groups of the same name; 0 if the sender does not know it.
    pub origin: u32,
    /// The id of the group in its store.
    pub group: u64,
}

impl ClusterId {
    pub(super) fn new(name: &str, origin: u32, group: u64) -> Self {
        let name = xxhash_rust::xxh3::xxh3_64(name.as_bytes());
        ClusterId {
            name,
            origin,
            group,
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.name.to_be_bytes());
        out.extend(self.origin.to_be_bytes());
        out.extend(self.group.to_be_bytes());
    }

    fn decode(input: &mut &[u8]) -> Result<Self> {
        Ok(ClusterId {
            name: u64::from_be_bytes(take(input)?),
            origin: u32::from_be_bytes(take(input)?),
            group: u64::from_be_bytes(take(input)?),
        })
    }
}

/// A message from one [`DurableNode`](super::DurableNode) to another: a Raft message, the sender's
/// cluster and group, its applied index, and whether it has disk space.
///
/// An envelope protects against mistakes and corruption. It does not authenticate its sender.
#[derive(Clone, PartialEq)]
pub struct Envelope {
    pub(super) cluster: ClusterId,
    pub(super) sender: Report,
    pub(super) message: Message,
}

impl Envelope {
    /// Returns the id of the receiver.
    pub fn to(&self) -> u64 {
        self.message.to
    }

    /// Returns whether the envelope holds a snapshot, and so is as large as the whole state.
    pub fn is_snapshot(&self) -> bool {
        self.message.get_msg_type() == MessageType::MsgSnapshot
    }

    /// Returns the Raft message.
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// Returns the Raft message, for a member that is a plain `RawNode`.
    pub fn into_plain(self) -> Message {
        self.message
    }

    /// Wraps the message of a plain `RawNode`, which the caller knows to be a member of `cluster`.
    /// The receiver cannot check the group of such a message.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: no `RawNode` sends such a message.
    pub fn from_plain(cluster: &str, message: Message) -> Result<Self> {
        check_message(&message)?;
        Ok(Envelope {
            cluster: ClusterId::new(cluster, 0, 0),
            sender: Report {
                is_plain: true,
                ..Report::default()
            },
            message,
        })
    }

    /// Encodes the envelope. Nodes with either codec of raft-rs can decode it.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: it holds a snapshot of about 4 GiB or more.
    pub fn to_bytes(&self) -> Result<Vec<u8>> {
        let too_large = || Error::invalid("envelope", "it exceeds 4 GiB; keep the state smaller");
        if self.is_snapshot() && self.message.get_snapshot().data.len() > SNAPSHOT_LEN_MAX {
            return Err(too_large());
        }

        let mut bytes = Vec::with_capacity(FRAMING_LEN + self.message.size() as usize);
        bytes.push(VERSION);
        self.sender.encode(&mut bytes);
        self.cluster.encode(&mut bytes);
        append_message(&self.message, &mut bytes).map_err(|_| too_large())?;

        let checksum = crc::append(0, &bytes);
        bytes.extend(checksum.to_be_bytes());
        Ok(bytes)
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: the bytes are truncated, altered, or of an unknown version.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self> {
        let (mut body, checksum) = bytes.split_last_chunk().ok_or_else(too_short)?;
        if crc::append(0, body) != u32::from_be_bytes(*checksum) {
            return Err(malformed("its checksum is wrong"));
        }

        let [version] = take(&mut body)?;
        if version != VERSION {
            let reason =
                format!("it has the version {version}, not {VERSION}; upgrade the older node");
            return Err(Error::invalid("envelope", reason));
        }

        let sender = Report::decode(&mut body)?;
        let cluster = ClusterId::decode(&mut body)?;
        let message = Message::from_bytes(body).map_err(|error| malformed(&error.to_string()))?;

        check_message(&message)?;
        Ok(Envelope {
            cluster,
            sender,
            message,
        })
    }
}

/// Removes the first `N` bytes from `input`, and returns them.
fn take<const N: usize>(input: &mut &[u8]) -> Result<[u8; N]> {
    let (first, rest) = input.split_first_chunk().ok_or_else(too_short)?;
    *input = rest;
    Ok(*first)
}

/// Returns the size of the largest command in a message, including the context that a plain
/// `RawNode` may have added.
pub(super) fn largest_command(message: &Message) -> u64 {
    let sizes = message
        .entries
        .iter()
        .map(|entry| entry.data.len() + entry.context.len());
    sizes.max().unwrap_or(0) as u64
}

/// Refuses a message that no correct node sends. raft-rs trusts its peers, and lacks these checks.
fn check_message(message: &Message) -> Result<()> {
    use MessageType::*;

    let kind = message.get_msg_type();
    let is_valid = match kind {
        // These messages are local to a node.
        MsgHup | MsgBeat | MsgUnreachable | MsgSnapStatus | MsgCheckQuorum => false,
        // A follower forwards these requests without a term.
        MsgPropose | MsgReadIndex => message.term == 0 && !message.entries.is_empty(),
        MsgAppend => message.term > 0 && are_consecutive(message),
        MsgSnapshot => {
            let metadata = message.get_snapshot().get_metadata();
            (1..u64::MAX).contains(&metadata.index)
                && (1..=message.term).contains(&metadata.term)
                && check_members(&metadata.get_conf_state().into()).is_ok()
        }
        _ => message.term > 0,
    };

    if is_valid && message.from != INVALID_ID {
        return Ok(());
    }
    Err(malformed(&format!("no node sends such a {kind:?}")))
}

/// Returns whether the entries of an append can follow the entry at its `index` and `log_term`.
///
/// The indexes must have no gap. The terms must neither decrease nor exceed the sender's term.
fn are_consecutive(append: &Message) -> bool {
    // Index 0 is the position before the first entry, and the only one with term 0.
    if (append.index == 0) != (append.log_term == 0) {
        return false;
    }

    let mut previous_index = append.index;
    let mut previous_term = append.log_term;
    for entry in &append.entries {
        let is_next_index = previous_index.checked_add(1) == Some(entry.index);
        let is_valid_term = (previous_term.max(1)..=append.term).contains(&entry.term);
        if !is_next_index || !is_valid_term {
            return false;
        }

        previous_index = entry.index;
        previous_term = entry.term;
    }
    true
}

fn too_short() -> Error {
    malformed("it is too short")
}

fn malformed(fault: &str) -> Error {
    let reason = format!("{fault}; check that the transport delivers whole, unchanged envelopes");
    Error::invalid("envelope", reason)
}

impl fmt::Debug for Envelope {
    /// Leaves out the data, which can be large.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Envelope")
            .field("type", &self.message.get_msg_type())
            .field("from", &self.message.from)
            .field("to", &self.message.to)
            .field("term", &self.message.term)
            .field("index", &self.message.index)
            .field("entries", &self.message.entries.len())
            .finish_non_exhaustive()
    }
}
