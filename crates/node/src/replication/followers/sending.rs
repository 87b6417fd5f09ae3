//! The choice of the followers that get entries before a Ready.

use raft::{Raft, Storage};

use super::Followers;

impl Followers {
    /// Lets raft-rs send each follower its waiting entries, as far as the window allows. Skips
    /// the followers from which the rule on overload withholds entries.
    pub(crate) fn replicate<S: Storage>(&mut self, raft: &mut Raft<S>) {
        if self.by_id.is_empty() {
            return;
        }

        // New entries restart the count of idle ticks. Once that count exceeds an election timeout,
        // `tick_catch_ups` ends the back-offs of slow followers, because the load has ended.
        let last_index = raft.raft_log.last_index();
        if self.replicated_index != last_index {
            self.replicated_index = last_index;
            self.ticks_without_new_entries = 0;
        }

        for (id, follower) in &mut self.by_id {
            if !self.overload.withholds_entries(*id) {
                follower.send(raft, self.window);
            }
        }
    }

    /// Notes that a follower has forwarded the command at `index`, and waits for its commit.
    pub(crate) fn await_commit(&mut self, id: u64, index: u64) {
        if let Some(follower) = self.by_id.get_mut(&id) {
            follower.flow.awaited_index = index;
        }
    }
}
