//! The transfer of a snapshot from the leader's stored file to a staged file of a follower.
//!
//! raft-rs sees only a reference to the data, on both sides:
//! 1. raft-rs emits a `MsgSnapshot`. The [`sender`] opens the file, and sends an *offer* instead.
//! 2. The [`receiver`] checks its disk space, and sends a *request* for each range.
//! 3. The sender answers each request with a *chunk*.
//! 4. The receiver checks the complete file, and passes the `MsgSnapshot` to raft-rs. The next
//!    Ready installs the file, and its acknowledgement ends the transfer.
//!
//! The follower knows what it lacks, so it repeats the requests. The leader repeats only its offer,
//! which restarts a transfer that the follower has given up or forgotten.
//!
//! A snapshot that fits in one chunk, and any snapshot for a plain `RawNode`, is sent *whole*, as
//! an ordinary `MsgSnapshot` with data.

pub(super) mod receiver;
pub(super) mod sender;

use raft::eraftpb::Message;
use raft::{Raft, Storage};

use super::envelope::TRANSFER_TYPE;

/// The election timeouts of silence after which a node gives up a transfer, and a leader the
/// entries that a follower needs. A silent node may only be creating a snapshot, or restarting.
pub(super) const SILENT_ELECTIONS_MAX: usize = 16;

/// Returns the Raft message of a step, without metadata or data.
fn transfer_message<S: Storage>(raft: &Raft<S>, to: u64) -> Message {
    let mut message = Message::default();
    message.set_msg_type(TRANSFER_TYPE);
    message.from = raft.id;
    message.to = to;
    message.term = raft.term;
    message
}
