//! The refusal of envelopes that no correct node sends.
//!
//! raft-rs trusts its peers, and panics at some messages. The rest of the node relies on these
//! checks too, for example that a chunk lies within its snapshot.

use std::ops::Range;

use raft::INVALID_ID;
use raft::eraftpb::{Message, MessageType};
use raft_rocks::SnapshotReference;

use super::content::{Attachment, Content, Forward, Offer, SnapshotId};
use crate::error::{Error, Result};

/// The most data in a transfer: more than any disk has, but so little that no sum overflows.
const TRANSFER_BYTES_MAX: u64 = 1 << 56;

/// The highest term. No group reaches it, and raft-rs would overflow at the end of the range.
const TERM_MAX: u64 = 1 << 62;

/// The most fences in a forward. A node adds one for each heartbeat interval without an outcome,
/// and each becomes an entry that no limit of bytes counts.
const FENCES_MAX: usize = 4096;

pub(super) fn check_content(content: &Content) -> Result<()> {
    let route = content.route();
    if route.term > TERM_MAX {
        return Err(malformed("no node sends such a term"));
    }

    let (is_valid, subject) = match content {
        Content::Raft(message, attachment) => return check_raft(message, attachment),
        Content::ChunkRequest(request) => (
            is_part_of(request.range(), request.snapshot),
            "request for a chunk",
        ),
        Content::Chunk(chunk) => (is_part_of(chunk.range(), chunk.snapshot), "chunk"),
        Content::Forward(forward) => (
            has_numbered_commands(forward) && has_few_fences(forward),
            "forward",
        ),
        Content::Refusal(refusal) => (refusal.first_number <= refusal.last_number, "refusal"),
        Content::Turn(turn) => (turn.lost_leader != INVALID_ID, "turn"),
    };

    if is_valid && route.from != INVALID_ID && route.term > 0 {
        return Ok(());
    }
    Err(malformed(&format!("no node sends such a {subject}")))
}

/// Returns whether a range is not empty, and lies within the data of a snapshot.
fn is_part_of(range: Range<u64>, snapshot: SnapshotId) -> bool {
    !range.is_empty()
        && range.end <= snapshot.data_bytes
        && snapshot.data_bytes <= TRANSFER_BYTES_MAX
}

/// Returns whether a forward has commands, and their numbers do not overflow.
fn has_numbered_commands(forward: &Forward) -> bool {
    let count = forward.commands.len() as u64;
    count > 0 && forward.first_number.checked_add(count).is_some()
}

fn has_few_fences(forward: &Forward) -> bool {
    let fences = forward.commands.iter().filter(|command| command.is_empty());
    fences.count() <= FENCES_MAX
}

fn check_raft(message: &Message, attachment: &Attachment) -> Result<()> {
    use MessageType::*;

    let kind = message.get_msg_type();
    let is_valid = match kind {
        // These messages are local to a node.
        MsgHup | MsgBeat | MsgUnreachable | MsgSnapStatus | MsgCheckQuorum => false,
        // A node makes these requests only on a leader. raft-rs would append each copy of a
        // repeated proposal, and without the machine's check.
        MsgPropose | MsgTransferLeader => false,
        // A follower forwards this request without a term.
        MsgReadIndex => message.term == 0 && !message.entries.is_empty(),
        MsgAppend => message.term > 0 && are_consecutive(message),
        MsgSnapshot => has_valid_metadata(message) && has_data_or_offer(message, attachment.offer),
        _ => message.term > 0,
    };

    if is_valid && belongs_to(attachment, kind) && message.from != INVALID_ID {
        return Ok(());
    }
    Err(malformed(&format!("no node sends such a {kind:?}")))
}

/// Returns whether each part of an attachment is one for this type of message.
fn belongs_to(attachment: &Attachment, kind: MessageType) -> bool {
    let Attachment {
        leader,
        digests_from,
        checkpoints,
        membership_data,
        offer,
    } = attachment;

    let needs_heartbeat = leader.is_some() || digests_from.is_some();
    let needs_response = !checkpoints.is_empty();
    let needs_snapshot = membership_data.is_some() || offer.is_some();

    (!needs_heartbeat || kind == MessageType::MsgHeartbeat)
        && (!needs_response || kind == MessageType::MsgHeartbeatResponse)
        && (!needs_snapshot || kind == MessageType::MsgSnapshot)
}

/// Returns whether a snapshot either has its data, or an offer that agrees with its metadata.
fn has_data_or_offer(message: &Message, offer: Option<Offer>) -> bool {
    let snapshot = message.get_snapshot();
    let Some(offer) = offer else {
        // The store would refuse a reference without its file, after raft-rs has accepted it.
        return SnapshotReference::from_bytes(&snapshot.data).is_err();
    };

    let metadata = snapshot.get_metadata();
    snapshot.data.is_empty()
        && metadata.index == offer.snapshot.index
        && metadata.term == offer.snapshot.term
        && is_part_of(0..offer.chunk_bytes_max, offer.snapshot)
}

/// Returns whether raft-rs can restore a snapshot with the metadata in this message.
fn has_valid_metadata(message: &Message) -> bool {
    let metadata = message.get_snapshot().get_metadata();
    (1..u64::MAX).contains(&metadata.index)
        && (1..=message.term).contains(&metadata.term)
        && raft_rocks::check_members(metadata.get_conf_state()).is_ok()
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

pub(super) fn malformed(fault: &str) -> Error {
    let reason = format!("{fault}; check that the transport delivers whole, unchanged envelopes");
    Error::invalid("envelope", reason)
}
