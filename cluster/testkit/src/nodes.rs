//! Clusters in one process.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;

use raft_rocks_driver::{BatchMachine, Consistency, Node};
use raft_rocks_testkit::{scratch, until};
use tempfile::TempDir;

/// A running node: that of the driver, or an application around it.
pub trait Member {
    /// The state machine of the node.
    type Machine: BatchMachine;

    /// Returns the driver's node.
    fn node(&self) -> &Node<Self::Machine>;
}

impl<M: BatchMachine> Member for Node<M> {
    type Machine = M;

    fn node(&self) -> &Node<M> {
        self
    }
}

/// The running nodes by number, and the directories of all nodes. The tests of each crate start
/// their own kind of node. Every method panics after [`DEADLINE`](raft_rocks_testkit::DEADLINE).
pub struct Nodes<N> {
    running: BTreeMap<u64, N>,
    dirs: TempDir,
}

impl<N> Default for Nodes<N> {
    #[expect(clippy::expect_used, reason = "for tests, which may panic")]
    fn default() -> Self {
        Nodes {
            running: BTreeMap::new(),
            dirs: scratch().expect("a directory"),
        }
    }
}

impl<N: Member> Nodes<N> {
    /// Returns the directory of a node, whether it runs or not.
    pub fn dir(&self, number: u64) -> PathBuf {
        self.dirs.path().join(number.to_string())
    }

    /// Waits until the leader of the highest term is a running node that most running nodes know,
    /// and returns its number.
    pub async fn leader(&self) -> u64 {
        until("a leader", || async {
            let views = || self.values().map(|member| member.node().leader());
            let with_leader = views().filter(|view| view.leader.is_some());
            let newest = with_leader.max_by_key(|view| view.term)?;
            let (number, _) = self
                .iter()
                .find(|(_, member)| Some(member.node().id()) == newest.leader)?;

            let agreeing = views().filter(|view| *view == newest).count();
            let is_majority = agreeing * 2 > self.len();
            is_majority.then_some(*number)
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

    /// Waits until `read` returns the same list on all running nodes, with `at_least` items.
    pub async fn agreed<T: PartialEq + Send + 'static>(
        &self,
        at_least: usize,
        read: fn(&N::Machine) -> Vec<T>,
    ) -> Vec<T> {
        until("equal state on all nodes", || async {
            let mut all = Vec::new();
            for member in self.values() {
                let found = member.node().query(Consistency::Stale, read).await;
                all.push(found.unwrap_or_else(|e| panic!("a stale read failed: {e}")));
            }
            let first = all.pop()?;
            (first.len() >= at_least && all.iter().all(|other| *other == first)).then_some(first)
        })
        .await
    }
}

impl<N> Deref for Nodes<N> {
    type Target = BTreeMap<u64, N>;

    fn deref(&self) -> &Self::Target {
        &self.running
    }
}

impl<N> DerefMut for Nodes<N> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.running
    }
}
