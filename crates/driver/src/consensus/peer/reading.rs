//! Reads: when they may be served.

use std::time::Duration;

use super::Peer;
use super::output::Consistency;
use crate::model::log_store::LogStore;
use crate::model::request::{Applied, RequestError, RequestId};

impl<S: LogStore> Peer<S> {
    /// Requests a read at `now`. The result is in [`Output::finished`](super::Output::finished).
    pub fn read(&mut self, id: RequestId, consistency: Consistency, now: Duration) {
        if self.has_leftover_data {
            return self.finish(id, Err(RequestError::Dropped));
        }
        self.now = self.now.max(now);
        match consistency {
            Consistency::Leader if !self.is_leader() => self.finish(id, Err(self.not_leader())),
            Consistency::Stale | Consistency::Leader => self.serve(id),
            Consistency::Lease if self.has_lease() => {
                let committed = self.raw.raft.raft_log.committed;
                self.reads.wait_for(committed, id, self.ticks);
                self.serve_reads();
            }
            Consistency::Lease | Consistency::Linearizable => {
                self.reads.arrive(id);
                self.begin_round();
            }
        }
    }

    /// Returns whether the leader would serve a lease read at `now` alone: until that ends no other
    /// node is elected.
    #[cfg(feature = "core")]
    pub fn serves_alone(&mut self, now: Duration) -> bool {
        self.now = self.now.max(now);
        self.has_lease()
    }

    fn has_lease(&self) -> bool {
        self.is_leader()
            && self.raw.raft.commit_to_current_term()
            && self.reads.has_lease(self.now, self.raw.raft.term)
    }

    pub(super) fn begin_round(&mut self) {
        let term = self.raw.raft.term;
        if let Some(question) = self.reads.begin(self.now, term, self.ticks) {
            self.ask(question);
        }
    }

    /// Asks the quorum. raft drops the question without a leader that has committed in its term;
    /// it is repeated.
    pub(super) fn ask(&mut self, question: u64) {
        self.raw.read_index(self.question_context(question));
    }

    fn question_context(&self, question: u64) -> Vec<u8> {
        let parts = [self.options.id, self.options.incarnation, question];
        parts.iter().flat_map(|part| part.to_be_bytes()).collect()
    }

    pub(super) fn confirm_reads(&mut self, index: u64, context: &[u8]) {
        let number = context.last_chunk().map(|bytes| u64::from_be_bytes(*bytes));
        let Some(number) = number.filter(|number| self.question_context(*number) == context) else {
            return;
        };
        let lease = self.options.lease.filter(|_| self.is_leader());
        let term = self.raw.raft.term;
        self.reads.confirm(number, index, term, lease);
        self.serve_reads();
        self.begin_round();
    }

    pub(super) fn serve_reads(&mut self) {
        for id in self.reads.serve(self.applied) {
            self.serve(id);
        }
    }

    fn serve(&mut self, id: RequestId) {
        let (index, output) = (self.applied, None);
        self.finish(id, Ok(Applied { index, output }));
    }
}
