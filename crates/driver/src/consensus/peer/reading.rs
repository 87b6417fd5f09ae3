//! Reads: when they may be served.

use std::time::Duration;

use super::Peer;
use crate::model::LogStore;

impl<S: LogStore> Peer<S> {
    /// Asks the quorum to confirm a read that arrives at `now`. Returns its round, which a later output
    /// confirms.
    pub(crate) fn request_read(&mut self, now: Duration) -> u64 {
        self.now = self.now.max(now);
        let round = self.reads.next_round();
        self.ask_quorum();
        round
    }

    /// Returns whether this leader may serve a read at `now` alone: until its lease ends no other node is
    /// elected.
    pub fn has_lease(&self, now: Duration) -> bool {
        self.is_leader()
            && self.raw.raft.commit_to_current_term()
            && self.reads.has_lease(self.now.max(now), self.term())
    }

    /// Asks the question that is due. raft drops it without a leader that has committed in its term.
    pub(super) fn ask_quorum(&mut self) {
        let every = self.options.heartbeat_ticks as u64;
        if let Some(question) = self.reads.ask(self.now, self.term(), self.ticks, every) {
            self.raw.read_index(self.question_context(question));
        }
    }

    fn question_context(&self, question: u64) -> Vec<u8> {
        let parts = [self.id(), self.incarnation, question];
        parts.iter().flat_map(|part| part.to_be_bytes()).collect()
    }

    pub(super) fn confirm_reads(&mut self, index: u64, context: &[u8]) {
        // The leader has appended a tag to the three numbers of a follower's question.
        let context = context.get(..3 * size_of::<u64>()).unwrap_or_default();
        let number = context.last_chunk().map(|bytes| u64::from_be_bytes(*bytes));
        let lease = self.options.lease.filter(|_| self.is_leader());
        if let Some(number) = number.filter(|number| self.question_context(*number) == context)
            && let Some(round) = self.reads.confirm(number, self.term(), lease)
        {
            self.out.confirmed.push((round, index));
            self.ask_quorum();
        }
    }
}
