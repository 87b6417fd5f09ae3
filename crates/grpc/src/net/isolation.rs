//! The partitions of a test cluster. Each call between two nodes checks them.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tempfile::TempDir;

use crate::error::{Error, Result};

/// One node's view of the partitions.
#[derive(Clone)]
pub(crate) struct Isolation {
    pub own_number: u64,
    /// The numbers of the nodes that reach no other node.
    pub isolated: Arc<Mutex<BTreeSet<u64>>>,
    /// Keeps the directories of the cluster until its last node has closed its store.
    pub _root: Arc<TempDir>,
}

impl Isolation {
    /// Fails if this node is isolated, or the node with the number `peer`.
    pub(crate) fn check_reaches(&self, peer: Option<u64>) -> Result<()> {
        let isolated = self.isolated.lock();
        let mut numbers = peer.into_iter().chain([self.own_number]);

        match numbers.find(|number| isolated.contains(number)) {
            Some(number) => Err(Error::unavailable(format!(
                "the test has isolated node {number}"
            ))),
            None => Ok(()),
        }
    }
}
