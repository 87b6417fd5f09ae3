//! The nodes of a supervised store, without the types of their state machines.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::consensus::peer::Consistency;
use crate::model::error::Error;
use crate::model::ids::GroupId;
use crate::model::membership::Membership;
use crate::model::state_machine::BatchMachine;
use crate::node::Node;
use crate::replica::NodeStatus;

type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The calls of a [`Node`] that recovery needs.
pub(super) trait AnyNode: Send + Sync {
    /// Returns the status, unless the node has stopped.
    fn status(&self) -> Boxed<'_, Option<NodeStatus>>;
    /// Returns whether a linearizable read succeeds: the node reaches a leader, and has caught up.
    fn can_read(&self) -> Boxed<'_, bool>;
    fn cluster_id(&self) -> Vec<u8>;
    fn membership(&self) -> Membership;
    fn stop_cause(&self) -> Option<Arc<Error>>;
    fn shutdown(&self) -> Boxed<'_, ()>;
}

impl<M: BatchMachine> AnyNode for Node<M> {
    fn status(&self) -> Boxed<'_, Option<NodeStatus>> {
        Box::pin(async { Node::status(self).await.ok() })
    }

    fn can_read(&self) -> Boxed<'_, bool> {
        Box::pin(async { self.read(Consistency::Linearizable).await.is_ok() })
    }

    fn cluster_id(&self) -> Vec<u8> {
        Node::cluster_id(self)
    }

    fn membership(&self) -> Membership {
        Node::membership(self)
    }

    fn stop_cause(&self) -> Option<Arc<Error>> {
        Node::stop_cause(self)
    }

    fn shutdown(&self) -> Boxed<'_, ()> {
        Box::pin(Node::shutdown(self))
    }
}

/// The latest node of each group, running or stopped.
#[derive(Default)]
pub(super) struct Replicas(Mutex<BTreeMap<GroupId, Arc<dyn AnyNode>>>);

impl Replicas {
    pub fn insert(&self, group: GroupId, node: Arc<dyn AnyNode>) {
        self.0.lock().insert(group, node);
    }

    pub fn get(&self, group: GroupId) -> Option<Arc<dyn AnyNode>> {
        self.0.lock().get(&group).cloned()
    }

    pub fn remove(&self, group: GroupId) -> Option<Arc<dyn AnyNode>> {
        self.0.lock().remove(&group)
    }

    /// Returns the groups, each with the cause if its node has stopped.
    pub fn stop_causes(&self) -> Vec<(GroupId, Option<Arc<Error>>)> {
        let nodes = self.0.lock();
        nodes
            .iter()
            .map(|(group, node)| (*group, node.stop_cause()))
            .collect()
    }

    /// Returns the running members that have not replaced their snapshots since corruption was
    /// found.
    pub async fn with_suspect_snapshots(&self) -> Vec<NodeStatus> {
        let nodes: Vec<_> = self.0.lock().values().cloned().collect();
        let statuses = nodes
            .into_iter()
            .map(|node| async move { node.status().await });
        let statuses = statuses.collect::<JoinSet<_>>().join_all().await;
        let running = statuses.into_iter().flatten();
        running
            .filter(|status| status.raft.is_snapshot_suspect && !status.removed)
            .collect()
    }

    pub fn is_any_running(&self) -> bool {
        self.0
            .lock()
            .values()
            .any(|node| node.stop_cause().is_none())
    }

    /// Shuts all nodes down at the same time; leaders hand over first.
    pub async fn shut_down(&self) {
        let nodes: Vec<_> = self.0.lock().values().cloned().collect();
        let shutdowns = nodes
            .into_iter()
            .map(|node| async move { node.shutdown().await });
        shutdowns.collect::<JoinSet<()>>().join_all().await;
    }

    /// Drops the handles of all nodes.
    pub fn clear(&self) {
        // The drop of a node can block, so it happens after the lock is released.
        let nodes = std::mem::take(&mut *self.0.lock());
        drop(nodes);
    }
}
