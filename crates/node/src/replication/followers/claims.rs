//! The comparison of the entries that a follower claims to have with those that it was sent.

use raft::eraftpb::{Message, MessageType};

/// The evidence on whether a follower has this leader's history.
pub(super) struct Claims {
    /// The highest index that the follower can have from this leader or an earlier one.
    sent_index: u64,
    /// An index beyond `sent_index` that the follower has claimed. Its log has another history
    /// then, and its responses do not count for the rest of the term.
    false_index: Option<u64>,
}

impl Claims {
    /// Begins with a follower that can have the leader's whole log, which ends at `last_index`.
    pub(super) fn new(last_index: u64) -> Self {
        Claims {
            sent_index: last_index,
            false_index: None,
        }
    }

    /// Returns an index that the follower has claimed, but was never sent.
    pub(super) fn false_index(&self) -> Option<u64> {
        self.false_index
    }

    /// Records the entries or the snapshot in a message to the follower.
    pub(super) fn record_sent(&mut self, message: &Message) {
        let last_index = match message.get_msg_type() {
            MessageType::MsgAppend => message.index + message.entries.len() as u64,
            MessageType::MsgSnapshot => message.get_snapshot().get_metadata().index,
            _ => return,
        };
        self.sent_index = self.sent_index.max(last_index);
    }

    /// Records the first false claim in the follower's responses, and logs it.
    pub(super) fn record_response(&mut self, response: &Message) {
        let is_acknowledgement =
            response.get_msg_type() == MessageType::MsgAppendResponse && !response.reject;
        let mut claimed_index = response.commit;
        if is_acknowledgement {
            claimed_index = claimed_index.max(response.index);
        }

        if claimed_index > self.sent_index && self.false_index.is_none() {
            log::error!(
                "node {} ignores a follower with another history: node {} has an entry \
                 {claimed_index}, but can have got none after {} in term {}; some stores are older \
                 copies, and the side without a majority will stop; keep all stores",
                response.to,
                response.from,
                self.sent_index,
                response.term
            );
            self.false_index = Some(claimed_index);
        }
    }
}
