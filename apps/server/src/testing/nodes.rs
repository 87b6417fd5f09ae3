//! Clusters in one process.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;

use raft_rocks_testkit::{scratch, until};
use tempfile::TempDir;

use crate::instance::Instance;
use crate::status::NodeStatus;

/// The running nodes by number, and the directories of all nodes. Every method panics after
/// [`DEADLINE`](raft_rocks_testkit::DEADLINE).
pub struct Nodes {
    running: BTreeMap<u64, Instance>,
    dirs: TempDir,
}

impl Default for Nodes {
    #[expect(clippy::expect_used, reason = "for tests, which may panic")]
    fn default() -> Self {
        Nodes {
            running: BTreeMap::new(),
            dirs: scratch().expect("a directory"),
        }
    }
}

impl Nodes {
    /// Returns the directory of a node, whether it runs or not.
    pub fn dir(&self, number: u64) -> PathBuf {
        self.dirs.path().join(number.to_string())
    }

    /// Waits until the leader of the highest term is a running node that most running nodes know,
    /// and returns its number.
    pub async fn leader(&self) -> u64 {
        until("a leader", || async {
            let status = |instance: &Instance| NodeStatus::from(instance.node().status());
            let views = Vec::from_iter(self.values().map(status));
            let with_leader = views.iter().filter(|view| view.leader.is_some());
            let newest = with_leader.clone().max_by_key(|view| view.term)?;
            let number = newest
                .leader_id()
                .filter(|number| self.contains_key(number))?;

            let agreeing = with_leader.filter(|view| view.term == newest.term).count();
            let is_majority = agreeing * 2 > self.len();
            is_majority.then_some(number)
        })
        .await
    }

    /// Waits for a leader and another running node, and returns the number of the other.
    pub async fn follower(&self) -> u64 {
        until("a follower", || async {
            let leader = self.leader().await;
            self.keys().copied().find(|number| *number != leader)
        })
        .await
    }
}

impl Deref for Nodes {
    type Target = BTreeMap<u64, Instance>;

    fn deref(&self) -> &Self::Target {
        &self.running
    }
}

impl DerefMut for Nodes {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.running
    }
}
